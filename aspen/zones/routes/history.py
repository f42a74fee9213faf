"""A zone's history and undo over HTTP (`aspen.zones.edit.undo`)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, islice
from typing import Annotated

import msgspec

from aspen import limits
from aspen.base.aliases import DEPRECATED, fill_old_fields
from aspen.base.tasks import Pace
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.diff import compare
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import InputError, LevelTooLow, ZoneError
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.routing import Call
from aspen.state.level import LEVELS, cluster_level
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import Author, Way, ZoneBy
from aspen.state.zones.history import Entry, Kind, ZoneHistory
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.undo import PastChange, find_entry, moved_records, undo
from aspen.zones.routes.types import RecordSetView, ZoneChanged


class ChangeView(msgspec.Struct, frozen=True):
    number: int
    """Counts the changes of a name. Unlike a serial, it doesn't repeat."""
    serial: int
    at_ms: int
    by: str
    source: Way
    kind: Kind
    records: int
    """How many the zone had afterwards, or when it was deleted."""
    removed: tuple[RecordSetView, ...]
    added: tuple[RecordSetView, ...]
    complete: bool
    """Whether `removed` and `added` have all records of the change."""
    way: Annotated[Way, DEPRECATED] = Way.HTTP

    def __post_init__(self) -> None:
        fill_old_fields(self, way="source")


class ChangeList(msgspec.Struct, frozen=True):
    zone: str
    changes: tuple[ChangeView, ...]
    more: bool
    """There are earlier ones: ask for those `before` the last number."""


class Undo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names a change by its serial or its number. Without either, it is the newest."""

    serial: Annotated[int, msgspec.Meta(ge=0)] | None = None
    number: Annotated[int, msgspec.Meta(ge=1)] | None = None
    since: bool = False
    """Undo all later changes, too."""


class Undone(ZoneChanged, frozen=True):
    undone: ChangeView


class HistoryRoutes:
    def __init__(self, proposer: Proposer, zones: LmdbZones, author: ZoneAuthor) -> None:
        self._proposer, self._zones, self._author = proposer, zones, author

    async def history(self, call: Call, apex: bytes) -> ChangeList:
        await call.fresh(self._proposer)
        query, views = call.query, list[ChangeView]()
        with ZoneHistory(self._zones.store, apex) as history:
            self._check_known(history)
            if "serial" in query:
                entry = await self._with_records(history, find_entry(history, query["serial"], None))
                return ChangeList(name_to_text(apex), (await _view(entry, limits.ZONE_PAGE_RECORDS),), False)
            entries = history.entries(query.get("before"))
            async for [entry] in Pace().batches(islice(entries, query["limit"]), 1):
                views.append(await _view(entry, limits.HISTORY_SHOWN_RECORDS))
            return ChangeList(name_to_text(apex), tuple(views), next(entries, None) is not None)

    async def undo(self, call: Call, apex: bytes, wanted: Undo) -> Undone:
        if wanted.serial is not None and wanted.number is not None:
            raise InputError("name a change either by its serial or by its number")
        await self._proposer.barrier(Consistency.CONSISTENT)
        with ZoneHistory(self._zones.store, apex) as history:
            self._check_known(history)
            entry = find_entry(history, wanted.serial, wanted.number)
            kept = history.kept(entry)
        if kept is not None and kept.deleted and (kept.info.primaries or kept.info.settings.notify):
            call.caller.need(ALL_ZONES, write=True)  # as for setting these
        author = self._author.by(Author(call.caller.who, Way.HTTP))
        done = await undo(author, self._zones, apex, entry, since=wanted.since)
        view = await _view(entry, limits.HISTORY_SHOWN_RECORDS)
        return Undone(name_to_text(apex), done.serial, done.changed, view)

    def _check_known(self, history: ZoneHistory) -> None:
        if cluster_level(LmdbSettings(self._zones.store)) < LEVELS[ZoneBy]:
            raise LevelTooLow("not every member runs a version that keeps a history: upgrade all first")
        if history.zone is None and next(history.entries(), None) is None:
            raise ZoneError.NotFound(f"there is no zone {name_to_text(history.apex)}")

    async def _with_records(self, history: ZoneHistory, entry: Entry) -> Entry:
        """The entry with the records of a deletion or a large import, if they are kept."""
        kept = history.before(entry)
        removed, added = list[ZoneRecord](), list[ZoneRecord]()
        if kept is not None and entry.kind is Kind.DELETED:
            rrsets = compare(kept.walk(), ())
            removed += entry.removed
        elif kept is not None and history.zone is not None:
            change = PastChange(self._zones, history, history.zone)
            await change.read(entry)
            rrsets = change.rrsets()
        else:
            return entry
        async for batch in Pace().batches(rrsets, limits.ZONE_SLICE):
            for old, new in map(moved_records, filter(None, batch)):
                removed += old
                added += new
            if max(len(removed), len(added)) > limits.ZONE_PAGE_RECORDS:
                break
        return msgspec.structs.replace(entry, listed=True, removed=tuple(removed), added=tuple(added))


async def _view(entry: Entry, most: int) -> ChangeView:
    removed, added = await _record_sets(entry.removed[:most]), await _record_sets(entry.added[:most])
    complete = entry.listed and max(len(entry.removed), len(entry.added)) <= most
    head = entry.number, entry.serial, entry.at_ms, entry.author.who, entry.author.way, entry.kind
    return ChangeView(*head, entry.records, removed, added, complete)


async def _record_sets(records: Sequence[ZoneRecord]) -> tuple[RecordSetView, ...]:
    views = list[RecordSetView]()
    async for [((owner, rrtype, ttl), same)] in Pace().batches(groupby(records, lambda each: each[:3]), 1):
        data = tuple(format_rdata(rrtype, record.rdata) for record in same)
        views.append(RecordSetView(name_to_text(owner), type_name(rrtype), ttl, data))
    return tuple(views)
