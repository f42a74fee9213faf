"""Enforces a `ProgressDeadline` on a peer that has data to read.

Progress is what the peer has acknowledged. Our own write buffer is no measure of it, because the kernel holds
up to several megabytes, and asks for more only after a third of them have gone.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from aspen.base.progress_deadline import ProgressDeadline
from aspen.base.send_queue import acknowledged_bytes

_CHECKS_PER_PAUSE: Final = 10


class ProgressTimer:
    """Calls `on_stall` once if the counter `moved_bytes` grows too slowly, unless it is cancelled first."""

    def __init__(self, moved_bytes: Callable[[], int], pause_ms: float, on_stall: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._moved_bytes = moved_bytes
        self._on_stall = on_stall
        self._deadline = ProgressDeadline(pause_ms / 1_000, self._loop.time())
        self._interval_s = pause_ms / 1_000 / _CHECKS_PER_PAUSE
        self._timer = self._loop.call_later(self._interval_s, self._check, moved_bytes())

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self, previous_bytes: int) -> None:
        now_s = self._loop.time()
        total_bytes = max(previous_bytes, self._moved_bytes())
        self._deadline.extend(total_bytes - previous_bytes, now_s)
        if now_s < self._deadline.at_s:
            self._timer = self._loop.call_later(self._interval_s, self._check, total_bytes)
        else:
            self._on_stall()


def watch_reader(sock: socket.socket | None, pause_ms: float, on_stall: Callable[[], None]) -> ProgressTimer:
    """Start a timer for the peer of a TCP socket. It doesn't matter which process writes to the socket."""
    return ProgressTimer(lambda: acknowledged_bytes(sock), pause_ms, on_stall)


@asynccontextmanager
async def progress_timeout(moved_bytes: Callable[[], int], pause_ms: float) -> AsyncIterator[None]:
    """Cancel the block and raise `TimeoutError` if the counter `moved_bytes` grows too slowly."""
    async with asyncio.timeout(None) as timeout:
        timer = ProgressTimer(moved_bytes, pause_ms, lambda: timeout.reschedule(0))
        try:
            yield
        finally:
            timer.cancel()
