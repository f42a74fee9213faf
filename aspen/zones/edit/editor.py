"""The operations on zones that the HTTP API, the PowerDNS API and the Python API share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Sequence
from functools import partial
from typing import Any

import structlog

from aspen.dns.text.lenient import is_network
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.record_input import (
    apex_from_text,
    apply_setting_changes,
    new_zone_records,
    validate_zone_settings,
)
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import ZoneError
from aspen.operations.zone_data import NewZone, RecordChange, ZoneSettings
from aspen.state.audit.commands import Note
from aspen.state.audit.purpose import with_purpose
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.state.ports import Consistency
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.commands import (
    Author,
    ZoneCreate,
    ZoneDelete,
    ZoneReconfigure,
    ZoneRestore,
    ZoneResult,
)
from aspen.state.zones.history import Entry, ZoneHistory
from aspen.state.zones.tables import next_serial
from aspen.zones.aliases.stage import restore_aliases
from aspen.zones.annotations.stage import annotate_new_zone
from aspen.zones.draft.attributes import ZoneAttributes
from aspen.zones.draft.draft import Build, ZoneDraft
from aspen.zones.draft.proposing import check_editable
from aspen.zones.draft.settings import require_settings
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.importing import ImportResult, ZoneImport
from aspen.zones.edit.record_changes import add_changes, with_user_count
from aspen.zones.edit.serials import FIRST_SERIAL, continue_serial, deleted_serial, raise_serial_to
from aspen.zones.privacy import check_export
from aspen.zones.variants.importing import check_variant_import

log = structlog.get_logger("aspen.dns.updates")


class ZoneEditor:
    """Creates, edits, imports and deletes zones on behalf of one author.

    Every method can raise `ZoneError` or `ProposalError`, and `InputError` for an invalid ALIAS. A method
    that takes a `ZoneName` also works on a variant.
    """

    def __init__(self, changes: ZoneCommitter, author: Author | None = None) -> None:
        """`author` is recorded in the zone history. It is None for changes that the cluster makes itself."""
        self._changes = changes
        self._proposer = changes.proposer
        self.zones = changes.zones
        self._author = author

    def on_behalf_of(self, author: Author) -> ZoneEditor:
        return ZoneEditor(self._changes, author)

    def for_purpose(self, purpose: Note) -> ZoneEditor:
        """Return an editor whose changes have a purpose in the audit log."""
        return self if self._author is None else self.on_behalf_of(with_purpose(self._author, purpose))

    async def commit(self, name: ZoneName, build: Build) -> ZoneResult:
        return await self._changes.commit(name, build, self._author)

    async def change(self, name: ZoneName, changes: Sequence[RecordChange]) -> ZoneResult:
        """Apply record changes atomically."""
        result = await self.commit(name, partial(add_changes, changes=changes))
        return with_user_count(result, changes)

    async def create(self, new: NewZone) -> ZoneResult:
        apex = apex_from_text(new.name)
        records = tuple(new_zone_records(new, apex, FIRST_SERIAL))
        settings = validate_zone_settings(new.settings)

        async def build(draft: ZoneDraft) -> None:
            await annotate_new_zone(draft, new)
            await require_settings(self._proposer, self.zones, settings)
            await draft.catch_up()
            deleted = deleted_serial(self.zones, apex)
            continued = tuple(continue_serial(record, deleted) for record in records)
            draft.command = ZoneCreate(apex, settings, continued)

        result = await self.commit(ZoneName(apex), build)
        _warn_if_open(apex, settings)
        if is_network(new.name.removesuffix(".")):
            # It is a valid domain name, although the client has probably meant a reverse zone.
            log.warning("zone_named_like_network", zone=new.name, advice="use POST /v1/reverse-zones")
        return result

    async def configure(self, apex: bytes, changes: dict[str, Any]) -> ZoneSettings:
        return await self.reconfigure(apex, lambda settings: apply_setting_changes(settings, changes))

    async def reconfigure(self, apex: bytes, change: Callable[[ZoneSettings], ZoneSettings]) -> ZoneSettings:
        """Replace a zone's settings with the result of `change`, which is called again after a conflict."""

        async def build(draft: ZoneDraft) -> None:
            old = draft.read().settings
            new = change(old)
            await require_settings(self._proposer, self.zones, new)
            draft.command = ZoneReconfigure(apex, new, expected=old)

        await self._proposer.barrier(Consistency.CONSISTENT)
        before = self.zones.existing(apex).settings
        is_resumed = has_taken_effect()  # If so, `before` already includes the change.
        await self.commit(ZoneName(apex), build)
        settings = self.zones.existing(apex).settings
        _warn_if_open(apex, settings)
        if settings != before or is_resumed:
            await ZoneAttributes(self._proposer, self.zones, apex).mark_reconfigured()
        return settings

    async def delete(self, name: ZoneName, check: Callable[[ZoneDraft], None] | None = None) -> ZoneResult:
        """Delete a zone with its variants, or one variant. `check` may refuse that, or add a precondition."""

        async def build(draft: ZoneDraft) -> None:
            draft.command = ZoneDelete(name.apex)
            if check is not None:
                check(draft)

        await self._proposer.barrier(Consistency.CONSISTENT)
        attributes = ZoneAttributes(self._proposer, self.zones, name.apex)
        result = await self.commit(name, build)
        if not name.view:
            await attributes.forget_reconfigured()
        return result

    async def restore(self, apex: bytes, deletion: Entry) -> ZoneResult:
        """Restore a deleted zone, and then its delegation in a signed parent zone."""

        async def build(draft: ZoneDraft) -> None:
            draft.command = ZoneRestore(apex, deletion.number)
            draft.restored = retained
            await restore_aliases(draft, deletion)

        with ZoneHistory(self.zones.store, apex) as history:
            retained = history.retained_copy(deletion)
        deleted = deleted_serial(self.zones, apex)
        result = await self.commit(ZoneName(apex), build)
        is_editable = retained is not None and not retained.info.primaries and not retained.info.presigned
        if is_editable and deleted not in (0, deletion.serial):  # Another zone has had the name meanwhile.
            raised = await self.commit(ZoneName(apex), partial(raise_serial_to, serial=next_serial(deleted)))
            return ZoneResult(result.status, raised.serial, result.changed)
        return result

    async def import_zone(
        self,
        name: ZoneName,
        chunks: AsyncIterable[bytes],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
        settings: ZoneSettings | None = None,
        views: Sequence[str] = (),
        check_aliases: Callable[[Sequence[RecordChange]], None] | None = None,
        annotate: Sequence[RecordChange] | None = None,
    ) -> ImportResult:
        """Import a zone file that arrives in `chunks`, creating the zone or replacing its records.

        With `presigned`, the signatures in the file are served too. If `views` are given, the zone exists
        only in those from now on.

        If `check_aliases` is given, it is called with the file's ALIAS records and may reject them. Passing
        it also makes the import strict: it fails instead of skipping an alias, and the zone keeps none of its
        existing aliases. A variant's import then also fails instead of skipping or correcting a record. Only
        an import that isn't strict reads formats other than zone files.

        `annotate` provides comments, disabled records and verbatim texts for the records in the file. If it
        is given, the zone keeps none of its existing disabled records.
        """
        exact = check_aliases is not None
        validator = ImportValidator(
            name.apex, drop_dnssec=drop_dnssec, presigned=presigned, exact=exact and bool(name.view)
        )
        settings = await self._with_views(name, settings, views)
        async with await self._start_import(name, replace, validator, settings) as zone_import:
            check_marker = self._marker_check(name, settings)
            if exact:
                await zone_import.read(chunks, check_marker)
            else:
                await zone_import.read_any_format(chunks, check_marker, self.zones, name)
            if annotate is not None:
                await asyncio.to_thread(zone_import.annotations.add_changes, annotate)
            await self._proposer.barrier(Consistency.CONSISTENT)
            if check_aliases is not None:
                check_aliases(zone_import.aliases)
            return await zone_import.activate(
                self._changes, name, self._author, settings, replace=replace, exact_aliases=exact
            )

    async def transfer(
        self,
        name: ZoneName,
        batches: AsyncIterable[Sequence[ZoneRecord]],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
        views: Sequence[str] = (),
    ) -> ImportResult:
        """Import the records of a zone transfer. The options are the same as for a zone file."""
        validator = ImportValidator(name.apex, drop_dnssec=drop_dnssec, presigned=presigned)
        settings = await self._with_views(name, None, views)
        async with await self._start_import(name, replace, validator, settings) as zone_import:
            await zone_import.receive(batches)
            await self._proposer.barrier(Consistency.CONSISTENT)
            return await zone_import.activate(self._changes, name, self._author, settings, replace=replace)

    async def _with_views(
        self, name: ZoneName, settings: ZoneSettings | None, views: Sequence[str]
    ) -> ZoneSettings | None:
        """Return the settings for an import. None stands for those that the zone has."""
        if not views:
            return settings
        await self._proposer.barrier(Consistency.CONSISTENT)
        existing = self.zones.info(name.apex)
        settings = settings or (ZoneSettings() if existing is None else existing.settings)
        return apply_setting_changes(settings, {"views": views})

    def _marker_check(self, name: ZoneName, settings: ZoneSettings | None) -> Callable[[str], None]:
        existing = self.zones.info(name.apex)
        settings = settings or (ZoneSettings() if existing is None else existing.settings)
        return partial(check_export, Audiences(self.zones).views, name, settings)

    async def _start_import(
        self, name: ZoneName, replace: bool, validator: ImportValidator, settings: ZoneSettings | None
    ) -> ZoneImport:
        await self._proposer.barrier(Consistency.CONSISTENT)
        if settings is not None:
            await require_settings(self._proposer, self.zones, settings)
        existing = self.zones.get(name.apex)
        if name.view:
            check_variant_import(
                self.zones, name, has_keys_or_settings=validator.presigned or settings is not None
            )
            validator.is_variant = True
        elif existing is not None:
            if not replace:
                raise ZoneError.Exists(f"there is a zone {name} already")
            check_editable(existing)
        settings = settings or (ZoneSettings() if existing is None else existing.settings)
        # Only its signer can change the serial of a presigned zone.
        deleted = 0 if validator.presigned else deleted_serial(self.zones, name.apex)
        return ZoneImport(self._proposer, name.apex, settings.default_ttl_s, validator, deleted)


def _warn_if_open(apex: bytes, settings: ZoneSettings) -> None:
    if stored_acl(settings.update_acl).is_open:
        log.warning("zone_accepts_unsigned_updates", zone=name_to_text(apex))
