"""Proposes zone changes in a form that all members can apply, so that other code can ignore old members.

| Below level | This command | Becomes |
|---|---|---|
| 8 | `ZoneLayers` with an `AliasLimit` | The same change without that precondition |
| 7 | `ZoneReconfigure` | `ZoneConfigure`, which may overwrite a concurrent change |
| 5 | `ZoneAttributed` | The bare command, followed by its ALIAS changes |
| 2 | `ZoneEdit` | A strict `ZoneUpdate` |
| 2 | `ZoneChunk` | `ZoneStage` |

An import contract restricts who may use this module. Everybody else goes through `aspen.zones.edit.commit`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from aspen import limits
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import CommandError, CommandTooLarge, InvariantViolation, LevelTooLow, ZoneError
from aspen.state.commands import Rejected
from aspen.state.level import LEVELS
from aspen.state.ports import Proposer, propose_setting
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    ChangeKind,
    RecordUpdate,
    ZoneAttributed,
    ZoneChunk,
    ZoneCommand,
    ZoneConfigure,
    ZoneEdit,
    ZoneLayers,
    ZoneReconfigure,
    ZoneResult,
    ZoneStage,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.reader import LmdbZones
from aspen.zones.draft.proposing import NotApplied


async def propose_zone(proposer: Proposer, command: ZoneCommand) -> ZoneResult:
    """Raises `ProposalError`, `CommandTooLarge`, or `ZoneError.Limit` for any other exceeded limit."""
    try:
        result = await proposer.propose(command)
    except CommandTooLarge:
        raise
    except CommandError as error:
        raise ZoneError.Limit(str(error)) from None
    if isinstance(result, Rejected):
        raise NotApplied(result.reason)
    if not isinstance(result, ZoneResult):
        raise InvariantViolation("a zone command returned a result of the wrong type")
    return result


async def propose_change(proposer: Proposer, change: ZoneChange) -> ZoneResult:
    """Propose a change. Raises `LevelTooLow` if it has no older form, or as `propose_zone` does."""
    wrapped = change.wrap()
    if wrapped is not change.command:
        try:
            return await propose_zone(proposer, wrapped)
        except LevelTooLow:
            if change.alias_limit is not None:
                return await propose_change(proposer, change._replace(alias_limit=None))
            if change.serial is not None or isinstance(wrapped, ZoneLayers) or _is_too_large(change.command):
                raise
    result = await _propose_bare(proposer, change.command)
    if result.status is ZoneStatus.DONE:
        for alias in change.aliases:
            await propose_setting(proposer, alias)
    return result


async def submit_edit(
    submit: Callable[[ZoneChange], Awaitable[ZoneResult]], zones: LmdbZones, change: ZoneChange
) -> ZoneResult:
    """Pass a `ZoneEdit` to `submit`, or its older form, which depends on the zone's TTLs."""
    try:
        return await submit(change)
    except LevelTooLow:
        edit = change.command
        if not isinstance(edit, ZoneEdit) or change.annotations is not None:
            raise
        with zones.reading(edit.apex) as zone:
            update = None if zone is None else to_strict_update(edit, zone)
        if update is None:
            raise
    return await submit(change._replace(command=update))


async def require_atomic_changes(proposer: Proposer) -> None:
    """Call this for a change that must not be split up."""
    await proposer.require_level(LEVELS[ZoneAttributed], "can apply this change atomically")


def _is_too_large(command: ZoneCommand) -> bool:
    """Return True for an edit that only a wrapper has room for."""
    return isinstance(command, ZoneEdit) and len(command.changes) > limits.ZONE_UPDATE_CHANGES


async def _propose_bare(proposer: Proposer, command: ZoneCommand) -> ZoneResult:
    try:
        return await propose_zone(proposer, command)
    except LevelTooLow:
        if isinstance(command, ZoneReconfigure):
            return await propose_zone(proposer, ZoneConfigure(command.apex, command.settings))
        if type(command) is not ZoneChunk:
            raise
    records, other_ttls = with_lowest_ttls(command.records)
    result = await propose_zone(
        proposer, ZoneStage(command.stage_id, command.apex, command.sequence, records)
    )
    return msgspec.structs.replace(result, other_ttls=other_ttls)


def with_lowest_ttls(records: tuple[ZoneRecord, ...]) -> tuple[tuple[ZoneRecord, ...], tuple[int, ...]]:
    """Give each RRset its lowest TTL, as `ZoneStage` requires.

    Returns the adjusted records and the indexes of the records whose TTL differed from their RRset's.
    """
    lowest: dict[tuple[bytes, int], int] = {}
    mismatches = []
    for index, (owner, rrtype, ttl, _) in enumerate(records):
        lowest_ttl = lowest.setdefault((owner, rrtype), ttl)
        if lowest_ttl != ttl:
            mismatches.append(index)
            lowest[owner, rrtype] = min(lowest_ttl, ttl)
    adjusted = tuple(record._replace(ttl=lowest[record.owner, record.rrtype]) for record in records)
    return adjusted, tuple(mismatches)


def to_strict_update(edit: ZoneEdit, zone: ZoneReader) -> ZoneUpdate | None:
    """Convert an edit to the older `ZoneUpdate` command, for a cluster at feature level 1.

    The result has the `strict` flag, which allows only a limited range of TTLs. Returns None if a TTL is
    outside that range. Missing TTLs are filled in from this replica.
    """
    if _is_too_large(edit):
        return None
    # The TTL of each RRset, keyed by owner and type, after the changes processed so far.
    ttls: dict[bytes, dict[int, int]] = {}
    changes = []
    for change in edit.changes:
        owner = change.owner
        rrtype = change.rrtype
        if owner not in ttls:
            node = zone.node(owner) or {}
            ttls[owner] = {stored_type: rrset.ttl for stored_type, rrset in node.items()}
        if change.kind is ChangeKind.DELETE_NAME:
            ttls[owner] = {}
        elif change.kind is ChangeKind.DELETE_RRSET:
            ttls[owner].pop(rrtype, None)
        elif change.kind is ChangeKind.ADD:
            ttl = change.ttl
            if ttl == UNSPECIFIED_TTL:
                ttl = ttls[owner].get(rrtype, zone.settings.default_ttl_s)
            if not limits.ZONE_TTL_MIN_S <= ttl <= limits.ZONE_TTL_MAX_S:
                return None
            ttls[owner][rrtype] = ttl
            change = RecordUpdate(ChangeKind.ADD, owner, rrtype, ttl, change.rdata)
        changes.append(change)
    return ZoneUpdate(edit.apex, (), tuple(changes), strict=True)
