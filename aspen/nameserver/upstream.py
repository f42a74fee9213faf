"""Forwards the names that the cluster doesn't hold to a resolver, for the clients in `forward_for`.

The manual calls this *forwarding*. The code says *upstream*, because `forward` already means handing a
datagram from a UDP worker to the node process.

Every transport first runs the ordinary pipeline. If the pipeline stops at a name that belongs to somebody
else (`Reply.upstream_name`), the query comes here, to the node process, where it can wait. A chain of aliases
may cross the boundary in both directions, so the reply is assembled in steps:

1. The pipeline contributes the aliases, if any, that lead to an outside name.
2. A resolver answers for that name: a server of its forwarding rule, or else a general resolver.
3. If the resolver's chain leads back to a name that the cluster holds, the rest of its response is discarded,
   and the process starts again with that name. The cluster's answer for its own names is always final.
   The same goes for a name that belongs to other servers, so none can answer for another rule's names.

The node process also runs Raft, so the rate and the number of waiting queries are limited. Nothing that a
resolver returns is stored.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable
from enum import StrEnum
from typing import Any, Final, NamedTuple

from aspen import limits
from aspen.base.networks import packed_address, unmapped
from aspen.base.ratelimit import client_key
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.respond import DnsTransport, Reply, size_limit
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.cache.responder import Responder
from aspen.dns.resolvers import Question, ResolversFailed
from aspen.dns.wire.cookies import CookieMaker
from aspen.dns.wire.message import (
    ANY,
    CNAME,
    EDE_OPTION,
    EDE_OTHER,
    FLAG_CD,
    FLAG_RD,
    FLAG_TC,
    FLAGS_OFFSET,
    RCODE_OFFSET,
    SOA,
    Rcode,
    add_option,
    build_query,
    extended_error,
    option,
    parse_query,
    read_options,
    with_recursion_available,
)
from aspen.dns.wire.splice import (
    Response,
    alias_targets,
    claimed_domains,
    join,
    only_aliases,
    parse_response,
    relevant_part,
    soa_moved_to,
    write_reply,
)
from aspen.errors import DnsWireError
from aspen.nameserver.dht_answers import mark_as_from_dht
from aspen.nameserver.dht_fallback import answer_with_lookups, uses_external_data
from aspen.nameserver.forward import EDE_UPSTREAM_BUSY, may_ask_upstream, upstream_rate_limiter
from aspen.nameserver.udp_answers import UdpAnswers
from aspen.nameserver.upstream_routes import TooManyWaiting, UpstreamRoutes
from aspen.telemetry.histogram import Histogram

AnswerLocally = Callable[[bytes, DnsTransport, bytes], Awaitable[Reply]]
"""Runs the pipeline for a query from a packed address in `forward_for`, after any read barrier."""

_EDE_CHAIN_TOO_LONG: Final = extended_error(EDE_OTHER, "the chain of aliases is too long, or is a loop")


class UpstreamResult(StrEnum):
    """The result of a client's query that needed a resolver."""

    ANSWERED = "answered"
    FAILED = "failed"
    LIMITED = "limited"


class UpstreamReply(NamedTuple):
    message: bytes
    is_forwarded: bool
    """False if the query had to wait only for a read barrier or the DHT."""


class _Failure(Exception):
    """The client must get SERVFAIL."""

    def __init__(self, result: UpstreamResult, options: bytes) -> None:
        """`options` contains the Extended DNS Error that explains the failure."""
        super().__init__(result)
        self.result = result
        self.options = options


class _Client(NamedTuple):
    address: bytes
    peer: Any
    subnet_option: bytes
    """Keeps a chain that returns to the cluster in the same views. Resolvers never get it."""


class UpstreamAnswers:
    """Answers the queries that `may_ask_upstream` accepts and that can't be answered immediately."""

    def __init__(self, routes: UpstreamRoutes, answer_locally: AnswerLocally) -> None:
        self._routes = routes
        self._answer_locally = answer_locally
        self._rate_limiter = upstream_rate_limiter()
        self.results: Counter[UpstreamResult] = Counter()
        self.latency = Histogram()
        """The time that answered queries have waited, in seconds."""

    async def answer(
        self, query_untrusted: bytes, client: bytes, peer: Any, transport: DnsTransport
    ) -> UpstreamReply:
        """Answer a query from `client`, a packed IP address. `peer` is the client's socket address."""
        local = await self._look_up(query_untrusted, client, peer, transport)
        if not local.upstream_name or local.message[FLAGS_OFFSET] & FLAG_TC:
            return UpstreamReply(with_recursion_available(local.message), is_forwarded=False)
        query = parse_query(query_untrusted)  # The pipeline has accepted it, so this doesn't raise.
        question = Question(
            local.upstream_name,
            query.qtype,
            dnssec_ok=query.edns is not None and query.edns.dnssec_ok,
            checking_disabled=bool(query_untrusted[RCODE_OFFSET] & FLAG_CD),
        )
        started_s = time.monotonic()
        own_options = b""
        try:
            own = _parse_own(local)
            own_options = own.options
            if not self._rate_limiter.admit(client_key(peer), started_s):
                raise _Failure(UpstreamResult.LIMITED, EDE_UPSTREAM_BUSY)
            asker = _Client(client, peer, local.subnet_option)
            response = await self._follow(own, question, local.upstream_rule, asker)
        except _Failure as failure:
            self.results[failure.result] += 1
            response = Response(Rcode.SERVFAIL, options=failure.options + own_options)
        else:
            self.results[UpstreamResult.ANSWERED] += 1
            self.latency.observe(time.monotonic() - started_s)
        message = write_reply(query_untrusted, query, response, size_limit(query.edns, transport))
        return UpstreamReply(message, is_forwarded=True)

    async def _follow(
        self, response: Response, question: Question, rule: Rule | None, client: _Client
    ) -> Response:
        """Complete `response`, whose aliases, if any, lead to the name in `question`. Raises `_Failure`."""
        asked: set[bytes] = set()
        while question.name not in asked and len(asked) < limits.DNS_UPSTREAM_CROSSINGS:
            asked.add(question.name)
            outside = await self._ask(question, rule, client)
            outside_names, local = await self._find_crossing(outside, question, rule, client)
            outside = await self._trusted_part(outside, question, rule, client)
            if local is None:
                return join(response, outside)
            response = join(response, only_aliases(outside, outside_names))
            held = _parse_own(local)
            if held.rcode == Rcode.REFUSED:  # As in the pipeline, a zone's ACL just ends the chain.
                return response
            if held.rcode == Rcode.SERVFAIL:
                raise _Failure(UpstreamResult.FAILED, _extended_errors(held))
            response = join(response, held)
            if not local.upstream_name:
                return response
            question = question._replace(name=local.upstream_name)
            rule = local.upstream_rule
        raise _Failure(UpstreamResult.FAILED, _EDE_CHAIN_TOO_LONG)

    async def _ask(self, question: Question, rule: Rule | None, client: _Client) -> Response:
        try:
            return await self._routes.query(rule, question, client.address, client_key(client.peer))
        except TooManyWaiting:
            raise _Failure(UpstreamResult.LIMITED, EDE_UPSTREAM_BUSY) from None
        except ResolversFailed as error:
            servers = "resolvers" if rule is None else "servers of the forwarding rule"
            options = extended_error(error.info_code, f"all {servers} failed: {error}")
            raise _Failure(UpstreamResult.FAILED, options) from None

    async def _find_crossing(
        self, outside: Response, question: Question, rule: Rule | None, client: _Client
    ) -> tuple[list[bytes], Reply | None]:
        """Search a resolver's chain of aliases for the first name that isn't that resolver's to answer.

        Return the names before it, and the cluster's reply for it. The reply is None if there is none.
        """
        chain = _alias_chain(outside, question)
        for position, target in enumerate(chain[1:], 1):
            local = await self._ask_cluster(question._replace(name=target), client)
            if local.upstream_name != target or local.upstream_rule != rule:
                return chain[:position], local
        return chain, None

    async def _trusted_part(
        self, outside: Response, question: Question, rule: Rule | None, client: _Client
    ) -> Response:
        """Drop the records that don't belong to the answer, or that speak for one of the cluster's zones."""
        chain = _alias_chain(outside, question)
        domains = set()
        for domain in claimed_domains(outside, chain)[: limits.DNS_UPSTREAM_CNAME_CHAIN]:
            local = await self._ask_cluster(Question(domain, SOA), client)
            if local.upstream_name == domain:
                domains.add(domain)
        trusted = relevant_part(outside, chain, question.rrtype, domains)
        if rule is None or any(records.rrtype == SOA for records in trusted.authority):
            return trusted
        # The servers of a rule may have their own version of our zone, but speak only for the rule's domain.
        # Without any SOA record, their negative answers couldn't be cached (RFC 2308 §5).
        return trusted._replace(authority=[*soa_moved_to(outside, rule.suffix), *trusted.authority])

    async def _ask_cluster(self, question: Question, client: _Client) -> Reply:
        query = build_query(0, question.name, question.rrtype, FLAG_RD, dnssec_ok=question.dnssec_ok)
        query = add_option(query, client.subnet_option)
        return await self._look_up(query, client.address, client.peer, DnsTransport.TCP)

    async def _look_up(self, query: bytes, client: bytes, peer: Any, transport: DnsTransport) -> Reply:
        """Run the pipeline, and wait for any DHT lookups that it needs."""

        async def attempt() -> Reply:
            reply = await self._answer_locally(query, transport, client)
            if not uses_external_data():
                return reply
            limit = size_limit(parse_query(query).edns, transport)
            return reply._replace(message=mark_as_from_dht(reply.message, limit))

        return await answer_with_lookups(attempt, peer)


def _alias_chain(response: Response, question: Question) -> list[bytes]:
    """Return the queried name and the targets of its aliases. Raises `_Failure` if there are too many."""
    if question.rrtype in (CNAME, ANY):  # For these types, the alias itself is the answer.
        return [question.name]
    targets = list(alias_targets(response, question.name))
    if len(targets) > limits.DNS_UPSTREAM_CNAME_CHAIN:
        raise _Failure(UpstreamResult.FAILED, _EDE_CHAIN_TOO_LONG)
    return [question.name, *targets]


def _extended_errors(response: Response) -> bytes:
    return b"".join(option(code, data) for code, data in read_options(response.options) if code == EDE_OPTION)


def _parse_own(reply: Reply) -> Response:
    """Parse a reply of the pipeline. Raises `_Failure` if it has too many records."""
    try:
        return parse_response(reply.message)
    except DnsWireError as error:
        raise _Failure(UpstreamResult.FAILED, extended_error(EDE_OTHER, str(error))) from None


class UpstreamDatagrams:
    """Serves `UpstreamAnswers` over UDP, with DNS cookies and response rate limiting."""

    def __init__(
        self,
        upstream: UpstreamAnswers,
        context: AnswerContext,
        settings: DnsSettings,
        cookies: Callable[[], CookieMaker | None],
    ) -> None:
        self._upstream = upstream
        self._policy = context.policy
        self._cookies = cookies
        self.answers = UdpAnswers(Responder(context), policy=settings.cookies, rrl=settings.rrl)
        self.on_answer: Callable[[bytes, UpstreamReply], None] | None = None
        """A callback that receives the client's packed address and each reply."""

    def accepts(self, query_untrusted: bytes, peer: Any) -> bool:
        return may_ask_upstream(self._policy, query_untrusted, packed_address(peer))

    async def datagram(self, query_untrusted: bytes, peer: Any) -> bytes | None:
        """Return the reply to a datagram that `accepts` has accepted, or None if the rate limit drops it."""
        client = unmapped(packed_address(peer))
        reply = await self._upstream.answer(query_untrusted, client, peer, DnsTransport.UDP)
        self.answers.use_cookies(self._cookies())
        without_id = self.answers.finish_deferred(query_untrusted, reply.message, client)
        if without_id is None:
            return None
        message = with_recursion_available(without_id)
        if self.on_answer is not None:
            self.on_answer(client, reply._replace(message=message))
        return message
