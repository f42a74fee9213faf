"""Applies the commands that create and refresh secondary zones, and that record their status.

The leader transfers the zone (see `aspen.zones.secondary.refresh`) and proposes what it received. A secondary
zone keeps its primary's serial. Only these commands may change its records.
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.base.limits.format import ZONES
from aspen.dns.dnssec.records import DNSKEY, NSEC, NSEC3PARAM, ZonePart, zone_part
from aspen.dns.wire.message import SOA
from aspen.dns.zones.zone import Node, soa_timers
from aspen.errors import ZoneRuleError
from aspen.operations.zone_data import ZoneSettings
from aspen.state.context import ApplyContext
from aspen.state.zones import apply
from aspen.state.zones.advice import UNSECURE_FIRST
from aspen.state.zones.commands import (
    StagedZone,
    ZoneAddSecondary,
    ZoneConfirm,
    ZoneCreate,
    ZoneRefresh,
    ZoneResult,
    ZoneSecondaryStatus,
    ZoneSetPrimaries,
    ZoneStatus,
)
from aspen.state.zones.serving import serve_contents
from aspen.state.zones.signed import ChangedZone
from aspen.state.zones.tables import Presigned, SecondaryState, ZoneCounters, ZoneInfo, ZoneTables

_NOT_A_SECONDARY_ZONE: Final = "this zone is not a secondary zone"
_NEWLY_SIGNED: Final = "an incremental transfer can't add DNSSEC records to an unsigned zone"
_NO_LONGER_SIGNED: Final = "an incremental transfer can't make a signed zone unsigned"


def apply_set_primaries(context: ApplyContext, tables: ZoneTables, command: ZoneSetPrimaries) -> ZoneResult:
    """Create or replace a secondary zone from a full transfer. Without a transfer, change its primaries."""
    apex = command.apex
    primaries = command.primaries
    if command.content is None:
        return _update_existing_zone(context, tables, command)
    old = tables.info(apex)
    if old is None and tables.count() >= ZONES:
        return apply.TOO_MANY_ZONES
    if old is not None and not old.primaries:
        if not command.replace:
            return apply.EXISTS
        apply.check_no_variants(old)
        if old.signatures_id and old.presigned is None:
            raise ZoneRuleError("signed", "this cluster signs the zone" + UNSECURE_FIRST)
    result = _apply_full_transfer(context, tables, apex, old, primaries, command.content)
    _record_refresh(context, tables, apex, handled_notify_count=0)
    return result


def apply_add_secondary(context: ApplyContext, tables: ZoneTables, command: ZoneAddSecondary) -> ZoneResult:
    apex = command.apex
    result = apply.apply_zone_create(context, tables, ZoneCreate(apex, command.settings, command.records))
    info = apply.require_zone(tables, apex)
    tables.put_info(apex, msgspec.structs.replace(info, primaries=command.primaries, expired=True))
    soa = tables.content(info.content_id, apex).get(apex)[SOA]
    never_refreshed_ms = 0
    tables.put_secondary_state(info.zone_id, SecondaryState(never_refreshed_ms, *soa_timers(soa.rdatas[0])))
    return result


def _update_existing_zone(context: ApplyContext, tables: ZoneTables, command: ZoneSetPrimaries) -> ZoneResult:
    """Change the primaries of a secondary zone. An empty list promotes it to a primary zone."""
    info = apply.require_zone(tables, command.apex)
    state = tables.get_secondary_state(info.zone_id)
    if state is None:
        raise ZoneRuleError("not-followed", _NOT_A_SECONDARY_ZONE)
    new_state = None
    if command.primaries:
        # Count the change as a NOTIFY, so that the leader queries the new primaries immediately.
        new_state = msgspec.structs.replace(state, notify_count=state.notify_count + 1)
    tables.put_secondary_state(info.zone_id, new_state)
    expired = info.expired and bool(command.primaries)
    tables.put_info(command.apex, msgspec.structs.replace(info, primaries=command.primaries, expired=expired))
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, tables.counters(info.zone_id).serial)


def apply_zone_refresh(context: ApplyContext, tables: ZoneTables, command: ZoneRefresh) -> ZoneResult:
    apex = command.apex
    info = apply.require_zone(tables, apex)
    counters = tables.counters(info.zone_id)
    if not info.primaries or (info.zone_id, counters.serial) != (command.zone_id, command.serial):
        return apply.serial_conflict(counters)
    result = ZoneResult(ZoneStatus.DONE, counters.serial)
    if command.content is not None:
        result = _apply_full_transfer(context, tables, apex, info, info.primaries, command.content)
    elif command.removed or command.added:
        result = _apply_diff(context, tables, info, counters, command)
    if info.expired and command.content is None:  # A full transfer has already cleared the flag.
        tables.put_info(apex, msgspec.structs.replace(info, expired=False))
        context.dns_changed = True
    _record_refresh(context, tables, apex, command.notify_count)
    return result


def apply_zone_confirm(context: ApplyContext, tables: ZoneTables, command: ZoneConfirm) -> ZoneResult:
    refresh = ZoneRefresh(command.apex, command.zone_id, command.serial, command.notify_count)
    result = apply_zone_refresh(context, tables, refresh)
    state = tables.get_secondary_state(command.zone_id)
    if result.status is ZoneStatus.DONE and state is not None and command.expire_s < state.expire_s:
        refresh_s = min(state.refresh_s, command.expire_s // 2)  # Refresh the zone before it expires.
        state = msgspec.structs.replace(state, refresh_s=refresh_s, expire_s=command.expire_s)
        tables.put_secondary_state(command.zone_id, state)
    return result


def apply_secondary_status(
    context: ApplyContext, tables: ZoneTables, command: ZoneSecondaryStatus
) -> ZoneResult:
    info = tables.info(command.apex)
    state = None if info is None else tables.get_secondary_state(info.zone_id)
    if info is None or state is None or info.zone_id != command.zone_id:
        return apply.NO_ZONE
    if command.notified:
        state = msgspec.structs.replace(state, notify_count=state.notify_count + 1)
    if command.error:
        state = msgspec.structs.replace(state, error=command.error, failed_at_ms=context.time_ms)
    if command.expired and not info.expired:
        tables.put_info(command.apex, msgspec.structs.replace(info, expired=True))
        context.dns_changed = True
    tables.put_secondary_state(info.zone_id, state)
    return ZoneResult(ZoneStatus.DONE, tables.counters(info.zone_id).serial)


def _record_refresh(
    context: ApplyContext, tables: ZoneTables, apex: bytes, handled_notify_count: int
) -> None:
    """Record a successful refresh, which covers the first `handled_notify_count` NOTIFY messages."""
    info = apply.require_zone(tables, apex)
    soa = tables.content(info.content_id, apex).get(apex)[SOA]
    before = tables.get_secondary_state(info.zone_id)
    notify_count = 0 if before is None else before.notify_count
    refresh_s, retry_s, expire_s = soa_timers(soa.rdatas[0])
    state = SecondaryState(context.time_ms, refresh_s, retry_s, expire_s, notify_count, handled_notify_count)
    tables.put_secondary_state(info.zone_id, state)


def _apply_full_transfer(
    context: ApplyContext,
    tables: ZoneTables,
    apex: bytes,
    old: ZoneInfo | None,
    primaries: tuple[str, ...],
    transfer: StagedZone,
) -> ZoneResult:
    """Start serving a full transfer that has been uploaded in chunks. The primary's serial is kept."""
    stage_ids, stages = apply.find_stages(tables, apex, transfer.records, transfer.signatures, transfer.nsec3)
    record_upload, *dnssec_stages = stages
    content = tables.content(record_upload.content_id, apex)
    content.check(apex)
    zone_id = tables.allocate_id() if old is None else old.zone_id
    settings = ZoneSettings() if old is None else old.settings
    # An unsigned zone has no DNSSEC stages. A signed zone has one for signatures, and possibly one for NSEC3.
    signatures_id = dnssec_stages[0].content_id if dnssec_stages else 0
    nsec3_id = dnssec_stages[1].content_id if len(dnssec_stages) > 1 else 0
    presigned = None
    if signatures_id and _is_fully_signed(tables.content(signatures_id, apex).get(apex), nsec3_id):
        presigned = Presigned(transfer.expires_s, nsec3_id, transfer.nsec3param)
    else:
        signatures_id = 0
        tables.put_garbage(*(stage.content_id for stage in dnssec_stages))
    new = ZoneInfo(zone_id, record_upload.content_id, settings, signatures_id, presigned, primaries)
    record_count = record_upload.records
    return serve_contents(context, tables, apex, new, content.serial(), record_count, stage_ids=stage_ids)


def _is_fully_signed(apex_node: Node, nsec3_id: int) -> bool:
    """Return True if a zone is completely signed.

    A zone that its primary is still signing is served as unsigned. The apex gets its NSEC or NSEC3PARAM
    record last, so that record marks completion.
    """
    return DNSKEY in apex_node and (NSEC in apex_node or (nsec3_id != 0 and NSEC3PARAM in apex_node))


def _apply_diff(
    context: ApplyContext, tables: ZoneTables, info: ZoneInfo, counters: ZoneCounters, command: ZoneRefresh
) -> ZoneResult:
    """Apply an IXFR diff. A diff can't change whether the zone is signed. That takes a full transfer."""
    apex = command.apex
    records = (*command.removed, *command.added)
    if not info.signatures_id and any(zone_part(record, apex) is not ZonePart.RECORDS for record in records):
        raise ZoneRuleError("signed", _NEWLY_SIGNED)
    zone = ChangedZone(context, tables, apex, info)
    after = zone.apply_diff(command, counters)
    if info.presigned is not None:
        dnssec_at_apex = zone.signatures.get(apex)
        if not _is_fully_signed(dnssec_at_apex, info.presigned.nsec3_id):
            raise ZoneRuleError("signed", _NO_LONGER_SIGNED)
    zone.write(command, after)
    return ZoneResult(ZoneStatus.DONE, after.serial, len(records))


HANDLERS: Final = apply.wrap_handlers(
    {
        ZoneSetPrimaries: apply_set_primaries,
        ZoneAddSecondary: apply_add_secondary,
        ZoneRefresh: apply_zone_refresh,
        ZoneConfirm: apply_zone_confirm,
        ZoneSecondaryStatus: apply_secondary_status,
    }
)
