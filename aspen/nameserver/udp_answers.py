"""What UDP adds to the replies of a `Responder`: DNS cookies, response rate limiting and counters.

Each UDP worker has one `UdpAnswers`, and so does a node process that serves UDP itself. Requests that need
more than the local replica are left to the node process (`aspen.nameserver.forward`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from enum import IntEnum
from typing import Final

import structlog

from aspen.base import limits
from aspen.dns.answer.respond import DnsTransport, error_reply, servfail
from aspen.dns.answer.response_stats import EXTENDED_RCODES, RESPONSE_WORDS, ResponseTally, response_code
from aspen.dns.answer.rrl import RateDecision, ResponseRateLimiter, truncate_reply
from aspen.dns.answer.settings import CookiePolicy, RrlSettings
from aspen.dns.answer.views import ViewTable
from aspen.dns.cache.responder import Outcome, Responder
from aspen.dns.wire.cookies import (
    REPLY_OPTION_BYTES,
    Cookie,
    CookieMaker,
    CookieStatus,
    add_cookie,
    cookie_only_reply,
    extract_cookie,
    may_have_cookie,
)
from aspen.dns.wire.message import (
    FLAG_TC,
    FLAGS_OFFSET,
    Query,
    Rcode,
    bare_reply,
    parse_ordinary_query,
    parse_query,
    with_recursion_available,
)
from aspen.errors import DnsWireError
from aspen.nameserver.datagrams import Datagrams
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.nameserver.forward import EDE_UPSTREAM_BUSY, may_ask_upstream, needs_node, upstream_rate_limiter
from aspen.nameserver.large_replies import LargeReplyLimiter

log = structlog.get_logger("aspen.dns.udp")

_NO_LIMIT: Final = RrlSettings()
_CLIENT_PREFIX_BYTES: Final = 8  # A client is identified by its IPv4 address or its IPv6 /64.


class WorkerMetric(IntEnum):
    """The index of each counter in a worker's block on the status page, the memory shared with the node.

    The values are totals since the node started. The counters of `ResponseTally` follow them in the block.
    """

    HITS = 0
    """Queries answered from the reply cache."""
    MISSES = 1
    """Queries looked up in the replica."""
    IGNORED = 2
    """Datagrams that must not be answered. These also count as misses."""
    FAILURES = 3
    """SERVFAIL replies because the replica couldn't be read. These also count as misses."""
    SEND_ERRORS = 4
    FORWARDED = 5
    """Datagrams forwarded to the node process. These also count as misses."""
    TRUNCATED = 6
    """Replies with the TC flag, including slipped replies."""
    COOKIES_NEW = 7
    """Queries with a client cookie but no server cookie."""
    COOKIES_GOOD = 8
    COOKIES_BAD = 9
    LIMITED = 10
    """Replies dropped by the rate limiter."""
    SLIPPED = 11
    """Replies that the rate limiter replaced with an empty, truncated reply."""
    PACKET_INVALIDATIONS = 12
    """Packet changes, each of which invalidates only the cached replies for that packet."""
    FLUSHED = 13
    """Other changes, after each of which the cached replies are checked again."""
    SIGNATURES = 14
    """Signatures created by online signing."""
    SIGNING_LIMITED = 15
    """Replies truncated because online signing exceeded its rate limit."""
    UPSTREAM_LIMITED = 16
    """SERVFAIL replies because too many queries needed a resolver."""


COUNTER_COUNT: Final = len(WorkerMetric) + RESPONSE_WORDS


def _with_cookie(reply: bytes, cookie: Cookie) -> bytes:
    """Add a cookie to a reply. The reply is truncated if the cookie doesn't fit."""
    limit = min(max(cookie.udp_bytes, limits.DNS_UDP_PLAIN_BYTES), limits.DNS_UDP_EDNS_BYTES)
    return add_cookie(reply, cookie.value, limit)


class UdpAnswers:
    """Answers the UDP queries of one process.

    Args:
        processes: The number of processes that share the rate limit in `rrl`.
        forwards: Set this in a worker, which can forward requests to the node process.
        raises_unknown_key: Let `UnknownKey` propagate, so that the caller can wait for a DHT lookup (see
            `dht_fallback.answer_with_lookups`).

    Raises:
        ConfigError: If `rrl` is invalid.
    """

    def __init__(
        self,
        responder: Responder,
        *,
        policy: CookiePolicy = CookiePolicy.ON,
        rrl: RrlSettings = _NO_LIMIT,
        processes: int = 1,
        forwards: bool = False,
        is_node_behind: Callable[[], bool] | None = None,
        raises_unknown_key: bool = False,
        wall_s: Callable[[], float] | None = None,
        monotonic_s: Callable[[], float] | None = None,
    ) -> None:
        self.event_counts = [0] * len(WorkerMetric)
        """Counters of infrequent events, indexed by `WorkerMetric`. Use `totals` to get all counters."""
        self.responder = responder
        """It may be replaced between batches, by one with the same settings."""
        self._policy = responder.context.policy
        self.limiter = ResponseRateLimiter(rrl, processes)
        self._processes = processes
        self.must_forward = False
        """True if the last query must be forwarded to the node process."""
        self.upstream_count = 0
        """The number of queries that were left for a resolver."""
        self._responses = ResponseTally()
        self._pending_rcodes = [0] * EXTENDED_RCODES
        """Reply counts by response code that have not been added to `_responses` yet."""
        self._cookie_policy = policy
        self._cookie_required = policy is CookiePolicy.REQUIRED
        self._cookie_counts = [0] * len(CookieStatus)
        """Counts of queries with cookies, indexed by `CookieStatus`."""
        self._hits = 0
        self._queries = 0
        self._can_forward = forwards
        self._raises_unknown_key = raises_unknown_key
        self._failure_logged_at_s = -float("inf")
        self._cookie_maker: CookieMaker | None = None
        self._wall_s = wall_s or time.time
        self._monotonic_s = monotonic_s or time.monotonic
        self._upstream_limiter = upstream_rate_limiter()
        self._is_node_behind = is_node_behind
        self._large_replies = LargeReplyLimiter()
        self._next_deferred_tick_s = 0.0

    def follow_settings(self, rrl: RrlSettings = _NO_LIMIT) -> None:
        """Adopt the policy of the responder's new context, and start rate limiting afresh."""
        self._policy = self.responder.context.policy
        self.limiter = ResponseRateLimiter(rrl, self._processes)

    def use_cookies(self, maker: CookieMaker | None) -> None:
        """Switch to the cluster's current cookie secrets. If `maker` is None, cookies are ignored."""
        if self._cookie_policy is not CookiePolicy.OFF:
            self._cookie_maker = maker

    def view_table(self) -> ViewTable:
        """Return the views with which the last batch was answered."""
        return self.responder.view_table

    # --- batches ------------------------------------------------------------------------------

    def serve(self, datagrams: Datagrams, sizes: list[int]) -> list[int]:
        """Answer a batch from `Datagrams.receive`, and return the slots that must go to the node process."""
        forwarded_slots: list[int] = []
        started_ns = time.perf_counter_ns()
        first_unsent = 0
        try:
            for slot, size in enumerate(sizes):
                reply = self._reply_to(datagrams.query(slot, size), datagrams.client(slot))
                if reply is not None:
                    datagrams.set_reply(slot, reply)
                    continue
                if self.must_forward:
                    forwarded_slots.append(slot)
                # Only consecutive slots can be sent together, so flush the replies before this gap.
                self._send(datagrams, first_unsent, slot)
                first_unsent = slot + 1
        finally:
            self.responder.end_batch()
        self._responses.record_batch(self._pending_rcodes, time.perf_counter_ns() - started_ns)
        self._send(datagrams, first_unsent, len(sizes))
        if self.limiter.rate and sizes:
            for slot in self.limiter.select_samples(len(sizes)):
                self.limiter.sample(datagrams.client(slot))
        return forwarded_slots

    def _send(self, datagrams: Datagrams, first: int, end: int) -> None:
        if first < end:
            self.event_counts[WorkerMetric.SEND_ERRORS] += datagrams.send(first, end)

    # --- single queries -----------------------------------------------------------------------

    def reply_to(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """Return the reply to a query. `client` is a packed IP address.

        Return None if no reply should be sent, or if the node process must answer, in which case
        `must_forward` is set. The reply is SERVFAIL if the replica can't be read.

        Raises `UnknownKey` if this object was created with `raises_unknown_key`.
        """
        try:
            return self._reply_to(query_untrusted, client)
        finally:
            self.responder.end_batch()

    def _reply_to(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """Like `reply_to`, but keep the snapshot for the rest of the batch."""
        query = query_untrusted
        self.must_forward = False
        parsed = parse_ordinary_query(query)
        has_upstream = self._policy.upstream_clients is not None and may_ask_upstream(
            self._policy, query, client
        )
        cookie = None
        try:
            cookie = self._take_cookie(query, parsed, client)
            if cookie is None:
                reply = self._answer(query, parsed, client, has_upstream, 0)
            elif cookie.reply is not None:
                reply = cookie.reply
            else:
                reply = self._answer(query, parsed, client, has_upstream, REPLY_OPTION_BYTES)
                if reply is not None:
                    reply = _with_cookie(reply, cookie)
        except DnsWireError as error:
            reply = error_reply(query, error.rcode)
        except UnknownKey:
            if self._raises_unknown_key:
                raise
            self.must_forward = True
            return None
        except Exception as error:
            reply = self._handle_failure(query, error)
        if reply is not None and self.limiter.watched:
            reply = self._apply_rate_limit(query, reply, client, cookie)
        if reply is not None:
            if reply[FLAGS_OFFSET] & FLAG_TC:
                self.event_counts[WorkerMetric.TRUNCATED] += 1
            self._pending_rcodes[response_code(reply)] += 1
            if has_upstream:
                reply = with_recursion_available(reply)
        return reply

    def finish_deferred(self, query: bytes, reply: bytes, client: bytes) -> bytes | None:
        """Add the cookie to a reply that the node process has built, and apply response rate limiting.

        A worker has already accepted the query. Use a separate object for this purpose, because the method
        advances the rate limiter's clock itself.
        """
        cookie = self._take_cookie(query, None, client)
        if cookie is not None:
            reply = _with_cookie(reply, cookie)
        result: bytes | None = reply
        if self.limiter.rate:
            now_s = self._monotonic_s()
            if now_s >= self._next_deferred_tick_s:
                self._next_deferred_tick_s = now_s + limits.DNS_TICK_MS / 1_000
                self.limiter.tick()
            if self.limiter.select_samples(1):
                self.limiter.sample(client)
            result = self._apply_rate_limit(query, reply, client, cookie)
        if result is not None and result[FLAGS_OFFSET] & FLAG_TC:
            self.event_counts[WorkerMetric.TRUNCATED] += 1
        return result

    def _take_cookie(self, query: bytes, parsed: Query | None, client: bytes) -> Cookie | None:
        """Extract and validate the query's DNS cookie, if it has one, and count the result."""
        if self._cookie_maker is None or not may_have_cookie(parsed):
            return None
        now_s = int(self._wall_s())
        cookie = extract_cookie(
            query, client, now_s, self._cookie_maker, parsed, required=self._cookie_required
        )
        if cookie is not None:
            self._cookie_counts[cookie.status] += 1
        return cookie

    def _answer(
        self, query: bytes, parsed: Query | None, client: bytes, has_upstream: bool, cookie_bytes: int
    ) -> bytes | None:
        """Like `reply_to`, but without the cookie, for which the reply leaves `cookie_bytes` of room."""
        self._queries += 1
        if parsed is None and self._can_forward and needs_node(query):
            self.must_forward = True
            return None
        responder = self.responder
        reply = responder.answer(query, parsed, DnsTransport.UDP, client, has_upstream, cookie_bytes)
        outcome = responder.outcome
        if outcome is Outcome.CACHED:
            self._hits += 1
        elif reply is None:
            self.event_counts[WorkerMetric.IGNORED] += 1
        elif outcome is Outcome.NEEDS_RESOLVER:
            return self._pass_upstream(query, client)
        elif outcome is Outcome.NEEDS_BARRIER and self._can_forward:
            self.must_forward = True
            return None
        elif outcome is Outcome.OMITS_INSTANCES and self._large_replies.admit(
            query, client, self._monotonic_s()
        ):
            return responder.answer_large(query, client)
        return reply

    def _pass_upstream(self, query: bytes, client: bytes) -> bytes | None:
        """Have the node process ask a resolver, or return SERVFAIL if there are too many such queries."""
        is_behind = self._is_node_behind is not None and self._is_node_behind()
        prefix = client[:_CLIENT_PREFIX_BYTES]
        if self._upstream_limiter.admit(prefix, self._monotonic_s(), only_light=is_behind):
            self.upstream_count += 1
            self.must_forward = True
            return None
        self.event_counts[WorkerMetric.UPSTREAM_LIMITED] += 1
        parsed = parse_query(query)
        return bare_reply(query, parsed.question_end, parsed.edns, Rcode.SERVFAIL, EDE_UPSTREAM_BUSY)

    def _handle_failure(self, query_untrusted: bytes, error: Exception) -> bytes | None:
        """Log an unexpected error and return SERVFAIL.

        No query can make the pipeline raise, so the error means that the replica is currently unreadable.
        """
        self.event_counts[WorkerMetric.FAILURES] += 1
        now_s = self._monotonic_s()
        if now_s - self._failure_logged_at_s >= limits.DNS_FAILURE_LOG_MS / 1_000:
            self._failure_logged_at_s = now_s
            log.error("replica_unreadable", error=repr(error))
        return servfail(query_untrusted)

    def _apply_rate_limit(
        self, query: bytes, reply: bytes, client: bytes, cookie: Cookie | None
    ) -> bytes | None:
        """Apply response rate limiting: return the reply, a short substitute, or None to drop it.

        A valid cookie proves that the source address isn't spoofed, so such clients are never limited.
        """
        if cookie is not None and cookie.status is CookieStatus.GOOD:
            return reply
        decision = self.limiter.decide(client, reply, self._monotonic_s())
        if decision is RateDecision.SEND:
            return reply
        if decision is RateDecision.DROP:
            self.event_counts[WorkerMetric.LIMITED] += 1
            return None
        self.event_counts[WorkerMetric.SLIPPED] += 1
        if cookie is not None:
            # Send a server cookie, which exempts the client from the limit when it retries.
            return cookie_only_reply(query, cookie.value)
        return truncate_reply(reply)

    # --- periodic work ------------------------------------------------------------------------

    def tick(self) -> None:
        """Call this every `DNS_TICK_MS`."""
        self.limiter.tick()

    def totals(self) -> list[int]:
        """Return all counters: first those of `WorkerMetric`, then those of `ResponseTally`."""
        self._responses.record_batch(self._pending_rcodes, 0)
        totals = [*self.event_counts, *self._responses.to_words()]
        totals[WorkerMetric.HITS] = self._hits
        totals[WorkerMetric.MISSES] = self._queries - self._hits
        online = self.responder.context.online
        totals[WorkerMetric.SIGNATURES] = online.signed_count
        totals[WorkerMetric.SIGNING_LIMITED] = online.rate_limited_count
        # The three cookie counters are adjacent, and in the same order as `CookieStatus`.
        totals[WorkerMetric.COOKIES_NEW : WorkerMetric.COOKIES_BAD + 1] = self._cookie_counts
        return totals
