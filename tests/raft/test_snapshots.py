"""Snapshots in the core (§7): when they are sent, what they replace, and how sending can fail."""

import pytest

from aspen.raft.core.messages import ConfState, Message, MessageType, Snapshot, SnapshotMetadata
from aspen.raft.core.progress import ReplicationState as State
from aspen.raft.core.rawnode import RawNode
from tests.support.raft.raft_cluster import (
    entries,
    hear,
    lone_leader,
    lone_node,
    report,
    snapshot,
    storage,
    take,
    tell,
)

T = MessageType


def snap(raw: RawNode, item: Snapshot) -> list[Message]:
    return tell(raw, T.SNAP, 2, term=5, snapshot=item)


def compacted_leader(**settings: object) -> RawNode:
    """Return a leader whose log starts after index 3 and that is sending a snapshot to an empty follower."""
    raw = lone_leader(log=entries(1, 1, 1), compacted=3, **settings)
    tell(raw, T.HEARTBEAT_RESP, 2)
    tell(raw, T.APP_RESP, 2, index=raw.raft.progress[2].next - 1, reject=True)
    return raw


# --- receiving --------------------------------------------------------------------------------


def test_a_snapshot_leaves_no_conflicting_log_behind():
    """hashicorp/raft #697: a conflicting log is discarded even if it extends beyond the snapshot."""
    raw = lone_node(log=entries(1, 1, 2, 2, 2, 2), commit=2)
    snap(raw, snapshot(4, 3))
    assert (raw.raft.log.last_index, storage(raw).last_index()) == (4, 4)
    tell(raw, T.APP, 2, term=5, index=4, log_term=3, entries=tuple(entries(5, start=5)), commit=5)
    assert storage(raw).term(5) == 5


def test_a_snapshot_keeps_no_stale_member():
    """openraft #1808: the snapshot's membership replaces the old membership completely."""
    raw = lone_node(voters=(1, 2, 3, 4), term=1)
    snap(raw, snapshot(11, 4, (1, 5)))
    assert set(raw.raft.progress) == {1, 5}


@pytest.mark.parametrize(
    ("members", "promotable"),
    [
        (ConfState((2, 3), (), (1, 2, 3)), True),
        (ConfState((2, 3), (), (1, 2, 3), (1,)), True),
        (ConfState((2, 3), (1,), (2, 3, 4)), False),
    ],
    ids=["being removed", "being demoted", "a learner"],
)
def test_any_member_of_a_joint_configuration_accepts_a_snapshot(members, promotable):
    """§6: until a joint configuration is left, one of the outgoing voters is a member like any other."""
    raw = lone_node(term=1)
    snap(raw, Snapshot(b"", SnapshotMetadata(members, 11, 4)))
    assert raw.raft.configuration.conf_state() == members
    assert raw.raft.promotable is promotable


def test_snapshot_that_matches_the_log_only_advances_commit():
    """§7: "If existing log entry has same index and term as snapshot's last included entry, retain log
    entries following it"."""
    raw = lone_node(log=entries(1, 1, 1), commit=1)
    (response,) = snap(raw, snapshot(2, 1))
    assert (raw.commit_index, response.index, raw.raft.log.last_index) == (2, 2, 3)


def test_a_node_does_not_campaign_while_its_snapshot_is_being_written():
    raw = lone_node(term=1)
    hear(raw, T.SNAP, 2, term=5, snapshot=snapshot(11, 4))
    assert not raw.raft.promotable
    take(raw)
    assert raw.raft.promotable


def test_a_snapshot_written_in_an_earlier_term_still_counts():
    """With asynchronous writes, an earlier term's entries may have been overwritten, but never a snapshot."""
    raw = lone_node(term=1, async_storage_writes=True)
    hear(raw, T.SNAP, 2, term=5, snapshot=snapshot(11, 4))
    work = raw.ready().messages[0]
    hear(raw, T.HEARTBEAT, 3, term=6)
    storage(raw).apply_snapshot(snapshot(11, 4))
    report(raw, work)
    assert raw.raft.log.unstable.snapshot is None
    assert raw.raft.log.applied == 11


# --- sending ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("failed", "next_index"), [(False, 4), (True, 1)])
def test_probing_resumes_after_snapshot_report_and_response(failed, next_index):
    raw = compacted_leader()
    raw.report_snapshot(2, failed)
    progress = raw.raft.progress[2]
    assert (progress.state, progress.next, progress.paused) == (State.PROBE, next_index, True)
    hear(raw, T.HEARTBEAT_RESP, 2)
    assert [m.type for m in take(raw)] == [T.SNAP if failed else T.APP]


def test_repeated_probe_becomes_a_snapshot_if_its_entry_was_compacted():
    raw = compacted_leader(empty_repeated_probes=True)
    raw.report_snapshot(2, failed=True)
    hear(raw, T.HEARTBEAT_RESP, 2)
    assert [m.type for m in take(raw)] == [T.SNAP]
    assert not raw.raft.progress[2].probe_sent


@pytest.mark.parametrize(("index", "state"), [(4, State.REPLICATE), (3, State.SNAPSHOT)])
def test_append_response_ends_snapshot_state_if_log_suffices(index, state):
    """It doesn't matter which snapshot the follower installed. The log now starts after index 4."""
    raw = compacted_leader()
    tell(raw, T.APP_RESP, 3, index=4)
    storage(raw).compact(4)
    hear(raw, T.APP_RESP, 2, index=index)
    assert raw.raft.progress[2].state is state
