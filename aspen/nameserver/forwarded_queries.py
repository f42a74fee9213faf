"""Answers the datagrams that UDP workers forward to the node process (see `forward`).

At most `DNS_FORWARDED` requests are handled concurrently. For fairness, a request is also dropped if its
client already occupies at least as many of these slots as are still free. A single client can therefore use
at most half of them.

Queries from the clients in `forward_for` have a second set of these limits, so they can never crowd out
updates and transfers. Those that go straight to a resolver have the higher limits of `upstream` instead.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, Protocol

import structlog

from aspen.base import limits
from aspen.base.batch_reader import BatchReader
from aspen.base.internal_errors import log_internal_error
from aspen.base.ratelimit import ConcurrencyLimiter, Rate, RateLimiter, rate_limit_key
from aspen.base.tasks import poll_until
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.wire.message import (
    FLAGS_OFFSET,
    OPCODE_MASK,
)
from aspen.nameserver.forward import DatagramHandler, ForwardedDatagram, receive_from_worker

log = structlog.get_logger("aspen.dns.forward")

# The maximum number of forwarded queries in flight, and their sustained rate.
DNS_FORWARDED: int = 1_024  # not `Final`, because tests change it
DNS_FORWARDED_PER_S: float = 5_000.0  # not `Final`, because tests change it

# The workers' datagrams are dropped above `DNS_UPSTREAM_DATAGRAMS_PER_S` and this burst size.
DNS_UPSTREAM_DATAGRAMS_BURST: int = 4_000  # not `Final`, because tests change it


class UpstreamHandler(Protocol):
    """Answers the datagrams that may need a resolver."""

    def accepts(self, query_untrusted: bytes, peer: Any) -> bool: ...

    def start(self, query_untrusted: bytes, peer: Any, pending: PendingReply) -> bool:
        """Pass an accepted query to a resolver. Return False if it needs something else first."""
        ...

    def datagram(self, query_untrusted: bytes, peer: Any) -> Awaitable[bytes | None]:
        """Answer a query that `start` has declined. This is a `DatagramHandler`."""
        ...


class _Lane:
    """A handler, and the limits on the datagrams that it answers."""

    def __init__(self, answer: DatagramHandler) -> None:
        self.answer = answer
        self.tasks: ConcurrencyLimiter[asyncio.Task[None]] = ConcurrencyLimiter(
            total=DNS_FORWARDED, per_client=DNS_FORWARDED
        )
        """The queries currently being answered."""
        self._rate_limiter = RateLimiter(Rate(DNS_FORWARDED_PER_S, DNS_FORWARDED), peers=1)
        """Keeps a flood of queries from starving Raft, which runs on the same event loop."""

    def has_room(self, client: str, now_s: float) -> bool:
        free_slots = DNS_FORWARDED - len(self.tasks)
        # All clients share one token bucket. `take` returns the time to wait, which is 0 if a token is free.
        return self.tasks.count(client) < free_slots and self._rate_limiter.take(None, now_s) == 0


class PendingReply:
    """A reply that a client is waiting for. Call either `send` or `fail`."""

    def __init__(self, owner: ForwardedQueries, udp: socket.socket, datagram: ForwardedDatagram) -> None:
        self.datagram = datagram
        self._owner = owner
        self.udp = udp
        self._started_ns = time.perf_counter_ns()

    @property
    def is_wanted(self) -> bool:
        """False once the server has been closed."""
        return self in self._owner._pending

    def send(self, reply: bytes | None) -> None:
        """Pass None to leave the datagram unanswered."""
        self._owner._pending.discard(self)
        if reply is None:
            return
        self._owner.tally.record(reply, time.perf_counter_ns() - self._started_ns)
        self._owner._send_soon(self, reply)

    def fail(self) -> None:
        """Log the exception that is being handled, and send nothing."""
        log_internal_error(log, "forwarded_query_failed")
        self.send(None)


class ForwardedQueries:
    """Receives forwarded queries in the node process, answers them, and sends the replies."""

    def __init__(
        self,
        answer: DatagramHandler,
        sockets: Sequence[tuple[socket.socket, Sequence[socket.socket]]] = (),
        upstream: UpstreamHandler | None = None,
    ) -> None:
        """`sockets` has a tuple per worker: the node's end of the socket pair, and the worker's UDP sockets.

        The sockets are read until `close` is called, but the caller remains responsible for closing them.
        `answer` handles every datagram that `upstream` doesn't accept.
        """
        self._upstream = upstream
        self._main_lane = _Lane(answer)
        self._upstream_lane = _Lane(answer if upstream is None else upstream.datagram)
        rate = Rate(limits.DNS_UPSTREAM_DATAGRAMS_PER_S, DNS_UPSTREAM_DATAGRAMS_BURST)
        self._upstream_limiter = RateLimiter(rate, peers=1)
        """Many workers together may pass on more queries than this process could even reject."""
        self._pending: set[PendingReply] = set()
        self._unsent: list[tuple[PendingReply, bytes]] = []
        self._upstream_count = 0
        self._is_stopping = False
        self.tally = ResponseTally()
        self.dropped = 0
        """The number of datagrams dropped because of the concurrency limit or the rate limit."""
        self._readers = [BatchReader(pair.fileno(), partial(self._read, pair, udp)) for pair, udp in sockets]

    async def drain(self) -> None:
        """Wait for the replies in progress. From now on, only queries are taken, as they change nothing."""
        self._is_stopping = True
        in_progress = self._pending.copy()
        await poll_until(lambda: in_progress.isdisjoint(self._pending))

    async def close(self) -> None:
        while self._readers:
            self._readers.pop().close()
        self._flush()
        self._pending.clear()
        tasks = [*self._main_lane.tasks, *self._upstream_lane.tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def submit(self, udp: socket.socket, forwarded: ForwardedDatagram) -> None:
        """Answer a datagram in the background, and reply through `udp`, the socket it arrived on."""
        if self._is_stopping and forwarded.query[FLAGS_OFFSET] & OPCODE_MASK:
            return
        pending = PendingReply(self, udp, forwarded)
        self._pending.add(pending)
        upstream = self._upstream
        try:
            if upstream is None or not upstream.accepts(forwarded.query, forwarded.client):
                self._start_task(self._main_lane, pending)
            elif self._upstream_limiter.take(None, time.monotonic()) > 0:
                self._drop(pending)
            elif upstream.start(forwarded.query, forwarded.client, pending):
                self._upstream_count += 1
            else:
                self._start_task(self._upstream_lane, pending)
        except Exception:
            pending.fail()

    def _drop(self, pending: PendingReply) -> None:
        self.dropped += 1
        pending.send(None)

    def _start_task(self, lane: _Lane, pending: PendingReply) -> None:
        loop = asyncio.get_running_loop()
        client = rate_limit_key(pending.datagram.client[0])
        if not lane.has_room(client, loop.time()):
            self._drop(pending)
            return
        task = loop.create_task(self._reply(lane.answer, pending))
        lane.tasks.admit(task, client)
        task.add_done_callback(lane.tasks.release)

    def _read(self, pair: socket.socket, udp: Sequence[socket.socket]) -> int:
        """Only the queries that go to resolvers count, so that updates alone are never delayed."""
        count_before = self._upstream_count
        for forwarded in receive_from_worker(pair):
            self.submit(udp[forwarded.socket_index], forwarded)
        return self._upstream_count - count_before

    def _send_soon(self, pending: PendingReply, reply: bytes) -> None:
        """Collect the replies of one iteration of the event loop. System calls are cheaper back to back."""
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append((pending, reply))

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, []
        for pending, reply in unsent:
            address = pending.datagram.proxy or pending.datagram.client
            try:
                pending.udp.sendmsg((reply,), pending.datagram.source, socket.MSG_DONTWAIT, address)
            except OSError:  # The client is unreachable or the buffer is full. UDP tolerates the loss.
                pass

    async def _reply(self, answer: DatagramHandler, pending: PendingReply) -> None:
        try:
            pending.send(await answer(pending.datagram.query, pending.datagram.client))
        except Exception:
            pending.fail()
