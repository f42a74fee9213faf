"""Log replication and commitment on the leader.

Appends are pipelined, limited by the in-flight window (see `progress`) and the maximum message size. A
follower that needs compacted entries is sent a snapshot. An entry of the leader's own term is committed once
a quorum has it on disk. The leader is counted like any other member: it sends itself an acknowledgement when
the entry is on its own disk.

Raft paper §5.3, §5.4.2 (figure 8); thesis §10.2.1 (writing to the leader's disk in parallel).
"""

from __future__ import annotations

from collections.abc import Sequence

from aspen.errors import invariant
from aspen.raft.core.log import LogCompacted, LogUnavailable
from aspen.raft.core.messages import Entry, Message, MessageType
from aspen.raft.core.progress import Progress, ReplicationState, joint_committed_index
from aspen.raft.core.state import RaftState

_Batch = tuple[int, tuple[Entry, ...], int]
"""The term of the preceding entry, the entries, and the total size of their data."""

_Prepared = dict[int, _Batch]
"""A cache of batches by their first index, so that followers that need the same entries share one batch."""


def data_bytes(entries: Sequence[Entry]) -> int:
    """Return the total size of the entries' data, for the limits on uncommitted and in-flight bytes.

    There is no per-entry overhead, so those limits never reject the empty entries that start a term or leave
    a joint configuration.
    """
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size


def append_entries(raft: RaftState, proposed: Sequence[Entry]) -> bool:
    """Append to the leader's log. Return False if that would exceed the limit on uncommitted data."""
    size = data_bytes(proposed)
    pending = raft.uncommitted_bytes
    # If nothing is uncommitted, accept a proposal of any size. Otherwise a large one could never succeed.
    if pending and size and pending + size > raft.config.max_uncommitted_bytes:
        return False
    raft.uncommitted_bytes = pending + size
    term = raft.term
    first_index = raft.log.last_index + 1
    entries = [
        Entry(term, index, entry.kind, entry.data) for index, entry in enumerate(proposed, first_index)
    ]
    # The leader's acknowledgement to itself is delivered once the entries are on its disk.
    raft.reply(MessageType.APP_RESP, raft.node_id, index=raft.log.append(entries))
    return True


def reduce_uncommitted(raft: RaftState, applied: Sequence[Entry]) -> None:
    """Subtract applied entries from the uncommitted size.

    The result is clamped at 0, because entries of earlier terms were never counted.
    """
    raft.uncommitted_bytes = max(0, raft.uncommitted_bytes - data_bytes(applied))


def maybe_commit(raft: RaftState) -> bool:
    """Commit the highest index that a quorum has acknowledged, if that entry is of this term (§5.4.2)."""
    configuration = raft.configuration
    acknowledged = {node_id: member.match for node_id, member in raft.progress.items()}
    index = joint_committed_index(configuration.voters, configuration.voters_outgoing, acknowledged)
    return raft.log.maybe_commit(index, raft.term)


def broadcast_append(raft: RaftState) -> None:
    """Send each follower its missing entries, or at least the commit index."""
    prepared: _Prepared = {}
    for node_id, progress in raft.progress.items():
        if node_id != raft.node_id:
            _maybe_send_append(raft, node_id, progress, prepared, send_if_empty=True)


def send_append(raft: RaftState, to: int) -> None:
    """Send a follower its missing entries, or at least the commit index, unless replication is paused."""
    _maybe_send_append(raft, to, raft.progress[to], prepared={}, send_if_empty=True)


def maybe_send_entries(raft: RaftState, to: int) -> bool:
    """Send a follower one append. Return False if there are no entries to send or replication is paused."""
    return _maybe_send_append(raft, to, raft.progress[to], prepared={}, send_if_empty=False)


def repeat_probe(raft: RaftState, to: int) -> None:
    """Repeat an unanswered probe without its entries, which may still be crossing a slow link."""
    progress = raft.progress[to]
    _maybe_send_append(raft, to, progress, prepared={}, send_if_empty=True, omit_entries=True)
    progress.probe_sent = progress.state is ReplicationState.PROBE  # A snapshot may have been sent instead.


def _maybe_send_append(
    raft: RaftState,
    to: int,
    progress: Progress,
    prepared: _Prepared,
    *,
    send_if_empty: bool,
    omit_entries: bool = False,
) -> bool:
    if progress.paused:
        return False
    if omit_entries or progress.inflights.full:
        # Send only an empty append. Its response resumes replication even if all appends in flight were lost.
        if not send_if_empty:
            return False
        try:
            previous_term = raft.log.term(progress.next - 1)
            entries: tuple[Entry, ...] = ()
            size = 0
        except LogCompacted, LogUnavailable:
            return _maybe_send_snapshot(raft, to, progress)
    else:
        if progress.next not in prepared:
            try:
                prepared[progress.next] = _prepare(raft, progress.next)
            except LogCompacted, LogUnavailable:
                return _maybe_send_snapshot(raft, to, progress)
        previous_term, entries, size = prepared[progress.next]
        if not entries and not send_if_empty:
            return False
    committed = raft.log.committed
    raft.emit(
        Message(
            MessageType.APP,
            to=to,
            sender=raft.node_id,
            term=raft.term,
            log_term=previous_term,
            index=progress.next - 1,
            entries=entries,
            commit=committed,
        )
    )
    progress.sent_entries(len(entries), size)
    progress.sent_commit = committed
    return True


def _prepare(raft: RaftState, index: int) -> _Batch:
    """Build the batch for a follower whose next entry is `index`. Raises `LogCompacted`."""
    previous_term = raft.log.term(index - 1)
    entries = tuple(raft.log.entries_from(index, raft.config.max_message_bytes))
    return previous_term, entries, data_bytes(entries)


def _maybe_send_snapshot(raft: RaftState, to: int, progress: Progress) -> bool:
    """Send a snapshot to a follower that needs compacted entries, and return True if it was sent.

    Snapshots are large, so none is sent to a follower that is inactive or has a disk fault.
    """
    if not progress.recent_active or to in raft.disk_faults:
        return False
    try:
        snapshot = raft.log.snapshot()
    except LogUnavailable:
        return False
    invariant(snapshot.metadata.index > 0, "storage offered an empty snapshot")
    progress.become_snapshot(snapshot.metadata.index)
    raft.emit(Message(MessageType.SNAP, to=to, sender=raft.node_id, term=raft.term, snapshot=snapshot))
    return True


def broadcast_heartbeat(raft: RaftState) -> None:
    """Start a round of heartbeats. The responses confirm pending reads and renew the lease."""
    context = raft.reads.begin_round(raft.node_id, raft.ticks)
    committed = raft.log.committed
    for node_id, progress in raft.progress.items():
        if node_id == raft.node_id:
            continue
        commit = min(progress.committable, committed)
        raft.emit(
            Message(
                MessageType.HEARTBEAT,
                to=node_id,
                sender=raft.node_id,
                term=raft.term,
                commit=commit,
                context=context,
            )
        )
        progress.sent_commit = commit
