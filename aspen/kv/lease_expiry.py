"""The leader's lease timers, which decide when to propose the expiry of a lease.

The leader times leases with its monotonic clock, so changes of the wall clock have no effect. A lease must
never expire earlier than its client expects. Its TTL therefore starts when the leader records or applies the
renewal, which is always after the client sent it. A new leader doesn't know when the TTLs started, so it
restarts them all.

If elections were more frequent than the TTL, an abandoned lease would never expire. A new leader therefore
writes *checkpoints* for a lease that is overdue: one that seems to exist only because of an election. A
checkpoint records how much of the TTL is spent, and later leaders grant only the remainder. This needs
leaders that last for at least half a second.

Expiry and checkpoint commands name the log index of the lease's last logged renewal, and leave the lease
alone if another renewal is applied first. They can't see a renewal in memory. So once the leader has issued
either command for a lease, the next renewal of that lease must go through the log.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from aspen.base.limits import LEASE_BATCH, LEASE_CHECK_MS, LEASE_READ_BATCH
from aspen.state.kv.commands import LeaseCheckpoint, LeaseExpire
from aspen.state.kv.leases import KvLease, LmdbLeases

# If an expiry fails to commit, the leader proposes it again after this delay.
LEASE_RETRY_MS: Final = 1_000
# The leader checks at least this often whether a lease still exists. Otherwise, it would keep the timer of a
# revoked lease until the end of its TTL, which may be a year.
LEASE_RECHECK_MS: Final = 60_000


@dataclass(slots=True)
class _Timer:
    deadline_ms: int
    renewed_index: int
    """The log index of the lease's last logged renewal."""
    needs_logged_renewal: bool = False
    """True once an expiry or a checkpoint has been issued for `renewed_index`."""
    is_inherited: bool = False
    """True if the lease hasn't been renewed under this leader, so that it may get checkpoints."""


class LeaseClock:
    """Tracks the deadlines of all leases during one term. Times are in milliseconds since the election."""

    def __init__(self, leases: LmdbLeases, on_found: Callable[[KvLease], None] = lambda _: None) -> None:
        """`on_found` is called for each lease whose timer has just been started by `scan`."""
        self._leases = leases
        self._on_found = on_found
        self._last_renewal_index = 0
        self._timers: dict[int, _Timer] = {}
        self._check_heap: list[tuple[int, int]] = []
        """A min-heap of (next check time, lease ID). A check is never later than the lease's deadline."""
        self._checkpoint_heap: list[tuple[int, int]] = []
        """A min-heap of (next checkpoint time, lease ID)."""

    def __len__(self) -> int:
        """Return the number of timers."""
        return len(self._timers)

    def renew(self, lease: KvLease, now_ms: int) -> bool:
        """Restart a lease's TTL. Return False, and change nothing, if the renewal must go through the log."""
        timer = self._current_timer(lease)
        if lease.is_ending or lease.spent_ms or (timer is not None and timer.needs_logged_renewal):
            return False
        self._start_timer(lease, now_ms)
        return True

    def scan(self, now_ms: int) -> bool:
        """Start the timers for a batch of logged grants and renewals. Return True if there may be more."""
        renewed = self._leases.renewed_after(self._last_renewal_index, LEASE_READ_BATCH)
        for lease in renewed:
            self._last_renewal_index = lease.renewed_index
            if self._current_timer(lease) is None:  # Otherwise, `renew` has already started the timer.
                self._start_timer(lease, now_ms)
                self._on_found(lease)
        return len(renewed) >= LEASE_READ_BATCH

    def _current_timer(self, lease: KvLease) -> _Timer | None:
        """Return the lease's timer, unless the lease has been renewed through the log since it started."""
        timer = self._timers.get(lease.lease)
        return timer if timer is not None and timer.renewed_index == lease.renewed_index else None

    def _start_timer(self, lease: KvLease, now_ms: int) -> None:
        deadline_ms = now_ms + lease.unspent_ms
        previous = self._timers.get(lease.lease)
        self._timers[lease.lease] = _Timer(deadline_ms, lease.renewed_index)
        # If the deadline has moved later, the existing heap entry is rescheduled when it is popped.
        if previous is None or deadline_ms < previous.deadline_ms:
            self._schedule_check(lease.lease, now_ms)

    def _schedule_check(self, lease_id: int, now_ms: int) -> None:
        check_ms = min(self._timers[lease_id].deadline_ms, now_ms + LEASE_RECHECK_MS)
        heapq.heappush(self._check_heap, (check_ms, lease_id))

    def _is_check_due(self, now_ms: int) -> bool:
        return bool(self._check_heap) and self._check_heap[0][0] <= now_ms

    # --- expiry -------------------------------------------------------------------------------

    def collect_expired(self, now_ms: int) -> tuple[LeaseExpire | None, bool]:
        """Return the expiry command to propose, if any, and whether to call again immediately."""
        has_unscanned = self.scan(now_ms)
        expired = self._pop_expired(now_ms)
        has_more = has_unscanned or self._is_check_due(now_ms)
        return (LeaseExpire(tuple(expired)) if expired else None), has_more

    def _pop_expired(self, now_ms: int) -> list[tuple[int, int]]:
        """Check a batch of the timers that are due, and return the leases that have expired."""
        expired: list[tuple[int, int]] = []
        for _ in range(LEASE_READ_BATCH):
            if len(expired) == LEASE_BATCH or not self._is_check_due(now_ms):
                break
            _, lease_id = heapq.heappop(self._check_heap)
            timer = self._timers.get(lease_id)
            if timer is None:
                continue
            lease = self._leases.get(lease_id)
            if lease is None or lease.renewed_index != timer.renewed_index:
                # The lease was revoked or renewed. A renewed lease is picked up again by the next scan.
                del self._timers[lease_id]
                continue
            if timer.deadline_ms <= now_ms:
                expired.append((lease_id, timer.renewed_index))
                # Keep a timer, so that the expiry is retried if the proposal fails.
                retry_ms = now_ms + LEASE_RETRY_MS
                self._timers[lease_id] = _Timer(retry_ms, timer.renewed_index, needs_logged_renewal=True)
            self._schedule_check(lease_id, now_ms)
        return expired

    # --- checkpoints --------------------------------------------------------------------------

    def schedule_checkpoints(self, lease_id: int, overdue_ms: int) -> None:
        """Write checkpoints for an inherited lease from the time `overdue_ms` on, until it is renewed."""
        self._timers[lease_id].is_inherited = True
        heapq.heappush(self._checkpoint_heap, (overdue_ms, lease_id))

    def collect_checkpoints(self, now_ms: int) -> tuple[LeaseCheckpoint | None, bool]:
        """Return the checkpoint command to propose, if any, and whether to call again immediately."""
        heap = self._checkpoint_heap
        checkpoints: list[tuple[int, int, int]] = []
        while heap and heap[0][0] <= now_ms and len(checkpoints) < LEASE_BATCH:
            _, lease_id = heapq.heappop(heap)
            timer = self._timers.get(lease_id)
            if timer is None or not timer.is_inherited or timer.deadline_ms <= now_ms:
                continue
            lease = self._leases.get(lease_id)
            if lease is None or lease.renewed_index != timer.renewed_index:
                continue
            timer.needs_logged_renewal = True
            spent_ms = lease.ttl_ms - (timer.deadline_ms - now_ms)
            checkpoints.append((lease_id, timer.renewed_index, spent_ms))
            # The intervals double. That takes few writes, and still records half of a term of any length.
            heapq.heappush(heap, (max(2 * now_ms, now_ms + LEASE_CHECK_MS), lease_id))
        command = LeaseCheckpoint(tuple(checkpoints)) if checkpoints else None
        return command, len(checkpoints) == LEASE_BATCH
