"""Helpers for managing background tasks, and for pacing long-running work on the event loop."""

from __future__ import annotations

import asyncio
import resource
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import islice
from typing import Any, Final, Self
from weakref import WeakValueDictionary

# A listener that is waiting for its requests checks them at this interval.
_SHUTDOWN_POLL_MS: Final = 10
# A process that has nothing to do uses the CPU for less than this share of a sleep, mainly to wake up.
_PACE_IDLE_SHARE: Final = 0.25

# A long task looks for other work after every PACE_SLICE_MS, and sleeps while there is some. It sleeps no
# longer than it has worked, up to PACE_MAX_SLEEP_MS, plus up to PACE_SAVED_MS that earlier sleeps left over.
PACE_SLICE_MS: Final = 1
PACE_MAX_SLEEP_MS: Final = 250
PACE_SAVED_MS: Final = 5

# An event loop that has nothing to do takes less than this to poll.
PACE_IDLE_US: Final = 100


class Tasks:
    """A group of background tasks.

    The event loop keeps only weak references to tasks, so the group keeps them from being garbage-collected.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start[T](self, coroutine: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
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


def settle[T](future: asyncio.Future[T], result: T) -> None:
    """Set the result of a future, unless its task has been cancelled."""
    if not future.cancelled():
        future.set_result(result)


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
        await asyncio.sleep(_SHUTDOWN_POLL_MS / 1_000)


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


class OtherWork:
    """Tells a long-running task whether the process has anything else to do.

    There are two kinds of other work. Callbacks on the event loop show in the time that an iteration takes.
    Threads, such as the one that applies writes, show in their context switches. They need a real sleep: an
    iteration releases the GIL so briefly that a waiting thread wakes up only to find it taken again.
    """

    __slots__ = ("_switches",)

    def __init__(self) -> None:
        self._switches: int | None = None
        """The context switches when the task took the event loop, or None if it has let go of it since."""

    async def is_waiting(self) -> bool:
        if self._switches is not None and self._switches != _context_switches():
            return True
        started_at = time.perf_counter()
        # Within an iteration, this task runs ahead of the callbacks for I/O, so it takes two to see them.
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return time.perf_counter() - started_at > PACE_IDLE_US / 1_000_000

    async def runs_during(self, seconds: float) -> bool:
        """Sleep, and return True if the process has worked meanwhile."""
        cpu_before_s = time.process_time()
        await asyncio.sleep(seconds)
        return time.process_time() - cpu_before_s > seconds * _PACE_IDLE_SHARE

    def watch_threads(self) -> None:
        """Watch until the task next waits. A thread that runs after that may well be working for the task."""
        self._switches = _context_switches()
        asyncio.get_running_loop().call_soon(self._stop_watching)

    def _stop_watching(self) -> None:
        self._switches = None


def _context_switches() -> int:
    """Return how often the threads of this process have blocked."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw


class SleepWhileBusy:
    """A sleep that ends as soon as there is no other work.

    Up to `PACE_SAVED_MS` of the time that it doesn't use is added to later sleeps, so that a request on an
    otherwise idle node is finished in one go.
    """

    __slots__ = ("_clock", "_other_work", "_saved_s")

    def __init__(self, other_work: OtherWork, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._other_work = other_work
        self._saved_s = 0.0

    async def __call__(self, seconds: float) -> None:
        ends_at = self._clock() + seconds + self._saved_s
        is_busy = await self._other_work.is_waiting()
        while is_busy and self._clock() < ends_at:
            is_busy = await self._other_work.runs_during(PACE_SLICE_MS / 1_000)
        self._saved_s = min(max(ends_at - self._clock(), 0.0), PACE_SAVED_MS / 1_000)
        self._other_work.watch_threads()


class Pace:
    """Throttles a long-running task so that it does not delay requests on the event loop.

    Run each step of the task inside `with pace:`, and then call `await pace.throttle()`.

    `await asyncio.sleep(0)` is not enough, because it yields for only one loop iteration. Handling a request
    takes several iterations, and a step of the long task would run between every two of them. Instead,
    `throttle` sleeps while there is other work, for up to as long as the task has just worked. The task thus
    gets all the time of an idle node, and half the time of a busy one.

    A task that repeats endlessly passes `asyncio.sleep` as `sleep`, which limits it on an idle node too.
    """

    __slots__ = ("_clock", "_sleep", "_slice_s", "_started_at", "_worked_s")

    def __init__(
        self,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], Awaitable[None]] | None = None,
        slice_ms: float | None = None,
    ) -> None:
        self._clock = clock
        self._slice_s = (PACE_SLICE_MS if slice_ms is None else slice_ms) / 1_000
        self._sleep = sleep or SleepWhileBusy(OtherWork())
        self._started_at = 0.0
        self._worked_s = 0.0

    def __enter__(self) -> Self:
        self._started_at = self._clock()
        return self

    def __exit__(self, *_: object) -> None:
        self._worked_s += self._clock() - self._started_at

    async def throttle(self, times: int = 1) -> None:
        """Sleep for at most `times` the time worked since the last sleep, and at most `PACE_MAX_SLEEP_MS`.

        Return immediately if the task has worked for less than its slice, by default `PACE_SLICE_MS`.
        """
        if self._worked_s >= self._slice_s:
            worked_s = self._worked_s
            self._worked_s = 0.0
            await self._sleep(min(times * worked_s, PACE_MAX_SLEEP_MS / 1_000))

    async def batches[T](self, items: Iterable[T], size: int) -> AsyncGenerator[list[T]]:
        """Yield `items` in batches of `size`. Fetching and processing a batch counts as one paced step."""
        iterator = iter(items)
        while True:
            with self:
                batch = list(islice(iterator, size))
                if not batch:
                    return
                yield batch
            await self.throttle()
