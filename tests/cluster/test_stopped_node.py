"""Compacting a stopped node's store, or recovering a new cluster from it, loses no data."""

import signal
import subprocess
import sys

import pytest
from msgspec.structs import replace

from aspen.cluster.numbering import ROLLBACK_GAP
from aspen.identity import Identity
from aspen.raft.core import messages
from aspen.raft.core.messages import ConfChangeType, ConfChangeV2, ConfState, Entry, EntryKind, HardState
from aspen.raft.core.ports import MARKER, open_envelope, seal
from aspen.raft.core.roster import ChangeContext, Member, NextKey, Roster, encode_context
from aspen.raft.shell.storage import RaftStorage
from aspen.state.commands import encode_command
from aspen.state.kv.commands import KvSet
from aspen.state.store.environment import DataDirectoryLock
from tests.support.driver.stopped_node import compact, keys_at_start, recover
from tests.support.state.one_member import OneMember
from tests.support.state.stores import opened, rows

pytestmark = pytest.mark.thorough

OLD = b"o" * 16
KEYS = {n: Identity.generate().endpoint_id for n in range(1, 6)}
MEMBERS = {n: Member(n, key, (("192.0.2.1", 7300 + n),), OLD) for n, key in KEYS.items()}
ROSTER = Roster(OLD, ConfState((1, 2, 3)), (MEMBERS[1], MEMBERS[2], MEMBERS[3]), version=3)


def command(index: int, size: int = 1) -> Entry:
    data = encode_command(KvSet(((b"k%d" % index, bytes([index]) * size),)))
    return Entry(2, index, EntryKind.NORMAL, seal(index.to_bytes(16, "big"), 1_000 * index, data))


def write_node_3(data_dir, entries: list[Entry], hard_state: HardState, applied: int) -> None:
    with opened(data_dir) as store:
        log = RaftStorage(store)
        machine = OneMember(store).machine
        log.claim(3, MEMBERS[3].endpoint_id)
        log.write(hard_state, entries)
        with store.write() as txn:
            log.put_roster(txn, ROSTER)
            machine.begin(txn)
            for entry in entries[:applied]:
                machine.apply(txn, entry.index, *open_envelope(entry.data)[1:])
            machine.end(txn)
            log.put_applied(txn, applied, 2)


def roster_of(data_dir, **changes) -> Roster:
    """Return the roster that results from the changes."""
    with opened(data_dir) as store:
        log = RaftStorage(store)
        with store.write() as txn:
            log.put_roster(txn, roster := replace(log.roster, **changes))
    return roster


def state(data_dir) -> dict[str, dict[bytes, bytes]]:
    with opened(data_dir) as store:
        return rows(store)


def folders(data_dir) -> list[str]:
    return sorted(path.name for path in data_dir.glob("state-*"))


@pytest.fixture
def large(tmp_path):
    """A node whose log has 60 entries of 50 kB, 50 of them applied."""
    write_node_3(tmp_path, [command(index, 50_000) for index in range(1, 61)], HardState(2, 1, 50), 50)
    return tmp_path


@pytest.fixture
def survivor(tmp_path):
    """A node whose log has ten entries: six are known to be committed, and four are applied."""
    learner = messages.ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 4)
    newcomer = ConfChangeV2((learner,), context=encode_context(ChangeContext((MEMBERS[4],))))
    entries = [command(index) for index in range(1, 11)]
    entries[6] = Entry(2, 7, EntryKind.NORMAL, seal(bytes(16), 1, MARKER + b"anything"))
    entries[7] = Entry(2, 8, EntryKind.CONF_CHANGE_V2, messages.encode_conf_change(newcomer))
    entries[8] = Entry(2, 9, EntryKind.NORMAL, b"")  # a new leader's no-op entry
    write_node_3(tmp_path, entries, HardState(5, 2, 6), 4)
    return tmp_path


def test_compaction_drops_only_applied_log_entries(large):
    before = state(large)
    assert len(before["kv"]) == 50
    sizes = compact(large)
    assert sizes["bytes_after"] < 0.65 * sizes["bytes_before"]
    assert (folders(large), state(large)) == (["state-2"], before)
    with opened(large) as store:
        log = RaftStorage(store)
        assert (log.first_index(), log.last_index(), log.applied_index) == (51, 60, 50)
        assert (log.term(50), log.hard_state, log.roster) == (2, HardState(2, 1, 50), ROSTER)
        assert log.entries(51, 61, 2**40) == [command(index, 50_000) for index in range(51, 61)]
        assert log.node.endpoint_id == MEMBERS[3].endpoint_id


@pytest.mark.parametrize("step", ["storage.copy_local_state", "environment.make_current"])
def test_interrupted_compaction_keeps_the_old_store(large, step):
    before = state(large)
    script = (
        "import os, signal; from aspen.raft.shell import storage; from aspen.state.store import environment\n"
        f"{step} = lambda *_: os.kill(os.getpid(), signal.SIGKILL)\n"
        "from aspen.cli.main import main; main()"
    )
    done = subprocess.run([sys.executable, "-c", script, "node", "compact", "--data-dir", large], check=False)
    assert (done.returncode, folders(large)) == (-signal.SIGKILL, ["state-1", "state-2"])
    assert (state(large), folders(large)) == (before, ["state-1"])
    assert compact(large)["bytes_after"] > 0


def test_compaction_without_space_keeps_the_old_store(large, monkeypatch):
    before = state(large)
    monkeypatch.setattr("aspen.base.limits.LMDB_MAP_BYTES", 1024**2)
    report = compact(large)
    assert (report["error"], f"copy {large} to a disk with enough space" in report["reason"]) == (
        "StorageFull",
        True,
    )
    assert (folders(large), state(large)) == (["state-1"], before)


@pytest.mark.parametrize("outgoing", [(), (1, 2, 3)])
def test_recovery_keeps_the_log_and_removes_other_members(survivor, outgoing):
    roster_of(survivor, conf_state=ConfState((1, 2, 3), voters_outgoing=outgoing))
    report = recover(survivor)
    assert [report[name] for name in ("node_id", "term", "last_index", "last_term")] == [3, 5, 10, 2]
    assert (report["commit_index"], report["applied_index"]) == (6, 4)
    assert report["newest_write"] == "1970-01-01T00:00:04+00:00"
    with opened(survivor) as store:
        log = RaftStorage(store)
        end = report["new_revision"]
        assert end > 10 + ROLLBACK_GAP
        assert (log.hard_state, log.applied_index, log.applied_term) == (HardState(6, 0, end), end, 2)
        assert (log.first_index(), log.last_index()) == (end + 1, end)
    roster = log.roster
    assert (roster.conf_state, roster.former_clusters) == (ConfState((3,)), (OLD,))
    assert roster.cluster_id not in (OLD, bytes(16))
    assert [(each.node_id, each.cluster_id) for each in roster.members] == [(3, roster.cluster_id)]
    assert {each.node_id for each in roster.removed} == {1, 2, 4}
    assert roster.version > 3
    assert keys_at_start(survivor) == [1, 2, 3, 4, 5, 6, 10]


def test_recovery_during_key_rotation_keeps_the_active_key(survivor):
    """The membership still listed the old key, with the new one as the next key."""
    new = Identity.generate().endpoint_id
    roster_of(survivor, next_keys=(NextKey(3, new),))
    with opened(survivor) as store:
        RaftStorage(store).change_key(3, new)
    recover(survivor)
    roster = roster_of(survivor)
    assert [(each.node_id, each.endpoint_id) for each in roster.members] == [(3, new)]
    assert roster.next_keys == ()
    assert (roster.has_removed(MEMBERS[3].endpoint_id), roster.has_removed(new)) == (True, False)


def test_a_second_recovery_remembers_both_clusters(survivor):
    recover(survivor)
    first = roster_of(survivor, conf_state=ConfState((3, 5)))
    recover(survivor)
    second = roster_of(survivor)
    assert (second.former_clusters, second.removed) == ((OLD, first.cluster_id), first.removed)


def test_rolled_back_store_replays_the_log_before_use(survivor):
    """Replay stops at the logged commit index, or at a membership change, which the node applies itself."""
    for commit, applied in ((6, 6), (10, 7)):
        with opened(survivor) as store:
            RaftStorage(store).on_applied(commit)
        assert keys_at_start(survivor) == [1, 2, 3, 4, 5, 6]
        with opened(survivor) as store:
            log = RaftStorage(store)
            assert (log.applied_index, log.hard_state.commit) == (applied, commit)


@pytest.mark.parametrize("act", [compact, recover])
def test_directory_is_untouched_unless_it_is_a_stopped_node(act, survivor, tmp_path_factory):
    empty = tmp_path_factory.mktemp("empty")
    for data_dir in (empty, empty / "none"):
        report = act(data_dir)
        assert (report["error"], "not the data directory of a node" in report["reason"]) == (
            "ConfigError",
            True,
        )
    assert not list(empty.iterdir())
    with opened(empty):
        pass
    assert "not part of a cluster" in recover(empty)["reason"]
    lock = DataDirectoryLock(survivor)
    report = act(survivor)
    assert (report["error"], "in use by process" in report["reason"]) == ("StorageError", True)
    lock.release()
    assert "error" not in act(survivor)
