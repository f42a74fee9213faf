"""Finds an intact member for a damaged one, and decides whose turn it is to be repaired. It performs no I/O.

A damaged member sends an `Inquiry` to all others, again and again. Each of them scans its own store, and from
then on replies with a `Testimony` for as long as it has found no damage. Such a member is a *witness*: it is
reachable now, and has passed a scan that began after the verdict. An earlier scan wouldn't do, because
whatever caused the verdict, such as a bug in the check, may have hit all members since.

Damaged members also see each other's inquiries, and take turns in the order of their node IDs. Two that can't
reach each other may be refilled at once. That is safe, because neither gives up its log.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

import msgspec

from aspen.base import limits


class Stage(IntEnum):
    SEARCHING = 0
    """The member has no witness, or is pausing after an attempt."""
    WAITING = 1
    REFILLING = 2


class Inquiry(msgspec.Struct, frozen=True, array_like=True, tag=1):
    verdict_id: bytes
    stage: Stage


class Testimony(msgspec.Struct, frozen=True, array_like=True, tag=2):
    verdict_id: bytes
    is_intact: bool
    applied_index: int


class OfferRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Asks a witness for a snapshot. Repeating it yields the same offer."""

    attempt_id: bytes
    oldest_index: int


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=4):
    attempt_id: bytes
    reference: bytes
    """An encoded `SnapshotReference`."""
    index: int
    term: int


class Recovered(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Ends a member's inquiries. If this is lost, they expire."""


Frame = Inquiry | Testimony | OfferRequest | Offer | Recovered


class _Inquirer(NamedTuple):
    inquiry: Inquiry
    first_heard_s: float
    last_heard_s: float


class Inquirers:
    """The other members that say that they are damaged."""

    def __init__(self) -> None:
        self._by_node: dict[int, _Inquirer] = {}

    def on_inquiry(self, node_id: int, inquiry: Inquiry, now_s: float) -> float:
        """Record an inquiry. Return the time after which a scan must have begun to count for it."""
        known = self._by_node.get(node_id)
        first_heard_s = now_s
        if known is not None and known.inquiry.verdict_id == inquiry.verdict_id:
            first_heard_s = known.first_heard_s
        self._by_node[node_id] = _Inquirer(inquiry, first_heard_s, now_s)
        return first_heard_s

    def forget(self, node_id: int) -> None:
        self._by_node.pop(node_id, None)

    def stages(self, now_s: float) -> dict[int, Stage]:
        return {
            node_id: inquirer.inquiry.stage
            for node_id, inquirer in self._by_node.items()
            if _is_recent(inquirer.last_heard_s, now_s)
        }

    def is_turn_of(self, own_id: int, now_s: float) -> bool:
        return not any(
            stage is Stage.REFILLING or (stage is Stage.WAITING and node_id < own_id)
            for node_id, stage in self.stages(now_s).items()
        )


class Witnesses:
    """The members that are known to be intact, for one verdict on this node."""

    def __init__(self, verdict_id: bytes) -> None:
        self.verdict_id = verdict_id
        self._heard_s: dict[int, float] = {}

    def on_testimony(self, node_id: int, testimony: Testimony, first_index: int, now_s: float) -> None:
        """Record a reply. `first_index` is that of the oldest entry in this node's log.

        A member that is further behind has no good copy yet, and this node couldn't bring it up to date.
        """
        if testimony.verdict_id != self.verdict_id:
            return
        if testimony.is_intact and testimony.applied_index + 1 >= first_index:
            self._heard_s[node_id] = now_s
        else:
            self._heard_s.pop(node_id, None)

    def current(self, now_s: float) -> list[int]:
        return sorted(node_id for node_id, heard_s in self._heard_s.items() if _is_recent(heard_s, now_s))


def _is_recent(heard_s: float, now_s: float) -> bool:
    return now_s - heard_s <= limits.NET_MEMBER_TIMEOUT_MS / 1000
