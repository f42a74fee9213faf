"""Waiting for a condition that has no event to await: `wait_until` blocks, and `eventually` is awaited.

Both return the condition's value, and fail with a description of what they were waiting for. Without `what`,
the description is the condition's source code.
"""

import asyncio
import inspect
from collections.abc import Callable
from time import monotonic, sleep  # the real clock, even while a test uses `turn_clock`
from typing import Any

FASTEST_POLL_S = 0.005
SLOWEST_POLL_S = 0.1
OUTLASTS_STALL_MS = 3_000
"""A timeout that one step must meet and another must miss, on a machine that may stall for a second.

If the timer can be changed between the two steps, shorten it there instead.
"""


def wait_until[T](
    condition: Callable[[], T], what: str = "", timeout_s: float = 30.0, poll_s: float = 0.0
) -> T:
    """Poll until `condition()` is true. `poll_s` sets a fixed interval."""
    start_s = monotonic()
    while not (value := condition()):
        pause_s = _next_pause_s(start_s, timeout_s, what or condition)
        sleep(poll_s or max(pause_s, 2 * FASTEST_POLL_S))  # the condition often asks another process
    return value


async def eventually(
    condition: Callable[[], Any],
    what: str = "",
    timeout_s: float = 60.0,
    *,
    until: Callable[[Any], Any] = bool,
) -> Any:
    """Poll until `condition()` is true. If it returns a coroutine, the coroutine's result counts.

    With `until`, poll until that function accepts the value.
    """
    start_s = monotonic()
    while True:
        value = condition()
        if inspect.iscoroutine(value):
            value = await value
        if until(value):
            return value
        await asyncio.sleep(_next_pause_s(start_s, timeout_s, what or condition))


def _next_pause_s(start_s: float, timeout_s: float, what: str | Callable[[], Any]) -> float:
    """Fail if the time is up. The pause grows, because polling slows down whatever is being polled."""
    waited_s = monotonic() - start_s
    if waited_s > timeout_s:
        raise AssertionError(
            f"not within {timeout_s:g} s: {what if isinstance(what, str) else _source(what)}"
        )
    return min(max(FASTEST_POLL_S, waited_s / 20), SLOWEST_POLL_S)


def _source(condition: Callable[[], Any]) -> str:
    try:
        return inspect.getsource(condition).strip()
    except OSError, TypeError:  # a built-in method, or an object that describes itself
        return str(condition)
