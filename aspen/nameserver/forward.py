"""Forwards requests that a UDP worker can't handle to the node process.

A worker can only read the replica. TSIG-signed messages (RFC 8945), dynamic updates (RFC 2136) and queries
that need a consistent read must go to the node process. The worker passes on the datagram and the client's
address over a socket pair. The node process replies through its own copy of the worker's socket, so the
client sees a single server.

If a queue is full, the datagram is dropped and the client will retry. At most `DNS_FORWARDED` requests are
handled concurrently. For fairness, a request is also dropped if its client already occupies at least as many
of these slots as are still free. A single client can therefore use at most half of them.

Queries from the clients in `forward_for`, which may have to wait for a resolver (see `upstream`), have a
second set of these limits. They can therefore never crowd out updates and transfers.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import structlog

from aspen import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.ratelimit import ConcurrencyLimiter, Rate, RateLimiter, SharedRateLimiter, rate_limit_key
from aspen.base.send_queue import send_queue_bytes
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.answer.settings import Policy
from aspen.dns.wire.message import (
    AXFR,
    EDE_OTHER,
    FLAGS_OFFSET,
    IXFR,
    OPCODE_MASK,
    TSIG,
    extended_error,
    wants_recursion,
)
from aspen.dns.wire.name import HEADER_BYTES, read_name
from aspen.dns.wire.tsig import read_tsig
from aspen.errors import DnsWireError
from aspen.nameserver.sockets import Ancillary

log = structlog.get_logger("aspen.dns.forward")

# Byte patterns that must occur in a message that is a transfer request or has a TSIG record.
_CLASS_IN: Final = b"\x00\x01"
_AXFR_PATTERN: Final = AXFR.to_bytes(2, "big") + _CLASS_IN
_TSIG_PATTERN: Final = TSIG.to_bytes(2, "big")
_IXFR_PATTERN: Final = IXFR.to_bytes(2, "big") + _CLASS_IN

_FORWARDED_OPCODES: Final = frozenset({4 << 3, 5 << 3})
"""The opcodes NOTIFY and UPDATE, shifted to their position in the first flags byte."""

EDE_UPSTREAM_BUSY: Final = extended_error(EDE_OTHER, "too many queries are being forwarded")


class ForwardedDatagram(NamedTuple):
    """A datagram forwarded by a worker."""

    query: bytes
    client: tuple[Any, ...]
    """The client's socket address."""
    source: Ancillary
    """The ancillary data that sets the reply's source address (see `reply_source`)."""
    proxy: tuple[Any, ...] | None = None
    """The socket address of the load balancer that sent the datagram for the client, and gets the reply."""
    socket_index: int = 0
    """Which of the worker's sockets received the datagram, and must send the reply."""


DatagramHandler = Callable[[bytes, Any], Awaitable[bytes | None]]
"""A handler that returns the reply to a client's datagram, or None if it must be ignored."""

Send = Callable[[bytes], Awaitable[None]]
Receipt = Callable[[str], None]
"""Takes the reason why a response was cut off, or "" once all of it has been transmitted."""
Defer = Callable[[bytes, Any, Send], Awaitable[Receipt | None]]
"""Answers a message from a connection with one or more messages. If it raises, the connection is closed.

`Send` only buffers a message. For a zone transfer, the handler therefore returns a `Receipt`, which the
connection must call. If the connection ends earlier, it cancels the handler, with the reason as the message.
"""
CONNECTION_CLOSED: Final = "the connection was closed"
STOPPED_READING: Final = "the client stopped reading"


class UpstreamHandler(Protocol):
    """Answers the datagrams that may need a resolver."""

    def accepts(self, query_untrusted: bytes, peer: Any) -> bool: ...

    async def datagram(self, query_untrusted: bytes, peer: Any) -> bytes | None: ...


_DECODER: Final = msgspec.msgpack.Decoder(ForwardedDatagram)


def needs_node(query_untrusted: bytes) -> bool:
    """Return True if the node process must handle a datagram: NOTIFY, UPDATE, IXFR, or any signed message.

    A substring search rules out nearly all queries. If it matches, the message is parsed to confirm the
    match. Forwarded messages bypass cookies and rate limits, so an attacker must not be able to get an
    ordinary query forwarded just by embedding the pattern in it.
    """
    query = query_untrusted
    if len(query) < HEADER_BYTES:
        return False
    if (query[FLAGS_OFFSET] & OPCODE_MASK) in _FORWARDED_OPCODES:
        return True
    if _IXFR_PATTERN in query:
        return _has_qtype(query, IXFR) or _is_signed(query)
    return _TSIG_PATTERN in query and _is_signed(query)


def _has_qtype(query: bytes, qtype: int) -> bool:
    try:
        _, offset = read_name(query, HEADER_BYTES)
    except DnsWireError:
        return False
    return query[offset : offset + 2] == qtype.to_bytes(2, "big")


def _is_signed(query: bytes) -> bool:
    """Return True if a message has a TSIG record, or is malformed and will be answered with FORMERR."""
    try:
        return read_tsig(query) is not None
    except DnsWireError:
        return True


def is_signed_query(query_untrusted: bytes) -> bool:
    """Return True for an ordinary query with a TSIG record, but not for a transfer, an update or a NOTIFY."""
    query = query_untrusted
    if len(query) < HEADER_BYTES or query[FLAGS_OFFSET] & OPCODE_MASK or _TSIG_PATTERN not in query:
        return False
    return _is_signed(query) and not (_has_qtype(query, AXFR) or _has_qtype(query, IXFR))


def needs_deferring(query_untrusted: bytes) -> bool:
    """Like `needs_node`, but for stream transports, where AXFR requests must be deferred as well."""
    query = query_untrusted
    return needs_node(query) or (_AXFR_PATTERN in query and _has_qtype(query, AXFR))


def may_ask_upstream(policy: Policy, query_untrusted: bytes, client: bytes) -> bool:
    """Return True if recursion is available for a message from `client`, a packed IP address.

    Every transport uses this one test, both to allow forwarding and to set the RA flag.
    """
    upstream_clients = policy.upstream_clients
    if upstream_clients is None or not wants_recursion(query_untrusted) or client not in upstream_clients:
        return False
    is_allowed = policy.allowed_clients is None or client in policy.allowed_clients
    return is_allowed and not needs_deferring(query_untrusted)


def upstream_rate_limiter() -> SharedRateLimiter:
    """Return a limiter for the queries that go to resolvers.

    The node process enforces the limit. Each worker has a limiter too, so that a flood stops there.
    """
    return SharedRateLimiter(
        total=Rate(limits.DNS_UPSTREAM_PER_S, limits.DNS_UPSTREAM_BURST),
        light=Rate(limits.DNS_UPSTREAM_LIGHT_PER_S, limits.DNS_UPSTREAM_LIGHT_BURST),
        reserve=limits.DNS_UPSTREAM_RESERVE,
    )


def create_forward_sockets() -> tuple[socket.socket, socket.socket]:
    """Return a new socket pair: the node's end and the worker's end. Raises `OSError`."""
    node, worker = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    for end in (node, worker):
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, limits.DNS_FORWARD_BUFFER_BYTES)
    return node, worker


def forward_to_node(pair: socket.socket, datagram: ForwardedDatagram) -> bool:
    """Send a datagram from a worker to the node process. Return False if it was dropped."""
    try:
        pair.send(msgspec.msgpack.encode(datagram), socket.MSG_DONTWAIT)
    except OSError:  # The queue is full, or the node is shutting down.
        return False
    return True


def is_node_behind(pair: socket.socket) -> bool:
    """Return True if a worker's datagrams are piling up, because the node process is slow or stalled.

    The rate limit alone would then let one client fill the queue, which drops datagrams indiscriminately.
    At least half of the queue is left for light clients.
    """
    buffer_bytes = pair.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)  # `net.core.wmem_max` may cap it.
    return send_queue_bytes(pair) >= min(limits.DNS_UPSTREAM_BACKLOG_BYTES, buffer_bytes // 2)


class _Lane:
    """A handler, and the limits on the datagrams that it answers."""

    def __init__(self, answer: DatagramHandler) -> None:
        self.answer = answer
        self.tasks: ConcurrencyLimiter[asyncio.Task[None]] = ConcurrencyLimiter(
            total=limits.DNS_FORWARDED, per_client=limits.DNS_FORWARDED
        )
        """The queries currently being answered."""
        self._rate_limiter = RateLimiter(Rate(limits.DNS_FORWARDED_PER_S, limits.DNS_FORWARDED), peers=1)
        """Keeps a flood of queries from starving Raft, which runs on the same event loop."""

    def has_room(self, client: str, now_s: float) -> bool:
        free_slots = limits.DNS_FORWARDED - len(self.tasks)
        # All clients share one token bucket. `take` returns the time to wait, which is 0 if a token is free.
        return self.tasks.count(client) < free_slots and self._rate_limiter.take(None, now_s) == 0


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
        self._sockets = sockets
        self._upstream = upstream
        self._main_lane = _Lane(answer)
        self._upstream_lane = _Lane(answer if upstream is None else upstream.datagram)
        self._is_stopping = False
        self.tally = ResponseTally()
        self.dropped = 0
        """The number of datagrams dropped because of the concurrency limit or the rate limit."""
        for pair, udp in sockets:
            asyncio.get_running_loop().add_reader(pair.fileno(), self._on_readable, pair, udp)

    async def drain(self) -> None:
        """Wait for the replies in progress. From now on, only queries are taken, as they change nothing."""
        self._is_stopping = True
        if tasks := [*self._main_lane.tasks, *self._upstream_lane.tasks]:
            await asyncio.wait(tasks)

    async def close(self) -> None:
        loop = asyncio.get_running_loop()
        for pair, _ in self._sockets:
            if pair.fileno() >= 0:
                loop.remove_reader(pair.fileno())
        tasks = [*self._main_lane.tasks, *self._upstream_lane.tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def submit(self, udp: socket.socket, forwarded: ForwardedDatagram) -> None:
        """Answer a datagram in a background task, and reply through `udp`, the socket it arrived on."""
        if self._is_stopping and forwarded.query[FLAGS_OFFSET] & OPCODE_MASK:
            return
        loop = asyncio.get_running_loop()
        client = rate_limit_key(forwarded.client[0])
        lane = self._main_lane
        if self._upstream is not None and self._upstream.accepts(forwarded.query, forwarded.client):
            lane = self._upstream_lane
        if not lane.has_room(client, loop.time()):
            self.dropped += 1
            return
        task = loop.create_task(self._reply(lane.answer, udp, forwarded))
        lane.tasks.admit(task, client)
        task.add_done_callback(lane.tasks.release)

    def _on_readable(self, pair: socket.socket, udp: Sequence[socket.socket]) -> None:
        for _ in range(limits.DNS_UDP_BATCH):
            try:
                data = pair.recv(limits.DNS_FORWARD_BYTES)
            except OSError:  # BlockingIOError means that there are no more datagrams.
                return
            forwarded = _DECODER.decode(data)
            self.submit(udp[forwarded.socket_index], forwarded)

    async def _reply(self, answer: DatagramHandler, udp: socket.socket, forwarded: ForwardedDatagram) -> None:
        started_ns = time.perf_counter_ns()
        try:
            reply = await answer(forwarded.query, forwarded.client)
        except Exception:
            log_internal_error(log, "forwarded_query_failed")
            return
        if reply is None:
            return
        self.tally.record(reply, time.perf_counter_ns() - started_ns)
        with suppress(OSError):  # The client is unreachable or the buffer is full. UDP tolerates the loss.
            udp.sendmsg((reply,), forwarded.source, socket.MSG_DONTWAIT, forwarded.proxy or forwarded.client)
