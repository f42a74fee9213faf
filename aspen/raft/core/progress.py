"""The leader's view of each follower's replication progress, flow control, and quorum calculations.

| state | meaning | the leader sends |
|---|---|---|
| PROBE | the last matching index is unknown | one append, then waits for the response |
| REPLICATE | the follower acknowledges appends | pipelined appends, up to the in-flight window |
| SNAPSHOT | the follower needs compacted entries | a snapshot, then nothing until it has arrived |

An unanswered probe is repeated after each heartbeat response (see `RaftConfig.empty_repeated_probes`).

A majority of n voters is n // 2 + 1. A joint configuration requires a majority of both sets of voters (§6).
An empty set of voters counts as agreeing to every decision. A simple configuration can therefore be treated
as a joint configuration whose second set is empty.

Raft paper §5.2 (votes), §5.3 (nextIndex, matchIndex, commitment), §6 (joint consensus); thesis §10.2.1
(pipelining).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from enum import Enum
from typing import Final

from aspen.errors import invariant

NO_LIMIT: Final = 2**64 - 1


class ReplicationState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Inflights:
    """The flow control window. It tracks the last index and the size of each unacknowledged append."""

    __slots__ = ("_bytes", "_sent", "max_bytes", "max_messages")

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self.max_messages = max_messages
        self.max_bytes = max_bytes
        self._sent: deque[tuple[int, int]] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def bytes(self) -> int:
        return self._bytes

    @property
    def full(self) -> bool:
        return len(self._sent) >= self.max_messages or self._bytes >= self.max_bytes

    def add(self, last_index: int, size: int) -> None:
        invariant(not self.full, "an append was sent although the window is full")
        self._sent.append((last_index, size))
        self._bytes += size

    def free_up_to(self, index: int) -> None:
        """Release the appends that end at or before `index`, which the follower has acknowledged."""
        sent = self._sent
        while sent and sent[0][0] <= index:
            self._bytes -= sent.popleft()[1]

    def clear(self) -> None:
        self._sent.clear()
        self._bytes = 0


class Progress:
    """The leader's view of one member's log. `match < next` always holds."""

    __slots__ = (
        "inflights",
        "is_learner",
        "match",
        "next",
        "pending_snapshot",
        "probe_sent",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(self, next_index: int, inflights: Inflights, *, is_learner: bool, match: int = 0) -> None:
        self.match = match
        """The highest index that the member has acknowledged. Within a term it never decreases, except for a
        learner that has lost its log."""
        self.next = next_index
        """The index of the next entry to send.

        In PROBE it is a guess that each rejection lowers. In REPLICATE it follows the last entry sent. In
        SNAPSHOT it is `pending_snapshot + 1`.
        """
        self.state = ReplicationState.PROBE
        self.pending_snapshot = 0
        """The index of the snapshot that was sent, or 0 outside the SNAPSHOT state."""
        self.sent_commit = 0
        """The highest commit index sent to the member. It is lowered if that message may have been lost."""
        self.recent_active = False
        """True if the member has responded since the leader last checked its quorum. Always true for the
        leader itself."""
        self.probe_sent = False
        """True if appends are paused until the next response, because a probe is outstanding (PROBE) or the
        window is full (REPLICATE). Heartbeats are still sent. Always false in SNAPSHOT."""
        self.inflights = inflights
        """The appends in flight. Empty outside the REPLICATE state."""
        self.is_learner = is_learner
        """True for a non-voting member."""

    def clone(self) -> Progress:
        """Return a copy for trying out a membership change. The copy shares `inflights`."""
        copy = Progress(self.next, self.inflights, is_learner=self.is_learner, match=self.match)
        copy.state = self.state
        copy.pending_snapshot = self.pending_snapshot
        copy.sent_commit = self.sent_commit
        copy.recent_active = self.recent_active
        copy.probe_sent = self.probe_sent
        return copy

    @property
    def paused(self) -> bool:
        return self.probe_sent or self.state is ReplicationState.SNAPSHOT

    # --- transitions --------------------------------------------------------------------------

    def _enter(self, state: ReplicationState) -> None:
        self.probe_sent = False
        self.pending_snapshot = 0
        self.state = state
        self.inflights.clear()

    def become_probe(self) -> None:
        """Enter PROBE, starting after `match` or after the snapshot that was just delivered."""
        matched = self.match
        if self.state is ReplicationState.SNAPSHOT:
            matched = max(matched, self.pending_snapshot)
        self._enter(ReplicationState.PROBE)
        self.next = matched + 1
        self.sent_commit = min(self.sent_commit, matched)

    def become_replicate(self) -> None:
        self._enter(ReplicationState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, snapshot_index: int) -> None:
        self._enter(ReplicationState.SNAPSHOT)
        self.pending_snapshot = snapshot_index
        self.next = snapshot_index + 1
        self.sent_commit = snapshot_index

    @property
    def committable(self) -> int:
        """The highest commit index that a heartbeat may carry to this member.

        A member commits on a heartbeat without a consistency check, so its log must be known to match up to
        that index. A learner outside REPLICATE may have lost its log (see `maybe_decrease`).
        """
        if self.is_learner and self.state is not ReplicationState.REPLICATE:
            return 0
        return self.match

    # --- sending ------------------------------------------------------------------------------

    def sent_entries(self, count: int, size: int) -> None:
        """Record that an append with `count` entries, `size` bytes in total, was sent."""
        if self.state is ReplicationState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            # As with a probe, a full window pauses appends until the next response.
            self.probe_sent = self.inflights.full
        elif count:
            invariant(
                self.state is ReplicationState.PROBE, "sent an append to a follower awaiting a snapshot"
            )
            self.probe_sent = True

    def can_bump_commit(self, commit: int) -> bool:
        """Return True if sending `commit` could advance the member's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    # --- responses ----------------------------------------------------------------------------

    def maybe_update(self, index: int) -> bool:
        """Record that the member acknowledged `index`. Return False if the acknowledgement is stale."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.probe_sent = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Handle the rejection of the append that follows index `rejected`.

        `hint` is the highest index at which the member's log may match the leader's.

        Return False if the rejection is stale, which can happen because messages are reordered. In REPLICATE,
        a rejection at or below `match` is stale. In PROBE, only the response to the latest probe counts.
        Normally, `next` never drops to `match` or below.

        The exception is a learner that rejects entries that it had acknowledged. It has lost its log, so
        replication starts over. That is safe because no commit depends on a learner. A voter must never lose
        acknowledged entries (§5.1), so a voter that has lost them is not repaired.
        """
        if self.state is ReplicationState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != rejected:
                return False
            if self.is_learner and rejected <= self.match:
                self.match = 0
            self.next = max(min(rejected, hint + 1), self.match + 1)
            self.probe_sent = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True


INFINITE_INDEX: Final = 2**64 - 1
"""The committed index of an empty set of voters."""


class VoteResult(Enum):
    PENDING = "pending"  # The outstanding votes will decide.
    LOST = "lost"
    WON = "won"


def committed_index(voters: Collection[int], acknowledged: Mapping[int, int]) -> int:
    """Return the highest index that a majority of `voters` has acknowledged. Missing voters count as 0."""
    count = len(voters)
    if not count:
        return INFINITE_INDEX
    get = acknowledged.get
    indexes = sorted([get(voter, 0) for voter in voters])
    # This voter and all later ones in the sorted list are a majority, and each has at least this index.
    return indexes[(count - 1) // 2]


def joint_committed_index(
    incoming: Collection[int], outgoing: Collection[int], acknowledged: Mapping[int, int]
) -> int:
    """Return the highest index that a majority of both sets of voters has acknowledged."""
    index = committed_index(incoming, acknowledged)
    return min(index, committed_index(outgoing, acknowledged)) if outgoing else index


def vote_result(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Return the result of an election among `voters`. Votes from other nodes are ignored."""
    if not voters:
        return VoteResult.WON
    granted = 0
    missing = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            missing += 1
        elif vote:
            granted += 1
    majority = len(voters) // 2 + 1
    if granted >= majority:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= majority else VoteResult.LOST


def joint_vote_result(
    incoming: Collection[int], outgoing: Collection[int], votes: Mapping[int, bool]
) -> VoteResult:
    """Return the result of a joint election. It is won if both sets win, and lost if either set loses."""
    first = vote_result(incoming, votes)
    second = vote_result(outgoing, votes)
    if first is second:
        return first
    if VoteResult.LOST in (first, second):
        return VoteResult.LOST
    return VoteResult.PENDING
