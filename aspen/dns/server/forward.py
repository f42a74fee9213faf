"""Passes queries that a UDP worker can't answer to the node process.

A worker only reads the replica. Signed messages (RFC 8945), updates (RFC 2136) and queries that must wait for
a read barrier need the node process. The worker sends it the datagram and the client's address through a
socket pair. The node process sends the reply through its own copy of the worker's socket, so the client sees
one server. If a queue is full, the datagram is dropped, as UDP permits, and the client asks again. A client
may take as much room as it leaves to others.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from aspen import limits
from aspen.base.ratelimit import Guard, Rate, RateLimiter, peer_of
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.server.sockets import Ancillary
from aspen.dns.wire.message import AXFR, IXFR, OPCODE_MASK, TSIG
from aspen.dns.wire.name import HEADER_BYTES, read_name
from aspen.dns.wire.tsig import read_tsig
from aspen.errors import DnsWireError

log = structlog.get_logger("aspen.dns.forward")

_CLASS_IN: Final = b"\x00\x01"
_AXFR_MARK: Final = AXFR.to_bytes(2, "big") + _CLASS_IN
_TSIG_MARK: Final = TSIG.to_bytes(2, "big")
_IXFR_MARK: Final = IXFR.to_bytes(2, "big") + _CLASS_IN
_OPCODES: Final = frozenset({4 << 3, 5 << 3})
"""NOTIFY and UPDATE in octet 2 of the header."""


class Forwarded(NamedTuple):
    """A datagram from a worker."""

    query: bytes
    client: tuple[Any, ...]
    """The sender's address in the form of the socket."""
    source: Ancillary
    """Ancillary data to send the reply with (`reply_source`)."""


Answer = Callable[[bytes, Any], Awaitable[bytes | None]]
"""Answers a client's datagram. Returns None if it must not be answered."""

_DECODER: Final = msgspec.msgpack.Decoder(Forwarded)


def needs_node(query_untrusted: bytes) -> bool:
    """Whether a datagram is one for the node process: NOTIFY, UPDATE, signed, or IXFR.

    A glance tells nearly always that it isn't. Where the octets that would show it do stand in the
    message, it is parsed: an ordinary query that holds them on purpose must not get round cookies and
    rate limits.
    """
    query = query_untrusted
    if len(query) < HEADER_BYTES:
        return False
    if query[2] & OPCODE_MASK in _OPCODES:
        return True
    if _IXFR_MARK in query:
        return _asks_for(query, IXFR) or _is_signed(query)
    return _TSIG_MARK in query and _is_signed(query)


def _asks_for(query: bytes, qtype: int) -> bool:
    try:
        _, offset = read_name(query, HEADER_BYTES)
    except DnsWireError:
        return False
    return query[offset : offset + 2] == qtype.to_bytes(2, "big")


def _is_signed(query: bytes) -> bool:
    """Whether there is a TSIG record, or the message is too broken to tell: then it is FORMERR's."""
    try:
        return read_tsig(query) is not None
    except DnsWireError:
        return True


def needs_time(query_untrusted: bytes) -> bool:
    """As `needs_node`, of a message that came by a connection: there, AXFR too."""
    query = query_untrusted
    return needs_node(query) or (_AXFR_MARK in query and _asks_for(query, AXFR))


def forward_pair() -> tuple[socket.socket, socket.socket]:
    """The node's end and the worker's end. Raises `OSError`."""
    node, worker = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    for end in (node, worker):
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, limits.DNS_FORWARD_BUFFER_BYTES)
    return node, worker


def pass_on(pair: socket.socket, datagram: Forwarded) -> bool:
    """Hand a datagram to the node process, from a worker; False if it is lost."""
    try:
        pair.send(msgspec.msgpack.encode(datagram), socket.MSG_DONTWAIT)
    except OSError:  # the queue is full, or the node is ending
        return False
    return True


class ForwardedQueries:
    """The node's side: takes what workers pass on, has it answered, and replies for them."""

    def __init__(self, answer: Answer, sockets: Sequence[tuple[socket.socket, socket.socket]] = ()) -> None:
        """Reads from `sockets` until `close`, which doesn't close them. For each worker, they are the node's
        end of its pair and its UDP socket."""
        self._sockets = sockets
        self._answer = answer
        self._tasks: Guard[asyncio.Task[None]] = Guard(limits.DNS_FORWARDED, limits.DNS_FORWARDED)
        """Answers in progress."""
        self.tally = ResponseTally()
        self.dropped = 0
        """Datagrams that found too many others waiting, or came too fast for all."""
        self._limiter = RateLimiter(Rate(limits.DNS_FORWARDED_PER_S, limits.DNS_FORWARDED), peers=1)
        """A flood must leave the event loop time for consensus."""
        for pair, udp in sockets:
            asyncio.get_running_loop().add_reader(pair.fileno(), self._take, pair, udp)

    async def close(self) -> None:
        loop = asyncio.get_running_loop()
        for pair, _ in self._sockets:
            if pair.fileno() >= 0:
                loop.remove_reader(pair.fileno())
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def submit(self, udp: socket.socket, forwarded: Forwarded) -> None:
        """Have a datagram answered by and by, and the reply sent by the socket it came in at."""
        loop, client = asyncio.get_running_loop(), peer_of(forwarded.client[0])
        room = limits.DNS_FORWARDED - len(self._tasks)
        if self._tasks.count(client) >= room or self._limiter.take(None, loop.time()):
            self.dropped += 1
            return
        task = loop.create_task(self._reply(udp, forwarded))
        self._tasks.admit(task, client)
        task.add_done_callback(self._tasks.release)

    def _take(self, pair: socket.socket, udp: socket.socket) -> None:
        for _ in range(limits.DNS_UDP_BATCH):
            try:
                data = pair.recv(limits.DNS_FORWARD_BYTES)
            except OSError:  # BlockingIOError: none left
                return
            self.submit(udp, _DECODER.decode(data))

    async def _reply(self, udp: socket.socket, forwarded: Forwarded) -> None:
        began_ns = time.perf_counter_ns()
        try:
            reply = await self._answer(forwarded.query, forwarded.client)
        except Exception:
            log.exception("a passed-on query failed")
            return
        if reply is None:
            return
        self.tally.note(reply, time.perf_counter_ns() - began_ns)
        with suppress(OSError):  # an unreachable client, or no room: UDP may lose
            udp.sendmsg((reply,), forwarded.source, socket.MSG_DONTWAIT, forwarded.client)
