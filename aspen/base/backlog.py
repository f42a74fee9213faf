"""Keeps one item's trouble from affecting the others, and from going unnoticed.

A background task looks after many *items*, such as zones or services. It does two separate things:

1. It compares each item with what it should be, and calls `mark_due` or `mark_done`.
2. It passes the items that need work to `work_off` or `work_through`. An error is recorded for its item,
   which is retried after a backoff. An item that takes long goes on in the background.

An item that stays due for `WORK_OVERDUE_MS` is *overdue*, and health reports it. Only the comparison ends
that, never an attempt that seemed to succeed. So it doesn't matter why the work isn't done: an error merely
provides the reason. Work that takes long for a good reason calls `extend` as it advances.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.tasks import Tasks
from aspen.errors import AspenError, InvariantViolation

log = structlog.get_logger("aspen.services.housekeeping")

# This many slow items of a task don't count towards its concurrency.
WORK_SLOW_ITEMS: Final = 8

# The delay before failed work is retried doubles up to this maximum.
WORK_RETRY_MAX_MS: Final = 60_000

# A task waits this long for slow items, and then leaves them to finish in the background.
WORK_PATIENCE_MS: Final = 1_000


LogError = Callable[[str, str], object]
"""Logs the description of an item, and its error."""


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def _is_expected(error: BaseException) -> bool:
    return isinstance(error, AspenError) and not isinstance(error, InvariantViolation)


def describe_error(error: BaseException) -> str:
    """Return a reason for operators. The text of an unexpected error might contain secrets."""
    name = type(error).__name__
    return (str(error) or name) if _is_expected(error) else f"internal error: {name}"


@dataclass(slots=True)
class Due:
    """An item that isn't as it should be. The times are monotonic."""

    since_ms: int
    error: str = ""
    """Why the last attempt failed, or empty if none has."""
    backoff_ms: int = 0
    retry_at_ms: int = 0


class Backlog[Item: Hashable]:
    def __init__(
        self,
        task: str,
        describe: Callable[[Item], str] = str,
        clock: Callable[[], int] = monotonic_ms,
        *,
        zone_of: Callable[[Item], bytes] = lambda _: b"",
        default_reason: str = "it makes no progress",
        log_error: LogError | None = None,
    ) -> None:
        """`zone_of` returns the apex of the zone whose check lists an item.

        `default_reason` is reported for an item without an error. `log_error` replaces the usual log event.
        """
        self.task = task
        self.describe = describe
        self.clock = clock
        self.due: dict[Item, Due] = {}
        self.zone_of = zone_of
        self.default_reason = default_reason
        self.finished_attempts = 0
        self._log_error = log_error
        self._running: dict[Item, asyncio.Task[None]] = {}
        self._slow: set[Item] = set()
        """The running items that nobody waits for any more."""
        self._tasks = Tasks()
        self._has_finished_one = asyncio.Event()

    # --- what is due --------------------------------------------------------------------------

    def mark_due(self, item: Item) -> Due:
        """Note that an item needs work. If it was due already, it keeps its age."""
        if item not in self.due:
            self.due[item] = Due(self.clock())
        return self.due[item]

    def mark_done(self, item: Item) -> None:
        self.due.pop(item, None)

    def extend(self, item: Item, extra_ms: int = 0) -> None:
        """Note that an item's next step begins, which gets `extra_ms` more than the usual time.

        An item that has failed keeps its age, or each retry would hide the failure.
        """
        due = self.mark_due(item)
        if not due.error:
            due.since_ms = self.clock() + extra_ms

    def keep_only(self, items: Container[Item]) -> None:
        """Mark all other items as done."""
        self.due = {item: due for item, due in self.due.items() if item in items}

    def overdue(self) -> dict[Item, Due]:
        """Return the overdue items, in the order in which they became due."""
        latest_ms = self.clock() - limits.WORK_OVERDUE_MS
        return {item: due for item, due in self.due.items() if due.since_ms <= latest_ms}

    def errors(self) -> dict[Item, str]:
        return {item: due.error for item, due in self.due.items() if due.error}

    # --- attempts -----------------------------------------------------------------------------

    def may_attempt(self, item: Item) -> bool:
        """Return False while an attempt is running, and during the backoff after one has failed."""
        due = self.due.get(item)
        return item not in self._running and (due is None or due.retry_at_ms <= self.clock())

    def wants_retry(self, idle_ms: int) -> bool:
        """Return True if a task that last ran `idle_ms` ago should run again for an item that has failed."""
        return any(0 < due.backoff_ms <= idle_ms and self.may_attempt(item) for item, due in self.due.items())

    def record_error(self, item: Item, error: str) -> None:
        due = self.mark_due(item)
        due.since_ms = min(due.since_ms, self.clock())
        due.error = error[: limits.WORK_REASON_CHARS]
        due.backoff_ms = min(max(2 * due.backoff_ms, limits.WORK_RETRY_MS), WORK_RETRY_MAX_MS)
        due.retry_at_ms = self.clock() + due.backoff_ms

    @contextmanager
    def attempt(self, item: Item) -> Iterator[None]:
        """Record an exception as the item's error, and suppress it."""
        try:
            yield
        except Exception as error:
            if not self.mark_due(item).error:
                self._log(self.describe(item), error)
            self.record_error(item, describe_error(error))

    def _log(self, item: str, error: Exception) -> None:
        reason = describe_error(error)
        is_expected = _is_expected(error)
        if self._log_error is not None:
            self._log_error(item, reason)
        if self._log_error is None or not is_expected:
            log.warning(
                "task_item_failed", duty=self.task, item=item, reason=reason, exc_info=not is_expected
            )

    def start(self, item: Item, work: Callable[[Item], Awaitable[object]]) -> None:
        """Attempt `work` in the background, unless an attempt for the item is running already."""
        if item not in self._running:
            self._running[item] = self._tasks.start(self._run(item, work), self.task)

    async def work_off(
        self,
        items: Iterable[Item],
        work: Callable[[Item], Awaitable[object]],
        *,
        concurrency: int,
    ) -> None:
        """Attempt `work` for the items that allow it, for at most `concurrency` at a time.

        Return when all attempts have finished, or when none has for `WORK_PATIENCE_MS`. The running ones then
        continue, and the remaining items are left for the next call.
        """
        for item in filter(self.may_attempt, items):
            if not await self._wait_for_slot(concurrency):
                return
            self.start(item, work)
        await self._wait_for_quick_attempts()

    async def work_through(
        self, items: Iterable[Item], work: Callable[[Item], Awaitable[object]], *, concurrency: int = 1
    ) -> None:
        """Like `work_off`, but leave no item for the next call, not even during its backoff.

        This is for a task whose own schedule spaces out the retries (see `wants_retry`).
        """
        for item in items:
            while item not in self._running:
                if await self._wait_for_slot(concurrency):
                    self.start(item, work)
        await self._wait_for_quick_attempts()

    async def _wait_for_slot(self, concurrency: int) -> bool:
        return await self._wait_until(
            lambda: len(self._running) < concurrency + min(len(self._slow), WORK_SLOW_ITEMS)
        )

    async def _wait_for_quick_attempts(self) -> None:
        await self._wait_until(lambda: len(self._running) == len(self._slow))

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        """Wait as long as attempts keep finishing. If none does, count them as slow and return False."""
        try:
            while not condition():
                self._has_finished_one.clear()
                async with asyncio.timeout(WORK_PATIENCE_MS / 1_000):
                    await self._has_finished_one.wait()
        except TimeoutError:
            self._slow = set(self._running)
            return False
        return True

    async def _run(self, item: Item, work: Callable[[Item], Awaitable[object]]) -> None:
        try:
            with self.attempt(item):
                await work(item)
        finally:
            if self._running.get(item) is asyncio.current_task():  # `cancel` hasn't released it.
                self._release(item)

    def _release(self, item: Item) -> None:
        del self._running[item]
        self._slow.discard(item)
        self.finished_attempts += 1
        self._has_finished_one.set()

    def cancel(self, item: Item) -> None:
        """Cancel an item's attempt, and forget the item."""
        self.mark_done(item)
        if item in self._running:
            self._running[item].cancel()
            self._release(item)

    def cancel_all(self) -> None:
        for item in [*self._running, *self.due]:
            self.cancel(item)

    async def wait(self) -> None:
        """Wait for the running attempts."""
        await self._tasks.wait()

    async def reset(self) -> None:
        """Cancel the running attempts, and forget all items."""
        self.cancel_all()
        await self._tasks.wait()
