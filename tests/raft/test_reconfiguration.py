"""Membership changes and learners in a multi-node cluster (§6; thesis §4)."""

import pytest

from aspen.raft.core.membership import ConfigurationRefused
from aspen.raft.core.messages import ConfChangeTransition, ConfChangeV2, Entry, EntryKind, Message
from aspen.raft.core.messages import MessageType as Type
from aspen.raft.core.rawnode import Role
from aspen.raft.core.step import ProposalDropped
from tests.support.raft.raft_cluster import (
    ELECTION_TICKS,
    add,
    add_learner,
    joint,
    lone_leader,
    lone_node,
    remove,
    take,
    tell,
)

EXPLICIT = ConfChangeTransition.JOINT_EXPLICIT
IMPLICIT = ConfChangeTransition.JOINT_IMPLICIT


# --- one at a time ----------------------------------------------------------------------------


def test_malformed_forwarded_change_is_ignored(nodes):
    garbage = (Entry(kind=EntryKind.CONF_CHANGE, data=b"\xff"), Entry(data=b"kept"))
    nodes[1].step(Message(Type.PROP, to=1, sender=2, entries=garbage))
    nodes.settle()
    assert [entry.kind for entry in nodes.applied[3]] == [EntryKind.NORMAL] * 3
    assert nodes.data_of(3) == [b"kept"]


def test_applying_an_invalid_change_fails():
    raw = lone_node(voters=(1,))
    with pytest.raises(ConfigurationRefused, match="removed all voters"):
        raw.apply_conf_change(remove(1))
    assert raw.raft.configuration.voters == {1}


# --- the leader leaves ------------------------------------------------------------------------


def test_removed_leader_steps_down_and_stops_heartbeats(cluster):
    """etcd #11038: a removed leader must stop sending heartbeats to its former followers."""
    nodes = cluster(3, leader=1, step_down_on_removal=True)
    nodes.change(1, remove(1))
    assert nodes[1].role is Role.FOLLOWER
    nodes.history.clear()
    nodes.tick_all(4 * ELECTION_TICKS)
    assert not [m for m in nodes.history if m.sender == 1 and m.type in (Type.HEARTBEAT, Type.APP, Type.VOTE)]
    (leader,) = nodes.leaders()
    assert leader in (2, 3)


def test_removed_leader_without_step_down_drops_proposals(nodes):
    """Thesis §4.2.2: the leader manages a cluster that it isn't a member of, and doesn't count itself."""
    nodes.change(1, remove(1))
    assert nodes[1].role is Role.LEADER
    with pytest.raises(ProposalDropped):
        nodes[1].propose(b"x")


# --- joint consensus --------------------------------------------------------------------------


@pytest.mark.parametrize("transition", [ConfChangeTransition.AUTO, IMPLICIT], ids=["auto", "implicit"])
def test_joint_configuration_is_left_automatically(cluster, transition):
    nodes = cluster(3, leader=1, joining=(4, 5))
    nodes.change(1, joint(add(4), add(5), remove(2), remove(3), transition=transition))
    configuration = nodes[1].raft.configuration
    assert (configuration.voters, configuration.joint) == ({1, 4, 5}, False)
    nodes.propose(1, b"x")
    assert nodes.data_of(4) == nodes.data_of(5) == [b"x"]


def test_a_joint_configuration_needs_both_majorities(cluster):
    nodes = cluster(3, leader=1, joining=(4, 5))
    nodes.change(1, joint(add(4), add(5), remove(2), remove(3), transition=EXPLICIT))
    nodes.isolate(2, 3)
    nodes.propose(1, b"x")
    assert nodes.data_of(1) == []
    nodes.heal()
    nodes.tick_all(2)
    assert nodes.data_of(1) == [b"x"]
    # An election also needs both majorities.
    nodes.isolate(1, 4, 5)
    nodes.campaign(4)
    assert nodes[4].role is Role.CANDIDATE


def test_a_demoted_voter_votes_until_the_joint_configuration_is_left(nodes):
    """`learners_next`: it is still needed for the outgoing majority."""
    nodes.change(1, joint(add_learner(3), transition=EXPLICIT))
    configuration = nodes[1].raft.configuration
    assert (configuration.learners_next, configuration.learners) == ({3}, set())
    assert nodes[3].raft.promotable
    nodes.change(1, ConfChangeV2())
    assert nodes[1].raft.configuration.learners == {3}
    assert not nodes[3].raft.promotable


def test_auto_leave_resumes_after_a_transfer():
    raw = lone_leader(voters=(1, 2))
    tell(raw, Type.APP_RESP, 2, term=1, index=1)
    raw.propose_conf_change(joint(add_learner(2), transition=IMPLICIT))
    take(raw)
    raw.transfer_leader(2)
    tell(raw, Type.APP_RESP, 2, term=1, index=2)
    assert (raw.raft.configuration.joint, raw.raft.log.last_index) == (True, 2)
    for _ in range(ELECTION_TICKS):
        raw.tick()
    raw.propose(b"the next entry that is applied")
    take(raw)
    tell(raw, Type.APP_RESP, 2, term=1, index=3)
    assert raw.raft.log.last_index == 4
    tell(raw, Type.APP_RESP, 2, term=1, index=4)
    assert raw.raft.configuration.conf_state().learners == (2,)


# --- learners ---------------------------------------------------------------------------------


def test_a_learner_catches_up_by_snapshot(cluster):
    nodes = cluster(1, leader=1, joining=(2,))
    nodes.propose(1, b"a", b"b")
    nodes.isolate(2)
    nodes.change(1, add_learner(2))
    nodes.compact(1)
    nodes.heal()
    nodes.tick_all(1)
    nodes.propose(1, b"c")
    assert nodes.data_of(2) == [b"c"]
    assert nodes[2].raft.configuration.learners == {2}
    assert Type.SNAP in {message.type for message in nodes.history}


def test_proposal_forwarding_can_be_disabled(cluster):
    nodes = cluster(3, leader=1, disable_proposal_forwarding=True)
    with pytest.raises(ProposalDropped):
        nodes[2].propose(b"x")
