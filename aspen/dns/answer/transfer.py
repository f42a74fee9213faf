"""Builds the replies to zone transfer requests: AXFR (RFC 5936) and IXFR (RFC 1995).

An AXFR consists of the SOA, all other records, and the SOA again. An IXFR starts and ends with the new SOA.
In between, each diff consists of the old SOA, the removed records, the next SOA and the added records.

If the required diffs are no longer stored, an IXFR request gets the whole zone in AXFR format (RFC 1995 §4).
If the secondary is already up to date, or sent its request over UDP, it gets only the SOA.

Messages are built lazily as they are sent, so only one is in memory at a time. Each is about 16 KiB, which is
as far as compression pointers can reach.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import Final, Protocol

from aspen.base.limits import DNS_TCP_MESSAGE_BYTES
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.dnssec.records import RRSIG, original_ttl
from aspen.dns.wire.message import (
    ANCOUNT_OFFSET,
    FLAG_AA,
    NSCOUNT_OFFSET,
    SOA,
    Query,
    Rcode,
    opt_record,
    read_records,
    reply_header,
)
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.writer import ReplyWriter
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, Node, ZoneReader, soa_serial
from aspen.errors import DnsWireError, invariant

# A transfer yields to the event loop after encoding this many records.
DNS_TRANSFER_RECORDS: Final = 50
# The target size of a transfer message. Compression pointers can't reach beyond this offset.
DNS_TRANSFER_MESSAGE_BYTES: Final = 16_384

_SERIAL_MASK: Final = (1 << 32) - 1
_SERIAL_HALF: Final = 1 << 31

RecordFields = tuple[bytes, int, int, bytes]
"""The fields of a `ZoneRecord`. A plain tuple is much cheaper to create."""


class IxfrDiff(Protocol):
    """The diff between two versions of a zone. Both lists include the respective SOA record."""

    @property
    def removed(self) -> Sequence[ZoneRecord]: ...
    @property
    def added(self) -> Sequence[ZoneRecord]: ...


class TransferZone(ZoneReader, Protocol):
    """A zone with its stored diffs."""

    def walk_served(self) -> Iterator[tuple[bytes, Node]]:
        """Like `walk`, but include signatures and other DNSSEC records."""
        ...

    def differences(self, serial: int) -> Iterable[IxfrDiff] | None:
        """Return the diffs since `serial`, oldest first, or None if they are no longer stored."""
        ...


def ixfr_serial(message: bytes, query: Query) -> int:
    """Return the secondary's serial, from the SOA in the authority section of an IXFR query (RFC 1995 §3).

    Raises `DnsWireError` with the response code FORMERR.
    """
    serial = find_soa_serial(message, query, in_answer=False)
    if serial is None:
        raise DnsWireError("an IXFR query must include the client's current SOA")
    return serial


def find_soa_serial(message: bytes, query: Query, *, in_answer: bool) -> int | None:
    """Return the serial of the zone's SOA in a message, or None if there is no such record.

    Search the answer section if `in_answer` is set, and the authority section otherwise. A NOTIFY may carry
    the new SOA in its answer section (RFC 1996 §3.7). Raises `DnsWireError`.
    """
    answer_count = int.from_bytes(message[ANCOUNT_OFFSET:NSCOUNT_OFFSET], "big")
    # The first two sections of records are the answer and the authority section.
    for index, record in enumerate(read_records(message, sections=2)):
        is_answer_record = index < answer_count
        is_in_section = is_answer_record if in_answer else not is_answer_record
        if is_in_section and record.rrtype == SOA and record.owner.lower() == query.name:
            if record.rdata_end - record.rdata_start < SOA_NUMBERS_BYTES:
                raise DnsWireError("the SOA record is too short")
            return soa_serial(message[record.rdata_start : record.rdata_end])
    return None


def may_be_newer(serial: int, other: int) -> bool:
    """Return True if `serial` is greater than `other` in serial number arithmetic (RFC 1982 §3.2).

    The RFC leaves the result undefined for serials exactly 2**31 apart. We return True, which causes a
    transfer.
    """
    distance = (serial - other) & _SERIAL_MASK
    return 0 < distance <= _SERIAL_HALF


class TransferKind(Enum):
    """The kind of reply to a transfer request."""

    SOA = "SOA"
    """Only the SOA."""
    AXFR = "AXFR"
    """The whole zone."""
    IXFR = "IXFR"
    """The diffs since the secondary's serial."""


def plan_transfer(
    zone: TransferZone, serial: int | None, transport: DnsTransport
) -> tuple[TransferKind, Iterable[RecordFields]]:
    """Return the kind and the records of a transfer. `serial` is the secondary's serial, or None for AXFR."""
    soa = get_soa_record(zone)
    if serial is not None:
        if transport is DnsTransport.UDP or not may_be_newer(zone.serial, serial):
            return TransferKind.SOA, (soa,)
        diffs = zone.differences(serial)
        if diffs is not None:
            return TransferKind.IXFR, _ixfr_records(soa, diffs)
    return TransferKind.AXFR, _axfr_records(zone, soa)


def get_soa_record(zone: ZoneReader) -> ZoneRecord:
    rrset = (zone.node(zone.apex) or {})[SOA]
    return ZoneRecord(zone.apex, SOA, rrset.ttl, rrset.rdatas[0])


def _axfr_records(zone: TransferZone, soa: ZoneRecord) -> Iterator[RecordFields]:
    """Yield the records of a full transfer (RFC 5936 §2.2)."""
    yield soa
    for owner, node in zone.walk_served():
        for rrtype in node:
            if rrtype != SOA:
                rrset = node[rrtype]
                for rdata in rrset.rdatas:
                    ttl = original_ttl(rdata) if rrtype == RRSIG else rrset.ttl
                    yield owner, rrtype, ttl, rdata
    yield soa


def _ixfr_records(soa: ZoneRecord, diffs: Iterable[IxfrDiff]) -> Iterator[ZoneRecord]:
    """Yield the records of an incremental transfer (RFC 1995 §4)."""
    yield soa
    for diff in diffs:
        for records in (diff.removed, diff.added):
            yield next(record for record in records if record.rrtype == SOA)
            yield from (record for record in records if record.rrtype != SOA)
    yield soa


def transfer_messages(
    message: bytes, query: Query, records: Iterable[RecordFields], tsig_bytes: int = 0, options: bytes = b""
) -> Iterator[bytes]:
    """Pack records into reply messages, reserving `tsig_bytes` in each for a TSIG record.

    Only the first message has the question, and the OPT record with `options` (RFC 5936 §2.2.1, §2.2.5).

    The generator also yields `b""` at regular intervals. That is not a message, but lets the caller yield to
    the event loop.
    """
    limit = DNS_TCP_MESSAGE_BYTES - tsig_bytes
    question = message[HEADER_BYTES : query.question_end]
    opt = b"" if query.edns is None else opt_record(query.edns, options=options)
    preferred_limit = min(DNS_TRANSFER_MESSAGE_BYTES, limit)
    writer = ReplyWriter(question, preferred_limit - len(opt))
    count = 0
    for number, (owner, rrtype, ttl, rdata) in enumerate(records, 1):
        if number % DNS_TRANSFER_RECORDS == 0:
            yield b""
        if not writer.add_record(owner, rrtype, ttl, rdata):
            if count > 0:  # The message is full, so start the next one.
                yield _finish_message(message, question, writer, count, opt)
                question = b""
                opt = b""
                writer = ReplyWriter(b"", preferred_limit)
                count = 0
            if not writer.add_record(owner, rrtype, ttl, rdata):
                # The record exceeds the preferred message size by itself, so use the hard limit.
                writer = ReplyWriter(question, limit - len(opt))
                invariant(
                    writer.add_record(owner, rrtype, ttl, rdata), "a single record must fit in a message"
                )
        count += 1
    yield _finish_message(message, question, writer, count, opt)


def _finish_message(message: bytes, question: bytes, writer: ReplyWriter, count: int, opt: bytes) -> bytes:
    counts = (1 if question else 0, count, 0, 1 if opt else 0)
    return reply_header(message, Rcode.NOERROR, FLAG_AA, counts) + writer.finish() + opt
