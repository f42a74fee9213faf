"""Reads a busy file descriptor at intervals, as a network card moderates its interrupts.

Waking up for each datagram costs a context switch and an iteration of the event loop, and the work then runs
with cold CPU caches. At thousands of datagrams a second, a short delay collects a batch that shares these
costs. At lower rates it would gain little, so each datagram is read as soon as it arrives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from aspen.base import limits

# Above `DNS_UPSTREAM_BATCH_PER_S`, a socket is read only at this interval.
_DNS_UPSTREAM_BATCH_MS: Final = 2


class BatchReader:
    """Like `loop.add_reader`, until `close` is called."""

    def __init__(self, descriptor: int, read: Callable[[], int]) -> None:
        """`read` handles the datagrams that have arrived, if any, and returns how many count for the rate."""
        self._descriptor = descriptor
        self._read = read
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        """Takes the place of the event loop's reader while the rate is high."""
        self._count = 0
        self._counted_since_s = self._loop.time()
        self._loop.add_reader(descriptor, self._read_and_adapt)

    def close(self) -> None:
        if self._timer is None:
            self._loop.remove_reader(self._descriptor)
        else:
            self._timer.cancel()

    def _set_timer(self) -> None:
        self._timer = self._loop.call_later(_DNS_UPSTREAM_BATCH_MS / 1_000, self._on_timer)

    def _on_timer(self) -> None:
        self._set_timer()  # This comes first, so that no pause follows a long batch.
        self._read_and_adapt()

    def _read_and_adapt(self) -> None:
        self._count += self._read()
        now_s = self._loop.time()
        elapsed_s = now_s - self._counted_since_s
        if elapsed_s < limits.DNS_BATCH_WINDOW_MS / 1_000:
            return
        is_busy = self._count >= elapsed_s * limits.DNS_UPSTREAM_BATCH_PER_S
        self._count = 0
        self._counted_since_s = now_s
        if is_busy and self._timer is None:
            self._loop.remove_reader(self._descriptor)
            self._set_timer()
        elif not is_busy and self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._loop.add_reader(self._descriptor, self._read_and_adapt)
