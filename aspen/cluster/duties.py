"""Periodic work of the leader: expiry, renewal, cleaning up.

The state never changes by a clock. The leader finds by its clock what is due, and proposes commands, which
all members apply alike. Each duty has its own task and interval. A failed one is tried again at its next
turn, so a duty must tolerate being done twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import ClassVar, Final, Protocol

import structlog

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.errors import ProposalError, invariant
from aspen.raft.core.ports import Clock
from aspen.state.packets.commands import ExpireResult, PacketsExpire
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Cutoff, Proposer
from aspen.state.zones.commands import ZoneCollect, ZoneResult
from aspen.state.zones.reader import LmdbZones

log = structlog.get_logger("aspen.services.housekeeping")


class Duty(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def interval_ms(self) -> int:
        """Time between two turns."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Propose what is due at wall-clock time `now_ms`. Returns whether more is due already.

        `led_for_ms` is how long this node has been the leader. A new leader can wait for clients whose
        keep-alives went to the previous one. May raise `ProposalError`.
        """


class ConditionalDuty:
    """A `Duty` that skips its turns while a condition doesn't hold."""

    def __init__(self, duty: Duty, condition: Callable[[], bool]) -> None:
        self.name = duty.name
        self._duty = duty
        self._condition = condition

    @property
    def interval_ms(self) -> int:
        return self._duty.interval_ms

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        return self._condition() and await self._duty.run(now_ms, led_for_ms)


class Housekeeper:
    """Runs the duties while this node is the leader."""

    def __init__(self, leading_term: Callable[[], int | None], clock: Clock) -> None:
        """`leading_term` returns the term in which this node leads, or None if it doesn't."""
        self._leading_term = leading_term
        self._clock = clock
        self._tasks = Tasks()
        self._wakeups: list[asyncio.Event] = []
        self.stop = self._tasks.stop

    def start(self, duties: Iterable[Duty]) -> None:
        for duty in duties:
            self._tasks.start(self._keep_doing(duty), duty.name)

    def wake(self) -> None:
        """Give every duty its next turn now, because the time has changed."""
        for wakeup in self._wakeups:
            wakeup.set()

    async def _keep_doing(self, duty: Duty) -> None:
        wakeup = asyncio.Event()
        self._wakeups.append(wakeup)
        term: int | None = None
        since_ms = 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(duty.interval_ms / 1000):
                    await wakeup.wait()
            wakeup.clear()
            if self._leading_term() != term:
                term, since_ms = self._leading_term(), self._clock.monotonic_ms()
            try:
                more = term is not None
                while more and self._leading_term() == term:
                    more = await duty.run(self._clock.wall_ms(), self._clock.monotonic_ms() - since_ms)
            except ProposalError as error:
                log.info("put off", duty=duty.name, reason=str(error))
            except Exception:
                log.exception("a duty failed", duty=duty.name)


class ZoneCollection:
    """A `Duty`: removes contents out of use, and imports without a chunk for too long."""

    name: Final = "zone collection"
    interval_ms: ClassVar[int] = limits.ZONE_COLLECT_MS

    def __init__(self, proposer: Proposer, zones: LmdbZones) -> None:
        self._proposer = proposer
        self._zones = zones

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        if not self._zones.has_garbage(now_ms - limits.ZONE_STAGE_MS):
            return False
        result = await self._proposer.propose(ZoneCollect())
        return isinstance(result, ZoneResult) and result.more


class PacketExpiry:
    """A `Duty`. One command removes a limited number, so that other writes aren't delayed."""

    name: Final = "packet expiry"

    def __init__(
        self, proposer: Proposer, packets: LmdbPackets, cutoff_ms: Cutoff, packets_ms: int, tombstones_ms: int
    ) -> None:
        """The lifetimes count from the last publication."""
        self._proposer = proposer
        self._packets = packets
        self._cutoff_ms = cutoff_ms
        self._packets_ms = packets_ms
        self._tombstones_ms = tombstones_ms
        part_ms = min(packets_ms, tombstones_ms) // limits.PKARR_RENEW_PART
        self.interval_ms = min(max(part_ms, limits.PKARR_EXPIRE_MIN_MS), limits.PKARR_EXPIRE_MAX_MS)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        before_ms = self._cutoff_ms(self._packets_ms), self._cutoff_ms(self._tombstones_ms)
        if not self._packets.due(*before_ms):
            return False
        result = await self._proposer.propose(PacketsExpire(*before_ms))
        invariant(isinstance(result, ExpireResult), "the result is that of another command")
        return isinstance(result, ExpireResult) and result.more
