"""What a leader knows of each follower's log, how much it may send, and what a quorum has agreed on.

| state | meaning | the leader sends |
|---|---|---|
| PROBE | unknown where the logs match | one append, then waits for the answer |
| REPLICATE | the follower acknowledges appends | appends without waiting, as many as the window allows |
| SNAPSHOT | the log no longer has what it needs | a snapshot, then nothing until that arrives |

A majority of n voters is n // 2 + 1 of them. In a joint configuration, majorities of both sets must agree
(§6). An empty set agrees with everything, so a configuration that isn't joint is one whose second set is
empty.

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
    """The window: the last index and the bytes of each append that was sent and isn't acknowledged."""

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
        """The follower has acknowledged `index`: appends that end there or before have arrived."""
        sent = self._sent
        while sent and sent[0][0] <= index:
            self._bytes -= sent.popleft()[1]

    def clear(self) -> None:
        self._sent.clear()
        self._bytes = 0


class Progress:
    """One member's log as the leader knows it. `match < next` always holds."""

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
        """The highest index that the member has acknowledged. Never falls in a term, but for a learner that
        has lost its log."""
        self.next = next_index
        """The index of the next entry to send. PROBE: the leader's guess, lowered by each refusal. REPLICATE:
        after the last entry sent. SNAPSHOT: `pending_snapshot + 1`."""
        self.state = ReplicationState.PROBE
        self.pending_snapshot = 0
        """SNAPSHOT: the index of the snapshot that was sent. Otherwise 0."""
        self.sent_commit = 0
        """The highest commit index that the member was sent, in a message that can't have been lost as far as
        the leader knows."""
        self.recent_active = False
        """Whether the member has answered since the last CheckQuorum. Always true of the leader itself."""
        self.probe_sent = False
        """PROBE: an append was sent and isn't answered. REPLICATE: the window is full. In both cases only
        heartbeats are sent; an answer resets it. SNAPSHOT: false."""
        self.inflights = inflights
        """Empty unless in REPLICATE."""
        self.is_learner = is_learner
        """Whether the member has no vote."""

    def clone(self) -> Progress:
        """A copy on which a membership change is tried out. The window is shared."""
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
        """Continue after `match`, or after the snapshot that has arrived."""
        known = self.match
        if self.state is ReplicationState.SNAPSHOT:
            known = max(known, self.pending_snapshot)
        self._enter(ReplicationState.PROBE)
        self.next = known + 1
        self.sent_commit = min(self.sent_commit, known)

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
        """The highest commit index that a heartbeat may tell the member, which commits without a check: as
        far as its log is known to match. A learner outside REPLICATE may have lost its log
        (`maybe_decrease`)."""
        if self.is_learner and self.state is not ReplicationState.REPLICATE:
            return 0
        return self.match

    # --- sending ------------------------------------------------------------------------------

    def sent_entries(self, count: int, size: int) -> None:
        """An append with `count` entries of `size` bytes was sent."""
        if self.state is ReplicationState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            # A full window is like a probe: the next append waits for an answer.
            self.probe_sent = self.inflights.full
        elif count:
            invariant(
                self.state is ReplicationState.PROBE, "sent an append to a follower awaiting a snapshot"
            )
            self.probe_sent = True

    def can_bump_commit(self, commit: int) -> bool:
        """Whether a message with `commit` could raise the member's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    # --- answers ------------------------------------------------------------------------------

    def maybe_update(self, index: int) -> bool:
        """The member acknowledged `index`. False if that was known."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.probe_sent = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """The member refused an append after `rejected`, and its log may match up to `hint`. False if the
        refusal is an old one.

        Messages may arrive in another order, so `next` never falls to `match` or below, and in PROBE only the
        answer to the last probe counts. The exception is a learner that refuses what it had acknowledged: it
        has lost its log, and is sent everything again. That is safe, because no commit depended on a learner.
        A voter's acknowledged entries must survive (§5.1), so a voter that lost them gets nothing.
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
    PENDING = "pending"  # the missing votes decide
    LOST = "lost"
    WON = "won"


def committed_index(voters: Collection[int], acknowledged: Mapping[int, int]) -> int:
    """The highest index that a majority of `voters` has acknowledged. Missing voters count as 0."""
    count = len(voters)
    if not count:
        return INFINITE_INDEX
    get = acknowledged.get
    indexes = sorted([get(voter, 0) for voter in voters])
    # In ascending order, the voters from this position on are a majority and have at least that index.
    return indexes[(count - 1) // 2]


def joint_committed_index(
    incoming: Collection[int], outgoing: Collection[int], acknowledged: Mapping[int, int]
) -> int:
    """The highest index that both majorities have acknowledged."""
    index = committed_index(incoming, acknowledged)
    return min(index, committed_index(outgoing, acknowledged)) if outgoing else index


def vote_result(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """The result of an election by `voters`. Votes of other nodes don't count."""
    if not voters:
        return VoteResult.WON
    granted = missing = 0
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
    """Won if both sets have granted it, lost as soon as one of them can't."""
    first = vote_result(incoming, votes)
    second = vote_result(outgoing, votes)
    if first is second:
        return first
    if VoteResult.LOST in (first, second):
        return VoteResult.LOST
    return VoteResult.PENDING
