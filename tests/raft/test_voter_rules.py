"""How followers and candidates handle messages that are late, duplicated or meant for another role."""

import random
from collections.abc import Callable

import pytest

from aspen.errors import InvariantViolation
from aspen.raft.core import elections
from aspen.raft.core.messages import LOCAL_APPLY_THREAD
from aspen.raft.core.messages import MessageType as Type
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.core.state import RaftState
from tests.support.raft import raft_cluster
from tests.support.raft.raft_cluster import (
    ELECTION_TICKS,
    entries,
    lone_leader,
    lone_node,
    snapshot,
    take,
    tell,
)


def grants(raw: RawNode, kind: Type, sender: int, term: int) -> list[bool]:
    """Return the responses to a candidate with an up-to-date log. There are none if it is ignored."""
    return [not each.reject for each in tell(raw, kind, sender, term=term, log_term=term, index=9)]


# --- roles ------------------------------------------------------------------------------------

FORBIDDEN: dict[str, Callable[[RaftState], None]] = {
    "must not decrease": lambda raft: elections.become_follower(raft, raft.term - 1, 2),
    "become pre-candidate": elections.become_pre_candidate,
    "become candidate": elections.become_candidate,
    "only a candidate": elections.become_leader,
    "self-addressed": lambda raft: raft.reply(Type.HEARTBEAT, raft.node_id),
}


@pytest.mark.parametrize("complaint", FORBIDDEN)
def test_leader_halts_on_an_illegal_transition(complaint):
    raw = lone_leader()
    with pytest.raises(InvariantViolation, match=complaint):
        FORBIDDEN[complaint](raw.raft)


def test_timeouts_are_drawn_from_the_configured_range():
    nodes = [lone_node(election_ticks_max=ELECTION_TICKS + 2, rng=random.Random(seed)) for seed in range(10)]
    assert {raw.raft.randomized_timeout for raw in nodes} == {ELECTION_TICKS, ELECTION_TICKS + 1}


# --- counting votes ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("role", "kind"),
    [(Role.CANDIDATE, Type.APP_RESP), (Role.PRE_CANDIDATE, Type.VOTE_RESP)],
    ids=["vote", "pre-vote"],
)
def test_only_matching_vote_responses_count(role, kind):
    raw = lone_node(term=1, pre_vote=role is Role.PRE_CANDIDATE)
    raw.campaign()
    take(raw)
    assert (tell(raw, kind, 2), raw.role) == ([], role)


@pytest.mark.parametrize(
    ("kind", "reject", "commit", "log_term", "learnt"),
    [
        pytest.param(Type.VOTE_RESP, True, 2, 1, 2, id="same entry"),
        pytest.param(Type.VOTE_RESP, True, 2, 2, 0, id="other entry"),
        pytest.param(Type.VOTE_RESP, True, 4, 1, 0, id="missing entry"),
        pytest.param(Type.VOTE_RESP, False, 2, 1, 0, id="granted"),
        pytest.param(Type.APP_RESP, True, 2, 1, 0, id="no vote"),
    ],
)
def test_commit_index_in_vote_rejection_needs_a_matching_entry(kind, reject, commit, log_term, learnt):
    raw = lone_node(log=entries(1, 1, 1), term=3)
    tell(raw, kind, 2, reject=reject, commit=commit, log_term=log_term)
    assert raw.commit_index == learnt


# --- granting votes ---------------------------------------------------------------------------


def test_a_pre_vote_for_this_term_is_refused_after_a_vote_for_another():
    assert grants(lone_node(term=2, vote=2), Type.PRE_VOTE, 3, term=2) == [False]


def test_a_repeated_request_is_granted_again_after_its_sender_has_won():
    raw = lone_node(term=2, vote=2)
    tell(raw, Type.HEARTBEAT, 2)
    assert grants(raw, Type.VOTE, 2, term=2) == [True]


def test_node_withholding_its_vote_still_reports_a_later_term():
    raw = lone_node(term=3, check_quorum=True, leader_lease=True)
    assert grants(raw, Type.PRE_VOTE, 2, term=2) == [False]
    assert raw.raft.vote_refusal == (2, 2, "this node is already in term 3")


@pytest.mark.parametrize(
    ("leader", "lease", "kind", "answers"),
    [
        pytest.param(2, True, Type.APP_RESP, [], id="held"),
        pytest.param(2, False, Type.APP_RESP, [True], id="no leases"),
        pytest.param(0, True, Type.APP_RESP, [True], id="no leader"),
        pytest.param(1, True, Type.APP_RESP, [True], id="own lease"),
        pytest.param(2, True, Type.VOTE, [True], id="transfer"),
        pytest.param(2, True, Type.HEARTBEAT, [False], id="new leader"),
    ],
)
def test_vote_is_withheld_only_while_a_lease_may_be_active(leader, lease, kind, answers):
    raw = lone_node(check_quorum=True, leader_lease=lease)
    if leader == raw.node_id:
        raft_cluster.make_leader(raw)
    elif leader:
        tell(raw, Type.HEARTBEAT, leader, term=1)
    tell(raw, kind, 3, term=2, context=elections.TRANSFER_CONTEXT)
    assert grants(raw, Type.VOTE, 3, term=2) == answers


def test_learner_votes_regardless_of_leader_contact():
    raw = lone_node(voters=(2, 3), learners=(1,), check_quorum=True)
    tell(raw, Type.HEARTBEAT, 2, term=1)
    for silent in range(1, 3 * ELECTION_TICKS):
        raw.tick()
        assert any(grants(raw, Type.PRE_VOTE, 3, term=2)) == (silent >= ELECTION_TICKS)


# --- following --------------------------------------------------------------------------------


def test_stale_leader_learns_the_term_with_pre_vote_only():
    (response,) = tell(lone_node(term=3, pre_vote=True), Type.HEARTBEAT, 2, term=2)
    assert (response.type, response.term) == (Type.APP_RESP, 3)


def test_forwarded_request_defaults_to_the_local_sender():
    raw = lone_node(term=1)
    tell(raw, Type.HEARTBEAT, 2)
    assert [(each.to, each.sender) for each in tell(raw, Type.READ_INDEX, 0, term=0)] == [(2, 1)]


@pytest.mark.parametrize("kind", [Type.APP, Type.SNAP], ids=["append", "snapshot"])
def test_stale_append_is_answered_with_the_commit_index(kind):
    raw = lone_node(log=entries(1, 1, 1, 1), compacted=3)
    (response,) = tell(raw, kind, 2, index=1, log_term=1, snapshot=snapshot(2))
    assert (response.reject, response.index, raw.commit_index, raw.last_index) == (False, 3, 3, 4)


@pytest.mark.parametrize("count", [0, 1])
def test_apply_report_from_before_a_snapshot_is_ignored(count):
    raw = lone_node(log=entries(1), commit=1)
    tell(raw, Type.SNAP, 2, snapshot=snapshot(5))
    tell(raw, Type.STORAGE_APPLY_RESP, LOCAL_APPLY_THREAD, term=0, entries=tuple(entries(1)[:count]))
    assert raw.raft.log.applied == 5


def test_reject_hint_never_exceeds_the_rejected_index():
    raw = lone_node(log=entries(1, 1, 1, 1), term=2)
    sent = tell(raw, Type.APP, 2, term=2, index=2, log_term=2)
    assert [(each.reject, each.reject_hint) for each in sent] == [(True, 2)]
