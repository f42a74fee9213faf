"""Imports a zone from a master file or another server. Its records are staged in chunks while they arrive,
and one command makes them the zone's content.

Records that break a rule are omitted and the others staged, so that all mistakes can be reported at once.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import islice

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import NSEC3PARAM, RRSIG, Part, expiration, part_of
from aspen.dns.text.presentation import check_rdata
from aspen.dns.zones.import_checks import ImportReview, Remark
from aspen.dns.zones.record_input import RecordChange
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.dns.zones.zone_file import MasterFileReader, MasterRecord
from aspen.errors import MasterFileError, ZoneRuleError
from aspen.state.ports import Proposer
from aspen.state.zones.commands import StagedZone, ZoneActivate, ZonePresigned, ZoneResult
from aspen.zones.edit.proposing import PlainChanges, Terms, check_done
from aspen.zones.edit.staging import Stage


class ImportResult(ZoneResult, frozen=True):
    warnings: tuple[Remark, ...] = ()


class ZoneImport(AbstractAsyncContextManager["ZoneImport"]):
    """Use it as an async context manager, which ends after the records were put to use."""

    def __init__(self, proposer: Proposer, apex: bytes, default_ttl_s: int, review: ImportReview) -> None:
        self._apex = apex
        self._review = review
        self._reader = MasterFileReader(apex, default_ttl_s, review.mistake)
        self._pace = Pace()
        self._stages = {part: Stage(proposer, apex, self._pace, review=review) for part in Part}
        self._nsec3param = b""
        self._expires_s = (1 << 32) - 1

    async def read(self, pieces: AsyncIterable[bytes], aliases: list[RecordChange] | None = None) -> None:
        """Stage the whole file, except ALIAS records, which `aliases` receives. Raises `ZoneError` if it has
        mistakes, or `ProposalError`."""
        self._reader.aliases = aliases
        try:
            async for piece in pieces:
                for start in range(0, len(piece), limits.MASTER_PIECE_BYTES):
                    await self._take(self._reader.feed(piece[start : start + limits.MASTER_PIECE_BYTES]))
            await self._take(self._reader.finish())
        except MasterFileError as error:  # the rest can't be read
            self._review.mistake(error)
        await self._end(may_be_unsigned=False)

    async def receive(
        self, batches: AsyncIterable[Sequence[ZoneRecord]], *, may_be_unsigned: bool = False
    ) -> None:
        """As `read`, for the records that another server has sent."""
        async for records in batches:
            await self._take(filter(self._fits, (MasterRecord(0, record) for record in records)))
        await self._end(may_be_unsigned)

    async def _end(self, may_be_unsigned: bool) -> None:
        """Stage the rest. Raises `ZoneError` if there were mistakes, or `ProposalError`."""
        await self._stages[Part.RECORDS].flush()
        if self._review.presigned and (not may_be_unsigned or self._stages[Part.SIGNATURES].is_used):
            await self._stages[Part.SIGNATURES].flush()
            if not self._stages[Part.NSEC3].is_used:
                self._nsec3param = b""
            elif self._nsec3param:
                await self._stages[Part.NSEC3].flush()
            elif not may_be_unsigned:  # else its primary still makes the chain
                self._review.mistake(MasterFileError(0, "there are NSEC3 records, and no NSEC3PARAM"))
        self._review.end()

    @property
    def staged(self) -> StagedZone:
        records, signatures, nsec3 = (stage.staged for stage in self._stages.values())
        return StagedZone(
            records,
            signatures if signatures.chunks else None,
            nsec3 if self._nsec3param else None,
            self._nsec3param,
            self._expires_s,
        )

    async def activate(
        self, changes: PlainChanges, settings: ZoneSettings | None, replace: bool, terms: Terms
    ) -> ImportResult:
        """Make the staged records the content of the zone. Raises `ZoneError` or `ProposalError`."""
        zone = self.staged
        command: ZoneActivate | ZonePresigned
        if zone.signatures is None:
            command = ZoneActivate(zone.records.stage_id, zone.records.chunks, settings, replace)
        else:
            command = ZonePresigned(
                self._apex, zone.records, zone.signatures, 0, zone.nsec3, zone.nsec3param, settings, replace
            )
        result = check_done(await changes.make(command, terms))
        return ImportResult(**msgspec.structs.asdict(result), warnings=self._review.warnings())

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        for stage in self._stages.values():
            await stage.__aexit__(kind, error, trace)

    def _fits(self, each: MasterRecord) -> bool:
        """Whether the data fits its type, which reading from text checks, too."""
        try:
            check_rdata(each.record.rrtype, each.record.rdata)
        except ZoneRuleError as error:
            self._review.refuse(each, error.rule, error.reason)
            return False
        return True

    async def _take(self, records: Iterator[MasterRecord]) -> None:
        more = True
        while more:
            with self._pace:  # comments and blank lines take their time, too
                batch = list(map(self._review.meant, islice(records, limits.MASTER_PIECE_RECORDS)))
                taken = [record for record in batch if self._review.takes(record)]
            await self._pace.rest()
            more = len(batch) == limits.MASTER_PIECE_RECORDS
            for each in taken:
                record = each.record
                part = part_of(record, self._apex) if self._review.presigned else Part.RECORDS
                if record.rrtype == RRSIG:
                    self._expires_s = min(self._expires_s, expiration(record.rdata))
                if record.rrtype == RRSIG or record.ttl > limits.TTL_MAX_S:
                    # A signature has the TTL of what it signs. For others see RFC 2181 §8.
                    each = each._replace(record=record._replace(ttl=0))
                if record.rrtype == NSEC3PARAM and record.owner == self._apex and not record.rdata[1]:
                    self._nsec3param = record.rdata
                await self._stages[part].add(each)
