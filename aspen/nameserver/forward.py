"""Forwards requests that a UDP worker can't handle to the node process.

A worker can only read the replica. TSIG-signed messages (RFC 8945), dynamic updates (RFC 2136) and queries
that need a consistent read must go to the node process. The worker passes on the datagram and the client's
address over a socket pair. The node process replies through its own copy of the worker's socket, so the
client sees a single server (see `forwarded_queries`). If a queue is full, the datagram is dropped and the
client will retry.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.ratelimit import Rate, SharedRateLimiter
from aspen.base.send_queue import send_queue_bytes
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
from aspen.transport.sockets import Ancillary

# While this much kernel memory is queued for the node process, a worker limits each client to that rate.
# A typical query takes about 770 bytes.
_DNS_UPSTREAM_BACKLOG_BYTES: Final = 768 * 1_024

# Byte patterns that must occur in a message that is a transfer request or has a TSIG record. They are
# searched with `find`, because `in` raises and catches an exception internally.
_CLASS_IN: Final = b"\x00\x01"
_AXFR_PATTERN: Final = AXFR.to_bytes(2, "big") + _CLASS_IN
_TSIG_PATTERN: Final = TSIG.to_bytes(2, "big")
_IXFR_PATTERN: Final = IXFR.to_bytes(2, "big") + _CLASS_IN

# The maximum size of a forwarded query, including the client's address.
DNS_FORWARD_BYTES: Final = 8_192

# The buffer size of the channel between a worker and the node process.
DNS_FORWARD_BUFFER_BYTES: Final = 1_048_576

# This part of the burst of upstream queries is reserved for clients that stay within
# `DNS_UPSTREAM_LIGHT_PER_S` and the following burst size.
DNS_UPSTREAM_RESERVE: Final = 300
DNS_UPSTREAM_LIGHT_BURST: Final = 50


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


_new_tuple: Final = tuple.__new__
_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(
    tuple[bytes, tuple[Any, ...], Ancillary, tuple[Any, ...] | None, int]
)
"""Decodes the fields of a `ForwardedDatagram`, whose own annotations don't survive compilation."""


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
    if query.find(_IXFR_PATTERN) >= 0:
        return _has_qtype(query, IXFR) or _is_signed(query)
    return query.find(_TSIG_PATTERN) >= 0 and _is_signed(query)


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
    if len(query) < HEADER_BYTES or query[FLAGS_OFFSET] & OPCODE_MASK or query.find(_TSIG_PATTERN) < 0:
        return False
    return _is_signed(query) and not (_has_qtype(query, AXFR) or _has_qtype(query, IXFR))


def needs_deferring(query_untrusted: bytes) -> bool:
    """Like `needs_node`, but for stream transports, where AXFR requests must be deferred as well."""
    query = query_untrusted
    return needs_node(query) or (query.find(_AXFR_PATTERN) >= 0 and _has_qtype(query, AXFR))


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
        light=Rate(limits.DNS_UPSTREAM_LIGHT_PER_S, DNS_UPSTREAM_LIGHT_BURST),
        reserve=DNS_UPSTREAM_RESERVE,
    )


def create_forward_sockets() -> tuple[socket.socket, socket.socket]:
    """Return a new socket pair: the node's end and the worker's end. Raises `OSError`."""
    node, worker = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    for end in (node, worker):
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, DNS_FORWARD_BUFFER_BYTES)
    return node, worker


def forward_to_node(pair: socket.socket, datagram: ForwardedDatagram) -> bool:
    """Send a datagram from a worker to the node process. Return False if it was dropped."""
    try:
        pair.send(_ENCODER.encode(datagram), socket.MSG_DONTWAIT)
    except OSError:  # The queue is full, or the node is shutting down.
        return False
    return True


def receive_from_worker(pair: socket.socket) -> list[ForwardedDatagram]:
    """Return a batch of the datagrams that are waiting at the node's end of a socket pair."""
    messages = []
    try:
        for _ in range(limits.DNS_UDP_BATCH):
            messages.append(pair.recv(DNS_FORWARD_BYTES))
    except OSError:  # BlockingIOError means that there are no more datagrams.
        pass
    return [_new_tuple(ForwardedDatagram, _DECODER.decode(message)) for message in messages]


def is_node_behind(pair: socket.socket) -> bool:
    """Return True if a worker's datagrams are piling up, because the node process is slow or stalled.

    The rate limit alone would then let one client fill the queue, which drops datagrams indiscriminately.
    At least half of the queue is left for light clients.
    """
    queued_bytes = send_queue_bytes(pair)
    if not queued_bytes:
        return False
    buffer_bytes = pair.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)  # `net.core.wmem_max` may cap it.
    return queued_bytes >= min(_DNS_UPSTREAM_BACKLOG_BYTES, buffer_bytes // 2)
