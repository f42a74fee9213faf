"""A store is made smaller, and nothing is lost; whoever is killed on the way has the old one."""

import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from aspen.errors import ConfigError, StorageError, StorageFull
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState
from aspen.raft.core.ports import seal
from aspen.raft.core.roster import Member, Roster
from aspen.raft.node.storage import RaftStorage
from aspen.services import offline as compaction
from aspen.services.offline import compact_store
from aspen.state.commands import encode_command
from aspen.state.kv.commands import KvSet
from aspen.state.machine import Machine
from aspen.state.store.environment import STATE_TABLES, DataDirectoryLock, Store

KEY, LAST, APPLIED = b"k" * 32, 60, 50
ROSTER = Roster(b"c" * 16, ConfState((1,)), (Member(1, KEY, (), b"c" * 16),), version=1)


def entry(index: int) -> Entry:
    data = encode_command(KvSet(((f"k{index}".encode(), bytes([index]) * 50_000),)))
    return Entry(2, index, EntryKind.NORMAL, seal(index.to_bytes(16, "big"), index, data))


@pytest.fixture
def data_dir(tmp_path):
    """Of a node whose log holds sixty entries of 50 kB, of which fifty are applied."""
    store = Store.open(tmp_path)
    log, machine = RaftStorage(store), Machine(store)
    log.claim(1, KEY)
    entries = [entry(index) for index in range(1, LAST + 1)]
    log.write(HardState(2, 1, APPLIED), entries)
    with store.write() as txn:
        log.put_roster(txn, ROSTER)
        machine.begin(txn)
        for each in entries[:APPLIED]:
            machine.apply(txn, each.index, each.index, each.data[24:])
        machine.end(txn)
        log.put_applied(txn, APPLIED, 2)
    store.close()
    return tmp_path


def state(data_dir: Path) -> dict[str, list[tuple[bytes, bytes]]]:
    with closing(Store.open(data_dir)) as store, store.read() as txn:
        return {name: list(txn.cursor(db=store.tables[name])) for name in STATE_TABLES}


def test_all_is_kept_but_the_log_that_the_state_stands_for(data_dir):
    before = state(data_dir)
    assert len(before["kv"]) == APPLIED
    sizes = compact_store(data_dir)
    assert sizes.bytes_after < 0.65 * sizes.bytes_before
    assert state(data_dir) == before
    assert [path.name for path in data_dir.glob("state-*")] == ["state-2"]
    store = Store.open(data_dir)
    log = RaftStorage(store)
    assert (log.first_index(), log.last_index(), log.applied_index) == (APPLIED + 1, LAST, APPLIED)
    assert (log.term(APPLIED), log.hard_state, log.roster) == (2, HardState(2, 1, APPLIED), ROSTER)
    left = log.entries(APPLIED + 1, LAST + 1, 2**40)
    assert left == [entry(index) for index in range(APPLIED + 1, LAST + 1)]
    assert log.node.endpoint_id == KEY
    store.close()


@pytest.mark.parametrize("step", ["copy_own_part", "make_current"])
def test_whoever_is_killed_on_the_way_has_the_old_store(data_dir, step):
    before = state(data_dir)
    script = (
        "import os, pathlib, signal, sys; from aspen.services import offline\n"
        f"offline.{step} = lambda *_: os.kill(os.getpid(), signal.SIGKILL)\n"
        "offline.compact_store(pathlib.Path(sys.argv[1]))"
    )
    done = subprocess.run([sys.executable, "-c", script, str(data_dir)], check=False)
    assert done.returncode == -signal.SIGKILL
    assert (data_dir / "state-2").exists()
    assert state(data_dir) == before
    assert [path.name for path in data_dir.glob("state-*")] == ["state-1"]
    assert compact_store(data_dir).bytes_after > 0


def test_without_room_for_both_the_old_store_stays(data_dir, monkeypatch):
    def full(*_: object) -> None:
        raise StorageFull("no room")

    before = state(data_dir)
    monkeypatch.setattr(compaction, "write_chunk", full)
    with pytest.raises(StorageFull, match=r"copy .* to a disk that has it"):
        compact_store(data_dir)
    assert [path.name for path in data_dir.glob("state-*")] == ["state-1"]
    assert state(data_dir) == before


def test_only_the_store_of_a_node_that_is_stopped(data_dir, tmp_path_factory):
    lock = DataDirectoryLock(data_dir)
    with pytest.raises(StorageError, match="in use by process"):
        compact_store(data_dir)
    lock.release()
    empty = tmp_path_factory.mktemp("empty")
    with pytest.raises(ConfigError, match="not the data directory of a node"):
        compact_store(empty)
    assert not list(empty.iterdir())
