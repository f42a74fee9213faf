"""Decides whether this node is behind a working majority. The module performs no I/O.

Raft doesn't tell a member how far it lags: heartbeats never carry a commit index beyond the member's own log,
and a member that is cut off from the leader gets none. So the members ask each other for a `Report`. A node
is *behind* while it has fresh evidence of both of these facts:

1. **A majority works.** Only the leader sees this for itself. Reports pass on how long ago it last did, and
   each hop adds its round trip to that age. Members therefore can't keep old news alive among themselves.
2. **A *witness* has been ahead for too long.** That is a member that had applied an entry `LAG_ALLOWED_MS`
   ago which this node still lacks. The allowance grows with the duration of the witness's own writes, because
   members drift apart by a few writes when all disks are slow.

Nodes compare applied indexes, not commit indexes. For withholding addresses, only the witnesses that answer
all DNS queries count. The name server that has applied the most has no such witness, so it never withholds.

All times are on this node's monotonic clock.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from aspen.base import limits

# A node remembers when each member reported its latest applied indexes, up to this many.
_LAG_MILESTONES: Final = 300

# A member's report, and the news that a majority works, count for this long.
LAG_EVIDENCE_MS: Final = 5_000

# A node is behind if it lacks an entry that another member has had for `LAG_ALLOWED_MS`, plus the time that
# this many writes take on that member.
_LAG_ALLOWED_WRITES: Final = 4


class LagCause(StrEnum):
    """Why a node is behind. This is for operators, and plays no part in the decision."""

    DISK_FULL = "disk_full"
    DISK_STALLED = "disk_stalled"
    LEADER_UNREACHABLE = "leader_unreachable"
    CATCHING_UP = "catching_up"


class Report(NamedTuple):
    """What a member says about itself and the cluster."""

    applied_index: int
    majority_age_ms: int
    """How long ago a majority was known to work. From `LAG_EVIDENCE_MS` on, this is no evidence."""
    slowest_write_ms: int
    """The duration of the member's slowest recent write to disk."""
    answers_dns: bool


class _Milestone(NamedTuple):
    applied_index: int
    reported_at_ms: int


@dataclass(slots=True)
class _Witness:
    asked_at_ms: int = 0
    allowed_lag_ms: int = 0
    answers_dns: bool = False
    milestones: deque[_Milestone] = field(default_factory=lambda: deque(maxlen=_LAG_MILESTONES))
    """The indexes that it has reported and this node has yet to apply, oldest first."""


class LagDetector:
    def __init__(self) -> None:
        self._majority_at_ms: int | None = None
        self._witnesses: dict[int, _Witness] = {}

    def majority_age_ms(self, now_ms: int) -> int:
        """Return how long ago a majority was known to work, or `LAG_EVIDENCE_MS` if that is less."""
        if self._majority_at_ms is None:
            return LAG_EVIDENCE_MS
        return min(now_ms - self._majority_at_ms, LAG_EVIDENCE_MS)

    def on_majority(self, worked_at_ms: int, now_ms: int) -> None:
        """Record that a majority worked at some time."""
        self._expire(now_ms)
        if self._majority_at_ms is None or worked_at_ms > self._majority_at_ms:
            self._majority_at_ms = worked_at_ms

    def on_report(self, node_id: int, report: Report, asked_at_ms: int, now_ms: int) -> None:
        """Record a member's report. It counts as being as old as the request, however late it arrives."""
        self.on_majority(asked_at_ms - report.majority_age_ms, now_ms)
        witness = self._witnesses.setdefault(node_id, _Witness())
        witness.asked_at_ms = asked_at_ms
        witness.answers_dns = report.answers_dns
        witness.allowed_lag_ms = limits.LAG_ALLOWED_MS + _LAG_ALLOWED_WRITES * report.slowest_write_ms
        milestones = witness.milestones
        while milestones and milestones[-1].applied_index > report.applied_index:
            milestones.pop()  # The member has restarted, and is applying these entries again.
        if not milestones or milestones[-1].applied_index < report.applied_index:
            milestones.append(_Milestone(report.applied_index, now_ms))

    def lacks_witness(self, now_ms: int) -> bool:
        """Return True if no witness that answers DNS queries has replied to the previous poll."""
        since_ms = now_ms - 2 * limits.LAG_POLL_MS
        return all(each.asked_at_ms < since_ms for each in self._witnesses.values() if each.answers_dns)

    def is_behind(self, applied_index: int, now_ms: int, *, any_witness: bool = False) -> bool:
        """Return True if this node, which has applied `applied_index`, is behind a working majority.

        With `any_witness`, members that don't answer DNS queries count too.
        """
        self._expire(now_ms)
        for witness in self._witnesses.values():
            milestones = witness.milestones
            while milestones and milestones[0].applied_index <= applied_index:
                milestones.popleft()
            is_ahead = milestones and now_ms - milestones[0].reported_at_ms >= witness.allowed_lag_ms
            if is_ahead and (any_witness or witness.answers_dns):
                return True
        return False

    def _expire(self, now_ms: int) -> None:
        if self.majority_age_ms(now_ms) >= LAG_EVIDENCE_MS:
            # Nobody can catch up without a leader, so the allowance starts again when there is one.
            self._witnesses.clear()
        for node_id, witness in list(self._witnesses.items()):
            if now_ms - witness.asked_at_ms >= LAG_EVIDENCE_MS:
                del self._witnesses[node_id]
