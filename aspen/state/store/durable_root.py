"""Keeps one version of an LMDB environment durable, so that transactions can commit without fsync.

LMDB is copy-on-write. A transaction writes its data to unused pages, and then updates one of the two *meta
pages* at the start of the file to point to them. Without an fsync between these steps (`MDB_NOSYNC`), a power
cut can leave a meta page on disk that points to pages that were never written. This module therefore
preserves one complete version, and periodically replaces it with a newer one:

1. Open a read transaction on the newest version, so that LMDB doesn't reuse its pages.
2. Sync the data file, so that these pages are on disk.
3. Write the meta pages of that version to the file `root`, and sync that file.
4. Close the read transaction on the previously saved version.

Before an environment is opened for writing, `restore_root` copies the saved meta pages back into the data
file. That rolls the environment back to the saved version, whichever parts of later versions reached the
disk. The later commands are then replayed from the Raft log.

`root` also has a copy of the table `meta`, with the node's identity, membership and applied index. A member
can therefore start and be repaired however badly its data file is damaged (see `salvage`).

Aspen 0.1.0 doesn't know about the file `root`. If it opened the store, it would overwrite the pages of the
saved version. It can't open a store whose schema version is `SCHEMA` or later, so **a saved version is
trusted only if it has such a schema.** Until a store is upgraded to that schema, LMDB syncs every transaction
itself, as in 0.1.0, and nothing is rolled back.

The meta pages are parsed in the file format of LMDB 0.9. py-lmdb 3 also bundles LMDB 1.0, which has a
different format, so new environments request 0.9. An existing environment in another format keeps it, and
LMDB syncs every transaction itself (`Store.syncs_each_write`).
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import threading
import time
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import lmdb
import msgspec
from zlib_ng.zlib_ng import crc32

from aspen.base.files import sync_directory
from aspen.base.stop_signal import StopSignal
from aspen.errors import StorageError, StoreDamaged
from aspen.state.store.checksum import META_SEAL, decode_seal, is_meta_intact, is_outdated
from aspen.state.store.pages import META_BYTES, MetaPage, PageReader, newest_meta_page
from aspen.state.store.schema import META_SCHEMA, SCHEMA

# A write to the store is synced to disk within this time. The Raft log is synced immediately.
STORE_SYNC_MS: Final = 500

# On startup, wait this long for the worker processes of a killed node to exit.
STORE_READERS_EXIT_MS: Final = 10_000


ROOT_FILE: Final = "root"
_SLOT_HEAD: Final = struct.Struct(">IIQ")
"""The header of a slot, which stores one saved version: CRC-32 of the rest, page size, and save counter."""
_CHECKSUM_BYTES: Final = 4
_SLOT_BYTES: Final = 4_096 + 2 * 32_768
"""The size of a slot: room for the header and for two meta pages of LMDB's largest page size. The file has
two slots, which are written alternately, so that one of them is always intact."""
_ROWS_HEAD: Final = struct.Struct(">II")
"""The header of the copy of `meta`, which follows the meta pages: CRC-32 and length. The CRC continues that
of the slot, so a copy is invalid once an older version has rewritten the slot without it."""


class _SavedVersion(NamedTuple):
    number: int
    meta_pages: bytes
    meta_rows: dict[bytes, bytes]


class OpeningVersion(NamedTuple):
    """The version that an environment has once it is opened for writing."""

    meta_page: MetaPage
    saved_meta_pages: bytes
    """Empty if this is the data file's own newest version."""
    meta_rows: dict[bytes, bytes]
    """The last good copy of the table `meta`, or an empty dict."""
    is_live_copy: bool = False
    """True if `root` is newer than the data file, as after copying the files of a running node."""


class DurableRoot:
    """Saves the newest version of an environment in a background thread, `STORE_SYNC_MS` after a write."""

    def __init__(self, environment: Any, meta: Any, progress_keys: frozenset[bytes], folder: Path) -> None:
        """Open or create the file `root`, and save the current version. Raises `OSError`."""
        self._environment = environment
        self._meta = meta
        self._progress_keys = progress_keys
        self._folder = folder
        self._meta_bytes = 2 * environment.stat()["psize"]
        saved = _read_saved_version(folder / ROOT_FILE)
        self._save_count, self._saved_meta_pages, self._meta_rows = saved or _SavedVersion(0, b"", {})
        self._data_fd = os.open(folder / "data.mdb", os.O_RDONLY | os.O_CLOEXEC)
        self._root_fd = os.open(folder / ROOT_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if saved is None:
            os.pwrite(self._root_fd, bytes(2 * _SLOT_BYTES), 0)
            sync_directory(folder)
        self._pinning_txn: Any = None
        """The read transaction that protects the pages of the saved version."""
        self._save_lock = threading.Lock()
        self._has_unsaved_writes = threading.Event()
        self._closing = StopSignal()
        self._is_closed = False
        self._thread: threading.Thread | None = None
        self.failure: StorageError | None = None
        """The error that prevented a save, if any. After an error, nothing more may be written."""
        self.save()

    def schedule_save(self) -> None:
        """Schedule a save. The writer calls this after each commit."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="aspen-sync", daemon=True)
            self._thread.start()
        if not self._has_unsaved_writes.is_set():
            self._has_unsaved_writes.set()

    def _run(self) -> None:
        # Check `_closing` on every iteration. `close` wakes this thread by setting `_has_unsaved_writes`, but
        # the `clear` below may have erased that signal.
        while not self._closing.is_set:
            self._has_unsaved_writes.wait()
            if self._closing.wait(STORE_SYNC_MS):
                return
            self._has_unsaved_writes.clear()
            try:
                self.save()
            except (OSError, lmdb.Error) as error:
                self.failure = StorageError(f"the store could not sync: {error}")
                return

    def save(self) -> None:
        """Make all committed transactions durable. Raises `OSError`."""
        if self._is_closed:
            raise OSError(errno.EBADF, "the store is closed")
        with self._save_lock:
            with self._environment.begin(write=True):  # Holding the write lock blocks other commits.
                meta_pages = os.pread(self._data_fd, self._meta_bytes, 0)
                if self._pinning_txn is not None and meta_pages == self._saved_meta_pages:
                    return
                if newest_meta_page(meta_pages) is None:  # Don't overwrite the good ones in `root`.
                    raise OSError(errno.EIO, "the first pages of data.mdb are damaged")
                pinning_txn = self._environment.begin()
            try:
                if meta_pages != self._saved_meta_pages:
                    self._copy_meta_rows(pinning_txn)
                    self._sync(meta_pages)
            except BaseException:
                pinning_txn.abort()
                raise
            previous = self._pinning_txn
            self._pinning_txn = pinning_txn
            self._saved_meta_pages = meta_pages
            if previous is not None:
                previous.abort()

    def _copy_meta_rows(self, txn: Any) -> None:
        """Update the copy of `meta`, unless the node's identity or membership may be damaged.

        A wrong sum stays wrong. The copy must still follow the applied index, or the next start couldn't tell
        which entries the rows contain, and would have to give them all up.
        """
        with suppress(lmdb.Error):
            rows = dict(txn.cursor(db=self._meta))
            seal = rows.get(META_SEAL)
            # An outdated seal is about to be renewed. Until then, a copy would make it look damaged.
            if decode_seal(seal) is None or is_outdated(seal, txn.id(), self._folder.name):
                return
            changed_keys = {key for key, _ in rows.items() ^ self._meta_rows.items()}
            if changed_keys <= self._progress_keys or is_meta_intact(rows):
                self._meta_rows = rows

    def _sync(self, meta_pages: bytes) -> None:
        os.fdatasync(self._data_fd)
        self._save_count += 1
        page_bytes = self._meta_bytes // 2
        # The checksum covers the rest of the slot, so pack a placeholder and cut it off.
        content = _SLOT_HEAD.pack(0, page_bytes, self._save_count)[_CHECKSUM_BYTES:] + meta_pages
        checksum = crc32(content)
        slot = checksum.to_bytes(_CHECKSUM_BYTES, "big") + content
        rows = msgspec.msgpack.encode(self._meta_rows)
        if len(slot) + _ROWS_HEAD.size + len(rows) <= _SLOT_BYTES:
            slot += _ROWS_HEAD.pack(crc32(rows, checksum), len(rows)) + rows
        os.pwrite(self._root_fd, slot, self._save_count % 2 * _SLOT_BYTES)
        os.fdatasync(self._root_fd)

    def close(self) -> None:
        """Stop the thread and close the files. Transactions after the last `save` may be rolled back."""
        if self._is_closed:  # A store that has failed to switch is closed again when the node stops.
            return
        self._closing.set()
        self._has_unsaved_writes.set()
        if self._thread is not None:
            self._thread.join()
        self._is_closed = True
        self._closing.close()
        if self._pinning_txn is not None:
            self._pinning_txn.abort()
        os.close(self._root_fd)
        os.close(self._data_fd)


def restore_root(folder: Path) -> tuple[bool, bool]:
    """Roll an environment back to its saved version. Call this before opening it for writing.

    Return two flags: whether the environment can use a `DurableRoot`, and whether it was rolled back.

    Raises `OSError`, or `StorageError` if another process still has the environment open.
    """
    if data_file_size(folder) < META_BYTES and _read_saved_version(folder / ROOT_FILE) is not None:
        raise StorageError(f"can't open the store in {folder}: data.mdb is missing or truncated")
    opening = version_to_open(folder)
    if opening is None:
        return False, False
    with open(folder / "data.mdb", "r+b", buffering=0) as file:
        reader = PageReader(file.fileno(), opening.meta_page)
        if not reader.tables() and reader.fault:  # LMDB would crash as soon as it opens a table.
            raise StoreDamaged(f"can't open the store in {folder}: data.mdb is damaged: {reader.fault}")
        meta_pages = opening.saved_meta_pages
        if not meta_pages:
            (folder / ROOT_FILE).unlink(missing_ok=True)
            meta_rows = _read_meta_rows(file.fileno(), opening.meta_page)
            return _has_current_schema(meta_rows), opening.is_live_copy
        if file.read(len(meta_pages)) == meta_pages:
            return True, False
        _wait_until_unused(folder / "lock.mdb")
        os.pwrite(file.fileno(), meta_pages, 0)
        os.fsync(file.fileno())
    return True, True


def version_to_open(folder: Path) -> OpeningVersion | None:
    """Return None if there is no data file in the format of LMDB 0.9. Raises `OSError`."""
    if not (folder / "data.mdb").exists():
        return None
    saved = _read_saved_version(folder / ROOT_FILE)
    with open(folder / "data.mdb", "rb") as file:
        own = newest_meta_page(file.read(_SLOT_BYTES))
        if saved is not None and (version := newest_meta_page(saved.meta_pages)) is not None:
            # A version is saved only after the data file has been synced, so no crash leaves `root` ahead.
            if own is not None and own.txn_id < version.txn_id:
                return OpeningVersion(own, b"", {}, is_live_copy=True)
            if _has_current_schema(saved.meta_rows or _read_meta_rows(file.fileno(), version)):
                return OpeningVersion(version, saved.meta_pages, saved.meta_rows)
    # Without a trusted saved version, LMDB has been syncing every transaction itself. The newest version in
    # the data file is therefore complete, and no rollback is needed.
    return None if own is None else OpeningVersion(own, b"", {})


def data_file_size(folder: Path) -> int:
    """Return the size of an environment's data file, or 0 if there is none."""
    try:
        return (folder / "data.mdb").stat().st_size
    except OSError:
        return 0


def _read_meta_rows(descriptor: int, version: MetaPage) -> dict[bytes, bytes]:
    """Read the table `meta` without LMDB, because its pages may have been overwritten since."""
    reader = PageReader(descriptor, version)
    tree = reader.tables().get("meta")
    return {} if tree is None else dict(chain.from_iterable(reader.leaves("meta", tree)))


def _has_current_schema(meta_rows: dict[bytes, bytes]) -> bool:
    schema = meta_rows.get(META_SCHEMA, b"")
    return schema.isdigit() and int(schema) >= SCHEMA


def _read_saved_version(path: Path) -> _SavedVersion | None:
    """Return the newest version that was saved completely, if any."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    newest: _SavedVersion | None = None
    for offset in (0, _SLOT_BYTES):
        if len(data) < offset + _SLOT_HEAD.size:
            continue
        checksum, page_bytes, number = _SLOT_HEAD.unpack_from(data, offset)
        pages_start = offset + _SLOT_HEAD.size
        end = pages_start + 2 * page_bytes
        is_valid = number != 0 and crc32(data[offset + _CHECKSUM_BYTES : end]) == checksum
        if is_valid and (newest is None or newest.number < number):
            newest = _SavedVersion(number, data[pages_start:end], _decode_meta_rows(data[end:], checksum))
    return newest


def _decode_meta_rows(data: bytes, slot_checksum: int) -> dict[bytes, bytes]:
    if len(data) < _ROWS_HEAD.size:
        return {}
    checksum, size = _ROWS_HEAD.unpack_from(data)
    rows = data[_ROWS_HEAD.size : _ROWS_HEAD.size + size]
    if not rows or crc32(rows, slot_checksum) != checksum:
        return {}
    return msgspec.msgpack.decode(rows, type=dict[bytes, bytes])


def _wait_until_unused(lock_file: Path) -> None:
    """Wait until no process has the environment open. The workers of a killed node take a moment to exit.

    LMDB locks the first byte of `lock_file` for as long as the environment is open.
    """
    if not lock_file.exists():
        return
    deadline = time.monotonic() + STORE_READERS_EXIT_MS / 1000
    with open(lock_file, "r+b") as file:
        while True:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
                return
            except OSError:
                if time.monotonic() > deadline:
                    raise StorageError(
                        f"another process is still reading the store in {lock_file.parent}"
                    ) from None
                time.sleep(0.01)
