"""Applies a `ZoneChange`, and lists the handlers of all zone commands.

A change is checked in full first, because nothing may fail once its command has been applied. Then its ALIAS
records and layers are written, and it is recorded (`aspen.state.zones.recording`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aspen.base.limits.format import ANNOTATION_ZONE_BYTES
from aspen.dns.zones.annotation import fingerprint
from aspen.state.alias_index import AliasIndex
from aspen.state.context import ApplyContext
from aspen.state.settings import apply_setting
from aspen.state.zones import apply, recording, secondary, signed, update
from aspen.state.zones.annotation_table import AnnotationUpdate
from aspen.state.zones.apply import (
    ANNOTATIONS_CHANGED,
    IMPORT_LOST,
    TOO_MANY_ANNOTATIONS,
    require_zone,
    serial_conflict,
    serial_mismatch,
    too_many_aliases,
    wrap_handlers,
)
from aspen.state.zones.change import ZoneChange, apex_of, exists_after, unwrap
from aspen.state.zones.commands import (
    AnnotationChanges,
    VariantAction,
    VariantChanges,
    ZoneAttributed,
    ZoneChunk,
    ZoneCommand,
    ZoneEdit,
    ZoneLayers,
    ZoneResult,
    ZoneSign,
    ZoneSignedDiff,
    ZoneStatus,
)
from aspen.state.zones.recording import ChangedAliases, ZoneRecorder, record_delegation, record_variant_edit
from aspen.state.zones.refusal import Refused
from aspen.state.zones.serving import advance_serial, diff_nodes, serve_changes
from aspen.state.zones.tables import ZoneDifference, ZoneInfo, ZoneTables
from aspen.state.zones.variant_table import VariantUpdate, write_variants


def apply_change(context: ApplyContext, tables: ZoneTables, change: ZoneChange) -> ZoneResult:
    """Raises `Refused` or `ZoneRuleError`."""
    command = change.command
    if isinstance(command, ZoneChunk):
        return _apply_annotated_chunk(context, tables, command, change.annotations or AnnotationChanges(()))
    if not isinstance(command, ZoneEdit | ZoneSignedDiff | ZoneSign):
        return _apply_to_zone(context, tables, change)
    updates = _prepare_variants(tables, command, change.variants)
    for edited in updates:
        if edited.changes.action is not VariantAction.RESIGN:
            return _apply_to_variant(context, tables, change, command.apex, edited, updates)
    old_serial = tables.serial(require_zone(tables, command.apex).zone_id) if change.records_delegation else 0
    result = _apply_to_zone(context, tables, change)
    if updates and result.status is ZoneStatus.DONE:
        write_variants(context, tables, command.apex, updates)
    if change.records_delegation and result.status is ZoneStatus.DONE:
        record_delegation(context, tables, command.apex, old_serial)
    return result


def _apply_to_zone(context: ApplyContext, tables: ZoneTables, change: ZoneChange) -> ZoneResult:
    handler = _INNER_HANDLERS[type(change.command)]
    if change.author is None:
        return handler(context, change.command)
    apex = apex_of(tables, change.requested)
    if apex is None:
        return IMPORT_LOST
    recorder = ZoneRecorder(context, tables, apex, change)
    old_serial = recorder.old_counters.serial
    _check_serial(tables, apex, change.serial)
    _check_annotations(tables, apex, recorder.old, change.annotations)
    _check_alias_limit(context, change)

    if change.is_only_annotations and recorder.old is not None:
        result = ZoneResult(ZoneStatus.DONE, old_serial)
    else:
        result = handler(context, change.command)
    if result.status is not ZoneStatus.DONE:
        return result

    aliases = _change_aliases(context, change)
    new = tables.info(apex)
    annotations = None
    if new is not None and aliases and isinstance(change.command, ZoneEdit) and result.serial == old_serial:
        result = ZoneResult(ZoneStatus.DONE, _bump_serial(context, tables, apex, new))
    if new is not None and change.annotations is not None:
        annotations = AnnotationUpdate(tables, new.content_id, apex, change.annotations.records)
        annotations.write(context.index)
    recorder.record(change.author, new, aliases, annotations)
    return result


def _apply_to_variant(
    context: ApplyContext,
    tables: ZoneTables,
    change: ZoneChange,
    apex: bytes,
    edited: VariantUpdate,
    updates: list[VariantUpdate],
) -> ZoneResult:
    """Change one variant and raise the zone's serial. The other `updates` only follow that serial."""
    command = change.command
    zone = require_zone(tables, apex)
    old_serial = tables.serial(zone.zone_id)
    _check_serial(tables, apex, change.serial)
    _check_alias_limit(context, change)
    if edited.changes_answers or change.aliases or command != ZoneEdit(apex, ()):
        result = _INNER_HANDLERS[type(command)](context, command)
        if result.status is not ZoneStatus.DONE:
            return result
        if result.serial == old_serial:
            _bump_serial(context, tables, apex, zone)
    write_variants(context, tables, apex, updates)
    aliases = _change_aliases(context, change)
    record_variant_edit(context, tables, apex, zone, change, edited, aliases)
    return ZoneResult(ZoneStatus.DONE, tables.serial(zone.zone_id), len(edited.removed) + len(edited.added))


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


def _check_serial(tables: ZoneTables, apex: bytes, expected: int | None) -> None:
    if expected is not None:
        serial = tables.serial(require_zone(tables, apex).zone_id)
        if serial != expected:
            raise Refused(serial_mismatch(expected, serial))


def _check_alias_limit(context: ApplyContext, change: ZoneChange) -> None:
    if change.alias_limit is not None:
        limit = change.alias_limit.count
        if AliasIndex(context.store, context.txn).excess(exists_after(change.aliases), limit):
            raise Refused(too_many_aliases(limit))


def _check_annotations(
    tables: ZoneTables, apex: bytes, zone: ZoneInfo | None, annotations: AnnotationChanges | None
) -> None:
    if annotations is None:
        return
    content_id = 0 if zone is None else zone.content_id
    replaced = _prepare_annotations(tables, content_id, apex, annotations).replaced
    has_revision = tables.annotation_counters(content_id).revision == annotations.revision
    if not has_revision and fingerprint(replaced) != annotations.replaces:
        raise Refused(ANNOTATIONS_CHANGED)


def _prepare_variants(
    tables: ZoneTables, command: ZoneEdit | ZoneSignedDiff | ZoneSign, variants: Sequence[VariantChanges]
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


def _change_aliases(context: ApplyContext, change: ZoneChange) -> ChangedAliases:
    """Apply the alias changes, and return those that had an effect in the format of `Entry.aliases`."""
    if change.alias_limit is not None:
        AliasIndex(context.store, context.txn).create()
    changed = []
    table = context.store.tables["settings"]
    for command in change.aliases:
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


def _unwrap_and_apply(context: ApplyContext, tables: ZoneTables, command: ZoneCommand) -> ZoneResult:
    return apply_change(context, tables, unwrap(command))


_INNER_HANDLERS: Final = (
    apply.HANDLERS | update.HANDLERS | signed.HANDLERS | secondary.HANDLERS | recording.HANDLERS
)
"""The handlers for a command inside a wrapper."""
HANDLERS: Final[apply.CommandHandlers] = _INNER_HANDLERS | wrap_handlers(
    # Bare signing commands take this path too, because they must fail if they would leave variants behind.
    dict.fromkeys((ZoneLayers, ZoneAttributed, ZoneSignedDiff, ZoneSign), _unwrap_and_apply)
)
