"""Searches zones and records by pattern. There is no index, so each search scans the local replica."""

from __future__ import annotations

import asyncio
import fnmatch
import re
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from typing import NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import InputError
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Caller
from aspen.operations.zone_types import UserRRset
from aspen.state.zones.reader import LmdbZone, LmdbZones, ZoneSummary
from aspen.state.zones.variant_reader import VariantZone, in_view
from aspen.zones.user_zone import UserZone, json_bytes


class SearchHit(NamedTuple):
    zone: str
    """The name of a zone or variant."""
    record: UserRRset | None
    """An RRset with only the matching record or comment, or None if the zone's name matched."""


class SearchResults:
    def __init__(self, max_hits: int, max_bytes: int) -> None:
        self.hits: list[SearchHit] = []
        self.timed_out = False
        """True if the search ran out of time before it had scanned all zones."""
        self.too_large = False
        """True if the search stopped because the next hit would have exceeded `max_bytes`."""
        self._max_hits = max_hits
        self._free_bytes = max_bytes

    @property
    def is_full(self) -> bool:
        return self.too_large or len(self.hits) >= self._max_hits

    def add(self, hit: SearchHit) -> None:
        if self.is_full:
            return
        self._free_bytes -= json_bytes(hit)
        self.too_large = self._free_bytes < 0
        if not self.too_large:
            self.hits.append(hit)


class ZoneSearch:
    def __init__(self, zones: LmdbZones) -> None:
        self._zones = zones
        self.lock = asyncio.Lock()
        """Serializes searches, because a search may use up to half of the node's CPU time."""

    async def find(
        self,
        caller: Caller,
        pattern: str | re.Pattern[str],
        limit: int,
        *,
        max_bytes: int,
        zones: bool,
        records: bool,
        comments: bool = False,
        timeout_ms: int | None = None,
    ) -> SearchResults:
        """Return the first `limit` matches in the zones that the caller may read. Raises `InputError`.

        If `pattern` is a string, it may contain the wildcards `*` and `?`, and must match a whole name or a
        record's whole data. If it is a regular expression, it may match anywhere in the lower-cased text.
        In both cases, a final dot in the text is optional.

        A variant is searched only for what differs from its zone, unless the caller may not read the zone.
        """
        if isinstance(pattern, str) and not 1 <= len(pattern) <= limits.ZONE_SEARCH_CHARS:
            raise InputError(f"a search pattern must have 1 to {limits.ZONE_SEARCH_CHARS} characters")
        if isinstance(pattern, str):
            escaped = pattern.replace("[", "[[]")  # Match `[` literally, not as the start of a set.
            # The regular expression from fnmatch doesn't backtrack, however many `*` there are.
            pattern = re.compile(r"\A" + fnmatch.translate(escaped), re.IGNORECASE)

        def parts(rrset: UserRRset) -> Iterator[UserRRset]:
            return (
                part for part in matching_parts(pattern, rrset) if (comments if part.comments else records)
            )

        results = SearchResults(limit, max_bytes)
        pace = Pace()
        try:
            # The response budget limits how many searches wait for the lock.
            async with self.lock, asyncio.timeout((timeout_ms or limits.ZONE_SEARCH_MS) / 1_000):
                for name in await all_readable_names(self._zones, caller):
                    with pace:
                        if zones and matches(pattern, str(name)):
                            results.add(SearchHit(str(name), None))
                    if records or comments:
                        await self._search_zone(caller, name, parts, results, pace)
                    if results.is_full:
                        break
                    await pace.throttle()
        except TimeoutError:
            results.timed_out = True
        return results

    async def _search_zone(
        self,
        caller: Caller,
        name: ZoneName,
        parts: Callable[[UserRRset], Iterable[UserRRset]],
        results: SearchResults,
        pace: Pace,
    ) -> None:
        with closing(searched_rrsets(self._zones, caller, name)) as rrsets:
            async for [rrset] in pace.batches(rrsets, 1):
                if rrset is not None:
                    for part in parts(rrset):
                        results.add(SearchHit(str(name), part))
                if results.is_full:
                    return


def matches(pattern: re.Pattern[str], text: str) -> bool:
    text = text.lower()
    return bool(pattern.search(text) or pattern.search(text.removesuffix(".")))


def matching_parts(pattern: re.Pattern[str], rrset: UserRRset) -> Iterator[UserRRset]:
    """Yield each matching record, disabled record and comment as an RRset of its own."""
    is_named = matches(pattern, rrset.name)
    bare = UserRRset(rrset.name, rrset.type, rrset.ttl, data=())
    for data in rrset.data:
        if is_named or matches(pattern, data):
            yield msgspec.structs.replace(bare, data=(data,), as_sent=_as_sent(rrset, data))
    for data in rrset.disabled:
        if is_named or matches(pattern, data):
            yield msgspec.structs.replace(bare, disabled=(data,), as_sent=_as_sent(rrset, data))
    for comment in rrset.comments:
        if is_named or matches(pattern, comment.content):
            yield msgspec.structs.replace(bare, comments=(comment,))


def searched_rrsets(
    zones: LmdbZones,
    caller: Caller,
    name: ZoneName,
    owners: Callable[[LmdbZone], Iterable[bytes]] | None = None,
) -> Generator[UserRRset | None]:
    """Yield the RRsets that a search covers in a zone or variant, or only those at some `owners`.

    None may come in between, to allow for pacing. The generator holds a read transaction until it is closed.
    """
    with zones.reading(name.apex) as zone:
        if zone is None:
            return
        if name.view and caller.may_read(zone_resource(name.apex)):
            variant = VariantZone(zone, name.view)
            changed = (owner for owner, _ in variant.own.walk_annotated())
            yield from _differing_rrsets(variant, changed if owners is None else owners(variant.own))
            return
        view = UserZone(in_view(zone, name.view))
        for owner in [None] if owners is None else owners(view.reader):
            yield from view.rrsets(owner)


def _as_sent(rrset: UserRRset, data: str) -> dict[str, str]:
    """Return the part of `UserRRset.as_sent` that belongs to one record."""
    return {data: rrset.as_sent[data]} if data in rrset.as_sent else {}


def _differing_rrsets(variant: VariantZone, owners: Iterable[bytes]) -> Iterator[UserRRset | None]:
    """Yield the RRsets that a view has and its zone doesn't. None follows each name, to allow for pacing."""
    view = UserZone(variant)
    zone = UserZone(variant.base)
    for owner in owners:
        in_zone = list(zone.rrsets(owner))
        yield from (rrset for rrset in view.rrsets(owner) if rrset not in in_zone)
        yield None


def readable_names(
    zone: LmdbZone | ZoneSummary, caller: Caller, views: Iterable[str] | None = None
) -> list[ZoneName]:
    """Return the names of a zone and its variants that the caller may read, or only those for `views`."""
    if views is None:
        views = ["", *(variant.view for variant in zone.variants)]
    return [ZoneName(zone.apex, view) for view in views if caller.may_read(zone_resource(zone.apex, view))]


async def all_readable_names(zones: LmdbZones, caller: Caller) -> list[ZoneName]:
    """Return the names of all zones and variants that the caller may read, sorted by zone."""
    batches = Pace().batches(await all_zones(zones), limits.ZONE_SLICE)
    return [name async for batch in batches for zone in batch for name in readable_names(zone, caller)]


async def all_zones(zones: LmdbZones) -> list[ZoneSummary]:
    """Return all zones, sorted by name."""
    summaries: list[ZoneSummary] = []
    pace = Pace()
    after = None
    while True:
        with pace:
            page = zones.summaries(after, limits.ZONE_SLICE)
            summaries += page
        if not page:
            return summaries
        after = page[-1].apex
        await pace.throttle()
