"""What is known about an open store's integrity, and the pinned versions that scans run on.

Only a complete scan gives a verdict. An error or a crash is merely a reason to scan, and a scan that is
interrupted leaves no trace.

The file `suspect` in the store's folder asks for a scan, both now and at the next start. Any process may
create it, and only a passing scan removes it. After a verdict it contains the reason, and is otherwise empty.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import Any, Final

import lmdb
import structlog

from aspen.base.files import create_file, replace_file
from aspen.errors import StorageError, StorageFull, StoreDamaged
from aspen.state.store.pages import META_BYTES, MetaPage, parse_meta_page
from aspen.state.store.scan import Damage, Scan

log = structlog.get_logger("aspen.store")

# Unexpected errors prompt a scan at most this often, because their cause may lie elsewhere.
_STORE_SCAN_AFTER_ERROR_MS: Final = 300_000
# Maximum number of attempts to begin a scan between two commits.
_STORE_PIN_TRIES: Final = 1_000

SUSPECT_FILE: Final = "suspect"


def may_be_damage(error: BaseException) -> bool:
    """Return False if wrong rows can't explain an error, such as a full disk, a bad log or a wrong key."""
    if isinstance(error, StorageFull | OSError | MemoryError):
        return False
    return not isinstance(error, StorageError) or isinstance(error.__cause__, lmdb.Error)


class Integrity:
    """The verdict on the active environment. Any thread may use it."""

    def __init__(self, folder: Path) -> None:
        self.damage: Damage | None = None
        """The verdict of the latest scan."""
        self.passed_scan_began_s = float("-inf")
        """The monotonic time at which the latest passing scan began."""
        self.scan_duration_s = 0.0
        self.trusts_scans = True
        """False once an operator has accepted the data while the scan fails even on a new store."""
        self.on_damage: Callable[[], None] = lambda: None
        """Called on the thread of a scan that has found damage, before that is logged or stored."""
        self.on_scan: list[Callable[[], None]] = []
        """Callbacks that run after each complete scan, on its thread."""
        self._folder = folder
        self._verdict_at_s = float("-inf")
        self._lock = threading.Lock()
        self._count_errors: Callable[[], int] = lambda: 0
        self._known_errors = 0
        self._ignore_errors_until_s = float("-inf")

    def scan_after_errors(self, count_errors: Callable[[], int]) -> None:
        """Request a scan whenever this count rises. Damage shows as `MDB_CORRUPTED` or as any other error."""
        self._count_errors = count_errors
        self._known_errors = count_errors()

    def reset(self, folder: Path) -> None:
        """Forget the verdict, because the environment in `folder` has replaced the previous one."""
        with self._lock:
            self._folder = folder
            self.damage = None
            self._known_errors = self._count_errors()  # The old store's errors must not use up the next scan.
            self._ignore_errors_until_s = float("-inf")

    @property
    def is_scan_requested(self) -> bool:
        now_s = time.monotonic()
        if now_s >= self._ignore_errors_until_s and (errors := self._count_errors()) != self._known_errors:
            self._known_errors = errors
            self._ignore_errors_until_s = now_s + _STORE_SCAN_AFTER_ERROR_MS / 1000
            self.request_scan()
        return self.damage is None and os.path.exists(self._folder / SUSPECT_FILE)

    def request_scan(self) -> None:
        with suppress(OSError):  # It has been requested already, or is left to the periodic scan.
            create_file(self._folder / SUSPECT_FILE, b"")

    def record(self, folder: Path, damage: Damage | None, began_s: float) -> None:
        """Record the result of a scan of the version that was the newest at `began_s`."""
        with self._lock:
            # A scan that began before the verdict changed has been overtaken.
            if folder == self._folder and began_s >= self._verdict_at_s:
                self.scan_duration_s = time.monotonic() - began_s
                self._set_verdict(damage, began_s)
        for callback in self.on_scan:
            callback()

    def _set_verdict(self, damage: Damage | None, began_s: float) -> None:
        has_changed = damage != self.damage
        self.damage = damage
        if has_changed:
            self._verdict_at_s = time.monotonic()
        if damage is not None:
            self.on_damage()
        with suppress(OSError):  # The verdict holds even if the disk can't record it.
            if damage is None:
                self.passed_scan_began_s = max(self.passed_scan_began_s, began_s)
                (self._folder / SUSPECT_FILE).unlink(missing_ok=True)
            elif has_changed:
                log.error("store_damaged", reason=damage.reason)
                replace_file(self._folder / SUSPECT_FILE, os.fsencode(f"{damage.reason}\n"))


class DataFile:
    """An open environment's `data.mdb`. It is kept open so that a scan needs no free file descriptor."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.file = FileIO(folder / "data.mdb")
        weakref.finalize(self, self.file.close)  # Like the environment, it is closed if it is abandoned.
        if hasattr(os, "posix_fadvise"):  # `aspen.state.store.preload` explains why readahead is harmful.
            os.posix_fadvise(self.file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        meta = parse_meta_page(self.file.read(META_BYTES))
        self.page_bytes = 0 if meta is None else meta.page_bytes
        """The page size, or 0 if the file doesn't have the format of LMDB 0.9."""

    def begin(self, environment: Any) -> tuple[Any, MetaPage | None]:
        """Begin a read transaction, and also return the meta page of its version unless that is invalid.

        Commits overwrite the two meta pages in turn. If the transaction's page is the same before and after
        it begins, that page describes its version.
        """
        for _ in range(_STORE_PIN_TRIES):
            before = os.pread(self.file.fileno(), self.page_bytes + META_BYTES, 0)
            txn = environment.begin()
            offset = txn.id() % 2 * self.page_bytes
            page = os.pread(self.file.fileno(), META_BYTES, offset)
            if page == before[offset : offset + META_BYTES]:
                return txn, parse_meta_page(page)
            txn.abort()
        raise StorageError("the store changes too quickly to begin a scan")


class Version:
    """One version of the store, which a read transaction pins until `close` is called."""

    def __init__(
        self, environment: Any, tables: dict[str, Any], data: DataFile, integrity: Integrity
    ) -> None:
        self._began_s = time.monotonic()
        self.txn, self._meta = data.begin(environment)
        self.tables = tables
        self.findings: Scan | None = None
        """Set once this version has been scanned."""
        self._data = data
        self._integrity = integrity
        self._is_closed = False
        self._close_lock = threading.Lock()

    def close(self) -> None:
        with self._close_lock:
            if not self._is_closed:
                self._is_closed = True
                self.txn.abort()

    def verify(self, *, allow_damage: bool = False) -> Iterator[int]:
        """Scan this version, unless that has been done, and record the verdict.

        Yields `Scan.sound_bytes` between short steps.

        Raises `StoreDamaged`, or with `allow_damage` only if there is nothing that LMDB can safely read.
        Raises another `StorageError` if the scan is interrupted.
        """
        if not self._integrity.trusts_scans:
            self._integrity.record(self._data.folder, None, self._began_s)
            return
        if self.findings is None:
            scan = Scan(self._data.folder)
            yield from self._read_into(scan)
            self.findings = scan
            self._integrity.record(scan.folder, scan.verdict(), self._began_s)
        damage = self.findings.verdict()
        if damage is not None and not (allow_damage and damage.is_readable and not damage.is_empty):
            raise StoreDamaged(damage.reason)

    def read_all(self) -> Scan:
        """Scan this version without pauses, and without recording a verdict."""
        scan = Scan(self._data.folder)
        for _ in self._read_into(scan):
            pass
        return scan

    def _read_into(self, scan: Scan) -> Iterator[int]:
        try:
            self._require_open()
            if self._data.page_bytes:
                steps = scan.read_pages(self._data.file.fileno(), self._meta, self.tables)
            else:
                steps = scan.read_cursors(self.txn, self.tables)
            for _ in steps:
                yield scan.sound_bytes
                self._require_open()
            self._require_open()
        except (OSError, MemoryError, lmdb.Error) as error:
            raise StorageError(f"the scan of the store was interrupted: {error!r}") from error

    def _require_open(self) -> None:
        """Once the transaction has ended, its pages may be reused, and would then look damaged."""
        if self._is_closed:
            raise StorageError("the scan was interrupted: the store was replaced or closed")
