"""Logs operations that take longer than `slow_operation_ms`, with the duration of each stage.

On an overloaded machine every operation is slow, so the log is rate-limited. The next entry that is logged
reports how many were suppressed.
"""

from __future__ import annotations

import time
from typing import Any, Final

import structlog

from aspen.base.ratelimit import Rate, RateLimiter

log = structlog.get_logger("aspen.slow")

# Sustained rate and burst size of the slow log.
SLOW_LINES_PER_S: Final = 5
SLOW_LINES_BURST: Final = 50


class SlowLog:
    """One node's slow operation log. `record` may be called from any thread."""

    def __init__(self, threshold_ms: int = 0) -> None:
        """Create the log. A threshold of 0 disables it."""
        self.threshold_s = threshold_ms / 1000 if threshold_ms else float("inf")
        self._limiter = RateLimiter(Rate(SLOW_LINES_PER_S, SLOW_LINES_BURST), peers=1)
        self._unlogged = 0

    def record(self, operation: str, elapsed_s: float, **details: Any) -> None:
        if elapsed_s < self.threshold_s:
            return
        is_rate_limited = self._limiter.take(None, time.monotonic()) > 0
        if is_rate_limited:
            self._unlogged += 1
            return
        unlogged = self._unlogged
        self._unlogged = 0
        extra = {"unlogged": unlogged} if unlogged else {}
        log.warning("slow_operation", operation=operation, ms=round(elapsed_s * 1000, 1), **details, **extra)
