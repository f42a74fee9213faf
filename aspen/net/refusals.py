"""Counts refused peers, and logs at most one a minute for each code.

Any client can cause refusals, so they must not fill the log. Each line has the number of refusals since the
last one.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import structlog

from aspen.limits import NET_REFUSAL_LOG_MS

log = structlog.get_logger("aspen.net")


class Refusals:
    def __init__(self, *, logged: bool = True) -> None:
        self._logged = logged
        self.counts: Counter[str] = Counter()
        self._last_line: dict[str, tuple[float, int]] = {}
        """Code → when it was logged, and its count then."""

    def note(self, code: str, reason: str, **where: Any) -> None:
        """Count a refusal. Log it unless one with the same code was logged within the last minute."""
        self.counts[code] += 1
        now, count = time.monotonic(), self.counts[code]
        logged_at, logged = self._last_line.get(code, (float("-inf"), 0))
        if self._logged and now - logged_at >= NET_REFUSAL_LOG_MS / 1000:
            self._last_line[code] = now, count
            log.warning("peer refused", code=code, reason=reason, unlogged=count - logged - 1, **where)
