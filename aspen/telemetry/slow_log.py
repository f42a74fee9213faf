"""Logs operations that took longer than `slow_operation_ms`, with the duration of their stages.

On a slow machine all operations are slow, so the number of log entries is limited. The next entry has the
number of those omitted.
"""

from __future__ import annotations

import time
from typing import Any

import structlog

from aspen.base.ratelimit import Rate, RateLimiter
from aspen.limits import SLOW_LINES, SLOW_LINES_PER_S

log = structlog.get_logger("aspen.slow")


class SlowLog:
    """The log of one node. Any thread may call `note`."""

    def __init__(self, threshold_ms: int = 0) -> None:
        """0 disables the log."""
        self.threshold_s = threshold_ms / 1000 if threshold_ms else float("inf")
        self._limiter = RateLimiter(Rate(SLOW_LINES_PER_S, SLOW_LINES), peers=1)
        self._unlogged = 0

    def note(self, operation: str, elapsed_s: float, **details: Any) -> None:
        if elapsed_s < self.threshold_s:
            return
        if self._limiter.take(None, time.monotonic()) > 0:
            self._unlogged += 1
            return
        unlogged, self._unlogged = self._unlogged, 0
        told = {"unlogged": unlogged} if unlogged else {}
        log.warning("slow operation", operation=operation, ms=round(elapsed_s * 1000, 1), **details, **told)
