"""Periodic leader tasks, such as expiry, renewal and garbage collection.

Replicated state never changes merely because time passes. Instead, the leader uses its clock to find what is
due and proposes commands, which all members apply identically. Each periodic task (a `LeaderTask`) has its
own asyncio task and interval. A failed run is retried, so every run must be idempotent.

A task whose runs keep failing, or whose run doesn't end, is overdue (see `aspen.base.backlog`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, ClassVar, Final, Protocol

import structlog

from aspen.base import limits
from aspen.base.backlog import Backlog, describe_error
from aspen.base.tasks import Tasks
from aspen.errors import LevelTooLow, ProposalError, invariant
from aspen.raft.core.ports import Clock
from aspen.state.packets.commands import ExpireResult, PacketsExpire
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Cutoff, Proposer
from aspen.state.zones.commands import ZoneCollect, ZoneResult
from aspen.state.zones.reader import LmdbZones

log = structlog.get_logger("aspen.services.housekeeping")

# At this interval, the leader checks for abandoned imports and old zone contents that can be deleted.
_ZONE_COLLECT_MS: Final = 1_000

# The minimum interval between the leader's checks for expired packets.
_PKARR_EXPIRE_MIN_MS: Final = 100


_RUN: Final = ""
"""The item that stands for a task as a whole."""


class LeaderTask(Protocol):
    """A task that runs periodically while this node is the leader.

    It may have two more attributes:

    - `backlogs`, if it looks after many items. It then runs early to retry those that have failed, and it is
      cancelled together with its attempts when leadership ends.
    - `has_long_runs`, if a run may need `WORK_LONG_STEP_MS` without finishing an attempt.
    """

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


def _backlogs_of(task: LeaderTask) -> Sequence[Backlog[Any]]:
    return getattr(task, "backlogs", ())


def _has_long_runs(task: LeaderTask) -> bool:
    return getattr(task, "has_long_runs", False)


class ConditionalLeaderTask:
    """Wraps a periodic leader task so that it runs only while a condition is true."""

    def __init__(self, task: LeaderTask, condition: Callable[[], bool]) -> None:
        self.name = task.name
        self.backlogs = _backlogs_of(task)
        self.has_long_runs = _has_long_runs(task)
        self._task = task
        self._condition = condition

    @property
    def interval_ms(self) -> int:
        return self._task.interval_ms

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        return self._condition() and await self._task.run(now_ms, led_for_ms)


class _Supervised:
    """A task, and how its runs have been going."""

    def __init__(self, task: LeaderTask, clock: Callable[[], int]) -> None:
        self.task = task
        self.wakeup = asyncio.Event()
        self.runs = Backlog[str](task.name, clock=clock)
        """Its only item, `_RUN`, is due from the start of a run until one succeeds."""
        self.running: asyncio.Task[Any] | None = None
        self.ended_ms: int | None = None
        """When the last run ended."""
        self._clock = clock
        self._extra_ms = limits.WORK_LONG_STEP_MS if _has_long_runs(task) else 0
        self._finished_attempts = 0
        self._failing_since_ms = 0
        self._recovers_at_ms = 0

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        self.runs.extend(_RUN, self._extra_ms)
        self.running = asyncio.current_task()
        try:
            has_more = await self.task.run(now_ms, led_for_ms)
        except ProposalError as error:
            log.info("leader_task_postponed", duty=self.task.name, reason=str(error))
            if isinstance(error, LevelTooLow):  # The task waits for the end of a rolling upgrade.
                self.runs.mark_done(_RUN)
            else:
                self._on_failure(error)
        except Exception as error:
            log.exception("leader_task_failed", duty=self.task.name)
            self._on_failure(error)
        else:
            if self._clock() >= self._recovers_at_ms or not self.runs.overdue():
                self.runs.mark_done(_RUN)
            return has_more
        finally:
            self.running = None
            self.ended_ms = self._clock()
        return False

    def _on_failure(self, error: Exception) -> None:
        """Record a failure. Those that follow each other closely count as one, despite successes in between.

        With slow disks, a proposal times out but is committed later, so the next run finds nothing to do.
        """
        self.runs.record_error(_RUN, describe_error(error))
        due = self.runs.due[_RUN]
        if self._clock() < self._recovers_at_ms:
            due.since_ms = self._failing_since_ms
        self._failing_since_ms = due.since_ms
        self._recovers_at_ms = self._clock() + limits.WORK_OVERDUE_MS

    def supervise(self) -> None:
        """Give a run that advances more time, and wake an idle task that has something to retry."""
        backlogs = _backlogs_of(self.task)
        finished_attempts = sum(backlog.finished_attempts for backlog in backlogs)
        if self.running is not None:
            if finished_attempts != self._finished_attempts:
                self.runs.extend(_RUN, self._extra_ms)
        elif self.ended_ms is not None:
            idle_ms = self._clock() - self.ended_ms
            if any(backlog.wants_retry(idle_ms) for backlog in (self.runs, *backlogs)):
                self.wakeup.set()
        self._finished_attempts = finished_attempts

    def forget_work(self) -> None:
        self._recovers_at_ms = 0
        for backlog in (self.runs, *_backlogs_of(self.task)):
            backlog.cancel_all()


class LeaderTaskRunner:
    """Runs the periodic leader tasks while this node is the leader."""

    def __init__(self, leading_term: Callable[[], int | None], clock: Clock) -> None:
        """`leading_term` returns the current Raft term if this node is the leader, and None otherwise."""
        self._leading_term = leading_term
        self._clock = clock
        self._tasks = Tasks()
        self._supervised: list[_Supervised] = []
        self._term: int | None = None

    def start(self, tasks: Iterable[LeaderTask]) -> None:
        for task in tasks:
            supervised = _Supervised(task, self._clock.monotonic_ms)
            self._supervised.append(supervised)
            self._tasks.start(self._run_periodically(supervised), task.name)
        self._tasks.start(self._supervise(), "supervision of leader tasks")

    async def stop(self) -> None:
        backlogs = [backlog for each in self._supervised for backlog in _backlogs_of(each.task)]
        self._supervised = []
        await self._tasks.stop()
        for backlog in backlogs:
            await backlog.reset()

    def wake(self, only: LeaderTask | None = None) -> None:
        """Run one task now, or all of them, as is necessary when the clock has stepped."""
        for supervised in self._supervised:
            if only is None or supervised.task is only:
                supervised.wakeup.set()

    def backlogs(self) -> list[Backlog[str]]:
        """Return the backlogs that say which tasks are overdue as a whole."""
        return [] if self._term is None else [supervised.runs for supervised in self._supervised]

    def follow_leadership(self) -> None:
        """Stop the work of a term that has ended. Call this whenever leadership may have changed."""
        term = self._leading_term()
        if term == self._term:
            return
        self._term = term
        for supervised in self._supervised:
            supervised.forget_work()
            if not _backlogs_of(supervised.task):
                continue
            if supervised.running is not None:  # It would start further attempts.
                supervised.running.cancel()
                supervised.running = None
                self._tasks.start(self._run_periodically(supervised), supervised.task.name)
            if supervised.ended_ms is not None:  # Don't take a long interval to find the work again.
                supervised.wakeup.set()

    async def _supervise(self) -> None:
        while True:
            await asyncio.sleep(limits.WORK_RETRY_MS / 1_000)
            self.follow_leadership()
            if self._term is not None:
                for supervised in self._supervised:
                    supervised.supervise()

    async def _run_periodically(self, supervised: _Supervised) -> None:
        term: int | None = None
        leader_since_ms = 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(supervised.task.interval_ms / 1000):
                    await supervised.wakeup.wait()
            self.follow_leadership()
            supervised.wakeup.clear()
            if self._term != term:
                term = self._term
                leader_since_ms = self._clock.monotonic_ms()
            should_run = term is not None
            while should_run and self._leading_term() == term:
                led_for_ms = self._clock.monotonic_ms() - leader_since_ms
                should_run = await supervised.run(self._clock.wall_ms(), led_for_ms)
                await asyncio.sleep(0)  # A batch that proposed nothing hasn't yielded to the event loop.


class ZoneGarbageCollection:
    """A periodic leader task that garbage-collects unreferenced zone contents and abandoned zone imports."""

    name: Final = "zone collection"
    interval_ms: ClassVar[int] = _ZONE_COLLECT_MS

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
        self,
        proposer: Proposer,
        packets: LmdbPackets,
        cutoff_ms: Cutoff,
        lifetimes_ms: Callable[[], tuple[int, int]],
    ) -> None:
        """`lifetimes_ms` returns the lifetimes of packets and of tombstones, from the last publication.

        `cutoff_ms` is a function that converts a lifetime into a timestamp. Anything published before that
        timestamp has expired.
        """
        self._proposer = proposer
        self._packets = packets
        self._compute_cutoff_ms = cutoff_ms
        self._lifetimes_ms = lifetimes_ms
        self._set_interval(min(lifetimes_ms()))

    def _set_interval(self, lifetime_ms: int) -> None:
        # Run as often as a packet can be renewed, which is several times per lifetime, within fixed limits.
        interval_ms = lifetime_ms // limits.PKARR_RENEW_DIVISOR
        self.interval_ms = min(max(interval_ms, _PKARR_EXPIRE_MIN_MS), limits.PKARR_EXPIRE_MAX_MS)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        packets_ms, tombstones_ms = self._lifetimes_ms()
        self._set_interval(min(packets_ms, tombstones_ms))
        packet_cutoff_ms = self._compute_cutoff_ms(packets_ms)
        # If a tombstone went sooner than a packet, an old copy of the deleted one could be published again.
        tombstone_cutoff_ms = self._compute_cutoff_ms(max(tombstones_ms, packets_ms))
        if not self._packets.has_expired(packet_cutoff_ms, tombstone_cutoff_ms):
            return False
        result = await self._proposer.propose(PacketsExpire(packet_cutoff_ms, tombstone_cutoff_ms))
        invariant(isinstance(result, ExpireResult), "unexpected result type for PacketsExpire")
        return isinstance(result, ExpireResult) and result.more
