"""The changes that users make to zones, as the HTTP API and the Python API both offer them.

Each method is one whole operation. It makes the change together with whatever belongs to it, such as PTR
records, and returns the warnings that the change has caused (see `aspen.zones.review`).
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypedDict

import msgspec

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import apex_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import InputError
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import Kind, NewZone, RecordChange, ZoneSettings
from aspen.operations.zone_types import AliasLookup, Change, PtrOffer
from aspen.state.ports import Consistency
from aspen.state.zones.commands import Author, ZoneResult
from aspen.state.zones.history import Entry
from aspen.state.zones.reader import LmdbZones
from aspen.zones.aliases.reader import TYPE as ALIAS
from aspen.zones.aliases.reader import Aliases
from aspen.zones.bulk.copying import copy_zone
from aspen.zones.bulk.ptr import PtrRecords
from aspen.zones.draft.draft import PermissionCheck, ZoneDraft
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.expected import check_expected
from aspen.zones.edit.importing import ImportResult
from aspen.zones.edit.record_changes import add_changes, with_user_count
from aspen.zones.history.undo import resume_undo, undo
from aspen.zones.primary.catalog import create_catalog
from aspen.zones.review.change import Review, with_names
from aspen.zones.review.subject import ADMINISTRATOR, Reader
from aspen.zones.secondary.admin import SecondaryZoneAdmin
from aspen.zones.signing.previous_nsec3 import inherit_nsec3param
from aspen.zones.user_zone import read_owner


class User(NamedTuple):
    """Who makes a change. By default, they may do anything.

    The caller checks the permissions for what a request names. These are for what it affects indirectly.
    """

    author: Author
    reader: Reader = ADMINISTRATOR
    require_record_access: PermissionCheck | None = None
    may_change_ptr: Callable[[bytes, bytes], bool] = lambda _apex, _owner: True

    def ptr_records(self, zones: LmdbZones) -> PtrRecords:
        """Return the PTR records as far as the user may read and change them."""
        may_read = self.reader.may_read
        return PtrRecords(zones, lambda apex: may_read(ZoneName(apex)), self.may_change_ptr)


class ImportOptions(TypedDict):
    """What imports from a file and from a transfer have in common (see `ZoneEditor.import_zone`)."""

    replace: bool
    drop_dnssec: bool
    presigned: bool
    views: Sequence[str]


class Outcome(msgspec.Struct, frozen=True):
    result: ZoneResult
    warnings: tuple[ZoneFinding, ...]
    variants: dict[str, int] = {}
    """If a zone was deleted or restored, how many of the changed records are in its variants, by view."""
    ptr: list[PtrOffer] = []
    """What became of each PTR record that wasn't right already."""
    lookups: tuple[AliasLookup, ...] = ()
    """What the resolver says about the external targets of the ALIAS records that were set."""


class ZoneAdmin:
    """Changes zones for one user. It raises the same errors as `ZoneEditor`."""

    def __init__(
        self, changes: ZoneCommitter, user: User, aliases: Aliases | None = None, *, is_dry_run: bool = False
    ) -> None:
        """With `aliases`, the external targets of new ALIAS records are looked up at once."""
        self._changes = changes
        self._user = user
        self._aliases = aliases
        self._editor = ZoneEditor(changes, user.author)
        served = None if aliases is None else aliases.served()
        self._review = Review(
            changes.zones, user.reader, origins=changes.origins, served=served, is_dry_run=is_dry_run
        )

    async def _catch_up(self) -> None:
        await self._changes.proposer.barrier(Consistency.CONSISTENT)

    # --- zones --------------------------------------------------------------------------------

    async def create(self, new: NewZone) -> Outcome:
        async with self._review.of_zone(ZoneName(apex_from_text(new.name))) as findings:
            result = await self._editor.create(new)
        return Outcome(result, tuple(findings))

    async def create_catalog(self, apex: bytes, settings: dict[str, Any]) -> list[ZoneFinding]:
        async with self._review.of_zone(ZoneName(apex)) as findings:
            await create_catalog(self._changes, name_to_text(apex), settings, self._user.author)
        return findings

    async def make_secondary(
        self,
        secondaries: SecondaryZoneAdmin,
        apex: bytes,
        primaries: Sequence[str],
        *,
        replace: bool,
        settings: dict[str, Any] | None,
    ) -> list[ZoneFinding]:
        async with self._review.of_zone(ZoneName(apex)) as findings:
            await secondaries.make_secondary(
                apex, primaries, self._user.author, replace=replace, settings=settings
            )
        return findings

    async def configure(
        self, apex: bytes, settings: dict[str, Any]
    ) -> tuple[ZoneSettings, list[ZoneFinding]]:
        """Change some settings, and return all of them."""
        await self._catch_up()
        async with self._review.of_settings(apex) as findings:
            current = await self._editor.configure(apex, settings)
        return current, findings

    async def delete(self, name: ZoneName) -> Outcome:
        await self._catch_up()
        variants = self._review.variant_records(name)
        async with self._review.of_zone(name) as findings:
            result = await self._editor.delete(name)
        return _with_variants(result, findings, variants)

    async def undo(self, name: ZoneName, entry: Entry, *, since: bool) -> Outcome:
        deletes = entry.kind in (Kind.CREATED, Kind.RESTORED)
        deleted = self._review.variant_records(name) if deletes else {}
        async with self._review.of_zone(name) as findings:
            result = await undo(self._editor, name, entry, since=since)
        variants = self._review.variant_records(name) if entry.kind is Kind.DELETED else deleted
        return _with_variants(result, findings, variants)

    async def resume_undo(self, name: ZoneName) -> None:
        """Finish an undo whose first change an earlier attempt has made."""
        await self._changes.resume(name.apex)
        await resume_undo(self._editor, name)

    # --- records ------------------------------------------------------------------------------

    async def change(self, name: ZoneName, changes: Sequence[RecordChange], *, ptr: bool = False) -> Outcome:
        """Apply record changes atomically. With `ptr`, then change the addresses' PTR records to match."""
        if ptr and name.view:
            raise InputError(
                "`ptr` doesn't apply to a variant: set the PTR record in the reverse zone's variant"
            )
        commit = partial(self._editor.commit, name, partial(self._fill_draft, changes))
        offers: list[PtrOffer] = []
        async with self._review.of_records(name, changes) as findings:
            if ptr:
                await self._catch_up()
                ptr_records = self._user.ptr_records(self._changes.zones)
                result, offers = await ptr_records.along_with(self._editor, name.apex, changes, commit)
            else:
                result = await commit()
        lookups = await self._look_up_aliases(name, changes)
        return Outcome(with_user_count(result, changes), tuple(findings), ptr=offers, lookups=lookups)

    async def _fill_draft(self, changes: Sequence[RecordChange], draft: ZoneDraft) -> None:
        draft.check_permissions = self._user.require_record_access
        conditional = [change for change in changes if isinstance(change, Change) and change.expected]
        if conditional:
            await check_expected(draft, conditional)
        await add_changes(draft, changes)

    async def _look_up_aliases(
        self, name: ZoneName, changes: Sequence[RecordChange]
    ) -> tuple[AliasLookup, ...]:
        owners = {
            read_owner(change.name, name.apex)
            for change in changes
            if (change.type or "").upper() == ALIAS and change.op != "comment"
        }
        return await self._aliases.probe(name, owners) if owners and self._aliases is not None else ()

    # --- whole zones --------------------------------------------------------------------------

    async def import_zone(
        self,
        name: ZoneName,
        chunks: AsyncIterable[bytes],
        options: ImportOptions,
        *,
        disabled: bool = False,
    ) -> ImportResult:
        settings = ZoneSettings(enabled=False) if disabled else None
        async with self._review.of_zone(name) as findings:
            result = await self._editor.import_zone(name, chunks, settings=settings, **options)
        return _with_findings(result, findings, name.apex)

    async def transfer(
        self, name: ZoneName, batches: AsyncIterable[Sequence[ZoneRecord]], options: ImportOptions
    ) -> ImportResult:
        async with self._review.of_zone(name) as findings:
            result = await self._editor.transfer(name, batches, **options)
        return _with_findings(result, findings, name.apex)

    async def copy(self, source: ZoneName, apex: bytes, *, keep_targets: bool) -> ImportResult:
        await self._catch_up()
        async with self._review.of_zone(ZoneName(apex)) as findings:
            result = await copy_zone(
                self._editor, source, apex, keep_targets=keep_targets, may_read=self._user.reader.may_read
            )
        await inherit_nsec3param(self._changes.proposer, self._changes.zones, apex, source.apex)
        return _with_findings(result, findings, apex)


def _with_variants(result: ZoneResult, findings: Iterable[ZoneFinding], variants: dict[str, int]) -> Outcome:
    changed = result.changed + sum(variants.values())
    return Outcome(msgspec.structs.replace(result, changed=changed), tuple(findings), variants)


def _with_findings(result: ImportResult, findings: Iterable[ZoneFinding], apex: bytes) -> ImportResult:
    return msgspec.structs.replace(result, warnings=result.warnings + with_names(findings, apex))
