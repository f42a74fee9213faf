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

The steps run in callbacks, so that an ordinary query needs no task. Rarely, the pipeline has to wait for a
read barrier or the DHT. A task then gets its reply, and the interrupted step starts again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from enum import StrEnum
from functools import partial
from typing import Any, Final, NamedTuple

from aspen.base import limits
from aspen.base.networks import packed_address, unmapped
from aspen.base.ratelimit import client_key
from aspen.base.tasks import Tasks, settle
from aspen.base.telemetry.histogram import Histogram
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.answer.lookup import AnswerContext, belongs_upstream, find_rule, locate
from aspen.dns.answer.respond import DnsTransport, Reply, answer, size_limit
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.cache.responder import Responder
from aspen.dns.resolver_query import Question
from aspen.dns.resolvers import Unanswered
from aspen.dns.wire.cookies import CookieMaker
from aspen.dns.wire.message import (
    ANY,
    CNAME,
    EDE_OPTION,
    EDE_OTHER,
    FLAG_CD,
    FLAG_RA,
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
from aspen.nameserver.dht_fallback import UnknownKey, answer_with_lookups, uses_external_data
from aspen.nameserver.forward import EDE_UPSTREAM_BUSY, may_ask_upstream, upstream_rate_limiter
from aspen.nameserver.forwarded_queries import PendingReply
from aspen.nameserver.udp_answers import UdpAnswers
from aspen.nameserver.upstream_routes import Route, UpstreamRoutes

# The maximum number of aliases in one response of a resolver.
_DNS_UPSTREAM_CNAME_CHAIN: Final = 32

AnswerLocally = Callable[[bytes, DnsTransport, bytes], Awaitable[Reply]]
"""Runs the pipeline for a query from a packed address in `forward_for`, after any read barrier."""

_EDE_CHAIN_TOO_LONG: Final = extended_error(EDE_OTHER, "the chain of aliases is too long, or is a loop")
_NOTHING: Final = Response(Rcode.NOERROR, [], [])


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


class _MustWait(Exception):
    """The pipeline needs a read barrier or the DHT to answer a request."""

    def __init__(self, request: _Request) -> None:
        super().__init__()
        self.request = request


class _Request:
    """A client's query. `client` is its packed IP address, and `peer` its socket address."""

    def __init__(self, query_untrusted: bytes, client: bytes, peer: Any, transport: DnsTransport) -> None:
        self.query = query_untrusted
        self.client = client
        self.peer = peer
        self.transport = transport


class UpstreamAnswers:
    """Answers the queries that `may_ask_upstream` accepts and that can't be answered immediately."""

    def __init__(self, routes: UpstreamRoutes, context: AnswerContext, answer_locally: AnswerLocally) -> None:
        self._routes = routes
        self._context = context
        self._answer_locally = answer_locally
        self._rate_limiter = upstream_rate_limiter()
        self._tasks = Tasks()
        self.results: dict[UpstreamResult, int] = dict.fromkeys(UpstreamResult, 0)
        self.latency = Histogram()
        """The time that answered queries have waited, in seconds."""

    def use_context(self, context: AnswerContext) -> None:
        self._context = context

    async def close(self) -> None:
        await self._tasks.stop()

    async def answer(
        self, query_untrusted: bytes, client: bytes, peer: Any, transport: DnsTransport
    ) -> UpstreamReply:
        """Answer a query from `client`, a packed IP address. `peer` is the client's socket address."""
        request = _Request(query_untrusted, client, peer, transport)
        local = await self._look_up(request)
        if not _needs_resolver(local):
            return UpstreamReply(with_recursion_available(local.message), is_forwarded=False)
        future: asyncio.Future[bytes | Exception] = asyncio.get_running_loop().create_future()
        _Chain(self, request, local, partial(settle, future)).start()
        result = await future
        if isinstance(result, Exception):
            raise result
        return UpstreamReply(result, is_forwarded=True)

    def _look_up_now(self, request: _Request) -> Reply | None:
        """Run the pipeline. Return None if it needs a read barrier or the DHT."""
        try:
            reply = answer(request.query, self._context, request.transport, request.client, has_upstream=True)
        except UnknownKey:
            return None
        return reply if reply is not None and reply.consistency == "stale" else None

    async def _look_up(self, request: _Request) -> Reply:
        """Run the pipeline, and wait for whatever it needs."""
        return await answer_with_lookups(partial(self._attempt, request), request.peer)

    async def _attempt(self, request: _Request) -> Reply:
        reply = await self._answer_locally(request.query, request.transport, request.client)
        if not uses_external_data():
            return reply
        limit = size_limit(parse_query(request.query).edns, request.transport)
        return reply._replace(message=mark_as_from_dht(reply.message, limit))


class _Chain:
    """Completes a reply of the pipeline, whose aliases, if any, lead to an outside name."""

    def __init__(
        self,
        owner: UpstreamAnswers,
        request: _Request,
        local: Reply,
        on_done: Callable[[bytes | Exception], None],
    ) -> None:
        """`on_done` gets the reply or an internal error, such as an unreadable replica. It must not raise."""
        self._owner = owner
        self._request = request
        self._local = local
        self._on_done = on_done
        self._client_key = client_key(request.peer)
        self._started_s = time.monotonic()
        self._query = query = parse_query(request.query)  # The pipeline has accepted it.
        self._dnssec_ok = query.edns is not None and query.edns.dnssec_ok
        self._response = _NOTHING
        """The part of the reply that is settled."""
        self._asked: list[bytes] = []
        """The names that have gone to resolvers. The following attributes concern the last one."""
        self._rule: Rule | None = None
        self._route: Route | None = None
        """The route in which the client holds a slot."""
        self._cluster_replies: dict[bytes, Reply] = {}
        """The pipeline's replies by query, which an interrupted step finds again."""

    def start(self) -> None:
        try:
            self._response = _parse_own(self._local)
            if not self._owner._rate_limiter.admit(self._client_key, self._started_s):
                raise _Failure(UpstreamResult.LIMITED, EDE_UPSTREAM_BUSY)
            self._ask_resolvers(self._local)
        except Exception as error:
            self._fail(error)

    def _ask_resolvers(self, local: Reply) -> None:
        """Ask for the name at which the pipeline has stopped. Raises `_Failure`."""
        name = local.upstream_name
        if name in self._asked or len(self._asked) >= limits.DNS_UPSTREAM_CROSSINGS:
            raise _Failure(UpstreamResult.FAILED, _EDE_CHAIN_TOO_LONG)
        self._release_slot()
        route = self._owner._routes.route(local.upstream_rule)
        if not route.take_slot(self._client_key):
            raise _Failure(UpstreamResult.LIMITED, EDE_UPSTREAM_BUSY)
        self._asked.append(name)
        self._rule = local.upstream_rule
        self._route = route
        self._cluster_replies.clear()
        checking_disabled = self._request.query[RCODE_OFFSET] & FLAG_CD != 0
        question = Question(name, self._query.qtype, self._dnssec_ok, checking_disabled)
        route.resolvers.ask(question, self._request.client, self._on_result)

    def _on_result(self, result: Response | Unanswered) -> None:
        try:
            if not isinstance(result, Response):
                servers = "resolvers" if self._rule is None else "servers of the forwarding rule"
                options = extended_error(result.info_code, f"all {servers} failed: {result.reason}")
                raise _Failure(UpstreamResult.FAILED, options)
            local = self._append(result)
            if local is not None and local.upstream_name:
                self._ask_resolvers(local)
            else:
                self._owner.latency.observe(time.monotonic() - self._started_s)
                self._finish(UpstreamResult.ANSWERED, self._response)
        except _MustWait as wait:
            self._owner._tasks.start(self._repeat_after(wait.request, result))
        except Exception as error:
            self._fail(error)

    def _append(self, outside: Response) -> Reply | None:
        """Add a resolver's response to the reply. If it leads back, add and return the cluster's part too.

        Raises `_Failure`, or `_MustWait` before anything has changed.
        """
        chain = _alias_chain(outside, self._asked[-1], self._query.qtype)
        domains = claimed_domains(outside, chain)[:_DNS_UPSTREAM_CNAME_CHAIN]
        outside_names = chain
        local: Reply | None = None
        if self._may_concern_cluster(chain[1:], domains):
            outside_names, local = self._find_crossing(chain)
            domains = [domain for domain in domains if self._ask_cluster(domain, SOA).upstream_name == domain]
        outside = self._trusted_part(outside, chain, domains)
        if local is None:
            self._response = join(self._response, outside)
            return None
        self._response = join(self._response, only_aliases(outside, outside_names))
        held = _parse_own(local)
        if held.rcode == Rcode.REFUSED:  # As in the pipeline, a zone's ACL just ends the chain.
            return None
        if held.rcode == Rcode.SERVFAIL:
            raise _Failure(UpstreamResult.FAILED, _extended_errors(held))
        self._response = join(self._response, held)
        return local

    def _may_concern_cluster(self, targets: list[bytes], domains: list[bytes]) -> bool:
        """Return False if all these names belong to the same servers. That saves a pipeline run for each."""
        if not targets and not domains:
            return False
        source = self._owner._context.view_source
        if source is None or self._local.subnet_option:
            return True
        table = source.begin()
        try:
            context = self._owner._context.seen_by(table.for_query(self._request.client, None, b""))
            rrtype = self._query.qtype
            for name in targets:
                if _has_source(context, name, rrtype) or find_rule(context, name, rrtype) != self._rule:
                    return True
            return any(_has_source(context, domain, SOA) for domain in domains)
        finally:
            source.end()

    def _find_crossing(self, chain: list[bytes]) -> tuple[list[bytes], Reply | None]:
        """Search a resolver's chain of aliases for the first name that isn't that resolver's to answer.

        Return the names before it, and the cluster's reply for it. The reply is None if there is none.
        """
        for position in range(1, len(chain)):
            local = self._ask_cluster(chain[position], self._query.qtype, self._dnssec_ok)
            if local.upstream_name != chain[position] or local.upstream_rule != self._rule:
                return chain[:position], local
        return chain, None

    def _trusted_part(self, outside: Response, chain: list[bytes], domains: list[bytes]) -> Response:
        """Drop the records that don't belong to the answer, or that speak for other zones than `domains`."""
        trusted = relevant_part(outside, chain, self._query.qtype, domains)
        if self._rule is None or trusted.has_authority(SOA):
            return trusted
        # The servers of a rule may have their own version of our zone, but speak only for the rule's domain.
        # Without any SOA record, their negative answers couldn't be cached (RFC 2308 §5).
        return Response(
            trusted.rcode, trusted.answer, soa_moved_to(outside, self._rule.suffix) + trusted.authority
        )

    def _ask_cluster(self, name: bytes, rrtype: int, dnssec_ok: bool = False) -> Reply:
        """Raises `_MustWait`."""
        query = build_query(0, name, rrtype, FLAG_RD, dnssec_ok=dnssec_ok)
        if self._local.subnet_option:  # This keeps the chain in the same views. Resolvers never get it.
            query = add_option(query, self._local.subnet_option)
        reply = self._cluster_replies.get(query)
        if reply is None:
            request = _Request(query, self._request.client, self._request.peer, DnsTransport.TCP)
            reply = self._owner._look_up_now(request)
            if reply is None:
                raise _MustWait(request)
            self._cluster_replies[query] = reply
        return reply

    async def _repeat_after(self, request: _Request, result: Response | Unanswered) -> None:
        try:
            self._cluster_replies[request.query] = await self._owner._look_up(request)
        except Exception as error:
            self._fail(error)
        else:
            self._on_result(result)

    def _fail(self, error: Exception) -> None:
        if isinstance(error, _Failure):
            options = error.options + self._response.options
            self._finish(error.result, Response(Rcode.SERVFAIL, [], [], options=options))
        else:
            self._release_slot()
            self._on_done(error)

    def _finish(self, result: UpstreamResult, response: Response) -> None:
        self._release_slot()
        self._owner.results[result] += 1
        limit = size_limit(self._query.edns, self._request.transport)
        self._on_done(write_reply(self._request.query, self._query, response, limit))

    def _release_slot(self) -> None:
        if self._route is not None:
            self._route.release_slot(self._client_key)
            self._route = None


def _has_source(context: AnswerContext, name: bytes, rrtype: int) -> bool:
    source = locate(context, name, rrtype)
    return source is not None and not belongs_upstream(context, source, name, rrtype)


def _needs_resolver(local: Reply) -> bool:
    return local.upstream_name != b"" and not local.message[FLAGS_OFFSET] & FLAG_TC


def _alias_chain(response: Response, name: bytes, rrtype: int) -> list[bytes]:
    """Return the queried name and the targets of its aliases. Raises `_Failure` if there are too many."""
    if rrtype in (CNAME, ANY):  # For these types, the alias itself is the answer.
        return [name]
    targets = alias_targets(response, name)
    if len(targets) > _DNS_UPSTREAM_CNAME_CHAIN:
        raise _Failure(UpstreamResult.FAILED, _EDE_CHAIN_TOO_LONG)
    return [name, *targets]


def _extended_errors(response: Response) -> bytes:
    return b"".join(option(code, data) for code, data in read_options(response.options) if code == EDE_OPTION)


def _parse_own(reply: Reply) -> Response:
    """Parse a reply of the pipeline. Raises `_Failure` if it has too many records."""
    try:
        return parse_response(reply.message)
    except DnsWireError as error:
        raise _Failure(UpstreamResult.FAILED, extended_error(EDE_OTHER, str(error))) from None


class UpstreamDatagrams:
    """The `UpstreamHandler` that serves `UpstreamAnswers`, with DNS cookies and response rate limiting."""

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

    def use_settings(self, context: AnswerContext, settings: DnsSettings) -> None:
        self._policy = context.policy
        self.answers.responder.use_context(context)
        self.answers.follow_settings(settings.rrl)

    def accepts(self, query_untrusted: bytes, peer: Any) -> bool:
        return may_ask_upstream(self._policy, query_untrusted, packed_address(peer))

    def start(self, query_untrusted: bytes, peer: Any, pending: PendingReply) -> bool:
        request = _Request(query_untrusted, unmapped(packed_address(peer)), peer, DnsTransport.UDP)
        local = self._upstream._look_up_now(request)
        if local is None or not _needs_resolver(local):
            return False
        _Chain(self._upstream, request, local, lambda result: self._send(request, pending, result)).start()
        return True

    async def datagram(self, query_untrusted: bytes, peer: Any) -> bytes | None:
        client = unmapped(packed_address(peer))
        reply = await self._upstream.answer(query_untrusted, client, peer, DnsTransport.UDP)
        return self._finish(query_untrusted, client, reply.message, reply.is_forwarded)

    def _send(self, request: _Request, pending: PendingReply, result: bytes | Exception) -> None:
        try:
            if not isinstance(result, bytes):
                raise result
            if pending.is_wanted:
                pending.send(self._finish(request.query, request.client, result, is_forwarded=True))
        except Exception:
            pending.fail()

    def _finish(self, query: bytes, client: bytes, reply: bytes, is_forwarded: bool) -> bytes | None:
        """Return the datagram to send, or None if the rate limit drops it."""
        self.answers.use_cookies(self._cookies())
        message = self.answers.finish_deferred(query, reply, client)
        if message is None:
            return None
        if not message[RCODE_OFFSET] & FLAG_RA:  # The rate limiter has replaced the reply.
            message = with_recursion_available(message)
        if self.on_answer is not None:
            self.on_answer(client, UpstreamReply(message, is_forwarded))
        return message
