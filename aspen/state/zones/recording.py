"""Applies the commands that write the zone history: `ZoneAttributed`, `ZoneRestore` and `ZoneTrimHistory`.

`ZoneAttributed` applies the wrapped command unchanged, then inspects its effect on the zone to build the
history entry (see `aspen.state.zones.history`). `ZoneLayers` is applied here too, because its changes
become part of the same entry, or of an entry in the history of a variant.

No retention limit is enforced here. The leader decides what to expire (`aspen.zones.edit.history_expiry`), so
that a later version can use different limits.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.dnssec.records import KEY_TYPES, ZonePart, zone_part
from aspen.dns.wire.message import SOA
from aspen.dns.zones.annotation import fingerprint
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, Node
from aspen.limits.format import ANNOTATION_COMMAND_BYTES, ANNOTATION_ZONE_BYTES
from aspen.state.apply import ApplyContext
from aspen.state.settings import apply_setting
from aspen.state.zones import apply, secondary, signed, update
from aspen.state.zones.annotation_table import AnnotationUpdate, annotations_id, as_annotations
from aspen.state.zones.apply import (
    IMPORT_LOST,
    SIGNING_KEY_SETTING,
    TOO_MANY_ANNOTATIONS,
    Refused,
    check_can_create,
    require_zone,
    serial_conflict,
    wrap_handlers,
)
from aspen.state.zones.commands import (
    AnnotationChanges,
    AttributableCommand,
    VariantAction,
    VariantChanges,
    ZoneActivate,
    ZoneAttributed,
    ZoneChunk,
    ZoneEdit,
    ZoneLayers,
    ZoneRefresh,
    ZoneRestore,
    ZoneResult,
    ZoneSign,
    ZoneSignedDiff,
    ZoneStatus,
    ZoneTrimHistory,
)
from aspen.state.zones.content import walk_content
from aspen.state.zones.history import (
    AppliedChange,
    Entry,
    HistoryTable,
    Kind,
    RetainedCopy,
    variant_history_name,
)
from aspen.state.zones.serving import advance_serial, diff_nodes, serve_changes, serve_contents
from aspen.state.zones.tables import ZoneDifference, ZoneInfo, ZoneTables
from aspen.state.zones.variant_table import VariantUpdate, write_variants

_Records = tuple[ZoneRecord, ...]
_SERIAL_BYTES: Final = 4
_VARIANT_ENTRY_KINDS: Final = {
    VariantAction.EDIT: Kind.CHANGED,
    VariantAction.IMPORT: Kind.IMPORTED,
    VariantAction.DELETE: Kind.DELETED,
}
ANNOTATIONS_CHANGED: Final = ZoneResult(
    ZoneStatus.PREREQUISITE, rule="revision", reason="comments or disabled records were changed concurrently"
)


def serial_mismatch(expected: int, serial: int) -> ZoneResult:
    """Return the result for a conditional change that expected a different serial."""
    reason = f"the zone's serial is {serial}, but {expected} was expected"
    return ZoneResult(ZoneStatus.PREREQUISITE, serial, rule="serial", reason=reason)


def _apply_without_layers(
    context: ApplyContext, tables: ZoneTables, command: ZoneAttributed | ZoneSignedDiff | ZoneSign
) -> ZoneResult:
    """Apply a command that may change signatures, which it mustn't do if that leaves variants behind."""
    return apply_zone_layers(context, tables, ZoneLayers(command, layers=()))


def apply_zone_layers(context: ApplyContext, tables: ZoneTables, wrapper: ZoneLayers) -> ZoneResult:
    wrapped = wrapper.command
    command = wrapper.innermost
    if isinstance(wrapped, ZoneChunk):
        return _apply_annotated_chunk(context, tables, wrapped, wrapper.annotations or AnnotationChanges(()))
    if not isinstance(command, ZoneEdit | ZoneSignedDiff | ZoneSign):
        return _apply_wrapped(context, tables, wrapper)
    updates = _prepare_variants(tables, command, wrapper.variants)
    for edited in updates:
        if edited.changes.action is not VariantAction.RESIGN:
            return _apply_variant_edit(context, tables, wrapper, command.apex, edited, updates)
    result = _apply_wrapped(context, tables, wrapper)
    if updates and result.status is ZoneStatus.DONE:
        write_variants(context, tables, command.apex, updates)
    return result


def _apply_wrapped(context: ApplyContext, tables: ZoneTables, wrapper: ZoneLayers) -> ZoneResult:
    if isinstance(wrapper.command, ZoneAttributed):
        return apply_attributed_command(context, tables, wrapper.command, wrapper.annotations)
    return _INNER_HANDLERS[type(wrapper.command)](context, wrapper.command)


def _prepare_variants(
    tables: ZoneTables, command: ZoneEdit | ZoneSignedDiff | ZoneSign, variants: list[VariantChanges]
) -> list[VariantUpdate]:
    """Check the changes to variants without writing them. Raises `Refused` or `ZoneRuleError`."""
    if isinstance(command, ZoneEdit) and not variants:
        return []
    zone = require_zone(tables, command.apex) if variants else tables.info(command.apex)
    if zone is None:
        return []
    views = {changes.view for changes in variants}
    if not isinstance(command, ZoneEdit) and any(variant.view not in views for variant in zone.variants):
        raise Refused(serial_conflict(tables.counters(zone.zone_id)))
    return [VariantUpdate(tables, command.apex, zone, changes) for changes in variants]


def _apply_variant_edit(
    context: ApplyContext,
    tables: ZoneTables,
    wrapper: ZoneLayers,
    apex: bytes,
    edited: VariantUpdate,
    updates: list[VariantUpdate],
) -> ZoneResult:
    """Change one variant and raise the zone's serial. Record the change in the variant's history."""
    command = wrapper.innermost
    attributed = wrapper.command if isinstance(wrapper.command, ZoneAttributed) else None
    zone = require_zone(tables, apex)
    serial = tables.serial(zone.zone_id)
    if attributed is not None and attributed.serial is not None and attributed.serial != serial:
        return serial_mismatch(attributed.serial, serial)
    has_aliases = attributed is not None and bool(attributed.aliases)
    if edited.changes_answers or has_aliases or command != ZoneEdit(apex, ()):
        result = _INNER_HANDLERS[type(command)](context, command)
        if result.status is not ZoneStatus.DONE:
            return result
        if result.serial == serial:
            _bump_serial(context, tables, apex, zone)
    write_variants(context, tables, apex, updates)
    if attributed is not None:
        entry = _record_variant_edit(context, tables, attributed, zone, edited)
        _report_to_audit(context, apex, edited.changes.view, entry)
    elif context.zone_changes is not None and (edited.removed or edited.added):
        new_serial = tables.serial(zone.zone_id)
        context.zone_changes.append(
            AppliedChange(
                apex,
                edited.changes.view,
                Kind.CHANGED,
                new_serial,
                edited.records,
                edited.removed,
                edited.added,
            )
        )
    return ZoneResult(ZoneStatus.DONE, tables.serial(zone.zone_id), len(edited.removed) + len(edited.added))


def _record_variant_edit(
    context: ApplyContext, tables: ZoneTables, wrapper: ZoneAttributed, zone: ZoneInfo, edited: VariantUpdate
) -> Entry:
    """Apply the ALIAS changes, and add an entry that lists what the variant stores differently now."""
    kind = _VARIANT_ENTRY_KINDS[edited.changes.action] if edited.old is not None else Kind.CREATED
    history = HistoryTable(context.store, context.txn)
    name = variant_history_name(zone.zone_id, edited.changes.view)
    span = history.span(name)
    entry = Entry(
        number=span.end,
        serial=tables.serial(zone.zone_id),
        at_ms=context.time_ms,
        author=wrapper.author,
        kind=kind,
        records=edited.old_counters.records if kind is Kind.DELETED else edited.records,
        listed=not edited.replaces_records,
        removed=edited.removed + wrapper.displaced,
        added=edited.added,
        aliases=_change_aliases(context, wrapper),
    )
    history.append(name, span, entry)
    if edited.replaces_records:
        content_id = tables.allocate_id() if edited.old is None else edited.old.content_id
        layer = ZoneInfo(zone.zone_id, content_id, zone.settings)
        retained = RetainedCopy(
            context.time_ms, layer, entry.serial, edited.old_counters.records, deleted=False
        )
        history.put_retained_copy(name, span.end, retained)
        tables.delete_garbage(content_id)  # Cancel the pending deletion of the retained records.
    return entry


def _report_to_audit(context: ApplyContext, apex: bytes, view: str, entry: Entry) -> None:
    if context.zone_changes is not None:
        context.zone_changes.append(
            AppliedChange(
                apex, view, entry.kind, entry.serial, entry.records, entry.removed, entry.added, entry.aliases
            )
        )


def _apply_annotated_chunk(
    context: ApplyContext, tables: ZoneTables, chunk: ZoneChunk, annotations: AnnotationChanges
) -> ZoneResult:
    stage = tables.stage(chunk.stage_id)
    content_id = tables.peek_next_id() if stage is None else stage.content_id
    update = _prepare_annotations(tables, content_id, chunk.apex, annotations)
    result = apply.apply_zone_stage(context, tables, chunk)
    is_duplicate = stage is not None and chunk.sequence < stage.next_sequence
    if result.status is ZoneStatus.DONE and not is_duplicate:
        update.write(context.index)
    return result


def _prepare_annotations(
    tables: ZoneTables, content_id: int, apex: bytes, annotations: AnnotationChanges
) -> AnnotationUpdate:
    """Check the changes without writing them. Raises `Refused` or `ZoneRuleError`."""
    update = AnnotationUpdate(tables, content_id, apex, annotations.records)
    if update.size > ANNOTATION_ZONE_BYTES:
        raise Refused(TOO_MANY_ANNOTATIONS)
    return update


def apply_attributed_command(
    context: ApplyContext,
    tables: ZoneTables,
    wrapper: ZoneAttributed,
    annotations: AnnotationChanges | None = None,
) -> ZoneResult:
    """Apply the wrapped command with its aliases and annotations. Record any change in the history."""
    # Creating or deleting a child of a signed zone also changes the parent, so the child's command arrives
    # inside a diff for the parent. Only the child gets a history entry, because the parent's change is
    # automatic.
    command: AttributableCommand = wrapper.command
    if isinstance(command, ZoneSignedDiff) and command.child is not None:
        command = command.child
    # A `ZoneActivate` has no apex field, so take the apex from its stage.
    subject = tables.stage(command.stage_id) if isinstance(command, ZoneActivate) else command
    if subject is None:
        return IMPORT_LOST
    apex = subject.apex
    old = tables.info(apex)
    old_zone_id = 0 if old is None else old.zone_id
    before = tables.counters(old_zone_id)
    if wrapper.serial is not None and tables.serial(require_zone(tables, apex).zone_id) != wrapper.serial:
        return serial_mismatch(wrapper.serial, before.serial)
    # Read the signing keys and the refresh status now, because deleting a zone removes them.
    settings = context.store.tables["settings"]
    keys_setting = SIGNING_KEY_SETTING.format(old_zone_id).encode()
    signing_keys = context.txn.get(keys_setting, db=settings)
    secondary_state = tables.get_secondary_state(old.zone_id) if old is not None and old.primaries else None
    changes_only_annotations = False
    if annotations is not None:
        old_content_id = 0 if old is None else old.content_id
        # Check the annotations now, because nothing may fail once the wrapped command has been applied.
        replaced = _prepare_annotations(tables, old_content_id, apex, annotations).replaced
        has_revision = tables.annotation_counters(old_content_id).revision == annotations.revision
        if not has_revision and fingerprint(replaced) != annotations.replaces:
            return ANNOTATIONS_CHANGED
        changes_only_annotations = old is not None and command == ZoneEdit(apex, ()) and not wrapper.aliases
    if changes_only_annotations:
        result = ZoneResult(ZoneStatus.DONE, before.serial)
    else:
        result = _INNER_HANDLERS[type(wrapper.command)](context, wrapper.command)
    if result.status is not ZoneStatus.DONE:
        return result

    aliases = _change_aliases(context, wrapper)
    new = tables.info(apex)
    only_aliases_changed = bool(aliases) and isinstance(command, ZoneEdit) and result.serial == before.serial
    if only_aliases_changed and new is not None:
        result = ZoneResult(ZoneStatus.DONE, _bump_serial(context, tables, apex, new))
    old_annotations: _Records = ()
    new_annotations: _Records = ()
    if annotations is not None and new is not None:
        written = AnnotationUpdate(tables, new.content_id, apex, annotations.records)
        written.write(context.index)
        old_annotations = tuple(written.removed)
        new_annotations = tuple(written.added)
    kind = Kind.CHANGED
    retained_copy = None
    # For a child zone's command, the context holds the parent's diff, which doesn't belong in this entry.
    difference = context.zone_difference if command is wrapper.command else None
    if old is None:
        kind = Kind.RESTORED if isinstance(command, ZoneRestore) else Kind.CREATED
    elif new is None:
        kind = Kind.DELETED
        delegation: _Records = ()
        if isinstance(wrapper.command, ZoneSignedDiff):
            delegation = _user_records(wrapper.command.apex, wrapper.command.removed)
        retained_copy = RetainedCopy(
            context.time_ms,
            old,
            before.serial,
            before.records,
            deleted=True,
            secondary_state=secondary_state,
            delegation=_without_soa(delegation),
        )
        # Deleting the zone has removed its signing keys, but a restore will need them. Store them under their
        # usual setting again, where they are also re-encrypted if the cluster secret is rotated.
        if signing_keys is not None:
            context.txn.put(keys_setting, signing_keys, db=settings)
    elif new.content_id != old.content_id:
        kind = Kind.IMPORTED
        annotation_diff = None if difference is None else _diff_annotations(context, tables, apex, old, new)
        if annotation_diff is None:
            difference = None
        else:
            old_annotations, new_annotations = annotation_diff
        # If there is no diff, retain a copy of the old records instead. Skip this for a secondary zone, whose
        # records are managed on its primary.
        if difference is None and not isinstance(command, ZoneRefresh):
            unsigned = ZoneInfo(old.zone_id, old.content_id, old.settings)
            retained_copy = RetainedCopy(
                context.time_ms, unsigned, before.serial, before.records, deleted=False
            )
    elif difference is None:  # No records changed.
        if not (old_annotations or new_annotations):
            return result
        difference = ZoneDifference(before.serial, before.serial, removed=(), added=())

    removed: _Records = ()
    added: _Records = ()
    if difference is not None:
        removed, added = _entry_records(apex, difference, is_signed_diff=isinstance(command, ZoneSignedDiff))
        removed += old_annotations
        added += new_annotations
        if not (removed or added or aliases):
            return result
    history = HistoryTable(context.store, context.txn)
    span = history.span(apex)
    after = before if new is None else tables.counters(new.zone_id)
    entry = Entry(
        number=span.end,
        serial=after.serial,
        at_ms=context.time_ms,
        author=wrapper.author,
        kind=kind,
        records=after.records,
        listed=difference is not None,
        removed=removed + wrapper.displaced,
        added=added,
        aliases=aliases,
    )
    history.append(apex, span, entry)
    _report_to_audit(context, apex, "", entry)
    if retained_copy is not None:
        history.put_retained_copy(apex, span.end, retained_copy)
        for content_id in retained_copy.info.content_ids:
            tables.delete_garbage(content_id)  # Cancel the pending deletion of the retained records.
    return result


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


def _change_aliases(context: ApplyContext, wrapper: ZoneAttributed) -> tuple[tuple[str, bytes, bytes], ...]:
    """Apply the alias changes, and return those that had an effect in the format of `Entry.aliases`."""
    changed = []
    table = context.store.tables["settings"]
    for command in wrapper.aliases:
        before = context.txn.get(command.name.encode(), b"", table)
        apply_setting(context, command)
        after = context.txn.get(command.name.encode(), b"", table)
        if after != before:
            changed.append((command.name, before, after))
    return tuple(changed)


def _bump_serial(context: ApplyContext, tables: ZoneTables, apex: bytes, info: ZoneInfo) -> int:
    """Increment the serial for a change that only affects aliases, so that users can refer to the change."""
    content = tables.content(info.content_id, apex)
    counters = tables.counters(info.zone_id)
    serial = advance_serial(content, counters.serial)
    removed, added = diff_nodes(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
    difference = ZoneDifference(counters.serial, serial, removed, added)
    serve_changes(context, tables, info, counters, difference, [content])
    return serial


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
                name = SIGNING_KEY_SETTING.format(retained_copy.info.zone_id).encode()
                context.txn.delete(name, db=context.store.tables["settings"])
    history.remove_before(apex, command.entries_before)
    return ZoneResult(ZoneStatus.DONE)


_INNER_HANDLERS: Final = (
    apply.HANDLERS
    | update.HANDLERS
    | signed.HANDLERS
    | secondary.HANDLERS
    | wrap_handlers({ZoneRestore: apply_zone_restore})
)
"""The handlers for a command inside a wrapper."""
HANDLERS: Final = _INNER_HANDLERS | wrap_handlers(
    {
        ZoneAttributed: _apply_without_layers,
        ZoneSignedDiff: _apply_without_layers,
        ZoneSign: _apply_without_layers,
        ZoneLayers: apply_zone_layers,
        ZoneTrimHistory: apply_trim_history,
    }
)
"""The handlers of all zone commands."""
