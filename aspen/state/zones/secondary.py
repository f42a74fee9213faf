"""Applies the commands for zones that follow primaries: `ZoneFollow`, `ZoneRefresh`, `ZoneNotice`.

The leader transfers such a zone (`aspen.zones.secondary.refresh`) and proposes what it received. The copy
keeps the serial of its primary. Other commands that would change its records are refused (`apply.copy_of`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.dns.dnssec.records import DNSKEY, NSEC, NSEC3PARAM, Part, part_of
from aspen.dns.wire.message import SOA
from aspen.dns.zones.zone import Node, ZoneSettings, soa_timers
from aspen.errors import ZoneRuleError
from aspen.limits.format import ZONES
from aspen.state.apply import ApplyContext
from aspen.state.zones import apply
from aspen.state.zones.commands import StagedZone, ZoneFollow, ZoneNotice, ZoneRefresh, ZoneResult, ZoneStatus
from aspen.state.zones.serving import serve_contents
from aspen.state.zones.signed import ChangedZone
from aspen.state.zones.tables import FollowState, Presigned, ZoneInfo, ZoneNumbers, ZoneTables


def apply_zone_follow(context: ApplyContext, tables: ZoneTables, command: ZoneFollow) -> ZoneResult:
    apex, primaries = command.apex, command.primaries
    if command.content is None:
        return _exchange_primaries(context, tables, command)
    old = tables.info(apex)
    if old is None and tables.count() >= ZONES:
        return apply.TOO_MANY
    if old is not None and not old.primaries:
        if not command.replace:
            return apply.EXISTS
        if old.signatures_id and old.presigned is None:
            raise ZoneRuleError("signed", "this zone is signed here: `aspen zone unsecure` it first")
    result = _replace(context, tables, apex, old, primaries, command.content)
    _refreshed(context, tables, apex, 0)
    return result


def _exchange_primaries(context: ApplyContext, tables: ZoneTables, command: ZoneFollow) -> ZoneResult:
    info = apply.existing(tables, command.apex)
    state = tables.follow_state(info.zone_id)
    if state is None:
        raise ZoneRuleError("not-followed", "this zone follows no other server")
    # The leader asks the new primaries at once, as after a NOTIFY.
    after = msgspec.structs.replace(state, notices=state.notices + 1) if command.primaries else None
    tables.put_follow_state(info.zone_id, after)
    expired = info.expired and bool(command.primaries)
    tables.put_info(command.apex, msgspec.structs.replace(info, primaries=command.primaries, expired=expired))
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, tables.numbers(info.zone_id).serial)


def apply_zone_refresh(context: ApplyContext, tables: ZoneTables, command: ZoneRefresh) -> ZoneResult:
    apex = command.apex
    info = apply.existing(tables, apex)
    numbers = tables.numbers(info.zone_id)
    if not info.primaries or (info.zone_id, numbers.serial) != (command.zone_id, command.serial):
        return apply.changed_meanwhile(numbers)
    result = ZoneResult(ZoneStatus.DONE, numbers.serial)
    if command.content is not None:
        result = _replace(context, tables, apex, info, info.primaries, command.content)
    elif command.removed or command.added:
        result = _change(context, tables, info, numbers, command)
    if info.expired and command.content is None:
        tables.put_info(apex, msgspec.structs.replace(info, expired=False))
        context.dns_changed = True
    _refreshed(context, tables, apex, command.notices)
    return result


def apply_zone_notice(context: ApplyContext, tables: ZoneTables, command: ZoneNotice) -> ZoneResult:
    info = tables.info(command.apex)
    state = None if info is None else tables.follow_state(info.zone_id)
    if info is None or state is None or info.zone_id != command.zone_id:
        return apply.NO_ZONE
    if command.notified:
        state = msgspec.structs.replace(state, notices=state.notices + 1)
    if command.error:
        state = msgspec.structs.replace(state, error=command.error, failed_at_ms=context.time_ms)
    if command.expired and not info.expired:
        tables.put_info(command.apex, msgspec.structs.replace(info, expired=True))
        context.dns_changed = True
    tables.put_follow_state(info.zone_id, state)
    return ZoneResult(ZoneStatus.DONE, tables.numbers(info.zone_id).serial)


def _refreshed(context: ApplyContext, tables: ZoneTables, apex: bytes, handled: int) -> None:
    """Store that the zone is the primary's current one."""
    info = apply.existing(tables, apex)
    soa = tables.content(info.content_id, apex).get(apex)[SOA]
    before = tables.follow_state(info.zone_id)
    notices = 0 if before is None else before.notices
    state = FollowState(context.time_ms, *soa_timers(soa.rdatas[0]), notices, handled)
    tables.put_follow_state(info.zone_id, state)


def _replace(
    context: ApplyContext,
    tables: ZoneTables,
    apex: bytes,
    old: ZoneInfo | None,
    primaries: tuple[str, ...],
    sent: StagedZone,
) -> ZoneResult:
    """Make staged records the zone's content, with their serial."""
    ids, (records, *dnssec) = apply.find_stages(tables, apex, sent.records, sent.signatures, sent.nsec3)
    content = tables.content(records.content_id, apex)
    content.check(apex)
    zone_id, settings = (tables.new_id(), ZoneSettings()) if old is None else (old.zone_id, old.settings)
    signatures_id, nsec3_id, *_ = *(stage.content_id for stage in dnssec), 0, 0
    presigned = None
    if signatures_id and _has_chain(tables.content(signatures_id, apex).get(apex), nsec3_id):
        presigned = Presigned(sent.expires_s, nsec3_id, sent.nsec3param)
    else:
        signatures_id = 0
        tables.put_garbage(*(stage.content_id for stage in dnssec))
    new = ZoneInfo(zone_id, records.content_id, settings, signatures_id, presigned, primaries)
    return serve_contents(context, tables, apex, new, content.serial(), records.records, stage_ids=ids)


def _has_chain(apex_node: Node, nsec3_id: int) -> bool:
    """Whether a zone is signed completely. While its primary still signs it, it is served as an unsigned one:
    the apex gets its NSEC or NSEC3PARAM last."""
    return DNSKEY in apex_node and (NSEC in apex_node or (nsec3_id != 0 and NSEC3PARAM in apex_node))


def _change(
    context: ApplyContext, tables: ZoneTables, info: ZoneInfo, numbers: ZoneNumbers, command: ZoneRefresh
) -> ZoneResult:
    """Make the changes of a difference."""
    apex, moved = command.apex, (*command.removed, *command.added)
    if not info.signatures_id and any(part_of(each, apex) is not Part.RECORDS for each in moved):
        raise ZoneRuleError("signed", "the zone has become a signed one")
    zone = ChangedZone(context, tables, apex, info)
    after = zone.change(command, numbers)
    if info.presigned is not None and not _has_chain(zone.signatures.get(apex), info.presigned.nsec3_id):
        raise ZoneRuleError("signed", "the zone has become an unsigned one")
    zone.serve(command, after)
    return ZoneResult(ZoneStatus.DONE, after.serial, len(moved))


HANDLERS: Final = apply.handlers(
    {ZoneFollow: apply_zone_follow, ZoneRefresh: apply_zone_refresh, ZoneNotice: apply_zone_notice}
)
