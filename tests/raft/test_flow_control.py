"""Pipelining limits (thesis §10.2.1), and how a stalled follower recovers."""

import pytest

from aspen.raft.core.log import ENTRY_OVERHEAD_BYTES
from aspen.raft.core.messages import Entry, Message, MessageType
from aspen.raft.core.progress import ReplicationState
from aspen.raft.core.rawnode import RawNode
from tests.support.raft.raft_cluster import answer, hear, lone_leader, lone_node, of_type, take, tell

T = MessageType


def replicating(**settings: object) -> RawNode:
    """Return the leader of a two-node cluster whose follower is up to date."""
    raw = lone_leader(voters=(1, 2), **settings)
    tell(raw, T.APP_RESP, 2, term=1, index=1)
    assert raw.raft.progress[2].state is ReplicationState.REPLICATE
    return raw


def appends(raw: RawNode) -> list[Message]:
    return of_type(take(raw), T.APP)


def test_a_batch_of_proposals_is_one_message_to_each_follower():
    raw = lone_leader()
    for peer in (2, 3):
        hear(raw, T.APP_RESP, peer, term=1, index=1)
    take(raw)
    raw.propose_many([b"%d" % number for number in range(100)])
    sent = appends(raw)
    assert [(m.to, len(m.entries)) for m in sent] == [(2, 100), (3, 100)]
    assert sent[0].entries is sent[1].entries, "the message is built once for all up-to-date followers"


def test_appends_are_pipelined_until_the_window_is_full():
    raw = replicating(max_inflight_messages=3)
    sent = []
    for number in range(5):
        raw.propose(b"%d" % number)
        sent += appends(raw)
    assert [message.entries[0].index for message in sent] == [2, 3, 4]
    hear(raw, T.APP_RESP, 2, term=1, index=3)
    # Two slots are free, but the remaining entries fit in one message. The new commit index follows.
    assert [[entry.index for entry in m.entries] for m in appends(raw) if m.entries] == [[5, 6]]


def test_heartbeat_response_triggers_empty_append_on_full_window():
    """All in-flight appends may have been lost. The response to the empty one shows where to resume."""
    raw = replicating(max_inflight_messages=2)
    for _ in range(4):
        raw.propose(b"x")
    assert len(appends(raw)) == 2
    hear(raw, T.HEARTBEAT_RESP, 2, term=1)
    (empty,) = appends(raw)
    assert (empty.entries, empty.index) == ((), 3)
    answer(raw, empty, T.APP_RESP, index=3, reject=True, reject_hint=1, log_term=1)
    (resent,) = appends(raw)
    assert [entry.index for entry in resent.entries] == [2, 3, 4, 5]


@pytest.mark.parametrize("is_lost", [False, True])
def test_entries_of_a_probe_are_sent_again_only_if_they_were_lost(is_lost):
    raw = replicating(empty_repeated_probes=True)
    raw.propose(b"dropped")
    take(raw)
    raw.report_unreachable(2)
    hear(raw, T.HEARTBEAT_RESP, 2, term=1)
    assert [(m.index, len(m.entries)) for m in appends(raw)] == [(1, 1)]
    for _ in range(2):
        hear(raw, T.HEARTBEAT_RESP, 2, term=1)
        raw.propose(b"later")
        assert [(m.index, m.entries) for m in appends(raw)] == [(1, ())]
    hear(raw, T.APP_RESP, 2, term=1, index=1 if is_lost else 2)
    assert [entry.index for m in appends(raw) for entry in m.entries] == ([2, 3, 4] if is_lost else [3, 4])


def test_full_window_stays_paused_after_a_heartbeat_response():
    raw = replicating(max_inflight_messages=1, empty_repeated_probes=True)
    raw.propose(b"x")
    tell(raw, T.HEARTBEAT_RESP, 2, term=1)
    raw.propose(b"y")
    assert appends(raw) == []


def test_large_append_is_split_at_the_size_limit():
    size = 100 + ENTRY_OVERHEAD_BYTES
    raw = replicating(max_message_bytes=2 * size)
    raw.propose_many([b"x" * 100] * 5)
    (first,) = appends(raw)
    assert len(first.entries) == 2
    answer(raw, first, T.APP_RESP, index=3)
    assert [len(m.entries) for m in appends(raw) if m.entries] == [2, 1]


def test_reordered_messages_never_probe_below_match():
    raw = replicating()
    raw.propose_many([b"a", b"b"])
    take(raw)
    tell(raw, T.APP_RESP, 2, term=1, index=3)
    hear(raw, T.APP_RESP, 2, term=1, index=1, reject=True, reject_hint=0)
    progress = raw.raft.progress[2]
    assert (progress.match, progress.next) == (3, 4)
    assert appends(raw) == []


def test_reject_hint_does_not_advance_match():
    """CCF #5325: a hint marks where the logs might match. It doesn't confirm that they do."""
    raw = replicating()
    raw.propose_many([b"a", b"b"])
    take(raw)
    tell(raw, T.APP_RESP, 2, term=1, index=3, reject=True, reject_hint=3, log_term=1)
    assert raw.raft.progress[2].match == 1
    assert raw.commit_index == 1


def test_an_append_with_a_gap_is_ignored():
    raw = lone_node(term=1)
    for gap in ((Entry(1, 5),), (Entry(1, 1), Entry(1, 3))):
        hear(raw, T.APP, 2, term=1, entries=gap)
    assert raw.raft.log.last_index == 0
