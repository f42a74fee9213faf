"""Applies the commands for whole zones: create, configure, delete, import, and remove unused contents. Also
has the refusals that all handlers of zones share.

An import writes a new content chunk by chunk, and checks each. The last command makes it current by
exchanging ids, so readers see either the old content or the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from aspen.dns.zones.rules import ZoneRecord, check_apex, check_record
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneRuleError
from aspen.limits.format import ZONE_RECORDS, ZONE_STAGE_MS, ZONE_STAGES, ZONES
from aspen.state.apply import ApplyContext
from aspen.state.store.environment import pairs_under
from aspen.state.zones.commands import (
    StagedContent,
    ZoneAbandon,
    ZoneActivate,
    ZoneChunk,
    ZoneCollect,
    ZoneConfigure,
    ZoneCreate,
    ZoneDelete,
    ZoneResult,
    ZoneStage,
    ZoneStatus,
)
from aspen.state.zones.content import Content, content_prefix, count_records
from aspen.state.zones.edit import with_records
from aspen.state.zones.serving import advance_serial, serve_contents
from aspen.state.zones.tables import StageInfo, ZoneInfo, ZoneNumbers, ZoneTables

_SERVFAIL: Final = 2
_REFUSED: Final = 5
SIGNING_KEY: Final = "dnssec/key/{}"
"""The setting with a zone's encrypted private keys, by zone id."""


class Refused(Exception):
    """Raised by a handler that has written nothing: `result` is that of the command."""

    def __init__(self, result: ZoneResult) -> None:
        super().__init__(result.reason)
        self.result = result


class RecordRefused(Refused):
    """A record of a command breaks a rule. `at` is its place, or -1."""

    def __init__(self, at: int, error: ZoneRuleError) -> None:
        super().__init__(ZoneResult(ZoneStatus.REFUSED, at=at, rule=error.rule, reason=error.reason))


Handler = Callable[[ApplyContext, ZoneTables, Any], ZoneResult]
"""May raise `Refused` or `ZoneRuleError` before it writes anything."""


def handlers(by_command: Mapping[type, Handler]) -> dict[type, Callable[[ApplyContext, Any], ZoneResult]]:
    """The handlers, with a result for every command."""
    return {kind: partial(_handled, handler) for kind, handler in by_command.items()}


def _handled(handler: Handler, context: ApplyContext, command: Any) -> ZoneResult:
    try:
        return handler(context, ZoneTables(context.store, context.txn), command)
    except ZoneRuleError as error:
        return RecordRefused(-1, error).result
    except Refused as refused:
        return refused.result


NO_ZONE: Final = ZoneResult(ZoneStatus.NO_ZONE, reason="there is no zone of this name", rcode=9)
EXISTS: Final = ZoneResult(ZoneStatus.EXISTS, reason="there is a zone of this name already")
TOO_MANY: Final = ZoneResult(
    ZoneStatus.LIMIT, reason=f"there are {ZONES} zones already, the most there may be"
)
LOST: Final = ZoneResult(
    ZoneStatus.NO_STAGE, reason="the import was given up, or one of its chunks is missing; start it again"
)


def changed_meanwhile(numbers: ZoneNumbers) -> ZoneResult:
    """The result for a command that was made for an earlier serial. It must be made again."""
    return ZoneResult(
        ZoneStatus.CONFLICT, numbers.serial, reason="the zone has changed meanwhile", rcode=_SERVFAIL
    )


def copy_of(primaries: Sequence[str]) -> ZoneResult:
    """The result for a change of a zone that follows these primaries."""
    primary = primaries[0].partition("#")[0]
    reason = (
        f"this zone is a copy of that at {primary}: change it there, or `aspen zone unfollow` it here first"
    )
    return ZoneResult(ZoneStatus.REFUSED, rule="copy", reason=reason, rcode=_REFUSED)


def existing(tables: ZoneTables, apex: bytes) -> ZoneInfo:
    """Raises `Refused` if there is no such zone."""
    info = tables.info(apex)
    if info is None:
        raise Refused(NO_ZONE)
    return info


def editable(tables: ZoneTables, apex: bytes) -> ZoneInfo:
    """Raises `Refused` if there is no such zone, or it is a copy."""
    info = existing(tables, apex)
    if info.primaries:
        raise Refused(copy_of(info.primaries))
    return info


def replaceable(tables: ZoneTables, apex: bytes, replace: bool) -> ZoneInfo | None:
    """The zone that a new one replaces, if there is one. Raises `Refused` if there may be no new one."""
    if tables.info(apex) is None:
        if tables.count() >= ZONES:
            raise Refused(TOO_MANY)
        return None
    if not replace:
        raise Refused(EXISTS)
    return editable(tables, apex)


def find_stages(
    tables: ZoneTables, apex: bytes, *staged: StagedContent | None
) -> tuple[list[bytes], list[StageInfo]]:
    """The ids and stages of those that aren't None. Raises `Refused` if a part of one is missing."""
    ids, stages = [], []
    for each in filter(None, staged):
        stage = tables.stage(each.stage_id)
        if stage is None or (stage.apex, stage.next_sequence) != (apex, each.chunks):
            raise Refused(LOST)
        ids.append(each.stage_id)
        stages.append(stage)
    return ids, stages


def apply_zone_create(context: ApplyContext, tables: ZoneTables, command: ZoneCreate) -> ZoneResult:
    replaceable(tables, command.apex, replace=False)
    content = tables.content(tables.next_id(), command.apex)
    check_apex(command.apex)
    records = _add_records(content, command.records, complete=True)
    zone_id = tables.new_id()
    new = ZoneInfo(zone_id, zone_id, command.settings)
    return serve_contents(context, tables, command.apex, new, content.serial(), records, changed=[content])


def apply_zone_configure(context: ApplyContext, tables: ZoneTables, command: ZoneConfigure) -> ZoneResult:
    info = existing(tables, command.apex)
    if info.settings != command.settings:
        tables.put_info(command.apex, msgspec.structs.replace(info, settings=command.settings))
        context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, tables.serial(info.zone_id))


def apply_zone_delete(context: ApplyContext, tables: ZoneTables, command: ZoneDelete) -> ZoneResult:
    info = existing(tables, command.apex)
    numbers = tables.numbers(info.zone_id)
    tables.delete_zone(command.apex, info)
    context.txn.delete(SIGNING_KEY.format(info.zone_id).encode(), db=context.store.tables["settings"])
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, numbers.serial, numbers.records)


def apply_zone_stage(context: ApplyContext, tables: ZoneTables, command: ZoneStage | ZoneChunk) -> ZoneResult:
    """Add a chunk to an import. A chunk that was added before is ignored."""
    stage = tables.stage(command.stage_id)
    if stage is None:
        if command.sequence:
            return LOST
        if len(tables.stages()) >= ZONE_STAGES:
            reason = f"{ZONE_STAGES} imports are under way already; try again later"
            return ZoneResult(ZoneStatus.LIMIT, reason=reason)
        stage = StageInfo(command.apex, tables.next_id(), 0, 0, context.time_ms)
    if command.sequence > stage.next_sequence or command.apex != stage.apex:
        return LOST
    if command.sequence < stage.next_sequence:
        return ZoneResult(ZoneStatus.DONE, changed=stage.records)
    if stage.records + len(command.records) > ZONE_RECORDS:
        return ZoneResult(ZoneStatus.LIMIT, reason=f"a zone has at most {ZONE_RECORDS} records")
    content = tables.content(stage.content_id, stage.apex)
    other_ttls: list[int] | None = [] if isinstance(command, ZoneChunk) else None
    check_apex(stage.apex)
    added = _add_records(content, command.records, complete=False, other_ttls=other_ttls)
    content.flush()
    if not command.sequence:
        tables.new_id()
    records = stage.records + added
    stage = StageInfo(stage.apex, stage.content_id, stage.next_sequence + 1, records, context.time_ms)
    tables.put_stage(command.stage_id, stage)
    return ZoneResult(ZoneStatus.DONE, changed=records, other_ttls=tuple(other_ttls or ()))


def apply_zone_activate(context: ApplyContext, tables: ZoneTables, command: ZoneActivate) -> ZoneResult:
    stage = tables.stage(command.stage_id)
    if stage is None or stage.next_sequence != command.chunks:
        return LOST
    old = replaceable(tables, stage.apex, command.replace)
    content = tables.content(stage.content_id, stage.apex)
    content.check(stage.apex)
    if old is None:
        new = ZoneInfo(tables.new_id(), stage.content_id, command.settings or ZoneSettings())
    else:
        before = tables.numbers(old.zone_id)
        if old.signatures_id:
            return changed_meanwhile(before)
        advance_serial(content, before.serial)
        new = ZoneInfo(old.zone_id, stage.content_id, command.settings or old.settings)
    apex, serial, ids = stage.apex, content.serial(), [command.stage_id]
    return serve_contents(
        context, tables, apex, new, serial, stage.records, changed=[content], stage_ids=ids, plain_import=True
    )


def apply_zone_abandon(context: ApplyContext, tables: ZoneTables, command: ZoneAbandon) -> ZoneResult:
    stage = tables.stage(command.stage_id)
    if stage is None:
        return LOST
    tables.give_up(command.stage_id, stage)
    return ZoneResult(ZoneStatus.DONE, changed=stage.records)


def apply_zone_collect(context: ApplyContext, tables: ZoneTables, command: ZoneCollect) -> ZoneResult:
    for stage_id, stage in tables.stages():
        if stage.at_ms + ZONE_STAGE_MS < context.time_ms:
            tables.give_up(stage_id, stage)
    removed = 0
    while (content_id := tables.first_garbage()) is not None:
        pairs = pairs_under(context.txn, tables.rrsets, content_prefix(content_id))
        keys = [key for key, _ in islice(pairs, command.names - removed)]
        for key in keys:
            context.txn.delete(key, db=tables.rrsets)
        removed += len(keys)
        if removed >= command.names:
            return ZoneResult(ZoneStatus.DONE, changed=removed, more=True)
        tables.delete_garbage(content_id)
    return ZoneResult(ZoneStatus.DONE, changed=removed)


def _add_records(
    content: Content, records: Iterable[ZoneRecord], *, complete: bool, other_ttls: list[int] | None = None
) -> int:
    """Add the records of a new content. Returns the number of new ones. Raises `RecordRefused`.

    An RRset gets the lowest TTL of its records, and `other_ttls` the places of records with another one.
    Without `other_ttls`, such records are refused, as is what `check_record` takes only when `lenient`.
    """
    lenient = other_ttls is not None
    last: dict[bytes, int] = {}
    """Owner → place of its last record, which an error about the name refers to."""
    gathered: dict[bytes, dict[int, tuple[int, list[bytes]]]] = {}
    """Owner → type → the TTL of the RRset and its new records."""
    for at, record in enumerate(records):
        owner, rrtype, ttl, rdata = record
        try:
            check_record(record, content.apex, lenient=lenient)
        except ZoneRuleError as error:
            raise RecordRefused(at, error) from None
        last[owner] = at
        rrsets = gathered.get(owner)
        if rrsets is None:
            rrsets = gathered[owner] = {kind: (rrset.ttl, []) for kind, rrset in content.get(owner).items()}
        there = rrsets.get(rrtype)
        if there is None:
            rrsets[rrtype] = (ttl, [rdata])
            continue
        there[1].append(rdata)
        if there[0] != ttl:
            if other_ttls is None:
                reason = f"the records of one RRset have one TTL (RFC 2181 §5.2): {there[0]} or {ttl}"
                raise RecordRefused(at, ZoneRuleError("rrset-ttl", reason))
            other_ttls.append(at)
            rrsets[rrtype] = (min(there[0], ttl), there[1])
    before = count_records(content.get(owner) for owner in gathered)
    for owner, rrsets in gathered.items():
        old = content.get(owner)
        node = {kind: with_records(kind, ttl, old.get(kind), new) for kind, (ttl, new) in rrsets.items()}
        content.put(owner, node)
    if complete:
        last.setdefault(content.apex, -1)
    check_names(content, last, complete=complete, lenient=lenient)
    return count_records(content.get(owner) for owner in gathered) - before


def check_names(content: Content, last: Mapping[bytes, int], *, complete: bool, lenient: bool) -> None:
    """`Content.check` for each owner, given with the place of its last record. Raises `RecordRefused`."""
    for owner, at in last.items():
        try:
            content.check(owner, complete=complete, lenient=lenient)
        except ZoneRuleError as error:
            raise RecordRefused(at, error) from None


HANDLERS: Final = handlers(
    {
        ZoneCreate: apply_zone_create,
        ZoneConfigure: apply_zone_configure,
        ZoneDelete: apply_zone_delete,
        ZoneStage: apply_zone_stage,
        ZoneChunk: apply_zone_stage,
        ZoneActivate: apply_zone_activate,
        ZoneAbandon: apply_zone_abandon,
        ZoneCollect: apply_zone_collect,
    }
)
