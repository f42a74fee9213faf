"""Changes zones for operators: for HTTP and the Python API.

Reads the records as text (`authored_text`), proposes commands, and raises `ZoneError` if they are refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Iterable, Sequence
from itertools import chain
from typing import Any, Final

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import ALIAS, CNAME, NS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.import_checks import ImportReview, Remark
from aspen.dns.zones.record_input import (
    NewZone,
    RecordChange,
    apex_from_text,
    changed_settings,
    checked_settings,
    new_zone_records,
    read_alias,
    read_changes,
)
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node, ZoneReader, ZoneSettings
from aspen.dns.zones.zone_file import record_text
from aspen.errors import CommandTooLarge, InputError, LevelTooLow, Overloaded, ZoneError
from aspen.state.level import KEYED_ACL_LEVEL, required_level
from aspen.state.ports import Consistency
from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import (
    OPEN_TTL,
    Author,
    ChangeKind,
    RecordUpdate,
    ZoneActivate,
    ZoneCommand,
    ZoneConfigure,
    ZoneCreate,
    ZoneDelete,
    ZoneEdit,
    ZoneRestore,
    ZoneResult,
    ZoneUpdate,
)
from aspen.state.zones.history import Entry, ZoneHistory
from aspen.state.zones.update import make_update
from aspen.zones.edit.alias_edit import AliasEdit, ends_alias
from aspen.zones.edit.delegation import parent_here
from aspen.zones.edit.full_signing import without_digest
from aspen.zones.edit.importing import ImportResult, ZoneImport
from aspen.zones.edit.proposing import PlainChanges, Terms, check_done, check_editable, wait_for_level
from aspen.zones.edit.staging import Stage

log = structlog.get_logger("aspen.dns.updates")

_FIRST_SERIAL: Final = 1
NeedRecords = Callable[[bytes, Iterable[tuple[bytes, str]]], None]
"""`Caller.need_records`: raises unless the author may change these names and types in a zone."""


class ZoneAuthor:
    """Every method raises `ZoneError` or `ProposalError`, and for an ALIAS `InputError`.

    With a `serial`, a change holds for that serial of the zone only. Otherwise it raises
    `ZoneError.PrerequisiteFailed`.
    """

    def __init__(
        self, changes: PlainChanges, author: Author | None = None, need: NeedRecords | None = None
    ) -> None:
        """The history names the `author`. There is none for what nodes derive."""
        self._changes, self._proposer, self._zones = changes, changes.proposer, changes.zones
        self._terms, self._need = Terms(author), need

    def by(self, author: Author, need: NeedRecords | None = None) -> ZoneAuthor:
        return ZoneAuthor(self._changes, author, need)

    async def create(self, new: NewZone) -> ZoneResult:
        apex = apex_from_text(new.name)
        records = new_zone_records(new, apex, _FIRST_SERIAL)
        settings = checked_settings(new.settings)
        command = ZoneCreate(apex, settings, tuple(records))
        return await self._propose_settings(command, [record_text(record) for record in records])

    async def configure(self, apex: bytes, changes: dict[str, Any]) -> ZoneSettings:
        await self._proposer.barrier(Consistency.CONSISTENT)
        settings = changed_settings(self._zones.existing(apex).settings, changes)
        await self._propose_settings(ZoneConfigure(apex, settings))
        return settings

    async def _propose_settings(
        self, command: ZoneCreate | ZoneConfigure, shown: Sequence[str] = ()
    ) -> ZoneResult:
        try:
            result = await self._propose(command, self._terms, shown)
        except LevelTooLow:
            if required_level(command) != KEYED_ACL_LEVEL:
                raise
            await wait_for_level(LmdbSettings(self._zones.store), KEYED_ACL_LEVEL, "supports NETWORK#KEY")
            result = await self._propose(command, self._terms, shown)
        if stored_acl(command.settings.update_acl).is_open:
            log.warning("zone_accepts_unsigned_updates", zone=name_to_text(command.apex))
        return result

    async def delete(self, apex: bytes, *, serial: int | None = None) -> ZoneResult:
        await self._proposer.barrier(Consistency.CONSISTENT)
        aliases = AliasEdit(self._zones, apex)
        aliases.now.clear()
        return await self._propose(ZoneDelete(apex), aliases.within(self._terms._replace(serial=serial)))

    async def restore(self, apex: bytes, deletion: Entry) -> ZoneResult:
        """Bring a deleted zone back with its ALIAS, and then what its signed parent zone lost with it."""
        aliases = AliasEdit(self._zones, apex)
        for record in deletion.removed:
            aliases.set(record.owner, record.rdata, record.ttl)
        with ZoneHistory(self._zones.store, apex) as history:
            kept = history.kept(deletion)
        result = await self._propose(ZoneRestore(apex, deletion.number), aliases.within(self._terms))
        if kept is not None and (edit := self._delegation(apex, kept.delegation)) is not None:
            await self._changes.make(edit)
        return result

    def _delegation(self, apex: bytes, records: Sequence[ZoneRecord]) -> ZoneEdit | None:
        parent = parent_here(self._zones, apex)
        if not records or parent is None or NS in (parent.node(apex) or ()):
            return None
        return ZoneEdit(parent.apex, tuple(RecordUpdate(ChangeKind.ADD, *record) for record in records))

    async def change(
        self, apex: bytes, changes: Sequence[RecordChange], *, serial: int | None = None, large: bool = False
    ) -> ZoneResult:
        """Make all of the changes, or none. There may be `ZONE_BATCH_RECORDS`; if `large`, as many as a
        `ZoneStep` has records."""
        if not self._zones.has(apex):  # perhaps it is only this replica that hasn't heard of it yet
            await self._proposer.barrier(Consistency.CONSISTENT)
        asked = changes, apex, self._zones.existing(apex).settings.default_ttl_s
        if large:
            steps, shown = await asyncio.to_thread(_steps, *asked, limits.ZONE_STEP_RECORDS)
        else:
            steps, shown = _steps(*asked, limits.ZONE_BATCH_RECORDS)
        return await self.edit(apex, steps, shown, serial=serial, large=large)

    async def edit(
        self,
        apex: bytes,
        steps: Iterable[RecordUpdate],
        shown: Sequence[str] = (),
        *,
        serial: int | None = None,
        large: bool = False,
    ) -> ZoneResult:
        """As `change`. `shown` has the author's text of each step, for error messages. Steps may have the
        type `ALIAS`. If they are `large` and don't fit one command, the zone is written anew."""
        steps = tuple(steps)
        terms = self._terms._replace(serial=serial, at_once=large and len(steps) > limits.ZONE_UPDATE_CHANGES)
        if any(step.rrtype == ALIAS or ends_alias(step) for step in steps):
            await self._proposer.barrier(Consistency.CONSISTENT)
            aliases = AliasEdit(self._zones, apex)
            with self._zones.existing(apex) as zone:
                first = aliases.edit(zone, steps)
                terms = aliases.within(terms)._replace(displaced=aliases.displaced(zone, steps))
            if self._need is not None:  # a CNAME ends an ALIAS without naming it
                self._need(apex, ((owner, "ALIAS") for owner in aliases.before.keys() - aliases.now.keys()))
            own = [at for at, step in enumerate(steps) if step.rrtype != ALIAS]
            terms = terms._replace(at_once=terms.at_once or len(own) < len(steps) > 1)
            shown = [""] * len(first) + [shown[at] for at in own if at < len(shown)]
            steps = (*first, *(steps[at] for at in own))
        command = ZoneEdit(apex, steps)
        try:
            result = check_done(await self._changes.make(command, terms), shown)
        except CommandTooLarge as error:
            if not large:
                raise ZoneError.Limit(str(error)) from None
            result = await self._rewrite(command, terms, shown)
        except LevelTooLow:
            with self._zones.reading(apex) as found:
                older = None if found is None else as_update(command, found)
            if older is None:
                raise
            result = await self._propose(older, terms, shown)
        return msgspec.structs.replace(result, changed=result.changed + len(terms.aliases))

    async def _rewrite(self, command: ZoneEdit, terms: Terms, shown: Sequence[str]) -> ZoneResult:
        """Import the zone with the changes made."""
        for _ in range(limits.ZONE_REWRITE_TRIES):
            await self._proposer.barrier(Consistency.CONSISTENT)
            with self._zones.existing(command.apex) as zone:
                check_editable(zone)
                numbers, content = zone.numbers(), zone.draft()
                if numbers.records > limits.ZONE_REWRITE_RECORDS:
                    raise ZoneError.Limit(
                        f"this change is too large for one step in a zone of more than "
                        f"{limits.ZONE_REWRITE_RECORDS} records: change fewer at a time"
                    )
                edit, ttl = without_digest(self._zones.store, command), zone.settings.default_ttl_s
                update = await asyncio.to_thread(make_update, content, numbers, ttl, edit)
                if isinstance(update, ZoneResult):
                    check_done(update, shown)
                    return await self._propose(ZoneEdit(command.apex, ()), terms)
                changed = {owner: content.get(owner) for owner in content.changed()}
                nodes = chain(changed.items(), (pair for pair in zone.walk() if pair[0] not in changed))
                read = terms._replace(serial=numbers.serial) if terms.serial is None else terms
                try:
                    result = await self._replace(command.apex, nodes, read)
                    return msgspec.structs.replace(result, changed=update.changed)
                except ZoneError.PrerequisiteFailed:
                    if terms.serial is not None:
                        raise
        raise Overloaded("this zone changes too often for so large a change: try again")

    async def replace(
        self, apex: bytes, nodes: Iterable[tuple[bytes, Node]], aliases: Iterable[RecordUpdate], serial: int
    ) -> ZoneResult:
        """Make these the zone's records, as an import does. `aliases` are steps of the type `ALIAS`."""
        edit = AliasEdit(self._zones, apex)
        for step in aliases:
            edit.take(step)
        return await self._replace(apex, nodes, edit.within(self._terms._replace(serial=serial)))

    async def _replace(self, apex: bytes, nodes: Iterable[tuple[bytes, Node]], terms: Terms) -> ZoneResult:
        async with Stage(self._proposer, apex, Pace()) as stage:
            async for batch in Pace().batches(nodes, limits.ZONE_SLICE):
                for owner, node in batch:
                    await stage.add_node(owner, node)
            await stage.flush()
            return await self._propose(ZoneActivate(stage.staged.stage_id, stage.staged.chunks), terms)

    async def bring_in(
        self,
        apex: bytes,
        pieces: AsyncIterable[bytes],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
        settings: ZoneSettings | None = None,
        aliases: list[RecordChange] | None = None,
        exact: Callable[[Sequence[RecordChange]], None] | None = None,
    ) -> ImportResult:
        """Import a master file, received in pieces. Creates the zone, or replaces its records. With
        `presigned`, the file's signatures are served, too. `aliases` receives the ALIAS records, which are
        mistakes without it. With `exact`, which may refuse them, none is left out, and none of the zone is
        kept."""
        review = ImportReview(apex, drop_dnssec=drop_dnssec, presigned=presigned)
        async with await self._begin_import(apex, replace, review, settings) as bringing:
            await bringing.read(pieces, aliases)
            terms, remarks = self._terms, list[Remark]()
            if aliases is not None:
                await self._proposer.barrier(Consistency.CONSISTENT)
                if exact is not None:
                    exact(aliases)
                stage_id = bringing.staged.records.stage_id
                terms, remarks = self._imported_aliases(apex, stage_id, aliases, exact is not None)
            done = await bringing.activate(self._changes, settings, replace, terms)
        return msgspec.structs.replace(done, warnings=(*done.warnings, *remarks))

    def _imported_aliases(
        self, apex: bytes, stage_id: bytes, aliases: Sequence[RecordChange], exact: bool
    ) -> tuple[Terms, list[Remark]]:
        """The ALIAS of a file replace the zone's. Without any, it keeps those that no CNAME replaces."""
        edit, warnings = AliasEdit(self._zones, apex), list[Remark]()
        for owner in edit.before:
            if aliases or exact or CNAME in (self._zones.staged(stage_id, owner) or ()):
                del edit.now[owner]
        if edit.now:
            names = ", ".join(map(name_to_text, sorted(edit.now)))
            warnings.append(Remark(0, f"the zone keeps its ALIAS at {names}, which the file doesn't mention"))
        for each in aliases:
            if CNAME in (self._zones.staged(stage_id, name_from_text(each.name).lower()) or ()):
                raise ZoneError.RuleBroken(
                    "the name has a CNAME, too: keep one of them",
                    rule="cname-alone",
                    record=f"{each.name} ALIAS {each.data[0]}",
                )
            try:
                (record,) = read_alias(each, apex).records
                edit.set(record.owner, record.rdata, OPEN_TTL if each.ttl is None else each.ttl)
            except InputError as error:
                if exact:
                    raise
                warnings.append(Remark(0, f"the ALIAS at {each.name} was left out: {error}"))
        return edit.within(self._terms), warnings

    async def transfer(
        self,
        apex: bytes,
        batches: AsyncIterable[Sequence[ZoneRecord]],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
    ) -> ImportResult:
        """As `bring_in`, for the records of another server."""
        review = ImportReview(apex, drop_dnssec=drop_dnssec, presigned=presigned)
        async with await self._begin_import(apex, replace, review, None) as bringing:
            await bringing.receive(batches)
            return await bringing.activate(self._changes, None, replace, self._terms)

    async def _begin_import(
        self, apex: bytes, replace: bool, review: ImportReview, settings: ZoneSettings | None
    ) -> ZoneImport:
        await self._proposer.barrier(Consistency.CONSISTENT)
        if (existing := self._zones.get(apex)) is not None:
            if not replace:
                raise ZoneError.Exists(f"there is a zone {name_to_text(apex)} already")
            check_editable(existing)
            settings = settings or existing.settings
        return ZoneImport(self._proposer, apex, (settings or ZoneSettings()).default_ttl_s, review)

    async def _propose(self, command: ZoneCommand, terms: Terms, shown: Sequence[str] = ()) -> ZoneResult:
        try:
            return check_done(await self._changes.make(command, terms), shown)
        except CommandTooLarge as error:
            raise ZoneError.Limit(str(error)) from None


def _steps(
    changes: Sequence[RecordChange], apex: bytes, default_ttl_s: int, most: int
) -> tuple[list[RecordUpdate], list[str]]:
    """The steps that the changes stand for, and the author's text of each."""
    steps: list[RecordUpdate] = []
    shown: list[str] = []
    for edit in read_changes(changes, apex, default_ttl_s, most):
        before = len(steps)
        if edit.removes == "name":
            steps.append(RecordUpdate(ChangeKind.DELETE_NAME, edit.owner))
        elif edit.removes == "rrset":
            steps.append(RecordUpdate(ChangeKind.DELETE_RRSET, edit.owner, edit.rrtype or 0))
        kind = ChangeKind.DELETE_RECORD if edit.removes == "records" else ChangeKind.ADD
        ttl = OPEN_TTL if edit.ttl is None else edit.ttl
        steps += [RecordUpdate(kind, owner, rrtype, ttl, rdata) for owner, rrtype, _, rdata in edit.records]
        shown += [edit.shown] * (len(steps) - before - len(edit.records))
        shown += [_shown(record, edit.ttl) for record in edit.records]
    return steps, shown


def _shown(record: ZoneRecord, ttl: int | None) -> str:
    text = record_text(record)
    return text if ttl is not None else text.replace(f" {record.ttl} IN ", " IN ", 1)


def as_update(edit: ZoneEdit, zone: ZoneReader) -> ZoneUpdate | None:
    """The `ZoneUpdate` that replaces an edit while the cluster is at level 1, with missing TTLs taken from
    this replica. None if it can't have these TTLs."""
    ttls: dict[bytes, dict[int, int]] = {}
    """The TTLs of each name's RRsets after the earlier changes."""
    changes = []
    for change in edit.changes:
        owner, rrtype = change.owner, change.rrtype
        if owner not in ttls:
            ttls[owner] = {kind: rrset.ttl for kind, rrset in (zone.node(owner) or {}).items()}
        if change.kind is ChangeKind.DELETE_NAME:
            ttls[owner] = {}
        elif change.kind is ChangeKind.DELETE_RRSET:
            ttls[owner].pop(rrtype, None)
        elif change.kind is ChangeKind.ADD:
            ttl = change.ttl
            if ttl == OPEN_TTL:
                ttl = ttls[owner].get(rrtype, zone.settings.default_ttl_s)
            if not limits.ZONE_TTL_MIN_S <= ttl <= limits.ZONE_TTL_MAX_S:
                return None
            ttls[owner][rrtype] = ttl
            change = RecordUpdate(ChangeKind.ADD, owner, rrtype, ttl, change.rdata)
        changes.append(change)
    return ZoneUpdate(edit.apex, (), tuple(changes), strict=True)
