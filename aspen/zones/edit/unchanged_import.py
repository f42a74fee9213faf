"""Recognizes an import that changes nothing that is served, so that the zone keeps its serial.

The file may differ in what the cluster maintains, because that would be restored at once: the serial, the
addresses of ALIAS records, and delegations. All other names are compared in their stored form, without being
decoded, and the first difference ends the comparison.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import zip_longest

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import SOA
from aspen.dns.zones.diff import compare, is_same_soa
from aspen.dns.zones.placeholder import has_addresses, without_derived_records
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.state.store.environment import pairs_under
from aspen.state.zones.commands import AnnotationChanges, ZoneActivate, record_bytes
from aspen.state.zones.content import content_prefix, name_key
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.tables import ZoneInfo, ZoneTables, is_newer
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.variants.plans import records_of


async def drop_needless_activation(draft: ZoneDraft) -> int | None:
    """If a zone already serves the records that a draft activates, leave only its changes of annotations.

    Returns the number of staged records in that case, and None otherwise.
    """
    command = draft.command
    if not isinstance(command, ZoneActivate) or not command.replace or draft.name.view or draft.aliases:
        return None
    apex = draft.apex
    store = draft.zones.store
    with store.read() as txn:
        tables = ZoneTables(store, txn)
        info = tables.info(apex)
        stage = tables.stage(command.stage_id)
        if info is None or stage is None or info.primaries or info.presigned is not None:
            return None
        if command.settings not in (None, info.settings):
            return None
        zone = LmdbZone(store, txn, apex, info)
        staged = LmdbZone(store, txn, apex, ZoneInfo(info.zone_id, stage.content_id, info.settings))
        maintained = {apex, *zone.aliases(), *draft.undelegated}
        if not await _match_where_maintained(zone, staged, maintained, draft.undelegated):
            return None
        if is_newer(tables.content(stage.content_id, apex).serial(), zone.serial):
            return None
        skipped = {name_key(owner[: -len(apex)]) for owner in maintained}

        def rows(content_id: int) -> Iterator[tuple[bytes, bytes]]:
            prefix = content_prefix(content_id)
            for key, value in pairs_under(txn, tables.rrsets, prefix):
                if (name := key.removeprefix(prefix)) not in skipped:
                    yield name, value

        pairs = zip_longest(rows(info.content_id), rows(stage.content_id))
        async for batch in Pace().batches(pairs, limits.ZONE_STAGE_RECORDS):
            if any(old != new for old, new in batch):
                return None
        annotations = await _changed_annotations(zone, staged)
        if annotations is None:
            return None
        draft.command = draft.content = None
        draft.is_cancelled = not annotations
        draft.serial = zone.serial
        draft.annotations = AnnotationChanges(annotations, zone.annotation_revision)
    return stage.records


async def _match_where_maintained(
    zone: LmdbZone, staged: LmdbZone, owners: Iterable[bytes], undelegated: Mapping[bytes, Node]
) -> bool:
    async for batch in Pace().batches(owners, limits.ZONE_SLICE):
        for owner in batch:
            old = zone.node(owner) or {}
            new = staged.node(owner) or {}
            if SOA in new and SOA in old and is_same_soa(old[SOA], new[SOA]):
                new = {**new, SOA: old[SOA]}
            if has_addresses(old) and zone.alias(owner) is not None:
                old = without_derived_records(old)
                new = without_derived_records(new)
            if new not in (old, records_of(undelegated.get(owner, old))):
                return False
    return True


async def _changed_annotations(zone: LmdbZone, staged: LmdbZone) -> tuple[ZoneRecord, ...] | None:
    """Return None if the changes are too many for one command."""
    records: list[ZoneRecord] = []
    size = 0
    differences = compare(zone.walk_annotations(), staged.walk_annotations())
    async for batch in Pace().batches(differences, limits.ZONE_SLICE):
        for owner, rrtype, _, after in filter(None, batch):
            records.append(ZoneRecord(owner, rrtype, ttl=0, rdata=b"" if after is None else after.rdatas[0]))
            size += record_bytes(records[-1])
        if len(records) > limits.ZONE_UPDATE_CHANGES or size > limits.ANNOTATION_COMMAND_BYTES:
            return None
    return tuple(records)
