"""One query to one recursive resolver. `aspen.dns.resolvers` decides whom to ask, and for how long.

Every query has a random ID and a new socket, for which the kernel picks a random port. The socket is
connected, so the kernel discards datagrams from any other address or port. A datagram with the wrong ID or
question is ignored (RFC 5452 §9.1). A query that the resolver rejects is repeated without EDNS
(RFC 6891 §6.2.2), and one whose response is truncated is repeated over TCP.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import time
from collections.abc import Callable
from enum import StrEnum
from math import inf
from typing import Final, NamedTuple

from aspen.base.batch_reader import BatchReader
from aspen.base.tasks import Tasks
from aspen.dns.client import query_tcp
from aspen.dns.exchange import Server, socket_address
from aspen.dns.silence import SILENT_OVER_UDP
from aspen.dns.wire.message import (
    EDE_NOT_AUTHORITATIVE,
    EDE_OPTION,
    EDE_PROHIBITED,
    FLAG_RD,
    FLAG_TC,
    FLAGS_OFFSET,
    ID_BYTES,
    RCODE_MASK,
    RCODE_OFFSET,
    Rcode,
    build_query,
    find_opt,
    is_reply,
    matches_query,
    read_options,
    read_u16,
    section_counts,
)
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.splice import Response, parse_response
from aspen.errors import ConfigError, DnsWireError
from aspen.identity import format_address

# The maximum number of responses from one list of resolvers that an iteration of the event loop handles.
_DNS_UPSTREAM_BATCH_RESPONSES: Final = 256
# The maximum number of TCP connections to resolvers. This also limits how many large responses are parsed in
# one iteration of the event loop.
_DNS_UPSTREAM_TCP_CONNECTIONS: Final = 32
# A longer datagram from a resolver is treated as truncated.
_DNS_UPSTREAM_UDP_BYTES: Final = 4_096

# An unanswered datagram is sent again at this interval.
DNS_UPSTREAM_RESEND_MS: int = 800  # not `Final`, because tests change it


_FINAL_RCODES: Final = frozenset({Rcode.NOERROR, Rcode.NXDOMAIN, Rcode.YXDOMAIN})
"""The response codes that say something about the name. After any other, the next resolver is asked."""
_ERRORS_ABOUT_US: Final = frozenset({EDE_PROHIBITED, EDE_NOT_AUTHORITATIVE})
"""The extended errors that describe this node's access to a resolver, and would mislead its clients."""
_INFO_CODE_BYTES: Final = 2
_IDS_PER_DRAW: Final = 128
_SOCKET_TYPE: Final = int(socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
_RCODE_NAMES: Final = {code.value: code.name for code in Rcode}


class Question(NamedTuple):
    """Everything that a resolver learns about a query."""

    name: bytes
    """The name in wire format and in lower case."""
    rrtype: int
    dnssec_ok: bool = False
    checking_disabled: bool = False


class Outcome(StrEnum):
    """The result of one query to one resolver."""

    ANSWERED = "answered"
    FAILED = "failed"
    """The resolver returned an error such as SERVFAIL, or a malformed response."""
    REFUSED = "refused"
    """The resolver doesn't offer recursion to this node."""
    SILENT = "silent"
    """The resolver didn't respond in time, or is unreachable."""


class Failure(NamedTuple):
    outcome: Outcome
    reason: str
    info_code: int | None = None
    """The Extended DNS Error with which the resolver has explained the failure."""


class Resolver:
    """One resolver, and what its recent responses say about its health."""

    def __init__(self, server: Server) -> None:
        """Raises `ConfigError` unless the host is an IP address."""
        self.server = server
        self.family = int(socket.AF_INET6 if ":" in server[0] else socket.AF_INET)
        self.text = format_address(server).removesuffix(":53")
        try:
            socket.getaddrinfo(*server, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        except OSError as error:
            raise ConfigError(f"the resolver {self.text} is not a usable IP address: {error}") from None
        self.outcomes: dict[Outcome, int] = dict.fromkeys(Outcome, 0)
        self.fault: Outcome | None = None
        """What makes the resolver unusable, or None while it works."""
        self.fault_since_s = 0.0
        """The Unix time at which the current fault began."""
        self.response_count = 0
        """The number of responses of any kind, including those to probes."""
        self.is_being_probed = False
        self.next_verification_s = 0.0
        """The monotonic time before which an error causes no further probe."""

    def has_fault(self) -> bool:
        return self.fault is not None

    def set_fault(self, fault: Outcome | None) -> None:
        if fault is self.fault:
            return
        self.fault = fault
        self.fault_since_s = time.time()


class ResolverQuery:
    """After `start`, `on_result` is called once, unless `cancel` comes first. There is no time limit."""

    def __init__(
        self,
        resolver: Resolver,
        question: Question,
        sockets: QuerySockets,
        on_result: Callable[[ResolverQuery, Response | Failure], None],
        *,
        is_ping: bool = False,
    ) -> None:
        """A ping doesn't ask for recursion, and takes any response for an empty answer."""
        self.resolver = resolver
        self.resend_at_s = inf
        """The event loop's time at which the datagram counts as lost."""
        self._question = question
        self._sockets = sockets
        self._on_result = on_result
        self._is_ping = is_ping
        self._uses_edns = True
        self._message = b""
        self._socket: socket.SocketType | None = None
        self._descriptor = -1
        self._is_cancelled = False
        self._tcp_task: asyncio.Task[None] | None = None

    def start(self, now_s: float) -> None:
        """Have the query sent from a new socket, in the next iteration of the event loop."""
        self.resend_at_s = now_s + DNS_UPSTREAM_RESEND_MS / 1_000
        question = self._question
        self._message = build_query(
            self._sockets.random_id(),
            question.name,
            question.rrtype,
            0 if self._is_ping else FLAG_RD,
            dnssec_ok=question.dnssec_ok,
            checking_disabled=question.checking_disabled,
            use_edns=self._uses_edns,
        )
        self._sockets.send_soon(self)

    def resend(self, now_s: float) -> None:
        self.resend_at_s = now_s + DNS_UPSTREAM_RESEND_MS / 1_000
        self._send()

    def cancel(self) -> None:
        self._is_cancelled = True
        self._close_socket()
        if self._tcp_task is not None:
            self._tcp_task.cancel()

    def _open_socket(self) -> None:
        if self._is_cancelled:
            return
        try:
            # This is the base class of `socket.socket`, which is much slower to create and to close.
            self._socket = sock = socket.SocketType(self.resolver.family, _SOCKET_TYPE)
            self._descriptor = sock.fileno()
            sock.connect(socket_address(self.resolver.server))
            self._sockets.watch(self._descriptor, self)
        except OSError:
            self._fail_as_unreachable()

    def _send(self) -> None:
        try:
            if self._socket is not None:
                self._socket.send(self._message)
        except OSError:
            self._fail_as_unreachable()

    def _close_socket(self) -> None:
        if self._socket is not None:
            self._sockets.unwatch(self._descriptor)
            self._socket.close()
            self._socket = None
        self.resend_at_s = inf

    def _fail_as_unreachable(self) -> None:
        self._close_socket()
        self._on_result(self, Failure(Outcome.SILENT, "unreachable"))

    def _receive(self) -> bytes | None:
        """Read a datagram. If it is the response, close the socket and return it."""
        assert self._socket is not None
        try:
            # The extra byte reveals a datagram that was cut off.
            message = self._socket.recv(_DNS_UPSTREAM_UDP_BYTES + 1)
        except BlockingIOError:
            return None
        except OSError:
            self._fail_as_unreachable()
            return None
        if not (matches_query(message, self._message) or _is_bare_error(message, self._message)):
            return None
        self._close_socket()
        return message

    def _on_response(self, message_untrusted: bytes) -> None:
        if self._is_cancelled:  # Another resolver has answered earlier in the same batch.
            return
        message = message_untrusted
        self.resolver.response_count += 1
        SILENT_OVER_UDP.discard(self.resolver.server)
        if self.resolver.fault is Outcome.SILENT:
            self.resolver.set_fault(None)
        if self._is_ping:
            self._on_result(self, Response(Rcode.NOERROR, [], []))
        elif self._uses_edns and _rejects_edns(message):
            self._uses_edns = False
            self.start(asyncio.get_running_loop().time())
        elif message[FLAGS_OFFSET] & FLAG_TC or len(message) > _DNS_UPSTREAM_UDP_BYTES:
            self._tcp_task = self._sockets.tcp_tasks.start(self._repeat_over_tcp())
        else:
            self._on_result(self, self._evaluate(message))

    async def _repeat_over_tcp(self) -> None:
        result = await self._ask_over_tcp()
        self._tcp_task = None
        self._on_result(self, result)

    async def _ask_over_tcp(self) -> Response | Failure:
        try:
            async with self._sockets.tcp_slots:
                message = await query_tcp(self.resolver.server, self._message)
        except OSError:
            return Failure(Outcome.FAILED, "unreachable over TCP")
        if not matches_query(message, self._message) or message[FLAGS_OFFSET] & FLAG_TC:
            return Failure(Outcome.FAILED, "the response over TCP is truncated or doesn't match the query")
        return self._evaluate(message)

    def _evaluate(self, message_untrusted: bytes) -> Response | Failure:
        """Parse a complete response. A final one clears the resolver's fault."""
        try:
            response = parse_response(message_untrusted)
        except DnsWireError as error:
            return Failure(Outcome.FAILED, str(error))
        if response.rcode == Rcode.REFUSED or response.is_referral:
            return Failure(Outcome.REFUSED, "recursion refused", _info_code(response))
        if response.rcode not in _FINAL_RCODES:
            reason = _RCODE_NAMES.get(response.rcode, f"RCODE {response.rcode}")
            return Failure(Outcome.FAILED, reason, _info_code(response))
        self.resolver.set_fault(None)
        return response


class QuerySockets:
    """Serves the UDP sockets of a group of queries, and limits their TCP connections.

    The sockets have their own epoll instance, because registering them with the event loop is much slower.
    Each step is done for a whole batch of queries before the next, which keeps its code in the CPU's caches.
    """

    def __init__(self) -> None:
        self.tcp_slots = asyncio.Semaphore(_DNS_UPSTREAM_TCP_CONNECTIONS)
        self.tcp_tasks = Tasks()
        self._epoll: select.epoll | None = None
        """This is opened with the first socket, so that a lack of descriptors only fails a query."""
        self._reader: BatchReader | None = None
        self._by_descriptor: dict[int, ResolverQuery] = {}
        self._unsent: list[ResolverQuery] = []
        self._ids: list[int] = []

    async def close(self) -> None:
        if self._epoll is not None and self._reader is not None:
            self._reader.close()
            self._epoll.close()
            self._epoll = None
        await self.tcp_tasks.stop()

    def random_id(self) -> int:
        if not self._ids:
            drawn = os.urandom(_IDS_PER_DRAW * ID_BYTES)
            self._ids = [read_u16(drawn, index * ID_BYTES) for index in range(_IDS_PER_DRAW)]
        return self._ids.pop()

    def send_soon(self, query: ResolverQuery) -> None:
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send_all)
        self._unsent.append(query)

    def watch(self, descriptor: int, query: ResolverQuery) -> None:
        if self._epoll is None:
            self._epoll = select.epoll()
            self._reader = BatchReader(self._epoll.fileno(), self._receive_all)
        self._epoll.register(descriptor, select.EPOLLIN)
        self._by_descriptor[descriptor] = query

    def unwatch(self, descriptor: int) -> None:
        """The caller must close the socket, which removes it from the epoll instance."""
        self._by_descriptor.pop(descriptor, None)

    def _send_all(self) -> None:
        queries, self._unsent = self._unsent, []
        for query in queries:
            query._open_socket()
        for query in queries:
            query._send()

    def _receive_all(self) -> int:
        assert self._epoll is not None
        responses: list[tuple[ResolverQuery, bytes]] = []
        for descriptor, _ in self._epoll.poll(0, _DNS_UPSTREAM_BATCH_RESPONSES):
            query = self._by_descriptor.get(descriptor)
            if query is not None and (message := query._receive()) is not None:
                responses.append((query, message))
        for query, message in responses:
            query._on_response(message)
        return len(responses)


def _rejects_edns(message_untrusted: bytes) -> bool:
    """Return True for the errors with which servers react to an OPT record that they don't understand."""
    rcode = message_untrusted[RCODE_OFFSET] & RCODE_MASK
    if rcode == Rcode.SERVFAIL:
        opt_start, _, _ = find_opt(message_untrusted)
        return not opt_start
    return rcode in (Rcode.FORMERR, Rcode.NOTIMP)  # Some of them echo the OPT record.


def _info_code(response: Response) -> int | None:
    """Return the first Extended DNS Error of a response that concerns the queried name."""
    for code, data in read_options(response.options):
        if code == EDE_OPTION and len(data) >= _INFO_CODE_BYTES:
            info_code = int.from_bytes(data[:_INFO_CODE_BYTES], "big")
            if info_code not in _ERRORS_ABOUT_US:
                return info_code
    return None


def _is_bare_error(message_untrusted: bytes, query: bytes) -> bool:
    """Return True for an error without a question, as Unbound sends to clients outside its ACL.

    Accepting it is safe, because it only causes another query.
    """
    message = message_untrusted
    if not is_reply(message, query) or message[RCODE_OFFSET] & RCODE_MASK in _FINAL_RCODES:
        return False
    question_count, *_ = section_counts(message)
    return question_count == 0 or len(message) == HEADER_BYTES
