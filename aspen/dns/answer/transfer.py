"""Makes zone transfers: AXFR (RFC 5936) and IXFR (RFC 1995).

An AXFR consists of the SOA, all other records, and the SOA again. An IXFR begins and ends with the new SOA.
Between them, each difference has the old SOA, the removed records, the next SOA, and the added records. If
the differences aren't stored any more, the secondary receives the whole zone in the form of an AXFR (RFC 1995
§4). If it has the current serial or a later one, or asks by datagram, it receives only the SOA.

Messages are made one after the other, as they are sent, so only one is in memory. They have about 16 KiB,
because compression pointers reach no further.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import Final, Protocol

from aspen.dns.answer.respond import DnsTransport
from aspen.dns.dnssec.records import RRSIG, original_ttl
from aspen.dns.wire.message import FLAG_AA, SOA, Query, Rcode, opt_record, read_records, reply_header
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, Node, ZoneReader, soa_serial
from aspen.errors import DnsWireError, invariant
from aspen.limits import DNS_TCP_MESSAGE_BYTES, DNS_TRANSFER_MESSAGE_BYTES, DNS_TRANSFER_RECORDS

_SERIAL_MASK: Final = (1 << 32) - 1
_SERIAL_HALF: Final = 1 << 31


class Difference(Protocol):
    """The difference between two serials. The SOA records are among the records."""

    @property
    def removed(self) -> Sequence[ZoneRecord]: ...
    @property
    def added(self) -> Sequence[ZoneRecord]: ...


class TransferZone(ZoneReader, Protocol):
    """A zone with its stored differences."""

    def walk_served(self) -> Iterator[tuple[bytes, Node]]:
        """As `walk`, with signatures and other DNSSEC records."""
        ...

    def differences(self, serial: int) -> Iterable[Difference] | None:
        """The differences from `serial` to the current one, the oldest first; None if they aren't stored any
        more."""
        ...


def ixfr_serial(message: bytes, query: Query) -> int:
    """The serial that the sender of an IXFR query has (RFC 1995 §3): of the SOA in its authority section.

    Raises `DnsWireError` carrying FORMERR.
    """
    serial = serial_in(message, query, in_answer=False)
    if serial is None:
        raise DnsWireError("an IXFR query without the SOA that its sender has")
    return serial


def serial_in(message: bytes, query: Query, *, in_answer: bool) -> int | None:
    """The serial of the zone's SOA in the authority section, or in the answer section, where a NOTIFY may
    have the new one (RFC 1996 §3.7). Raises `DnsWireError`."""
    answers = int.from_bytes(message[6:8], "big")  # ANCOUNT
    for index, record in enumerate(read_records(message, 2)):
        if (index < answers) is in_answer and record.rrtype == SOA and record.owner.lower() == query.name:
            if record.rdata_end - record.rdata_start < SOA_NUMBERS_BYTES:
                raise DnsWireError("an SOA that is too short")
            return soa_serial(message[record.rdata_start : record.rdata_end])
    return None


def may_be_newer(serial: int, than: int) -> bool:
    """RFC 1982 §3.2. Serials exactly half the circle apart count as newer: a transfer then settles it."""
    return 0 < (serial - than) & _SERIAL_MASK <= _SERIAL_HALF


class Form(Enum):
    """The content of an answer to a transfer query."""

    SOA = "SOA"
    """Only the SOA."""
    AXFR = "AXFR"
    """The whole zone."""
    IXFR = "IXFR"
    """The differences between serials."""


def plan_transfer(
    zone: TransferZone, serial: int | None, transport: DnsTransport
) -> tuple[Form, Iterable[ZoneRecord]]:
    """The answer to an AXFR query, or to an IXFR query whose sender has `serial`."""
    soa = soa_of(zone)
    if serial is not None:
        if transport is DnsTransport.UDP or not may_be_newer(zone.serial, serial):
            return Form.SOA, (soa,)
        steps = zone.differences(serial)
        if steps is not None:
            return Form.IXFR, _incremental(soa, steps)
    return Form.AXFR, _whole(zone, soa)


def soa_of(zone: ZoneReader) -> ZoneRecord:
    rrset = (zone.node(zone.apex) or {})[SOA]
    return ZoneRecord(zone.apex, SOA, rrset.ttl, rrset.rdatas[0])


def _whole(zone: TransferZone, soa: ZoneRecord) -> Iterator[ZoneRecord]:
    """RFC 5936 §2.2."""
    yield soa
    for owner, node in zone.walk_served():
        for rrtype, rrset in node.items():
            if rrtype != SOA:
                for rdata in rrset.rdatas:
                    ttl = original_ttl(rdata) if rrtype == RRSIG else rrset.ttl
                    yield ZoneRecord(owner, rrtype, ttl, rdata)
    yield soa


def _incremental(soa: ZoneRecord, steps: Iterable[Difference]) -> Iterator[ZoneRecord]:
    """RFC 1995 §4."""
    yield soa
    for step in steps:
        for records in (step.removed, step.added):
            yield next(record for record in records if record.rrtype == SOA)
            yield from (record for record in records if record.rrtype != SOA)
    yield soa


def transfer_steps(
    message: bytes, query: Query, records: Iterable[ZoneRecord], room: int = 0
) -> Iterator[bytes]:
    """The records in reply messages to a query; each leaves `room` octets for a signature. The question and
    OPT stand in the first message alone (RFC 5936 §2.2.1, §2.2.5). At empty ones others may have their turn.
    """
    limit = DNS_TCP_MESSAGE_BYTES - room
    question = message[HEADER_BYTES : query.question_end]
    opt = b"" if query.edns is None else opt_record(query.edns)
    soft = min(DNS_TRANSFER_MESSAGE_BYTES, limit)
    writer, count = ReplyWriter(question, soft - len(opt)), 0
    for number, record in enumerate(records, 1):
        if number % DNS_TRANSFER_RECORDS == 0:
            yield b""
        entry = Records(record.owner, record.rrtype, record.ttl, (record.rdata,))
        if not writer.add(entry):
            if count:
                yield _message(message, question, writer, count, opt)
                question = opt = b""
                writer, count = ReplyWriter(b"", soft), 0
            if not writer.add(entry):
                writer = ReplyWriter(question, limit - len(opt))  # one large record, alone
                invariant(writer.add(entry), "a record larger than a message")
        count += 1
    yield _message(message, question, writer, count, opt)


def _message(message: bytes, question: bytes, writer: ReplyWriter, count: int, opt: bytes) -> bytes:
    counts = (1 if question else 0, count, 0, 1 if opt else 0)
    return reply_header(message, Rcode.NOERROR, FLAG_AA, counts) + writer.finish() + opt
