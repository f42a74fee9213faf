"""Finds zones and records by a pattern. There is no index: a search reads the zones of the local replica."""

from __future__ import annotations

import asyncio
import fnmatch
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.zone import Node
from aspen.errors import InputError
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Caller
from aspen.state.zones.aliases import Alias
from aspen.state.zones.reader import LmdbZone, LmdbZones, ZoneSummary
from aspen.zones.edit.aliases import TYPE as ALIAS
from aspen.zones.edit.aliases import Aliases
from aspen.zones.routes.types import RecordSetView, record_sets


class Found(NamedTuple):
    zone: str
    record: RecordSetView | None
    """With the data of one record; None if it is the zone's name that matches."""


class Results(NamedTuple):
    found: list[Found]
    timed_out: bool
    """The search didn't reach all zones."""


class ZoneSearch:
    def __init__(self, zones: LmdbZones, aliases: Aliases) -> None:
        self._zones = zones
        self._aliases = aliases
        self.one_at_a_time = asyncio.Lock()
        """Each search takes half of the node's time."""

    async def find(
        self, caller: Caller, pattern: str | re.Pattern[str], most: int, *, zones: bool, records: bool
    ) -> Results:
        """The first matches in the zones that the caller may read. A text has `*` and `?`, and matches a
        whole name or a record's whole data, in any case, with or without a final dot. An expression gets
        them in lower case. Raises `InputError`."""
        if isinstance(pattern, str) and not 1 <= len(pattern) <= limits.ZONE_SEARCH_CHARS:
            raise InputError(f"a search is for 1 to {limits.ZONE_SEARCH_CHARS} characters")
        if isinstance(pattern, str):  # what fnmatch makes doesn't backtrack, however many `*` it has
            pattern = re.compile(r"\A" + fnmatch.translate(pattern.replace("[", "[[]")), re.IGNORECASE)

        def matches(text: str) -> bool:
            text = text.lower()
            return bool(pattern.search(text) or pattern.search(text.removesuffix(".")))

        found, pace = list[Found](), Pace()
        try:
            async with asyncio.timeout(limits.ZONE_SEARCH_MS / 1_000), self.one_at_a_time:
                for each in await readable_zones(self._zones, caller):
                    name = name_to_text(each.apex)
                    with pace:
                        found += [Found(name, None)] if zones and matches(name) else []
                    if records:
                        await self._in_zone(each.apex, matches, found, most, pace)
                    if len(found) >= most:
                        break
                    await pace.rest()
        except TimeoutError:
            return Results(found[:most], True)
        return Results(found[:most], False)

    async def _in_zone(
        self, apex: bytes, matches: Callable[[str], bool], found: list[Found], most: int, pace: Pace
    ) -> None:
        with self._zones.reading(apex) as zone:
            rrsets = () if zone is None else authored_sets(zone, self._aliases.within(apex))
            async for [each] in pace.batches(rrsets, 1):
                found += [
                    Found(name_to_text(apex), RecordSetView(each.name, each.type, each.ttl, (data,)))
                    for data in (each.data if matches(each.name) else filter(matches, each.data))
                ]
                if len(found) >= most:
                    return


async def readable_zones(zones: LmdbZones, caller: Caller) -> list[ZoneSummary]:
    """In the order of their names."""
    readable, pace, after = list[ZoneSummary](), Pace(), None
    while True:
        with pace:
            page = zones.summaries(after, limits.ZONE_SLICE)
            readable += [each for each in page if caller.may_read(zone_resource(each.apex))]
        if not page:
            return readable
        after = page[-1].apex
        await pace.rest()


def authored_sets(
    zone: LmdbZone, aliases: Iterable[Alias], only: bytes | None = None
) -> Iterator[RecordSetView]:
    """The RRsets of a zone, or `only` of one name, as written: an ALIAS instead of its addresses."""
    by_owner = {alias.owner: alias for alias in aliases if only in (None, alias.owner)}
    nodes: Iterable[tuple[bytes, Node]] = zone.walk() if only is None else [(only, zone.node(only) or {})]
    for owner, node in nodes:
        hidden = (A, AAAA) if owner in by_owner else ()
        yield from record_sets(owner, {kind: node[kind] for kind in node if kind not in hidden})
    for alias in by_owner.values():
        yield RecordSetView(name_to_text(alias.owner), ALIAS, alias.ttl, (alias.target,))
