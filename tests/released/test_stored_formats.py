"""Tests the migration of a 0.1.0 data directory, which keeps the Raft log in LMDB."""

import itertools
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from functools import partial

import pytest

from aspen.errors import StorageError
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState
from aspen.raft.core.ports import seal
from aspen.raft.core.roster import Member, Roster
from aspen.raft.shell import log_files, storage
from aspen.raft.shell.storage import NodeRecord, RaftStorage
from aspen.state.commands import encode_command
from aspen.state.kv.commands import KvSet
from aspen.state.store.environment import Store
from tests.support.cli.runner import aspen
from tests.support.releases import FIRST_RELEASE, REPOSITORY, releases_with
from tests.support.state.state_member import Member as State

WITH_ROOT = releases_with(schema=3)[0]
"""The first release that stores the Raft log in files."""
KEY = b"k" * 32
START = 511
APPLIED = 700
LAST = 720
KEYS = {1: KEY, 2: b"l" * 32}

# Programs for `run`. Each uses the API of the version that runs it.
WRITE = f"""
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

store = Store.open(data_dir)
log, machine = LmdbLog(store), Machine(store)
log.claim(1, {KEY!r})
entries = [entry(index) for index in range(1, {LAST} + 1)]
with store.write() as txn:
    log.append(txn, entries)
    log.put_hard_state(txn, HardState(5, 3, {APPLIED} + 5))
    members = tuple(Member(n, key, (), b"c" * 16) for n, key in {KEYS}.items())
    log.put_roster(txn, Roster(b"c" * 16, ConfState((1, 2)), members, version=1))
    machine.begin(txn)
    for each in entries[:{APPLIED}]:
        machine.apply(txn, each.index, each.index, each.data[24:])
    machine.end(txn)
    log.put_applied(txn, {APPLIED}, entries[{APPLIED} - 1].term)
    assert log.compact(txn, 0, 1 << 40)[0] == {START}
store.close()
"""
READ = """
from aspen.raft.storage import LmdbLog
from aspen.state.kv_reader import LmdbKv
from aspen.state.store import Store

store = Store.open(data_dir)
log = LmdbLog(store)
newest = log.entries(701, 721, 1 << 40)[-1]
print(log.first_index(), log.last_index(), log.applied_index, newest.data.count(b"v"))
assert LmdbKv(store).get(b"k700").value == b"v" * 700
"""
WRITE_MORE = """
from aspen.state.store import Store

store = Store.open(data_dir)
for number in range(60):
    with store.write() as txn:
        txn.put(b"%d" % (number % 7), b"%d" % number * 2_000, db=store.tables["settings"])
"""
COMPACT = """
import sys
from aspen.cli.main import main
sys.argv = ["aspen", "node", "compact", "--data-dir", str(data_dir)]
main()
"""
CRASH_IN_MIGRATION = """
from aspen.raft.{package} import storage
from aspen.state.store.environment import Store

storage.write_to = lambda *_: os._exit(0)
storage.RaftStorage(Store.open(data_dir))
"""


def entry(index):
    data = encode_command(KvSet(((b"k%d" % index, b"v" * index),)))
    return Entry(1 + index // 300, index, EntryKind.NORMAL, seal(index.to_bytes(16, "big"), index, data))


def run(tree, program, data_dir, code=0):
    """Run a program with the modules of another version."""
    program = f"import os, pathlib; data_dir = pathlib.Path({str(data_dir)!r})\n{program}"
    command = [sys.executable, "-P", "-c", program]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    done = subprocess.run(command, env=environment, cwd=tree, capture_output=True, text=True, timeout=60)
    assert done.returncode == code, done.stderr
    return done


@pytest.fixture
def release():
    return FIRST_RELEASE.tree()


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """A data directory that 0.1.0 wrote. Tests work on copies of it."""
    data_dir = tmp_path_factory.mktemp("released") / "node"
    run(FIRST_RELEASE.tree(), WRITE, data_dir)
    return data_dir


@pytest.fixture
def data_dir(written, tmp_path):
    return shutil.copytree(written, tmp_path / "node")


def check(data_dir):
    with closing(Store.open(data_dir)) as store:
        log = RaftStorage(store)
        assert (log.first_index(), log.last_index(), log.term(START)) == (START + 1, LAST, entry(START).term)
        assert log.entries(START + 1, LAST + 1, 1 << 40) == [entry(i) for i in range(START + 1, LAST + 1)]
        assert log.hard_state == HardState(5, 3, APPLIED + 5)
        assert (log.applied_index, log.applied_term, log.node) == (APPLIED, 3, NodeRecord(1, KEY))
        members = tuple(Member(n, key, (), b"c" * 16) for n, key in KEYS.items())
        assert log.roster == Roster(b"c" * 16, ConfState((1, 2)), members, version=1)
        assert State(store).get(b"k%d" % APPLIED).value == b"v" * APPLIED
        with store.read() as txn:
            assert txn.stat(store.tables["log"])["entries"] == 0


def test_log_migrates_to_files_and_back(release, data_dir):
    check(data_dir)
    check(data_dir)
    assert "has schema 3; this version reads 2" in run(release, READ, data_dir, code=1).stderr
    aspen("node", "compact", "--data-dir", data_dir)
    assert run(release, READ, data_dir).stdout == f"{APPLIED + 1} {LAST} {APPLIED} {LAST}\n"


def test_unmigrated_node_can_be_recovered(data_dir):
    report = json.loads(aspen("cluster", "recover", "--data-dir", data_dir, "--accept-loss", "--json").stdout)
    assert (report["last_index"], report["applied_index"]) == (LAST, APPLIED)
    with closing(Store.open(data_dir)) as store:
        assert State(store).get(b"k%d" % LAST) is not None
        assert RaftStorage(store).applied_index > LAST


@pytest.mark.parametrize(
    "newer",
    [
        pytest.param(None, id="this version"),
        pytest.param(WITH_ROOT, id=WITH_ROOT.name, marks=pytest.mark.slow),
    ],
)
def test_writes_after_a_downgrade_are_kept(release, data_dir, newer):
    """Upgrade and downgrade twice. `WITH_ROOT` leaves a `root` file that refers to pages reused since."""
    tree = newer.tree() if newer else REPOSITORY
    crash = CRASH_IN_MIGRATION.format(package="node" if newer else "shell")
    for leave in (crash, COMPACT):
        run(tree, leave, data_dir)
        run(release, WRITE_MORE, data_dir)
        with closing(Store.open(data_dir)) as store:
            assert RaftStorage(store).last_index() == LAST
            with store.read() as txn:
                found = dict(txn.cursor(db=store.tables["settings"]))
            assert sorted(found.values()) == [b"%d" % number * 2_000 for number in range(53, 60)]
            assert State(store).get(b"k%d" % APPLIED) is not None


class Interrupted(Exception):
    pass


def test_interrupted_migration_restarts(written, tmp_path, monkeypatch):
    """The migration is interrupted before each of its writes in turn."""

    def interruptible(call, *arguments, **more):
        if next(calls) == step:
            raise Interrupted
        return call(*arguments, **more)

    changing = {log_files: ("_write", "sync_directory"), storage: ("write_to", "put_schema")}
    for step in itertools.count(1):
        calls = itertools.count(1)
        data_dir = shutil.copytree(written, tmp_path / str(step))
        with closing(Store.open(data_dir)) as store, monkeypatch.context() as patch, suppress(Interrupted):
            patch.setattr("aspen.base.limits.RAFT_LOG_RECORD_BYTES", 20_000)
            patch.setattr(storage, "RAFT_LOG_RECORD_BYTES", 20_000)
            for module, names in changing.items():
                for name in names:
                    patch.setattr(module, name, partial(interruptible, getattr(module, name)))
            RaftStorage(store)
        check(data_dir)
        if next(calls) <= step:  # the migration ran to completion
            break
    assert step > 8


def test_corrupt_entry_aborts_the_migration_without_changes(data_dir):
    key = LAST.to_bytes(8, "big")
    with closing(Store.open(data_dir)) as store:
        with store.write() as txn:
            intact = txn.get(key, db=store.tables["log"])
            txn.put(key, intact[:-1] + b"x", db=store.tables["log"])
        with pytest.raises(StorageError, match=f"log entry {LAST} is corrupt"):
            RaftStorage(store)
        with store.write() as txn:
            txn.put(key, intact, db=store.tables["log"])
    check(data_dir)
