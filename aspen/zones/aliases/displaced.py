"""Finds the address records that a new ALIAS displaces, for `ZoneChange.displaced`.

The leader overwrites a name's addresses without a history entry. So the entry that creates the ALIAS must
list all of the old ones, including those that the change itself leaves in place, or an undo would lose them.
"""

from __future__ import annotations

from collections.abc import Iterable

from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.placeholder import unchanged_addresses
from aspen.dns.zones.rules import ZoneRecord
from aspen.state.zones.commands import UNSPECIFIED_TTL, ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.aliases.placeholders import node_after


def displaced_by_edit(
    zone: LmdbZone, aliased: Iterable[bytes], updates: Iterable[RecordUpdate]
) -> tuple[ZoneRecord, ...]:
    by_owner: dict[bytes, list[RecordUpdate]] = {owner: [] for owner in aliased}
    for update in updates:
        if update.owner in by_owner:
            by_owner[update.owner].append(update)
    records: list[ZoneRecord] = []
    for owner, own_updates in by_owner.items():
        old = zone.node(owner) or {}
        ttls = {rrtype: rrset.ttl for rrtype, rrset in old.items()}
        for update in own_updates:
            if update.kind is ChangeKind.ADD and update.ttl != UNSPECIFIED_TTL:
                ttls[update.rrtype] = update.ttl
        edited = node_after(old, own_updates)
        new = {rrtype: RRset(ttls[rrtype], edited[rrtype].rdatas) for rrtype in old if rrtype in edited}
        records += unchanged_addresses(owner, old, new)
    return tuple(records)


def displaced_by_import(
    zones: LmdbZones, apex: bytes, aliased: Iterable[bytes], stage_id: bytes
) -> tuple[ZoneRecord, ...]:
    records: list[ZoneRecord] = []
    with zones.reading(apex) as zone:
        for owner in aliased:
            if zone is not None and (old := zone.node(owner)):
                records += unchanged_addresses(owner, old, zones.staged(stage_id, owner) or {})
    return tuple(records)
