"""Keeps one item's trouble from affecting the others, and from going unnoticed.

A background task looks after many *items*, such as zones or services. It does two separate things:

1. It compares each item with what it should be, and calls `mark_due` or `mark_done`.
2. It passes the items that need work to `work_off`. An error is recorded for its item, which is retried after
   a backoff. An item that takes long goes on in the background.

An item that stays due for `WORK_OVERDUE_MS` is *overdue*, and health reports it. Only the comparison ends
that, never an attempt that seemed to succeed. So it doesn't matter why the work isn't done: an error merely
provides the reason.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Generic, TypeVar

import structlog

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.errors import AspenError, InvariantViolation

log = structlog.get_logger("aspen.services.housekeeping")

_Item = TypeVar("_Item", bound=Hashable)


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


@dataclass(slots=True)
class Due:
    """An item that isn't as it should be. The times are monotonic."""

    since_ms: int
    error: str = ""
    """Why the last attempt failed, or empty if none has."""
    backoff_ms: int = 0
    retry_at_ms: int = 0


class Backlog(Generic[_Item]):
    def __init__(
        self, task: str, describe: Callable[[_Item], str] = str, clock: Callable[[], int] = monotonic_ms
    ) -> None:
        self.task = task
        self.describe = describe
        self.clock = clock
        self.due: dict[_Item, Due] = {}
        self._running: set[_Item] = set()
        self._tasks = Tasks()
        self._has_finished_one = asyncio.Event()

    # --- what is due --------------------------------------------------------------------------

    def mark_due(self, item: _Item) -> Due:
        """Note that an item needs work. If it was due already, it keeps its age."""
        if item not in self.due:
            self.due[item] = Due(self.clock())
        return self.due[item]

    def mark_done(self, item: _Item) -> None:
        self.due.pop(item, None)

    def keep_only(self, items: Container[_Item]) -> None:
        """Mark all other items as done."""
        self.due = {item: due for item, due in self.due.items() if item in items}

    def overdue(self) -> dict[_Item, Due]:
        """Return the overdue items, oldest first."""
        latest_ms = self.clock() - limits.WORK_OVERDUE_MS
        return {item: due for item, due in self.due.items() if due.since_ms <= latest_ms}

    # --- attempts -----------------------------------------------------------------------------

    def may_attempt(self, item: _Item) -> bool:
        """Return False while an attempt is running, and during the backoff after one has failed."""
        due = self.due.get(item)
        return item not in self._running and (due is None or due.retry_at_ms <= self.clock())

    def record_error(self, item: _Item, error: str) -> None:
        due = self.mark_due(item)
        due.error = error[: limits.WORK_REASON_CHARS]
        due.backoff_ms = min(max(2 * due.backoff_ms, limits.WORK_RETRY_MS), limits.WORK_RETRY_MAX_MS)
        due.retry_at_ms = self.clock() + due.backoff_ms

    @contextmanager
    def attempt(self, item: _Item) -> Iterator[None]:
        """Record an exception as the item's error, and suppress it."""
        try:
            yield
        except Exception as error:
            is_expected = isinstance(error, AspenError) and not isinstance(error, InvariantViolation)
            reason = str(error) if is_expected else f"internal error: {type(error).__name__}"
            if not self.mark_due(item).error:
                fields = {"duty": self.task, "item": self.describe(item), "reason": reason}
                log.warning("task_item_failed", **fields, exc_info=not is_expected)
            self.record_error(item, reason)

    async def work_off(
        self,
        items: Iterable[_Item],
        work: Callable[[_Item], Awaitable[object]],
        *,
        concurrency: int,
    ) -> None:
        """Attempt `work` for the items that allow it, for at most `concurrency` at a time.

        Return when all attempts have finished, or when none has for `WORK_PATIENCE_MS`. The running ones then
        continue, and the remaining items are left for the next call.
        """
        with suppress(TimeoutError):
            for item in filter(self.may_attempt, items):
                await self._wait_for_fewer_than(concurrency)
                self._running.add(item)
                self._tasks.start(self._run(item, work), self.task)
            await self._wait_for_fewer_than(1)

    async def _wait_for_fewer_than(self, count: int) -> None:
        while len(self._running) >= count:
            self._has_finished_one.clear()
            async with asyncio.timeout(limits.WORK_PATIENCE_MS / 1_000):
                await self._has_finished_one.wait()

    async def _run(self, item: _Item, work: Callable[[_Item], Awaitable[object]]) -> None:
        try:
            with self.attempt(item):
                await work(item)
        finally:
            self._running.discard(item)
            self._has_finished_one.set()

    async def wait(self) -> None:
        """Wait for the running attempts."""
        await self._tasks.wait()

    async def reset(self) -> None:
        """Cancel the running attempts, and forget all items."""
        await self._tasks.stop()
        self._running.clear()
        self.due.clear()
