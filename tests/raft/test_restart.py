"""After a crash, a node has exactly the state that it persisted (figure 2)."""

from contextlib import closing

import pytest

from aspen.errors import StorageSetBack
from aspen.raft.core.messages import Entry, HardState, MessageType
from aspen.raft.core.progress import ReplicationState
from aspen.raft.shell.storage import RaftStorage
from aspen.state.store.environment import Store
from tests.support.raft.raft_cluster import Cluster, entries, lone_node, raw_node, storage, storage_of, tell

T = MessageType
MAP_BYTES = 16 * 1024**2


def test_overwritten_entries_stay_gone_after_restart(tmp_path):
    """etcd #22442: a log that was truncated by a conflict is still truncated when it is read back."""
    with closing(Store.open(tmp_path, map_bytes=MAP_BYTES)) as store:
        log = RaftStorage(store)
        for batch in (entries(1, 1, 1, 1, 1), [Entry(2, 3)]):
            log.write(HardState(batch[-1].term, 0, 0), batch)
            log.on_durable(batch)
    with closing(Store.open(tmp_path, map_bytes=MAP_BYTES)) as store:
        again = raw_node(1, RaftStorage(store))
        assert (again.last_index, again.raft.log.last_term) == (3, 2)


def test_follower_log_repair_survives_restart():
    """In the core too, new entries replace the whole conflicting tail, including its stored part (§5.3)."""
    raw = lone_node(log=entries(1, 1, 1, 1, 1), term=1)
    tell(raw, T.APP, 2, term=2, index=2, log_term=1, entries=(Entry(2, 3),))
    again = raw_node(1, storage(raw))
    assert (again.last_index, again.raft.log.last_term, again.term) == (3, 2, 2)


def restart_empty(nodes: Cluster, node_id: int) -> None:
    """Restart a node with an empty disk, after the leader has noticed that it was unreachable."""
    nodes.crash(node_id)
    nodes[1].report_unreachable(node_id)
    nodes.applied[node_id] = []
    nodes.storages[node_id] = storage_of(())
    nodes.start(node_id)
    nodes.tick_all(3)


@pytest.mark.parametrize("compacted", [False, True], ids=["by its log", "by a snapshot"])
def test_learner_recovers_from_a_lost_log(cluster, compacted):
    """A learner has no vote, so no commit depended on its acknowledgements."""
    nodes = cluster(3, leader=1, learners=(3,))
    nodes.propose(1, b"a", b"b")
    assert nodes[1].raft.progress[3].match == nodes[1].last_index
    if compacted:
        nodes.compact(1)
    restart_empty(nodes, 3)
    assert (nodes[3].last_index, nodes[3].commit_index) == (nodes[1].last_index, nodes[1].commit_index)
    nodes.propose(1, b"c")
    assert nodes.applied[3][-1].data == b"c"


def test_learner_that_loses_its_log_mid_snapshot_gets_another(cluster):
    nodes = cluster(3, leader=1, learners=(3,))
    nodes.propose(1, b"a")
    nodes.isolate(3)
    nodes.propose(1, b"b", b"c")
    nodes.compact(1)
    nodes.heal()
    nodes.drops = lambda message: message.type is T.SNAP
    nodes.tick_all(3)
    progress = nodes[1].raft.progress[3]
    assert (progress.state, progress.match > 0) == (ReplicationState.SNAPSHOT, True)
    restart_empty(nodes, 3)
    assert nodes[3].last_index == 0
    nodes.drops = lambda message: False
    nodes[1].report_snapshot(3, failed=True)
    nodes.tick_all(3)
    assert nodes[3].commit_index == nodes[1].commit_index


def test_a_voter_that_lost_its_log_halts(nodes):
    """Commits may depend on the voter's acknowledgements (§5.1), so it must not continue as a new node."""
    nodes.propose(1, b"a")
    with pytest.raises(StorageSetBack, match="its log ends at entry 0, but it had acknowledged entry 2"):
        restart_empty(nodes, 3)
