"""Lets a busy UDP worker collect datagrams, as a network card moderates its interrupts.

A worker that keeps up with a high rate wakes up for every few datagrams, which costs more than answering
them. A short pause fills the next batch instead. There is none at lower rates, or while datagrams are queued.
"""

from __future__ import annotations

from typing import Final

from aspen.base import limits

# Above this rate, a worker pauses for this long after a small batch.
_DNS_UDP_BUSY_PER_S: Final = 50_000
DNS_UDP_PAUSE_US: Final = 100
# A worker that passes on queries at that rate pauses for this long after a small batch.
DNS_UPSTREAM_PAUSE_US: Final = 1_000


class Pacer:
    def __init__(self, socket_count: int) -> None:
        self._socket_count = socket_count
        self._short_batches = 0
        """The number of small batches in a row since the last pause."""
        self._window_start_s = 0.0
        self._received = 0
        self._upstream_total = 0
        self._pause_s = 0.0

    def pause_s(self, received: int, upstream_total: int, now_s: float) -> float:
        """Return how long to wait after a batch. `upstream_total` counts all queries left for resolvers."""
        self._received += received
        elapsed_s = now_s - self._window_start_s
        if elapsed_s >= limits.DNS_BATCH_WINDOW_MS / 1_000:
            if self._received >= elapsed_s * _DNS_UDP_BUSY_PER_S:
                self._pause_s = DNS_UDP_PAUSE_US / 1e6
            elif upstream_total - self._upstream_total >= elapsed_s * limits.DNS_UPSTREAM_BATCH_PER_S:
                self._pause_s = DNS_UPSTREAM_PAUSE_US / 1e6
            else:
                self._pause_s = 0.0
            self._window_start_s = now_s
            self._received = 0
            self._upstream_total = upstream_total
        self._short_batches = self._short_batches + 1 if received < limits.DNS_UDP_BATCH // 2 else 0
        if self._short_batches < self._socket_count:  # One of the sockets may have a queue.
            return 0.0
        self._short_batches = 0
        return self._pause_s
