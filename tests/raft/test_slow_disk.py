"""Disk confirmations that are late, reordered or obsolete (thesis §10.2.1)."""

import itertools

import pytest

from aspen.raft.core.messages import Entry, Message, MessageType
from aspen.raft.core.rawnode import RawNode, Role
from tests.support.raft.raft_cluster import entries, hear, lone_leader, lone_node, report, storage, take, tell

T = MessageType


def append_work(raw: RawNode) -> Message:
    """Return the write that the core is currently requesting."""
    (work,) = [m for m in raw.ready().messages if m.type is T.STORAGE_APPEND]
    storage(raw).append(work.entries)
    return work


def only_voter() -> RawNode:
    """Return a leader without followers, with no disk writes outstanding."""
    raw = lone_node(voters=(1,), async_storage_writes=True)
    raw.campaign()
    for _ in range(2):
        report(raw, append_work(raw))
    assert (raw.role, raw.commit_index) == (Role.LEADER, 1)
    raw.ready()
    return raw


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_reordered_write_confirmations_do_not_stall(order):
    """openraft #1964: in any order of confirmation, all three writes become stable and stay stable."""
    raw = only_voter()
    works = []
    for name in (b"a", b"b", b"c"):
        raw.propose(name)
        works.append(append_work(raw))
    highest = 0
    for position in order:
        report(raw, works[position])
        highest = max(highest, position + 2)
        assert raw.raft.progress[1].match == raw.commit_index == highest
    assert raw.raft.log.unstable.entries == []
    assert raw.raft.log.unstable.offset == 5


def test_a_leader_deposed_before_its_ready_is_done_does_not_count_itself():
    """With synchronous storage, the leader can be deposed between a Ready and its `advance`."""
    raw = lone_leader(log=entries(1), term=1)
    raw.propose(b"x")
    ready = raw.ready()
    storage(raw).append(ready.entries)
    hear(raw, T.HEARTBEAT, 3, term=5)
    raw.advance()
    assert (raw.role, raw.leader_id, raw.raft.progress[1].match) == (Role.FOLLOWER, 3, 3)
    take(raw)
    tell(raw, T.APP, 3, term=5, index=1, log_term=1, entries=(Entry(5, 2),), commit=2)
    assert (storage(raw).last_index(), storage(raw).term(2), raw.commit_index) == (2, 5, 2)


def test_candidate_needs_its_own_durable_vote():
    """Otherwise it could lead, crash before persisting the term, and win the same term again (§5.2)."""
    raw = lone_node(log=entries(1), term=1, async_storage_writes=True)
    raw.campaign()
    work = append_work(raw)
    for voter in (2, 3):
        hear(raw, T.VOTE_RESP, voter, term=2)
    assert (work.term, work.vote, raw.role, raw.has_ready()) == (2, 1, Role.CANDIDATE, False)
    report(raw, work)
    assert raw.role is Role.LEADER
