"""Applies the commands of the history (`aspen.state.zones.history`): `ZoneBy`, `ZoneRestore`, `ZoneForget`.

`ZoneBy` applies the command within it unchanged, and then looks at what that has done to the zone. No bound
of the history is applied here: the leader decides what is forgotten (`aspen.zones.edit.history_expiry`), so a
later version may have other bounds.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.dnssec.records import KEY_TYPES, Part, part_of
from aspen.dns.wire.message import SOA
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES
from aspen.state.apply import ApplyContext
from aspen.state.settings import apply_setting
from aspen.state.zones import apply, secondary, signed, update
from aspen.state.zones.apply import LOST, SIGNING_KEY, existing, handlers, replaceable
from aspen.state.zones.commands import (
    ZoneActivate,
    ZoneBy,
    ZoneEdit,
    ZoneForget,
    ZoneRefresh,
    ZoneRestore,
    ZoneResult,
    ZoneStatus,
    ZoneStep,
)
from aspen.state.zones.history import Entry, HistoryTable, Kept, Kind
from aspen.state.zones.serving import advance_serial, difference_of, serve_changes, serve_contents
from aspen.state.zones.tables import ZoneDifference, ZoneInfo, ZoneTables

_Records = tuple[ZoneRecord, ...]


def other_serial(wanted: int, serial: int) -> ZoneResult:
    reason = f"the zone has serial {serial} now, not {wanted}"
    return ZoneResult(ZoneStatus.PREREQUISITE, serial, rule="serial", reason=reason)


def apply_zone_by(context: ApplyContext, tables: ZoneTables, by: ZoneBy) -> ZoneResult:
    # What a signed parent zone does for a zone below is derived: the entry is that zone's.
    command = by.command.child if isinstance(by.command, ZoneStep) and by.command.child else by.command
    subject = tables.stage(command.stage_id) if isinstance(command, ZoneActivate) else command
    if subject is None:
        return LOST
    apex = subject.apex
    old = tables.info(apex)
    before = tables.numbers(0 if old is None else old.zone_id)
    if by.serial is not None and tables.serial(existing(tables, apex).zone_id) != by.serial:
        return other_serial(by.serial, before.serial)
    settings = context.store.tables["settings"]
    keys_name = SIGNING_KEY.format(0 if old is None else old.zone_id).encode()
    keys = context.txn.get(keys_name, db=settings)
    follow = tables.follow_state(old.zone_id) if old is not None and old.primaries else None
    result = HANDLERS[type(by.command)](context, by.command)
    if result.status is not ZoneStatus.DONE:
        return result

    aliases, new = _change_aliases(context, by), tables.info(apex)
    if aliases and new is not None and isinstance(command, ZoneEdit) and result.serial == before.serial:
        result = ZoneResult(ZoneStatus.DONE, _move_serial(context, tables, apex, new))
    kind, kept, difference = Kind.CHANGED, None, context.zone_difference if command is by.command else None
    if old is None:
        kind = Kind.RESTORED if isinstance(command, ZoneRestore) else Kind.CREATED
    elif new is None:
        kind = Kind.DELETED
        lost = _authored(by.command.apex, by.command.removed) if isinstance(by.command, ZoneStep) else ()
        kept = Kept(context.time_ms, old, before.serial, before.records, True, follow, _without_soa(lost))
        if keys is not None:  # they keep their name, so that a new cluster secret seals them again
            context.txn.put(keys_name, keys, db=settings)
    elif new.content_id != old.content_id:
        kind = Kind.IMPORTED
        if difference is None and not isinstance(command, ZoneRefresh):  # a copy's records are its primary's
            unsigned = ZoneInfo(old.zone_id, old.content_id, old.settings)
            kept = Kept(context.time_ms, unsigned, before.serial, before.records, False)
    elif difference is None:
        return result

    is_step = isinstance(command, ZoneStep)
    removed, added = ((), ()) if difference is None else _listed(apex, difference, is_step=is_step)
    if difference is not None and not (removed or added or aliases):
        return result
    history = HistoryTable(context.store, context.txn)
    span, after = history.span(apex), before if new is None else tables.numbers(new.zone_id)
    head = span.end, after.serial, context.time_ms, by.author, kind, after.records, difference is not None
    history.append(apex, span, Entry(*head, removed + by.displaced, added, aliases))
    if kept is not None:
        history.put_kept(apex, span.end, kept)
        for content_id in kept.info.contents:
            tables.delete_garbage(content_id)
    return result


def _change_aliases(context: ApplyContext, by: ZoneBy) -> tuple[tuple[str, bytes, bytes], ...]:
    """Returns `Entry.aliases`."""
    changed, table = [], context.store.tables["settings"]
    for command in by.aliases:
        before = context.txn.get(command.name.encode(), b"", table)
        apply_setting(context, command)
        if (after := context.txn.get(command.name.encode(), b"", table)) != before:
            changed.append((command.name, before, after))
    return tuple(changed)


def _move_serial(context: ApplyContext, tables: ZoneTables, apex: bytes, info: ZoneInfo) -> int:
    """Give a change of ALIAS alone a serial, by which people can name it."""
    content, numbers = tables.content(info.content_id, apex), tables.numbers(info.zone_id)
    serial = advance_serial(content, numbers.serial)
    moved = difference_of(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
    serve_changes(context, tables, info, numbers, ZoneDifference(numbers.serial, serial, *moved), [content])
    return serial


def _listed(apex: bytes, difference: ZoneDifference, *, is_step: bool) -> tuple[_Records, _Records]:
    """`Entry.removed` and `Entry.added`. Keys that change in an author's step are other providers'."""
    removed = _authored(apex, difference.removed, with_keys=is_step)
    added = _authored(apex, difference.added, with_keys=is_step)
    at = -SOA_NUMBERS_BYTES
    soas = {(ttl, data[:at], data[at + 4 :]) for _, rrtype, ttl, data in removed + added if rrtype == SOA}
    return (removed, added) if len(soas) > 1 else (_without_soa(removed), _without_soa(added))


def _without_soa(records: _Records) -> _Records:
    return tuple([each for each in records if each.rrtype != SOA])


def _authored(apex: bytes, records: _Records, *, with_keys: bool = False) -> _Records:
    also = KEY_TYPES if with_keys else frozenset()
    return tuple([each for each in records if part_of(each, apex) is Part.RECORDS or each.rrtype in also])


def apply_zone_restore(context: ApplyContext, tables: ZoneTables, command: ZoneRestore) -> ZoneResult:
    history, apex = HistoryTable(context.store, context.txn), command.apex
    replaceable(tables, apex, replace=False)
    kept = history.kept(apex, command.number)
    if kept is None or not kept.deleted:
        return ZoneResult(ZoneStatus.NO_ZONE, reason="the deleted zone isn't kept any more")
    history.put_kept(apex, command.number, None)
    if kept.follow is not None:
        tables.put_follow_state(kept.info.zone_id, kept.follow)
    return serve_contents(context, tables, apex, kept.info, kept.serial, kept.records)


def apply_zone_forget(context: ApplyContext, tables: ZoneTables, command: ZoneForget) -> ZoneResult:
    history, apex = HistoryTable(context.store, context.txn), command.apex
    for _, number, kept in list(history.all_kept(apex)):
        if number < max(command.entries_before, command.kept_before):
            history.put_kept(apex, number, None)
            tables.put_garbage(*kept.info.contents)
            if kept.deleted:
                name = SIGNING_KEY.format(kept.info.zone_id).encode()
                context.txn.delete(name, db=context.store.tables["settings"])
    history.remove_before(apex, command.entries_before)
    return ZoneResult(ZoneStatus.DONE)


_OWN: Final = handlers(
    {ZoneBy: apply_zone_by, ZoneRestore: apply_zone_restore, ZoneForget: apply_zone_forget}
)
HANDLERS: Final = apply.HANDLERS | update.HANDLERS | signed.HANDLERS | secondary.HANDLERS | _OWN
"""Of all commands of zones."""
