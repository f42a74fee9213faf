"""A store of version 0.1.0, which has the Raft log in LMDB, is taken over whole."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from earlier_builds import REPOSITORY, WITH_ROOT, released, tree_of

from aspen.errors import StorageError
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState
from aspen.raft.core.ports import seal
from aspen.raft.core.roster import Member, Roster
from aspen.raft.node import log_files, storage
from aspen.raft.node.storage import NodeRecord, RaftStorage
from aspen.services.offline import StoppedNode, compact_store
from aspen.state.commands import encode_command
from aspen.state.kv.commands import KvSet
from aspen.state.kv.reader import LmdbKv
from aspen.state.store.environment import Store

KEY, START, APPLIED, LAST = b"k" * 32, 511, 700, 720

WRITE = f"""
import sys
from pathlib import Path
from aspen.raft.envelope import seal
from aspen.raft.messages import ConfState, Entry, EntryKind, HardState
from aspen.raft.roster import Member, Roster
from aspen.raft.storage import LmdbLog
from aspen.state.commands import encode_command
from aspen.state.kv_commands import KvSet
from aspen.state.machine import Machine
from aspen.state.store import Store

def entry(index):
    data = encode_command(KvSet(((b"k%d" % index, b"v" * index),)))
    return Entry(1 + index // 300, index, EntryKind.NORMAL, seal(index.to_bytes(16, "big"), index, data))

store = Store.open(Path(sys.argv[1]))
log, machine = LmdbLog(store), Machine(store)
log.claim(1, {KEY!r})
entries = [entry(index) for index in range(1, {LAST} + 1)]
with store.write() as txn:
    log.append(txn, entries)
    log.put_hard_state(txn, HardState(5, 3, {APPLIED} + 5))
    log.put_roster(txn, Roster(b"c" * 16, ConfState((1,)), (Member(1, {KEY!r}, (), b"c" * 16),), version=1))
    machine.begin(txn)
    for each in entries[:{APPLIED}]:
        machine.apply(txn, each.index, each.index, each.data[24:])
    machine.end(txn)
    log.put_applied(txn, {APPLIED}, entries[{APPLIED} - 1].term)
    assert log.compact(txn, 0, 1 << 40)[0] == {START}
store.close()
"""


def entry(index: int) -> Entry:
    data = encode_command(KvSet(((b"k%d" % index, b"v" * index),)))
    return Entry(1 + index // 300, index, EntryKind.NORMAL, seal(index.to_bytes(16, "big"), index, data))


@pytest.fixture(scope="module")
def released_tree(tmp_path_factory):
    return tree_of(tmp_path_factory.mktemp("released"), released)[1]


def run(tree: Path, program: str, data_dir: Path) -> subprocess.CompletedProcess[str]:
    """Run a program with the modules of another version."""
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    command = [sys.executable, "-P", "-c", program, str(data_dir)]
    return subprocess.run(
        command, env=environment, cwd=tree, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.fixture(scope="module")
def old_store(released_tree, tmp_path_factory):
    """A data directory that version 0.1.0 has written."""
    data_dir = tmp_path_factory.mktemp("data") / "node"
    done = run(released_tree, WRITE, data_dir)
    assert done.returncode == 0, done.stderr
    return data_dir


def check(data_dir: Path) -> None:
    store = Store.open(data_dir)
    log = RaftStorage(store)
    assert (log.first_index(), log.last_index(), log.term(START)) == (START + 1, LAST, entry(START).term)
    assert log.entries(START + 1, LAST + 1, 1 << 40) == [entry(i) for i in range(START + 1, LAST + 1)]
    assert log.hard_state == HardState(5, 3, APPLIED + 5)
    assert (log.applied_index, log.applied_term, log.node) == (APPLIED, 3, NodeRecord(1, KEY))
    assert log.roster == Roster(b"c" * 16, ConfState((1,)), (Member(1, KEY, (), b"c" * 16),), version=1)
    found = LmdbKv(store).get(b"k%d" % APPLIED)
    assert found is not None
    assert found.value == b"v" * APPLIED
    with store.read() as txn:
        assert txn.stat(store.tables["log"])["entries"] == 0
    store.close()


def test_the_log_is_moved_to_files(old_store, tmp_path):
    shutil.copytree(old_store, tmp_path / "node")
    check(tmp_path / "node")
    check(tmp_path / "node")


def test_a_stopped_node_that_was_never_upgraded_can_be_recovered(old_store, tmp_path):
    shutil.copytree(old_store, tmp_path / "node")
    with StoppedNode(tmp_path / "node") as node:
        assert (node.survivor.last_index, node.survivor.applied_index) == (LAST, APPLIED)
        node.recover()
    store = Store.open(tmp_path / "node")
    assert LmdbKv(store).get(b"k%d" % LAST) is not None
    assert RaftStorage(store).applied_index > LAST
    store.close()


READ = """
import sys
from pathlib import Path
from aspen.raft.storage import LmdbLog
from aspen.state.kv_reader import LmdbKv
from aspen.state.store import Store

store = Store.open(Path(sys.argv[1]))
log = LmdbLog(store)
newest = log.entries(701, 721, 1 << 40)[-1]
print(log.first_index(), log.last_index(), log.applied_index, newest.data.count(b"v"))
assert LmdbKv(store).get(b"k700").value == b"v" * 700
"""


def test_a_store_made_smaller_can_be_given_back_to_the_released_version(old_store, released_tree, tmp_path):
    shutil.copytree(old_store, tmp_path / "node")
    check(tmp_path / "node")
    refused = run(released_tree, READ, tmp_path / "node")
    assert "has schema 3; this version reads 2" in refused.stderr
    compact_store(tmp_path / "node")
    read = run(released_tree, READ, tmp_path / "node")
    assert read.stdout.split() == [str(n) for n in (APPLIED + 1, LAST, APPLIED, LAST)]


COMPACT = """
import sys
from pathlib import Path
from aspen.services.offline import compact_store
compact_store(Path(sys.argv[1]))
"""

BREAK_OFF = """
import os, sys
from pathlib import Path
from aspen.raft.node import storage
from aspen.state.store.environment import Store

storage.write_to = lambda *_: os._exit(0)
storage.RaftStorage(Store.open(Path(sys.argv[1])))
"""

WRITE_ON = """
import sys
from pathlib import Path
from aspen.state.store import Store

store = Store.open(Path(sys.argv[1]))
for number in range(60):
    with store.write() as txn:
        txn.put(b"%d" % (number % 7), b"%d" % number * 2_000, db=store.tables["settings"])
"""


@pytest.mark.parametrize("newer", ["this version", WITH_ROOT])
def test_what_the_released_version_writes_after_a_return_is_kept(old_store, released_tree, tmp_path, newer):
    """Twice there and back. `WITH_ROOT` leaves a file `root` that refers to pages which are then reused."""
    shutil.copytree(old_store, tmp_path / "node")
    tree = REPOSITORY
    if newer == WITH_ROOT:
        _, tree = tree_of(tmp_path / "tree", partial(released, newer))
    for leave in (BREAK_OFF, COMPACT):
        for version, program in ((tree, leave), (released_tree, WRITE_ON)):
            done = run(version, program, tmp_path / "node")
            assert done.returncode == 0, done.stderr
        store = Store.open(tmp_path / "node")
        assert RaftStorage(store).last_index() == LAST
        with store.read() as txn:
            found = dict(txn.cursor(db=store.tables["settings"]))
        assert sorted(found.values()) == [b"%d" % number * 2_000 for number in range(53, 60)]
        assert LmdbKv(store).get(b"k%d" % APPLIED) is not None
        store.close()


class Interrupted(Exception):
    pass


def test_who_is_interrupted_begins_again(old_store, tmp_path, monkeypatch):
    """Ended before each call that changes something."""

    def ending(call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapped(*arguments: Any, **more: Any) -> Any:
            nonlocal left
            left -= 1
            if left == 0:
                raise Interrupted
            return call(*arguments, **more)

        return wrapped

    steps = 0
    while True:
        steps += 1
        left, data_dir = steps, tmp_path / str(steps)
        shutil.copytree(old_store, data_dir)
        store = Store.open(data_dir)
        with monkeypatch.context() as patch:
            patch.setattr("aspen.limits.RAFT_LOG_RECORD_BYTES", 20_000)
            patch.setattr(storage, "RAFT_LOG_RECORD_BYTES", 20_000)
            for name in ("_write", "sync_directory"):
                patch.setattr(log_files, name, ending(getattr(log_files, name)))
            patch.setattr(storage, "write_to", ending(storage.write_to))
            patch.setattr(storage, "put_schema", ending(storage.put_schema))
            try:
                RaftStorage(store)
            except Interrupted:
                store.close()
                check(data_dir)
                continue
        store.close()
        check(data_dir)
        break
    assert steps > 8


def test_a_damaged_entry_stops_the_move_and_the_store_stays_as_it_was(old_store, tmp_path):
    shutil.copytree(old_store, tmp_path / "node")
    store = Store.open(tmp_path / "node")
    key = (LAST).to_bytes(8, "big")
    with store.write() as txn:
        whole = txn.get(key, db=store.tables["log"])
        txn.put(key, whole[:-1] + b"x", db=store.tables["log"])
    with pytest.raises(StorageError, match=f"log entry {LAST} is corrupt"):
        RaftStorage(store)
    with store.write() as txn:
        txn.put(key, whole, db=store.tables["log"])
    store.close()
    check(tmp_path / "node")
