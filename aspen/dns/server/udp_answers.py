"""Answers to DNS queries by datagram. `UdpAnswers.serve` answers a batch, `reply_to` one query, step by step.

Each worker has one `UdpAnswers`. So has a node process that answers UDP itself; it caches no replies.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final

import structlog

from aspen import limits
from aspen.dns.answer.cluster_records import PacketSource
from aspen.dns.answer.lookup import View
from aspen.dns.answer.respond import DnsTransport, answer, error_reply, servfail
from aspen.dns.answer.response_stats import EXTENDED_RCODES, RESPONSE_WORDS, ResponseTally, response_code
from aspen.dns.answer.rrl import RateDecision, ResponseRateLimiter, truncated
from aspen.dns.answer.settings import CookiePolicy, RrlSettings
from aspen.dns.answer.templates import Templates
from aspen.dns.server.datagrams import SLOT_BYTES, Datagrams
from aspen.dns.server.external_source import UnknownKey
from aspen.dns.server.forward import needs_node
from aspen.dns.wire.cookies import Cookie, CookieMaker, Standing, add_cookie, cookie_alone, take_cookie
from aspen.dns.wire.message import FLAG_TC, ID_BYTES, has_options
from aspen.dns.wire.name import HEADER_BYTES
from aspen.errors import DnsWireError, NetworkError

MARK_BYTES: Final = 8
"""Length of the prefix of a public key that identifies its packet here. Packets with the same prefix are
removed together."""


class ReplyCache:
    def __init__(self) -> None:
        self.truncated: dict[bytes, bytes] = {}
        """As `replies`, by the query in lower case: replies from zones that didn't fit. They are short, and
        take long to make, because all records of an RRset are read for them."""
        self.replies: dict[bytes, bytes] = {}
        """Without their ids, by the query after its id."""
        self._by_mark: dict[bytes, list[bytes]] = {}
        """The queries that were answered from a packet."""
        self.hits = 0
        """How often one of `replies` was used since the cache was last cleared."""

    def is_thrashing(self) -> bool:
        """Whether the cache has filled up before its replies were used once each, on average."""
        return self.hits < limits.DNS_CACHE_ENTRIES <= len(self.replies)

    def keep(self, query: bytes, reply: bytes, packets: Iterable[bytes]) -> None:
        """Keep a reply that was made from the packets of these public keys."""
        if len(query) + len(reply) > limits.DNS_CACHE_ENTRY_BYTES:
            return
        if len(self.replies) >= limits.DNS_CACHE_ENTRIES:
            self.clear()
        self.replies[query] = reply
        for packet in packets:
            self._by_mark.setdefault(packet[:MARK_BYTES], []).append(query)

    def forget(self, marks: Iterable[bytes]) -> None:
        """Forget every reply made from packets whose keys begin so."""
        for mark in marks:
            for query in self._by_mark.pop(mark, ()):
                self.replies.pop(query, None)

    def keep_truncated(self, folded_query: bytes, reply: bytes) -> None:
        if len(self.truncated) >= limits.DNS_CACHE_TRUNCATED:
            self.truncated.clear()
        self.truncated[folded_query] = reply

    def clear(self) -> None:
        self.truncated.clear()
        self.replies.clear()
        self._by_mark.clear()
        self.hits = 0


log = structlog.get_logger("aspen.dns.udp")

_MANY: Final = 10_000  # queries a second for which it matters whether the cache saves time
_NO_LIMIT: Final = RrlSettings()
_NAME_AT: Final = HEADER_BYTES - ID_BYTES


class WorkerMetric(IntEnum):
    """Words of a worker's block on the status page. Each counts since the node started. Behind them are those
    of `ResponseTally`."""

    HITS = 0
    """Queries answered from ready replies."""
    MISSES = 1
    """Queries looked up in the replica."""
    IGNORED = 2
    """Datagrams that must not be answered (of the misses)."""
    FAILURES = 3
    """SERVFAIL for want of the replica (of the misses)."""
    SEND_ERRORS = 4
    FORWARDED = 5
    """Datagrams passed on to the node process (of the misses)."""
    TRUNCATED = 6
    """Replies under TC, slips included."""
    COOKIES_NEW = 7
    """Queries with a client cookie alone."""
    COOKIES_GOOD = 8
    COOKIES_BAD = 9
    LIMITED = 10
    """Replies over the rate that were not sent."""
    SLIPPED = 11
    """Replies over the rate that were sent empty, under TC."""
    FORGOTTEN = 12
    """Changed packets whose ready replies were forgotten."""
    FLUSHED = 13
    """Changes beside packets, after which all ready replies are forgotten."""
    SIGNATURES = 14
    """New ones, for answers from signed origins."""
    UNSIGNED = 15
    """Answers under TC because there were too many new signatures."""


COUNTERS: Final = len(WorkerMetric) + RESPONSE_WORDS


class _NotedRecords:
    """Records that note whose packets are read."""

    def __init__(self, records: PacketSource, keys: list[bytes]) -> None:
        self._records, self._keys = records, keys

    def packet_answers(self, public_key: bytes) -> bytes | None:
        self._keys.append(public_key)
        return self._records.packet_answers(public_key)


def _folded(query: bytes) -> tuple[bytes, bytes]:
    """The name in a query without its id, and the query with that name in lower case. Resolvers write it in
    random case. Queries of another form stay as they are."""
    end = query.find(b"\0", _NAME_AT) + 1  # a zero octet inside a label only makes the name end early
    if not end:  # compiled, a slice that ends before it begins is an error
        return b"", query
    name = query[_NAME_AT:end]
    return name, query[:_NAME_AT] + name.lower() + query[end:]


class UdpAnswers:
    def __init__(
        self,
        view: View,
        *,
        policy: CookiePolicy = CookiePolicy.ON,
        rrl: RrlSettings = _NO_LIMIT,
        processes: int = 1,
        cache_life_ms: int = limits.DNS_CACHE_LIFE_MS,
        caching: bool = True,
        forwards: bool = False,
        waiting: bool = False,
        wall_s: Callable[[], float] | None = None,
        monotonic_s: Callable[[], float] | None = None,
    ) -> None:
        """`processes` share the rate of `rrl`. `forwards`: there is a node process to pass on to, which
        answers what needs more than the replica. `waiting`: unknown keys are raised, for the caller to wait
        for them (`external_source.answering`). Raises `ConfigError`."""
        self.tally = [0] * len(WorkerMetric)
        """Rare events by `WorkerMetric`; `totals` returns all counters."""
        self.cache = ReplyCache()
        self.limiter = ResponseRateLimiter(rrl, processes)
        self.must_pass_on = False
        """Whether the node process must answer the last query (`forward`)."""
        self._responses = ResponseTally()
        self._untimed = [0] * EXTENDED_RCODES
        """Replies by response code that `_responses` doesn't count yet."""
        self._policy = policy
        self._cookie_required = policy is CookiePolicy.REQUIRED
        self._standings = [0] * len(Standing)
        """Queries with cookies, by `Standing`."""
        self._hits = self._misses = 0
        self._caching = caching
        self._cache_first = caching
        """Whether to look into the cache before trying a template. With many different names, templates alone
        are faster."""
        self._cache_ticks = cache_life_ms // limits.DNS_TICK_MS
        self._ticks = 0
        self._bypass_ticks = 0
        """How many more busy ticks pass before the cache is tried first again."""
        self._next_bypass_ticks = limits.DNS_CACHE_BYPASS_MIN_TICKS
        self._was_filled = False  # at the last tick: an empty cache has no hits at first
        self._before = (0, 0)  # hits and misses at the last tick
        self._forwards = forwards
        self._waiting = waiting
        self._failure_logged_at_s = -float("inf")
        self._maker: CookieMaker | None = None
        self._wall_s, self._monotonic_s = wall_s or time.time, monotonic_s or time.monotonic
        self._keys_read: list[bytes] = []
        self.replace_view(view)

    def replace_view(self, view: View) -> None:
        self.cache.clear()
        self._templates = Templates(view)
        self._view = view._replace(records=_NotedRecords(view.records, self._keys_read))

    def look_again(self, *, origins: bool) -> None:
        """Zones may have changed: forget what depends on them. `origins`: the SOA of an origin has
        changed."""
        self.cache.clear()
        self._templates.look_again(origins=origins)

    def use_cookies(self, maker: CookieMaker | None) -> None:
        """Use the cluster's current secrets. Without a maker, cookies are ignored like unknown options."""
        if maker is not self._maker and self._policy is not CookiePolicy.OFF:
            self._maker = maker
            self.cache.clear()

    # --- a batch ------------------------------------------------------------------------------

    def serve(self, datagrams: Datagrams, sizes: list[int]) -> list[int]:
        """Answer the datagrams that `Datagrams.receive` returned. Returns the slots of those that the node
        process must answer."""
        area, reply_sizes = datagrams.area, datagrams.reply_sizes
        limiter, untimed = self.limiter, self._untimed
        for_node: list[int] = []
        began_ns = time.perf_counter_ns()
        slot = start = unsent = 0
        for size in sizes:
            query = area[start : start + size]
            reply = None
            if not limiter.watched:
                try:
                    reply = self._at_once(query)
                except Exception:  # noqa: S110 -- `reply_to` meets it again, and handles it
                    pass
            if reply is not None:
                untimed[reply[1] & 0x0F] += 1
            else:
                reply = self.reply_to(query, datagrams.client(slot))
            if reply is None:
                if self.must_pass_on:
                    for_node.append(slot)
                self._send(datagrams, unsent, slot)
                unsent = slot + 1
            else:
                end = len(reply) + ID_BYTES
                area[start + ID_BYTES : start + end] = reply
                reply_sizes[slot] = end
            slot += 1
            start += SLOT_BYTES
        self._responses.note_all(self._untimed, time.perf_counter_ns() - began_ns)
        self._send(datagrams, unsent, slot)
        if limiter.rate:
            for slot in limiter.sampled(len(sizes)):
                limiter.sample(datagrams.client(slot))
        return for_node

    def _send(self, datagrams: Datagrams, first: int, end: int) -> None:
        if first < end:
            self.tally[WorkerMetric.SEND_ERRORS] += datagrams.send(first, end)

    # --- one datagram -------------------------------------------------------------------------

    def reply_to(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """The reply to a query without its id. None if there must be no reply, or if the node process must
        answer (`must_pass_on`). SERVFAIL if the store can't be read. `client` is a packed address. Raises
        `UnknownKey` if `waiting`."""
        query = query_untrusted
        self.must_pass_on = False
        cookie = None
        try:
            cookie = self._take_cookie(query, client)
            if cookie is None:
                reply = self._answer(query, client)
            elif cookie.reply is not None:
                reply = cookie.reply[ID_BYTES:]
            else:
                reply = self._answer(cookie.plain, client)
                if reply is not None:
                    limit = min(max(cookie.udp_bytes, limits.DNS_UDP_PLAIN_BYTES), limits.DNS_UDP_EDNS_BYTES)
                    reply = add_cookie(query[:ID_BYTES] + reply, cookie.octets, limit)[ID_BYTES:]
        except DnsWireError as error:
            reply = error_reply(query, error.rcode)[ID_BYTES:]
        except UnknownKey:
            if self._waiting:
                raise
            self.must_pass_on = True
            return None
        except Exception as error:
            reply = self._fail(query, error)
        if reply is not None and self.limiter.watched:
            reply = self._limit(query, reply, client, cookie)
        if reply is not None:
            if reply[0] & FLAG_TC:
                self.tally[WorkerMetric.TRUNCATED] += 1
            self._untimed[response_code(reply)] += 1
        return reply

    def _take_cookie(self, query: bytes, client: bytes) -> Cookie | None:
        """Call `take_cookie`, and count what it found."""
        if self._maker is None or len(query) <= HEADER_BYTES or not query[11]:
            return None
        required = self._cookie_required
        cookie = take_cookie(query, client, int(self._wall_s()), self._maker, required=required)
        if cookie is not None:
            self._standings[cookie.standing] += 1
        return cookie

    def _at_once(self, query: bytes) -> bytes | None:
        """The reply to a query without a cookie, if the cache or a template has it. Only the header tells its
        response code."""
        if has_options(query):
            return None
        key = query[ID_BYTES:]
        if self._cache_first:
            reply = self.cache.replies.get(key)
            if reply is not None:
                self._hits += 1
                self.cache.hits += 1
                return reply
        reply = self._templates.answer(query)
        if reply is not None:
            self._misses += 1
            if self._cache_first:
                if self.cache.is_thrashing():
                    self._bypass_cache()
                else:
                    self.cache.keep(key, reply, self._templates.packets)
        return reply

    def _bypass_cache(self) -> None:
        """Try templates first for a while. Filling the cache in vain costs a fifth of the rate, so the
        attempts to use it again back off exponentially."""
        self._cache_first = False
        self._bypass_ticks = self._next_bypass_ticks
        self._next_bypass_ticks = min(2 * self._bypass_ticks, limits.DNS_CACHE_BYPASS_MAX_TICKS)

    def _answer(self, query: bytes, client: bytes) -> bytes | None:
        """The reply to a query without a cookie; None as in `reply_to`."""
        try:
            reply = self._at_once(query)
        except NetworkError:  # `answer` says so
            reply = None
        if reply is not None:
            return reply
        key = query[ID_BYTES:]
        reply = self.cache.replies.get(key)
        if reply is not None:
            self._hits += 1
            return reply
        self._misses += 1
        name, folded = _folded(key)
        reply = self.cache.truncated.get(folded)
        if reply is not None:
            return reply[:_NAME_AT] + name + reply[_NAME_AT + len(name) :]
        self._keys_read.clear()
        if self._forwards and needs_node(query):
            self.must_pass_on = True
            return None
        found = answer(query, self._view, DnsTransport.UDP, client)
        if found is None:
            self.tally[WorkerMetric.IGNORED] += 1
            return None
        if found.consistency != "stale" and self._forwards:
            self.must_pass_on = True
            return None
        reply = found.message[ID_BYTES:]
        if self._caching and found.shared and found.consistency == "stale":
            if not reply[0] & FLAG_TC:
                self.cache.keep(key, reply, self._keys_read)
            elif not self._keys_read:
                self.cache.keep_truncated(folded, reply)
        return reply

    def _fail(self, query_untrusted: bytes, error: Exception) -> bytes | None:
        """SERVFAIL. Not the query's fault (the pipeline is total): the replica can't be read just now."""
        self.tally[WorkerMetric.FAILURES] += 1
        now_s = self._monotonic_s()
        if now_s - self._failure_logged_at_s >= limits.DNS_FAILURE_LOG_MS / 1_000:
            self._failure_logged_at_s = now_s
            log.error("replica_unreadable", error=repr(error))
        reply = servfail(query_untrusted)
        return None if reply is None else reply[ID_BYTES:]

    def _limit(self, query: bytes, reply: bytes, client: bytes, cookie: Cookie | None) -> bytes | None:
        """The reply, or what a network that is over the rate gets instead. A good cookie shows that the
        client is where it says it is: it is never limited."""
        if cookie is not None and cookie.standing is Standing.GOOD:
            return reply
        decision = self.limiter.judge(client, reply, self._monotonic_s())
        if decision is RateDecision.SEND:
            return reply
        if decision is RateDecision.DROP:
            self.tally[WorkerMetric.LIMITED] += 1
            return None
        self.tally[WorkerMetric.SLIPPED] += 1
        if cookie is not None:  # the client learns ours, and is not limited when it shows it
            return cookie_alone(query, cookie.octets)[ID_BYTES:]
        return truncated(reply)

    # --- every second -------------------------------------------------------------------------

    def tick(self) -> None:
        """`DNS_TICK_MS` have passed."""
        self.limiter.tick()
        self._ticks += 1
        if self._ticks % self._cache_ticks == 0:
            self.cache.clear()
        hits, misses = self._hits - self._before[0], self._misses - self._before[1]
        self._before = self._hits, self._misses
        if self._caching and hits + misses > _MANY:
            if self._bypass_ticks:
                self._bypass_ticks -= 1
                self._cache_first = not self._bypass_ticks
            elif hits >= misses:
                self._next_bypass_ticks = limits.DNS_CACHE_BYPASS_MIN_TICKS
            elif self._was_filled:
                self._bypass_cache()
        self._was_filled = bool(self.cache.replies)

    def totals(self) -> list[int]:
        """What was counted since the beginning: by `WorkerMetric`, then the words of a `ResponseTally`."""
        self._responses.note_all(self._untimed, 0)
        totals = [*self.tally, *self._responses.words()]
        totals[WorkerMetric.HITS], totals[WorkerMetric.MISSES] = self._hits, self._misses
        online = self._view.online
        totals[WorkerMetric.SIGNATURES], totals[WorkerMetric.UNSIGNED] = online.signed, online.delayed
        totals[WorkerMetric.COOKIES_NEW : WorkerMetric.COOKIES_BAD + 1] = self._standings
        return totals
