"""Takes the records of an import in batches: validates them, and sorts them into the parts of the zone."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from aspen.base.limits import TTL_MAX_S
from aspen.dns.dnssec.records import NSEC3PARAM, RRSIG, ZonePart, expiration, zone_part
from aspen.dns.text.presentation import check_rdata
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.errors import ZoneRuleError

_MAX_TIMESTAMP_S: Final = (1 << 32) - 1
_NSEC3PARAM_FLAGS_OFFSET: Final = 1
_NO_LINE: Final = 0
_new_tuple: Final = tuple.__new__


class ImportIntake:
    """The work that an import does for each record."""

    def __init__(self, apex: bytes, validator: ImportValidator) -> None:
        self._apex = apex
        self._validator = validator
        self.nsec3param = b""
        self.expires_s = _MAX_TIMESTAMP_S
        """The earliest RRSIG expiration so far."""

    def with_valid_rdata(self, records: Iterable[ZoneRecord]) -> Iterator[ZoneFileRecord]:
        """Yield the records whose RDATA is valid for their type. For zone files, the parser checks this."""
        for record in records:
            # This is twice as fast as calling `ZoneFileRecord(line, …)`.
            entry = _new_tuple(ZoneFileRecord, (_NO_LINE, record))
            try:
                check_rdata(record.rrtype, record.rdata)
            except ZoneRuleError as error:
                self._validator.reject(entry, error.rule, error.message)
                continue
            yield entry

    def validate(self, entries: Iterable[ZoneFileRecord]) -> tuple[list[ZoneFileRecord], int]:
        """Return the records to import, with any corrections, and the number of records that were read."""
        corrected = [self._validator.correct(entry) for entry in entries]
        return [entry for entry in corrected if self._validator.accepts(entry)], len(corrected)

    def split(self, accepted: list[ZoneFileRecord]) -> dict[ZonePart, list[ZoneFileRecord]]:
        """Return the records as they must be staged, for each part of the zone."""
        records = []
        signatures = []
        nsec3 = []
        for entry in accepted:
            record = entry.record
            self._note_dnssec(record)
            if record.rrtype == RRSIG or record.ttl > TTL_MAX_S:
                # An RRSIG needs no TTL, because it is served with the TTL of the RRset that it covers.
                # For other records, a TTL that is too large is treated as zero (RFC 2181 §8).
                entry = ZoneFileRecord(entry.line, ZoneRecord(record.owner, record.rrtype, 0, record.rdata))
            part = zone_part(record, self._apex) if self._validator.presigned else ZonePart.RECORDS
            if part is ZonePart.RECORDS:
                records.append(entry)
            elif part is ZonePart.SIGNATURES:
                signatures.append(entry)
            else:
                nsec3.append(entry)
        return {ZonePart.RECORDS: records, ZonePart.SIGNATURES: signatures, ZonePart.NSEC3: nsec3}

    def _note_dnssec(self, record: ZoneRecord) -> None:
        if record.rrtype == RRSIG:
            self.expires_s = min(self.expires_s, expiration(record.rdata))
        elif record.rrtype == NSEC3PARAM and record.owner == self._apex:
            flags = record.rdata[_NSEC3PARAM_FLAGS_OFFSET]
            if flags == 0:  # Records with other flags must be ignored (RFC 5155 §4.1.2).
                self.nsec3param = record.rdata
