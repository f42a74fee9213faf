"""Leadership transfer (thesis §3.10)."""

import pytest

from tests.support.raft.raft_cluster import ELECTION_TICKS, add_learner, lone_leader, remove, take, tick


def test_transfer_requested_through_a_follower(nodes):
    nodes[2].transfer_leader(3)
    nodes.settle()
    assert nodes.leaders() == [3]


def test_transfer_to_a_slow_node_brings_it_up_to_date_first(nodes):
    nodes.isolate(3)
    nodes.propose(1, b"a", b"b")
    nodes.heal()
    nodes[1].transfer_leader(3)
    nodes.settle()
    nodes.tick_all(1)
    assert nodes.leaders() == [3]
    assert nodes.data_of(3) == [b"a", b"b"]


@pytest.mark.parametrize("change", [remove(3), add_learner(3)], ids=["removed", "demoted"])
def test_transfer_is_aborted_if_the_target_is_removed(change):
    raw = lone_leader()
    raw.transfer_leader(3)
    take(raw)
    raw.apply_conf_change(change)
    assert raw.raft.lead_transferee == 0
    raw.propose(b"x")


def test_transfer_to_self_cancels_a_pending_transfer(nodes):
    """The leader resumes immediately if the first target hasn't taken over yet."""
    nodes.isolate(3)
    nodes[1].transfer_leader(3)
    nodes.settle()
    nodes[1].transfer_leader(1)
    nodes.propose(1, b"x")
    assert (nodes.leaders(), nodes.data_of(2)) == ([1], [b"x"])


def test_a_repeated_transfer_does_not_extend_the_first(cluster):
    raw = lone_leader()
    raw.transfer_leader(2)
    take(raw)
    tick(raw, ELECTION_TICKS - 1)
    raw.transfer_leader(2)
    raw.tick()
    assert raw.raft.lead_transferee == 0
