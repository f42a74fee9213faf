"""Zone operations for operators, shared by the HTTP API and the Python API.

`ZoneAuthor` parses records from text (see `aspen.dns.zones.record_input`), proposes the commands, and raises
`ZoneError` if they are rejected.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, TypeVar

import msgspec
import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import ALIAS, CNAME, NS, SOA
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.diff import is_same_soa
from aspen.dns.zones.import_checks import ImportRemark, ImportValidator
from aspen.dns.zones.placeholder import is_placeholder
from aspen.dns.zones.record_input import (
    Edit,
    NewZone,
    RecordChange,
    apex_from_text,
    apply_setting_changes,
    new_zone_annotations,
    new_zone_records,
    read_alias,
    read_changes,
    validate_zone_settings,
)
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import WHOLE_NAME
from aspen.dns.zones.zone import Node, ZoneReader, ZoneSettings
from aspen.dns.zones.zone_file import ZoneFileRecord, record_text
from aspen.errors import CommandTooLarge, InputError, LevelTooLow, Overloaded, ZoneError
from aspen.state.level import LEVELS, cluster_level, required_level, settings_level
from aspen.state.ports import Consistency
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.zones.aliases import variant_aliases_prefix
from aspen.state.zones.apply import ANNOTATIONS_CHANGED
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    AnnotationChanges,
    Author,
    ChangeChannel,
    ChangeKind,
    RecordUpdate,
    ZoneActivate,
    ZoneCommand,
    ZoneConfigure,
    ZoneCreate,
    ZoneDelete,
    ZoneEdit,
    ZoneReconfigure,
    ZoneRestore,
    ZoneResult,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import Content
from aspen.state.zones.history import Entry, ZoneHistory
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.update import compute_update
from aspen.state.zones.variant_table import NOT_OUR_ZONE
from aspen.zones.edit.alias_edit import AliasEdit, deletes_alias
from aspen.zones.edit.alias_placeholders import placeholder_updates, records_to_stage
from aspen.zones.edit.annotation_edit import AnnotationEdit, require_annotations
from aspen.zones.edit.attributes import ZoneAttributes
from aspen.zones.edit.delegation import local_parent
from aspen.zones.edit.full_signing import with_zonemd_removed
from aspen.zones.edit.importing import ImportResult, ImportScope, ZoneImport
from aspen.zones.edit.proposing import (
    ChangeMetadata,
    UnsignedChanges,
    check_editable,
    check_result,
    retry_on_conflict,
)
from aspen.zones.edit.staging import Stage, stage_nodes
from aspen.zones.edit.variant_plans import RESET
from aspen.zones.edit.variants import VariantEditor, changes_in_view, require_view

log = structlog.get_logger("aspen.dns.updates")

_T = TypeVar("_T")
_FIRST_SERIAL: Final = 1
PermissionCheck = Callable[[bytes, Iterable[tuple[bytes, str]]], None]
"""A permission check such as `Caller.require_record_access`. It receives a zone's apex and (name, type)
pairs, and raises an error unless the author may change all of them."""


class ZoneAuthor:
    """Creates, edits, imports and deletes zones on behalf of one author.

    Every method can raise `ZoneError` or `ProposalError`, and `InputError` for an invalid ALIAS.

    A `serial` argument makes a change conditional: if the zone has a different serial, the method raises
    `ZoneError.PrerequisiteFailed`.
    """

    def __init__(
        self,
        changes: UnsignedChanges,
        author: Author | None = None,
        check_permissions: PermissionCheck | None = None,
    ) -> None:
        """`author` is recorded in the zone history. It is None for changes that the cluster makes itself."""
        self._changes = changes
        self._proposer = changes.proposer
        self._zones = changes.zones
        self._metadata = ChangeMetadata(author)
        self._check_permissions = check_permissions

    def on_behalf_of(self, author: Author, check_permissions: PermissionCheck | None = None) -> ZoneAuthor:
        """Return a copy that acts on behalf of `author`."""
        return ZoneAuthor(self._changes, author, check_permissions)

    def in_view(self, view: str) -> ZoneAuthor:
        """Return a copy whose edits, imports and deletions apply to a view's variants, if one is named."""
        return self._with_changes(changes_in_view(self._changes, view))

    def _with_changes(self, changes: UnsignedChanges) -> ZoneAuthor:
        return ZoneAuthor(changes, self._metadata.author, self._check_permissions)

    @property
    def zones(self) -> LmdbZones:
        """The zones as this author's view sees them."""
        return self._zones

    @property
    def changes(self) -> UnsignedChanges:
        return self._changes

    @property
    def metadata(self) -> ChangeMetadata:
        return self._metadata

    def attributes(self, apex: bytes) -> ZoneAttributes:
        return ZoneAttributes(self._changes, apex)

    async def create(self, new: NewZone) -> ZoneResult:
        apex = apex_from_text(new.name)
        records = new_zone_records(new, apex, _FIRST_SERIAL)
        settings = validate_zone_settings(new.settings)
        command = ZoneCreate(apex, settings, tuple(records))
        record_texts = [record_text(record) for record in records]
        edits = new_zone_annotations(new, apex)
        if not edits:
            return await self._propose_settings(command, self._metadata, record_texts)
        _, annotations = AnnotationEdit(zone=None, aliases={}).apply(edits)
        metadata = self._metadata._replace(annotations=annotations)
        return await self._at_annotation_level(
            lambda: self._propose_settings(command, metadata, record_texts)
        )

    async def configure(self, apex: bytes, changes: dict[str, Any]) -> ZoneSettings:
        return await self.reconfigure(apex, lambda settings: apply_setting_changes(settings, changes))

    async def reconfigure(self, apex: bytes, change: Callable[[ZoneSettings], ZoneSettings]) -> ZoneSettings:
        """Replace a zone's settings with the result of `change`, which is called again after a conflict."""

        async def attempt() -> ZoneResult:
            old = self._zones.existing(apex).settings
            new = change(old)
            if cluster_level(LmdbSettings(self._zones.store)) < LEVELS[ZoneReconfigure]:
                return await self._propose_settings(ZoneConfigure(apex, new), self._metadata)
            return await self._propose_settings(ZoneReconfigure(apex, new, expected=old), self._metadata)

        await self._proposer.barrier(Consistency.CONSISTENT)
        before = self._zones.existing(apex).settings
        await retry_on_conflict(attempt)
        settings = self._zones.existing(apex).settings
        if settings != before:
            await self.attributes(apex).mark_reconfigured()
        return settings

    async def _propose_settings(
        self,
        command: ZoneCreate | ZoneConfigure | ZoneReconfigure,
        metadata: ChangeMetadata,
        record_texts: Sequence[str] = (),
    ) -> ZoneResult:
        try:
            result = await self._propose(command, metadata, record_texts)
        except LevelTooLow:
            level, feature = settings_level(command.settings)
            if level != required_level(command) or not feature:
                raise
            await self._proposer.require_level(level, f"supports {feature}")
            result = await self._propose(command, metadata, record_texts)
        if stored_acl(command.settings.update_acl).is_open:
            log.warning("zone_accepts_unsigned_updates", zone=name_to_text(command.apex))
        return result

    async def delete(self, apex: bytes, *, serial: int | None = None) -> ZoneResult:
        """Delete a zone with its variants or, in a view, only that variant."""
        if self._zones.view:
            return await self._propose(ZoneDelete(apex), self._metadata._replace(serial=serial))
        await self._proposer.barrier(Consistency.CONSISTENT)
        aliases = AliasEdit(self._zones, apex)
        # Deleting the zone deletes all of its ALIAS records too.
        aliases.after.clear()
        attributes = self.attributes(apex)
        metadata = aliases.attach_to(self._metadata._replace(serial=serial))
        in_variants = LmdbSettings(self._zones.store).under(variant_aliases_prefix(apex))
        metadata = metadata._replace(aliases=(*metadata.aliases, *map(SettingDelete, in_variants)))
        result = await self._propose(ZoneDelete(apex), metadata)
        await attributes.delete()
        return result

    async def restore(self, apex: bytes, deletion: Entry) -> ZoneResult:
        """Restore a deleted zone with its ALIAS records, and then its delegation in a signed parent zone."""
        aliases = AliasEdit(self._zones, apex)
        for record in deletion.removed:
            aliases.set(record.owner, record.rdata, record.ttl)
        with ZoneHistory(self._zones.store, apex) as history:
            retained = history.retained_copy(deletion)
        metadata = aliases.attach_to(self._metadata)
        prefix = variant_aliases_prefix(apex)
        in_variants = (
            SettingPut(name, value) for name, value, _ in deletion.aliases if name.startswith(prefix)
        )
        metadata = metadata._replace(aliases=(*metadata.aliases, *in_variants))
        result = await self._propose(ZoneRestore(apex, deletion.number), metadata)
        if retained is not None:
            edit = self._delegation_edit(apex, retained.delegation)
            if edit is not None:
                await self._changes.submit(edit)
        return result

    def _delegation_edit(self, apex: bytes, records: Sequence[ZoneRecord]) -> ZoneEdit | None:
        """Return the edit that puts the delegation back into a local parent zone, or None if unnecessary."""
        parent = local_parent(self._zones, apex)
        if not records or parent is None or NS in (parent.node(apex) or ()):
            return None
        return ZoneEdit(parent.apex, tuple(RecordUpdate(ChangeKind.ADD, *record) for record in records))

    async def change(
        self,
        apex: bytes,
        changes: Sequence[RecordChange],
        *,
        serial: int | None = None,
        revision: int | None = None,
        large: bool = False,
    ) -> ZoneResult:
        """Apply the changes atomically.

        The limit is `ZONE_BATCH_RECORDS` records, or `ZONE_DIFF_COMMAND_RECORDS` if `large` is set.

        `revision` extends the condition of `serial` to the zone's annotations, which don't raise the serial.
        """
        if not self._zones.has(apex):  # The zone may be so new that this replica doesn't have it yet.
            await self._proposer.barrier(Consistency.CONSISTENT)
        with self._zones.existing(apex) as zone:
            default_ttl_s = zone.settings.default_ttl_s
            _check_revision(zone, revision)
            has_annotations = zone.annotation_revision != 0
        max_records = limits.ZONE_DIFF_COMMAND_RECORDS if large else limits.ZONE_BATCH_RECORDS
        edits = await _compute(large, read_changes, changes, apex, default_ttl_s, max_records)
        if not self._zones.view and any(edit.is_reset for edit in edits):
            reason = f"reset applies only to a variant, such as {ZoneName(apex, 'internal')}"
            raise ZoneError.RuleBroken(reason, rule="reset")
        change_annotated = partial(self._change_annotated, apex, edits, serial, revision, large)
        if any(edit.needs_annotation for edit in edits):
            return await self._at_annotation_level(change_annotated)
        may_change_annotations = has_annotations or any(edit.as_sent or edit.comments == () for edit in edits)
        if may_change_annotations and self._maintains_annotations:
            try:
                return await change_annotated()
            except LevelTooLow:  # The records can be stored without the text in which they were sent.
                if has_annotations:
                    raise
        updates, record_texts = await _compute(large, _to_updates, edits)
        return await self.edit(apex, updates, record_texts, serial=serial, large=large)

    @property
    def _maintains_annotations(self) -> bool:
        """False for automatic changes and for routers, whose deletions leave comments in place."""
        author = self._metadata.author
        return author is not None and author.way is not ChangeChannel.DYNDNS

    async def _at_annotation_level(self, change: Callable[[], Awaitable[ZoneResult]]) -> ZoneResult:
        """Make a change that stores annotations. A new cluster may take a moment to allow that."""
        try:
            return await change()
        except LevelTooLow:
            await require_annotations(self._proposer)
            return await change()

    async def _change_annotated(
        self, apex: bytes, edits: Sequence[Edit], serial: int | None, revision: int | None, large: bool
    ) -> ZoneResult:
        """Apply edits together with their effect on annotations, which is computed from this replica."""

        async def attempt() -> ZoneResult:
            with self._zones.existing(apex) as zone:
                _check_revision(zone, revision)
                if not all(edit.changes_only_comments for edit in edits):
                    check_editable(zone)
                annotation_edit = AnnotationEdit(zone, AliasEdit(self._zones, apex).before)
                served_edits, annotations = await _compute(large, annotation_edit.apply, edits)
                current_serial = zone.serial
            updates, record_texts = await _compute(large, _to_updates, served_edits)
            if not updates and annotations is None:
                return ZoneResult(ZoneStatus.DONE, current_serial)
            if revision is not None and annotations is not None:  # The caller may have read other RRsets too.
                annotations = AnnotationChanges(annotations.records, revision)
            condition = serial
            if serial is None and any(edit.switch for edit in edits):
                condition = current_serial  # Disabling and enabling copy records that may change meanwhile.
            return await self.edit(
                apex, updates, record_texts, serial=condition, large=large, annotations=annotations
            )

        if serial is not None:  # The caller has just read the zone, and handles conflicts itself.
            return await attempt()
        await self._proposer.barrier(Consistency.CONSISTENT)
        return await retry_on_conflict(attempt)

    async def edit(
        self,
        apex: bytes,
        updates: Iterable[RecordUpdate],
        record_texts: Sequence[str] = (),
        *,
        serial: int | None = None,
        large: bool = False,
        annotations: AnnotationChanges | None = None,
    ) -> ZoneResult:
        """Apply parsed updates and `annotations` atomically. The updates may include updates of type `ALIAS`.

        `record_texts` contains the user's text of each update, for error messages. If `large` is set and the
        updates don't fit in one command, the whole zone is rewritten.
        """
        updates = tuple(updates)
        must_be_atomic = large and len(updates) > limits.ZONE_UPDATE_CHANGES
        metadata = self._metadata._replace(
            serial=serial, must_be_atomic=must_be_atomic, annotations=annotations
        )
        if not any(update.rrtype == ALIAS or deletes_alias(update) for update in updates):
            placeholders = await placeholder_updates(self._changes, apex, updates)
        else:
            # ALIAS records are stored as cluster settings, so they travel in the command's metadata instead
            # of its updates.
            await self._proposer.barrier(Consistency.CONSISTENT)
            aliases = AliasEdit(self._zones, apex)
            with self._zones.existing(apex) as zone:
                cleanup = aliases.edit(zone, updates)
                metadata = aliases.attach_to(metadata)._replace(displaced=aliases.displaced(zone, updates))
            if self._check_permissions is not None:  # Adding a CNAME deletes an ALIAS implicitly.
                deleted = aliases.before.keys() - aliases.after.keys()
                self._check_permissions(apex, ((owner, "ALIAS") for owner in deleted))
            placeholders = await placeholder_updates(self._changes, apex, updates, aliases.after)
            non_alias_indexes = [index for index, update in enumerate(updates) if update.rrtype != ALIAS]
            has_alias_update = len(non_alias_indexes) < len(updates)
            if has_alias_update and len(updates) > 1:
                metadata = metadata._replace(must_be_atomic=True)
            # Keep `record_texts` aligned with the updates. The cleanup updates have no text.
            record_texts = [""] * len(cleanup) + [
                record_texts[index] for index in non_alias_indexes if index < len(record_texts)
            ]
            updates = (*cleanup, *(updates[index] for index in non_alias_indexes))
        updates = (*placeholders.removals, *updates, *placeholders.additions)
        record_texts = [*("" for _ in placeholders.removals), *record_texts]
        command = ZoneEdit(apex, updates)
        try:
            if updates or metadata.aliases or annotations is None:
                result = check_result(await self._changes.submit(command, metadata), record_texts)
            else:
                result = check_result(await self._changes.annotate(apex, metadata))
        except CommandTooLarge as error:
            if not large or self._zones.view:  # A variant has already tried to stage its large changes.
                raise ZoneError.Limit(str(error)) from None
            result = await self._rewrite(command, metadata, record_texts)
        except LevelTooLow:  # Some members are too old to apply `ZoneEdit`.
            with self._zones.reading(apex) as zone:
                fallback = None if zone is None else to_strict_update(command, zone)
            if fallback is None or annotations is not None:
                raise
            result = await self._propose(fallback, metadata, record_texts)
        annotation_count = 0 if annotations is None else len(annotations.records)
        record_count = max(0, result.changed - placeholders.changed_count)
        changed = record_count + len(metadata.aliases) + annotation_count
        return msgspec.structs.replace(result, changed=changed)

    async def _rewrite(
        self, command: ZoneEdit, metadata: ChangeMetadata, record_texts: Sequence[str]
    ) -> ZoneResult:
        """Apply an edit that is too large for one command by importing an edited copy of the zone."""
        for _ in range(limits.ZONE_REWRITE_TRIES):
            await self._proposer.barrier(Consistency.CONSISTENT)
            with self._zones.existing(command.apex) as zone:
                check_editable(zone)
                numbers = zone.counters()
                content = zone.draft()
                if numbers.records > limits.ZONE_REWRITE_RECORDS:
                    raise ZoneError.Limit(
                        f"this change is too large to apply atomically to a zone of more than "
                        f"{limits.ZONE_REWRITE_RECORDS} records: split it into smaller changes"
                    )
                edit = with_zonemd_removed(self._zones.store, command)
                ttl = zone.settings.default_ttl_s
                update = await asyncio.to_thread(compute_update, content, numbers, ttl, edit)
                if isinstance(update, ZoneResult):  # The edit is invalid or changes no records.
                    check_result(update, record_texts)
                    if metadata.annotations is None:
                        return await self._propose(ZoneEdit(command.apex, ()), metadata)
                annotations = metadata.annotations or AnnotationChanges((), zone.annotation_revision)
                changed = _changed_nodes(zone, content, annotations.records)
                unchanged = ((owner, node) for owner, node in zone.walk_annotated() if owner not in changed)
                nodes = chain(changed.items(), unchanged)
                conditional = metadata._replace(annotations=_revision_precondition(annotations.revision))
                if metadata.serial is None:
                    conditional = conditional._replace(serial=numbers.serial)
                try:
                    result = await self._replace(command.apex, nodes, conditional)
                    return msgspec.structs.replace(result, changed=update.changed)
                except ZoneError.PrerequisiteFailed:
                    if metadata.serial is not None or metadata.annotations is not None:
                        raise  # The caller's own condition failed, so don't retry.
        raise Overloaded("the zone is changing too often to apply such a large change: try again")

    async def replace(
        self, zone: LmdbZone, nodes: Iterable[tuple[bytes, Node]], aliases: Iterable[RecordUpdate]
    ) -> ZoneResult:
        """Replace all records and annotations of a zone, provided that it hasn't changed since it was read.

        `aliases` are updates of type `ALIAS`.
        """
        apex = zone.apex
        annotations = _revision_precondition(zone.annotation_revision)
        metadata = self._metadata._replace(serial=zone.serial, annotations=annotations)
        edit = AliasEdit(self._zones, apex)
        for update in aliases:
            edit.apply(update)
        return await self._replace(apex, nodes, edit.attach_to(metadata), aliased=edit.after)

    async def _replace(
        self,
        apex: bytes,
        nodes: Iterable[tuple[bytes, Node]],
        metadata: ChangeMetadata,
        aliased: Collection[bytes] = (),
    ) -> ZoneResult:
        """`aliased` are the names with an ALIAS, which get a placeholder if `nodes` lacks their addresses."""
        async with Stage(self._proposer, apex, Pace()) as stage:
            await stage_nodes(stage, nodes)
            await self._stage_alias_records(stage, apex, aliased, keeps_addresses=False)
            return await self._propose(ZoneActivate(stage.staged.stage_id, stage.staged.chunks), metadata)

    async def _stage_alias_records(
        self, stage: Stage, apex: bytes, aliased: Collection[bytes], *, keeps_addresses: bool
    ) -> list[ZoneRecord]:
        """Stage and return the records that keep names with an ALIAS in the zone (see `records_to_stage`)."""
        stage_id = stage.staged.stage_id
        records = records_to_stage(self._zones, apex, stage_id, aliased, keeps_addresses=keeps_addresses)
        for record in records:
            await stage.add(ZoneFileRecord(line=0, record=record))
        await stage.flush()
        return records

    async def import_zone(
        self,
        apex: bytes,
        chunks: AsyncIterable[bytes],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
        settings: ZoneSettings | None = None,
        allow_aliases: bool = False,
        check_aliases: Callable[[Sequence[RecordChange]], None] | None = None,
        annotate: Sequence[RecordChange] | None = None,
    ) -> ImportResult:
        """Import a zone file that arrives in `chunks`, creating the zone or replacing its records.

        With `presigned`, the signatures in the file are served too.

        ALIAS records in the file are errors unless `allow_aliases` is set.

        If `check_aliases` is given, it is called with the file's ALIAS records and may reject them. Passing
        it also makes the import strict: it fails instead of skipping an alias, and the zone keeps none of its
        existing aliases. A variant's import then also fails instead of skipping or correcting a record.

        `annotate` provides comments, disabled records and verbatim texts for the records in the file. If it
        is given, the zone keeps none of its existing disabled records.
        """
        aliases: list[RecordChange] | None = [] if allow_aliases else None  # The parser fills this list.
        exact = check_aliases is not None
        exact_records = exact and isinstance(self._changes, VariantEditor)
        validator = ImportValidator(apex, drop_dnssec=drop_dnssec, presigned=presigned, exact=exact_records)
        async with await self._start_import(apex, replace, validator, settings) as zone_import:
            await zone_import.read(chunks, aliases)
            await self._proposer.barrier(Consistency.CONSISTENT)
            if check_aliases is not None:
                check_aliases(aliases or ())
            author, scope, remarks = self._import_scope(zone_import, apex)
            metadata, alias_remarks = await author._import_aliases(zone_import, apex, aliases or (), exact)
            remarks += alias_remarks
            if annotate is not None:
                await asyncio.to_thread(zone_import.annotations.add_changes, annotate)
            remarks += await zone_import.annotations.stage(author.zones)
            result = await zone_import.activate(self._changes, settings, replace, metadata)
        return msgspec.structs.replace(result, warnings=(*result.warnings, *remarks), scope=scope)

    def _import_scope(
        self, zone_import: ZoneImport, apex: bytes
    ) -> tuple[ZoneAuthor, ImportScope | None, list[ImportRemark]]:
        """Return an author that reads what an import replaces, the scope of the import, and warnings."""
        if not isinstance(self._changes, VariantEditor):
            return self, None, []
        staged = self._zones.staged(zone_import.record_stage.staged.stage_id, apex) or {}
        if SOA not in staged:
            return self._with_changes(self._changes.for_differences()), "differences", []
        with self._zones.existing(apex) as zone:
            soa = (zone.node(apex) or {})[SOA]
        if is_same_soa(staged[SOA], soa):
            return self, "view", []
        return (
            self,
            "view",
            [ImportRemark(0, "the file's SOA was skipped, because a variant shares its zone's")],
        )

    async def _import_aliases(
        self, zone_import: ZoneImport, apex: bytes, aliases: Sequence[RecordChange], exact: bool
    ) -> tuple[ChangeMetadata, list[ImportRemark]]:
        """Stage the records of a file's aliases. Return the metadata that stores them, and any warnings."""
        stage = zone_import.record_stage
        edit, warnings = self._imported_aliases(apex, stage.staged.stage_id, aliases, exact)
        metadata = edit.attach_to(self._metadata)
        if zone_import.staged.signatures is not None:  # A presigned zone can't take additional records.
            return metadata, warnings
        records = await self._stage_alias_records(stage, apex, edit.after, keeps_addresses=True)
        zone_import.derived_count = len(records)
        displaced = (
            record for record in records if record.owner not in edit.before and not is_placeholder(record)
        )
        return metadata._replace(displaced=tuple(displaced)), warnings

    def _imported_aliases(
        self, apex: bytes, stage_id: bytes, aliases: Sequence[RecordChange], exact: bool
    ) -> tuple[AliasEdit, list[ImportRemark]]:
        """Return the effect of an imported file on the zone's aliases, and any warnings.

        The file's aliases replace the zone's. If the file has none and `exact` is False, the zone keeps its
        aliases, except at names where the file has a CNAME. A view inherits only those that the file has.
        """
        edit = AliasEdit(self._zones, apex)
        warnings: list[ImportRemark] = []
        for owner, existing in edit.before.items():
            is_inherited = existing.view != self._zones.view
            if aliases or exact or is_inherited or CNAME in (self._zones.staged(stage_id, owner) or ()):
                del edit.after[owner]
        if edit.after:
            names = ", ".join(map(name_to_text, sorted(edit.after)))
            warnings.append(
                ImportRemark(0, f"the zone keeps its ALIAS at {names}, which the import doesn't mention")
            )
        first_targets: dict[bytes, str] = {}
        for alias in aliases:
            owner = name_from_text(alias.name).lower()
            if CNAME in (self._zones.staged(stage_id, owner) or ()):
                raise ZoneError.RuleBroken(
                    "the name has both an ALIAS and a CNAME: remove one of them",
                    rule="cname-alone",
                    record=f"{alias.name} ALIAS {alias.data[0]}",
                )
            try:
                (target,) = alias.data
                if first_targets.setdefault(owner, target).lower() != target.lower():
                    raise InputError(f"the name already has an ALIAS, so it can't follow {target} too")
                (record,) = read_alias(alias, apex).records
                edit.set(record.owner, record.rdata, UNSPECIFIED_TTL if alias.ttl is None else alias.ttl)
            except InputError as error:
                if exact:
                    raise
                warnings.append(ImportRemark(0, f"the ALIAS at {alias.name} was skipped: {error}"))
        edit.inherit_unchanged()
        return edit, warnings

    async def transfer(
        self,
        apex: bytes,
        batches: AsyncIterable[Sequence[ZoneRecord]],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
    ) -> ImportResult:
        """Import the records of a zone transfer. The options are the same as for a zone file."""
        validator = ImportValidator(apex, drop_dnssec=drop_dnssec, presigned=presigned)
        async with await self._start_import(apex, replace, validator, settings=None) as zone_import:
            await zone_import.receive(batches)
            await self._proposer.barrier(Consistency.CONSISTENT)
            _, scope, remarks = self._import_scope(zone_import, apex)
            metadata, alias_remarks = await self._import_aliases(zone_import, apex, aliases=(), exact=False)
            remarks += alias_remarks
            remarks += await zone_import.annotations.stage(self._zones)
            result = await zone_import.activate(
                self._changes, settings=None, replace=replace, metadata=metadata
            )
        return msgspec.structs.replace(result, warnings=(*result.warnings, *remarks), scope=scope)

    async def _start_import(
        self, apex: bytes, replace: bool, validator: ImportValidator, settings: ZoneSettings | None
    ) -> ZoneImport:
        await self._proposer.barrier(Consistency.CONSISTENT)
        existing = self._zones.get(apex)
        if self._zones.view:
            if validator.presigned or settings is not None:
                reason = "a variant shares the keys and settings of its zone"
                raise ZoneError.RuleBroken(reason, rule="variants")
            require_view(self._zones, apex, self._zones.view)
            zone = self._zones.existing(apex)
            if zone.primaries or zone.presigned is not None:
                check_result(NOT_OUR_ZONE)  # Always raises the `ZoneError` for this failed result.
            settings = zone.settings
            validator.is_variant = True
        elif existing is not None:
            if not replace:
                raise ZoneError.Exists(f"there is a zone {name_to_text(apex)} already")
            check_editable(existing)
            settings = settings or existing.settings
        return ZoneImport(self._proposer, apex, (settings or ZoneSettings()).default_ttl_s, validator)

    async def _propose(
        self, command: ZoneCommand, metadata: ChangeMetadata, record_texts: Sequence[str] = ()
    ) -> ZoneResult:
        try:
            return check_result(await self._changes.submit(command, metadata), record_texts)
        except CommandTooLarge as error:
            raise ZoneError.Limit(str(error)) from None


async def _compute(in_thread: bool, function: Callable[..., _T], *arguments: Any) -> _T:
    """Call a function, in a thread if its input is large enough to stall the event loop."""
    return await asyncio.to_thread(function, *arguments) if in_thread else function(*arguments)


def _check_revision(zone: LmdbZone, expected: int | None) -> None:
    if expected is not None and zone.annotation_revision != expected:
        check_result(ANNOTATIONS_CHANGED)  # Always raises the `ZoneError` for this failed result.


def _revision_precondition(revision: int) -> AnnotationChanges | None:
    """Return the precondition for a command that replaces a zone's annotations with a copy of them."""
    return AnnotationChanges((), revision) if revision else None


def _changed_nodes(zone: LmdbZone, draft: Content, annotations: Sequence[ZoneRecord]) -> dict[bytes, Node]:
    """Return the new records and annotations of the names that `draft` or `annotations` change."""
    nodes: dict[bytes, dict[int, RRset]] = {}
    for owner in dict.fromkeys((*draft.changed_owners(), *(record.owner for record in annotations))):
        stored = zone.annotated_node(owner)
        nodes[owner] = {rrtype: rrset for rrtype, rrset in stored.items() if is_annotation(rrtype)}
        nodes[owner].update(draft.get(owner))
    for owner, rrtype, ttl, rdata in annotations:
        nodes[owner][rrtype] = RRset(ttl, (rdata,) if rdata else ())
    return dict(nodes)


def _to_updates(edits: Sequence[Edit]) -> tuple[list[RecordUpdate], list[str]]:
    """Convert edits to record updates. Return the updates and the user's text of each."""
    updates: list[RecordUpdate] = []
    record_texts: list[str] = []
    for edit in edits:
        start = len(updates)
        if edit.is_reset:
            updates.append(
                RecordUpdate(ChangeKind.DELETE_RRSET, edit.owner, RESET | (edit.rrtype or WHOLE_NAME))
            )
        elif edit.removes == "name":
            updates.append(RecordUpdate(ChangeKind.DELETE_NAME, edit.owner))
        elif edit.removes == "rrset":
            updates.append(RecordUpdate(ChangeKind.DELETE_RRSET, edit.owner, edit.rrtype or 0))
        kind = ChangeKind.DELETE_RECORD if edit.removes == "records" else ChangeKind.ADD
        ttl = UNSPECIFIED_TTL if edit.ttl is None else edit.ttl
        updates += [RecordUpdate(kind, owner, rrtype, ttl, rdata) for owner, rrtype, _, rdata in edit.records]
        deletion_count = len(updates) - start - len(edit.records)
        record_texts += [edit.text] * deletion_count
        record_texts += [_describe_record(record, edit.ttl) for record in edit.records]
    return updates, record_texts


def _describe_record(record: ZoneRecord, ttl: int | None) -> str:
    """Format a record for error messages, omitting the TTL if the user didn't specify one."""
    text = record_text(record)
    return text if ttl is not None else text.replace(f" {record.ttl} IN ", " IN ", 1)


def to_strict_update(edit: ZoneEdit, zone: ZoneReader) -> ZoneUpdate | None:
    """Convert an edit to the older `ZoneUpdate` command, for a cluster at feature level 1.

    The result has the `strict` flag, which allows only a limited range of TTLs. Returns None if a TTL is
    outside that range. Missing TTLs are filled in from this replica.
    """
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
