"""Which membership changes a leader accepts, and how it reports the ones that it rejects."""

import pytest

from aspen.base.limits import RAFT_MEMBERS
from aspen.errors import ControlPlaneError, RaftWireError
from aspen.raft.core import admission, messages
from aspen.raft.core.admission import (
    RAFT_CATCH_UP_ENTRIES,
    AddLearner,
    AnnounceKey,
    ChangeVoters,
    Promote,
    RefusalCode,
    Remove,
)
from aspen.raft.core.messages import ConfChangeType, ConfChangeV2, ConfState, Entry, EntryKind
from aspen.raft.core.progress import ReplicationState
from aspen.raft.core.rawnode import RawNode
from aspen.raft.core.roster import (
    RAFT_REMOVED_MEMBERS,
    ChangeContext,
    Member,
    Roster,
    decode_context,
    encode_context,
)
from tests.support.raft.raft_cluster import lone_leader

CLUSTER = b"c" * 16
ADDRESSES = (("192.0.2.1", 7300),)


def key_of(node_id: int) -> bytes:
    return bytes([node_id]) * 32


def member(node_id: int) -> Member:
    return Member(node_id, key_of(node_id), ADDRESSES, CLUSTER)


def roster_of(voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> Roster:
    return Roster(CLUSTER, ConfState(voters, learners), tuple(member(n) for n in (*voters, *learners)))


def leader(voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> RawNode:
    """Return node 1 as the leader, with all members active and caught up."""
    raw = lone_leader(voters=voters, learners=learners)
    raft = raw.raft
    raft.log.committed = raft.log.last_index
    raft.log.applied_to(raft.log.last_index, 0)
    for progress in raft.progress.values():
        progress.match = raft.log.last_index
        progress.next = raft.log.last_index + 1
        progress.state = ReplicationState.REPLICATE
        progress.recent_active = True
    return raw


def code_of(raw: RawNode, roster: Roster, change: ConfChangeV2) -> RefusalCode | None:
    entry = Entry(kind=EntryKind.CONF_CHANGE_V2, data=messages.encode_conf_change(change))
    refusal = admission.check_change(raw.raft, roster, entry)
    return None if refusal is None else refusal.code


# --- admission ----------------------------------------------------------------------------------


def test_valid_change_is_accepted():
    raw = leader((1, 2, 3), (4,))
    roster = roster_of((1, 2, 3), (4,))
    added = AddLearner(5, key_of(5), ADDRESSES), AddLearner(2, key_of(2), (("192.0.2.2", 1),))
    for plan in (*added, Promote(4), Remove(4), Remove(1), ChangeVoters({1, 4})):
        assert code_of(raw, roster, plan.change(roster)) is None


def test_change_that_was_planned_for_other_voters_is_stale():
    planned = Promote(4).change(roster_of((1, 2), (3, 4)))
    assert code_of(leader((1, 2, 3), (4,)), roster_of((1, 2, 3), (4,)), planned) is RefusalCode.STALE


def test_one_change_at_a_time():
    raw = leader((1, 2, 3), (4,))
    roster = roster_of((1, 2, 3), (4,))
    raw.raft.pending_conf_index = raw.raft.log.applied + 1
    assert code_of(raw, roster, Promote(4).change(roster)) is RefusalCode.BUSY
    raw.raft.pending_conf_index = 0
    raw.raft.lead_transferee = 2
    assert code_of(raw, roster, Promote(4).change(roster)) is RefusalCode.BUSY


def test_a_change_waits_until_a_joint_configuration_is_left():
    raw = leader((1, 2, 3), (4,))
    roster = roster_of((1, 2, 3), (4,))
    raw.apply_conf_change(ConfChangeV2(transition=messages.ConfChangeTransition.JOINT_EXPLICIT))
    assert code_of(raw, roster, Promote(4).change(roster)) is RefusalCode.BUSY


def test_removing_an_absent_node_needs_no_key():
    assert code_of(leader((1,)), roster_of((1,)), Remove(2).change(roster_of((1,), (2,)))) is None


@pytest.mark.parametrize(("key", "code"), [(9, None), (1, None), (2, RefusalCode.INVALID)])
def test_member_cannot_announce_another_members_key(key, code):
    seen_by_proposer = Roster(CLUSTER, ConfState((1, 2)), (Member(1, key_of(8), (), CLUSTER),))
    change = AnnounceKey(1, key_of(key)).change(seen_by_proposer)
    assert code_of(leader((1, 2)), roster_of((1, 2)), change) is code


def test_new_node_must_join_as_learner():
    change = change_of(ConfChangeType.ADD_NODE, 2, member(2))
    assert code_of(leader((1,)), roster_of((1,)), change) is RefusalCode.INVALID


def test_node_id_must_match_its_key():
    raw = leader((1, 2))
    roster = roster_of((1, 2))

    def add(node_id: int, *members: Member) -> ConfChangeV2:
        return change_of(ConfChangeType.ADD_LEARNER_NODE, node_id, *members)

    assert code_of(raw, roster, add(3, member(3))) is None
    for wrong in (
        add(3),  # without a key
        add(2, Member(2, key_of(9), (), CLUSTER)),
        add(3, Member(3, key_of(2), (), CLUSTER)),
        add(3, Member(3, key_of(3), (), b"another cluster!")),
    ):
        assert code_of(raw, roster, wrong) is RefusalCode.INVALID
    full = roster_of((1, 2), tuple(range(3, RAFT_MEMBERS + 1)))
    assert code_of(raw, full, add(RAFT_MEMBERS + 1, member(RAFT_MEMBERS + 1))) is RefusalCode.INVALID


@pytest.mark.parametrize("state", [ReplicationState.PROBE, ReplicationState.SNAPSHOT, None])
def test_a_voter_must_have_caught_up(state):
    raw = leader((1, 2), (3,))
    roster = roster_of((1, 2), (3,))
    progress = raw.raft.progress[3]
    if state is None:
        progress.match = -2_000
    else:
        progress.state = state
    assert code_of(raw, roster, Promote(3).change(roster)) is RefusalCode.BEHIND
    assert code_of(raw, roster, Remove(2).change(roster)) is None


def test_learners_can_change_while_voters_are_unreachable():
    raw = leader((1, 2), (3,))
    roster = roster_of((1, 2), (3,))
    raw.raft.progress[2].recent_active = False
    assert code_of(raw, roster, Remove(3).change(roster)) is None


@pytest.mark.parametrize(
    ("silent", "says"), [((2,), "node 2 is"), ((1, 2), "nodes 1, 2 are")], ids=["one", "two"]
)
def test_only_followers_predict_rejection_from_peer_activity(silent, says):
    raw = leader((1, 2, 3))
    roster = roster_of((1, 2, 3))
    change = change_of(ConfChangeType.REMOVE_NODE, 3)
    assert admission.predict_refusal(raw.raft, roster, change, silent) is None
    raw.step_down()
    reason = f"the new voters would have no quorum: {says} unreachable"
    assert admission.predict_refusal(raw.raft, roster, change, silent) == (RefusalCode.UNSAFE, reason)


@pytest.mark.parametrize(
    ("node_id", "progress", "may"),
    [
        pytest.param(2, {"match": 1 - RAFT_CATCH_UP_ENTRIES}, True, id="near"),
        pytest.param(2, {"match": -RAFT_CATCH_UP_ENTRIES}, False, id="behind"),
        pytest.param(2, {"recent_active": False}, False, id="silent"),
        pytest.param(1, {"recent_active": False}, True, id="itself"),
        pytest.param(3, {}, False, id="learner"),
        pytest.param(9, {}, False, id="stranger"),
    ],
)
def test_transfer_requires_an_up_to_date_voter(node_id, progress, may):
    raw = leader((1, 2), (3,))
    for name, value in progress.items():
        setattr(raw.raft.progress[node_id], name, value)
    assert admission.may_take_over(raw.raft, node_id) is may
    raw.step_down()
    assert admission.may_take_over(raw.raft, node_id), "a follower can't know"


def test_a_voter_with_a_disk_fault_may_not_take_over():
    raw = leader((1, 2, 3))
    raw.raft.disk_faults = frozenset({2})
    assert not admission.may_take_over(raw.raft, 2)


def test_a_learner_with_a_disk_fault_is_not_promoted():
    raw = leader((1, 2), (3,))
    roster = roster_of((1, 2), (3,))
    raw.raft.disk_faults = frozenset({3})
    assert code_of(raw, roster, Promote(3).change(roster)) is RefusalCode.BEHIND


def test_a_voter_with_a_disk_fault_does_not_count_towards_the_new_quorum():
    raw = leader((1, 2, 3))
    roster = roster_of((1, 2, 3))
    raw.raft.disk_faults = frozenset({2})
    refusal = admission.predict_refusal(raw.raft, roster, Remove(3).change(roster), ())
    assert refusal.reason == "the new voters would have no quorum: node 2 is unable to write to disk"
    assert code_of(raw, roster, Remove(2).change(roster)) is None


# --- reporting rejections -----------------------------------------------------------------------


def test_rejected_change_without_marker_becomes_a_no_op():
    raw = leader((1,))
    roster = roster_of((1,))
    bad = Entry(kind=EntryKind.CONF_CHANGE_V2, data=b"\xff")
    assert admission.validate_proposals(raw.raft, roster, (bad,), 8) == (Entry(),)
    assert admission.validate_proposals(raw.raft, roster, (bad, bad), 8) == (Entry(), Entry())
    command = admission.build_entries([(b"x" * 16, b"command")], {}, 7)[0]
    assert admission.validate_proposals(raw.raft, roster, (bad, command), 8) == (Entry(), command)


# --- plans --------------------------------------------------------------------------------------


def test_a_plan_is_done_when_the_goal_is_reached():
    roster = roster_of((1, 2), (3,))
    assert AddLearner(3, key_of(3), ADDRESSES).change(roster) is None
    assert AddLearner(2, key_of(2), ()).change(roster) is None
    assert Promote(2).change(roster) is None
    assert Remove(9).change(roster) is None
    assert ChangeVoters({2, 1}).change(roster) is None


def test_impossible_plan_reports_the_reason():
    two = roster_of((1, 2))
    for plan, before, why in (
        (AddLearner(2, key_of(9), ()), two, "bound to another key"),
        (AddLearner(9, key_of(2), ()), two, "bound to node 2"),
        (Promote(9), two, "not a member: node 9"),
        (ChangeVoters({1, 8, 9}), two, "not a member: node 8, 9"),
        (Remove(1), roster_of((1,)), "last voter"),
        (AddLearner(99, key_of(99), ()), roster_of(tuple(range(1, RAFT_MEMBERS + 1))), "at most"),
    ):
        with pytest.raises(ControlPlaneError.InvalidRequest, match=why):
            plan.change(before)
    with pytest.raises(ControlPlaneError.InvalidRequest, match="start at 1"):
        AddLearner(0, key_of(9), ())
    with pytest.raises(ControlPlaneError.InvalidRequest, match="needs at least one voter"):
        ChangeVoters(())


def test_initial_members_are_validated():
    most = [(n, key_of(n), ()) for n in range(1, RAFT_MEMBERS + 1)]
    admission.check_initial_members(most, 1, key_of(1))
    for founders, why in (
        ([], "not 0"),
        ([*most, (99, key_of(99), ())], f"not {RAFT_MEMBERS + 1}"),
        ([most[0], (1, key_of(2), ())], "same node ID"),
        ([most[0], (2, key_of(1), ())], "same endpoint ID"),
        ([most[0], (0, key_of(2), ())], "start at 1"),
        ([(1, key_of(2), ())], "must be one of"),
    ):
        with pytest.raises(ControlPlaneError.InvalidRequest, match=why):
            admission.check_initial_members(founders, 1, key_of(1))


# --- the roster ---------------------------------------------------------------------------------


def change_of(kind: ConfChangeType, node_id: int, *members: Member) -> ConfChangeV2:
    return messages.ConfChange(kind, node_id, encode_context(ChangeContext(members))).as_v2()


def test_removed_voter_stays_until_joint_configuration_ends():
    roster = roster_of((1, 2, 3))
    change = change_of(ConfChangeType.REMOVE_NODE, 3)
    joint = roster.changed(change, ConfState((1, 2), voters_outgoing=(1, 2, 3)))
    assert joint.joint
    assert joint.removed == ()
    assert joint.member(3) is not None
    left = joint.changed(ConfChangeV2(), ConfState((1, 2)))
    assert left.has_removed(key_of(3))
    assert not left.joint
    assert left.roles == {"voters": (1, 2)}


def test_roster_history_is_bounded():
    roster = roster_of((1,))
    for i in range(2 * RAFT_REMOVED_MEMBERS):
        key = i.to_bytes(32, "big")
        added = Member(2, key, (), CLUSTER)
        roster = roster.changed(change_of(ConfChangeType.ADD_LEARNER_NODE, 2, added), ConfState((1,), (2,)))
        roster = roster.changed(change_of(ConfChangeType.REMOVE_NODE, 2), ConfState((1,)))
    assert len(roster.removed) == RAFT_REMOVED_MEMBERS
    assert roster.has_removed((2 * RAFT_REMOVED_MEMBERS - 1).to_bytes(32, "big"))


def test_malformed_contexts_are_rejected():
    assert decode_context(b"") == ChangeContext()
    for garbage in (b"\xff", b"\x91\x01", b"{}"):
        with pytest.raises(RaftWireError):
            decode_context(garbage)
