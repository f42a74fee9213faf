"""Records the exceptions that point to a bug or a broken installation, so that health can report them.

Such an exception fails only one request, connection or round of a task. Without this record, a node could
fail every request of one kind and still look healthy. The record belongs to the process, like the log.

Background work with a check of its own, such as a leader task, reports its errors there instead.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Any, Final, NamedTuple

from structlog.typing import FilteringBoundLogger

from aspen.base import limits
from aspen.errors import AspenError, InvariantViolation


class InternalError(NamedTuple):
    at_s: float
    """A monotonic time."""
    event: str
    """The name of the log event or exception, by which the details can be found in the log."""


class InternalErrors:
    def __init__(self) -> None:
        self.total = 0
        self._latest: deque[InternalError] = deque(maxlen=limits.INTERNAL_ERRORS_DEGRADED)

    def add(self, event: str) -> None:
        self.total += 1
        self._latest.append(InternalError(time.monotonic(), event))

    def recent(self, after_total: int) -> list[str]:
        """Return the events of the latest errors in the time window, apart from the first `after_total`."""
        oldest_s = time.monotonic() - limits.INTERNAL_ERRORS_WINDOW_MS / 1_000
        newest_first = list(reversed(self._latest))[: self.total - after_total]
        return [error.event for error in newest_first if error.at_s > oldest_s]


INTERNAL_ERRORS: Final = InternalErrors()


def log_internal_error(
    log: FilteringBoundLogger, event: str, *, exc_info: BaseException | bool = True, **fields: Any
) -> None:
    """Record an unexpected exception, and log it with its traceback."""
    INTERNAL_ERRORS.add(event)
    log.error(event, exc_info=exc_info, **fields)


def is_internal(error: BaseException) -> bool:
    """Return False for an operating error, such as an unreachable peer or a full disk."""
    return isinstance(error, InvariantViolation) or not isinstance(error, AspenError | OSError)


def record_unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """An exception handler for an event loop that Aspen owns. It sees what no task or callback has caught."""
    error = context.get("exception")
    if isinstance(error, Exception) and is_internal(error):
        INTERNAL_ERRORS.add(type(error).__name__)
    loop.default_exception_handler(context)
