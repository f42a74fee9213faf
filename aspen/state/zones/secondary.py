"""Applies the commands for secondary zones: `ZoneSetPrimaries`, `ZoneRefresh` and `ZoneSecondaryStatus`.

The leader transfers the zone (see `aspen.zones.secondary.refresh`) and proposes what it received. A secondary
zone keeps its primary's serial. Any other command that would change its records is rejected.
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.dns.dnssec.records import DNSKEY, NSEC, NSEC3PARAM, ZonePart, zone_part
from aspen.dns.wire.message import SOA
from aspen.dns.zones.zone import Node, ZoneSettings, soa_timers
from aspen.errors import ZoneRuleError
from aspen.limits.format import ZONES
from aspen.state.apply import ApplyContext
from aspen.state.zones import apply
from aspen.state.zones.commands import (
    StagedZone,
    ZoneRefresh,
    ZoneResult,
    ZoneSecondaryStatus,
    ZoneSetPrimaries,
    ZoneStatus,
)
from aspen.state.zones.serving import serve_contents
from aspen.state.zones.signed import ChangedZone
from aspen.state.zones.tables import Presigned, SecondaryState, ZoneCounters, ZoneInfo, ZoneTables


def apply_set_primaries(context: ApplyContext, tables: ZoneTables, command: ZoneSetPrimaries) -> ZoneResult:
    apex = command.apex
    primaries = command.primaries
    if command.content is None:
        return _set_primaries(context, tables, command)
    old = tables.info(apex)
    if old is None and tables.count() >= ZONES:
        return apply.TOO_MANY
    if old is not None and not old.primaries:
        if not command.replace:
            return apply.EXISTS
        if old.signatures_id and old.presigned is None:
            raise ZoneRuleError("signed", "this zone is signed here: `aspen zone unsecure` it first")
    result = _apply_full_transfer(context, tables, apex, old, primaries, command.content)
    _record_refresh(context, tables, apex, 0)
    return result


def _set_primaries(context: ApplyContext, tables: ZoneTables, command: ZoneSetPrimaries) -> ZoneResult:
    info = apply.existing(tables, command.apex)
    state = tables.get_secondary_state(info.zone_id)
    if state is None:
        raise ZoneRuleError("not-followed", "this zone follows no other server")
    # Count the change as a NOTIFY, so that the leader queries the new primaries immediately.
    after = msgspec.structs.replace(state, notices=state.notices + 1) if command.primaries else None
    tables.put_secondary_state(info.zone_id, after)
    expired = info.expired and bool(command.primaries)
    tables.put_info(command.apex, msgspec.structs.replace(info, primaries=command.primaries, expired=expired))
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, tables.numbers(info.zone_id).serial)


def apply_zone_refresh(context: ApplyContext, tables: ZoneTables, command: ZoneRefresh) -> ZoneResult:
    apex = command.apex
    info = apply.existing(tables, apex)
    numbers = tables.numbers(info.zone_id)
    if not info.primaries or (info.zone_id, numbers.serial) != (command.zone_id, command.serial):
        return apply.serial_conflict(numbers)
    result = ZoneResult(ZoneStatus.DONE, numbers.serial)
    if command.content is not None:
        result = _apply_full_transfer(context, tables, apex, info, info.primaries, command.content)
    elif command.removed or command.added:
        result = _apply_diff(context, tables, info, numbers, command)
    if info.expired and command.content is None:
        tables.put_info(apex, msgspec.structs.replace(info, expired=False))
        context.dns_changed = True
    _record_refresh(context, tables, apex, command.notices)
    return result


def apply_secondary_status(
    context: ApplyContext, tables: ZoneTables, command: ZoneSecondaryStatus
) -> ZoneResult:
    info = tables.info(command.apex)
    state = None if info is None else tables.get_secondary_state(info.zone_id)
    if info is None or state is None or info.zone_id != command.zone_id:
        return apply.NO_ZONE
    if command.notified:
        state = msgspec.structs.replace(state, notices=state.notices + 1)
    if command.error:
        state = msgspec.structs.replace(state, error=command.error, failed_at_ms=context.time_ms)
    if command.expired and not info.expired:
        tables.put_info(command.apex, msgspec.structs.replace(info, expired=True))
        context.dns_changed = True
    tables.put_secondary_state(info.zone_id, state)
    return ZoneResult(ZoneStatus.DONE, tables.numbers(info.zone_id).serial)


def _record_refresh(context: ApplyContext, tables: ZoneTables, apex: bytes, handled: int) -> None:
    """Record a successful refresh, which covers the first `handled` NOTIFY messages."""
    info = apply.existing(tables, apex)
    soa = tables.content(info.content_id, apex).get(apex)[SOA]
    before = tables.get_secondary_state(info.zone_id)
    notices = 0 if before is None else before.notices
    state = SecondaryState(context.time_ms, *soa_timers(soa.rdatas[0]), notices, handled)
    tables.put_secondary_state(info.zone_id, state)


def _apply_full_transfer(
    context: ApplyContext,
    tables: ZoneTables,
    apex: bytes,
    old: ZoneInfo | None,
    primaries: tuple[str, ...],
    transfer: StagedZone,
) -> ZoneResult:
    """Make a staged transfer the zone's content, keeping the primary's serial."""
    ids, (records, *dnssec) = apply.find_stages(
        tables, apex, transfer.records, transfer.signatures, transfer.nsec3
    )
    content = tables.content(records.content_id, apex)
    content.check(apex)
    zone_id = tables.new_id() if old is None else old.zone_id
    settings = ZoneSettings() if old is None else old.settings
    signatures_id = dnssec[0].content_id if dnssec else 0
    nsec3_id = dnssec[1].content_id if len(dnssec) > 1 else 0
    presigned = None
    if signatures_id and _is_fully_signed(tables.content(signatures_id, apex).get(apex), nsec3_id):
        presigned = Presigned(transfer.expires_s, nsec3_id, transfer.nsec3param)
    else:
        signatures_id = 0
        tables.put_garbage(*(stage.content_id for stage in dnssec))
    new = ZoneInfo(zone_id, records.content_id, settings, signatures_id, presigned, primaries)
    return serve_contents(context, tables, apex, new, content.serial(), records.records, stage_ids=ids)


def _is_fully_signed(apex_node: Node, nsec3_id: int) -> bool:
    """Return True if a zone is completely signed.

    A zone that its primary is still signing is served as unsigned. The apex gets its NSEC or NSEC3PARAM
    record last, so that record marks completion.
    """
    return DNSKEY in apex_node and (NSEC in apex_node or (nsec3_id != 0 and NSEC3PARAM in apex_node))


def _apply_diff(
    context: ApplyContext, tables: ZoneTables, info: ZoneInfo, numbers: ZoneCounters, command: ZoneRefresh
) -> ZoneResult:
    """Apply an IXFR diff."""
    apex = command.apex
    records = (*command.removed, *command.added)
    if not info.signatures_id and any(zone_part(record, apex) is not ZonePart.RECORDS for record in records):
        raise ZoneRuleError("signed", "the zone has become a signed one")
    zone = ChangedZone(context, tables, apex, info)
    after = zone.change(command, numbers)
    if info.presigned is not None and not _is_fully_signed(
        zone.signatures.get(apex), info.presigned.nsec3_id
    ):
        raise ZoneRuleError("signed", "the zone has become an unsigned one")
    zone.serve(command, after)
    return ZoneResult(ZoneStatus.DONE, after.serial, len(records))


HANDLERS: Final = apply.handlers(
    {
        ZoneSetPrimaries: apply_set_primaries,
        ZoneRefresh: apply_zone_refresh,
        ZoneSecondaryStatus: apply_secondary_status,
    }
)
