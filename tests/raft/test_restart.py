"""What a node is after a crash: what its disk has, all of it and nothing else (figure 2)."""

from contextlib import closing

import pytest

from aspen.errors import StorageSetBack
from aspen.raft.core.messages import Entry, HardState, MessageType
from aspen.raft.core.progress import ReplicationState
from aspen.raft.node.storage import RaftStorage
from aspen.state.store.environment import Store
from tests.support.raft.raft_cluster import Cluster, entries, lone_node, raw_node, storage, storage_of, tell

T = MessageType
MAP_BYTES = 16 * 1024**2


def test_what_was_overwritten_does_not_come_back_with_a_restart(tmp_path):
    """etcd #22442: a log that was cut shorter by a conflict is that short when it is read again."""
    with closing(Store.open(tmp_path, map_bytes=MAP_BYTES)) as store:
        log = RaftStorage(store)
        for batch in (entries(1, 1, 1, 1, 1), [Entry(2, 3)]):
            log.write(HardState(batch[-1].term, 0, 0), batch)
            log.durable(batch)
    with closing(Store.open(tmp_path, map_bytes=MAP_BYTES)) as store:
        again = raw_node(1, RaftStorage(store))
        assert (again.last_index, again.raft.log.last_term) == (3, 2)


def test_a_follower_that_was_corrected_restarts_corrected():
    """The same in the core: what replaces a tail replaces all of it, in storage too (§5.3)."""
    raw = lone_node(log=entries(1, 1, 1, 1, 1), term=1)
    tell(raw, T.APP, 2, term=2, index=2, log_term=1, entries=(Entry(2, 3),))
    again = raw_node(1, storage(raw))
    assert (again.last_index, again.raft.log.last_term, again.term) == (3, 2, 2)


def comes_back_empty(nodes: Cluster, node_id: int) -> None:
    """Its disk is lost; it knows its name and nothing else. The leader has noticed that it was away."""
    nodes.crash(node_id)
    nodes[1].report_unreachable(node_id)
    nodes.applied[node_id] = []
    nodes.storages[node_id] = storage_of(())
    nodes.start(node_id)
    nodes.tick_all(3)


@pytest.mark.parametrize("compacted", [False, True], ids=["by its log", "by a snapshot"])
def test_a_learner_that_lost_its_log_is_brought_up_to_date_afresh(cluster, compacted):
    """It has no vote, so nothing was built on what it had acknowledged."""
    nodes = cluster(3, leader=1, learners=(3,))
    nodes.propose(1, b"a", b"b")
    assert nodes[1].raft.progress[3].match == nodes[1].last_index
    if compacted:
        nodes.compact(1)
    comes_back_empty(nodes, 3)
    assert (nodes[3].last_index, nodes[3].commit_index) == (nodes[1].last_index, nodes[1].commit_index)
    nodes.propose(1, b"c")
    assert nodes.applied[3][-1].data == b"c"


def test_a_learner_that_lost_its_log_in_the_middle_of_a_snapshot_is_sent_another(cluster):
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
    comes_back_empty(nodes, 3)
    assert nodes[3].last_index == 0
    nodes.drops = lambda message: False
    nodes[1].report_snapshot(3, failed=True)
    nodes.tick_all(3)
    assert nodes[3].commit_index == nodes[1].commit_index


def test_a_voter_that_lost_its_log_halts(nodes):
    """What it had acknowledged may be committed by its word (§5.1): it must not go on as if it were new."""
    nodes.propose(1, b"a")
    with pytest.raises(StorageSetBack, match="its log ends at entry 0, but it had acknowledged entry 2"):
        comes_back_empty(nodes, 3)
