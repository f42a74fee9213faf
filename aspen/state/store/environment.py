"""The store: an LMDB environment whose named tables contain the replicated state.

- **Transactions.** Readers never block, and each sees a consistent version of the data. Keep read
  transactions short: LMDB can't reuse pages that an open transaction can see, so the file grows instead.
- **Durability.** Transactions commit without fsync. After a power cut or `kill -9`, the store is rolled back
  to its last sync (see `durable_root`), and the Raft log is replayed from there. Code that writes data that
  isn't in the log must call `sync`.
- **Processes.** `DataDirectoryLock` allows only one node per data directory. Worker processes open the
  environment read-only.
- **Folders.** Each environment has its own folder, `state-<n>`, and the file `current` names the active one.
  A snapshot is received into the next folder and activated by atomically replacing `current`, so a crash
  leaves either the old or the new state. Inactive folders are removed at the next start.
- **Damage.** Every write goes through `write_to`, which maintains a checksum (see `checksum`). A scan
  compares the file with it, and `Store.integrity` has the verdict.
- **Errors.** If the disk is full (`StorageFull`), nothing was changed and the transaction can be retried.
  Nothing is retried after a failed sync, because the disk can no longer be trusted.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, Self
from weakref import WeakKeyDictionary, WeakSet

import lmdb

from aspen.base import limits
from aspen.base.files import directory_contents, replace_file, sync_directory
from aspen.errors import StorageError, StorageFull, StoreDamaged
from aspen.state.store.checksum import (
    EMPTY_SEAL,
    LOST_NOTHING,
    LOST_ROWS,
    META_SEAL,
    SummingTxn,
    is_outdated,
    sum_meta_rows,
)
from aspen.state.store.durable_root import DurableRoot, data_file_size, restore_root
from aspen.state.store.idle_reads import IdleReads
from aspen.state.store.integrity import DataFile, Integrity, Version
from aspen.state.store.renewals.journal import RenewalJournal
from aspen.state.store.renewals.rows import JOURNAL_TABLE, META_EXTENT
from aspen.state.store.scan import Damage
from aspen.state.store.schema import (
    SCHEMA,
    SCHEMA_WITH_LOG,
    SCHEMA_WITH_RENEWALS,
    put_schema,
    read_schema,
)

# Maximum number of concurrent read transactions.
LMDB_READERS: Final = 512
# Size of LMDB's lock file. Its 192-byte header includes the first reader's slot. Further slots take 64 bytes.
LMDB_READERS_BYTES: Final = (LMDB_READERS - 1) * 64 + 192
# Maximum number of tables (named databases).
_LMDB_TABLES: Final = 48
# A disk with less free space than this counts as full.
_STORE_MIN_FREE_BYTES: Final = 65_536

Txn = Any
"""An `lmdb.Transaction`, or a `SummingTxn` for writing. py-lmdb ships no type information."""

DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The `errno` values for a full disk or an exhausted quota."""


class HasTables(Protocol):
    """A store, or the environment of one that is still being built."""

    @property
    def tables(self) -> dict[str, Any]: ...


class TableStore(Protocol):
    """The subset of a store's interface that the state machine and its readers use."""

    tables: dict[str, Any]
    packets_table: Any
    """The stored packets, which may lack buffered updates. Read through `renewals` to include those."""
    renewals: RenewalJournal
    environment: Any

    def read(self) -> Txn: ...


class StoreReader:
    """The base class of readers that query one part of the local replica."""

    def __init__(self, store: TableStore) -> None:
        self._store = store


STATE_SCHEMA: Final = 2
"""The schema version of `STATE_TABLES`, as recorded in backups."""
_PACKET_TABLES: Final = ("packets", "packets_by_age", "packet_events")
_KEY_TABLES: Final = ("kv", "kv_events", "kv_history", "kv_tombstones")
_LEASE_TABLES: Final = ("leases", "lease_keys", "leases_by_renewal")
KV_TABLES: Final = (*_KEY_TABLES, *_LEASE_TABLES, "requests", "requests_by_time")
STATE_TABLES: Final = ("machine", "settings", *_PACKET_TABLES, *KV_TABLES, "zones", "rrsets", "zone_changes")
"""The tables of the replicated state, which snapshots contain. When read through `aspen.state.store.logical`,
they are identical on all members at the same applied index."""
TABLES: Final = ("meta", "log", JOURNAL_TABLE, *STATE_TABLES)
"""All tables. The first three are local to this node and aren't replicated."""
CURRENT_FILE: Final = "current"
DAMAGED_FOLDER: Final = "damaged-store"
_FIRST_FOLDER: Final = "state-1"
_FOLDER: Final = re.compile(r"state-\d+")
META_ROSTER: Final = b"roster"
META_APPLIED: Final = b"applied"
"""The key under which the last applied entry's position is stored. It is absent until an entry is applied."""
_PROGRESS_KEYS: Final = frozenset({META_APPLIED, META_EXTENT, META_SEAL})
"""The rows of `meta` that ordinary writes replace."""
_SEAL_PLACES: Final[WeakKeyDictionary[Any, tuple[Any, str]]] = WeakKeyDictionary()
"""The table `meta` and the folder name of each environment, which `open_tables` notes for `write_to`."""


def allocate(descriptor: int, size: int) -> None:
    """Reserve disk space for a file that will be memory-mapped. Raises `OSError`.

    Without the reservation, writing to a mapped page on a full disk would kill the process with SIGBUS.
    """
    if hasattr(os, "posix_fallocate"):  # macOS lacks it.
        os.posix_fallocate(descriptor, 0, size)
    else:
        os.ftruncate(descriptor, max(size, os.fstat(descriptor).st_size))


def private_opener(path: str, flags: int) -> int:
    """Open a file, creating it with mode 0600. Pass this to `open` as its `opener`."""
    return os.open(path, flags, 0o600)


def make_private(folder: Path) -> None:
    """Create a folder that only this user can access, or restrict an existing one. Raises `OSError`.

    A folder that belongs to another user or is shared (has the sticky bit) keeps its mode.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = folder.stat()
    is_open_to_others = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if status.st_uid == os.geteuid() and is_open_to_others and not status.st_mode & stat.S_ISVTX:
        folder.chmod(status.st_mode & stat.S_IRWXU)


class DataDirectoryLock:
    """An exclusive lock on a data directory, held for the lifetime of the process."""

    def __init__(self, data_dir: Path) -> None:
        """Acquire the lock. Raises `StorageError`, with the holder's PID, if another process has it."""
        belongs_to_node = any((data_dir / name).exists() for name in (CURRENT_FILE, "identity.key"))
        # Don't change the mode of a directory that contains unrelated files.
        if belongs_to_node or not directory_contents(data_dir):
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
        self._holder_pid = os.getpid()
        os.pwrite(self._descriptor, f"{self._holder_pid}\n".encode(), 0)

    def release(self) -> None:
        # Closing alone would leave the lock to any forked child, which shares the open file.
        if os.getpid() == self._holder_pid:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.close(self._descriptor)


class Store:
    """The active LMDB environment and its tables, which are accessed by name: `store.tables["kv"]`.

    `switch` replaces the environment, so don't keep references to `environment`, `tables` or `renewals`.
    """

    def __init__(self, data_dir: Path, folder: str, *, read_only: bool, map_bytes: int) -> None:
        self.data_dir = data_dir
        self._read_only = read_only
        self.map_bytes = map_bytes
        self.integrity = Integrity(data_dir / folder)
        self.keep_when_replaced = False
        """Set this to make `switch` keep the old environment although no scan has found it damaged."""
        self._versions: WeakSet[Version] = WeakSet()
        self._versions_lock = threading.Lock()
        self._accept_lock = threading.Lock()
        self._open(folder)
        self.before_close: list[Callable[[], None]] = []
        """Callbacks that run before the environment is closed. They must end all open transactions."""

    def _open(self, folder: str) -> None:
        path = self.data_dir / folder
        self.folder = folder
        with storage_errors(f"can't sync the store in {path}"):
            has_durable_root = was_rolled_back = False
            if not self._read_only:
                has_durable_root, was_rolled_back = restore_root(path)
            self.was_rolled_back = was_rolled_back
            """True if transactions were rolled back on opening. Their commands are still in the log."""
            self.environment = open_environment(
                path, read_only=self._read_only, map_bytes=self.map_bytes, sync=not has_durable_root
            )
            self._opened_txn_id: int = self.environment.info()["last_txnid"]
            self.tables = open_tables(self.environment, create=not self._read_only)
            self._data_file = DataFile(path)
            self._durable_root: DurableRoot | None = None
            if has_durable_root:
                self._durable_root = DurableRoot(self.environment, self.tables["meta"], _PROGRESS_KEYS, path)
        self.idle_reads = IdleReads(self.environment)
        self.packets_table = self.tables["packets"]
        self.renewals = RenewalJournal(self.tables, self.read)

    @classmethod
    def open(cls, data_dir: Path, *, read_only: bool = False, map_bytes: int = limits.LMDB_MAP_BYTES) -> Self:
        """Open the current environment of `data_dir`. Unless `read_only`, create one if there is none.

        Raises `StorageError` if the disk fails, the file is invalid, or its schema is unsupported.
        """
        data_dir = Path(data_dir)
        folder = current_folder(data_dir)
        if folder is None and read_only:
            raise StorageError(f"can't open the store in {data_dir}: it doesn't exist")
        if not read_only:
            _refuse_orphaned_stores(data_dir, folder)
        store = cls(data_dir, folder or _FIRST_FOLDER, read_only=read_only, map_bytes=map_bytes)
        store._check_schema()
        if folder is None:
            make_current(data_dir, store.folder)
        if not read_only:
            for inactive_folder in set(data_dir.glob("state-*")) - {store.path}:
                shutil.rmtree(inactive_folder, ignore_errors=True)
        return store

    def _check_schema(self) -> None:
        with self.read() as txn:
            schema = read_schema(txn, self.tables["meta"])
        if schema is None and not self._read_only:
            with self.write() as txn:
                put_schema(txn, self.tables["meta"], SCHEMA)
            self.reopen_after_upgrade()
        elif schema is not None and schema not in (SCHEMA_WITH_LOG, SCHEMA, SCHEMA_WITH_RENEWALS):
            raise StorageError(
                f"the store in {self.data_dir} has schema {schema}; "
                f"this version supports schemas up to {SCHEMA_WITH_RENEWALS}"
            )
        elif not self._read_only:
            self._renew_outdated_seal()

    def _renew_outdated_seal(self) -> None:
        """Compute a new checksum if an older version was the last to write to the store."""
        with closing(self.pin()) as version:
            stored = version.txn.get(META_SEAL, db=self.tables["meta"])
            if not is_outdated(stored, self._opened_txn_id, self.folder):
                return
            scan = version.read_all()
        loss = (scan.seal or EMPTY_SEAL).loss
        if scan.fault:
            self.integrity.request_scan()
        if scan.incomplete & set(TABLES):
            loss = max(loss, LOST_ROWS)
        with self.write() as txn:
            txn.reseal(scan.data_sum, sum_meta_rows(scan.meta_rows), loss)
        self.sync()

    def reopen_after_upgrade(self) -> None:
        """Reopen the environment after its upgrade to `SCHEMA`, so that transactions can skip the fsync."""
        if self.syncs_each_write:
            self._prepare_to_close()
            self.environment.close()
            self._open(self.folder)

    @property
    def syncs_each_write(self) -> bool:
        """True if LMDB syncs every transaction, because `DurableRoot` can't be used."""
        return self._durable_root is None and not self._read_only

    @property
    def path(self) -> Path:
        """The folder of the active environment."""
        return self.data_dir / self.folder

    def next_folder(self) -> str:
        """Return the folder name for the next environment."""
        return folder_after(self.folder)

    def switch(self, folder: str) -> None:
        """Switch to the environment in `folder`, and delete the old one unless it is damaged.

        No transaction may be open on the old environment, and the file `current` must already name `folder`.
        """
        self._prepare_to_close()
        old = self.environment
        old_path = self.path
        self._open(folder)
        old.close()
        damage = self.integrity.damage
        self.integrity.reset(self.path)
        should_keep = self.keep_when_replaced or damage is not None
        self.keep_when_replaced = False
        if should_keep:
            with suppress(OSError):  # The copy is only for a bug report.
                if shutil.disk_usage(old_path).free > data_file_size(old_path):
                    _keep_damaged(old_path, damage)
        if not self._read_only:
            # Worker processes can keep reading the deleted file until they switch too. Delete it in a thread,
            # because deleting a large file is slow.
            remove = partial(shutil.rmtree, old_path, ignore_errors=True)
            threading.Thread(target=remove, name="aspen-remove", daemon=True).start()

    def forget_dead_readers(self) -> None:
        """Release the reader slots, and thereby the pages, that killed processes were holding."""
        self.environment.reader_check()

    def read(self) -> Txn:
        """Begin a read transaction, which should be kept short. Raises `StorageError`."""
        try:
            return self.idle_reads.begin()
        except lmdb.Error as error:
            raise StorageError(f"the store can't be read: {error}") from error

    def pin(self) -> Version:
        """Begin a read transaction whose version can be scanned. Raises `StorageError`."""
        with self._versions_lock, storage_errors("the store can't be read"):
            if self._data_file.file.closed:
                raise StorageError("the store can't be read: it is closed")
            version = Version(self.environment, self.tables, self._data_file, self.integrity)
            self._versions.add(version)
            return version

    def scan(self) -> Damage | None:
        """Scan the newest version and return the verdict. Raises `StorageError` if it is interrupted."""
        with closing(self.pin()) as version, suppress(StoreDamaged):
            for _ in version.verify():
                time.sleep(limits.STORE_SCAN_SLEEP_MS / 1000)
        return self.integrity.damage

    def accept(self) -> None:
        """Declare the rows to be right as they are. Raises `StoreDamaged` if they can't all be read."""
        with self._accept_lock, closing(self.pin()) as version:
            scan = version.read_all()
            damage = scan.verdict()
            if damage is not None and (damage.is_empty or not damage.is_readable):
                raise StoreDamaged(damage.reason)
            # Writes have continued during the scan, but they don't change by how much the sums are wrong.
            seal = scan.seal or EMPTY_SEAL
            data_error = scan.data_sum - seal.data_sum
            meta_error = sum_meta_rows(scan.meta_rows) - seal.meta_sum
            with self.write() as txn:
                if scan.folder != self.path:
                    raise StorageError("the store has been replaced in the meantime")
                txn.reseal(txn.data_sum + data_error, txn.meta_sum + meta_error, LOST_NOTHING)
            self.sync()
        self.scan()

    def write(self) -> AbstractContextManager[Txn]:
        """Run a write transaction, which is committed if the block exits without an exception.

        The transaction becomes durable shortly afterwards, or on `sync`. Raises `StorageFull` if the disk,
        quota or memory map is full, and `StorageError` if LMDB or the disk fails. In both cases nothing was
        changed.
        """
        root = self._durable_root
        if root is not None and root.failure is not None:
            raise root.failure
        return write_to(self.environment, root)

    def sync(self) -> None:
        """Make all committed transactions durable. Raises `StorageError`."""
        if self._durable_root is not None:
            with storage_errors(f"can't sync the store in {self.path}"):
                self._durable_root.save()

    def close(self) -> None:
        with suppress(StorageError):  # Unsynced commands can be replayed from the log.
            self.sync()
        self._prepare_to_close()
        self.environment.close()

    def _prepare_to_close(self) -> None:
        for callback in self.before_close:
            callback()
        with self._versions_lock:
            for version in self._versions:
                version.close()
            self._data_file.file.close()
        if self._durable_root is not None:
            self._durable_root.close()


@contextmanager
def storage_errors(context: str) -> Iterator[None]:
    """Convert OS and LMDB errors to `StorageFull` or `StorageError`, with `context` as a message prefix."""
    try:
        yield
    except (OSError, lmdb.Error) as error:
        is_full = isinstance(error, lmdb.DiskError) or (
            isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS
        )
        error_type = StorageFull if is_full else StorageError
        raise error_type(f"{context}: {error}") from error


def open_environment(path: Path, *, read_only: bool, map_bytes: int, sync: bool = False) -> Any:
    """Open an LMDB environment. If `sync` is false, commits aren't durable until the caller syncs the file.

    The environment can grow to `map_bytes` or to twice its current size, whichever is larger. A store that
    has filled its map can therefore grow again after a restart. Raises `StorageFull` if there is no disk
    space to create the environment, and `StorageError` for other failures.
    """
    with storage_errors(f"can't open the store in {path}"):
        if not read_only:
            make_private(path)
            with open(path / "lock.mdb", "ab", opener=private_opener) as lock_file:
                allocate(lock_file.fileno(), LMDB_READERS_BYTES)
        is_new = data_file_size(path) == 0
        environment = lmdb.open(
            str(path),
            map_size=max(map_bytes, 2 * data_file_size(path)),
            max_dbs=_LMDB_TABLES,
            max_readers=LMDB_READERS,
            readonly=read_only,
            create=not read_only,
            mode=0o600,
            sync=sync,
            # Zero the unused parts of pages. Otherwise heap memory, which may hold secrets, would be written.
            meminit=True,
            # Access is random and the data may be larger than memory, so readahead doesn't help.
            readahead=False,
            # For an existing file, py-lmdb selects the LMDB version from the file's format.
            **(_lmdb_0_9_options() if is_new else {}),
        )
        if not read_only:
            environment.reader_check()  # Free the slots of readers that were killed.
        return environment


@contextmanager
def new_environment(path: Path) -> Iterator[Any]:
    """Open a new LMDB environment, and delete it again if the block fails."""
    try:
        with closing(open_environment(path, read_only=False, map_bytes=limits.LMDB_MAP_BYTES)) as environment:
            yield environment
    except BaseException:
        shutil.rmtree(path, ignore_errors=True)
        raise


def _lmdb_0_9_options() -> dict[str, Any]:
    """Return the argument of `lmdb.open` that selects LMDB 0.9, if py-lmdb offers that choice."""
    try:
        lmdb.version(lib_version=0)
    except lmdb.Error:  # py-lmdb was built against a different LMDB.
        return {}
    return {"lib_version": 0}


@contextmanager
def write_to(environment: Any, root: DurableRoot | None = None) -> Iterator[Txn]:
    """Run a write transaction on any environment with open tables. Raises as `Store.write` does."""
    meta, folder = _SEAL_PLACES[environment]
    try:
        with environment.begin(write=True) as lmdb_txn:
            txn = SummingTxn(lmdb_txn, meta)
            yield txn
            txn.write_seal(folder)
    except lmdb.MapFullError as error:
        size_mib = environment.info()["map_size"] // 1_048_576
        raise StorageFull(
            f"the store has reached its maximum size of {size_mib} MiB: restart the node to let it grow to "
            "twice that size"
        ) from error
    except lmdb.DiskError as error:
        raise StorageFull(f"the store is out of disk space: {error}") from error
    except lmdb.Error as error:
        # LMDB reports an I/O error if the disk fills up in the middle of a write.
        if not isinstance(error, lmdb.PanicError) and not _has_free_space(Path(environment.path())):
            raise StorageFull(f"the store's disk is full: {error}") from error
        raise StorageError(f"the store could not commit: {error}") from error
    if root is not None:
        root.schedule_save()


def _has_free_space(path: Path) -> bool:
    """Return True if a small file can be allocated. This also accounts for quotas and reserved blocks."""
    probe = path / "room"
    try:
        with open(probe, "wb") as file:
            allocate(file.fileno(), _STORE_MIN_FREE_BYTES)
    except OSError as error:
        return error.errno not in DISK_FULL_ERRNOS
    finally:
        probe.unlink(missing_ok=True)
    return True


def open_tables(environment: Any, *, create: bool) -> dict[str, Any]:
    """Open all tables by name. Without `create`, the renewal journal is skipped if an old store lacks it."""
    names = list(TABLES)
    try:
        if not create:
            with environment.begin() as txn:
                if txn.get(JOURNAL_TABLE.encode()) is None:
                    names.remove(JOURNAL_TABLE)
        with environment.begin(write=True) if create else nullcontext() as txn:
            tables = {name: environment.open_db(name.encode(), txn, create=create) for name in names}
    except lmdb.Error as error:
        raise StorageError(f"the store is missing a table: {error}") from error
    _SEAL_PLACES[environment] = tables["meta"], Path(environment.path()).name
    return tables


def pairs_under(
    txn: Txn, table: Any, prefix: bytes = b"", start: bytes = b""
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key-value pairs whose keys start with `prefix`, beginning at the key `start`."""
    cursor = txn.cursor(db=table)
    has_pair = cursor.set_range(max(prefix, start))
    while has_pair:
        pair = cursor.item()
        if not pair[0].startswith(prefix):
            return
        yield pair
        has_pair = cursor.next()


def current_folder(data_dir: Path) -> str | None:
    """Return the folder name of the active environment, or None if there is none. Raises `StorageError`."""
    try:
        folder = (data_dir / CURRENT_FILE).read_text("ascii").strip()
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise StorageError(f"can't read {data_dir / CURRENT_FILE}: {error}") from None
    if not _FOLDER.fullmatch(folder):
        raise StorageError(f"{data_dir / CURRENT_FILE} does not name a state folder")
    return folder


def folder_after(folder: str) -> str:
    return f"state-{int(folder.removeprefix('state-')) + 1}"


def _refuse_orphaned_stores(data_dir: Path, folder: str | None) -> None:
    """Raise `StorageError` if `current` leads to no store, while others exist that opening would delete."""
    if folder is not None and data_file_size(data_dir / folder):
        return
    stores = {path.parent.name for path in data_dir.glob("state-*/data.mdb")}
    if stores - {folder or _FIRST_FOLDER}:
        # A later folder may be a snapshot or a compaction that was never finished.
        oldest = min(stores - {folder or ""}, key=lambda name: (len(name), name))
        current = data_dir / CURRENT_FILE
        problem = "is missing" if folder is None else f"names {folder}, which has no store"
        raise StorageError(
            f"{current} {problem}, but there is a store in {oldest}: "
            f"if that is this node's latest data, run `echo {oldest} > {current}`"
        )


def _keep_damaged(folder: Path, damage: Damage | None) -> None:
    """Move a replaced environment to `DAMAGED_FOLDER`, in place of an earlier one. Raises `OSError`."""
    kept = folder.with_name(DAMAGED_FOLDER)
    if damage is not None and damage.has_lost_rows and kept.exists():
        return  # This one was salvaged from the earlier one, which has more to tell.
    shutil.rmtree(kept, ignore_errors=True)
    folder.rename(kept)


def make_current(data_dir: Path, folder: str) -> None:
    """Atomically and durably make the environment in `folder` the active one. Raises `StorageError`."""
    with storage_errors(f"can't activate {folder} in {data_dir}"):
        sync_directory(data_dir / folder)
        replace_file(data_dir / CURRENT_FILE, f"{folder}\n".encode())
