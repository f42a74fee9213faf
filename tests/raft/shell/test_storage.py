"""The Raft log on disk: durability, truncation of conflicts and detection of corruption."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.errors import StorageError
from aspen.raft.core.log import LogCompacted, LogUnavailable
from aspen.raft.core.messages import ConfState, Entry, HardState
from aspen.raft.core.roster import Member, Roster
from aspen.raft.shell import storage
from aspen.raft.shell.storage import RaftStorage
from tests.support.state.stores import opened
from tests.support.state.stores import store as store


def entries(first, *terms: int):
    return [Entry(term, first + i, data=b"%d/%d" % (term, first + i)) for i, term in enumerate(terms)]


def append(log, batch):
    log.write(HardState(batch[-1].term, 0, 0), batch)
    log.on_durable(batch)


def test_everything_survives_a_restart(tmp_path):
    roster = Roster(b"c" * 16, ConfState(voters=(3,)), (Member(3, b"k" * 32, (("h", 1),), b"c" * 16),))
    with opened(tmp_path) as store:
        log = RaftStorage(store)
        assert (log.first_index(), log.last_index(), log.term(0)) == (1, 0, 0)
        with pytest.raises(LogUnavailable):
            log.term(1)
        log.claim(3, b"k" * 32)
        append(log, entries(1, 1, 1, 2))
        log.write(HardState(2, 3, 2), ())
        with store.write() as txn:
            log.put_applied(txn, 2, 1)
            log.put_roster(txn, roster)
    with opened(tmp_path) as store:
        again = RaftStorage(store)
        assert again.initial_state() == (HardState(2, 3, 2), ConfState(voters=(3,)))
        assert (again.applied_index, again.applied_term, again.roster) == (2, 1, roster)
        assert (again.entries(1, 4, 1 << 20), again.term(3)) == (entries(1, 1, 1, 2), 2)
        again.claim(3, b"k" * 32)
        with pytest.raises(StorageError, match="belongs to node 3, not to node 4"):
            again.claim(4, b"k" * 32)
        with pytest.raises(StorageError, match=r"identity\.key was lost .* Put the original key back"):
            again.claim(3, b"other key".ljust(32))
        again.probe()
        again.check_not_deleted()
        (store.path / "log-0000000001").unlink()
        with pytest.raises(StorageError, match=r"log-0000000001 was deleted .* restore a backup"):
            again.check_not_deleted()
        with pytest.raises(StorageError, match=r"its log is empty: log files are missing.* restore a backup"):
            RaftStorage(store)


def test_conflicting_suffix_is_replaced_and_reads_are_limited(store):
    """Raft §5.3: an entry that conflicts is deleted, and all that follow it."""
    log = RaftStorage(store)
    append(log, entries(1, 1, 1, 1, 1, 1))
    append(log, entries(3, 2))
    for reader in (log, RaftStorage(store)):  # from memory, and from disk
        assert (reader.last_index(), reader.term(3)) == (3, 2)
        for size, terms in ((0, [1]), (6, [1, 1]), (1 << 20, [1, 1, 2])):
            assert reader.entries(1, 4, size) == entries(1, *terms)
        with pytest.raises(LogCompacted):
            reader.entries(0, 2, 10)


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def test_corruption_before_the_last_record_is_an_error(store):
    """The corruption may be in a record's header, entries or trailer."""
    log = RaftStorage(store)
    for index in range(1, 6):
        append(log, entries(index, 1))
    (path,) = store.path.glob("log-*")
    for at, within in itertools.product((512, 1024, 1536, 2048), (2, 17, 60, 90, 511)):
        flip(path, at + within)
        with pytest.raises(StorageError, match=f"log-0000000001, byte {at}: .* join again"):
            RaftStorage(store)
        flip(path, at + within)


def test_corruption_is_distinguished_from_a_torn_write(store):
    """A last record that is complete except for some flipped bits was acknowledged, so it isn't dropped."""
    append(RaftStorage(store), entries(1, 1))
    append(log := RaftStorage(store), [Entry(1, 2, data=b"x" * 2_000)])
    (path,) = store.path.glob("log-*")
    whole = path.read_bytes()
    flip(path, 1024 + 1_000)
    with pytest.raises(StorageError, match="byte 1024"):
        RaftStorage(store)
    path.write_bytes(whole[: 1024 + 512] + bytes(512) + whole[2048:])
    assert RaftStorage(store).last_index() == 1
    path.write_bytes(whole[: 1024 + 700])
    again = RaftStorage(store)
    assert again.last_index() == 1
    append(again, entries(2, 3, 3))
    assert RaftStorage(store).entries(1, 4, 1 << 20) == [*entries(1, 1), *entries(2, 3, 3)]
    assert log.last_index() == 2


def test_corruption_in_an_older_file_is_found_on_read(store, monkeypatch):
    monkeypatch.setattr("aspen.raft.shell.log_files.RAFT_COMPACT_ENTRIES", 4)
    log = RaftStorage(store)
    for index in range(1, 6):
        append(log, entries(index, 1))
        log.compact(8, 1 << 30)
    first, *others = sorted(store.path.glob("log-*"))
    assert len(others) == 2
    flip(first, 1024 + 60)
    log = RaftStorage(store)
    assert log.entries(3, 6, 1 << 20) == entries(3, 1, 1, 1)
    with pytest.raises(StorageError, match="log-0000000001, byte 1024"):
        log.entries(1, 3, 1 << 20)


@settings(max_examples=40)
@given(script=st.lists(st.tuples(st.integers(0, 4), st.integers(1, 4)), max_size=12))
def test_memory_and_disk_agree(script, tmp_path_factory):
    """After any sequence of overlapping appends, the in-memory tail matches the disk."""
    with opened(tmp_path_factory.mktemp("log")) as store, pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "RAFT_LOG_CACHE_ENTRIES", 3)
        log = RaftStorage(store)
        for term, (back, count) in enumerate(script, 1):
            append(log, entries(max(1, log.last_index() + 1 - back), *[term] * count))
        fresh = RaftStorage(store)
        end = log.last_index() + 1
        assert fresh.last_index() == end - 1
        assert [log.term(i) for i in range(end)] == [fresh.term(i) for i in range(end)]
        for low in range(1, end):
            assert log.entries(low, end, 1 << 20) == fresh.entries(low, end, 1 << 20)
