"""The store: an LMDB environment with named tables, which holds the replicated state.

- **Transactions.** Readers never wait, and each sees one version of the data. Keep read transactions short:
  LMDB can't reuse the pages that they see, so the file grows.
- **Durability.** Transactions don't wait for the disk. After a power cut or `kill -9`, the store is at its
  last sync (`root`), and the Raft log is applied again from there. Code that writes anything else must call
  `sync`.
- **Processes.** `DataDirectoryLock` permits one node for each data directory. The workers open the
  environment read-only.
- **Folders.** Each environment has its own folder, `state-<n>`. The file `current` names the one in use. A
  snapshot is received into the next folder, and a rename of `current` puts it in use. So a crash leaves
  either the old or the new state. Other folders are removed at the next start.
- **Errors.** If the disk is full (`StorageFull`), nothing was changed, and the transaction may be tried
  again. After a failed sync nothing is tried again, because the disk can't be trusted.

One version of the environment is always durable, so that transactions needn't wait for the disk. LMDB writes
a transaction to unused pages, and then one of two *meta pages* at the start of the file, which refers to
them. Without a sync in between (`MDB_NOSYNC`), a power cut may leave a meta page on disk without the pages
that it refers to. So this module saves one complete version, and regularly replaces it by a newer one:

1. A read transaction is opened at the newest version, so that LMDB doesn't reuse its pages.
2. The file is synced: these pages are on disk.
3. The meta pages of that version are written to the file `root`, which is synced.
4. The read transaction of the previous version ends.

Before an environment is opened for writing, `restore_root` writes the saved meta pages back. This returns it
to the saved version, whatever the disk has of later ones. The Raft log has all later commands.

Version 0.1.0 doesn't know `root`, and reuses the pages of a saved version. But it refuses `SCHEMA`. **So a
saved version counts if its schema is `SCHEMA`: then nobody has written to its pages.** Until an environment
has this schema, LMDB syncs each transaction itself, as in 0.1.0, and its newest version counts.

The meta pages are read in the file format of LMDB 0.9. py-lmdb 3 also includes LMDB 1.0, whose format
differs, so a new environment asks for 0.9. One that exists in another format keeps it, and LMDB syncs each
transaction itself (`Store.syncs_each_write`).
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import stat
import struct
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from mmap import mmap
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, Protocol, Self

import lmdb

from aspen import limits
from aspen.base.files import replace_file, sync_directory
from aspen.errors import StorageError, StorageFull
from aspen.state.store.renewals.journal import RenewalJournal
from aspen.state.store.renewals.rows import JOURNAL_TABLE
from aspen.state.store.schema import (
    META_SCHEMA,
    SCHEMA,
    SCHEMA_WITH_LOG,
    SCHEMA_WITH_RENEWALS,
    put_schema,
    read_schema,
)

ROOT_FILE: Final = "root"
_HEAD: Final = struct.Struct(">IIQ")
"""CRC-32 of everything after it, size of a page, number of the version."""
_SLOT_BYTES: Final = 4_096 + 2 * 32_768
"""The file has two slots, for pages of any size. One stays complete while the other is written."""
_META: Final = struct.Struct("=40xI84xQQQ")
"""LMDB's meta page: size of a page, root of the table of tables, last page, number of the transaction."""
_FORMAT: Final = struct.Struct("=16xII")
"""The start of a meta page: LMDB's magic number, and the version of the file format."""
_FORMAT_OF_0_9: Final = (0xBEEFC0DE, 1)


class DurableRoot:
    """Saves the newest version in a thread, `STORE_SYNC_MS` after a write."""

    def __init__(self, environment: Any, folder: Path) -> None:
        """Raises `OSError`."""
        self._environment = environment
        self._meta_bytes = 2 * environment.stat()["psize"]
        found = _read(folder / ROOT_FILE)
        self._number, self._saved = found or (0, b"")
        self._data = os.open(folder / "data.mdb", os.O_RDONLY | os.O_CLOEXEC)
        self._file = os.open(folder / ROOT_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if found is None:
            os.pwrite(self._file, bytes(2 * _SLOT_BYTES), 0)
            sync_directory(folder)
        self._pinned: Any = None
        self._saving = threading.Lock()
        self._written, self._closing = threading.Event(), threading.Event()
        self._thread: threading.Thread | None = None
        self.failure: StorageError | None = None
        """Why a version could not be saved. Nothing may be written after that."""
        self.save()

    def written(self) -> None:
        """The writer calls this after each commit."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="aspen-sync", daemon=True)
            self._thread.start()
        if not self._written.is_set():
            self._written.set()

    def _run(self) -> None:
        while not self._closing.is_set():  # `close` may come right before `clear`
            self._written.wait()
            if self._closing.wait(limits.STORE_SYNC_MS / 1000):
                return
            self._written.clear()
            try:
                self.save()
            except (OSError, lmdb.Error) as error:
                self.failure = StorageError(f"the store could not sync: {error}")
                return

    def save(self) -> None:
        """Make all committed transactions durable. Raises `OSError`."""
        with self._saving:
            with self._environment.begin(write=True):  # prevents commits
                meta_pages = os.pread(self._data, self._meta_bytes, 0)
                if self._pinned is not None and meta_pages == self._saved:
                    return
                pinned = self._environment.begin()
            try:
                if meta_pages != self._saved:
                    self._sync(meta_pages)
            except BaseException:
                pinned.abort()
                raise
            before, self._pinned, self._saved = self._pinned, pinned, meta_pages
            if before is not None:
                before.abort()

    def _sync(self, meta_pages: bytes) -> None:
        os.fdatasync(self._data)
        self._number += 1
        version = _HEAD.pack(0, self._meta_bytes // 2, self._number)[4:] + meta_pages
        version = zlib.crc32(version).to_bytes(4, "big") + version
        os.pwrite(self._file, version, self._number % 2 * _SLOT_BYTES)
        os.fdatasync(self._file)

    def close(self) -> None:
        """End the thread and close the files. Transactions after the last `save` may be undone."""
        self._closing.set()
        self._written.set()
        if self._thread is not None:
            self._thread.join()
        if self._pinned is not None:
            self._pinned.abort()
        os.close(self._file)
        os.close(self._data)


def restore_root(folder: Path) -> tuple[bool, bool]:
    """Return an environment to its saved version, before it is opened for writing. Returns whether its
    versions are to be saved, and whether it was at another one.

    Raises `OSError`, or `StorageError` if another process still has the environment open.
    """
    found = _read(folder / ROOT_FILE)
    if _size_of(folder) < _META.size:
        if found is not None:
            raise StorageError(f"can't open the store in {folder}: data.mdb is missing or cut short")
        return False, False
    with open(folder / "data.mdb", "r+b") as file, mmap(file.fileno(), 0) as data:
        if found is None and _FORMAT.unpack_from(data) != _FORMAT_OF_0_9:
            return False, False
        if found is None or not _has_schema(data, found[1]):
            (folder / ROOT_FILE).unlink(missing_ok=True)
            return _has_schema(data, data[: 2 * _META.unpack_from(data)[0]]), False
        _, meta_pages = found
        if data[: len(meta_pages)] == meta_pages:
            return True, False
        _wait_for_others(folder / "lock.mdb")
        data[: len(meta_pages)] = meta_pages
        data.flush()
    return True, True


def _has_schema(data: mmap, meta_pages: bytes) -> bool:
    """Whether a version has the schema `SCHEMA` or a later one. LMDB can't be asked: it trusts all pages, and
    those of this version may have been reused."""
    size = len(meta_pages) // 2

    def value(page: int, flags: int, key: bytes) -> bytes:
        """The value of a key in a table that fits into one page, as these do; empty if there is none."""
        content = data[page * size : (page + 1) * size]
        nodes = content[int.from_bytes(content[14:16], sys.byteorder) :]
        before, _, after = nodes.partition(struct.pack("=HH", flags, len(key)) + key)
        return after[: int.from_bytes(before[-4:], sys.byteorder)]

    if size < _META.size:
        return False
    _, root, _, _ = max((_META.unpack_from(meta_pages, at) for at in (0, size)), key=itemgetter(3))
    table = value(root, 2, b"meta")
    schema = value(int.from_bytes(table[40:], sys.byteorder), 0, META_SCHEMA)
    return schema.isdigit() and int(schema) >= SCHEMA


def _read(path: Path) -> tuple[int, bytes] | None:
    """Number and meta pages of the newest version that was saved completely."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    found: tuple[int, bytes] | None = None
    for at in (0, _SLOT_BYTES):
        if len(data) < at + _HEAD.size:
            continue
        checksum, page_bytes, number = _HEAD.unpack_from(data, at)
        end = at + _HEAD.size + 2 * page_bytes
        if number and zlib.crc32(data[at + 4 : end]) == checksum and (found is None or found[0] < number):
            found = number, data[at + _HEAD.size : end]
    return found


def _wait_for_others(lock_file: Path) -> None:
    """Wait until no process has the environment open. The workers of a killed node end soon.

    While it is open, LMDB locks the first byte of `lock_file`.
    """
    if not lock_file.exists():
        return
    deadline = time.monotonic() + limits.STORE_READERS_END_MS / 1000
    with open(lock_file, "r+b") as file:
        while True:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
                return
            except OSError:
                if time.monotonic() > deadline:
                    raise StorageError(
                        f"another process still reads the store in {lock_file.parent}"
                    ) from None
                time.sleep(0.01)


Txn = Any
"""An `lmdb.Transaction`; py-lmdb ships no type information."""

FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The errors of a full disk or an exhausted quota."""


class TableStore(Protocol):
    """The parts of a store that the state machine and its readers use."""

    tables: dict[str, Any]
    packets_table: Any
    """Its values may lack pending renewals. `renewals` has the logical ones."""
    renewals: RenewalJournal
    environment: Any

    def read(self) -> Txn: ...


class StoreReader:
    """Base of the classes that read a part of the local replica."""

    def __init__(self, store: TableStore) -> None:
        self._store = store


STATE_SCHEMA: Final = 2
"""The schema of `STATE_TABLES`, which a backup contains."""
_PACKET_TABLES: Final = ("packets", "packets_by_age", "packet_events")
_KEY_TABLES: Final = ("kv", "kv_events", "kv_history", "kv_tombstones")
_LEASE_TABLES: Final = ("leases", "lease_keys", "leases_by_renewal")
KV_TABLES: Final = (*_KEY_TABLES, *_LEASE_TABLES, "requests", "requests_by_time")
STATE_TABLES: Final = ("machine", "settings", *_PACKET_TABLES, *KV_TABLES, "zones", "rrsets", "zone_changes")
"""The replicated state. As `aspen.state.store.logical` reads it, it is equal on all members at the same
applied index. Snapshots contain these tables."""
TABLES: Final = ("meta", "log", JOURNAL_TABLE, *STATE_TABLES)
"""The first three have this node's own data."""
CURRENT_FILE: Final = "current"
_FOLDER: Final = re.compile(r"state-\d+")
META_APPLIED: Final = b"applied"
"""The key of the last applied entry's position. A store that has applied nothing lacks it."""


def allocate(descriptor: int, size: int) -> None:
    """Reserve disk space for a file that is to be mapped. A write to a mapped page without space would kill
    the process (SIGBUS). Raises `OSError`."""
    if hasattr(os, "posix_fallocate"):  # not on macOS
        os.posix_fallocate(descriptor, 0, size)
    else:
        os.ftruncate(descriptor, max(size, os.fstat(descriptor).st_size))


def private_opener(path: str, flags: int) -> int:
    """An `opener` for `open` that creates files with mode 0600."""
    return os.open(path, flags, 0o600)


def make_private(folder: Path) -> None:
    """Create a folder, or change its mode, so that only this user has access. The mode of another user's
    folder, or of a shared one (sticky bit), isn't changed. Raises `OSError`."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    found = folder.stat()
    if found.st_uid == os.geteuid() and found.st_mode & 0o077 and not found.st_mode & stat.S_ISVTX:
        folder.chmod(stat.S_IMODE(found.st_mode) & 0o700)


class DataDirectoryLock:
    """An exclusive claim on a data directory, held for the life of the process."""

    def __init__(self, data_dir: Path) -> None:
        """Raises `StorageError` naming the holder if another process has the directory."""
        is_of_a_node = any((data_dir / name).exists() for name in (CURRENT_FILE, "identity.key"))
        if is_of_a_node or not data_dir.exists() or not any(data_dir.iterdir()):  # others keep their mode
            make_private(data_dir)
        self._path = data_dir / "lock"
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(self._descriptor, 32).decode("ascii", "replace").strip() or "unknown"
            os.close(self._descriptor)
            raise StorageError(f"the data directory {data_dir} is in use by process {holder}") from None
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, f"{os.getpid()}\n".encode(), 0)

    def release(self) -> None:
        os.close(self._descriptor)


class Store:
    """The LMDB environment in use and its tables, by name: `store.tables["kv"]`.

    `switch` exchanges the environment, so look `environment`, `tables` and `renewals` up at each use.
    """

    def __init__(self, data_dir: Path, folder: str, *, read_only: bool, map_bytes: int) -> None:
        self.data_dir = data_dir
        self._read_only = read_only
        self.map_bytes = map_bytes
        self._open(folder)
        self.before_leaving: list[Callable[[], None]] = []
        """Called before the environment is closed, to end all open transactions."""

    def _open(self, folder: str) -> None:
        path = self.data_dir / folder
        self.folder = folder
        with _named_errors(f"can't sync the store in {path}"):
            saves, self.was_set_back = (False, False) if self._read_only else restore_root(path)
            """Whether transactions were undone. The log still has their commands."""
            self.environment = open_environment(
                path, read_only=self._read_only, map_bytes=self.map_bytes, sync=not saves
            )
            self._root = DurableRoot(self.environment, path) if saves else None
        self.tables = open_tables(self.environment, create=not self._read_only)
        self.packets_table = self.tables["packets"]
        self.renewals = RenewalJournal(self.tables, self.read)

    @classmethod
    def open(cls, data_dir: Path, *, read_only: bool = False, map_bytes: int = limits.LMDB_MAP_BYTES) -> Self:
        """Open the current environment of `data_dir`; unless `read_only`, create the first one.

        Raises `StorageError` when the disk, the file or its schema won't do.
        """
        data_dir = Path(data_dir)
        folder = current_folder(data_dir)
        if folder is None and read_only:
            raise StorageError(f"can't open the store in {data_dir}: there is none")
        store = cls(data_dir, folder or "state-1", read_only=read_only, map_bytes=map_bytes)
        store._check_schema()
        if folder is None:
            make_current(data_dir, store.folder)
        if not read_only:
            for other in set(data_dir.glob("state-*")) - {store.path}:
                shutil.rmtree(other, ignore_errors=True)
        return store

    def _check_schema(self) -> None:
        with self.read() as txn:
            found = read_schema(txn, self.tables["meta"])
        if found is None and not self._read_only:
            with self.write() as txn:
                put_schema(txn, self.tables["meta"], SCHEMA)
            self.use_schema()
        elif found is not None and found not in (SCHEMA_WITH_LOG, SCHEMA, SCHEMA_WITH_RENEWALS):
            raise StorageError(
                f"the store in {self.data_dir} has schema {found}; "
                f"this version reads up to {SCHEMA_WITH_RENEWALS}"
            )

    def use_schema(self) -> None:
        """Open the environment anew once it has `SCHEMA`: then transactions needn't wait for the disk."""
        if self.syncs_each_write:
            self._let_go()
            self.environment.close()
            self._open(self.folder)

    @property
    def syncs_each_write(self) -> bool:
        """Whether each transaction waits for the disk, because `root` can't be used."""
        return self._root is None and not self._read_only

    @property
    def path(self) -> Path:
        """The folder of the environment in use."""
        return self.data_dir / self.folder

    def next_folder(self) -> str:
        """A folder name for the environment that is to follow this one."""
        return f"state-{int(self.folder.removeprefix('state-')) + 1}"

    def switch(self, folder: str) -> None:
        """Use the environment in `folder` from now on, and delete the old one.

        No transaction of the old one may be open, and `folder` must already be named in the file `current`.
        """
        self._let_go()
        old, old_path = self.environment, self.path
        self._open(folder)
        old.close()
        if not self._read_only:
            # Other processes still read the old file until they see the new epoch. A thread deletes it:
            # this takes long for a large file.
            remove = partial(shutil.rmtree, old_path, ignore_errors=True)
            threading.Thread(target=remove, name="aspen-remove", daemon=True).start()

    def forget_dead_readers(self) -> None:
        """Release the pages that killed processes were reading."""
        self.environment.reader_check()

    def read(self) -> Txn:
        """A read transaction, which sees one version of the data. Keep it short. Raises `StorageError`."""
        try:
            return self.environment.begin()
        except lmdb.Error as error:
            raise StorageError(f"the store can't be read: {error}") from error

    @contextmanager
    def write(self) -> Iterator[Txn]:
        """A write transaction. It is committed when the block ends without error, and durable soon, or after
        `sync`.

        Raises `StorageFull` if the disk, quota or map is full, or `StorageError` if LMDB or the disk has
        failed. Then nothing was changed.
        """
        root = self._root
        if root is not None and root.failure is not None:
            raise root.failure
        with write_to(self.environment) as txn:
            yield txn
        if root is not None:
            root.written()

    def sync(self) -> None:
        """Make all committed transactions durable. Raises `StorageError`."""
        if self._root is not None:
            with _named_errors(f"can't sync the store in {self.path}"):
                self._root.save()

    def close(self) -> None:
        with suppress(StorageError):  # the log has all commands
            self.sync()
        self._let_go()
        self.environment.close()

    def _let_go(self) -> None:
        for let_go in self.before_leaving:
            let_go()
        if self._root is not None:
            self._root.close()


@contextmanager
def _named_errors(what: str) -> Iterator[None]:
    """Raises `StorageFull` or `StorageError` instead of the errors of the disk and LMDB."""
    try:
        yield
    except (OSError, lmdb.Error) as error:
        full = isinstance(error, lmdb.DiskError) or (isinstance(error, OSError) and error.errno in FULL)
        raise (StorageFull if full else StorageError)(f"{what}: {error}") from error


def open_environment(path: Path, *, read_only: bool, map_bytes: int, sync: bool = False) -> Any:
    """Open an LMDB environment. Without `sync`, nothing is durable until `sync(True)` is called.

    It can grow to `map_bytes`, or to twice its present size if that is more. So a store that has reached its
    maximum can grow again after a restart, as far as the disk permits. Raises `StorageFull` if there is no
    room to create it, else `StorageError`.
    """
    with _named_errors(f"can't open the store in {path}"):
        if not read_only:
            make_private(path)
            with open(path / "lock.mdb", "ab", opener=private_opener) as readers:
                allocate(readers.fileno(), limits.LMDB_READERS_BYTES)
        is_new = _size_of(path) == 0
        environment = lmdb.open(
            str(path),
            map_size=max(map_bytes, 2 * _size_of(path)),
            max_dbs=limits.LMDB_TABLES,
            max_readers=limits.LMDB_READERS,
            readonly=read_only,
            create=not read_only,
            mode=0o600,
            sync=sync,
            # Otherwise the unused parts of pages would be written with old heap memory, which has secrets.
            meminit=True,
            # Access is random, and the data may be larger than memory, so reading ahead is useless.
            readahead=False,
            # The format of an existing file selects the engine.
            **(_select_0_9() if is_new else {}),
        )
        if not read_only:
            environment.reader_check()  # slots of readers that were killed
        return environment


def _select_0_9() -> dict[str, Any]:
    """Return the argument of `lmdb.open` that selects LMDB 0.9, if py-lmdb offers that choice."""
    try:
        lmdb.version(lib_version=0)
    except (TypeError, lmdb.Error):  # an earlier py-lmdb, or one that was built with another LMDB
        return {}
    return {"lib_version": 0}


def _size_of(path: Path) -> int:
    """The size of an environment's file; 0 if there is none."""
    try:
        return (path / "data.mdb").stat().st_size
    except OSError:
        return 0


@contextmanager
def write_to(environment: Any) -> Iterator[Txn]:
    """A write transaction on any environment; errors as `Store.write`."""
    try:
        with environment.begin(write=True) as txn:
            yield txn
    except lmdb.MapFullError as error:
        size_mib = environment.info()["map_size"] // 1_048_576
        raise StorageFull(
            f"the store has reached the {size_mib} MiB that it could grow to: start the node again, "
            "and it may grow to twice that"
        ) from error
    except lmdb.DiskError as error:
        raise StorageFull(f"the store has no room: {error}") from error
    except lmdb.Error as error:
        # If the disk was full in the middle of a write, LMDB reports an I/O error.
        if not isinstance(error, lmdb.PanicError) and not _has_room(Path(environment.path())):
            raise StorageFull(f"the disk of the store has no room: {error}") from error
        raise StorageError(f"the store could not commit: {error}") from error


def _has_room(path: Path) -> bool:
    """Whether a small file can be written. Only this shows quotas and reserved blocks, too."""
    probe = path / "room"
    try:
        with open(probe, "wb") as file:
            allocate(file.fileno(), limits.STORE_ROOM_BYTES)
    except OSError as error:
        return error.errno not in FULL
    finally:
        probe.unlink(missing_ok=True)
    return True


def open_tables(environment: Any, *, create: bool) -> dict[str, Any]:
    """Without `create`, the renewal journal is left out if the store, being of an older version, has none."""
    names = list(TABLES)
    try:
        if not create:
            with environment.begin() as txn:
                if txn.get(JOURNAL_TABLE.encode()) is None:
                    names.remove(JOURNAL_TABLE)
        with environment.begin(write=True) if create else nullcontext() as txn:
            return {name: environment.open_db(name.encode(), txn, create=create) for name in names}
    except lmdb.Error as error:
        raise StorageError(f"the store lacks a table: {error}") from None


def pairs_under(
    txn: Txn, table: Any, prefix: bytes = b"", start: bytes = b""
) -> Iterator[tuple[bytes, bytes]]:
    """The pairs of a table whose keys begin with `prefix`, from the key `start` on."""
    cursor = txn.cursor(db=table)
    found = cursor.set_range(max(prefix, start))
    while found:
        pair = cursor.item()
        if not pair[0].startswith(prefix):
            return
        yield pair
        found = cursor.next()


def current_folder(data_dir: Path) -> str | None:
    """The folder of the environment in use, or None. Raises `StorageError`."""
    try:
        folder = (data_dir / CURRENT_FILE).read_text("ascii").strip()
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise StorageError(f"can't read {data_dir / CURRENT_FILE}: {error}") from None
    if not _FOLDER.fullmatch(folder):
        raise StorageError(f"{data_dir / CURRENT_FILE} does not name a state folder")
    return folder


def make_current(data_dir: Path, folder: str) -> None:
    """Put the environment in `folder` in use, in one atomic and durable step. Raises `StorageError`."""
    with _named_errors(f"can't make {folder} the state in {data_dir}"):
        sync_directory(data_dir / folder)
        replace_file(data_dir / CURRENT_FILE, f"{folder}\n".encode())
