"""Counts refused connections, and logs at most one per minute for each refusal code.

Any client can cause refusals, so logging every one would let it flood the log. Each log line reports how many
refusals were suppressed since the previous line.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import structlog

log = structlog.get_logger("aspen.net")

# Refused connections are logged at most once in this interval for each refusal code.
_NET_REFUSAL_LOG_MS: Final = 60_000
# A reason for refusing connections or announcements counts as repaired once it hasn't occurred for this long.
_NET_REFUSAL_RECENT_MS: Final = 60_000


def recent_codes(refused_at_ms: Mapping[str, float], now_ms: float) -> tuple[str, ...]:
    """Return the codes that still occur, given the time at which each last did."""
    oldest_ms = now_ms - _NET_REFUSAL_RECENT_MS
    return tuple(sorted(code for code, at_ms in refused_at_ms.items() if at_ms > oldest_ms))


class Refusals:
    def __init__(self, *, logged: bool = True) -> None:
        self._logging_enabled = logged
        self.counts: Counter[str] = Counter()
        self._refused_at_ms: dict[str, float] = {}
        self._last_line: dict[str, tuple[float, int]] = {}
        """For each code, the time of the last log line and the count at that time."""

    def record(self, code: str, reason: str, **fields: Any) -> None:
        """Count a refusal. Log it unless one with the same code was logged within the last minute."""
        self.counts[code] += 1
        now = time.monotonic()
        self._refused_at_ms[code] = now * 1000
        count = self.counts[code]
        logged_at, logged_count = self._last_line.get(code, (float("-inf"), 0))
        if self._logging_enabled and now - logged_at >= _NET_REFUSAL_LOG_MS / 1000:
            self._last_line[code] = now, count
            suppressed = count - logged_count - 1  # Exclude the current refusal, which is being logged.
            log.warning("peer_refused", code=code, reason=reason, unlogged=suppressed, **fields)

    def recent(self) -> tuple[str, ...]:
        return recent_codes(self._refused_at_ms, time.monotonic() * 1000)
