"""Answers UDP queries: reply cache, fast path, DNS cookies and response rate limiting.

Each UDP worker has one `UdpAnswers`. A node process that serves UDP itself also has one, with caching
disabled. A query is answered by the first of these stages that can handle it:

1. The reply cache, which maps the exact bytes of a query, without its ID, to the reply.
2. A template (`aspen.dns.answer.templates`).
3. The general pipeline (`aspen.dns.answer.respond`).
4. The node process, for requests that need more than the local replica (`aspen.nameserver.forward`).

`UdpAnswers.serve` handles a batch of datagrams and tries the first two stages directly. All other queries go
through `UdpAnswers.reply_to`, which also handles cookies, rate limiting and errors. Replies in this module
never include the two ID bytes, because a reply is written over its query and the ID stays in place.

Clients with the same views share a cache and templates (`_ViewAnswers`). For the clients in `forward_for`,
`reply_to` therefore sets the RA flag last of all, and a reply that a resolver could complete is never cached.
Clients with different views share neither, so no cache key has to include the view.

The cache only pays off if queries repeat. When most names are new, filling it costs about a fifth of the
throughput. A busy worker with a low hit rate therefore skips stage 1 for a while. If the hit rate is still
low when it tries the cache again, the next bypass lasts twice as long.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final

import structlog

from aspen import limits
from aspen.dns.answer.client_subnet import SUBNET_PATTERN, ClientSubnet, take_subnet
from aspen.dns.answer.cluster_records import PacketSource
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.respond import DnsTransport, answer, echo_subnet, error_reply, servfail
from aspen.dns.answer.response_stats import EXTENDED_RCODES, RESPONSE_WORDS, ResponseTally, response_code
from aspen.dns.answer.rrl import RateDecision, ResponseRateLimiter, truncate_reply
from aspen.dns.answer.settings import CookiePolicy, RrlSettings
from aspen.dns.answer.templates import Templates
from aspen.dns.answer.views import NO_VIEW, NO_VIEWS, Subnet, ViewTable
from aspen.dns.wire.cookies import (
    REPLY_OPTION_BYTES,
    Cookie,
    CookieMaker,
    CookieStatus,
    add_cookie,
    cookie_only_reply,
    extract_cookie,
)
from aspen.dns.wire.message import (
    ARCOUNT_LOW_OFFSET,
    FLAG_TC,
    ID_BYTES,
    NO_ID_FLAGS_OFFSET,
    NO_ID_QUESTION_OFFSET,
    NO_ID_RCODE_OFFSET,
    RCODE_MASK,
    Rcode,
    bare_reply,
    has_options,
    parse_query,
    wants_recursion,
    with_recursion_available,
)
from aspen.dns.wire.name import HEADER_BYTES
from aspen.errors import DnsWireError, NetworkError
from aspen.nameserver.datagrams import SLOT_BYTES, Datagrams
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.nameserver.forward import EDE_UPSTREAM_BUSY, may_ask_upstream, needs_node, upstream_rate_limiter
from aspen.nameserver.large_replies import LargeReplyLimiter

log = structlog.get_logger("aspen.dns.udp")

# The cache identifies a pkarr packet by this many leading bytes of its public key. Packets with the same
# prefix are invalidated together.
KEY_PREFIX_BYTES: Final = 8

# Below this query rate, it doesn't matter whether the cache saves time, so its hit rate is not evaluated.
_BUSY_QUERIES_PER_TICK: Final = 10_000
_NO_LIMIT: Final = RrlSettings()
_CLIENT_PREFIX_BYTES: Final = 8  # A client is identified by its IPv4 address or its IPv6 /64.


class ReplyCache:
    """Complete replies by query. Both are stored without their ID. A full cache is simply cleared."""

    def __init__(self, group: list[ReplyCache]) -> None:
        """The cache joins `group`, whose members share one capacity and are cleared together when full."""
        self._group = group
        group.append(self)
        self.replies: dict[bytes, bytes] = {}
        self.truncated: dict[bytes, bytes] = {}
        """Truncated replies from zones, by lower-cased query.

        These replies are small, but expensive to produce because the whole oversized RRset has to be read.
        """
        self._queries_by_key_prefix: dict[bytes, list[bytes]] = {}
        """The cached queries that depend on each pkarr packet."""
        self.hits = 0
        """The number of hits in `replies` since the cache was last cleared."""

    def is_thrashing(self) -> bool:
        """Return True if the cache has filled up with less than one hit per entry on average."""
        return self._is_full() and sum([cache.hits for cache in self._group]) < limits.DNS_CACHE_ENTRIES

    def _is_full(self) -> bool:
        entries = 0
        for cache in self._group:
            entries += len(cache.replies)
        return entries >= limits.DNS_CACHE_ENTRIES

    def put(self, query: bytes, reply: bytes, public_keys: Iterable[bytes]) -> None:
        """Cache a reply that depends on the packets of `public_keys`."""
        if len(query) + len(reply) > limits.DNS_CACHE_ENTRY_BYTES:
            return
        if self._is_full():
            for cache in self._group:
                cache.clear()
        self.replies[query] = reply
        for public_key in public_keys:
            self._queries_by_key_prefix.setdefault(public_key[:KEY_PREFIX_BYTES], []).append(query)

    def invalidate(self, key_prefixes: Iterable[bytes]) -> None:
        """Invalidate all replies that depend on a packet whose public key has one of these prefixes."""
        for prefix in key_prefixes:
            for query in self._queries_by_key_prefix.pop(prefix, ()):
                self.replies.pop(query, None)

    def put_truncated(self, lowercase_query: bytes, reply: bytes) -> None:
        if len(self.truncated) >= limits.DNS_CACHE_TRUNCATED:
            self.truncated.clear()
        self.truncated[lowercase_query] = reply

    def clear(self) -> None:
        self.truncated.clear()
        self.replies.clear()
        self._queries_by_key_prefix.clear()
        self.hits = 0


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
    """Other changes, each of which clears the whole reply cache."""
    SIGNATURES = 14
    """Signatures created by online signing."""
    SIGNING_LIMITED = 15
    """Replies truncated because online signing exceeded its rate limit."""
    UPSTREAM_LIMITED = 16
    """SERVFAIL replies because too many queries needed a resolver."""


COUNTER_COUNT: Final = len(WorkerMetric) + RESPONSE_WORDS


class _TrackingPacketSource:
    """Wraps a `PacketSource` and records which public keys are read, for cache invalidation."""

    def __init__(self, records: PacketSource, keys: list[bytes]) -> None:
        self._records = records
        self._keys = keys

    def packet_answers(self, public_key: bytes) -> bytes | None:
        self._keys.append(public_key)
        return self._records.packet_answers(public_key)


class _ViewAnswers:
    """The data, templates and cached replies for the clients that have one combination of views."""

    def __init__(
        self, context: AnswerContext, tracked_packets: PacketSource, cache: ReplyCache, is_cached: bool
    ) -> None:
        self.context = context._replace(packets=tracked_packets)
        self.templates = Templates(context)
        self.cache = cache
        self.is_cached = is_cached
        """If False, `templates` and `cache` stay empty, and the pipeline answers every query."""


def _lowercase_qname(query: bytes) -> tuple[bytes, bytes]:
    """Return the name in a query without ID, and a copy of the query with that name in lower case.

    Resolvers randomize the case of names, which would defeat the cache. A malformed query is returned as is.
    """
    # A zero byte inside a label ends the name early. That is harmless: the remainder just keeps its case.
    end = query.find(b"\0", NO_ID_QUESTION_OFFSET) + 1
    if not end:  # There is no zero byte. Return early, because the slice below would raise in compiled code.
        return b"", query
    name = query[NO_ID_QUESTION_OFFSET:end]
    return name, query[:NO_ID_QUESTION_OFFSET] + name.lower() + query[end:]


def _with_cookie(query: bytes, reply: bytes, cookie: Cookie) -> bytes:
    """Add a cookie to a reply without ID. The reply is truncated if the cookie doesn't fit."""
    limit = min(max(cookie.udp_bytes, limits.DNS_UDP_PLAIN_BYTES), limits.DNS_UDP_EDNS_BYTES)
    return add_cookie(query[:ID_BYTES] + reply, cookie.value, limit)[ID_BYTES:]


class UdpAnswers:
    """Answers the UDP queries of one process.

    Args:
        context: The data and settings to answer from.
        processes: The number of processes that share the rate limit in `rrl`.
        forwards: Set this in a worker, which can forward requests to the node process.
        raises_unknown_key: Let `UnknownKey` propagate, so that the caller can wait for a DHT lookup (see
            `dht_fallback.answer_with_lookups`).

    Raises:
        ConfigError: If `rrl` is invalid.
    """

    def __init__(
        self,
        context: AnswerContext,
        *,
        policy: CookiePolicy = CookiePolicy.ON,
        rrl: RrlSettings = _NO_LIMIT,
        processes: int = 1,
        cache_life_ms: int = limits.DNS_CACHE_LIFE_MS,
        caching: bool = True,
        forwards: bool = False,
        is_node_behind: Callable[[], bool] | None = None,
        raises_unknown_key: bool = False,
        wall_s: Callable[[], float] | None = None,
        monotonic_s: Callable[[], float] | None = None,
    ) -> None:
        self.event_counts = [0] * len(WorkerMetric)
        """Counters of infrequent events, indexed by `WorkerMetric`. Use `totals` to get all counters."""
        self._caches: list[ReplyCache] = []
        self.cache = ReplyCache(self._caches)
        """The cache for clients without a view."""
        self._view_table = NO_VIEWS
        self._by_number: dict[int, _ViewAnswers] = {}
        """Keyed by the numbers that `_view_table` gives to the combinations of views."""
        self.limiter = ResponseRateLimiter(rrl, processes)
        self.must_forward = False
        """True if the last query must be forwarded to the node process."""
        self._responses = ResponseTally()
        self._pending_rcodes = [0] * EXTENDED_RCODES
        """Reply counts by response code that have not been added to `_responses` yet."""
        self._cookie_policy = policy
        self._cookie_required = policy is CookiePolicy.REQUIRED
        self._cookie_counts = [0] * len(CookieStatus)
        """Counts of queries with cookies, indexed by `CookieStatus`."""
        self._hits = 0
        self._misses = 0
        self._is_cache_enabled = caching
        self._use_cache = caching
        """False while the cache is bypassed. Templates alone are faster when most names are new."""
        self._cache_life_ticks = cache_life_ms // limits.DNS_TICK_MS
        self._ticks = 0
        self._bypass_ticks = 0
        """The number of ticks with heavy traffic that remain before the cache is tried again."""
        self._next_bypass_ticks = limits.DNS_CACHE_BYPASS_MIN_TICKS
        # A cache that was empty at the last tick is still warming up, so a low hit rate means nothing.
        self._was_warm = False
        self._hits_at_last_tick = 0
        self._misses_at_last_tick = 0
        self._can_forward = forwards
        self._raises_unknown_key = raises_unknown_key
        self._failure_logged_at_s = -float("inf")
        self._cookie_maker: CookieMaker | None = None
        self._wall_s = wall_s or time.time
        self._monotonic_s = monotonic_s or time.monotonic
        self._keys_read: list[bytes] = []
        self._upstream_limiter = upstream_rate_limiter()
        self._is_node_behind = is_node_behind
        self._large_replies = LargeReplyLimiter()
        self._next_deferred_tick_s = 0.0
        self.replace_context(context)

    def replace_context(self, context: AnswerContext) -> None:
        self._context = context
        self._view_source = context.view_source
        self._has_upstream_clients = context.policy.upstream_clients is not None
        self._has_subnet_clients = context.policy.subnet_clients is not None
        self._tracked_packets = _TrackingPacketSource(context.packets, self._keys_read)
        self._drop_view_answers()

    def invalidate_zones(self, *, origins_changed: bool) -> None:
        """Drop cached data that depends on zones. Set `origins_changed` if an origin has changed."""
        self._clear_caches()
        for answers in self._by_number.values():
            answers.templates.invalidate_zones(origins_changed=origins_changed)

    def invalidate_packets(self, key_prefixes: list[bytes]) -> None:
        """Drop the cached replies that depend on a packet whose public key has one of these prefixes."""
        for cache in self._caches:
            cache.invalidate(key_prefixes)

    def _clear_caches(self) -> None:
        for cache in self._caches:
            cache.clear()

    def use_cookies(self, maker: CookieMaker | None) -> None:
        """Switch to the cluster's current cookie secrets. If `maker` is None, cookies are ignored."""
        if maker is not self._cookie_maker and self._cookie_policy is not CookiePolicy.OFF:
            self._cookie_maker = maker
            self._clear_caches()

    # --- views --------------------------------------------------------------------------------

    def view_table(self) -> ViewTable:
        """Return the views with which the last batch was answered."""
        return self._view_table

    def _begin_snapshot(self) -> None:
        """Take the snapshot from which zones are read, and adopt its views."""
        if self._view_source is not None:
            table = self._view_source.begin()
            if table is not self._view_table:
                self._view_table = table
                self._drop_view_answers()  # The numbers now stand for other views.

    def _end_snapshot(self) -> None:
        if self._view_source is not None:
            self._view_source.end()

    def _drop_view_answers(self) -> None:
        self.cache.clear()
        self._caches[:] = [self.cache]
        without_view = _ViewAnswers(
            self._context.seen_by(()), self._tracked_packets, self.cache, is_cached=True
        )
        self._by_number = {NO_VIEW: without_view}

    def _answers_for(self, number: int) -> _ViewAnswers:
        answers = self._by_number.get(number)
        if answers is None:
            context = self._context.seen_by(self._view_table.selections[number])
            is_cached = len(self._caches) <= limits.DNS_CACHED_VIEWS
            cache = ReplyCache(self._caches if is_cached else [])
            answers = _ViewAnswers(context, self._tracked_packets, cache, is_cached)
            self._by_number[number] = answers
        return answers

    # --- batches ------------------------------------------------------------------------------

    def serve(self, datagrams: Datagrams, sizes: list[int]) -> list[int]:
        """Answer a batch from `Datagrams.receive`, and return the slots that must go to the node process."""
        if not sizes:
            return []  # An idle worker holds no snapshot, which would keep LMDB from reusing pages.
        is_readable = True
        try:
            self._begin_snapshot()
        except Exception:  # Each query will hit the same error in `_reply_to`, which handles it.
            is_readable = False
        try:
            return self._serve(datagrams, sizes, is_readable)
        finally:
            self._end_snapshot()

    def _serve(self, datagrams: Datagrams, sizes: list[int], is_readable: bool) -> list[int]:
        area = datagrams.area
        reply_sizes = datagrams.reply_sizes
        limiter = self.limiter
        pending_rcodes = self._pending_rcodes
        forwarded_slots: list[int] = []
        started_ns = time.perf_counter_ns()
        slot = 0
        start = 0
        first_unsent = 0
        table = self._view_table
        has_views = not table.is_empty
        answers = self._answers_for(NO_VIEW)
        # The fast path uses the client's address only to select the views. The address also matters while any
        # network is rate limited, and for the queries that `_depends_on_client`.
        has_fast_path = is_readable and not limiter.watched
        is_same_for_all = not (self._has_upstream_clients or self._has_subnet_clients)
        for size in sizes:
            query = area[start : start + size]
            reply = None
            if has_fast_path and (is_same_for_all or not self._depends_on_client(query)):
                if has_views:
                    answers = self._answers_for(table.number_of(datagrams.client(slot)))
                try:
                    reply = self._try_fast_path(query, answers)
                except Exception:  # noqa: S110 -- `reply_to` will hit the same error and handle it
                    pass
            if reply is not None:
                pending_rcodes[reply[NO_ID_RCODE_OFFSET] & RCODE_MASK] += 1
            else:
                reply = self._reply_to(query, datagrams.client(slot))
            if reply is None:
                if self.must_forward:
                    forwarded_slots.append(slot)
                # Only consecutive slots can be sent together, so flush the replies before this gap.
                self._send(datagrams, first_unsent, slot)
                first_unsent = slot + 1
            else:
                reply_size = len(reply) + ID_BYTES
                area[start + ID_BYTES : start + reply_size] = reply
                reply_sizes[slot] = reply_size
            slot += 1
            start += SLOT_BYTES
        self._responses.record_batch(self._pending_rcodes, time.perf_counter_ns() - started_ns)
        self._send(datagrams, first_unsent, slot)
        if limiter.rate:
            for slot in limiter.select_samples(len(sizes)):
                limiter.sample(datagrams.client(slot))
        return forwarded_slots

    def _depends_on_client(self, query: bytes) -> bool:
        """Return True if a query may need a resolver, or may have a Client Subnet option that counts.

        `has_options` isn't enough for the latter, because a subnet often ends with two zero bytes.
        """
        if self._has_upstream_clients and wants_recursion(query):
            return True
        return self._has_subnet_clients and SUBNET_PATTERN in query

    def _send(self, datagrams: Datagrams, first: int, end: int) -> None:
        if first < end:
            self.event_counts[WorkerMetric.SEND_ERRORS] += datagrams.send(first, end)

    # --- single queries -----------------------------------------------------------------------

    def reply_to(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """Return the reply to a query, without its ID. `client` is a packed IP address.

        Return None if no reply should be sent, or if the node process must answer, in which case
        `must_forward` is set. The reply is SERVFAIL if the replica can't be read.

        Raises `UnknownKey` if this object was created with `raises_unknown_key`.
        """
        try:
            return self._reply_to(query_untrusted, client)
        finally:
            self._end_snapshot()

    def _reply_to(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """Like `reply_to`, but keep the snapshot for the rest of the batch."""
        query = query_untrusted
        self.must_forward = False
        cookie = None
        has_upstream = self._has_upstream_clients and may_ask_upstream(self._context.policy, query, client)
        try:
            cookie = self._take_cookie(query, client)
            if cookie is None:
                reply = self._answer(query, client, has_upstream)
            elif cookie.reply is not None:
                reply = cookie.reply[ID_BYTES:]
            else:
                reply = self._answer(cookie.stripped_query, client, has_upstream, REPLY_OPTION_BYTES)
                if reply is not None:
                    reply = _with_cookie(query, reply, cookie)
        except DnsWireError as error:
            reply = error_reply(query, error.rcode)[ID_BYTES:]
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
            if reply[NO_ID_FLAGS_OFFSET] & FLAG_TC:
                self.event_counts[WorkerMetric.TRUNCATED] += 1
            self._pending_rcodes[response_code(reply)] += 1
            if has_upstream:
                reply = with_recursion_available(reply, NO_ID_RCODE_OFFSET)
        return reply

    def finish_deferred(self, query: bytes, reply: bytes, client: bytes) -> bytes | None:
        """Add the cookie to a reply that the node process has built, and apply response rate limiting.

        A worker has already accepted the query. The reply and the result have no ID. Use a separate object
        for this purpose, because the method advances the rate limiter's clock itself.
        """
        cookie = self._take_cookie(query, client)
        if cookie is not None:
            reply = _with_cookie(query, reply, cookie)
        result: bytes | None = reply
        if self.limiter.rate:
            now_s = self._monotonic_s()
            if now_s >= self._next_deferred_tick_s:
                self._next_deferred_tick_s = now_s + limits.DNS_TICK_MS / 1_000
                self.limiter.tick()
            if self.limiter.select_samples(1):
                self.limiter.sample(client)
            result = self._apply_rate_limit(query, reply, client, cookie)
        if result is not None and result[NO_ID_FLAGS_OFFSET] & FLAG_TC:
            self.event_counts[WorkerMetric.TRUNCATED] += 1
        return result

    def _take_cookie(self, query: bytes, client: bytes) -> Cookie | None:
        """Extract and validate the query's DNS cookie, if it has one, and count the result."""
        # A cookie is part of the OPT record, so a query without additional records has none.
        if self._cookie_maker is None or len(query) <= HEADER_BYTES or not query[ARCOUNT_LOW_OFFSET]:
            return None
        required = self._cookie_required
        cookie = extract_cookie(query, client, int(self._wall_s()), self._cookie_maker, required=required)
        if cookie is not None:
            self._cookie_counts[cookie.status] += 1
        return cookie

    def _try_fast_path(self, query: bytes, answers: _ViewAnswers) -> bytes | None:
        """Return a reply from the cache or a template, or None. Queries with EDNS options always get None.

        These replies never have an extended response code, so the caller can count them by their header.
        """
        if has_options(query) or not answers.is_cached:
            return None
        cache = answers.cache
        key = query[ID_BYTES:]
        if self._use_cache:
            reply = cache.replies.get(key)
            if reply is not None:
                self._hits += 1
                cache.hits += 1
                return reply
        templates = answers.templates
        reply = templates.answer(query)
        if reply is not None:
            self._misses += 1
            if self._use_cache and not templates.last_was_rotated:
                if cache.is_thrashing():
                    self._bypass_cache()
                else:
                    cache.put(key, reply, templates.last_public_keys)
        return reply

    def _bypass_cache(self) -> None:
        """Bypass the cache for a while, and double the duration of the next bypass."""
        self._use_cache = False
        self._bypass_ticks = self._next_bypass_ticks
        self._next_bypass_ticks = min(2 * self._bypass_ticks, limits.DNS_CACHE_BYPASS_MAX_TICKS)

    def _answer(
        self,
        query: bytes,
        client: bytes,
        has_upstream: bool,
        cookie_bytes: int = 0,
        subnet: Subnet | None = None,
    ) -> bytes | None:
        """Answer a query whose cookie, if any, has been removed. The result is the same as for `reply_to`.

        `subnet` selects the views in place of `client`.
        """
        if self._has_subnet_clients and subnet is None:
            client_subnet = take_subnet(self._context.policy, query, client)
            if client_subnet is not None:
                return self._answer_for_subnet(client_subnet, client, has_upstream, cookie_bytes)
        self._begin_snapshot()
        table = self._view_table
        answers = self._answers_for(
            table.number_of(client) if subnet is None else table.number_of_subnet(subnet)
        )
        cache = answers.cache
        try:
            reply = self._try_fast_path(query, answers)
        except NetworkError:  # The pipeline turns this error into SERVFAIL.
            reply = None
        if reply is not None:
            return reply
        key = query[ID_BYTES:]
        reply = cache.replies.get(key)
        if reply is not None:
            self._hits += 1
            return reply
        self._misses += 1
        name, lowercase_query = _lowercase_qname(key)
        reply = cache.truncated.get(lowercase_query)
        if reply is not None:
            # Restore the client's letter case in the question.
            return reply[:NO_ID_QUESTION_OFFSET] + name + reply[NO_ID_QUESTION_OFFSET + len(name) :]
        self._keys_read.clear()
        if self._can_forward and needs_node(query):
            self.must_forward = True
            return None
        context = answers.context
        result = answer(query, context, DnsTransport.UDP, client, cookie_bytes, has_upstream=has_upstream)
        # A client that sends cookies is a resolver or a tool like dig, and retries over TCP.
        needs_more_room = result is not None and result.omits_instances and not cookie_bytes
        if needs_more_room and self._large_replies.admit(query, client, self._monotonic_s()):
            result = answer(query, context, DnsTransport.UDP, client, is_large=True)
        if result is None:
            self.event_counts[WorkerMetric.IGNORED] += 1
            return None
        if result.upstream_name:
            return self._pass_upstream(query, client)
        needs_read_barrier = result.consistency != "stale"
        if needs_read_barrier and self._can_forward:
            self.must_forward = True
            return None
        reply = result.message[ID_BYTES:]
        if self._is_cache_enabled and answers.is_cached and result.is_cacheable and not needs_read_barrier:
            if not reply[NO_ID_FLAGS_OFFSET] & FLAG_TC:
                cache.put(key, reply, self._keys_read)
            elif not self._keys_read:  # The reply came from a zone, not from a packet.
                cache.put_truncated(lowercase_query, reply)
        return reply

    def _answer_for_subnet(
        self, client_subnet: ClientSubnet, client: bytes, has_upstream: bool, cookie_bytes: int
    ) -> bytes | None:
        """Answer from the cache of the subnet's views, and only then add the option."""
        query = client_subnet.stripped_query
        reserved_bytes = cookie_bytes + len(client_subnet.encode())
        reply = self._answer(query, client, has_upstream, reserved_bytes, client_subnet.subnet)
        if reply is None:
            return None
        return echo_subnet(query[:ID_BYTES] + reply, client_subnet, self._view_table, DnsTransport.UDP)[
            ID_BYTES:
        ]

    def _pass_upstream(self, query: bytes, client: bytes) -> bytes | None:
        """Have the node process ask a resolver, or return SERVFAIL if there are too many such queries."""
        is_behind = self._is_node_behind is not None and self._is_node_behind()
        prefix = client[:_CLIENT_PREFIX_BYTES]
        if self._upstream_limiter.admit(prefix, self._monotonic_s(), only_light=is_behind):
            self.must_forward = True
            return None
        self.event_counts[WorkerMetric.UPSTREAM_LIMITED] += 1
        parsed = parse_query(query)
        reply = bare_reply(query, parsed.question_end, parsed.edns, Rcode.SERVFAIL, EDE_UPSTREAM_BUSY)
        return reply[ID_BYTES:]

    def _handle_failure(self, query_untrusted: bytes, error: Exception) -> bytes | None:
        """Log an unexpected error and return SERVFAIL.

        No query can make the pipeline raise, so the error means that the replica is currently unreadable.
        """
        self.event_counts[WorkerMetric.FAILURES] += 1
        now_s = self._monotonic_s()
        if now_s - self._failure_logged_at_s >= limits.DNS_FAILURE_LOG_MS / 1_000:
            self._failure_logged_at_s = now_s
            log.error("replica_unreadable", error=repr(error))
        reply = servfail(query_untrusted)
        return None if reply is None else reply[ID_BYTES:]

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
            return cookie_only_reply(query, cookie.value)[ID_BYTES:]
        return truncate_reply(reply)

    # --- periodic work ------------------------------------------------------------------------

    def tick(self) -> None:
        """Expire the cache and decide whether to bypass it. Call this every `DNS_TICK_MS`."""
        self.limiter.tick()
        self._ticks += 1
        if self._ticks % self._cache_life_ticks == 0:
            self._clear_caches()
        hits = self._hits - self._hits_at_last_tick
        misses = self._misses - self._misses_at_last_tick
        self._hits_at_last_tick = self._hits
        self._misses_at_last_tick = self._misses
        if self._is_cache_enabled and hits + misses > _BUSY_QUERIES_PER_TICK:
            if self._bypass_ticks:
                self._bypass_ticks -= 1
                self._use_cache = self._bypass_ticks == 0
            elif hits >= misses:  # The cache is paying off, so reset the backoff.
                self._next_bypass_ticks = limits.DNS_CACHE_BYPASS_MIN_TICKS
            elif self._was_warm:
                self._bypass_cache()
        self._was_warm = any(cache.replies for cache in self._caches)

    def totals(self) -> list[int]:
        """Return all counters: first those of `WorkerMetric`, then those of `ResponseTally`."""
        self._responses.record_batch(self._pending_rcodes, 0)
        totals = [*self.event_counts, *self._responses.to_words()]
        totals[WorkerMetric.HITS] = self._hits
        totals[WorkerMetric.MISSES] = self._misses
        online = self._context.online
        totals[WorkerMetric.SIGNATURES] = online.signed_count
        totals[WorkerMetric.SIGNING_LIMITED] = online.rate_limited_count
        # The three cookie counters are adjacent, and in the same order as `CookieStatus`.
        totals[WorkerMetric.COOKIES_NEW : WorkerMetric.COOKIES_BAD + 1] = self._cookie_counts
        return totals
