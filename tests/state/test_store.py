"""The store and the status page: exclusive ownership, schema checks, shared memory and file permissions."""

import errno
import os
import stat
from contextlib import closing

import lmdb
import pytest

from aspen.errors import InvariantViolation, StorageError, StorageFull
from aspen.identity import Identity
from aspen.state.store.environment import LMDB_READERS, LMDB_READERS_BYTES, DataDirectoryLock, Store
from aspen.state.store.idle_reads import LMDB_IDLE_READS
from aspen.state.store.status_page import GENERATION, StatusPage
from tests.support.state.state_member import Member
from tests.support.state.stores import opened, put, rows

SMALL = 256 * 1024


def test_second_owner_learns_who_holds_the_directory(tmp_path):
    lock = DataDirectoryLock(tmp_path)
    with pytest.raises(StorageError, match=f"in use by process {os.getpid()}"):
        DataDirectoryLock(tmp_path)
    lock.release()
    DataDirectoryLock(tmp_path).release()


@pytest.mark.parametrize(
    ("value", "error"), [("no octets", TypeError), (bytes(4 * SMALL), StorageFull)], ids=["fails", "full"]
)
def test_failed_write_changes_nothing_and_the_next_succeeds(tmp_path, value, error):
    def write_both():
        with store.write() as txn:
            txn.put(b"small", b"v", db=store.tables["kv"])
            txn.put(b"other", value, db=store.tables["kv"])

    with opened(tmp_path, SMALL) as store:
        with pytest.raises(error):
            write_both()
        put(store, b"next", b"w")
        assert rows(store)["kv"] == {b"next": b"w"}


def test_full_map_grows_when_the_store_is_reopened(tmp_path):
    def fill(mark):
        for number in range(10_000):
            put(store, b"%s%d" % (mark, number), bytes(8_192))

    counts = []
    for mark in (b"before", b"after"):
        with opened(tmp_path, SMALL) as store:
            with pytest.raises(StorageFull, match="restart the node"):
                fill(mark)
            counts.append(len(rows(store)["kv"]))
    assert counts[1] > 1.5 * counts[0]


def refuse_room(monkeypatch, code, when=lambda: True):
    allocate = os.posix_fallocate

    def refuse(*arguments):
        if when():
            raise OSError(code, os.strerror(code))
        allocate(*arguments)

    monkeypatch.setattr(os, "posix_fallocate", refuse)


@pytest.mark.parametrize(
    ("failure", "probe", "kind"),
    [
        (lmdb.DiskError("no space left on device"), None, StorageFull),
        (lmdb.Error("mdb_txn_commit: Input/output error"), errno.ENOSPC, StorageFull),  # a write cut short
        (lmdb.Error("mdb_txn_commit: Disk quota exceeded"), errno.EDQUOT, StorageFull),
        (lmdb.Error("mdb_txn_commit: Input/output error"), None, StorageError),  # a failed sync
        (lmdb.Error("mdb_txn_commit: Input/output error"), errno.EIO, StorageError),
        (lmdb.PanicError("the root could not be written"), errno.ENOSPC, StorageError),
    ],
)
def test_full_disk_is_distinguished_from_a_failing_disk(tmp_path, monkeypatch, failure, probe, kind):
    with opened(tmp_path) as store:
        refuse_room(monkeypatch, probe, lambda: probe)
        with pytest.raises(StorageError) as caught, store.write():
            raise failure
        assert type(caught.value) is kind
        assert sorted(os.listdir(tmp_path / store.folder)) == ["data.mdb", "lock.mdb", "root"]


def test_mapped_file_is_preallocated(tmp_path, monkeypatch):
    """Writing to a mapped page for which the disk has no space would kill the process."""
    with opened(tmp_path) as store:
        assert store.environment.info()["max_readers"] == LMDB_READERS
        readers = (tmp_path / store.folder / "lock.mdb").stat()
    assert readers.st_size == LMDB_READERS_BYTES
    assert readers.st_blocks * 512 >= readers.st_size
    refuse_room(monkeypatch, errno.ENOSPC)
    with pytest.raises(StorageFull):
        opened(tmp_path / "another")


def test_closed_store_and_unknown_schema_are_errors(tmp_path):
    with opened(tmp_path) as store:
        member = Member(store)
        put(store, b"schema", b"99", "meta")
    with pytest.raises(StorageError):
        member.packet(bytes(32))
    with pytest.raises(StorageError), store.read():
        pass
    with pytest.raises(StorageError, match="schema 99"):
        opened(tmp_path)


@pytest.mark.parametrize("size", [0, 10, 200, 9_000])
def test_reader_rejects_a_missing_or_invalid_store(size, tmp_path):
    with pytest.raises(StorageError, match="can't open the store"):
        Store.open(tmp_path, read_only=True)
    with opened(tmp_path):
        pass
    (tmp_path / "state-1" / "data.mdb").write_bytes(b"\x90" * size)
    with pytest.raises(StorageError, match="can't open the store"):
        opened(tmp_path)


def test_status_page_is_shared_until_a_restart_replaces_it():
    with closing(StatusPage.create(workers=2)) as node, closing(StatusPage.open(node.descriptor)) as worker:
        node.generation = 7
        worker.worker(1).add(3, 5)
        worker.worker(1).add(3, 1)
        assert (worker.words[GENERATION], node.worker(1).get(3), node.worker(0).get(3)) == (7, 6, 0)
        with pytest.raises(InvariantViolation):
            worker.worker(2)
        with closing(StatusPage.create(workers=1)) as new:
            node.worker(0).add(0, 1)
            assert (new.generation, new.worker(0).get(0)) == (0, 0)


@pytest.mark.parametrize(("size", "message"), [(2**20, "not a status page"), (5, "too short")])
def test_invalid_status_page_is_rejected(tmp_path, size, message):
    (tmp_path / "page").write_bytes(bytes(size))
    with pytest.raises(StorageError, match=message), open(tmp_path / "page", "r+b") as file:
        StatusPage.open(file.fileno())


@pytest.fixture
def careless_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def modes(folder, *names):
    return [stat.S_IMODE((folder / name).stat().st_mode) for name in names]


def start(data_dir):
    """Set up the data directory as a starting node does."""
    lock = DataDirectoryLock(data_dir)
    Store.open(data_dir).close()
    lock.release()


def test_data_directory_is_made_private(tmp_path, careless_umask):
    data = tmp_path / "data"
    for _ in range(2):
        start(data)
        assert modes(data, ".", "state-1") == [0o700] * 2
        assert modes(data, "state-1/data.mdb", "state-1/lock.mdb") == [0o600] * 2
        for folder in (data, data / "state-1"):
            folder.chmod(0o755)
    identity = Identity.load_or_create(tmp_path / "keys" / "identity.key")
    assert repr(identity) == f"Identity({identity.z32})"  # nothing secret
    assert modes(tmp_path, "keys") == [0o700]


def test_new_volume_is_made_private(tmp_path):
    (tmp_path / "lost+found").mkdir()
    tmp_path.chmod(0o755)
    start(tmp_path)
    assert modes(tmp_path, ".") == [0o700]


@pytest.mark.parametrize(("mode", "files"), [(0o755, ["somebody's"]), (0o1777, [])])
def test_shared_directory_keeps_its_permissions(tmp_path, careless_umask, mode, files):
    for name in files:
        (tmp_path / name).touch()
    tmp_path.chmod(mode)
    start(tmp_path)
    assert modes(tmp_path, ".", "state-1") == [mode, 0o700]


def test_an_idle_store_is_read_without_changing_the_lock_file_and_never_stale(tmp_path):
    with opened(tmp_path) as store:
        table = store.tables["kv"]
        lock_file = store.path / "lock.mdb"
        for _ in range(2):
            store.idle_reads.tick()
        with store.read(), store.read():
            during = lock_file.read_bytes()
        store.read()  # Workers just drop their transactions.
        assert lock_file.read_bytes() == during

        with store.read() as earlier:
            with store.write() as txn:
                txn.put(b"key", b"new", db=table)
            with store.read() as later:
                assert (earlier.get(b"key", db=table), later.get(b"key", db=table)) == (None, b"new")
            old_version = earlier.id()
        store.sync()
        assert str(old_version) not in [line.split()[-1] for line in store.environment.readers().splitlines()]


def test_a_store_that_is_read_often_lends_no_transactions(tmp_path):
    with opened(tmp_path) as store:

        def is_lent():
            with store.read() as txn:
                return not isinstance(txn, lmdb.Transaction)

        for _ in range(2):
            store.idle_reads.tick()
        assert all(is_lent() for _ in range(LMDB_IDLE_READS))
        store.read().abort()
        assert not is_lent()
        store.idle_reads.tick()
        assert not is_lent()
        store.idle_reads.tick()
        assert is_lent()
