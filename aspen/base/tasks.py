"""Helpers for managing background tasks, and for pacing long-running work on the event loop."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import islice
from typing import Any, Self, TypeVar
from weakref import WeakValueDictionary

from aspen.limits import PACE_MAX_SLEEP_MS, PACE_SLICE_MS, SHUTDOWN_POLL_MS

_T = TypeVar("_T")


class Tasks:
    """A group of background tasks.

    The event loop keeps only weak references to tasks, so the group keeps them from being garbage-collected.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, coroutine: Coroutine[Any, Any, _T], name: str | None = None) -> asyncio.Task[_T]:
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def stop(self) -> None:
        """Cancel all tasks and wait for them to finish. This is safe to call from one of the tasks."""
        tasks = self._tasks - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def wait(self) -> None:
        """Wait for the current tasks to finish, without cancelling them."""
        await asyncio.gather(*self._tasks, return_exceptions=True)


def start_task(coroutine: Coroutine[Any, Any, None], name: str) -> Callable[[], Coroutine[Any, Any, None]]:
    """Start a background task, and return an async function that stops it."""
    tasks = Tasks()
    tasks.start(coroutine, name)
    return tasks.stop


async def wait_at_most(work: Awaitable[object], timeout_ms: int) -> bool:
    """Wait for `work`. If it takes too long, cancel it and return False."""
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            await work
    except TimeoutError:
        return False
    return True


async def poll_until(condition: Callable[[], bool]) -> None:
    """Poll a condition during shutdown, which spares the paths of all requests from signalling it."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(SHUTDOWN_POLL_MS / 1_000)


async def readable(sock: socket.socket) -> None:
    """Wait until the socket is readable or, for a listening socket, has a connection to accept."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)


async def accept(listener: socket.socket) -> tuple[socket.socket, Any]:
    """Accept a connection. Unlike `loop.sock_accept`, this does not leak the socket when cancelled."""
    while True:
        await readable(listener)
        with suppress(BlockingIOError):  # The client has already disconnected.
            accepted, address = listener.accept()
            accepted.setblocking(False)
            return accepted, address


class FairSlots:
    """A semaphore with `total` slots, of which one owner can hold or queue for only `per_owner`.

    An owner's other requests wait in a queue of their own, so they never get ahead of another owner.
    """

    def __init__(self, total: int, per_owner: int) -> None:
        self._shared = asyncio.Semaphore(total)
        self._per_owner = per_owner
        self._by_owner: WeakValueDictionary[Hashable, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, owner: Hashable) -> AsyncIterator[None]:
        own = self._by_owner.setdefault(owner, asyncio.Semaphore(self._per_owner))
        async with own, self._shared:
            yield


class Pace:
    """Throttles a long-running task so that it does not delay requests on the event loop.

    Run each step of the task inside `with pace:`, and then call `await pace.throttle()`.

    `await asyncio.sleep(0)` is not enough, because it yields for only one loop iteration. Handling a request
    takes several iterations, and a step of the long task would run between every two of them. Instead,
    `throttle` sleeps for as long as the task has just worked. That leaves half of the time free for requests.
    """

    __slots__ = ("_clock", "_sleep", "_started_at", "_worked_s")

    def __init__(
        self,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._started_at = 0.0
        self._worked_s = 0.0

    def __enter__(self) -> Self:
        self._started_at = self._clock()
        return self

    def __exit__(self, *_: object) -> None:
        self._worked_s += self._clock() - self._started_at

    async def throttle(self, times: int = 1) -> None:
        """Sleep for the time worked since the last sleep, multiplied by `times`, up to `PACE_MAX_SLEEP_MS`.

        Return immediately if the task has worked for less than `PACE_SLICE_MS`.
        """
        if self._worked_s >= PACE_SLICE_MS / 1_000:
            worked_s = self._worked_s
            self._worked_s = 0.0
            await self._sleep(min(times * worked_s, PACE_MAX_SLEEP_MS / 1_000))

    async def batches(self, items: Iterable[_T], size: int) -> AsyncGenerator[list[_T], None]:
        """Yield `items` in batches of `size`. Fetching and processing a batch counts as one paced step."""
        iterator = iter(items)
        while True:
            with self:
                batch = list(islice(iterator, size))
                if not batch:
                    return
                yield batch
            await self.throttle()
