"""Changes zones for operators: for HTTP and the Python API.

Reads the records as text (`authored_text`), proposes commands, and raises `ZoneError` if they are refused.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Iterable, Sequence
from typing import Any, Final

from aspen import limits
from aspen.dns.primary.importing import ImportResult, ZoneImport
from aspen.dns.primary.proposing import PlainChanges, check_done, check_editable
from aspen.dns.wire.message import CNAME
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.authored_text import (
    NewZone,
    RecordChange,
    apex_from_text,
    changed_settings,
    checked_settings,
    new_zone_records,
    read_changes,
)
from aspen.dns.zones.import_review import ImportReview
from aspen.dns.zones.master_file import record_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import CommandTooLarge, LevelTooLow, ZoneError
from aspen.state.ports import Consistency
from aspen.state.zones.commands import (
    OPEN_TTL,
    ChangeKind,
    RecordUpdate,
    ZoneCommand,
    ZoneConfigure,
    ZoneCreate,
    ZoneDelete,
    ZoneEdit,
    ZoneResult,
)
from aspen.state.zones.first_level import as_update

_FIRST_SERIAL: Final = 1


class ZoneAuthor:
    """Every method raises `ZoneError` or `ProposalError`."""

    def __init__(self, changes: PlainChanges) -> None:
        self._changes, self._proposer, self._zones = changes, changes.proposer, changes.zones

    async def create(self, new: NewZone) -> ZoneResult:
        apex = apex_from_text(new.name)
        records = new_zone_records(new, apex, _FIRST_SERIAL)
        settings = checked_settings(new.settings)
        command = ZoneCreate(apex, settings, tuple(records))
        return await self._propose(command, [record_text(record) for record in records])

    async def configure(self, apex: bytes, changes: dict[str, Any]) -> ZoneSettings:
        await self._proposer.barrier(Consistency.CONSISTENT)
        settings = changed_settings(self._zones.existing(apex).settings, changes)
        await self._propose(ZoneConfigure(apex, settings))
        return settings

    async def delete(self, apex: bytes) -> ZoneResult:
        return await self._propose(ZoneDelete(apex))

    async def change(self, apex: bytes, changes: Sequence[RecordChange]) -> ZoneResult:
        """Make all of the changes, or none."""
        if not self._zones.has(apex):  # perhaps it is only this replica that hasn't heard of it yet
            await self._proposer.barrier(Consistency.CONSISTENT)
        steps: list[RecordUpdate] = []
        shown: list[str] = []
        for edit in read_changes(changes, apex, self._zones.existing(apex).settings.default_ttl_s):
            before = len(steps)
            if edit.removes == "name":
                steps.append(RecordUpdate(ChangeKind.DELETE_NAME, edit.owner))
            elif edit.removes == "rrset":
                steps.append(RecordUpdate(ChangeKind.DELETE_RRSET, edit.owner, edit.rrtype or 0))
            kind = ChangeKind.DELETE_RECORD if edit.removes == "records" else ChangeKind.ADD
            ttl = OPEN_TTL if edit.ttl is None else edit.ttl
            steps += [
                RecordUpdate(kind, owner, rrtype, ttl, rdata) for owner, rrtype, _, rdata in edit.records
            ]
            shown += [edit.shown] * (len(steps) - before - len(edit.records))
            shown += [_shown(record, edit.ttl) for record in edit.records]
        return await self.edit(apex, steps, shown)

    async def edit(self, apex: bytes, steps: Iterable[RecordUpdate], shown: Sequence[str] = ()) -> ZoneResult:
        """As `change`. `shown` has the author's text of each step, for error messages."""
        command = ZoneEdit(apex, tuple(steps))
        try:
            return await self._propose(command, shown)
        except LevelTooLow:
            with self._zones.reading(apex) as zone:
                older = None if zone is None else as_update(command, zone)
            if older is None:
                raise
            return await self._propose(older, shown)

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
    ) -> ImportResult:
        """Import a master file, received in pieces. Creates the zone, or replaces its records. With
        `presigned`, the file's signatures are served, too. `aliases` receives the ALIAS records, which are
        mistakes without it."""
        review = ImportReview(apex, drop_dnssec=drop_dnssec, presigned=presigned)
        async with await self._begin_import(apex, replace, review, settings) as bringing:
            await bringing.read(pieces, aliases)
            if aliases:
                await self._check_aliases(bringing.staged.records.stage_id, aliases)
            return await bringing.activate(self._changes, settings, replace)

    async def _check_aliases(self, stage_id: bytes, aliases: Sequence[RecordChange]) -> None:
        await self._proposer.barrier(Consistency.CONSISTENT)
        for each in aliases[: limits.ALIASES]:
            if CNAME in (self._zones.staged(stage_id, name_from_text(each.name).lower()) or ()):
                raise ZoneError.RuleBroken(
                    "the name has a CNAME, too: keep one of them",
                    rule="cname-alone",
                    record=f"{each.name} ALIAS {each.data[0]}",
                )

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
            return await bringing.activate(self._changes, None, replace)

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

    async def _propose(self, command: ZoneCommand, shown: Sequence[str] = ()) -> ZoneResult:
        try:
            return check_done(await self._changes.make(command), shown)
        except CommandTooLarge as error:
            raise ZoneError.Limit(str(error)) from None


def _shown(record: ZoneRecord, ttl: int | None) -> str:
    text = record_text(record)
    return text if ttl is not None else text.replace(f" {record.ttl} IN ", " IN ", 1)
