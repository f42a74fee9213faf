"""The only place where a request waits for the cluster's feature level (see `aspen.state.level`).

A new cluster starts at the first level, and rises a moment later. So does one whose members have all just
been upgraded. A request waits for that, but not for an operator. The wait is therefore counted once for
all requests, and starts again only when a member announces a level, or the leader changes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final

from aspen.base import limits
from aspen.errors import LevelTooLow, ProposalError
from aspen.state.level import FIRST_LEVEL, MEMBER_LEVELS, cluster_level, describe_low_level
from aspen.state.settings import LmdbSettings

# While the feature level may still be rising, a write waits this long for it.
CLUSTER_LEVEL_WAIT_MS: Final = 5_000


class LevelGate:
    def __init__(self, settings: LmdbSettings) -> None:
        self._settings = settings
        self.update_level: Callable[[], Coroutine[Any, Any, None]] | None = None
        """Set by the node. It publishes this member's level and, on the leader, raises the cluster's."""
        self._level = FIRST_LEVEL
        self._announced: tuple[int, dict[str, int]] | None = None
        self._announced_at_s = 0.0
        self._node_context = copy_context()

    def has(self, level: int) -> bool:
        # The feature level never falls, so it is read again only for a request that needs a higher one.
        if level > self._level:
            self._level = cluster_level(self._settings)
        return level <= self._level

    async def require(self, level: int, term: int) -> None:
        """Wait until the cluster has a level. Raises `LevelTooLow` if it is unlikely to reach it soon."""
        while not self.has(level):
            announced = term, MEMBER_LEVELS.all(self._settings)
            if announced != self._announced:
                self._announced = announced
                self._announced_at_s = time.monotonic()
                await self._update_now()
                continue
            if time.monotonic() >= self._announced_at_s + CLUSTER_LEVEL_WAIT_MS / 1_000:
                raise LevelTooLow(describe_low_level(self._settings, level))
            await asyncio.sleep(limits.CLUSTER_LEVEL_FAST_CHECK_MS / 1_000)

    async def _update_now(self) -> None:
        if self.update_level is not None:
            # Use the node's context, because this is the cluster's own write and not a part of the request.
            with suppress(ProposalError):  # The request itself will report that the cluster is unavailable.
                await asyncio.create_task(self.update_level(), context=self._node_context.copy())
