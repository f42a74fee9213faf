"""Checks and writes `VariantChanges`.

A variant has one content for its records and absent marks, and another for the DNSSEC records that differ
from the zone's. The proposing node combines the layers and signs the result. Members only store the nodes
that it sends, so the rules for combining and signing aren't part of the replicated format.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from aspen.base.limits.format import ANNOTATION_ZONE_BYTES, ZONE_NODE_BYTES, ZONE_RRSET_BYTES
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import relative_to
from aspen.dns.zones.rules import ZoneRecord, check_apex, check_record
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneRuleError
from aspen.state.context import ApplyContext
from aspen.state.zones.annotation_table import AnnotationUpdate
from aspen.state.zones.apply import TOO_MANY_ANNOTATIONS, find_stages, serial_conflict
from aspen.state.zones.commands import LayerChanges, VariantAction, VariantChanges, ZoneResult, ZoneStatus
from aspen.state.zones.content import WITH_NSEC3
from aspen.state.zones.refusal import Refused
from aspen.state.zones.serving import diff_nodes, with_served_ttl
from aspen.state.zones.tables import VariantCounters, VariantDifference, VariantInfo, ZoneInfo, ZoneTables

_Records = tuple[ZoneRecord, ...]
_NO_CONTENT: Final = 0
NOT_OUR_ZONE: Final = ZoneResult(
    ZoneStatus.REFUSED,
    rule="variants",
    reason="a secondary or presigned zone can't have variants, because another server sets its serial",
    rcode=Rcode.REFUSED.value,
)


class VariantUpdate:
    """The changes to one variant. The constructor checks them, so that `write` can't fail."""

    def __init__(self, tables: ZoneTables, apex: bytes, zone: ZoneInfo, changes: VariantChanges) -> None:
        """Raises `Refused` or `ZoneRuleError`."""
        if zone.primaries or zone.presigned is not None:
            raise Refused(NOT_OUR_ZONE)
        self._tables = tables
        self._apex = apex
        self.changes = changes
        self.old = zone.variant(changes.view)
        """The variant before the changes, or None if they create it."""
        old_content_id = _NO_CONTENT if self.old is None else self.old.content_id
        self.old_counters = tables.variant_counters(old_content_id)
        if changes.action is VariantAction.RESIGN:
            is_current = self.old is not None
        else:
            is_current = self.old_counters.revision == changes.revision
        is_missing = changes.action is VariantAction.DELETE and self.old is None
        if zone.zone_id != changes.zone_id or not is_current or is_missing:
            raise Refused(serial_conflict(tables.counters(zone.zone_id)))
        find_stages(tables, apex, changes.records.staged, changes.chain.staged)
        for layer_node in (*changes.records.nodes, *changes.chain.nodes):
            _check_node(apex, layer_node.owner, layer_node.node())
        if AnnotationUpdate(tables, old_content_id, apex, changes.annotations).size > ANNOTATION_ZONE_BYTES:
            raise Refused(TOO_MANY_ANNOTATIONS)
        self.removed: _Records = ()
        self.added: _Records = ()
        """The records and annotations that `write` has added, not counting staged ones."""
        self.records = 0
        """The number of records that the variant stores after `write`."""
        self.difference = VariantDifference(changes.view, (), ())
        """What `write` has changed, for the IXFR journal."""

    @property
    def replaces_records(self) -> bool:
        """True if the variant loses its content, because it is deleted or replaced by a staged one."""
        return self.changes.action is VariantAction.DELETE or self.changes.records.staged is not None

    @property
    def changes_answers(self) -> bool:
        """False if the changes affect nothing but annotations."""
        return self.old is None or self.replaces_records or bool(self.changes.records.nodes)

    def write(self, context: ApplyContext, zone: ZoneInfo) -> VariantInfo | None:
        """Write the changes, and return the variant's new metadata, or None if it was deleted.

        `zone` is the zone after the wrapped command, which may have discarded the variant's signatures.
        """
        changes = self.changes
        tables = self._tables
        current = zone.variant(changes.view) or VariantInfo(changes.view, _NO_CONTENT)
        if changes.action is VariantAction.DELETE:
            tables.put_garbage(*current.content_ids)
            return None
        records = self.old_counters.records
        if changes.records.staged is not None:
            _, [stage] = find_stages(tables, self._apex, changes.records.staged)
            records = stage.records
        content_id, removed, added = self._write_content(current.content_id, changes.records)
        self.records = records + len(added) - len(removed)
        annotations = AnnotationUpdate(tables, content_id, self._apex, changes.annotations)
        annotations.write(context.index)
        self.removed = (*removed, *annotations.removed)
        self.added = (*added, *annotations.added)
        if changes.action is not VariantAction.RESIGN:
            revision = context.index + 1  # The index is 0 in a dry run, but revision 0 means "no variant".
            tables.put_variant_counters(content_id, VariantCounters(revision, self.records))
        signatures_id = _NO_CONTENT
        if zone.signatures_id:
            signatures_id, old_dnssec, new_dnssec = self._write_content(
                current.signatures_id, changes.chain, kind=zone.signatures_id & WITH_NSEC3
            )
            removed += tuple(map(with_served_ttl, old_dnssec))
            added += tuple(map(with_served_ttl, new_dnssec))
        self.difference = VariantDifference(changes.view, removed, added)
        return VariantInfo(changes.view, content_id, signatures_id)

    def _write_content(
        self, content_id: int, changes: LayerChanges, kind: int = 0
    ) -> tuple[int, _Records, _Records]:
        """Apply changes to one of the contents. Return its new ID, and the removed and added records.

        `kind` has the bits to set in the ID of a content that doesn't exist yet.
        """
        tables = self._tables
        apex = self._apex
        if changes.staged is not None:
            [stage_id], [stage] = find_stages(tables, apex, changes.staged)
            tables.delete_stage(stage_id)
            if content_id != _NO_CONTENT:
                tables.put_garbage(content_id)
            content_id = stage.content_id
        elif content_id == _NO_CONTENT:
            content_id = tables.allocate_id() | kind
        content = tables.content(content_id, apex)
        for layer_node in changes.nodes:
            content.put(layer_node.owner, layer_node.node())
        owners = content.changed_owners()
        old_nodes = {owner[: -len(apex)]: content.stored(owner) for owner in owners}
        new_nodes = {owner[: -len(apex)]: content.get(owner) for owner in owners}
        content.flush()
        removed, added = diff_nodes(apex, old_nodes, new_nodes)
        return content_id, removed, added


def _check_node(apex: bytes, owner: bytes, node: Node) -> None:
    """Check that a node can be stored and decoded again. Raises `ZoneRuleError`."""
    check_apex(owner)  # This checks only that the name is well-formed.
    if relative_to(owner, apex) is None:
        raise ZoneRuleError("out-of-zone", "the name is outside the zone")
    size = 0
    for rrtype, (ttl, rdatas) in node.items():
        rrset_bytes = len(rdatas) + sum(map(len, rdatas))
        if not 0 < rrset_bytes <= ZONE_RRSET_BYTES:
            raise ZoneRuleError("rrset-size", f"an RRset must have 1 to {ZONE_RRSET_BYTES} bytes")
        for rdata in rdatas:
            check_record(ZoneRecord(owner, rrtype, ttl, rdata), apex, lenient=True)
            size += len(rdata)
    if size > ZONE_NODE_BYTES:
        raise ZoneRuleError("node-size", f"a name can have at most {ZONE_NODE_BYTES} bytes of records")


def write_variants(
    context: ApplyContext, tables: ZoneTables, apex: bytes, updates: Iterable[VariantUpdate]
) -> None:
    """Write the changes of some variants, after the zone's own change has been written."""
    old = tables.info(apex)
    if old is None:
        return
    variants = {variant.view: variant for variant in old.variants}
    differences = []
    for update in updates:
        variant = update.write(context, old)
        if variant is None:
            del variants[update.changes.view]
        else:
            variants[variant.view] = variant
        if update.difference.removed or update.difference.added:
            differences.append(update.difference)
    new = msgspec.structs.replace(old, variants=tuple(variants[view] for view in sorted(variants)))
    counters = tables.counters(old.zone_id)
    if new != old:
        # No diff describes a variant that was created, replaced or deleted. A secondary of that view must
        # transfer the whole zone.
        tables.put_info(apex, new)
        tables.put_counters(new.zone_id, tables.clear_journal(new.zone_id, counters))
    elif differences:
        tables.put_counters(new.zone_id, tables.extend_last_diff(new, counters, tuple(differences)))
