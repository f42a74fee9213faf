"""Reads and checks DNS messages, and makes queries and parts of replies (RFC 1035 §4.1, RFC 6891 §6).

`validate_message` checks a complete message, such as that in a packet: after it, all names, lengths and known
RDATA are valid, and other code needn't check them again.

`parse_query` reads a query into one flat tuple. It refuses malformed messages, but doesn't judge types,
options and flags, which is the pipeline's task.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.dns.wire.name import HEADER_BYTES, read_name, skip_name
from aspen.dns.wire.rdata import read_rdata
from aspen.errors import DnsWireError
from aspen.limits import DNS_QUERY_BYTES, DNS_UDP_EDNS_BYTES

ID_BYTES: Final = 2
FLAG_QR: Final = 0x80  # in octet 2
FLAG_AA: Final = 0x04
FLAG_TC: Final = 0x02
FLAG_RD: Final = 0x01
OPCODE_MASK: Final = 0x78

CLASS_IN: Final = 1
CLASS_CHAOS: Final = 3
CLASS_NONE: Final = 254
CLASS_ANY: Final = 255
ALIAS: Final = 1 << 16  # in changes of zones and their history; no message can have this type

A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
MX: Final = 15
TXT: Final = 16
AAAA: Final = 28
SRV: Final = 33
DNAME: Final = 39
OPT: Final = 41
DS: Final = 43
NXNAME: Final = 128  # only in the NSEC record of a name that doesn't exist (RFC 9824 §3.1)
SVCB: Final = 64
HTTPS: Final = 65
TSIG: Final = 250
IXFR: Final = 251
AXFR: Final = 252
ANY: Final = 255
META_QTYPES: Final = frozenset({OPT, 249, TSIG, 253, 254})
"""OPT, TKEY, TSIG, MAILB, MAILA: types that are neither data nor supported queries."""

DNSSEC_OK: Final = 0x8000  # RFC 3225
COMPACT_OK: Final = 0x4000  # RFC 9824 §5.1

NSID_OPTION: Final = 3  # RFC 5001
EDE_OPTION: Final = 15  # RFC 8914
EDE_OTHER: Final = 0
EDE_STALE_ANSWER: Final = 3
EDE_SIGNATURE_EXPIRED: Final = 7
EDE_NOT_READY: Final = 14
EDE_PROHIBITED: Final = 18
EDE_STALE_NXDOMAIN: Final = 19
EDE_NOT_AUTHORITATIVE: Final = 20
EDE_NO_REACHABLE_AUTHORITY: Final = 22
EDE_INVALID_DATA: Final = 24
EDE_INVALID_QUERY_TYPE: Final = 30


class Rcode(IntEnum):
    """Response codes. Those above 15 need EDNS."""

    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    YXDOMAIN = 6
    YXRRSET = 7
    NXRRSET = 8
    NOTAUTH = 9
    NOTZONE = 10
    BADVERS = 16
    BADCOOKIE = 23


_COUNTS: Final = struct.Struct(">HHHH")
_RR_FIXED: Final = struct.Struct(">HHIH")  # type, class, TTL, RDLENGTH
_RR_FIXED_BYTES: Final = 10
_QUESTION: Final = struct.Struct(">HH")
_QUESTION_BYTES: Final = 4
_HEADER: Final = struct.Struct(">HBBHHHH")
_OPT_RECORD: Final = struct.Struct(">BHHBBHH")
_OPTION: Final = struct.Struct(">HH")
OPT_FIXED_BYTES: Final = _OPT_RECORD.size
"""An OPT record before its options: the root's name, type, payload size, version and flags, length."""


class RecordView(NamedTuple):
    """A resource record and its place in the message. `owner` is uncompressed and keeps its case."""

    owner: bytes
    rrtype: int
    rrclass: int
    ttl: int
    rdata_start: int
    rdata_end: int


def is_data_type(rrtype: int) -> bool:
    """Whether a type is data, not a question's or a message's own (RFC 6895 §3.1). `apply` depends on it."""
    return 0 < rrtype < 65_536 and not 128 <= rrtype < 256 and rrtype != OPT


def section_counts(message_untrusted: bytes) -> tuple[int, int, int, int]:
    """QDCOUNT, ANCOUNT, NSCOUNT, ARCOUNT. Raises `DnsWireError`."""
    if len(message_untrusted) < HEADER_BYTES:
        raise DnsWireError("shorter than a message header")
    questions, answers, authority, additional = _COUNTS.unpack_from(message_untrusted, 4)
    return questions, answers, authority, additional


def skip_questions(message_untrusted: bytes, count: int) -> int:
    """The offset after `count` questions. Raises `DnsWireError`."""
    offset = HEADER_BYTES
    for _ in range(count):
        offset = read_name(message_untrusted, offset)[1] + _QUESTION.size
        if offset > len(message_untrusted):
            raise DnsWireError("a question runs past the end of the message")
    return offset


def read_record(message_untrusted: bytes, offset: int) -> RecordView:
    """The resource record at `offset`, without reading its RDATA. The next one is at `rdata_end`.

    Raises `DnsWireError`.
    """
    owner, offset = read_name(message_untrusted, offset)
    try:
        rrtype, rrclass, ttl, length = _RR_FIXED.unpack_from(message_untrusted, offset)
    except struct.error:
        raise DnsWireError("a record runs past the end of the message") from None
    start = offset + _RR_FIXED.size
    if start + length > len(message_untrusted):
        raise DnsWireError("RDATA runs past the end of the message")
    return RecordView(owner, rrtype, rrclass, ttl, start, start + length)


def read_records(message_untrusted: bytes, sections: int = 1) -> Iterator[RecordView]:
    """The records of the first sections after the question. Raises `DnsWireError`."""
    questions, *counts = section_counts(message_untrusted)
    offset = skip_questions(message_untrusted, questions)
    for _ in range(sum(counts[:sections])):
        record = read_record(message_untrusted, offset)
        offset = record.rdata_end
        yield record


def rdata_of(message_untrusted: bytes, record: RecordView) -> bytes:
    """A record's RDATA with its names uncompressed. Raises `DnsWireError`."""
    fields = read_rdata(message_untrusted, record.rrtype, record.rdata_start, record.rdata_end)
    return b"".join([octets for _, octets in fields])


def has_options(query_untrusted: bytes) -> bool:
    """Whether a query seems to have EDNS options: an OPT record without ends with their length. One in 65,536
    that have some looks as if it had none."""
    query = query_untrusted
    return len(query) > HEADER_BYTES and query[11] != 0 and (query[-1] != 0 or query[-2] != 0)


def find_opt(message_untrusted: bytes) -> tuple[int, int, bool]:
    """Where the OPT record of a message begins and ends (zeros if it has none, or can't be read), and whether
    the message is signed (RFC 8945): then no octet of it may be changed."""
    message = message_untrusted
    if len(message) < HEADER_BYTES or not (message[10] or message[11]):
        return 0, 0, False
    # Without `struct`, which takes longer once this is compiled.
    records = (message[6] + message[8] + message[10] << 8) + message[7] + message[9] + message[11]
    offset, found, end, is_signed = HEADER_BYTES, 0, 0, False
    try:
        for _ in range(message[4] << 8 | message[5]):
            offset = skip_name(message, offset) + _QUESTION_BYTES
        for _ in range(records):
            start = offset
            offset = skip_name(message, offset) + _RR_FIXED_BYTES
            rrtype = message[offset - 10] << 8 | message[offset - 9]
            offset += message[offset - 2] << 8 | message[offset - 1]
            if rrtype == OPT and not found and not message[start]:
                found, end = start, offset
            elif rrtype == TSIG:
                is_signed = True
    except IndexError:
        return 0, 0, False
    return (found, end, is_signed) if offset == len(message) else (0, 0, False)


def validate_message(message_untrusted: bytes) -> set[int]:
    """Check a whole message: header, all four sections, all names, RDATA, nothing after the end.

    Returns the types of its records. Raises `DnsWireError`.
    """
    questions, *others = section_counts(message_untrusted)
    offset = skip_questions(message_untrusted, questions)
    types: set[int] = set()
    for _ in range(sum(others)):
        record = read_record(message_untrusted, offset)
        read_rdata(message_untrusted, record.rrtype, record.rdata_start, record.rdata_end)
        types.add(record.rrtype)
        offset = record.rdata_end
    if offset != len(message_untrusted):
        raise DnsWireError("bytes after the end of the message")
    return types


def read_options(rdata: bytes) -> Iterator[tuple[int, bytes]]:
    """The codes and data of an OPT record's options (RFC 6891 §6.1.2)."""
    offset = 0
    while offset + _OPTION.size <= len(rdata):
        code, length = _OPTION.unpack_from(rdata, offset)
        offset += _OPTION.size + length
        yield code, rdata[offset - length : offset]


class Edns(NamedTuple):
    """A query's OPT record (RFC 6891 §6.1.3)."""

    udp_bytes: int
    version: int
    dnssec_ok: bool
    options: bytes = b""
    """The RDATA. Only its form was checked."""
    compact_ok: bool = False
    """Whether NXDOMAIN may come with a compact denial."""

    def option(self, code: int) -> bytes | None:
        """The data of the first option with this code."""
        return next((data for found, data in read_options(self.options) if found == code), None)


class Query(NamedTuple):
    name: bytes
    """QNAME, folded."""
    qtype: int
    qclass: int
    question_end: int
    """The question in the client's case is `query[HEADER_BYTES:question_end]`."""
    edns: Edns | None


def parse_query(query_untrusted: bytes) -> Query:
    """Read a message as a query with one question. Raises `DnsWireError` carrying FORMERR.

    Answer and authority sections are walked and ignored (IXFR has one, RFC 1995 §3); so are
    additional records other than the one OPT allowed.
    """
    query = query_untrusted
    if not HEADER_BYTES <= len(query) <= DNS_QUERY_BYTES:
        raise DnsWireError("not the size of a query")
    questions, answers, authority, additional = _COUNTS.unpack_from(query, 4)
    if questions != 1:
        raise DnsWireError("a query has one question")
    name, offset = read_name(query, HEADER_BYTES)
    end = offset + _QUESTION.size
    if end > len(query):
        raise DnsWireError("the question runs past the end of the message")
    qtype, qclass = _QUESTION.unpack_from(query, offset)
    edns = _read_edns(query, end, answers + authority, additional)
    return Query(name.lower(), qtype, qclass, end, edns)


def _read_edns(query: bytes, offset: int, plain: int, additional: int) -> Edns | None:
    """Walk the records from `offset` to the message's end: `plain` of them, and then the additional ones,
    among which one OPT may be."""
    edns = None
    for index in range(plain + additional):
        record = read_record(query, offset)
        offset = record.rdata_end
        if record.rrtype == OPT:
            if index < plain or edns is not None or len(record.owner) != 1:
                raise DnsWireError("one OPT record, owned by the root, in the additional section")
            read_rdata(query, OPT, record.rdata_start, offset)
            version = record.ttl >> 16 & 0xFF
            options = query[record.rdata_start : offset]
            ttl = record.ttl
            edns = Edns(record.rrclass, version, bool(ttl & DNSSEC_OK), options, bool(ttl & COMPACT_OK))
    if offset != len(query):
        raise DnsWireError("bytes after the end of the message")
    return edns


def build_query(message_id: int, name: bytes, qtype: int, flags: int = 0) -> bytes:
    """A query with EDNS for a wire name. `flags` are those of octet 2."""
    opt = _OPT_RECORD.pack(0, OPT, DNS_UDP_EDNS_BYTES, 0, 0, 0, 0)
    return _HEADER.pack(message_id, flags, 0, 1, 0, 0, 1) + name + _QUESTION.pack(qtype, CLASS_IN) + opt


def is_reply(reply_untrusted: bytes, query: bytes) -> bool:
    """Whether a message is a response with the id and the opcode of a query."""
    if len(reply_untrusted) < HEADER_BYTES or reply_untrusted[:ID_BYTES] != query[:ID_BYTES]:
        return False
    return reply_untrusted[2] & (FLAG_QR | OPCODE_MASK) == FLAG_QR | query[2] & OPCODE_MASK


def reply_header(
    query: bytes, rcode: int, flags: int = 0, counts: tuple[int, int, int, int] = (0, 0, 0, 0)
) -> bytes:
    """A reply's header: id, opcode and RD are copied from the query (RFC 1035 §4.1.1)."""
    first = FLAG_QR | query[2] & (OPCODE_MASK | FLAG_RD) | flags
    return _HEADER.pack(query[0] << 8 | query[1], first, rcode & 0x0F, *counts)


def opt_record(edns: Edns, rcode: int = 0, options: bytes = b"", flags: int = 0) -> bytes:
    """The OPT record of a reply: this server's size, version 0, `flags`, and the query's DO (RFC 6891 §6.1.3,
    RFC 3225 §3)."""
    if edns.dnssec_ok:
        flags |= DNSSEC_OK
    return _OPT_RECORD.pack(0, OPT, DNS_UDP_EDNS_BYTES, rcode >> 4, 0, flags, len(options)) + options


def bare_reply(
    message: bytes, question_end: int, edns: Edns | None, rcode: int, options: bytes = b"", flags: int = 0
) -> bytes:
    """The question (or zone section) echoed with a response code and, under EDNS, an OPT record."""
    opt = b"" if edns is None else opt_record(edns, rcode, options)
    header = reply_header(message, rcode, flags, (1, 0, 0, 1 if opt else 0))
    return header + message[HEADER_BYTES:question_end] + opt


def option(code: int, data: bytes) -> bytes:
    """An EDNS option (RFC 6891 §6.1.2)."""
    return _OPTION.pack(code, len(data)) + data


def extended_error(info_code: int, text: str = "") -> bytes:
    """An Extended DNS Error option (RFC 8914 §2)."""
    return option(EDE_OPTION, info_code.to_bytes(2, "big") + text.encode())


def add_option(reply: bytes, option: bytes) -> bytes:
    """Add an EDNS option to a reply of this server. The reply isn't changed if it has no OPT record, or if
    that isn't its last record: a signature must be the last one, and covers all others."""
    opt, end, _ = find_opt(reply)
    if not opt or end != len(reply):
        return reply
    options = opt + OPT_FIXED_BYTES
    size = end - options + len(option)
    return reply[: options - 2] + size.to_bytes(2, "big") + reply[options:] + option
