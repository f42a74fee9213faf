"""The leader finds expired leases with its monotonic clock, and proposes to end them.

A lease's time starts when the leader sees its renewal applied, which is later than the client sent it: so no
lease ends early, and no step of a wall clock counts. A new leader gives each lease its full time.

The command that ends a lease names its last renewal. If the lease was renewed before the command is applied,
it continues.
"""

from __future__ import annotations

import heapq
from typing import Final

from aspen.limits import LEASE_BATCH, LEASE_CHECK_MS, LEASE_READ, LEASE_RETRY_MS
from aspen.state.kv.commands import LeaseExpire
from aspen.state.kv.leases import LmdbLeases
from aspen.state.ports import Proposer


class LeaseClock:
    """Measures the time of leases, in milliseconds since this node became the leader."""

    def __init__(self, leases: LmdbLeases) -> None:
        self._leases = leases
        self._seen_index = 0
        self._now_ms = 0
        self._renewals: dict[int, tuple[int, int]] = {}
        """Lease → (when it expires, log index of the renewal)."""
        self._queue: list[tuple[int, int]] = []
        """(when to look at the lease, at the latest when it expires; lease)."""

    def due(self, now_ms: int) -> tuple[LeaseExpire | None, bool]:
        """What to propose now, and whether to call again at once.

        A `now_ms` below that of the last call means that this node has become the leader again.
        """
        if now_ms < self._now_ms or not now_ms:
            self._seen_index = 0
            self._renewals.clear()
            self._queue.clear()
        self._now_ms = now_ms
        renewed = self._leases.renewed_after(self._seen_index, LEASE_READ)
        for lease in renewed:
            ends_ms = now_ms + (0 if lease.ending else lease.ttl_ms)
            known = self._renewals.get(lease.lease)
            self._renewals[lease.lease] = ends_ms, lease.renewed_index
            if known is None or ends_ms < known[0]:
                heapq.heappush(self._queue, (ends_ms, lease.lease))
            self._seen_index = lease.renewed_index
        expired = self._expired(now_ms)
        more = len(renewed) >= LEASE_READ or len(expired) == LEASE_BATCH
        return (LeaseExpire(tuple(expired)) if expired else None), more

    def _expired(self, now_ms: int) -> list[tuple[int, int]]:
        expired: list[tuple[int, int]] = []
        while self._queue and self._queue[0][0] <= now_ms and len(expired) < LEASE_BATCH:
            _, number = heapq.heappop(self._queue)
            known = self._renewals.get(number)
            if known is None:
                continue
            ends_ms, index = known
            if ends_ms > now_ms:
                heapq.heappush(self._queue, (ends_ms, number))
                continue
            lease = self._leases.get(number)
            if lease is None or lease.renewed_index != index:  # `due` will see a renewal
                del self._renewals[number]
            else:
                expired.append((number, index))
                # If the proposal fails, it is repeated.
                self._renewals[number] = now_ms + LEASE_RETRY_MS, index
                heapq.heappush(self._queue, (now_ms + LEASE_RETRY_MS, number))
        return expired


class LeaseExpiry:
    """The housekeeper's duty."""

    name: Final = "lease expiry"
    interval_ms: Final = LEASE_CHECK_MS

    def __init__(self, leases: LmdbLeases, proposer: Proposer) -> None:
        self._clock = LeaseClock(leases)
        self._proposer = proposer

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        command, more = self._clock.due(led_for_ms)
        if command is not None:
            await self._proposer.propose(command)
        return more
