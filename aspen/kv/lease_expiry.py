"""Lease expiry: the leader detects expired leases and proposes a command that deletes them.

The leader times leases with its monotonic clock, so changes of the wall clock have no effect. A lease must
never expire earlier than its client expects. Its TTL therefore starts when the leader applies the renewal,
which is always after the client sent it. A new leader doesn't know when the TTLs started, so it restarts
them all.

The expiry command includes the log index of the lease's last renewal. If another renewal is applied first,
the command leaves the lease alone.
"""

from __future__ import annotations

import heapq
from typing import Final

from aspen.limits import LEASE_BATCH, LEASE_CHECK_MS, LEASE_READ_BATCH, LEASE_RETRY_MS
from aspen.state.kv.commands import LeaseExpire
from aspen.state.kv.leases import LmdbLeases
from aspen.state.ports import Proposer


class LeaseClock:
    """Tracks the deadlines of all leases. Times are in milliseconds since this node became the leader."""

    def __init__(self, leases: LmdbLeases) -> None:
        self._leases = leases
        self._last_renewal_index = 0
        self._now_ms = 0
        self._renewals: dict[int, tuple[int, int]] = {}
        """Maps each lease ID to its deadline and the log index of its last renewal."""
        self._check_heap: list[tuple[int, int]] = []
        """A min-heap of (next check time, lease ID). A check is never later than the lease's deadline."""

    def collect_expired(self, now_ms: int) -> tuple[LeaseExpire | None, bool]:
        """Return the expiry command to propose, if any, and whether to call again immediately.

        If `now_ms` is lower than in the previous call, this node has been re-elected, and all TTLs restart.
        """
        is_new_leadership = now_ms < self._now_ms or now_ms == 0
        if is_new_leadership:
            self._last_renewal_index = 0
            self._renewals.clear()
            self._check_heap.clear()
        self._now_ms = now_ms
        renewed = self._leases.renewed_after(self._last_renewal_index, LEASE_READ_BATCH)
        for lease in renewed:
            # A lease is "ending" while its keys are being deleted. It is due now, to delete the rest.
            deadline_ms = now_ms + (0 if lease.is_ending else lease.ttl_ms)
            previous = self._renewals.get(lease.lease)
            self._renewals[lease.lease] = deadline_ms, lease.renewed_index
            # If the deadline has moved later, the existing heap entry is rescheduled when it is popped.
            if previous is None or deadline_ms < previous[0]:
                heapq.heappush(self._check_heap, (deadline_ms, lease.lease))
            self._last_renewal_index = lease.renewed_index
        expired = self._pop_expired(now_ms)
        has_more = len(renewed) >= LEASE_READ_BATCH or len(expired) == LEASE_BATCH
        return (LeaseExpire(tuple(expired)) if expired else None), has_more

    def _pop_expired(self, now_ms: int) -> list[tuple[int, int]]:
        expired: list[tuple[int, int]] = []
        while self._check_heap and self._check_heap[0][0] <= now_ms and len(expired) < LEASE_BATCH:
            _, lease_id = heapq.heappop(self._check_heap)
            renewal = self._renewals.get(lease_id)
            if renewal is None:
                continue
            deadline_ms, index = renewal
            if deadline_ms > now_ms:
                heapq.heappush(self._check_heap, (deadline_ms, lease_id))
                continue
            lease = self._leases.get(lease_id)
            if lease is None or lease.renewed_index != index:
                # The lease was revoked or renewed. A renewed lease is picked up again by the next scan.
                del self._renewals[lease_id]
            else:
                expired.append((lease_id, index))
                # Keep the lease in the queue, so that the expiry is retried if the proposal fails.
                self._renewals[lease_id] = now_ms + LEASE_RETRY_MS, index
                heapq.heappush(self._check_heap, (now_ms + LEASE_RETRY_MS, lease_id))
        return expired


class LeaseExpiry:
    """The periodic leader task that expires leases."""

    name: Final = "lease expiry"
    interval_ms: Final = LEASE_CHECK_MS

    def __init__(self, leases: LmdbLeases, proposer: Proposer) -> None:
        self._clock = LeaseClock(leases)
        self._proposer = proposer

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Propose the expiry of leases that are due. Return True to be run again immediately."""
        command, has_more = self._clock.collect_expired(led_for_ms)
        if command is not None:
            await self._proposer.propose(command)
        return has_more
