"""A watch follows the queries that one node answers.

The samplers apply its filter, so that a flood of other queries can't crowd out its matches. They have no time
to look up each query's zone, so for a watch that is limited to some zones or views they may pass too much,
and the final decision is made here. Their count of skipped queries could then reveal traffic that the reader
must not see. Such a watch estimates the number from the weights of its own entries instead.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_network
from typing import Final

from msgspec.structs import replace

from aspen.base import limits
from aspen.base.networks import unmapped
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.response_stats import EXTENDED_RCODES
from aspen.dns.answer.views import ViewNames
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.text.lenient import ascii_name
from aspen.dns.text.presentation import format_rdata, type_name, type_number
from aspen.dns.wire.message import AXFR, IXFR, OPT, read_records, uncompressed_rdata
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.dns.zones.zone import WILDCARD
from aspen.errors import DnsWireError, FieldError, InputError
from aspen.nameserver.queries.core.summary import Batch, Entry, Scope, Selection, WatchFilter
from aspen.nameserver.queries.core.text import ClientPrefixes, rcode_name
from aspen.nameserver.queries.sources import Sources, reading_sources
from aspen.nameserver.query_samples import Match, QueryFilter
from aspen.state.zones.reader import LmdbZones

# The maximum number of entries that a watch returns at once.
_QUERY_WATCH_BATCH: Final = 100

# A watch shows up to this many records of an answer.
_QUERY_WATCH_ANSWERS: Final = 4

# The room for the names of zones and views in a watch's filter. Beyond it, only the node process checks them.
QUERY_FILTER_BYTES: Final = 4_096


_QUERY_ONLY_TYPES: Final[tuple[int, ...]] = (0, OPT, *range(128, 256))
_QUOTED_CHARS: Final = 60
_ANSWER_CHARS: Final = 256
_ITEM_OVERHEAD_BYTES: Final = 4
_WHOLE_ADDRESSES: Final = ClientPrefixes()


def check_filter(wanted: WatchFilter) -> None:
    """Raises `FieldError` if a filter is invalid."""
    parse_filter(wanted, _WHOLE_ADDRESSES)


def parse_filter(wanted: WatchFilter, prefixes: ClientPrefixes) -> QueryFilter:
    parsed = QueryFilter()
    if wanted.client is not None:
        parsed.first_client, parsed.last_client = _parse_clients(wanted.client, prefixes)
    if wanted.name is not None:
        name = _parse_name(wanted.name)
        parsed.name = name.removeprefix(WILDCARD)
        parsed.is_wildcard = name.startswith(WILDCARD)
    if wanted.type is not None:
        parsed.qtype = _parse_type(wanted.type)
    if wanted.rcode is not None:
        parsed.rcode = _parse_rcode(wanted.rcode)
    return parsed


def _parse_clients(text: str, prefixes: ClientPrefixes) -> tuple[bytes, bytes]:
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        raise FieldError("client", f"{text[:_QUOTED_CHARS]!r} is not an IP address or a network") from None
    first = unmapped(network.network_address.packed)
    last = network.broadcast_address.packed[-len(first) :]
    # A narrower filter would reveal the bits that the node is configured to drop.
    if network.num_addresses < 1 << (8 * len(first) - prefixes.kept_bits(first)):
        raise FieldError(
            "client", f"client addresses are shortened, so watch {prefixes.to_text(first)} instead"
        )
    return first, last


def _parse_name(text: str) -> bytes:
    if not text:
        raise FieldError("name", "the name is empty")
    try:
        return name_from_text(ascii_name(text, note=lambda _text: None)).lower()
    except InputError as error:
        raise FieldError("name", str(error)) from None


def _parse_type(text: str) -> int:
    with suppress(InputError):
        return type_number(text)
    for number in _QUERY_ONLY_TYPES:
        if text.upper() == type_name(number):
            return number
    raise FieldError("type", f"unknown record type {text[:_QUOTED_CHARS]!r}")


def _parse_rcode(text: str) -> int:
    for rcode in range(EXTENDED_RCODES):
        if text.upper() in (rcode_name(rcode), str(rcode)):
            return rcode
    usual = "NOERROR, NXDOMAIN, SERVFAIL and REFUSED"
    raise FieldError("rcode", f"unknown response code {text[:_QUOTED_CHARS]!r} (the usual ones are {usual})")


class Watch:
    """The entries that a reader hasn't taken yet. If there are too many, further ones are skipped."""

    def __init__(self, wanted: QueryFilter, selection: Selection, prefixes: ClientPrefixes) -> None:
        self._filter = wanted
        self._selection = selection
        self._is_whole_node = selection == Selection()
        self._prefixes = prefixes
        # This bounds the work for all samplers together. The margin keeps it clear of the promised rate.
        self._limiter = RateLimiter(Rate(2 * limits.QUERY_WATCH_PER_S, 2 * limits.QUERY_WATCH_BURST), peers=1)
        self._entries: deque[Entry] = deque()
        self._skipped = 0
        self._is_estimate = False
        self._has_news = asyncio.Event()

    async def next_batch(self) -> Batch:
        """Wait until there is something to report. Nothing is lost if this is cancelled."""
        await self._has_news.wait()
        count = min(len(self._entries), _QUERY_WATCH_BATCH)
        batch = Batch(tuple(self._entries.popleft() for _ in range(count)), self._skipped, self._is_estimate)
        self._skipped = 0
        self._is_estimate = False
        if not self._entries:
            self._has_news.clear()
        return batch

    def note_loss(self) -> None:
        """Note that an unknown number of matches may have been skipped."""
        self._is_estimate = True
        self._has_news.set()

    def note_skipped(self, count: int) -> None:
        """Note that a sampler has skipped queries that passed its filter."""
        if self._is_whole_node:
            self._skipped += count
            self._has_news.set()
        else:
            self.note_loss()

    def add(self, match: Match, sources: Sources, now_s: float) -> None:
        sample = match.sample
        scope, source = sources.of_sample(sample)
        if not self._selection.includes(scope):
            return
        self._has_news.set()
        if sample.weight > 1 and not self._is_whole_node:
            self._skipped += sample.weight - 1
            self._is_estimate = True
        if len(self._entries) >= limits.QUERY_WATCH_BURST or self._limiter.take(None, now_s):
            self._skipped += 1
            return
        # Whether an alias leads to a resolver tells which other zones exist.
        if sample.is_forwarded and self._selection.grants is None:
            source = "forwarded"
        answers, has_more_answers = self._answers(match, scope, sources)
        entry = Entry(
            time_ms=match.time_ms,
            client=self._prefixes.to_text(sample.client),
            transport=sample.transport,
            name=name_to_text(sample.name.lower()),
            type=type_name(sample.qtype),
            rcode=rcode_name(sample.rcode),
            answers=tuple(answers),
            has_more_answers=has_more_answers,
            source=source,
            zone=scope.zone,
            variant=scope.variant,
            view=next(iter(self._selection.visible_views(scope)), ""),
        )
        self._entries.append(entry)

    def _answers(self, match: Match, scope: Scope, sources: Sources) -> tuple[list[str], bool]:
        """Return the first records, and whether there are more. Stop at a zone that the reader can't see."""
        answers: list[str] = []
        sample = match.sample
        is_restricted = self._selection.grants is not None
        if sample.qtype in (AXFR, IXFR):
            return answers, False
        try:
            for record in read_records(match.reply_start):
                if is_restricted:
                    owner_scope, _ = sources.of_name(
                        record.owner, scope.views, is_forwarded=sample.is_forwarded
                    )
                    if not self._selection.may_see(owner_scope):
                        break
                if record.rrtype == RRSIG != sample.qtype:
                    continue
                if len(answers) == _QUERY_WATCH_ANSWERS:
                    return answers, True
                data = format_rdata(record.rrtype, uncompressed_rdata(match.reply_start, record))
                ellipsis = "..." if len(data) > _ANSWER_CHARS else ""
                answers.append(f"{type_name(record.rrtype)} {data[:_ANSWER_CHARS]}{ellipsis}")
        except DnsWireError:  # The sample ends here. After an alias, the rest may be in another zone.
            return answers, not (is_restricted and answers and answers[-1].startswith("CNAME "))
        return answers, False

    def sampler_filter(self, context: AnswerContext, zones: LmdbZones) -> QueryFilter:
        """Return the filter with as much of the selection as fits in. It depends on which zones exist."""
        selection = self._selection
        names = [selection.zone] if selection.zone else [grant.zone for grant in selection.grants or ()]
        apexes = tuple(map(name_from_text, names))
        views = self._required_views()
        room = QUERY_FILTER_BYTES - _size(*apexes, *views)
        if room < 0:
            return self._filter
        children = {}
        with reading_sources(context) as sources:
            for child, limited_to in _zones_below(apexes, context, zones):
                room -= _size(child, *limited_to)
                if room < 0:
                    break
                scope, _ = sources.of_name(child, limited_to)
                if scope.zone == name_to_text(child):  # Otherwise the child isn't being served.
                    children[child] = limited_to
        return replace(self._filter, zones=apexes, child_zones=children, views=views)

    def _required_views(self) -> ViewNames:
        view = self._selection.view
        grants = self._selection.grants
        if view or grants is None:
            return () if view is None else (view,)
        variants = tuple(grant.variant for grant in grants if grant.variant)
        return variants if len(variants) == len(grants) else ()


def _zones_below(
    apexes: tuple[bytes, ...], context: AnswerContext, zones: LmdbZones
) -> Iterator[tuple[bytes, ViewNames]]:
    """Yield the pkarr origins and zones below some apexes, each with the views to which it is limited."""
    for apex in apexes:
        origins = [origin for origin in context.origins if relative_to(origin, apex)]
        for child in (*origins, *zones.below(apex)):
            info = zones.info(child)
            yield child, () if info is None else info.settings.views


def _size(*items: bytes | str) -> int:
    return sum(len(item) + _ITEM_OVERHEAD_BYTES for item in items)
