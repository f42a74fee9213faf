"""Periodic leader tasks, such as expiry, renewal and garbage collection.

Replicated state never changes merely because time passes. Instead, the leader uses its clock to find what is
due and proposes commands, which all members apply identically. Each periodic task (a `LeaderTask`) has its
own asyncio task and interval. A failed run is retried at the next interval, so every run must be idempotent.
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


class LeaderTask(Protocol):
    """A task that runs periodically while this node is the leader."""

    @property
    def name(self) -> str: ...

    @property
    def interval_ms(self) -> int:
        """The time between runs."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Propose whatever is due at wall-clock time `now_ms`. Return True to run again immediately.

        `led_for_ms` is how long this node has been the leader. A new leader can use it to wait for clients
        whose keep-alives went to its predecessor. May raise `ProposalError`.
        """


class ConditionalLeaderTask:
    """Wraps a periodic leader task so that it runs only while a condition is true."""

    def __init__(self, task: LeaderTask, condition: Callable[[], bool]) -> None:
        self.name = task.name
        self._task = task
        self._condition = condition

    @property
    def interval_ms(self) -> int:
        return self._task.interval_ms

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        return self._condition() and await self._task.run(now_ms, led_for_ms)


class LeaderTaskRunner:
    """Runs the periodic leader tasks while this node is the leader."""

    def __init__(self, leading_term: Callable[[], int | None], clock: Clock) -> None:
        """`leading_term` returns the current Raft term if this node is the leader, and None otherwise."""
        self._leading_term = leading_term
        self._clock = clock
        self._tasks = Tasks()
        self._wakeups: list[tuple[LeaderTask, asyncio.Event]] = []
        self.stop = self._tasks.stop

    def start(self, tasks: Iterable[LeaderTask]) -> None:
        for task in tasks:
            self._tasks.start(self._run_periodically(task), task.name)

    def wake(self, only: LeaderTask | None = None) -> None:
        """Run one task now, or all of them, as is necessary when the clock has stepped."""
        for task, wakeup in self._wakeups:
            if only is None or task is only:
                wakeup.set()

    async def _run_periodically(self, task: LeaderTask) -> None:
        wakeup = asyncio.Event()
        self._wakeups.append((task, wakeup))
        term: int | None = None
        leader_since_ms = 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(task.interval_ms / 1000):
                    await wakeup.wait()
            wakeup.clear()
            if self._leading_term() != term:
                term = self._leading_term()
                leader_since_ms = self._clock.monotonic_ms()
            try:
                should_run = term is not None
                while should_run and self._leading_term() == term:
                    now_ms = self._clock.wall_ms()
                    led_for_ms = self._clock.monotonic_ms() - leader_since_ms
                    should_run = await task.run(now_ms, led_for_ms)
                    await asyncio.sleep(0)  # A batch that proposed nothing hasn't yielded to the event loop.
            except ProposalError as error:
                log.info("leader_task_postponed", duty=task.name, reason=str(error))
            except Exception:
                log.exception("leader_task_failed", duty=task.name)


class ZoneGarbageCollection:
    """A periodic leader task that garbage-collects unreferenced zone contents and abandoned zone imports."""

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
    """A periodic leader task that deletes expired pkarr packets.

    It deletes them in batches, so that other writes are not delayed.
    """

    name: Final = "packet expiry"

    def __init__(
        self, proposer: Proposer, packets: LmdbPackets, cutoff_ms: Cutoff, packets_ms: int, tombstones_ms: int
    ) -> None:
        """`packets_ms` and `tombstones_ms` are lifetimes, measured from the last publication.

        `cutoff_ms` is a function that converts a lifetime into a timestamp. Anything published before that
        timestamp has expired.
        """
        self._proposer = proposer
        self._packets = packets
        self._compute_cutoff_ms = cutoff_ms
        self._packet_lifetime_ms = packets_ms
        self._tombstone_lifetime_ms = tombstones_ms
        # Run as often as a packet can be renewed, which is several times per lifetime, within fixed limits.
        interval_ms = min(packets_ms, tombstones_ms) // limits.PKARR_RENEW_DIVISOR
        self.interval_ms = min(max(interval_ms, limits.PKARR_EXPIRE_MIN_MS), limits.PKARR_EXPIRE_MAX_MS)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        packet_cutoff_ms = self._compute_cutoff_ms(self._packet_lifetime_ms)
        tombstone_cutoff_ms = self._compute_cutoff_ms(self._tombstone_lifetime_ms)
        if not self._packets.has_expired(packet_cutoff_ms, tombstone_cutoff_ms):
            return False
        result = await self._proposer.propose(PacketsExpire(packet_cutoff_ms, tombstone_cutoff_ms))
        invariant(isinstance(result, ExpireResult), "unexpected result type for PacketsExpire")
        return isinstance(result, ExpireResult) and result.more
