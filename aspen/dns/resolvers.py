"""Queries a list of recursive resolvers, with failover between them.

The resolvers are asked in their configured order. The next one is asked as soon as the current one returns an
error, or has been silent for `DNS_UPSTREAM_NEXT_MS`. A resolver that is merely slow can still answer after
that. A silent resolver moves to the end of the order, and is probed until it responds again. An unanswered
datagram is sent again, and a query that the resolver rejects is repeated without EDNS (RFC 6891 §6.2.2).

An error may concern only one name, which is blocked or bogus. It therefore counts as a fault of the resolver
only if a probe for another name fails too.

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
from collections.abc import Callable, Sequence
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
from aspen.dns.exchange import Server, udp_response, udp_socket
from aspen.dns.wire.message import (
    EDE_NO_REACHABLE_AUTHORITY,
    EDE_NOT_AUTHORITATIVE,
    EDE_OPTION,
    EDE_PROHIBITED,
    FLAG_RD,
    FLAG_TC,
    FLAGS_OFFSET,
    NS,
    RCODE_MASK,
    RCODE_OFFSET,
    Rcode,
    build_query,
    find_opt,
    is_reply,
    matches_query,
    read_options,
    section_counts,
)
from aspen.dns.wire.name import HEADER_BYTES, ROOT
from aspen.dns.wire.splice import Response, parse_response
from aspen.errors import ConfigError, DnsWireError, NetworkError
from aspen.identity import format_address

log = structlog.get_logger("aspen.dns.resolvers")

_FINAL_RCODES: Final = frozenset({Rcode.NOERROR, Rcode.NXDOMAIN, Rcode.YXDOMAIN})
"""The response codes that say something about the name. After any other, the next resolver is asked."""
_ERRORS_ABOUT_US: Final = frozenset({EDE_PROHIBITED, EDE_NOT_AUTHORITATIVE})
"""The extended errors that describe this node's access to a resolver, and would mislead its clients."""
_INFO_CODE_BYTES: Final = 2
_TIMED_OUT: Final = "dns_timeout"
_RCODE_NAMES: Final = {code.value: code.name for code in Rcode}


class Question(NamedTuple):
    """Everything that a resolver learns about a query."""

    name: bytes
    """The name in wire format and in lower case."""
    rrtype: int
    dnssec_ok: bool = False
    checking_disabled: bool = False


ROOT_SERVERS: Final = Question(ROOT, NS)


class ResolversFailed(NetworkError):
    """No resolver has answered a question."""

    def __init__(self, code: str, reason: str, info_code: int = EDE_NO_REACHABLE_AUTHORITY) -> None:
        """`info_code` is the Extended DNS Error for the client (RFC 8914)."""
        super().__init__(code, reason)
        self.info_code = info_code


class Outcome(StrEnum):
    """The result of one query to one resolver."""

    ANSWERED = "answered"
    FAILED = "failed"
    """The resolver returned an error such as SERVFAIL, or a malformed response."""
    REFUSED = "refused"
    """The resolver doesn't offer recursion to this node."""
    SILENT = "silent"
    """The resolver didn't respond in time, or is unreachable."""


class _Failure(NamedTuple):
    outcome: Outcome
    reason: str
    info_code: int | None = None
    """The Extended DNS Error with which the resolver has explained the failure."""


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
        """What makes the resolver unusable, or None while it works."""
        self.fault_since_s = 0.0
        """The Unix time at which the current fault began."""
        self.response_count = 0
        """The number of responses of any kind, including those to probes."""
        self.is_being_probed = False
        self.next_verification_s = 0.0
        """The monotonic time before which an error causes no further probe."""

    def set_fault(self, fault: Outcome | None) -> None:
        if fault is self.fault:
            return
        self.fault = fault
        self.fault_since_s = time.time()


@dataclass(slots=True)
class _SharedQuery:
    task: asyncio.Task[Response]
    waiter_count: int = 0
    has_returned: bool = False
    """True if a resolver has asked us the same. Sending the query again would then only feed a loop."""


class Resolvers:
    """Answers questions through the first resolver that works. Call `close` when done."""

    def __init__(
        self, servers: Sequence[Server], *, monitors_faults: bool = True, probe: Question = ROOT_SERVERS
    ) -> None:
        """Raises `ConfigError` unless all hosts are IP addresses.

        Without `monitors_faults`, a faulty resolver is neither logged nor probed. That suits a single check.
        `probe` is a question that every working resolver answers.
        """
        self._probe_question = probe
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

        Raises `ResolversFailed` if every resolver fails. Its message is the reason.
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
            raise ResolversFailed(_TIMED_OUT, "timed out, possibly in a forwarding loop")
        variants = [question, *(Question(*key, *flags) for flags in product((False, True), repeat=2))]
        pending = next((variant for variant in variants if variant in self._queries), None)
        if pending is not None:
            self._queries[pending].has_returned = True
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
        running: set[asyncio.Task[Response | _Failure]] = set()
        failure = _Failure(Outcome.FAILED, "no resolver is configured")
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
                        if failure.info_code is None:
                            failure = result
                if attempt in running:
                    resolver.outcomes[Outcome.SILENT] += 1
                    # If the resolver has answered other queries meanwhile, only this name is slow.
                    if resolver.response_count == response_count:
                        self._report_fault(resolver, Outcome.SILENT)
            code = _TIMED_OUT if running else "dns_unreachable"
            if failure.info_code is not None:
                raise ResolversFailed(code, failure.reason, failure.info_code)
            raise ResolversFailed(code, "timed out" if running else failure.reason)
        finally:
            for task in running:
                task.cancel()

    async def _ask(self, resolver: Resolver, question: Question) -> Response | _Failure:
        """Query one resolver, and record what the result says about its health."""
        result = await self._exchange(resolver, question)
        outcome = Outcome.ANSWERED if isinstance(result, Response) else result.outcome
        resolver.outcomes[outcome] += 1
        if outcome is Outcome.SILENT:
            self._report_fault(resolver, outcome)
        elif outcome is not Outcome.ANSWERED:
            self._suspect(resolver)
        return result

    async def _exchange(self, resolver: Resolver, question: Question) -> Response | _Failure:
        """Query one resolver, without a time limit. A final response clears its fault."""

        def may_be_lost() -> bool:
            shared = self._queries.get(question)
            return shared is None or not shared.has_returned

        query = _build_query(question, use_edns=True)
        try:
            message = await _query_udp(resolver, query, may_be_lost)
            if _rejects_edns(message):
                query = _build_query(question, use_edns=False)
                message = await _query_udp(resolver, query, may_be_lost)
        except OSError:
            return _Failure(Outcome.SILENT, "unreachable")
        try:
            if message[FLAGS_OFFSET] & FLAG_TC or len(message) > limits.DNS_UPSTREAM_UDP_BYTES:
                message = await self._query_tcp(resolver, query)
            response = parse_response(message)
        except OSError:
            return _Failure(Outcome.FAILED, "unreachable over TCP")
        except DnsWireError as error:
            return _Failure(Outcome.FAILED, str(error))
        if response.rcode == Rcode.REFUSED or response.is_referral:
            return _Failure(Outcome.REFUSED, "recursion refused", _info_code(response))
        if response.rcode not in _FINAL_RCODES:
            reason = _RCODE_NAMES.get(response.rcode, f"RCODE {response.rcode}")
            return _Failure(Outcome.FAILED, reason, _info_code(response))
        resolver.set_fault(None)
        return response

    async def _query_tcp(self, resolver: Resolver, query: bytes) -> bytes:
        async with self._tcp_slots:
            message = await query_tcp(resolver.server, query)
        if not matches_query(message, query) or message[FLAGS_OFFSET] & FLAG_TC:
            raise DnsWireError("the response over TCP is truncated or doesn't match the query")
        return message

    # --- faults -------------------------------------------------------------------------------

    def _suspect(self, resolver: Resolver) -> None:
        """Find out whether a resolver that has returned an error does so for every name."""
        now_s = time.monotonic()
        if self._monitors_faults and resolver.fault is None and now_s >= resolver.next_verification_s:
            resolver.next_verification_s = now_s + limits.DNS_UPSTREAM_PROBE_MS / 1_000
            self._tasks.start(self._probe(resolver))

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
                await self._probe(resolver)
        resolver.is_being_probed = False
        log.info("resolver_recovered", resolver=resolver.text)

    async def _probe(self, resolver: Resolver) -> None:
        """Set or clear a resolver's fault according to its response. Silence changes nothing."""
        question = self._probe_question
        with suppress(TimeoutError, OSError):
            async with asyncio.timeout(limits.DNS_UPSTREAM_NEXT_MS / 1_000):
                if resolver.fault is Outcome.SILENT:
                    # Any response will do. Without RD, the probe can't enter a forwarding loop, which looks
                    # like silence.
                    await _query_udp(
                        resolver, build_query(secrets.randbits(16), question.name, question.rrtype)
                    )
                elif isinstance(result := await self._exchange(resolver, question), _Failure):
                    self._report_fault(resolver, result.outcome)


def _build_query(question: Question, *, use_edns: bool) -> bytes:
    return build_query(
        secrets.randbits(16),
        question.name,
        question.rrtype,
        FLAG_RD,
        dnssec_ok=question.dnssec_ok,
        checking_disabled=question.checking_disabled,
        use_edns=use_edns,
    )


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


async def _query_udp(
    resolver: Resolver, query: bytes, may_be_lost: Callable[[], bool] = lambda: True
) -> bytes:
    """Send a query from a new socket until the matching datagram arrives. Raises `OSError`."""
    max_bytes = limits.DNS_UPSTREAM_UDP_BYTES + 1  # The extra byte reveals a datagram that was cut off.
    message = None
    with udp_socket(resolver.server) as sock:
        sock.send(query)
        while message is None:
            try:
                async with asyncio.timeout(limits.DNS_UPSTREAM_RESEND_MS / 1_000):
                    message = await udp_response(sock, query, _is_response, max_bytes)
            except TimeoutError:
                if may_be_lost():
                    sock.send(query)
    resolver.response_count += 1
    if resolver.fault is Outcome.SILENT:
        resolver.set_fault(None)
    return message


def _is_response(message_untrusted: bytes, query: bytes) -> bool:
    return matches_query(message_untrusted, query) or _is_bare_error(message_untrusted, query)


def _is_bare_error(message_untrusted: bytes, query: bytes) -> bool:
    """Return True for an error without a question, as Unbound sends to clients outside its ACL.

    Accepting it is safe, because it only causes another query.
    """
    message = message_untrusted
    if not is_reply(message, query) or message[RCODE_OFFSET] & RCODE_MASK in _FINAL_RCODES:
        return False
    question_count, *_ = section_counts(message)
    return question_count == 0 or len(message) == HEADER_BYTES
