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
        self._logged_at: dict[str, float] = {}
        self._logged_count: dict[str, int] = {}

    def note(self, code: str, reason: str, **where: Any) -> None:
        """Count a refusal. Log it unless one with the same code was logged within the last minute."""
        self.counts[code] += 1
        now = time.monotonic()
        last = self._logged_at.get(code)
        if not self._logged or (last is not None and now - last < NET_REFUSAL_LOG_MS / 1000):
            return
        unlogged = self.counts[code] - self._logged_count.get(code, 0) - 1
        self._logged_at[code] = now
        self._logged_count[code] = self.counts[code]
        log.warning("peer refused", code=code, reason=reason, unlogged=unlogged, **where)
