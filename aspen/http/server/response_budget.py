"""Limits the memory of all large responses that are being built or sent.

An operation opts in by declaring `response_bytes`. Each of its requests then goes through these steps:

1. It reserves the declared size, and waits if there is no room. A read does this after its barrier, so that
   reads still share barriers, and hold nothing while the cluster has no leader.
2. Once the response is built, the reservation changes to its real size. A streamed response keeps the
   declared size, unless one of its chunks is larger.
3. The reservation ends when the response has left the write buffer, or the connection is lost.

There is room as long as any of the budget is free. The last reservation may therefore exceed the budget, but
a large request is never overtaken by smaller ones, and no request is too large to be served.

Three rules keep clients from starving each other. A client that holds its share of the budget must wait even
if there is room. The clients that wait are served round-robin. Finally, a response that is read too slowly is
aborted, but only if other requests are waiting for its memory.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Protocol

import structlog

from aspen.base import limits
from aspen.errors import HttpError

log = structlog.get_logger("aspen.http")


class Recipient(Protocol):
    """The connection or HTTP/2 stream on which a response is sent."""

    host: str
    stalled_since: float | None

    @property
    def flushed_bytes(self) -> int: ...

    def abort(self) -> None: ...


@dataclass(eq=False, slots=True)
class Reservation:
    """One response's claim on the budget."""

    client: Hashable
    recipient: Recipient
    size_bytes: int


class ResponseBudget:
    """The budget that all listeners of a node share."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.reserved_bytes = 0
        self.delayed = 0
        """The number of requests that have had to wait."""
        self.rejected = 0
        """The number of requests that found the queue full, or waited too long."""
        self.aborted = 0
        """The number of responses that were read too slowly."""
        self._granted: set[Reservation] = set()
        self._bytes_by_client: Counter[Hashable] = Counter()
        self._waiters: dict[Reservation, asyncio.Event] = {}
        self._queues: OrderedDict[Hashable, deque[Reservation]] = OrderedDict()
        """The waiters of each client, starting with the client whose turn is next."""
        self._reader_check: asyncio.TimerHandle | None = None

    @property
    def waiting(self) -> int:
        return len(self._waiters)

    def has_room(self, client: Hashable) -> bool:
        """Return True if the client can reserve memory without waiting."""
        share_bytes = self.capacity_bytes * limits.RESPONSE_BUDGET_CLIENT_SHARE
        return self.reserved_bytes < self.capacity_bytes and self._bytes_by_client[client] < share_bytes

    def try_acquire(self, reservation: Reservation) -> bool:
        """Grant a reservation if there is room. That overtakes nobody, as no waiter would fit."""
        has_room = self.has_room(reservation.client)
        if has_room:
            self._grant(reservation)
        return has_room

    async def acquire(self, reservation: Reservation) -> None:
        """Wait until the reservation is granted. The caller must `release` it, even if this fails.

        Raises `HttpError` 503 if the queue is full or the wait is too long, and `ConnectionResetError` if the
        reservation is withdrawn.
        """
        client = reservation.client
        if self.try_acquire(reservation):
            return
        own_waiters = len(self._queues.get(client, ()))
        if self.waiting >= limits.RESPONSE_WAITERS or own_waiters >= limits.RESPONSE_WAITERS_PER_CLIENT:
            raise self._reject("too many requests are waiting for large responses")
        self.delayed += 1
        dequeued = self._waiters[reservation] = asyncio.Event()
        self._queues.setdefault(client, deque()).append(reservation)
        if self._reader_check is None:
            self._schedule_reader_check()
        try:
            async with asyncio.timeout(limits.RESPONSE_WAIT_MS / 1_000):
                await dequeued.wait()
        except TimeoutError:
            raise self._reject("the request waited too long behind other large responses") from None
        finally:
            self.withdraw(reservation)
        if reservation not in self._granted:
            raise ConnectionResetError("the client has disconnected")

    def withdraw(self, reservation: Reservation) -> None:
        """Take a reservation out of the queue, if it is waiting."""
        if reservation not in self._waiters:
            return
        self._waiters.pop(reservation).set()
        queue = self._queues[reservation.client]
        queue.remove(reservation)
        if not queue:
            del self._queues[reservation.client]
        if not self._waiters and self._reader_check is not None:
            self._reader_check.cancel()
            self._reader_check = None

    def resize(self, reservation: Reservation, size_bytes: int) -> None:
        """Correct the size of a granted reservation. This never waits, because the memory is in use."""
        if reservation in self._granted:
            self._charge(reservation.client, size_bytes - reservation.size_bytes)
            reservation.size_bytes = size_bytes
            self._grant_waiters()

    def release(self, reservation: Reservation) -> None:
        self.resize(reservation, 0)
        self._granted.discard(reservation)

    def _reject(self, reason: str) -> HttpError:
        self.rejected += 1
        return HttpError(503, "overloaded", f"{reason}; try again")

    def _grant(self, reservation: Reservation) -> None:
        self._granted.add(reservation)
        self._charge(reservation.client, reservation.size_bytes)

    def _charge(self, client: Hashable, size_bytes: int) -> None:
        self.reserved_bytes += size_bytes
        self._bytes_by_client[client] += size_bytes
        if not self._bytes_by_client[client]:
            del self._bytes_by_client[client]

    def _grant_waiters(self) -> None:
        while self.reserved_bytes < self.capacity_bytes:
            client = next(filter(self.has_room, self._queues), None)
            if client is None:
                return
            self._queues.move_to_end(client)
            reservation = self._queues[client][0]
            self.withdraw(reservation)
            self._grant(reservation)

    # --- slow readers -------------------------------------------------------------------------

    def _schedule_reader_check(self) -> None:
        flushed_before = {reservation: reservation.recipient.flushed_bytes for reservation in self._stalled()}
        self._reader_check = asyncio.get_running_loop().call_later(
            limits.RESPONSE_READ_CHECK_MS / 1_000, self._abort_slow_readers, flushed_before
        )

    def _stalled(self) -> set[Reservation]:
        return {each for each in self._granted if each.recipient.stalled_since is not None}

    def _abort_slow_readers(self, flushed_before: dict[Reservation, int]) -> None:
        """Abort the responses that were stalled at the previous check, and have hardly advanced since."""
        self._schedule_reader_check()
        is_exhausted = self.reserved_bytes >= self.capacity_bytes
        for reservation in self._stalled().intersection(flushed_before):
            recipient = reservation.recipient
            read_bytes = recipient.flushed_bytes - flushed_before[reservation]
            is_slow = read_bytes < reservation.size_bytes * limits.RESPONSE_READ_SHARE
            delays_others = is_exhausted or reservation.client in self._queues
            if is_slow and delays_others:
                self.aborted += 1
                log.info("slow_response_aborted", client=recipient.host, bytes=reservation.size_bytes)
                recipient.abort()
