"""Applies an edit that is too large for one command, by importing an edited copy of the zone."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain

import msgspec

from aspen.base import limits
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneError
from aspen.state.zones.commands import AnnotationChanges, ZoneResult, ZoneStatus
from aspen.state.zones.content import Content
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.update import compute_update
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.draft.proposing import check_editable
from aspen.zones.signing.stage import SigningStage
from aspen.zones.signing.whole_zone import with_zonemd_removed


async def rewrite_zone(draft: ZoneDraft, signing: SigningStage) -> ZoneResult:
    await draft.catch_up()
    with draft.read() as zone:
        check_editable(zone)
        counters = zone.counters()
        if counters.records > limits.ZONE_REWRITE_RECORDS:
            raise ZoneError.Limit(
                f"this change is too large to apply atomically to a zone of more than "
                f"{limits.ZONE_REWRITE_RECORDS} records: split it into smaller changes"
            )
        content = zone.draft()
        edit = with_zonemd_removed(draft.zones.store, draft.to_edit())
        update = await asyncio.to_thread(compute_update, content, counters, zone.settings.default_ttl_s, edit)
        if isinstance(update, ZoneResult):  # The edit is invalid or changes no records.
            if update.status is not ZoneStatus.DONE:
                return update
            if draft.annotations is None:
                draft.entries.clear()
                return await signing.submit(draft.to_change())
        annotations = draft.annotations or AnnotationChanges((), zone.annotation_revision)
        changed = _changed_nodes(zone, content, annotations.records)
        unchanged = ((owner, node) for owner, node in zone.walk_annotated() if owner not in changed)
        copy = await draft.upload(chain(changed.items(), unchanged))
    draft.activate_copy(copy, counters.serial if draft.serial is None else draft.serial, annotations.revision)
    result = await signing.submit(draft.to_change(), copy)
    return msgspec.structs.replace(result, changed=update.changed)


def _changed_nodes(zone: LmdbZone, content: Content, annotations: Sequence[ZoneRecord]) -> dict[bytes, Node]:
    """Return the new records and annotations of the names that `content` or `annotations` change."""
    nodes: dict[bytes, dict[int, RRset]] = {}
    for owner in dict.fromkeys((*content.changed_owners(), *(record.owner for record in annotations))):
        stored = zone.annotated_node(owner)
        nodes[owner] = {rrtype: rrset for rrtype, rrset in stored.items() if is_annotation(rrtype)}
        nodes[owner].update(content.get(owner))
    for owner, rrtype, ttl, rdata in annotations:
        nodes[owner][rrtype] = RRset(ttl, (rdata,) if rdata else ())
    return dict(nodes)
