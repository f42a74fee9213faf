"""Extends the service manager's timeout while a node starts or stops (EXTEND_TIMEOUT_USEC, sd_notify(3))."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aspen.base.systemd import ServiceManager

# During a slow start or stop, the node asks systemd for more time at this interval. Each request extends the
# timeout by twice the interval.
_SERVICE_EXTEND_MS: Final = 5_000


@contextmanager
def extend_timeout(manager: ServiceManager, limit_ms: int) -> Iterator[None]:
    """Keep extending the timeout while the block runs, for at most `limit_ms`.

    The extensions are sent from the event loop, so a node whose loop is blocked still times out.
    """
    if not manager.is_connected:
        yield
        return

    async def keep_extending() -> None:
        for _ in range(limit_ms // _SERVICE_EXTEND_MS):
            # Ask for two intervals, in case the next extension is sent late.
            manager.extend_timeout(2 * _SERVICE_EXTEND_MS)
            await asyncio.sleep(_SERVICE_EXTEND_MS / 1000)

    task = asyncio.create_task(keep_extending(), name="timeout extension")
    try:
        yield
    finally:
        task.cancel()
