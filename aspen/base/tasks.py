"""Tasks in the background: they end with whatever started them, and leave time for requests."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Self, TypeVar

from aspen.limits import PACE_REST_MS, PACE_SLICE_MS

_T = TypeVar("_T")


class Tasks:
    """Keeps a reference to each task until it ends, as the event loop doesn't."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, _T], name: str | None = None) -> asyncio.Task[_T]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def stop(self) -> None:
        """Cancel all tasks, and wait until they have ended. One of them may call this."""
        tasks = self._tasks - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def wait(self) -> None:
        """Wait until the present tasks have ended by themselves."""
        await asyncio.gather(*self._tasks, return_exceptions=True)


def running(work: Coroutine[Any, Any, None], name: str) -> Callable[[], Coroutine[Any, Any, None]]:
    """Start one task. The returned function stops it."""
    tasks = Tasks()
    tasks.start(work, name)
    return tasks.stop


async def readable(sock: socket.socket) -> None:
    """Wait until something can be read from the socket, or accepted."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)


async def accept(listener: socket.socket) -> tuple[socket.socket, Any]:
    """As `loop.sock_accept`, which leaves a socket open if it is cancelled just after it has accepted."""
    while True:
        await readable(listener)
        with suppress(BlockingIOError):  # the client has left already
            accepted, address = listener.accept()
            accepted.setblocking(False)
            return accepted, address


class Pace:
    """Lets a long task run on the event loop without delaying requests. Do each step of the task inside
    `with pace:`, then `await pace.rest()`.

    `await asyncio.sleep(0)` gives other tasks one turn of the loop. A request needs several turns, and would
    wait for a piece of the long task before each. So the long task pauses for as long as it has worked, and
    half of the time is free for requests.
    """

    __slots__ = ("_began", "_clock", "_sleep", "_taken")

    def __init__(
        self,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._began = 0.0
        self._taken = 0.0

    def __enter__(self) -> Self:
        self._began = self._clock()
        return self

    def __exit__(self, *_: object) -> None:
        self._taken += self._clock() - self._began

    async def rest(self, times: int = 1) -> None:
        """Pause for as long as the steps since the last pause took, or several times as long, if they took at
        least `PACE_SLICE_MS`."""
        if self._taken >= PACE_SLICE_MS / 1_000:
            taken, self._taken = self._taken, 0.0
            await self._sleep(min(times * taken, PACE_REST_MS / 1_000))

    async def batches(self, items: Iterable[_T], size: int) -> AsyncIterator[list[_T]]:
        """The items in lists of this size. Getting a list and the caller's work on it are one step."""
        left = iter(items)
        while True:
            with self:
                if not (batch := list(islice(left, size))):
                    return
                yield batch
            await self.rest()
