"""Parsing and validation of DNS messages, and building blocks for queries and replies.

See RFC 1035 §4.1 for the message format and RFC 6891 §6 for EDNS.

`validate_message` checks a complete message, such as the one in a pkarr packet. Once a message has passed,
all its names, lengths and RDATA of known types are well-formed, and other code needn't check them again.

`parse_query` parses a query once, for all later steps. It rejects malformed messages, but leaves it to the
answer pipeline to decide which types, options and flags are supported.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.base.limits import DNS_QUERY_BYTES, DNS_UDP_EDNS_BYTES
from aspen.base.native import i64, mypyc_attr
from aspen.dns.wire.name import HEADER_BYTES, OCTETS, read_name, skip_name
from aspen.dns.wire.rdata import decompress_rdata, read_rdata
from aspen.errors import DnsWireError

# Offsets in the message header. All four counts are 16-bit big-endian integers.
ID_BYTES: Final = 2
FLAGS_OFFSET: Final = 2
RCODE_OFFSET: Final = 3
QDCOUNT_OFFSET: Final = 4
ANCOUNT_OFFSET: Final = 6
NSCOUNT_OFFSET: Final = 8
ARCOUNT_OFFSET: Final = 10
ARCOUNT_LOW_OFFSET: Final = 11

# The header holds the low four bits of the response code. The OPT record holds the rest.
RCODE_BITS: Final = 4
RCODE_MASK: Final = 0x0F

# The size of QTYPE and QCLASS, which follow the name in a question.
QUESTION_FIXED_BYTES: Final = 4
RDLENGTH_BYTES: Final = 2

# The layout of an OPT record (RFC 6891 §6.1.2, §6.1.3). DO is the highest bit of its first flags byte.
OPT_PAYLOAD_SIZE_OFFSET: Final = 3
OPT_RCODE_OFFSET: Final = 5
OPT_VERSION_OFFSET: Final = 6
OPT_FLAGS_OFFSET: Final = 7
OPT_DO_BIT: Final = 0x80
OPT_FIXED_BYTES: Final = 11  # The size of the record without options.

# Bits of the byte at FLAGS_OFFSET.
FLAG_QR: Final = 0x80
FLAG_AA: Final = 0x04
FLAG_TC: Final = 0x02
FLAG_RD: Final = 0x01
OPCODE_MASK: Final = 0x78
# Bits of the byte at RCODE_OFFSET.
FLAG_RA: Final = 0x80
FLAG_CD: Final = 0x10

CLASS_IN: Final = 1
CLASS_CHAOS: Final = 3
CLASS_NONE: Final = 254
CLASS_ANY: Final = 255
# A pseudo-type used only in zone changes and history. It exceeds 16 bits, so it can't clash with a real type.
ALIAS: Final = 1 << 16

A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
PTR: Final = 12
MX: Final = 15
TXT: Final = 16
AAAA: Final = 28
SRV: Final = 33
DNAME: Final = 39
OPT: Final = 41
DS: Final = 43
NXNAME: Final = 128  # Marks a nonexistent name in an NSEC type bitmap (RFC 9824 §3.1).
SVCB: Final = 64
HTTPS: Final = 65
TSIG: Final = 250
IXFR: Final = 251
AXFR: Final = 252
ANY: Final = 255
META_QTYPES: Final = frozenset({OPT, 249, TSIG, 253, 254})
"""Meta types that are neither data nor supported in queries: OPT, TKEY, TSIG, MAILB and MAILA."""

DNSSEC_OK: Final = 0x8000  # RFC 3225
COMPACT_OK: Final = 0x4000  # RFC 9824 §5.1

NSID_OPTION: Final = 3  # RFC 5001
EXPIRE_OPTION: Final = 9  # RFC 7314
EXPIRE_OPTION_BYTES: Final = 4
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
    """Response codes. Values above 15 require EDNS."""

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
_TO_LOWER_CASE: Final = bytes(range(256)).lower()  # In compiled code, `translate` is faster than `lower`.
_ONLY_QUESTION: Final = _COUNTS.pack(1, 0, 0, 0)
_QUESTION_AND_OPT: Final = _COUNTS.pack(1, 0, 0, 1)
_RR_FIXED_BYTES: Final = 10  # Type, class, TTL, RDLENGTH.
_CLASS_OFFSET: Final = 2
_TTL_OFFSET: Final = 4
_RDLENGTH_OFFSET: Final = 8
_QUESTION: Final = struct.Struct(">HH")  # Type, class.
_HEADER: Final = struct.Struct(">HBBHHHH")  # ID, two bytes of flags and RCODE, four section counts.
# Owner (the root), type, UDP payload size, extended RCODE, version, flags, RDLENGTH.
_OPT_RECORD: Final = struct.Struct(">BHHBBHH")
_OPTION: Final = struct.Struct(">HH")  # Code, length.
_OPTION_HEAD_BYTES: Final = 4
_TRACKED_OPTIONS: Final = 32  # All options that the server knows have a lower code.
_new_tuple: Final = tuple.__new__


class WireRecord(NamedTuple):
    """A resource record with the location of its RDATA. `owner` is decompressed and keeps its case."""

    owner: bytes
    rrtype: int
    rrclass: int
    ttl: int
    rdata_start: int
    rdata_end: int


def is_data_type(rrtype: int) -> bool:
    """Return True for a data type, as opposed to a query type or meta type (RFC 6895 §3.1).

    The state machine calls this function, so its result must never change.
    """
    is_query_or_meta_type = 128 <= rrtype < 256 or rrtype == OPT
    return 0 < rrtype < 65_536 and not is_query_or_meta_type


def section_counts(message_untrusted: bytes) -> tuple[int, int, int, int]:
    """Return QDCOUNT, ANCOUNT, NSCOUNT and ARCOUNT. Raises `DnsWireError`."""
    if len(message_untrusted) < HEADER_BYTES:
        raise DnsWireError("the message is shorter than a DNS header")
    questions, answers, authority, additional = _COUNTS.unpack_from(message_untrusted, QDCOUNT_OFFSET)
    return questions, answers, authority, additional


def skip_questions(message_untrusted: bytes, count: int) -> int:
    """Return the offset after the first `count` questions. Raises `DnsWireError`."""
    offset = HEADER_BYTES
    for _ in range(count):
        _, name_end = read_name(message_untrusted, offset)
        offset = name_end + _QUESTION.size
        if offset > len(message_untrusted):
            raise DnsWireError("a question runs past the end of the message")
    return offset


def read_record(message_untrusted: bytes, offset: int) -> WireRecord:
    """Read the resource record at `offset` without parsing its RDATA. The next record starts at `rdata_end`.

    Raises `DnsWireError`.
    """
    # This is twice as fast as calling `WireRecord(owner, …)`.
    return _new_tuple(WireRecord, read_record_fields(message_untrusted, offset))


def read_record_fields(message_untrusted: bytes, offset: int) -> tuple[bytes, int, int, int, int, int]:
    """Like `read_record`, but return a plain tuple, which compiled code doesn't have to allocate."""
    message = message_untrusted
    owner, offset = read_name(message, offset)
    start = offset + _RR_FIXED_BYTES
    if start > len(message):
        raise DnsWireError("a record runs past the end of the message")
    rrtype = read_u16(message, offset)
    rrclass = read_u16(message, offset + _CLASS_OFFSET)
    ttl = read_u32(message, offset + _TTL_OFFSET)
    end = start + read_u16(message, offset + _RDLENGTH_OFFSET)
    if end > len(message):
        raise DnsWireError("RDATA runs past the end of the message")
    return owner, rrtype, rrclass, ttl, start, end


def read_u16(data: bytes, offset: i64) -> int:
    """Read a big-endian integer. In compiled code, this is much faster than `struct`."""
    return i64(data[offset]) << 8 | i64(data[offset + 1])


def read_u32(data: bytes, offset: int) -> int:
    return read_u16(data, offset) << 16 | read_u16(data, offset + 2)


def read_records(message_untrusted: bytes, sections: int = 1) -> Iterator[WireRecord]:
    """Yield the records of the first `sections` sections after the question. Raises `DnsWireError`."""
    questions, *counts = section_counts(message_untrusted)
    offset = skip_questions(message_untrusted, questions)
    for _ in range(sum(counts[:sections])):
        record = read_record(message_untrusted, offset)
        offset = record.rdata_end
        yield record


def uncompressed_rdata(message_untrusted: bytes, record: WireRecord) -> bytes:
    """Return a record's RDATA with its names decompressed. Raises `DnsWireError`."""
    return decompress_rdata(message_untrusted, record.rrtype, record.rdata_start, record.rdata_end)


def find_opt(message_untrusted: bytes) -> tuple[int, int, bool]:
    """Return the start and end offsets of a message's OPT record, and whether the message has a TSIG record.

    Both offsets are 0 if there is no OPT record or the message is malformed. A message with a TSIG record
    (RFC 8945) must not be modified.
    """
    message = message_untrusted
    if len(message) < HEADER_BYTES or not (message[ARCOUNT_OFFSET] or message[ARCOUNT_LOW_OFFSET]):
        return 0, 0, False
    # In compiled code, shifting bytes is faster than calling `struct`.
    question_count = message[QDCOUNT_OFFSET] << 8 | message[QDCOUNT_OFFSET + 1]
    record_count = message[ANCOUNT_OFFSET] << 8 | message[ANCOUNT_OFFSET + 1]
    record_count += message[NSCOUNT_OFFSET] << 8 | message[NSCOUNT_OFFSET + 1]
    record_count += message[ARCOUNT_OFFSET] << 8 | message[ARCOUNT_OFFSET + 1]
    offset = HEADER_BYTES
    opt_start = 0
    opt_end = 0
    is_signed = False
    try:
        for _ in range(question_count):
            offset = skip_name(message, offset) + QUESTION_FIXED_BYTES
        for _ in range(record_count):
            start = offset
            offset = skip_name(message, offset)
            rrtype = message[offset] << 8 | message[offset + 1]
            rdlength = message[offset + _RDLENGTH_OFFSET] << 8 | message[offset + _RDLENGTH_OFFSET + 1]
            offset += _RR_FIXED_BYTES + rdlength
            if rrtype == OPT and not opt_start and message[start] == 0:  # The owner must be the root.
                opt_start = start
                opt_end = offset
            elif rrtype == TSIG:
                is_signed = True
    except IndexError:
        return 0, 0, False
    if offset != len(message):
        return 0, 0, False
    return opt_start, opt_end, is_signed


def validate_message(message_untrusted: bytes) -> set[int]:
    """Validate a complete message and return the types of its records.

    Raises `DnsWireError` if the header, a name or any RDATA is malformed, or if there are trailing bytes.
    """
    questions, *record_counts = section_counts(message_untrusted)
    offset = skip_questions(message_untrusted, questions)
    types: set[int] = set()
    for _ in range(sum(record_counts)):
        record = read_record(message_untrusted, offset)
        read_rdata(message_untrusted, record.rrtype, record.rdata_start, record.rdata_end)
        types.add(record.rrtype)
        offset = record.rdata_end
    if offset != len(message_untrusted):
        raise DnsWireError("trailing bytes after the end of the message")
    return types


def read_options(rdata: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the code and data of each option in an OPT record's RDATA (RFC 6891 §6.1.2)."""
    offset = 0
    while offset + _OPTION.size <= len(rdata):
        code, length = _OPTION.unpack_from(rdata, offset)
        offset += _OPTION.size + length
        yield code, rdata[offset - length : offset]


@mypyc_attr(acyclic=True, free_list_len=1)
class Edns:
    """A query's OPT record (RFC 6891 §6.1.3)."""

    def __init__(
        self, udp_bytes: int, version: int, dnssec_ok: bool, options: bytes = b"", compact_ok: bool = False
    ) -> None:
        """Raises `DnsWireError` if the framing of the options is invalid."""
        self.udp_bytes = udp_bytes
        self.version = version
        self.dnssec_ok = dnssec_ok
        self.options = options
        """The record's RDATA."""
        self.compact_ok = compact_ok
        """True if the client accepts NXDOMAIN together with a compact denial of existence."""
        self.repeats_option = False
        self._codes: i64 = 0
        """A bit for each option code that is present."""
        offset = 0
        while offset + _OPTION_HEAD_BYTES <= len(options):
            code = read_u16(options, offset)
            if code < _TRACKED_OPTIONS:
                self.repeats_option = self.repeats_option or self.has_option(code)
                self._codes |= 1 << code
            offset += _OPTION_HEAD_BYTES + read_u16(options, offset + 2)
        if offset != len(options):
            raise DnsWireError("an EDNS option runs past the end of its record")

    def has_option(self, code: i64) -> bool:
        """Return True if an option is present. It must be one that the server knows."""
        return self._codes >> code & 1 != 0

    def option(self, code: int) -> bytes | None:
        """Return the data of the first option with this code, or None."""
        return find_option(self.options, code)


def find_option(rdata_untrusted: bytes, code: int) -> bytes | None:
    """Return the data of the first complete option with this code in an OPT record's RDATA, or None."""
    rdata = rdata_untrusted
    offset = 0
    while (start := offset + _OPTION_HEAD_BYTES) <= len(rdata):
        end = start + read_u16(rdata, offset + 2)
        if read_u16(rdata, offset) == code and end <= len(rdata):
            return rdata[start:end]
        offset = end
    return None


@mypyc_attr(acyclic=True, free_list_len=1)
class Query:
    def __init__(self, qname: bytes, qtype: int, qclass: int, question_end: int, edns: Edns | None) -> None:
        self.qname = qname
        """The QNAME as the client sent it."""
        self.name = qname.translate(_TO_LOWER_CASE)
        """The QNAME in lower case."""
        self.is_lower_case = self.name == qname
        """True if the client sent the name like that."""
        self.qtype = qtype
        self.qclass = qclass
        self.question_end = question_end
        """`query[HEADER_BYTES:question_end]` is the question exactly as the client sent it."""
        self.edns = edns


def parse_query(query_untrusted: bytes) -> Query:
    """Parse a query with exactly one question. Raises `DnsWireError` with the response code FORMERR.

    All records other than OPT are skipped. For example, an IXFR query has an SOA in its authority section
    (RFC 1995 §3).
    """
    query = query_untrusted
    if not HEADER_BYTES <= len(query) <= DNS_QUERY_BYTES:
        raise DnsWireError("the message is too short or too long for a query")
    if read_u16(query, QDCOUNT_OFFSET) != 1:
        raise DnsWireError("a query must have exactly one question")
    name, offset = read_name(query, HEADER_BYTES)
    end = offset + QUESTION_FIXED_BYTES
    if end > len(query):
        raise DnsWireError("the question runs past the end of the message")
    qclass = read_u16(query, offset + _CLASS_OFFSET)
    return Query(name, read_u16(query, offset), qclass, end, _read_edns(query, end))


def parse_ordinary_query(message_untrusted: bytes) -> Query | None:
    """Parse a valid standard query in class IN that has no record but OPT, and isn't for a zone transfer.

    Return None for any other message. Nearly all are ordinary, and need no further look at their bytes.
    """
    message = message_untrusted
    if len(message) < HEADER_BYTES or message[FLAGS_OFFSET] & (FLAG_QR | OPCODE_MASK):
        return None
    counts = message[QDCOUNT_OFFSET:HEADER_BYTES]
    has_opt = counts == _QUESTION_AND_OPT
    if not has_opt and counts != _ONLY_QUESTION:
        return None
    try:
        name, name_end = read_name(message, HEADER_BYTES)
        end = name_end + QUESTION_FIXED_BYTES
        edns = _read_final_opt(message, end) if has_opt else None
    except DnsWireError:
        return None
    if edns is None and (has_opt or end != len(message)):
        return None
    qtype = read_u16(message, name_end)
    if read_u16(message, name_end + _CLASS_OFFSET) != CLASS_IN or qtype in (AXFR, IXFR):
        return None
    return Query(name, qtype, CLASS_IN, end, edns)


def _read_final_opt(message: bytes, offset: i64) -> Edns | None:
    """Read the rest of a query, if that is an OPT record of version 0 without a repeated option."""
    start = offset + OPT_FIXED_BYTES
    if (
        not start <= len(message) <= DNS_QUERY_BYTES
        or message[offset]
        or read_u16(message, offset + 1) != OPT
    ):
        return None
    if message[offset + OPT_VERSION_OFFSET] or start + read_u16(message, start - RDLENGTH_BYTES) != len(
        message
    ):
        return None
    flags = message[offset + OPT_FLAGS_OFFSET] << 8
    udp_bytes = read_u16(message, offset + OPT_PAYLOAD_SIZE_OFFSET)
    edns = Edns(udp_bytes, 0, flags & DNSSEC_OK != 0, message[start:], flags & COMPACT_OK != 0)
    return None if edns.repeats_option else edns


def _read_edns(query: bytes, offset: int) -> Edns | None:
    """Read all records from `offset` to the end of a query, and return its EDNS parameters, if any."""
    before_additional = read_u16(query, ANCOUNT_OFFSET) + read_u16(query, NSCOUNT_OFFSET)
    edns = None
    for index in range(before_additional + read_u16(query, ARCOUNT_OFFSET)):
        owner, rrtype, rrclass, ttl, rdata_start, offset = read_record_fields(query, offset)
        if rrtype == OPT:
            if index < before_additional or edns is not None or len(owner) != 1:
                raise DnsWireError(
                    "the OPT record must be unique, owned by the root, and in the additional section"
                )
            # An OPT record stores its version and flags in the TTL field, and the payload size in the class.
            version = (ttl >> 16) & 0xFF
            options = query[rdata_start:offset]
            edns = Edns(rrclass, version, ttl & DNSSEC_OK != 0, options, ttl & COMPACT_OK != 0)
    if offset != len(query):
        raise DnsWireError("trailing bytes after the end of the message")
    return edns


def build_query(
    message_id: int,
    name: bytes,
    qtype: int,
    flags: int = 0,
    *,
    dnssec_ok: bool = False,
    checking_disabled: bool = False,
    use_edns: bool = True,
) -> bytes:
    """Build a query for a name in wire format. `flags` is the byte at `FLAGS_OFFSET`."""
    opt = opt_record(Edns(udp_bytes=DNS_UDP_EDNS_BYTES, version=0, dnssec_ok=dnssec_ok)) if use_edns else b""
    counts = (1, 0, 0, 1 if use_edns else 0)  # One question and the OPT record.
    header = _HEADER.pack(message_id, flags, FLAG_CD if checking_disabled else 0, *counts)
    return header + name + _QUESTION.pack(qtype, CLASS_IN) + opt


def is_reply(reply_untrusted: bytes, query: bytes) -> bool:
    """Return True if a message is a response with the same ID and opcode as `query`."""
    if len(reply_untrusted) < HEADER_BYTES or reply_untrusted[:ID_BYTES] != query[:ID_BYTES]:
        return False
    expected = FLAG_QR | (query[FLAGS_OFFSET] & OPCODE_MASK)
    return reply_untrusted[FLAGS_OFFSET] & (FLAG_QR | OPCODE_MASK) == expected


def matches_query(reply_untrusted: bytes, query: bytes) -> bool:
    """Return True if a message is a response with the ID and question of our own query (RFC 5452 §9.1)."""
    reply = reply_untrusted
    name_end = skip_name(query, HEADER_BYTES)
    question_end = name_end + QUESTION_FIXED_BYTES
    return (
        is_reply(reply, query)
        and len(reply) >= question_end
        and reply[QDCOUNT_OFFSET:ANCOUNT_OFFSET] == query[QDCOUNT_OFFSET:ANCOUNT_OFFSET]
        and reply[HEADER_BYTES:name_end].lower() == query[HEADER_BYTES:name_end].lower()
        and reply[name_end:question_end] == query[name_end:question_end]
    )


def wants_recursion(message_untrusted: bytes) -> bool:
    """Return True for a standard query with the RD flag."""
    message = message_untrusted
    return (
        len(message) >= HEADER_BYTES and message[FLAGS_OFFSET] & (FLAG_QR | OPCODE_MASK | FLAG_RD) == FLAG_RD
    )


def with_recursion_available(reply: bytes) -> bytes:
    """Return a reply with the RA flag set."""
    return b"%b%b%b" % (reply[:RCODE_OFFSET], OCTETS[reply[RCODE_OFFSET] | FLAG_RA], reply[QDCOUNT_OFFSET:])


def reply_header(
    query: bytes, rcode: int, flags: int = 0, counts: tuple[int, int, int, int] = (0, 0, 0, 0)
) -> bytes:
    """Build a reply header, copying the ID, opcode and RD flag from the query (RFC 1035 §4.1.1)."""
    message_id = query[0] << 8 | query[1]
    reply_flags = FLAG_QR | (query[FLAGS_OFFSET] & (OPCODE_MASK | FLAG_RD)) | flags
    qdcount, ancount, nscount, arcount = counts
    return _HEADER.pack(message_id, reply_flags, rcode & RCODE_MASK, qdcount, ancount, nscount, arcount)


def opt_record(edns: Edns, rcode: int = 0, options: bytes = b"", flags: int = 0) -> bytes:
    """Build the OPT record of a reply (RFC 6891 §6.1.3), copying the DO flag from the query (RFC 3225 §3)."""
    if edns.dnssec_ok:
        flags |= DNSSEC_OK
    return _OPT_RECORD.pack(0, OPT, DNS_UDP_EDNS_BYTES, rcode >> RCODE_BITS, 0, flags, len(options)) + options


def bare_reply(
    message: bytes, question_end: int, edns: Edns | None, rcode: int, options: bytes = b"", flags: int = 0
) -> bytes:
    """Build a reply that contains only the question (or zone section) and, with EDNS, an OPT record."""
    opt = b"" if edns is None else opt_record(edns, rcode, options)
    header = reply_header(message, rcode, flags, (1, 0, 0, 1 if opt else 0))
    return header + message[HEADER_BYTES:question_end] + opt


def option(code: int, data: bytes) -> bytes:
    """Encode an EDNS option (RFC 6891 §6.1.2)."""
    return _OPTION.pack(code, len(data)) + data


def expire_option(seconds: int) -> bytes:
    """Encode the EXPIRE option of a response (RFC 7314 §3)."""
    return option(EXPIRE_OPTION, seconds.to_bytes(EXPIRE_OPTION_BYTES, "big"))


def wants_expire(query: Query) -> bool:
    """Return True if a query has the EXPIRE option."""
    return query.edns is not None and query.edns.has_option(EXPIRE_OPTION)


def read_expire(reply_untrusted: bytes) -> int | None:
    """Return the value of a response's EXPIRE option, or None if the option is missing or malformed."""
    opt_start, opt_end, _ = find_opt(reply_untrusted)
    if not opt_start:
        return None
    for code, data in read_options(reply_untrusted[opt_start + OPT_FIXED_BYTES : opt_end]):
        if code == EXPIRE_OPTION and len(data) == EXPIRE_OPTION_BYTES:
            return int.from_bytes(data, "big")
    return None


def read_question(message_untrusted: bytes) -> bytes:
    """Return the question of a message, or empty bytes unless it has exactly one and that is valid."""
    message = message_untrusted
    try:
        if section_counts(message)[0] != 1:
            return b""
        name, name_end = read_name(message, HEADER_BYTES)
    except DnsWireError:
        return b""
    question_end = name_end + QUESTION_FIXED_BYTES
    is_compressed = name_end != HEADER_BYTES + len(name)
    return b"" if is_compressed or question_end > len(message) else message[HEADER_BYTES:question_end]


def extended_error(info_code: int, text: str = "") -> bytes:
    """Encode an Extended DNS Error option (RFC 8914 §2)."""
    return option(EDE_OPTION, info_code.to_bytes(2, "big") + text.encode())


def add_option(reply: bytes, option: bytes) -> bytes:
    """Append an EDNS option to one of our replies.

    The reply is returned unchanged unless its last record is an OPT record. In particular, this leaves signed
    replies alone, because their TSIG record comes last and covers the whole message.
    """
    opt_start, opt_end, _ = find_opt(reply)
    if not opt_start or opt_end != len(reply):
        return reply
    rdata_start = opt_start + OPT_FIXED_BYTES
    rdlength = opt_end - rdata_start + len(option)
    return (
        reply[: rdata_start - RDLENGTH_BYTES]
        + rdlength.to_bytes(RDLENGTH_BYTES, "big")
        + reply[rdata_start:]
        + option
    )
