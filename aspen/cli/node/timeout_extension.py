"""Extends the service manager's timeout while a node starts or stops (EXTEND_TIMEOUT_USEC, sd_notify(3))."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from aspen import limits
from aspen.base.systemd import Manager


@contextmanager
def patience(manager: Manager, limit_ms: int) -> Iterator[None]:
    """Keep asking for more time while the block and the event loop run, for at most `limit_ms`."""
    if not manager.listens:
        yield
        return

    async def ask() -> None:
        for _ in range(limit_ms // limits.SERVICE_EXTEND_MS):
            manager.extend(2 * limits.SERVICE_EXTEND_MS)
            await asyncio.sleep(limits.SERVICE_EXTEND_MS / 1000)

    task = asyncio.create_task(ask(), name="service manager's patience")
    try:
        yield
    finally:
        task.cancel()
