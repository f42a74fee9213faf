"""Linearizable reads (thesis §6.4), confirmed by a heartbeat round or by the leader lease."""

import pytest

from aspen.base.limits import RAFT_PENDING_READS
from aspen.errors import ConfigError
from aspen.raft.core.messages import Message, MessageType
from aspen.raft.core.rawnode import RawNode, ReadOnlyOption, Role
from tests.support.raft.raft_cluster import (
    ELECTION_TICKS,
    add,
    answer,
    hear,
    lone_leader,
    lone_node,
    of_type,
    process_ready,
    take,
)

T = MessageType
LEASE = {"check_quorum": True, "read_only_option": ReadOnlyOption.LEASE_BASED}


def leader(**settings: object) -> RawNode:
    """A leader of three that has committed in its term."""
    raw = lone_leader(**settings)
    hear(raw, T.APP_RESP, 2, index=raw.raft.log.last_index)
    take(raw)
    return raw


def test_reused_context_starts_a_new_read():
    """etcd #20418: responses to the first request must not confirm the second, whose index may be higher."""
    raw = leader()
    raw.read_index(b"same")
    first = of_type(take(raw), T.HEARTBEAT)
    raw.propose(b"x")
    take(raw)
    hear(raw, T.APP_RESP, 2, term=1, index=2)
    raw.read_index(b"same")
    second = of_type(take(raw), T.HEARTBEAT)
    for heartbeat in first:
        answer(raw, heartbeat, T.HEARTBEAT_RESP, context=heartbeat.context)
    assert [(read.index, read.context) for read in raw.raft.read_states] == [(1, b"same")]
    answer(raw, second[-1], T.HEARTBEAT_RESP, context=second[-1].context)
    assert [read.index for read in raw.raft.read_states] == [1, 2]


@pytest.mark.parametrize("size", [1, 3])
def test_a_new_leader_serves_no_read_before_its_first_commit(size):
    """§6.4 step 1, etcd #7331: before its first commit, a leader's commit index may be out of date.

    One round then serves all waiting reads. This also applies to a single node, whose commit index may lag
    behind its applied index.
    """
    raw = lone_node(voters=range(1, size + 1))
    raw.campaign()
    process_ready(raw)
    if size > 1:
        hear(raw, T.VOTE_RESP, 2, term=1)
    assert raw.role is Role.LEADER
    raw.read_index(b"a")
    raw.read_index(b"b")
    raw.step(Message(T.READ_INDEX, to=1, sender=3, context=b"c"))
    assert not raw.raft.read_states
    ready = process_ready(raw)  # persists the term's no-op entry
    assert not ready.read_states
    assert not of_type(ready.messages, T.HEARTBEAT)
    if size > 1:
        hear(raw, T.APP_RESP, 2, term=1, index=1)
        asked = [m for m in process_ready(raw).messages if m.type is T.HEARTBEAT and m.to == 2]
        assert len(asked) == 1
        answer(raw, asked[0], T.HEARTBEAT_RESP, context=asked[0].context)
    ready = raw.ready()
    assert [(read.context, read.index) for read in ready.read_states] == [(b"a", 1), (b"b", 1)]
    assert [(m.to, m.context, m.index) for m in of_type(ready.messages, T.READ_INDEX_RESP)] == [(3, b"c", 1)]


def test_the_queue_of_reads_is_bounded():
    raw = leader()
    for number in range(RAFT_PENDING_READS + 10):
        raw.raft.messages.clear()
        raw.read_index(b"%d" % number)
    assert len(raw.raft.reads) == RAFT_PENDING_READS


def test_follower_without_leader_sends_no_read_request():
    raw = lone_node()
    raw.read_index(b"ask")
    assert take(raw) == []


# --- leases (§6.4.1) --------------------------------------------------------------------------


def confirm_round(raw: RawNode) -> None:
    raw.tick()
    heartbeat = of_type(take(raw), T.HEARTBEAT)[0]
    answer(raw, heartbeat, T.HEARTBEAT_RESP, context=heartbeat.context)


def test_lease_skips_the_round_until_it_expires():
    raw = leader(**LEASE)
    assert raw.lease_read_index() is None
    confirm_round(raw)
    raw.read_index(b"ask")
    assert [read.context for read in raw.raft.read_states] == [b"ask"]
    for _ in range(ELECTION_TICKS * 2 // 3):
        assert raw.lease_read_index() == 1
        raw.tick()
    assert raw.lease_read_index() is None
    raw.read_index(b"again")
    assert [read.context for read in raw.raft.read_states] == [b"ask"]
    assert of_type(take(raw), T.HEARTBEAT)


def test_leadership_transfer_ends_the_lease():
    """§3.10: TIMEOUT_NOW overrides the followers' promise, whenever it arrives."""
    raw = leader(**LEASE)
    confirm_round(raw)
    raw.transfer_leader(2)
    assert of_type(take(raw), T.TIMEOUT_NOW)
    assert raw.lease_read_index() is None
    for _ in range(2 * ELECTION_TICKS):
        hear(raw, T.APP_RESP, 2, term=1, index=1)
        confirm_round(raw)
    assert raw.role is Role.LEADER
    assert raw.lease_read_index() is None


def test_configuration_change_ends_the_lease():
    raw = leader(**LEASE)
    confirm_round(raw)
    raw.apply_conf_change(add(4))
    assert raw.lease_read_index() is None


def test_a_lone_leader_always_holds_its_lease():
    raw = lone_leader(voters=(1,), check_quorum=True, leader_lease=True)
    take(raw)
    raw.tick()
    assert raw.lease_read_index() == 1


def test_lease_is_off_unless_configured():
    raw = leader(check_quorum=True)
    confirm_round(raw)
    assert raw.lease_read_index() is None


def test_a_follower_does_not_forget_a_leader_that_may_hold_a_lease():
    for settings in ({}, LEASE, {"check_quorum": True, "leader_lease": True}):
        raw = lone_node(term=1, **settings)
        hear(raw, T.HEARTBEAT, 2, term=1)
        raw.forget_leader()
        assert raw.leader_id == (2 if settings else 0)


def test_a_lease_needs_check_quorum():
    for settings in ({"leader_lease": True}, {"read_only_option": ReadOnlyOption.LEASE_BASED}):
        with pytest.raises(ConfigError, match="check_quorum"):
            lone_node(**settings)
