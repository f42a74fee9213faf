"""Imports a zone from a zone file or a zone transfer.

Records are uploaded to the cluster in chunks ("staged") as they arrive, and a final command makes them the
zone's content. A record that breaks a rule is skipped, so that all errors can be reported together.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.nsec3 import RECOMMENDED_NSEC3PARAM
from aspen.dns.dnssec.records import ZonePart
from aspen.dns.formats.conversion import Conversion
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone_file import ZoneFileAnnotation, ZoneFileRecord
from aspen.errors import MasterFileError
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RecordChange, ZoneSettings
from aspen.state.idempotency.continuation import Continuation
from aspen.state.ports import Proposer
from aspen.state.zones.commands import Author, StagedZone, ZonePresigned, ZoneResult
from aspen.state.zones.reader import LmdbZones
from aspen.zones.aliases.importing import add_imported_aliases, imported_aliases, stage_alias_records
from aspen.zones.annotations.importing import ImportedAnnotations
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.draft.staging import Upload
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.import_intake import ImportIntake
from aspen.zones.edit.other_formats import UploadedFile, missing_apex_records
from aspen.zones.edit.serials import continue_serial
from aspen.zones.edit.unchanged_import import drop_needless_activation
from aspen.zones.signing.previous_keys import remember_previous_keys
from aspen.zones.signing.previous_nsec3 import remember_nsec3param
from aspen.zones.variants.importing import ImportScope, find_import_scope


class ImportResult(ZoneResult, frozen=True):
    warnings: tuple[ZoneFinding, ...] = ()
    scope: ImportScope | None = None
    """For a variant, whether the file described the whole view or only its differences from the zone."""


class _DroppedDnssec(NamedTuple):
    """How an imported zone was signed before."""

    dnskeys: Sequence[bytes]
    has_nsec3: bool

    async def remember(self, changes: ZoneCommitter, apex: bytes) -> None:
        await remember_previous_keys(changes.proposer, changes.zones, apex, self.dnskeys)
        if self.has_nsec3:
            await remember_nsec3param(changes.proposer, changes.zones, apex, RECOMMENDED_NSEC3PARAM)


_DROPPED_DNSSEC: Final = Continuation("dropped DNSSEC records", _DroppedDnssec)


async def resume_import(changes: ZoneCommitter, apex: bytes) -> ZoneResult | None:
    """If an earlier attempt has activated the records, finish its import and return the result."""
    earlier = await changes.resume(apex)
    if (dropped := _DROPPED_DNSSEC.load()) is not None:
        await dropped.remember(changes, apex)
    return earlier


class ZoneImport(AbstractAsyncContextManager["ZoneImport"]):
    """One import in progress.

    Use it as an async context manager and activate the records inside the block. If the block fails, the
    staged records are discarded.
    """

    def __init__(
        self,
        proposer: Proposer,
        apex: bytes,
        default_ttl_s: int,
        validator: ImportValidator,
        deleted_serial: int = 0,
    ) -> None:
        self._apex = apex
        self._deleted_serial = deleted_serial
        self._default_ttl_s = default_ttl_s
        self._validator = validator
        self._reader = ZoneFileReader(apex, default_ttl_s, validator.add_parse_error)
        self._parsed_annotations: list[ZoneFileAnnotation] = []
        self._reader.annotations = self._parsed_annotations
        self._reader.on_warning = validator.add_parse_warning
        self._pace = Pace()
        self._uploads = {part: Upload(proposer, apex, self._pace, validator=validator) for part in ZonePart}
        self.record_upload = self._uploads[ZonePart.RECORDS]
        self.aliases: list[RecordChange] = []
        """The ALIAS records of the file, which aren't staged."""
        self._reader.aliases = self.aliases
        self.annotations = ImportedAnnotations(apex, validator, self.record_upload)
        """The comments and disabled records of the file."""
        self._intake = ImportIntake(apex, validator)

    async def read(
        self, chunks: AsyncIterable[bytes], check_marker: Callable[[str], None] | None = None
    ) -> None:
        """Parse and stage a zone file. Raises `ZoneError` if it has errors, or `ProposalError`.

        `check_marker` gets the line that marks an export as private.
        """
        self._reader.on_marker = check_marker
        try:
            async for chunk in chunks:
                for start in range(0, len(chunk), limits.ZONE_FILE_BATCH_BYTES):
                    await self._stage_records(
                        self._reader.feed(chunk[start : start + limits.ZONE_FILE_BATCH_BYTES])
                    )
            await self._stage_records(self._reader.finish())
        except MasterFileError as error:  # The rest of the file can't be parsed.
            self._validator.add_parse_error(error)
        await self._finish(may_be_unsigned=False)

    async def read_any_format(
        self,
        chunks: AsyncIterable[bytes],
        check_marker: Callable[[str], None],
        zones: LmdbZones,
        name: ZoneName,
    ) -> None:
        """Like `read`, but for a file that a person has brought, which needn't be a zone file."""
        file = UploadedFile(chunks)
        file_format = await file.detect_format(name, self._validator.add_parse_warning)
        if file_format is None:
            self._reader.on_advice = self._validator.add_parse_warning
            await self.read(file.chunks(), check_marker)
            return
        conversion = Conversion(self._apex, self._default_ttl_s, self._validator.add_parse_error)
        steps = conversion.run(file_format, await file.read_beyond(limits.CONVERTED_BYTES))
        async for _ in self._pace.batches(steps, 1):
            pass
        for line, reason in conversion.warnings():
            self._validator.add_parse_warning(line, reason)
        if not name.view:
            added = await missing_apex_records(
                zones, self._apex, conversion, self._validator.add_parse_warning
            )
            await self._stage_records(ZoneFileRecord(line=0, record=record) for record in added)
        await self._stage_records(iter(conversion.records))
        self.aliases += [alias for _, alias in conversion.aliases]
        async for [annotation] in self._pace.batches(conversion.annotations, 1):
            self.annotations.add(annotation)
        await self._finish(may_be_unsigned=False)

    async def receive(
        self, batches: AsyncIterable[Sequence[ZoneRecord]], *, may_be_unsigned: bool = False
    ) -> None:
        """Stage the records of a zone transfer. Raises the same errors as `read`.

        With `may_be_unsigned`, a zone without signatures is accepted even if a presigned zone is expected.
        """
        async for records in batches:
            await self._stage_records(self._intake.with_valid_rdata(records))
        await self._finish(may_be_unsigned)

    async def _finish(self, may_be_unsigned: bool) -> None:
        """Flush the remaining records. Raises `ZoneError` if the import had errors, or `ProposalError`."""
        await self._uploads[ZonePart.RECORDS].flush()
        is_accepted_unsigned = may_be_unsigned and not self._uploads[ZonePart.SIGNATURES].is_used
        if self._validator.presigned and not is_accepted_unsigned:
            await self._uploads[ZonePart.SIGNATURES].flush()
            if not self._uploads[ZonePart.NSEC3].is_used:
                self._intake.nsec3param = b""
            elif self._intake.nsec3param:
                await self._uploads[ZonePart.NSEC3].flush()
            # NSEC3 records without an NSEC3PARAM are tolerated in a secondary zone (`may_be_unsigned`),
            # because its primary may still be building the NSEC3 chain.
            elif not may_be_unsigned:
                self._validator.add_parse_error(
                    MasterFileError(0, "the zone has NSEC3 records but no NSEC3PARAM")
                )
        self._validator.finish()

    @property
    def staged(self) -> StagedZone:
        records, signatures, nsec3 = (upload.staged for upload in self._uploads.values())
        return StagedZone(
            records,
            signatures if signatures.chunks else None,
            nsec3 if self._intake.nsec3param else None,
            self._intake.nsec3param,
            self._intake.expires_s,
        )

    async def activate(
        self,
        changes: ZoneCommitter,
        name: ZoneName,
        author: Author | None,
        settings: ZoneSettings | None,
        *,
        replace: bool,
        exact_aliases: bool = False,
    ) -> ImportResult:
        """Make the staged records the content of a zone or variant. Raises `ZoneError` or `ProposalError`.

        The caller must have passed a read barrier since the upload.
        """
        upload = self.record_upload
        zones, scope, warnings = find_import_scope(changes.zones, name, upload)
        aliases, alias_warnings = await imported_aliases(
            zones,
            name.apex,
            upload.staged.stage_id,
            self.aliases,
            self._reader.dormant.by_owner,
            exact_aliases,
        )
        warnings += alias_warnings
        warnings += self._reader.dormant.warnings()
        alias_records: list[ZoneRecord] = []
        if self.staged.signatures is None:  # A presigned zone can't take additional records.
            alias_records = await stage_alias_records(zones, name.apex, upload, aliases, keeps_addresses=True)
        self.annotations.note_deleted_aliases(aliases.before.keys() - aliases.after.keys())
        warnings += await self.annotations.stage(zones)
        unchanged_count: int | None = None

        async def build(draft: ZoneDraft) -> None:
            nonlocal unchanged_count
            add_imported_aliases(draft, aliases, upload)
            draft.derived_count = len(alias_records)
            self._add_activation(draft, settings, replace)
            draft.undelegated = await changes.delegations.undelegated(name)
            unchanged_count = await drop_needless_activation(draft)

        dropped = _DroppedDnssec(self._validator.dropped_dnskeys, self._validator.has_dropped_nsec3)
        was_signed = not name.view and (dropped.dnskeys or dropped.has_nsec3)
        if was_signed:
            _DROPPED_DNSSEC.save(dropped)
        result = await changes.commit(name, build, author)
        if unchanged_count is not None:
            await upload.abandon()
            await changes.delegations.repair([name.apex])  # An earlier import may have been interrupted.
            result = msgspec.structs.replace(result, changed=unchanged_count - len(alias_records))
        if was_signed:
            await dropped.remember(changes, name.apex)
        all_warnings = (*self._validator.warnings(), *warnings)
        return ImportResult(**msgspec.structs.asdict(result), warnings=all_warnings, scope=scope)

    def _add_activation(self, draft: ZoneDraft, settings: ZoneSettings | None, replace: bool) -> None:
        zone = self.staged
        if zone.signatures is None:
            draft.activate(self.record_upload, settings, replace=replace)
        else:
            draft.command = ZonePresigned(
                self._apex,
                zone.records,
                zone.signatures,
                expires_s=0,  # This is filled in when the signatures are verified.
                nsec3=zone.nsec3,
                nsec3param=zone.nsec3param,
                settings=settings,
                replace=replace,
            )

    async def __aexit__(self, exc_type: object, error: BaseException | None, trace: object) -> None:
        for upload in self._uploads.values():
            await upload.__aexit__(exc_type, error, trace)

    def _collect_annotations(self, accepted: Sequence[ZoneFileRecord]) -> None:
        """Take the annotations of the latest batch, except the comments of records that were skipped."""
        corrected = dict(accepted)
        for annotation in self._parsed_annotations:
            if annotation.kind != "served":
                self.annotations.add(annotation)
            elif annotation.line in corrected:
                self.annotations.add(annotation._replace(record=corrected[annotation.line]))
        self._parsed_annotations.clear()

    async def _stage_records(self, records: Iterator[ZoneFileRecord]) -> None:
        has_more = True
        while has_more:
            with self._pace:  # Parsing takes time even if it finds only comments and blank lines.
                accepted, count = self._intake.validate(islice(records, limits.ZONE_FILE_BATCH_RECORDS))
                if self._parsed_annotations:
                    self._collect_annotations(accepted)
                if self._deleted_serial:
                    accepted = [
                        ZoneFileRecord(line, continue_serial(record, self._deleted_serial))
                        for line, record in accepted
                    ]
            await self._pace.throttle()
            has_more = count == limits.ZONE_FILE_BATCH_RECORDS
            for part, entries in self._intake.split(accepted).items():
                await self._uploads[part].add(entries)
