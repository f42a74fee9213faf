"""Decides whether this node is *current*, which means that it keeps up with its cluster. It performs no I/O.

A node can go on answering requests long after it has stopped advancing. Everything that must not trust such a
node gets its answer from `assess`: readiness, the failure tolerance, watches, long polls and backups. DNS and
pkarr reads don't, because they are meant to work without a quorum.

Noticing a stall takes a few seconds, so that an election isn't mistaken for one. The way back needs proof:
after a start or a stall, the node is current only once it has applied an index that a leader has confirmed.
Its own commit index proves nothing, because that never exceeds its own log.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from aspen.base import limits

# A node isn't current after `CONTACT_LOST_MS` without contact with a leader, or `CONTACT_LOST_ELECTIONS` of
# its longest election timeouts if that is longer. This leaves time for an election with one split vote.
CONTACT_LOST_MS: Final = 6_500
CONTACT_LOST_ELECTIONS: Final = 2


class Currency(StrEnum):
    """Members send each other these values, so they must not change."""

    CURRENT = "current"
    BEHIND = "behind"
    NO_CONTACT = "no_contact"
    DISK_FAULT = "disk_fault"
    REMOVED = "removed"

    def describe(self, subject: str = "this node") -> str:
        return f"{subject} {_PREDICATES[self]}"


_PREDICATES: Final = {
    Currency.CURRENT: "is current",
    Currency.BEHIND: "has not caught up with the cluster",
    Currency.NO_CONTACT: "has no contact with a leader",
    Currency.DISK_FAULT: "can't write to its disk",
    Currency.REMOVED: "was removed from the cluster",
}


class Observations(NamedTuple):
    """What a node knows about itself."""

    is_removed: bool
    has_disk_fault: bool
    silence_ms: int | None
    """The time without contact with a leader or, on the leader, with a majority. None before any contact."""
    election_timeout_ms: int
    is_lagging: bool
    """Whether it is fetching a snapshot, or `aspen.cluster.lag` finds it behind a working majority."""
    backlog_ms: int
    """How long it has had over `RAFT_READY_LAG_ENTRIES` to apply. A burst of writes does that briefly."""
    is_confirmed: bool
    """Whether it has passed a read barrier since it last wasn't current."""


def assess(node: Observations) -> Currency:
    """Return whether a node is current. Of several reasons why it isn't, the result is the root cause."""
    if node.is_removed:
        return Currency.REMOVED
    if node.has_disk_fault:
        return Currency.DISK_FAULT
    allowed_ms = max(CONTACT_LOST_MS, CONTACT_LOST_ELECTIONS * node.election_timeout_ms)
    if node.silence_ms is None or node.silence_ms > allowed_ms:
        return Currency.NO_CONTACT
    if node.is_lagging or node.backlog_ms > limits.LAG_ALLOWED_MS or not node.is_confirmed:
        return Currency.BEHIND
    return Currency.CURRENT
