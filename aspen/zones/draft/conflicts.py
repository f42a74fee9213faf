"""Handles concurrent changes to one zone.

A change that was computed from the zone is only valid for the version that it read, and is tried again if
another change is committed first. Nodes race for the next serial, and a follower can lose many times in a
row, so the attempts are limited by time. Within one node, changes that would conflict take turns instead.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from aspen.base import limits
from aspen.errors import Overloaded
from aspen.state.zones.commands import ZoneResult, ZoneStatus

# The random backoff after a conflict is at first up to this long. That bound doubles each time.
_ZONE_CONFLICT_BACKOFF_MS: Final = 5
ZONE_CONFLICT_BACKOFF_MAX_MS: Final = 160


CONFLICT: Final = ZoneResult(ZoneStatus.CONFLICT)
_VERSION_RULES: Final = ("serial", "revision", "settings")
"""The preconditions that the node adds itself, unlike the prerequisites of a dynamic update."""


class TooManyConflicts(Overloaded):
    """Other changes kept being committed first."""


def is_conflict(result: ZoneResult) -> bool:
    is_outdated = result.status is ZoneStatus.PREREQUISITE and result.rule in _VERSION_RULES
    return is_outdated or result.status is ZoneStatus.CONFLICT


async def retry_conflicts(attempt: Callable[[], Awaitable[ZoneResult]]) -> ZoneResult:
    """Call `attempt` until it doesn't conflict. Raises `TooManyConflicts` if that takes too long."""
    result = await repeat_after_conflicts(attempt)
    if is_conflict(result):
        raise TooManyConflicts("this zone or its parent is being changed too often: try again")
    return result


async def repeat_after_conflicts(attempt: Callable[[], Awaitable[ZoneResult]]) -> ZoneResult:
    """Repeat `attempt` with exponential backoff and jitter. Return its last result, even if it is a conflict.

    No barrier is needed in between: the replica has applied the rejected command, and therefore also the
    change that it conflicted with.
    """
    deadline_s = time.monotonic() + limits.ZONE_CONFLICT_RETRY_MS / 1_000
    window_ms = _ZONE_CONFLICT_BACKOFF_MS
    conflicts = 0
    while is_conflict(result := await attempt()):
        conflicts += 1
        if conflicts >= limits.ZONE_CONFLICT_TRIES and time.monotonic() >= deadline_s:
            break
        await asyncio.sleep(random.uniform(0, window_ms) / 1_000)  # noqa: S311  Jitter, not a secret.
        window_ms = min(2 * window_ms, ZONE_CONFLICT_BACKOFF_MAX_MS)
    return result


class ZoneLocks:
    def __init__(self) -> None:
        self._locks: dict[bytes, asyncio.Lock] = {}
        self._lock_users = Counter[bytes]()

    @asynccontextmanager
    async def exclusive(self, apex: bytes) -> AsyncIterator[None]:
        """Take turns with this node's other changes to a zone that would conflict. Raises `Overloaded`."""
        if self._lock_users[apex] > limits.DNSSEC_QUEUED_CHANGES:
            raise Overloaded("too many changes to this zone are queued: try again")
        self._lock_users[apex] += 1
        try:
            async with self._locks.setdefault(apex, asyncio.Lock()):
                yield
        finally:
            self._lock_users[apex] -= 1
            if not self._lock_users[apex]:
                del self._lock_users[apex]
                del self._locks[apex]
