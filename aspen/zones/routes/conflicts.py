"""Changes of records that hold only while each RRset is as their author saw it (`was`)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import owner_from_text, read_type
from aspen.errors import HttpError
from aspen.state.zones.history import ZoneHistory
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.aliases import TYPE as ALIAS
from aspen.zones.edit.aliases import Aliases
from aspen.zones.routes.search import authored_sets
from aspen.zones.routes.types import Change, Seen


async def serial_as_seen(zones: LmdbZones, aliases: Aliases, apex: bytes, changes: Sequence[Change]) -> int:
    """The serial at which this replica has each RRset as `expected`. Else raises `HttpError` 409."""
    found: dict[tuple[bytes, str], dict[str, object]] = {}
    with zones.existing(apex) as zone:
        serial, within = zone.serial, aliases.within(apex)
        seen = ((each.name, each.type or "", each.expected) for each in changes if each.expected)
        async for [(name, kind, was)] in Pace().batches(seen, 1):
            owner = owner_from_text(name, apex)
            kind = ALIAS if kind.upper() == ALIAS else type_name(read_type(kind))
            stored = (Seen(s.data, s.ttl) for s in authored_sets(zone, within, owner) if s.type == kind)
            if _compared(now := next(stored, Seen()), kind) != _compared(was, kind):
                found[owner, kind] = {"name": name_to_text(owner), "type": kind, "now": now}
    if not found:
        return serial
    with ZoneHistory(zones.store, apex) as history:
        async for [entry] in Pace().batches(islice(history.entries(), limits.HISTORY_PAGE), 1):
            for key in found.keys() & {(r.owner, type_name(r.rrtype)) for r in entry.removed + entry.added}:
                found[key] = {"by": entry.author.who, "at_ms": entry.at_ms} | found[key]  # the newest counts
    reason = "records were changed since they were read"
    raise HttpError(409, "changed_since", reason, details={"conflicts": list(found.values())})


def _compared(seen: Seen, kind: str) -> set[tuple[object, ...]]:
    if kind == "SOA":  # without the serial, which every change raises
        return {(seen.ttl, *words[:2], *words[3:]) for words in map(str.split, seen.data)}
    return {(seen.ttl, data) for data in seen.data}
