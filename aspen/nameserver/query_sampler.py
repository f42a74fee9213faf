"""Picks the answered queries that the query log, the statistics and the watches get to see.

Every process that answers queries has one sampler. The log takes every nth query. The statistics take every
query up to a rate, and a random selection above it. Each watch does the same among the queries that match its
filter. Without a watch, a batch of datagrams from which nothing is picked costs only a few subtractions.

The node process finds a sample's zone and view when it gets the report, and they decide who may see it. A
watch's matches contain answers, so they are reported at once, while the zones are still as they were.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from aspen.base import limits
from aspen.base.networks import unmapped
from aspen.dns.answer.client_subnet import echoed_subnet
from aspen.dns.answer.response_stats import response_code
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.wire.message import (
    AXFR,
    FLAGS_OFFSET,
    IXFR,
    OPCODE_MASK,
    QDCOUNT_OFFSET,
    QUESTION_FIXED_BYTES,
    RCODE_MASK,
    RCODE_OFFSET,
    TSIG,
)
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.tsig import read_tsig
from aspen.nameserver.datagrams import Datagrams
from aspen.nameserver.query_samples import Match, QueryFilter, Report, Sample

# A busy process collects samples for this long before it reports them.
_QUERY_REPORT_MS: Final = 100

_LABEL_BYTES: Final = 63
_LAST_NAME_END: Final = HEADER_BYTES + limits.DNS_NAME_BYTES
_REPORT_S: Final = _QUERY_REPORT_MS / 1_000
_TSIG_PATTERN: Final = TSIG.to_bytes(2, "big")
_WEIGHT_GROWTH: Final = 4

# A watch shows only the records that are within this many bytes from the start of the reply.
QUERY_WATCH_REPLY_BYTES: Final = 768


class Thinner:
    """Picks all events up to a rate, and above it about `per_s` random events per second.

    Each event is picked with the probability 1 / `weight`, and then stands for that many events. Rather than
    toss a coin for each event, the thinner draws the distance to the next pick from the geometric
    distribution. That distribution has no memory, so the weight can change at any time without a bias, and
    no periodic pattern in the traffic can line up with the picks.
    """

    def __init__(self, per_s: int, burst: int, random: Callable[[], float]) -> None:
        self._per_s = per_s
        self._burst = burst
        self._random = random
        self._tokens = burst
        self._events = 0
        """The number of events since `adapt` was last called."""
        self._weight = 1
        self._picks_left = burst + 2 * per_s
        """The weight grows after this many picks, so that a sudden flood needn't wait for `adapt`."""
        self._gap = 0
        self.skipped = 0

    def skip(self, count: int) -> int:
        """Pass over the events before the next pick, but at most `count`. Return their number."""
        skipped = min(count, self._gap)
        self._gap -= skipped
        self._events += skipped
        self.skipped += skipped
        return skipped

    def offer(self) -> int:
        """Return the weight of the next event, or 0 if it isn't picked."""
        if self.skip(1):
            return 0
        weight = self._weight
        self._events += 1
        self._picks_left -= 1
        if self._picks_left <= 0:
            self._weight *= _WEIGHT_GROWTH
            self._picks_left = self._per_s // _WEIGHT_GROWTH
        self._draw_gap()
        return weight

    def adapt(self, elapsed_s: float) -> None:
        """Choose the weight from the rate since the last call. Call this about once per second."""
        allowed = math.ceil(self._per_s * elapsed_s)
        balance = self._tokens + allowed - self._events
        self._tokens = max(0, min(self._burst, balance))
        self._weight = 1 if balance >= 0 else math.ceil(self._events / allowed)
        self._picks_left = self._tokens + 2 * self._per_s
        self._events = 0
        self._draw_gap()

    def _draw_gap(self) -> None:
        if self._weight == 1:
            self._gap = 0
        else:
            self._gap = int(math.log(1.0 - self._random()) / math.log(1.0 - 1.0 / self._weight))


def _name_end(reply: bytes) -> int:
    """Return the offset after the name in a reply's question, or 0 if it has no question."""
    if len(reply) <= HEADER_BYTES or not reply[QDCOUNT_OFFSET + 1]:
        return 0
    end = min(len(reply) - QUESTION_FIXED_BYTES, _LAST_NAME_END)
    offset = HEADER_BYTES
    while offset < end:
        length = reply[offset]
        if length > _LABEL_BYTES:
            break
        offset += 1 + length
        if not length:
            return offset
    return 0


def _qtype(reply: bytes, name_end: int) -> int:
    return reply[name_end] * 256 + reply[name_end + 1]


def _is_query(reply: bytes) -> bool:
    return not reply[FLAGS_OFFSET] & OPCODE_MASK


class _Matcher:
    """A filter, in the form that compiled code checks fastest."""

    def __init__(self, wanted: QueryFilter, thinner: Thinner) -> None:
        self.watch_id = wanted.watch_id
        self.thinner = thinner
        self._first_client = wanted.first_client
        self._last_client = wanted.last_client
        self._name = wanted.name
        self._is_wildcard = wanted.is_wildcard
        self._qtype = wanted.qtype
        self._rcode = wanted.rcode
        self._zones = set(wanted.zones)
        self._child_zones = wanted.child_zones
        apex_sizes = {len(apex) for apex in (*wanted.zones, *wanted.child_zones)}
        self._is_apex_size = [size in apex_sizes for size in range(limits.DNS_NAME_BYTES + 1)]
        self._views = set(wanted.views)
        self.needs_views = bool(wanted.views) or any(wanted.child_zones.values())
        self.needs_client = self.needs_views or bool(wanted.first_client)

    def matches(self, reply: bytes, name_end: int, client: bytes, views: ViewNames) -> bool:
        if self._qtype >= 0 and self._qtype != _qtype(reply, name_end):
            return False
        if self._rcode >= 0 and not self._has_rcode(reply):
            return False
        if len(self._first_client) > 0 and not self._has_client(client):
            return False
        if len(self._name) > 0 and not self._has_name(reply, name_end):
            return False
        if len(self._views) > 0 and not self._has_view(views):
            return False
        return len(self._zones) == 0 or self._has_zone(reply, name_end, views)

    def _has_rcode(self, reply: bytes) -> bool:
        if (reply[RCODE_OFFSET] ^ self._rcode) & RCODE_MASK:
            return False
        return response_code(reply) == self._rcode

    def _has_client(self, client: bytes) -> bool:
        return len(client) == len(self._first_client) and self._first_client <= client <= self._last_client

    def _has_view(self, views: ViewNames) -> bool:
        if not views:
            return "" in self._views
        return any(view in self._views for view in views)

    def _has_name(self, reply: bytes, name_end: int) -> bool:
        start = name_end - len(self._name)
        offset = HEADER_BYTES
        if self._is_wildcard:
            offset += 1 + reply[offset]
            while offset < start:
                offset += 1 + reply[offset]
        return offset == start and reply[start:name_end].lower() == self._name

    def _has_zone(self, reply: bytes, name_end: int, views: ViewNames) -> bool:
        offset = HEADER_BYTES
        while offset < name_end:
            if self._is_apex_size[name_end - offset]:
                suffix = reply[offset:name_end].lower()
                if suffix in self._zones:
                    return True
                limited_to = self._child_zones.get(suffix)
                if limited_to is not None and (not limited_to or any(view in limited_to for view in views)):
                    return False
            offset += 1 + reply[offset]
        return False


def views_of(table: ViewTable, sample: Sample) -> ViewNames:
    """Return the views in which a sampled query was answered."""
    if sample.qtype in (AXFR, IXFR):
        return table.for_transfer(sample.client, sample.key)
    return table.for_query(sample.client, sample.subnet, sample.key)


class QuerySampler:
    """Passes its reports to `send`. `view_table` returns the current views, and `now_s` is monotonic."""

    def __init__(
        self,
        settings: DnsSettings,
        send: Callable[[Report], None],
        view_table: Callable[[], ViewTable],
        random: Callable[[], float],
        now_s: float,
    ) -> None:
        self._send = send
        self._view_table = view_table
        self._random = random
        self._has_subnets = bool(settings.subnet_from)
        self._log_every = settings.log_every
        self._datagrams_until_log = settings.log_every
        self._replies_until_log = settings.log_every
        self._log_budget = limits.QUERY_SAMPLES_PER_S
        self._has_statistics = settings.has_statistics
        self._thinner = Thinner(limits.QUERY_EXACT_PER_S, limits.QUERY_EXACT_BURST, random)
        self._matchers: list[_Matcher] = []
        self._needs_client = False
        self._needs_views = False
        self._logged: list[Sample] = []
        self._unlogged = 0
        self._counted: list[Sample] = []
        self._matches: list[Match] = []
        self._next_report_s = now_s
        self._adapted_at_s = now_s

    def set_filters(self, filters: list[QueryFilter]) -> None:
        thinners = {matcher.watch_id: matcher.thinner for matcher in self._matchers}
        self._matchers = []
        for wanted in filters:
            thinner = thinners.get(wanted.watch_id)
            if thinner is None:
                thinner = Thinner(limits.QUERY_WATCH_PER_S, limits.QUERY_WATCH_BURST, self._random)
            self._matchers.append(_Matcher(wanted, thinner))
        self._needs_client = any(matcher.needs_client for matcher in self._matchers)
        self._needs_views = any(matcher.needs_views for matcher in self._matchers)

    # --- batches of datagrams -----------------------------------------------------------------

    def sample_batch(self, datagrams: Datagrams, count: int, now_s: float) -> None:
        """Sample a batch of `count` datagrams that has just been answered, and `advance` the time."""
        if self._has_statistics:
            slot = self._thinner.skip(count)
            while slot < count:
                self._count(datagrams.reply(slot), datagrams.client(slot), self._thinner.offer())
                slot += 1 + self._thinner.skip(count - slot - 1)
        if self._matchers:
            self._watch_batch(datagrams, count)
        if self._log_every:
            self._log_batch(datagrams, count)
        self._report_if_urgent()
        self.advance(now_s)

    def _count(self, reply: bytes, client: bytes, weight: int) -> None:
        name_end = _name_end(reply)
        if name_end and _is_query(reply):
            self._counted.append(self._sample(reply, name_end, client, weight))
            self._report_if_full()

    def _watch_batch(self, datagrams: Datagrams, count: int) -> None:
        table = self._view_table() if self._needs_views else None
        client = b""
        views: ViewNames = ()
        for slot in range(count):
            reply = datagrams.reply(slot)
            name_end = _name_end(reply)
            if not name_end or not _is_query(reply):
                continue
            if self._needs_client:
                client = datagrams.client(slot)
            if table is not None:
                views = table.for_query(client, echoed_subnet(reply) if self._has_subnets else None)
            for matcher in self._matchers:
                if matcher.matches(reply, name_end, client, views) and (weight := matcher.thinner.offer()):
                    self._add_match(
                        matcher, reply, self._sample(reply, name_end, datagrams.client(slot), weight)
                    )

    def _log_batch(self, datagrams: Datagrams, count: int) -> None:
        self._datagrams_until_log -= count
        while self._datagrams_until_log <= 0:
            # A countdown of 0 means that the last slot is due, -1 the slot before it, and so on.
            slot = count - 1 + self._datagrams_until_log
            self._datagrams_until_log += self._log_every
            if self._log_budget <= 0:
                self._unlogged += 1
            elif reply := datagrams.reply(slot):
                self._log_budget -= 1
                if name_end := _name_end(reply):
                    self._logged.append(
                        self._sample(reply, name_end, datagrams.client(slot), self._log_every)
                    )
                    self._report_if_full()

    # --- single replies -----------------------------------------------------------------------

    def sample_reply(
        self,
        transport: str,
        client: bytes,
        reply: bytes,
        is_forwarded: bool = False,
        is_deferred: bool = False,
    ) -> None:
        """Sample a reply of the node process. A deferred one may be signed, and isn't for the log."""
        name_end = _name_end(reply)
        client = unmapped(client)
        if name_end and self._has_statistics and _is_query(reply):
            key = _signing_key(reply) if is_deferred else b""
            if weight := self._thinner.offer():
                self._counted.append(
                    self._sample(reply, name_end, client, weight, transport, is_forwarded, key)
                )
                self._report_if_full()
            views: ViewNames = ()
            if self._needs_views:
                views = views_of(self._view_table(), self._sample(reply, name_end, client, 1, key=key))
            for matcher in self._matchers:
                if matcher.matches(reply, name_end, client, views) and (weight := matcher.thinner.offer()):
                    sample = self._sample(reply, name_end, client, weight, transport, is_forwarded, key)
                    self._add_match(matcher, reply, sample)
        if not is_deferred and self._is_log_due() and name_end:
            self._logged.append(
                self._sample(reply, name_end, client, self._log_every, transport, is_forwarded)
            )
        self._report_if_urgent()

    def _is_log_due(self) -> bool:
        if not self._log_every:
            return False
        self._replies_until_log = (self._replies_until_log - 1) % self._log_every
        return self._replies_until_log == 0

    # --- reports ------------------------------------------------------------------------------

    def _sample(
        self,
        reply: bytes,
        name_end: int,
        client: bytes,
        weight: int,
        transport: str = "udp",
        is_forwarded: bool = False,
        key: bytes = b"",
    ) -> Sample:
        subnet = echoed_subnet(reply) if self._has_subnets else None
        name = reply[HEADER_BYTES:name_end]
        qtype = _qtype(reply, name_end)
        rcode = response_code(reply)
        return Sample(transport, client, subnet, key, is_forwarded, name, qtype, rcode, len(reply), weight)

    def _add_match(self, matcher: _Matcher, reply: bytes, sample: Sample) -> None:
        reply_start = reply[:QUERY_WATCH_REPLY_BYTES]
        self._matches.append(Match(matcher.watch_id, sample, time.time_ns() // 1_000_000, reply_start))
        self._report_if_full()

    def _report_if_full(self) -> None:
        if len(self._logged) + len(self._counted) + len(self._matches) >= limits.QUERY_REPORT_SAMPLES:
            self.report()

    def _report_if_urgent(self) -> None:
        """Only counts can wait. A line of the log has the time at which the node process gets its sample."""
        if self._logged or self._matches:
            self.report()

    def advance(self, now_s: float) -> None:
        """Send a report and adapt to the query rate, if that is due. Call this at least twice per second."""
        if now_s < self._next_report_s:
            return
        self._next_report_s = now_s + _REPORT_S
        self.report()
        elapsed_s = now_s - self._adapted_at_s
        if elapsed_s >= 1.0:
            self._adapted_at_s = now_s
            self._log_budget = limits.QUERY_SAMPLES_PER_S
            self._thinner.adapt(elapsed_s)
            for matcher in self._matchers:
                matcher.thinner.adapt(elapsed_s)

    def report(self) -> None:
        """Send what has been collected, if anything."""
        skipped: dict[int, int] = {}
        for matcher in self._matchers:
            if matcher.thinner.skipped:
                skipped[matcher.watch_id] = matcher.thinner.skipped
                matcher.thinner.skipped = 0
        has_uncounted = self._thinner.skipped > 0
        self._thinner.skipped = 0
        if self._logged or self._counted or self._matches or has_uncounted or skipped or self._unlogged:
            report = Report(
                self._logged, self._counted, self._matches, has_uncounted, skipped, self._unlogged
            )
            self._logged = []
            self._unlogged = 0
            self._counted = []
            self._matches = []
            self._send(report)


def _signing_key(reply: bytes) -> bytes:
    """Return the name of the key with which one of our replies is signed, if it has accepted the query's."""
    if _TSIG_PATTERN not in reply:
        return b""
    signature = read_tsig(reply)
    return b"" if signature is None or signature.error else signature.name
