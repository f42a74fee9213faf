"""Elections in a multi-node cluster (§5.2, §5.4; thesis §9.6), with and without PreVote."""

from functools import partial

import pytest

from aspen.raft.core.messages import HardState, Message, MessageType
from aspen.raft.core.rawnode import Role
from tests.support.raft.raft_cluster import (
    ELECTION_TICKS,
    entries,
    hear,
    lone_node,
    raw_node,
    storage,
    take,
    tick,
)

T = MessageType


@pytest.fixture(params=[False, True], ids=["vote", "prevote"])
def build(request, cluster):
    return partial(cluster, pre_vote=request.param)


def test_dueling_candidates(build):
    """§5.4.1: of two candidates, the one with the less complete log can't win, and disturbs at most once."""
    nodes = build(3)
    nodes.cut = {(1, 3), (3, 1)}
    nodes[1].campaign()
    nodes.campaign(3)
    assert nodes[1].role is Role.LEADER
    nodes.heal()
    nodes.campaign(3)
    assert nodes[3].role is not Role.LEADER
    nodes.tick_all(4 * ELECTION_TICKS)
    assert len(nodes.leaders()) == 1
    assert len({tuple(nodes.log_of(i)) for i in nodes.raws}) == 1


def test_a_leader_steps_down_for_any_message_of_a_higher_term(build):
    nodes = build(3, leader=1)
    nodes[1].step(Message(T.HEARTBEAT_RESP, to=1, sender=2, term=9))
    assert (nodes[1].role, nodes[1].term, nodes[1].leader_id) == (Role.FOLLOWER, 9, 0)


def test_heartbeats_and_appends_reset_election_timer():
    """§5.2: "A server remains in follower state as long as it receives valid RPCs from a leader"."""
    for kind in (T.HEARTBEAT, T.APP, T.SNAP):
        raw = lone_node(term=1)
        for _ in range(5):
            tick(raw, ELECTION_TICKS - 1)
            hear(raw, kind, 2, term=1)
        assert (raw.role, raw.term) == (Role.FOLLOWER, 1)


def test_leading_never_changes_the_term(build):
    """hashicorp/raft #695: heartbeats, responses, proposals and idle time never change a leader's term."""
    nodes = build(3, leader=1)
    term = nodes[1].term
    for number in range(5 * ELECTION_TICKS):
        nodes.tick_all(1)
        if number % 3 == 0:
            nodes.propose(1, b"x")
        assert {raw.term for raw in nodes.raws.values()} == {term}
    assert nodes.leaders() == [1]


def test_non_member_never_campaigns():
    raw = lone_node(1, voters=(2, 3))
    tick(raw, 5 * ELECTION_TICKS)
    raw.campaign()
    assert (raw.role, raw.term) == (Role.FOLLOWER, 0)


def test_vote_is_persisted_before_it_is_sent():
    """§5.1, and TiKV #8381: also on a node that has no log yet."""
    raw = lone_node(async_storage_writes=True)
    hear(raw, T.VOTE, 2, term=4, log_term=1, index=1)
    (work,) = raw.ready().messages
    assert (work.type, work.term, work.vote) == (T.STORAGE_APPEND, 4, 2)
    (response,) = work.responses
    assert (response.type, response.to, response.reject) == (T.VOTE_RESP, 2, False)


def test_uninitialized_peer_persists_its_vote():
    """TiKV #8381: a node without a log or members also votes, once per term.

    Its vote must be persisted even though there is nothing else to write.
    """
    raw = lone_node(voters=(), pre_vote=True, check_quorum=True)
    hear(raw, T.VOTE, 2, term=4, log_term=1, index=1)
    ready = raw.ready()
    assert (ready.hard_state, ready.must_sync) == (HardState(4, 2, 0), True)
    assert [m.type for m in ready.messages_after_persist] == [T.VOTE_RESP]
    assert ready.messages == ()
    storage(raw).hard_state = ready.hard_state or HardState()
    again = raw_node(1, storage(raw), pre_vote=True, check_quorum=True)
    again.step(Message(T.VOTE, to=1, sender=3, term=4, log_term=9, index=9))
    (response,) = take(again)
    assert (response.to, response.reject) == (3, True)


def test_pre_vote_never_leaves_a_quorum_leaderless(cluster):
    """hashicorp/raft #606: two followers that both remember a failed leader still elect a new one."""
    nodes = cluster(3, leader=1, pre_vote=True, check_quorum=True)
    nodes.crash(1)
    nodes.tick_all(6 * ELECTION_TICKS)
    assert len(nodes.leaders()) == 1


def test_stale_pre_candidate_learns_the_term(cluster):
    """hashicorp/raft #606, reversed: of two remaining nodes, only the one with the lower term can win.

    It must learn the term from its rejected pre-vote, or no leader would ever be elected.
    """
    nodes = cluster(3, pre_vote=True, check_quorum=True, logs={1: entries(1), 2: entries(1), 3: ()})
    nodes.storages[3].hard_state = HardState(5, 0, 0)
    nodes.start(3)
    nodes.crash(1)
    nodes.tick_all(8 * ELECTION_TICKS)
    assert nodes.leaders() == [2]


VOTE = {"to": 1, "sender": 2, "log_term": 1, "index": 2}


@pytest.mark.parametrize(
    ("before", "request_", "reason"),
    [
        ((Message(T.VOTE, term=3, **VOTE | {"sender": 3}),), 3, "this node voted for node 3 in term 3"),
        ((Message(T.HEARTBEAT, to=1, sender=3, term=3),), 3, "node 3 is the leader in term 3"),
        ((Message(T.HEARTBEAT, to=1, sender=3, term=3),), 4, "node 3 is the leader"),
        ((), 2, "the candidate's log (index 2, term 1) is behind this node's log (index 3, term 1)"),
    ],
)
def test_rejected_vote_has_a_reason(before, request_, reason):
    log = entries(1, 1, 1) if "log" in reason else entries(1)
    raw = lone_node(log=log, term=1, check_quorum=True)
    for message in before:
        raw.step(message)
    raw.step(Message(T.VOTE, term=request_, **VOTE))
    assert raw.raft.vote_refusal == (2, request_, reason)
    assert raw.raft.vote != 2


def test_a_restarted_node_says_why_it_does_not_vote():
    raw = lone_node(term=2, check_quorum=True, leader_lease=True)
    raw.step(Message(T.VOTE, term=3, **VOTE))
    assert "lease" in raw.raft.vote_refusal.reason


# --- CheckQuorum and leader stickiness (thesis §6.2, §4.2.3) ------------------------------------


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_disruptive_follower(cluster, pre_vote):
    """Thesis §4.2.3: with PreVote, a follower that misses heartbeats doesn't disrupt the cluster."""
    nodes = cluster(3, leader=1, check_quorum=True, pre_vote=pre_vote)
    tick(nodes[3], 2 * ELECTION_TICKS)
    nodes.settle()
    if pre_vote:
        assert (nodes.leaders(), nodes[1].term) == ([1], 1)
    else:
        # It is ignored, but the leader's next heartbeat meets its higher term.
        nodes.tick_all(1)
        assert nodes[1].term == 2


CUTS = {"one way": {(1, 3)}, "both ways": {(1, 3), (3, 1)}, "deaf": {(1, 3), (2, 3)}}


@pytest.mark.parametrize("cut", CUTS.values(), ids=CUTS)
def test_asymmetric_link_does_not_prevent_stable_leadership(cluster, cut):
    """A member that can send but can't hear the leader doesn't keep deposing leaders (Cloudflare, 2020)."""
    nodes = cluster(3, leader=1, check_quorum=True, pre_vote=True)
    nodes.cut = cut
    nodes.tick_all(10 * ELECTION_TICKS)
    assert (nodes.leaders(), nodes[1].term) == ([1], 1)
    nodes.propose(1, b"x")
    assert nodes.data_of(2) == [b"x"]


def test_leader_that_cannot_receive_steps_down(cluster):
    nodes = cluster(3, leader=1, check_quorum=True, pre_vote=True)
    nodes.cut = {(2, 1), (3, 1)}
    nodes.tick_all(6 * ELECTION_TICKS)
    assert len(nodes.leaders()) == 1
    assert nodes.leaders() != [1]
