"""Applies the commands that create, configure, delete, import and garbage-collect zones.

This module also defines the rejections and checks that all zone command handlers share.

A *content* is one complete set of a zone's records, stored under a numeric ID. An import writes a new content
chunk by chunk, and that content is called a *stage* until it is complete. The final command activates it by
switching the zone's content ID, so readers see either the old records or the new ones, never a mixture.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final

import msgspec

from aspen.base.limits.format import ANNOTATION_ZONE_BYTES, ZONE_RECORDS, ZONE_STAGE_MS, ZONE_STAGES, ZONES
from aspen.dns.zones.rules import check_apex
from aspen.errors import ZoneRuleError
from aspen.operations.zone_data import ZoneSettings
from aspen.state.context import ApplyContext
from aspen.state.setting_kinds import RAW, SettingKind
from aspen.state.store.environment import pairs_under
from aspen.state.zones.advice import PROMOTE_FIRST
from aspen.state.zones.annotation_table import annotations_id
from aspen.state.zones.commands import (
    StagedContent,
    ZoneAbandon,
    ZoneActivate,
    ZoneChunk,
    ZoneCollect,
    ZoneConfigure,
    ZoneCreate,
    ZoneDelete,
    ZoneNsec3Chunk,
    ZoneReconfigure,
    ZoneResult,
    ZoneStage,
    ZoneStatus,
)
from aspen.state.zones.content import WITH_NSEC3, content_prefix, nsec3_half
from aspen.state.zones.new_records import add_records
from aspen.state.zones.refusal import NO_INDEX, RecordRefused, Refused
from aspen.state.zones.serving import advance_serial, serve_contents
from aspen.state.zones.tables import (
    AnnotationCounters,
    StageInfo,
    VariantCounters,
    ZoneCounters,
    ZoneInfo,
    ZoneTables,
)

_SERVFAIL: Final = 2
_REFUSED: Final = 5
_NOTAUTH: Final = 9
SEALED_RINGS: Final = SettingKind("dnssec/key/", RAW)
"""The encrypted private keys of each zone, by zone ID, and of each pkarr origin."""


Handler = Callable[[ApplyContext, ZoneTables, Any], ZoneResult]
"""Applies one type of command. It may raise `Refused` or `ZoneRuleError`, but only before it writes."""
CommandHandlers = dict[type, Callable[[ApplyContext, Any], ZoneResult]]


def wrap_handlers(by_command: Mapping[type, Handler]) -> CommandHandlers:
    """Wrap each handler so that it returns rejections as results instead of raising them."""
    return {command_type: partial(_run_handler, handler) for command_type, handler in by_command.items()}


def _run_handler(handler: Handler, context: ApplyContext, command: Any) -> ZoneResult:
    try:
        return handler(context, ZoneTables(context.store, context.txn), command)
    except ZoneRuleError as error:
        return RecordRefused(NO_INDEX, error).result
    except Refused as refused:
        return refused.result


NO_ZONE: Final = ZoneResult(ZoneStatus.NO_ZONE, reason="the zone does not exist", rcode=_NOTAUTH)
EXISTS: Final = ZoneResult(ZoneStatus.EXISTS, reason="the zone already exists")
TOO_MANY_ZONES: Final = ZoneResult(
    ZoneStatus.LIMIT, reason=f"the cluster has reached the limit of {ZONES} zones"
)
ALIAS_LIMIT_RULE: Final = "alias-limit"
TOO_MANY_ANNOTATIONS: Final = ZoneResult(
    ZoneStatus.LIMIT,
    reason=f"a zone can have at most {ANNOTATION_ZONE_BYTES} bytes of comments and disabled records",
)
IMPORT_LOST: Final = ZoneResult(
    ZoneStatus.NO_STAGE, reason="the import was aborted, or one of its chunks is missing; start it again"
)
ANNOTATIONS_CHANGED: Final = ZoneResult(
    ZoneStatus.PREREQUISITE, rule="revision", reason="comments or disabled records were changed concurrently"
)


def too_many_aliases(limit: int) -> ZoneResult:
    reason = f"the cluster has reached the limit of {limit} ALIAS records"
    return ZoneResult(ZoneStatus.LIMIT, rule=ALIAS_LIMIT_RULE, reason=reason)


def serial_mismatch(expected: int, serial: int) -> ZoneResult:
    """Return the result for a conditional change that expected a different serial."""
    reason = f"the zone's serial is {serial}, but {expected} was expected"
    return ZoneResult(ZoneStatus.PREREQUISITE, serial, rule="serial", reason=reason)


def serial_conflict(counters: ZoneCounters) -> ZoneResult:
    """Return the result for a command that was built for an earlier serial and must be rebuilt."""
    return ZoneResult(
        ZoneStatus.CONFLICT, counters.serial, reason="the zone was changed concurrently", rcode=_SERVFAIL
    )


def read_only_secondary(primaries: Sequence[str]) -> ZoneResult:
    """Return the result for an attempt to edit a secondary zone with these primaries."""
    primary, _, _key_name = primaries[0].partition("#")
    reason = f"this is a secondary zone: make the change on its primary {primary}" + PROMOTE_FIRST
    return ZoneResult(ZoneStatus.REFUSED, rule="copy", reason=reason, rcode=_REFUSED)


def require_zone(tables: ZoneTables, apex: bytes) -> ZoneInfo:
    """Return a zone's metadata. Raises `Refused` if there is no such zone."""
    info = tables.info(apex)
    if info is None:
        raise Refused(NO_ZONE)
    return info


def require_primary_zone(tables: ZoneTables, apex: bytes) -> ZoneInfo:
    """Return a zone's metadata. Raises `Refused` if there is no such zone, or it is a secondary zone."""
    info = require_zone(tables, apex)
    if info.primaries:
        raise Refused(read_only_secondary(info.primaries))
    return info


def check_no_variants(info: ZoneInfo | None) -> None:
    """Check that another server may take over a zone's serial and keys. Raises `ZoneRuleError`."""
    if info is not None and info.variants:
        views = ", ".join(variant.view for variant in info.variants)
        reason = f"a secondary or presigned zone can't have variants: first delete those for {views}"
        raise ZoneRuleError("variants", reason)


def check_can_create(tables: ZoneTables, apex: bytes, replace: bool) -> ZoneInfo | None:
    """Check that a zone may be created at `apex`, and return the existing zone that it would replace, if any.

    Raises `Refused` if there are too many zones, or if the existing zone may not be replaced.
    """
    if tables.info(apex) is None:
        if tables.count() >= ZONES:
            raise Refused(TOO_MANY_ZONES)
        return None
    if not replace:
        raise Refused(EXISTS)
    return require_primary_zone(tables, apex)


def find_stages(
    tables: ZoneTables, apex: bytes, *staged: StagedContent | None
) -> tuple[list[bytes], list[StageInfo]]:
    """Look up the given stages, skipping None, and return their IDs and metadata.

    Raises `Refused` if a stage or one of its chunks is missing.
    """
    stage_ids = []
    stages = []
    for content in filter(None, staged):
        stage = tables.stage(content.stage_id)
        if stage is None or (stage.apex, stage.next_sequence) != (apex, content.chunks):
            raise Refused(IMPORT_LOST)
        stage_ids.append(content.stage_id)
        stages.append(stage)
    return stage_ids, stages


def apply_zone_create(context: ApplyContext, tables: ZoneTables, command: ZoneCreate) -> ZoneResult:
    check_can_create(tables, command.apex, replace=False)
    content = tables.content(tables.peek_next_id(), command.apex)
    check_apex(command.apex)
    records = add_records(content, command.records, complete=True)
    zone_id = tables.allocate_id()
    new = ZoneInfo(zone_id, content_id=zone_id, settings=command.settings)
    return serve_contents(context, tables, command.apex, new, content.serial(), records, changed=[content])


def apply_zone_configure(context: ApplyContext, tables: ZoneTables, command: ZoneConfigure) -> ZoneResult:
    info = require_zone(tables, command.apex)
    if info.settings != command.settings:
        tables.put_info(command.apex, msgspec.structs.replace(info, settings=command.settings))
        context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, tables.serial(info.zone_id))


def apply_zone_reconfigure(context: ApplyContext, tables: ZoneTables, command: ZoneReconfigure) -> ZoneResult:
    if require_zone(tables, command.apex).settings != command.expected:
        reason = "the zone's settings were changed concurrently"
        return ZoneResult(ZoneStatus.PREREQUISITE, rule="settings", reason=reason)
    return apply_zone_configure(context, tables, ZoneConfigure(command.apex, command.settings))


def apply_zone_delete(context: ApplyContext, tables: ZoneTables, command: ZoneDelete) -> ZoneResult:
    info = require_zone(tables, command.apex)
    counters = tables.counters(info.zone_id)
    tables.delete_zone(command.apex, info)
    context.txn.delete(SEALED_RINGS.name(info.zone_id).encode(), db=context.store.tables["settings"])
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, counters.serial, counters.records)


def apply_zone_stage(context: ApplyContext, tables: ZoneTables, command: ZoneStage | ZoneChunk) -> ZoneResult:
    """Add a chunk to an import. A duplicate chunk is ignored."""
    stage = tables.stage(command.stage_id)
    is_first_chunk = command.sequence == 0
    if stage is None:
        if not is_first_chunk:
            return IMPORT_LOST
        if len(tables.stages()) >= ZONE_STAGES:
            reason = f"{ZONE_STAGES} imports are already in progress; try again later"
            return ZoneResult(ZoneStatus.LIMIT, reason=reason)
        content_id = tables.peek_next_id()
        if isinstance(command, ZoneNsec3Chunk):
            content_id |= WITH_NSEC3
        stage = StageInfo(command.apex, content_id, next_sequence=0, records=0, at_ms=context.time_ms)
    if command.sequence > stage.next_sequence or command.apex != stage.apex:
        return IMPORT_LOST
    if command.sequence < stage.next_sequence:
        return ZoneResult(ZoneStatus.DONE, changed=stage.records)
    if stage.records + len(command.records) > ZONE_RECORDS:
        return ZoneResult(ZoneStatus.LIMIT, reason=f"a zone can have at most {ZONE_RECORDS} records")
    content = tables.content(stage.content_id, stage.apex)
    # Only `ZoneChunk` tolerates mixed TTLs within an RRset. Its predecessor `ZoneStage` rejects them.
    other_ttls: list[int] | None = [] if isinstance(command, ZoneChunk) else None
    check_apex(stage.apex)
    added = add_records(content, command.records, complete=False, other_ttls=other_ttls)
    content.flush()
    if is_first_chunk:
        tables.allocate_id()  # Allocate the content ID only now that the first chunk has been accepted.
    records = stage.records + added
    stage = StageInfo(stage.apex, stage.content_id, stage.next_sequence + 1, records, context.time_ms)
    tables.put_stage(command.stage_id, stage)
    return ZoneResult(ZoneStatus.DONE, changed=records, other_ttls=tuple(other_ttls or ()))


def apply_zone_activate(context: ApplyContext, tables: ZoneTables, command: ZoneActivate) -> ZoneResult:
    stage = tables.stage(command.stage_id)
    if stage is None or stage.next_sequence != command.chunks:
        return IMPORT_LOST
    old = check_can_create(tables, stage.apex, command.replace)
    content = tables.content(stage.content_id, stage.apex)
    content.check(stage.apex)
    if old is None:
        new = ZoneInfo(tables.allocate_id(), stage.content_id, command.settings or ZoneSettings())
    else:
        before = tables.counters(old.zone_id)
        if old.signatures_id:
            # The zone was signed while the import was in progress, and the import has no signatures.
            return serial_conflict(before)
        advance_serial(content, before.serial)
        new = ZoneInfo(old.zone_id, stage.content_id, command.settings or old.settings)
    return serve_contents(
        context,
        tables,
        stage.apex,
        new,
        content.serial(),
        stage.records,
        changed=[content],
        stage_ids=[command.stage_id],
        plain_import=True,
    )


def apply_zone_abandon(context: ApplyContext, tables: ZoneTables, command: ZoneAbandon) -> ZoneResult:
    stage = tables.stage(command.stage_id)
    if stage is None:
        return IMPORT_LOST
    tables.abandon_stage(command.stage_id, stage)
    return ZoneResult(ZoneStatus.DONE, changed=stage.records)


def apply_zone_collect(context: ApplyContext, tables: ZoneTables, command: ZoneCollect) -> ZoneResult:
    """Abandon idle imports, and delete a batch of names from contents that are no longer used."""
    for stage_id, stage in tables.stages():
        if stage.at_ms + ZONE_STAGE_MS < context.time_ms:
            tables.abandon_stage(stage_id, stage)
    removed = 0
    while (content_id := tables.first_garbage()) is not None:
        part_ids = filter(None, (content_id, annotations_id(content_id), nsec3_half(content_id)))
        pairs = chain.from_iterable(
            pairs_under(context.txn, tables.rrsets, content_prefix(part_id)) for part_id in part_ids
        )
        keys = [key for key, _ in islice(pairs, command.names - removed)]
        for key in keys:
            context.txn.delete(key, db=tables.rrsets)
        removed += len(keys)
        if removed >= command.names:
            return ZoneResult(ZoneStatus.DONE, changed=removed, more=True)
        tables.put_annotation_counters(content_id, AnnotationCounters())
        tables.put_variant_counters(content_id, VariantCounters())
        tables.delete_garbage(content_id)
    return ZoneResult(ZoneStatus.DONE, changed=removed)


HANDLERS: Final = wrap_handlers(
    {
        ZoneCreate: apply_zone_create,
        ZoneConfigure: apply_zone_configure,
        ZoneReconfigure: apply_zone_reconfigure,
        ZoneDelete: apply_zone_delete,
        ZoneStage: apply_zone_stage,
        ZoneChunk: apply_zone_stage,
        ZoneNsec3Chunk: apply_zone_stage,
        ZoneActivate: apply_zone_activate,
        ZoneAbandon: apply_zone_abandon,
        ZoneCollect: apply_zone_collect,
    }
)
