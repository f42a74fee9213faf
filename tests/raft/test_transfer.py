"""Leadership transfer (thesis §3.10)."""

import pytest

from tests.support.raft.raft_cluster import ELECTION_TICKS, add_learner, lone_leader, remove, take, tick


def test_transfer_asked_of_a_follower(nodes):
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
def test_a_transfer_to_one_who_leaves_is_given_up(change):
    raw = lone_leader()
    raw.transfer_leader(3)
    take(raw)
    raw.apply_conf_change(change)
    assert raw.raft.lead_transferee == 0
    raw.propose(b"x")


def test_a_transfer_back_to_the_leader_calls_off_the_first(nodes):
    """Asked to hand over to itself, a leader whose heir is not there yet goes on at once."""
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
