"""Writes the zone history (see `aspen.state.zones.history`), and applies `ZoneRestore` and `ZoneTrimHistory`.

An entry is built from the effect that a change had on the zone. The audit log reuses it.

No retention limit is enforced here. The leader decides what to expire (`aspen.zones.history.expiry`), so
that a later version can use different limits.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from aspen.base.limits.format import ANNOTATION_COMMAND_BYTES
from aspen.dns.dnssec.records import KEY_TYPES, ZonePart, zone_part
from aspen.dns.wire.message import SOA
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, Node
from aspen.operations.zone_data import Kind
from aspen.state.context import ApplyContext
from aspen.state.zones.annotation_table import AnnotationUpdate, annotations_id, as_annotations
from aspen.state.zones.apply import SEALED_RINGS, check_can_create, require_zone, wrap_handlers
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    Author,
    VariantAction,
    ZoneRefresh,
    ZoneRestore,
    ZoneResult,
    ZoneSignedDiff,
    ZoneStatus,
    ZoneTrimHistory,
)
from aspen.state.zones.content import walk_content
from aspen.state.zones.history import (
    THE_CLUSTER,
    AppliedChange,
    Entry,
    HistoryTable,
    RetainedCopy,
    variant_history_name,
)
from aspen.state.zones.serving import diff_nodes, serve_contents
from aspen.state.zones.tables import ZoneDifference, ZoneInfo, ZoneTables
from aspen.state.zones.variant_table import VariantUpdate

_Records = tuple[ZoneRecord, ...]
ChangedAliases = tuple[tuple[str, bytes, bytes], ...]
"""The format of `Entry.aliases`."""
_SERIAL_BYTES: Final = 4
_VARIANT_ENTRY_KINDS: Final = {
    VariantAction.EDIT: Kind.CHANGED,
    VariantAction.IMPORT: Kind.IMPORTED,
    VariantAction.DELETE: Kind.DELETED,
}


class _Effect(NamedTuple):
    """What a change did to a zone."""

    kind: Kind
    difference: ZoneDifference | None
    """None if the entry doesn't list the records."""
    annotations: tuple[_Records, _Records]
    """The annotations that were removed, and those that were added."""
    retained_copy: RetainedCopy | None = None


class ZoneRecorder:
    """Records one change to a zone. Create it before the change is applied, and call `record` afterwards."""

    def __init__(self, context: ApplyContext, tables: ZoneTables, apex: bytes, change: ZoneChange) -> None:
        self._context = context
        self._tables = tables
        self._apex = apex
        self._change = change
        self.old = old = tables.info(apex)
        zone_id = 0 if old is None else old.zone_id
        self.old_counters = tables.counters(zone_id)
        # Read the signing keys and the refresh status now, because deleting a zone removes them.
        self._keys_setting = SEALED_RINGS.name(zone_id).encode()
        self._signing_keys = context.txn.get(self._keys_setting, db=context.store.tables["settings"])
        self._secondary_state = (
            tables.get_secondary_state(zone_id) if old is not None and old.primaries else None
        )

    def record(
        self,
        author: Author,
        new: ZoneInfo | None,
        aliases: ChangedAliases,
        annotations: AnnotationUpdate | None,
    ) -> None:
        """Add an entry, unless nothing has changed. `new` is None if the zone was deleted."""
        effect = self._effect(new, annotations)
        if effect is None:
            return
        removed: _Records = ()
        added: _Records = ()
        if effect.difference is not None:
            is_signed_diff = isinstance(self._change.requested, ZoneSignedDiff)
            removed, added = _entry_records(self._apex, effect.difference, is_signed_diff=is_signed_diff)
            old_annotations, new_annotations = effect.annotations
            removed += old_annotations
            added += new_annotations
            if not (removed or added or aliases):
                return
        counters = self.old_counters if new is None else self._tables.counters(new.zone_id)
        removed += self._change.displaced
        applied = AppliedChange(
            self._apex, "", effect.kind, counters.serial, counters.records, removed, added, aliases
        )
        _report_to_audit(self._context, applied)
        is_listed = effect.difference is not None
        _append(
            self._context, self._tables, self._apex, author, applied, effect.retained_copy, listed=is_listed
        )

    def _effect(self, new: ZoneInfo | None, written: AnnotationUpdate | None) -> _Effect | None:
        old = self.old
        requested = self._change.requested
        annotations = ((), ()) if written is None else (tuple(written.removed), tuple(written.added))
        # For a child zone's command, the context holds the parent's diff. That change is automatic.
        difference = self._context.zone_difference if requested is self._change.command else None
        if old is None:
            kind = Kind.RESTORED if isinstance(requested, ZoneRestore) else Kind.CREATED
            return _Effect(kind, difference, annotations)
        if new is None:
            return _Effect(Kind.DELETED, difference, annotations, self._retain_deleted(old))
        if new.content_id != old.content_id:
            return self._import_effect(old, new, difference)
        if difference is None:  # No records changed.
            if not any(annotations):
                return None
            serial = self.old_counters.serial
            difference = ZoneDifference(serial, serial, removed=(), added=())
        return _Effect(Kind.CHANGED, difference, annotations)

    def _import_effect(self, old: ZoneInfo, new: ZoneInfo, difference: ZoneDifference | None) -> _Effect:
        """List the changed records if there is a diff, and otherwise retain a copy of the old ones."""
        context = self._context
        if difference is not None:
            annotations = _diff_annotations(context, self._tables, self._apex, old, new)
            if annotations is not None:
                return _Effect(Kind.IMPORTED, difference, annotations)
        retained_copy = None
        if not isinstance(self._change.requested, ZoneRefresh):  # A secondary zone is managed on its primary.
            unsigned = ZoneInfo(old.zone_id, old.content_id, old.settings)
            counters = self.old_counters
            retained_copy = RetainedCopy(
                context.time_ms, unsigned, counters.serial, counters.records, deleted=False
            )
        return _Effect(Kind.IMPORTED, difference=None, annotations=((), ()), retained_copy=retained_copy)

    def _retain_deleted(self, old: ZoneInfo) -> RetainedCopy:
        context = self._context
        command = self._change.command
        # Deleting the zone has removed its signing keys, but a restore will need them. Store them under their
        # usual setting again, where they are also re-encrypted if the cluster secret is rotated.
        if self._signing_keys is not None:
            context.txn.put(self._keys_setting, self._signing_keys, db=context.store.tables["settings"])
        delegation = (
            _user_records(command.apex, command.removed) if isinstance(command, ZoneSignedDiff) else ()
        )
        return RetainedCopy(
            context.time_ms,
            old,
            self.old_counters.serial,
            self.old_counters.records,
            deleted=True,
            secondary_state=self._secondary_state,
            delegation=_without_soa(delegation),
        )


def record_delegation(context: ApplyContext, tables: ZoneTables, apex: bytes, old_serial: int) -> None:
    """Record an automatic edit of a zone's delegations. The audit log finds automatic edits by itself."""
    counters = tables.counters(require_zone(tables, apex).zone_id)
    if counters.serial != old_serial and context.zone_difference is not None:
        removed, added = _entry_records(apex, context.zone_difference, is_signed_diff=False)
        applied = AppliedChange(apex, "", Kind.CHANGED, counters.serial, counters.records, removed, added)
        _append(context, tables, apex, THE_CLUSTER, applied, retained_copy=None, listed=True)


def record_variant_edit(
    context: ApplyContext,
    tables: ZoneTables,
    apex: bytes,
    zone: ZoneInfo,
    change: ZoneChange,
    edited: VariantUpdate,
    aliases: ChangedAliases,
) -> None:
    """Record what the variant stores differently now. Most automatic changes are only audited."""
    view = edited.changes.view
    serial = tables.serial(zone.zone_id)
    name = variant_history_name(zone.zone_id, view)
    if change.author is None:
        if edited.removed or edited.added:
            applied = AppliedChange(
                apex, view, Kind.CHANGED, serial, edited.records, edited.removed, edited.added
            )
            _report_to_audit(context, applied)
            if change.records_delegation:
                _append(context, tables, name, THE_CLUSTER, applied, retained_copy=None, listed=True)
        return
    kind = Kind.CREATED if edited.old is None else _VARIANT_ENTRY_KINDS[edited.changes.action]
    old_count = edited.old_counters.records
    count = old_count if kind is Kind.DELETED else edited.records
    removed = edited.removed + change.displaced
    applied = AppliedChange(apex, view, kind, serial, count, removed, edited.added, aliases)
    retained_copy = None
    if edited.replaces_records:
        content_id = tables.allocate_id() if edited.old is None else edited.old.content_id
        layer = ZoneInfo(zone.zone_id, content_id, zone.settings)
        retained_copy = RetainedCopy(context.time_ms, layer, serial, old_count, deleted=False)
    _report_to_audit(context, applied)
    _append(context, tables, name, change.author, applied, retained_copy, listed=retained_copy is None)


def _append(
    context: ApplyContext,
    tables: ZoneTables,
    name: bytes,
    author: Author,
    applied: AppliedChange,
    retained_copy: RetainedCopy | None,
    *,
    listed: bool,
) -> None:
    """Add an entry to the history of a zone or variant."""
    history = HistoryTable(context.store, context.txn)
    span = history.span(name)
    entry = Entry(
        number=span.end,
        serial=applied.serial,
        at_ms=context.time_ms,
        author=author,
        kind=applied.kind,
        records=applied.records,
        listed=listed,
        removed=applied.removed,
        added=applied.added,
        aliases=applied.aliases,
    )
    history.append(name, span, entry)
    if retained_copy is not None:
        history.put_retained_copy(name, span.end, retained_copy)
        for content_id in retained_copy.info.content_ids:
            tables.delete_garbage(content_id)  # Cancel the pending deletion of the retained records.


def _report_to_audit(context: ApplyContext, applied: AppliedChange) -> None:
    if context.zone_changes is not None:
        context.zone_changes.append(applied)


def _diff_annotations(
    context: ApplyContext, tables: ZoneTables, apex: bytes, old: ZoneInfo, new: ZoneInfo
) -> tuple[_Records, _Records] | None:
    """Return the annotations that an import removed and added, or None if there are too many to compare."""

    def load(info: ZoneInfo) -> dict[bytes, Node]:
        stored = walk_content(context.txn, tables.rrsets, annotations_id(info.content_id))
        return {relative: as_annotations(node) for relative, node in stored}

    size = max(tables.annotation_counters(info.content_id).size for info in (old, new))
    if size > ANNOTATION_COMMAND_BYTES:
        return None
    return diff_nodes(apex, load(old), load(new))


def _entry_records(
    apex: bytes, difference: ZoneDifference, *, is_signed_diff: bool
) -> tuple[_Records, _Records]:
    """Return `Entry.removed` and `Entry.added` for a diff, omitting automatically maintained records.

    With `is_signed_diff`, key records such as DNSKEY are included. Users add those to a signed zone when
    another DNS provider also signs it, so they count as the user's own records.
    """
    removed = _user_records(apex, difference.removed, with_keys=is_signed_diff)
    added = _user_records(apex, difference.added, with_keys=is_signed_diff)
    # Keep the SOA records only if they differ in more than the serial.
    serial_start = -SOA_NUMBERS_BYTES
    serial_end = serial_start + _SERIAL_BYTES
    soas = {
        (ttl, rdata[:serial_start], rdata[serial_end:])
        for _, rrtype, ttl, rdata in removed + added
        if rrtype == SOA
    }
    if len(soas) > 1:
        return removed, added
    return _without_soa(removed), _without_soa(added)


def _without_soa(records: _Records) -> _Records:
    return tuple([record for record in records if record.rrtype != SOA])


def _user_records(apex: bytes, records: _Records, *, with_keys: bool = False) -> _Records:
    """Return the records that aren't DNSSEC records. With `with_keys`, also return key records."""
    extra_types = KEY_TYPES if with_keys else frozenset()
    return tuple(
        [
            record
            for record in records
            if zone_part(record, apex) is ZonePart.RECORDS or record.rrtype in extra_types
        ]
    )


def apply_zone_restore(context: ApplyContext, tables: ZoneTables, command: ZoneRestore) -> ZoneResult:
    history = HistoryTable(context.store, context.txn)
    apex = command.apex
    check_can_create(tables, apex, replace=False)
    retained_copy = history.retained_copy(apex, command.number)
    if retained_copy is None or not retained_copy.deleted:
        return ZoneResult(ZoneStatus.NO_ZONE, reason="the deleted zone is no longer retained")
    history.put_retained_copy(apex, command.number, None)
    if retained_copy.secondary_state is not None:
        tables.put_secondary_state(retained_copy.info.zone_id, retained_copy.secondary_state)
    return serve_contents(
        context, tables, apex, retained_copy.info, retained_copy.serial, retained_copy.records
    )


def apply_trim_history(context: ApplyContext, tables: ZoneTables, command: ZoneTrimHistory) -> ZoneResult:
    history = HistoryTable(context.store, context.txn)
    apex = command.apex
    for _, number, retained_copy in list(history.retained_copies(apex)):
        if number < max(command.entries_before, command.copies_before):
            history.put_retained_copy(apex, number, None)
            tables.put_garbage(*retained_copy.info.content_ids)
            if retained_copy.deleted:
                name = SEALED_RINGS.name(retained_copy.info.zone_id).encode()
                context.txn.delete(name, db=context.store.tables["settings"])
    history.remove_before(apex, command.entries_before)
    return ZoneResult(ZoneStatus.DONE)


HANDLERS: Final = wrap_handlers({ZoneRestore: apply_zone_restore, ZoneTrimHistory: apply_trim_history})
