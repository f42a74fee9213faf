"""Logs the parts of a request that had no effect.

Some input is accepted although Aspen can't honor it, because the clients that send it would otherwise stop
working. Their protocols have no room for a warning, so the operator learns of it from the log.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final

import structlog

from aspen.base.ratelimit import Rate, RateLimiter
from aspen.http.server.routing import Caller

log = structlog.get_logger("aspen.http")

# The rate limit for one caller's `input_ignored` log entries. Routers repeat the same request indefinitely.
_IGNORED_INPUT_LOG_PER_S: Final = 1 / 60
_IGNORED_INPUT_LOG_BURST: Final = 10


class IgnoredInputLog:
    """The log for one API. Each caller has its own rate limit, so that a busy one can't hide the others."""

    def __init__(self, api: str) -> None:
        self._api = api
        self._limiter = RateLimiter(Rate(_IGNORED_INPUT_LOG_PER_S, _IGNORED_INPUT_LOG_BURST))

    def record(self, caller: Caller, reasons: Iterable[str], **details: str) -> None:
        """Log a request, if there are any `reasons`. They must not quote a value that could be a secret."""
        ignored = list(dict.fromkeys(reasons))
        if ignored and not self._limiter.take(caller.name, time.monotonic()):
            log.warning("input_ignored", api=self._api, access=caller.name, ignored=ignored, **details)
