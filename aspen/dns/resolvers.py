"""Queries a list of recursive resolvers, with failover between them.

The resolvers are asked in their configured order. The next one is asked as soon as the current one returns an
error, or has been silent for `DNS_UPSTREAM_NEXT_MS`. A resolver that is merely slow can still answer after
that. A silent resolver moves to the end of the order, and is probed until it responds again.

Equal questions that are asked at the same time share one query. Besides saving work, this makes a forwarding
loop harmless: a question that comes back from a resolver waits for itself, and fails once. It also denies an
attacker the many outstanding queries that a birthday attack needs (RFC 5452 §5).

Every query has a random ID and a new socket, for which the kernel picks a random port. The socket is
connected, so the kernel discards datagrams from any other address or port. A datagram with the wrong ID or
question is ignored (RFC 5452 §9.1). Nothing is cached or validated.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from itertools import product
from typing import Final, NamedTuple

import structlog

from aspen import limits
from aspen.base.networks import UNKNOWN_ADDRESS, packed_address, unmapped
from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks
from aspen.dns.client import query_tcp
from aspen.dns.exchange import Server, udp_exchange, udp_socket
from aspen.dns.wire.message import (
    FLAG_RD,
    FLAG_TC,
    FLAGS_OFFSET,
    NS,
    RCODE_MASK,
    RCODE_OFFSET,
    Rcode,
    build_query,
    is_reply,
    matches_query,
    section_counts,
)
from aspen.dns.wire.name import HEADER_BYTES, ROOT
from aspen.dns.wire.splice import Response, parse_response
from aspen.errors import ConfigError, DnsWireError, NetworkError
from aspen.identity import format_address

log = structlog.get_logger("aspen.dns.resolvers")

_FINAL_RCODES: Final = frozenset({Rcode.NOERROR, Rcode.NXDOMAIN, Rcode.YXDOMAIN})
"""The response codes that say something about the name. After any other, the next resolver is asked."""
_TIMED_OUT: Final = "dns_timeout"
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


class Resolver:
    """One resolver, and what its recent responses say about its health."""

    def __init__(self, server: Server) -> None:
        """Raises `ConfigError` unless the host is an IP address."""
        self.server = server
        self.text = format_address(server).removesuffix(":53")
        try:
            socket.getaddrinfo(*server, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        except OSError as error:
            raise ConfigError(f"the resolver {self.text} is not a usable IP address: {error}") from None
        self.outcomes: Counter[Outcome] = Counter()
        self.fault: Outcome | None = None
        """`SILENT` or `REFUSED` while the resolver is unusable, and None otherwise."""
        self.fault_since_s = 0.0
        """The Unix time at which the current fault began."""
        self.response_count = 0
        """The number of responses of any kind, including those to probes."""
        self.is_being_probed = False

    def set_fault(self, fault: Outcome | None) -> None:
        if fault is self.fault:
            return
        self.fault = fault
        self.fault_since_s = time.time()


@dataclass(slots=True)
class _SharedQuery:
    task: asyncio.Task[Response]
    waiter_count: int = 0


class Resolvers:
    """Answers questions through the first resolver that works. Call `close` when done."""

    def __init__(self, servers: Sequence[Server], *, monitors_faults: bool = True) -> None:
        """Raises `ConfigError` unless all hosts are IP addresses.

        Without `monitors_faults`, a faulty resolver is neither logged nor probed. That suits a single check.
        """
        self._monitors_faults = monitors_faults
        self.members = [Resolver(server) for server in dict.fromkeys(servers)]
        self.shared_count = 0
        """The number of questions that joined a query that was already in progress."""
        self._queries: dict[Question, _SharedQuery] = {}
        self._addresses = {unmapped(packed_address(server)) for server in servers}
        self._looping_until_s: dict[tuple[bytes, int], float] = {}
        """By name and type, the time until which a question from a resolver's address fails at once."""
        self._tcp_slots = asyncio.Semaphore(limits.DNS_UPSTREAM_TCP_CONNECTIONS)
        self._tasks = Tasks()

    async def close(self) -> None:
        await self._tasks.stop()

    async def query(self, question: Question, client: bytes = UNKNOWN_ADDRESS) -> Response:
        """Return a response with the code NOERROR, NXDOMAIN or YXDOMAIN.

        `client` is the packed address of the machine that has asked the question, if any.

        Raises `NetworkError` if every resolver fails. Its message is the reason for the last failure.
        """
        if unmapped(client) in self._addresses:
            return await self._query_for_resolver(question)
        return await self._share(question)

    async def _query_for_resolver(self, question: Question) -> Response:
        """Answer a question from a resolver's own address, which may be our question coming back.

        Sharing alone ends a loop only slowly, because a resolver changes the DO and CD flags, and retries
        after SERVFAIL. The question therefore first waits for a pending query with any flags. If that query
        times out, the resolver's retries fail at once. An ordinary program on the resolver's machine loses
        nothing but time.
        """
        key = (question.name, question.rrtype)
        if time.monotonic() < self._looping_until_s.get(key, 0):
            raise NetworkError(_TIMED_OUT, "timed out, possibly in a forwarding loop")
        variants = [question, *(Question(*key, *flags) for flags in product((False, True), repeat=2))]
        pending = next((variant for variant in variants if variant in self._queries), None)
        if pending is not None:
            try:
                response = await self._share(pending)
            except NetworkError as error:
                if error.code == _TIMED_OUT:
                    until_s = time.monotonic() + limits.DNS_UPSTREAM_LOOP_MS / 1_000
                    keep_latest(self._looping_until_s, key, until_s, limits.DNS_UPSTREAM_WAITING)
                if error.code == _TIMED_OUT or pending == question:
                    raise
            else:
                if pending == question:
                    return response
        return await self._share(question)

    async def _share(self, question: Question) -> Response:
        """Wait for the pending query for a question, and start one if there is none."""
        shared = self._queries.get(question)
        if shared is None or shared.task.done():
            shared = _SharedQuery(self._tasks.start(self._ask_in_turn(question)))
            self._queries[question] = shared
        else:
            self.shared_count += 1
        shared.waiter_count += 1
        try:
            return await asyncio.shield(shared.task)
        finally:
            shared.waiter_count -= 1
            if not shared.waiter_count:
                # A query never outlives its callers, so a limit on the callers also limits the open sockets.
                shared.task.cancel()
                if self._queries.get(question) is shared:
                    del self._queries[question]

    async def _ask_in_turn(self, question: Question) -> Response:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limits.DNS_UPSTREAM_TIMEOUT_MS / 1_000
        # The sort is stable, so the configured order holds within both groups.
        order = sorted(self.members, key=lambda resolver: resolver.fault is Outcome.SILENT)
        running: set[asyncio.Task[Response | str]] = set()
        reason = "no resolver is configured"
        try:
            for resolver in order:
                response_count = resolver.response_count
                attempt = self._tasks.start(self._ask(resolver, question))
                running.add(attempt)
                is_last = resolver is order[-1]
                wait_until = loop.time() + limits.DNS_UPSTREAM_NEXT_MS / 1_000
                if is_last:
                    wait_until = max(wait_until, deadline)
                while attempt in running or (is_last and running):
                    done, running = await asyncio.wait(
                        running, timeout=wait_until - loop.time(), return_when=asyncio.FIRST_COMPLETED
                    )
                    if not done:
                        break
                    for result in [task.result() for task in done]:
                        if isinstance(result, Response):
                            return result
                        reason = result
                if attempt in running:
                    resolver.outcomes[Outcome.SILENT] += 1
                    # If the resolver has answered other queries meanwhile, only this name is slow.
                    if resolver.response_count == response_count:
                        self._report_fault(resolver, Outcome.SILENT)
            if running:
                raise NetworkError(_TIMED_OUT, "timed out")
            raise NetworkError("dns_unreachable", reason)
        finally:
            for task in running:
                task.cancel()

    async def _ask(self, resolver: Resolver, question: Question) -> Response | str:
        """Query one resolver, without a time limit. Return its final response, or the reason for failure."""
        query = build_query(
            secrets.randbits(16),
            question.name,
            question.rrtype,
            FLAG_RD,
            dnssec_ok=question.dnssec_ok,
            checking_disabled=question.checking_disabled,
        )
        try:
            message = await _query_udp(resolver, query)
        except OSError:
            resolver.outcomes[Outcome.SILENT] += 1
            self._report_fault(resolver, Outcome.SILENT)
            return "unreachable"
        try:
            if message[FLAGS_OFFSET] & FLAG_TC or len(message) > limits.DNS_UPSTREAM_UDP_BYTES:
                message = await self._query_tcp(resolver, query)
            response = parse_response(message)
        except (OSError, DnsWireError) as error:
            resolver.outcomes[Outcome.FAILED] += 1
            return "unreachable over TCP" if isinstance(error, OSError) else str(error)
        if _refuses_recursion(response):
            resolver.outcomes[Outcome.REFUSED] += 1
            self._report_fault(resolver, Outcome.REFUSED)
            return "recursion refused"
        resolver.set_fault(None)
        if response.rcode not in _FINAL_RCODES:
            resolver.outcomes[Outcome.FAILED] += 1
            return _RCODE_NAMES.get(response.rcode, f"RCODE {response.rcode}")
        resolver.outcomes[Outcome.ANSWERED] += 1
        return response

    async def _query_tcp(self, resolver: Resolver, query: bytes) -> bytes:
        async with self._tcp_slots:
            message = await query_tcp(resolver.server, query)
        if not matches_query(message, query) or message[FLAGS_OFFSET] & FLAG_TC:
            raise DnsWireError("the response over TCP is truncated or doesn't match the query")
        return message

    # --- faults -------------------------------------------------------------------------------

    def _report_fault(self, resolver: Resolver, fault: Outcome) -> None:
        resolver.set_fault(fault)
        if self._monitors_faults and not resolver.is_being_probed:
            resolver.is_being_probed = True
            self._tasks.start(self._probe_until_recovered(resolver))

    async def _probe_until_recovered(self, resolver: Resolver) -> None:
        """Probe a faulty resolver, because it may get no other queries that would show its recovery.

        Logging from here limits a flapping resolver to two log events in each probe interval.
        """
        log.warning("resolver_failed", resolver=resolver.text, reason=str(resolver.fault))
        while resolver.fault is not None:
            await asyncio.sleep(limits.DNS_UPSTREAM_PROBE_MS / 1_000)
            if resolver.fault is not None:
                with suppress(TimeoutError, OSError, DnsWireError):
                    async with asyncio.timeout(limits.DNS_UPSTREAM_NEXT_MS / 1_000):
                        await _probe(resolver)
        resolver.is_being_probed = False
        log.info("resolver_recovered", resolver=resolver.text)


async def _probe(resolver: Resolver) -> None:
    """Ask a faulty resolver for the root's name servers, and clear its fault if the response allows it."""
    if resolver.fault is Outcome.SILENT:
        # Any response will do. Without RD, the probe can't enter a forwarding loop, which looks like silence.
        await _query_udp(resolver, build_query(secrets.randbits(16), ROOT, NS))
        return
    message = await _query_udp(resolver, build_query(secrets.randbits(16), ROOT, NS, FLAG_RD))
    if not _refuses_recursion(parse_response(message)):
        resolver.set_fault(None)


def _refuses_recursion(response: Response) -> bool:
    return response.rcode == Rcode.REFUSED or response.is_referral


async def _query_udp(resolver: Resolver, query: bytes) -> bytes:
    """Send a query from a new socket, and wait for the matching datagram. Raises `OSError`."""
    with udp_socket(resolver.server) as sock:
        # The extra byte reveals a datagram that was cut off.
        message = await udp_exchange(sock, query, _is_response, limits.DNS_UPSTREAM_UDP_BYTES + 1)
    resolver.response_count += 1
    if resolver.fault is Outcome.SILENT:
        resolver.set_fault(None)
    return message


def _is_response(message_untrusted: bytes, query: bytes) -> bool:
    return matches_query(message_untrusted, query) or _is_bare_error(message_untrusted, query)


def _is_bare_error(message_untrusted: bytes, query: bytes) -> bool:
    """Return True for an error that consists of a header, as Unbound sends to clients outside its ACL.

    Such a message has no question to compare. Accepting it is safe, because it only causes a failover.
    """
    message = message_untrusted
    if len(message) != HEADER_BYTES or not is_reply(message, query):
        return False
    return not any(section_counts(message)) and message[RCODE_OFFSET] & RCODE_MASK not in _FINAL_RCODES
