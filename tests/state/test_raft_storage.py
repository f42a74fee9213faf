"""The Raft log on disk: what was durable is read back, conflicts are cut, damage is found."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.errors import StorageError
from aspen.raft.core.log import LogCompacted, LogUnavailable
from aspen.raft.core.messages import ConfState, Entry, HardState
from aspen.raft.core.roster import Member, Roster
from aspen.raft.node import storage
from aspen.raft.node.storage import RaftStorage
from aspen.state.store.environment import Store

MAP_BYTES = 64 * 1024**2


def entries(first: int, *terms: int) -> list[Entry]:
    return [Entry(term, first + i, data=b"%d/%d" % (term, first + i)) for i, term in enumerate(terms)]


def append(log: RaftStorage, batch: Sequence[Entry]) -> None:
    log.write(HardState(batch[-1].term, 0, 0), batch)
    log.durable(batch)


def test_a_new_log_is_empty(tmp_path):
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    log = RaftStorage(store)
    assert (log.first_index(), log.last_index(), log.term(0)) == (1, 0, 0)
    with pytest.raises(LogUnavailable):
        log.term(1)
    store.close()


def test_everything_survives_a_restart(tmp_path):
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    log = RaftStorage(store)
    log.claim(3, b"k" * 32)
    append(log, entries(1, 1, 1, 2))
    roster = Roster(b"c" * 16, ConfState(voters=(3,)), (Member(3, b"k" * 32, (("h", 1),), b"c" * 16),))
    log.write(HardState(2, 3, 2), ())
    with store.write() as txn:
        log.put_applied(txn, 2, 1)
        log.put_roster(txn, roster)
    store.close()
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    again = RaftStorage(store)
    assert again.initial_state() == (HardState(2, 3, 2), ConfState(voters=(3,)))
    assert (again.applied_index, again.applied_term, again.roster) == (2, 1, roster)
    assert again.entries(1, 4, 1 << 20) == entries(1, 1, 1, 2)
    assert again.term(3) == 2
    again.claim(3, b"k" * 32)
    with pytest.raises(StorageError, match="belongs to node 3"):
        again.claim(3, b"other key".ljust(32))
    store.close()


def test_a_conflicting_suffix_is_replaced(tmp_path):
    """Raft §5.3: an entry that conflicts is deleted, and all that follow it."""
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    log = RaftStorage(store)
    append(log, entries(1, 1, 1, 1, 1, 1))
    append(log, entries(3, 2))
    assert (log.last_index(), log.term(3)) == (3, 2)
    assert RaftStorage(store).entries(1, 4, 1 << 20) == entries(1, 1, 1) + entries(3, 2)
    store.close()


def test_a_page_of_entries_is_cut_but_never_to_nothing(tmp_path):
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    log = RaftStorage(store)
    append(log, entries(1, 1, 1, 1))
    for reader in (log, RaftStorage(store)):  # from memory, and from disk
        assert reader.entries(1, 4, 0) == entries(1, 1)
        assert reader.entries(1, 4, 6) == entries(1, 1, 1)
        with pytest.raises(LogCompacted):
            reader.entries(0, 2, 10)
    store.close()


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("record", range(4))
def test_damage_before_the_last_record_is_refused(tmp_path, record):
    """Wherever it is: in the head of a record, its entries or its end."""
    for position, within in enumerate((2, 17, 60, 90, 511)):
        store = Store.open(tmp_path / str(position), map_bytes=MAP_BYTES)
        log = RaftStorage(store)
        for index in range(1, 6):
            append(log, entries(index, 1))
        store.close()
        (path,) = store.path.glob("log-*")
        at = 512 * (1 + record)
        flip(path, at + within)
        store = Store.open(tmp_path / str(position), map_bytes=MAP_BYTES)
        with pytest.raises(StorageError, match=f"log-0000000001, byte {at}: .* join anew"):
            RaftStorage(store)
        store.close()


def test_damage_is_told_from_a_write_that_was_cut_short(tmp_path):
    """Of the last record: what is whole but for some bits was acknowledged."""
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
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
    store.close()


def test_damage_in_an_earlier_file_is_found_when_it_is_read(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.limits.RAFT_COMPACT_ENTRIES", 4)
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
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
    store.close()


def test_a_log_without_some_of_its_files_is_refused(tmp_path):
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    log = RaftStorage(store)
    append(log, entries(1, 1, 1, 1))
    with store.write() as txn:
        log.put_applied(txn, 2, 1)
    (path,) = store.path.glob("log-*")
    path.unlink()
    with pytest.raises(StorageError, match=r"that of index 2, and the log .* files of it are missing"):
        RaftStorage(store)
    store.close()


batches = st.lists(st.tuples(st.integers(0, 4), st.integers(1, 4)), max_size=12)


@settings(max_examples=40, deadline=None)
@given(script=batches)
def test_memory_and_disk_agree(script, tmp_path_factory):
    """Whatever is appended over whatever, the in-memory tail reads as the disk does."""
    store = Store.open(tmp_path_factory.mktemp("log"), map_bytes=MAP_BYTES)
    log, term = RaftStorage(store), 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "RAFT_LOG_CACHE_ENTRIES", 3)
        for back, count in script:
            term += 1
            append(log, entries(max(1, log.last_index() + 1 - back), *[term] * count))
    fresh = RaftStorage(store)
    last = fresh.last_index()
    assert log.last_index() == last
    assert [log.term(i) for i in range(last + 1)] == [fresh.term(i) for i in range(last + 1)]
    for low in range(1, last + 1):
        assert log.entries(low, last + 1, 1 << 20) == fresh.entries(low, last + 1, 1 << 20)
    store.close()
