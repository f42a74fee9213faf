"""Applies the commands that write the audit log.

`Audited` applies the wrapped command unchanged, and derives the entries about zones from its effect. It
reuses the entries that the command has added to the zone history. Automatic changes have none, so for those,
and for settings and signing, it compares each zone before and after the command.

No retention limit is enforced here. The leader decides what to remove (`aspen.cluster.audit.retention`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from aspen.base.limits.format import AUDIT_ENTRY_RECORD_BYTES, AUDIT_ENTRY_RECORDS
from aspen.dns.dnssec.records import ZonePart, zone_part
from aspen.dns.wire.message import SOA
from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import Kind
from aspen.state.audit.commands import (
    DNSSEC,
    MEMBER,
    RECORDS,
    ZONE,
    ZONE_SETTINGS,
    Actor,
    Audited,
    AuditMembership,
    AuditResult,
    AuditTrim,
    Note,
)
from aspen.state.audit.table import AuditTable, Entry, ZoneConfig, ZoneEffect
from aspen.state.context import ApplyContext
from aspen.state.settings import SettingCommand, SettingResult, SettingsSwap, apply_setting
from aspen.state.zones.commands import ZoneCommand, ZoneResult, ZoneStatus
from aspen.state.zones.content import WITH_NSEC3
from aspen.state.zones.history import AppliedChange
from aspen.state.zones.tables import ZoneCounters, ZoneDifference, ZoneInfo, ZoneTables

Handlers = Mapping[type, Callable[[ApplyContext, Any], Any]]
_Records = tuple[ZoneRecord, ...]
_UNNUMBERED: Final = 0


class _ZoneState(NamedTuple):
    info: ZoneInfo | None
    counters: ZoneCounters


class _Event(NamedTuple):
    """Something that happened to a zone or to one of its variants."""

    topic: str
    action: str
    effect: ZoneEffect
    view: str = ""


def audit_handlers(zone_handlers: Handlers) -> Handlers:
    """Return the handlers of the audit commands, given those of the zone commands that they may wrap."""

    def apply_audited(context: ApplyContext, audited: Audited) -> AuditResult | SettingResult | ZoneResult:
        command = audited.command
        if command is None:
            _append_notes(context, audited.actor, audited.notes)
            return AuditResult(len(audited.notes))
        if isinstance(command, SettingCommand):
            return _apply_setting_command(context, audited, command)
        return _apply_zone_command(context, audited, command, zone_handlers)

    return {Audited: apply_audited, AuditMembership: _apply_membership, AuditTrim: _apply_trim}


def _append_notes(context: ApplyContext, actor: Actor, notes: tuple[Note, ...]) -> None:
    table = AuditTable(context.store, context.txn)
    for note in notes:
        entry = Entry(_UNNUMBERED, context.time_ms, actor, note.topic, note.action, note.name, note.apex)
        table.append(replace(entry, removed=note.removed, added=note.added, omitted=note.omitted))


def _apply_setting_command(context: ApplyContext, audited: Audited, command: SettingCommand) -> SettingResult:
    names = [name for name, _ in command.values] if isinstance(command, SettingsSwap) else [command.name]

    def read_values() -> list[bytes | None]:
        return [context.txn.get(name.encode(), db=context.store.tables["settings"]) for name in names]

    old_values = read_values()
    result = apply_setting(context, command)
    if read_values() != old_values:
        _append_notes(context, audited.actor, audited.notes)
    return result


# --- zones --------------------------------------------------------------------------------------


def _apply_zone_command(
    context: ApplyContext, audited: Audited, command: ZoneCommand, handlers: Handlers
) -> ZoneResult:
    tables = ZoneTables(context.store, context.txn)
    old_states = {apex: _zone_state(tables, apex) for apex in audited.zones}
    context.zone_changes = []
    result: ZoneResult = handlers[type(command)](context, command)
    if result.status is not ZoneStatus.DONE:
        return result
    table = AuditTable(context.store, context.txn)
    for apex, old in old_states.items():
        new = _zone_state(tables, apex)
        # If a command changes a parent zone and its child, the context holds the parent's diff.
        difference = context.zone_difference if apex == audited.zones[0] else None
        events = list(_reported_events(context, apex, new))
        if not events:
            events += _automatic_events(apex, old, new, difference)
        events += _configuration_events(old, new)
        for event in events:
            effect, omitted = _truncated(event.effect)
            entry = Entry(_UNNUMBERED, context.time_ms, audited.actor, event.topic, event.action)
            table.append(replace(entry, apex=apex, view=event.view, omitted=omitted, zone_effect=effect))
    _append_notes(context, audited.actor, audited.notes)
    return result


def _zone_state(tables: ZoneTables, apex: bytes) -> _ZoneState:
    info = tables.info(apex)
    return _ZoneState(info, tables.counters(0 if info is None else info.zone_id))


def _config(info: ZoneInfo | None) -> ZoneConfig | None:
    return None if info is None else ZoneConfig(info.settings, info.primaries)


def _reported_events(context: ApplyContext, apex: bytes, new: _ZoneState) -> Iterator[_Event]:
    """Yield an event for each change to a zone or its variants that the command has reported."""
    changes: list[AppliedChange] = context.zone_changes
    for change in changes:
        if change.apex != apex:
            continue
        effect = ZoneEffect(change.serial, change.records, change.removed, change.added, change.aliases)
        if change.kind in (Kind.CREATED, Kind.RESTORED) and not change.view:
            effect = replace(effect, new_config=_config(new.info))
        topic = RECORDS if change.kind in (Kind.CHANGED, Kind.IMPORTED) else ZONE
        yield _Event(topic, change.kind.value, effect, change.view)


def _automatic_events(
    apex: bytes, old: _ZoneState, new: _ZoneState, difference: ZoneDifference | None
) -> Iterator[_Event]:
    """Yield the event for a change that has no history entry. Renewed signatures and serials are no event."""
    effect = ZoneEffect(new.counters.serial, new.counters.records)
    if new.info is None:
        if old.info is not None:
            yield _Event(ZONE, Kind.DELETED.value, ZoneEffect(old.counters.serial, old.counters.records))
    elif old.info is None:
        yield _Event(ZONE, Kind.CREATED.value, replace(effect, new_config=_config(new.info)))
    elif new.info.content_id != old.info.content_id:
        yield _Event(RECORDS, Kind.IMPORTED.value, effect)
    elif difference is not None:
        removed = _plain_records(apex, difference.removed)
        added = _plain_records(apex, difference.added)
        if removed or added:
            yield _Event(RECORDS, Kind.CHANGED.value, replace(effect, removed=removed, added=added))


def _plain_records(apex: bytes, records: _Records) -> _Records:
    """Return the records other than the SOA and those of DNSSEC."""
    return tuple(
        record for record in records if record.rrtype != SOA and zone_part(record, apex) is ZonePart.RECORDS
    )


def _configuration_events(old: _ZoneState, new: _ZoneState) -> Iterator[_Event]:
    if old.info is None or new.info is None:
        return
    effect = ZoneEffect(new.counters.serial, new.counters.records)
    old_config = _config(old.info)
    new_config = _config(new.info)
    if old_config != new_config:
        effect_on_config = replace(effect, old_config=old_config, new_config=new_config)
        yield _Event(ZONE_SETTINGS, Kind.CHANGED.value, effect_on_config)
    if _signing_state(old.info) != _signing_state(new.info):
        yield _Event(DNSSEC, _signing_state(new.info), effect)
    elif (old.info.signatures_id ^ new.info.signatures_id) & WITH_NSEC3:
        action = "nsec3_enabled" if new.info.signatures_id & WITH_NSEC3 else "nsec3_disabled"
        yield _Event(DNSSEC, action, effect)
    elif _has_new_nsec3_parameters(old.info, new.info):
        yield _Event(DNSSEC, "nsec3_changed", effect)


def _has_new_nsec3_parameters(old: ZoneInfo, new: ZoneInfo) -> bool:
    """Return True if an NSEC3 chain was replaced without an import, which only new parameters cause."""
    is_replaced = old.signatures_id != new.signatures_id and old.content_id == new.content_id
    return is_replaced and bool(new.signatures_id & WITH_NSEC3)


def _signing_state(info: ZoneInfo) -> str:
    if info.presigned is not None:
        return "presigned"
    return "signed" if info.signatures_id else "unsigned"


def _truncated(effect: ZoneEffect) -> tuple[ZoneEffect, int]:
    """Return the effect with only the records that fit into an entry, and the number of the others."""
    removed = _first_records(effect.removed)
    added = _first_records(effect.added)
    aliases = effect.aliases[:AUDIT_ENTRY_RECORDS]
    total = len(effect.removed) + len(effect.added) + len(effect.aliases)
    omitted = total - len(removed) - len(added) - len(aliases)
    return replace(effect, removed=removed, added=added, aliases=aliases), omitted


def _first_records(records: _Records) -> _Records:
    size = 0
    for count, record in enumerate(records):
        size += len(record.owner) + len(record.rdata)
        if count == AUDIT_ENTRY_RECORDS or size > AUDIT_ENTRY_RECORD_BYTES:
            return records[:count]
    return records


# --- members and retention ----------------------------------------------------------------------


def _apply_membership(context: ApplyContext, command: AuditMembership) -> AuditResult:
    table = AuditTable(context.store, context.txn)
    recorded = table.membership()
    if recorded is not None and not command.membership.supersedes(recorded):
        return AuditResult(0)
    table.put_membership(command.membership)
    old = {} if recorded is None else {member.node_id: member.properties for member in recorded.members}
    new = {member.node_id: member.properties for member in command.membership.members}
    notes = []
    for node_id in sorted(old.keys() | new.keys()):
        old_properties = old.get(node_id, ())
        new_properties = new.get(node_id, ())
        if recorded is None:
            action = "listed"  # The node was already a member when the audit log began.
        elif node_id not in old:
            action = "added"
        elif node_id not in new:
            action = "removed"
        elif old_properties != new_properties:
            action = "changed"
        else:
            continue
        removed = tuple(line for line in old_properties if line not in new_properties)
        added = tuple(line for line in new_properties if line not in old_properties)
        notes.append(Note(MEMBER, action, str(node_id), removed=removed, added=added))
    _append_notes(context, command.actor, tuple(notes))
    return AuditResult(len(notes))


def _apply_trim(context: ApplyContext, command: AuditTrim) -> AuditResult:
    table = AuditTable(context.store, context.txn)
    return AuditResult(sum(table.remove(number) for number in command.numbers))
