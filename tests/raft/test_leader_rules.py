"""How a leader handles each response, and what it must not infer or send."""

from typing import Any

import pytest

from aspen.errors import InvariantViolation
from aspen.raft.core.messages import ConfChangeTransition, Entry, Message, Snapshot
from aspen.raft.core.messages import MessageType as Type
from aspen.raft.core.progress import NO_LIMIT, Inflights, Progress, ReplicationState
from aspen.raft.core.rawnode import ProposalDropped, RawNode
from aspen.raft.core.state import ReadQueue
from tests.support.raft.raft_cluster import (
    add_learner,
    entries,
    hear,
    joint,
    lone_leader,
    remove,
    storage,
    take,
)

FIVE = (1, 2, 3, 4, 5)
"""With five voters, a single response commits nothing."""


def tell(raw: RawNode, kind: Type, **fields: Any) -> list[Message]:
    """Deliver a message of node 2; return what the leader sends to it."""
    take(raw)
    hear(raw, kind, 2, **fields)
    return [each for each in take(raw) if each.to == 2]


def acknowledge(raw: RawNode, index: int) -> list[Type]:
    return [each.type for each in tell(raw, Type.APP_RESP, index=index)]


def progress(*, match: int, next_index: int, learner: bool = False, sent_commit: int = 0) -> Progress:
    member = Progress(next_index, Inflights(8, NO_LIMIT), is_learner=learner, match=match)
    member.sent_commit = sent_commit
    return member


# --- one follower's progress ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("learner", "rejected", "after"),
    [(False, 5, (5, 6)), (True, 5, (0, 1)), (True, 6, (5, 6))],
    ids=["voter lost it", "learner lost it", "learner never had it"],
)
def test_only_a_learner_that_lost_its_log_is_sent_it_again(learner, rejected, after):
    member = progress(match=5, next_index=rejected + 1, learner=learner)
    member.maybe_decrease(rejected, 0)
    assert (member.match, member.next) == after


@pytest.mark.parametrize("sent", [3, 8])
@pytest.mark.parametrize("refused", [False, True], ids=["unreachable", "refused"])
def test_sent_commit_index_is_capped_at_match_after_a_loss(sent, refused):
    member = progress(match=5, next_index=10, sent_commit=sent)
    if refused:
        member.maybe_decrease(9, 5)
    else:
        member.become_probe()
    assert member.sent_commit == min(sent, 5)


def test_an_empty_probe_does_not_delay_the_next_entries():
    member = progress(match=5, next_index=6)
    member.sent_entries(0, 0)
    assert not member.paused


# --- append responses -------------------------------------------------------------------------


def test_an_old_acknowledgement_does_not_end_probing():
    raw = lone_leader(log=entries(1, 1))
    acknowledge(raw, 3)
    raw.report_unreachable(2)
    acknowledge(raw, 2)
    assert raw.followers[2].state is ReplicationState.PROBE


def test_an_acknowledgement_releases_all_appends_that_fit_the_window():
    raw = lone_leader(voters=FIVE, max_message_bytes=1, max_inflight_messages=3)
    raw.propose_many([b"x"] * 4)
    assert acknowledge(raw, 1) == [Type.APP] * 3


def test_nothing_is_sent_while_the_window_stays_full():
    raw = lone_leader(voters=FIVE, max_inflight_messages=1)
    raw.propose_many([b"x", b"y"])
    assert [acknowledge(raw, index) for index in (1, 2)] == [[Type.APP], []]


def test_reject_hint_without_a_term_is_used_unchanged():
    (probe,) = tell(lone_leader(log=entries(1, 1, 1, 1)), Type.APP_RESP, reject=True, index=4, reject_hint=2)
    assert probe.index == 2


def test_timeout_now_is_sent_once_when_target_is_caught_up():
    raw = lone_leader(log=entries(1))
    raw.transfer_leader(2)
    assert [acknowledge(raw, index).count(Type.TIMEOUT_NOW) for index in (1, 2, 2)] == [0, 1, 0]


def test_replication_pauses_while_a_snapshot_is_in_flight():
    raw = lone_leader(log=entries(1, 1, 1, 1), compacted=4)
    assert [acknowledge(raw, index) for index in (1, 2)] == [[Type.SNAP], []]
    raw.report_unreachable(2)
    assert tell(raw, Type.HEARTBEAT_RESP) == []


def test_a_leader_halts_rather_than_send_an_empty_snapshot(monkeypatch):
    raw = lone_leader(log=entries(1, 1), compacted=2)
    monkeypatch.setattr(storage(raw), "snapshot", Snapshot)
    with pytest.raises(InvariantViolation, match="empty snapshot"):
        tell(raw, Type.APP_RESP, reject=True, index=2)


# --- proposals --------------------------------------------------------------------------------


def test_a_proposal_must_have_entries():
    with pytest.raises(InvariantViolation, match="without entries"):
        tell(lone_leader(), Type.PROP, term=0)


def test_an_empty_entry_is_accepted_above_the_uncommitted_limit():
    raw = lone_leader(max_uncommitted_bytes=4)
    raw.propose(b"too large")
    raw.propose(b"")
    assert raw.last_index == 3


@pytest.mark.parametrize(("applied", "room"), [(2, 0), (3, 3)], ids=["earlier term", "own term"])
def test_applying_frees_only_this_leaders_uncommitted_quota(applied, room):
    raw = lone_leader(log=[Entry(1, 1, data=b"old")], max_uncommitted_bytes=6)
    acknowledge(raw, 2)
    raw.propose_many([b"one", b"two"])
    acknowledge(raw, applied)
    with pytest.raises(ProposalDropped):
        raw.propose(bytes(room + 1))
    raw.propose(bytes(room))


# --- members ----------------------------------------------------------------------------------


def test_a_joint_configuration_that_changes_nothing_is_not_entered():
    raw = lone_leader(voters=(1,))
    raw.propose_conf_change(joint(transition=ConfChangeTransition.JOINT_EXPLICIT))
    take(raw)
    assert (raw.commit_index, raw.raft.configuration.joint) == (2, False)


def test_commit_by_a_smaller_quorum_is_broadcast_immediately():
    raw = lone_leader(voters=(1, 2, 3, 4))
    acknowledge(raw, 1)
    raw.apply_conf_change(remove(4))
    assert [(each.to, each.commit) for each in take(raw)] == [(2, 1)]


# --- reads and the lease ----------------------------------------------------------------------


def test_safe_read_needs_a_round_despite_the_lease():
    raw = lone_leader(check_quorum=True, leader_lease=True)
    acknowledge(raw, 1)
    raw.tick()
    tell(raw, Type.HEARTBEAT_RESP, context=take(raw)[0].context)
    assert raw.lease_read_index() == 1
    assert [each.type for each in tell(raw, Type.READ_INDEX, term=0)] == [Type.HEARTBEAT]


def test_response_without_a_round_confirms_no_read():
    raw = lone_leader(voters=(1, 2))
    acknowledge(raw, 1)
    tell(raw, Type.READ_INDEX, term=0)
    raw.apply_conf_change(add_learner(2))
    assert tell(raw, Type.HEARTBEAT_RESP) == []


@pytest.mark.parametrize(
    ("answers", "confirmed_at"),
    [
        pytest.param([(1).to_bytes(8)], 0, id="before a burst"),
        pytest.param([(2).to_bytes(8)], 1, id="next tick"),
        pytest.param([(2).to_bytes(8), (1).to_bytes(8)], 1, id="reordered"),
        pytest.param([(102).to_bytes(8)], None, id="not begun"),
        pytest.param([b"\x02"], None, id="no round"),
    ],
)
def test_lease_starts_at_the_latest_confirmed_round(answers, confirmed_at):
    reads = ReadQueue()
    for tick in [0] + [1] * 100:
        reads.begin_round(1, tick)
    for context in answers:
        reads.answer(2, context)
    reads.confirm((1, 2, 3), ())
    assert reads.confirmed_at == confirmed_at


def test_second_change_is_accepted_if_validation_is_off():
    """This matches etcd-raft, whose scripts rely on it."""
    raw = lone_leader(log=entries(1), term=1, disable_conf_change_validation=True)
    for node_id in (4, 5):
        raw.propose_conf_change(add_learner(node_id))
    assert [bool(each.data) for each in raw.raft.log.unstable.entries] == [True, True]
