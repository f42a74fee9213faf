"""Parses the messages of an AXFR (RFC 5936) or an IXFR (RFC 1995) into records and diffs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.dns.answer.transfer import TransferKind, may_be_newer
from aspen.dns.wire.message import CLASS_IN, SOA, read_record_fields, section_counts, skip_questions
from aspen.dns.wire.rdata import decompress_rdata
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import soa_serial
from aspen.errors import DnsWireError

_RECORD_OVERHEAD_BYTES: Final = 250  # The memory used by a record's Python objects, excluding its data.
_new_tuple: Final = tuple.__new__


class Difference(NamedTuple):
    """The records removed and added between two serials. Both lists start with an SOA record."""

    removed: list[ZoneRecord]
    added: list[ZoneRecord]


class TransferReader:
    """Parses a transfer response. Call `feed` with each message until `is_complete` is True."""

    def __init__(self, apex: bytes, serial: int | None) -> None:
        """`serial` is the serial sent in the IXFR query, or None for AXFR."""
        self._apex = apex
        self._serial = serial
        self.form: TransferKind | None = None
        """The form of the response, or None until the first records have determined it."""
        self.soa: ZoneRecord | None = None
        """The zone's SOA after the transfer."""
        self.differences: list[Difference] = []
        """The diffs of an IXFR, oldest first."""
        self.is_complete = False
        self.records = 0
        """The number of records so far."""
        self.diff_bytes = 0
        """The memory that `differences` uses."""
        self._in_additions = False

    def feed(self, message_untrusted: bytes) -> list[ZoneRecord]:
        """Parse a message and return its zone records, without the closing SOA. Raises `DnsWireError`.

        The returned records are only meaningful if `form` turns out to be `TransferKind.AXFR`.
        """
        records: list[ZoneRecord] = []
        count_before = self.records
        for record in _answer_records(message_untrusted):
            if self.is_complete:
                if self.form is TransferKind.SOA:
                    break  # Some servers send the full zone even if the client is up to date.
                raise DnsWireError("there are records after the end of the transfer")
            self.records += 1
            if self._process_record(record):
                records.append(record)
        if self.records == count_before:
            raise DnsWireError("a message without records")
        return records

    def _process_record(self, record: ZoneRecord) -> bool:
        """Process one record. Return True if it may be part of a full zone."""
        is_soa = record.rrtype == SOA and record.owner == self._apex
        if self.soa is None:
            if not is_soa:
                raise DnsWireError("a transfer must begin with the zone's SOA")
            self.soa = record
            if self._serial is None:
                self.form = TransferKind.AXFR
            elif not may_be_newer(soa_serial(record.rdata), self._serial):
                self.form = TransferKind.SOA
                self.is_complete = True
            # For an IXFR query, the form is still open. The next record decides: an SOA starts a diff, and
            # any other record starts a full zone.
            return self.form is not TransferKind.SOA
        if self.form is None:
            self.form = TransferKind.IXFR if is_soa else TransferKind.AXFR
        if self.form is TransferKind.IXFR:
            self._process_diff_record(record, is_soa)
            return False
        if is_soa:
            if record.rdata != self.soa.rdata:
                raise DnsWireError("the transfer ends with a different SOA than it began with")
            self.is_complete = True
        return not is_soa

    def _process_diff_record(self, record: ZoneRecord, is_soa: bool) -> None:
        """Process one record of an IXFR, in which SOA records alternately start removals and additions."""
        self.diff_bytes += len(record.owner) + len(record.rdata) + _RECORD_OVERHEAD_BYTES
        if self.diff_bytes > limits.DNS_IXFR_BYTES:
            raise DnsWireError("the diffs are too large")
        if is_soa and not self._in_additions and self.differences:
            # This SOA starts the current diff's additions.
            self._in_additions = True
            old_soa = self.differences[-1].removed[0]
            if not may_be_newer(soa_serial(record.rdata), soa_serial(old_soa.rdata)):
                raise DnsWireError("a diff doesn't lead to a newer serial")
        elif is_soa:  # This SOA either starts the next diff or ends the transfer.
            current_serial = (
                soa_serial(self.differences[-1].added[0].rdata) if self.differences else self._serial
            )
            if self.differences and self.soa is not None and current_serial == soa_serial(self.soa.rdata):
                self.is_complete = True
                return
            if soa_serial(record.rdata) != current_serial:
                raise DnsWireError("a diff doesn't start at the serial where the previous one ended")
            self.differences.append(Difference([], []))
            self._in_additions = False
        if self._in_additions:
            self.differences[-1].added.append(record)
        else:
            self.differences[-1].removed.append(record)


def _answer_records(message_untrusted: bytes) -> Iterator[ZoneRecord]:
    questions, answers, _, _ = section_counts(message_untrusted)
    offset = skip_questions(message_untrusted, questions)
    for _ in range(answers):
        owner, rrtype, rrclass, ttl, rdata_start, offset = read_record_fields(message_untrusted, offset)
        if rrclass != CLASS_IN:
            raise DnsWireError("a record's class is not IN")
        if ttl > limits.TTL_MAX_S:
            ttl = 0  # RFC 2181 §8
        rdata = decompress_rdata(message_untrusted, rrtype, rdata_start, offset)
        # This is twice as fast as calling `ZoneRecord(owner, …)`.
        yield _new_tuple(ZoneRecord, (owner.lower(), rrtype, ttl, rdata))
