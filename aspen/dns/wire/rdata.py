"""The RDATA layout of each record type (RFC 1035 §3.3, and the RFC that defines the type).

The table is used to validate RDATA and to locate the names in it. The RDATA of other types is opaque
(RFC 3597 §3). Names may be compressed only in the types defined by RFC 1035, but we also decompress them in
later types if a sender has compressed them anyway (RFC 3597 §4).

**Don't change the table or add types to it.** It is part of the replicated format, because it determines
which records the state machine accepts and which answers are stored with a packet. Members with different
tables would diverge. This module's error messages are part of the format too.

A new type needs no entry. It is stored and served as opaque data, and `entry_checks` validates it with
dnspython.
"""

from __future__ import annotations

from typing import Final

from aspen.base.limits import DNS_STRING_BYTES
from aspen.dns.wire.name import read_name
from aspen.errors import DnsWireError

# Field kinds. A positive number denotes a field of that many bytes.
NAME: Final = -1  # A name that may be compressed.
PLAIN_NAME: Final = -2  # A name that must not be compressed.
STRING: Final = -3  # One character string.
STRINGS: Final = -4  # One or more character strings, up to the end of the RDATA.
REST: Final = -5  # All remaining bytes.
SVC_PARAMS: Final = -6  # RFC 9460 §2.2
OPTIONS: Final = -7  # RFC 6891 §6.1.2

# Service parameters and EDNS options start with a 16-bit key and a 16-bit length.
_PARAM_HEAD_BYTES: Final = 4

_CASE_SENSITIVE_TYPES: Final = frozenset({47, 64, 65, 107})  # NSEC, SVCB, HTTPS, LP
"""Types whose names are not lower-cased in canonical form (RFC 4034 §6.2, as amended by RFC 6840 §5.1)."""

_LAYOUTS: Final[dict[int, tuple[int, ...]]] = {
    1: (4,),  # A
    2: (NAME,),  # NS
    3: (NAME,),  # MD
    4: (NAME,),  # MF
    5: (NAME,),  # CNAME
    6: (NAME, NAME, 20),  # SOA
    7: (NAME,),  # MB
    8: (NAME,),  # MG
    9: (NAME,),  # MR
    11: (5, REST),  # WKS
    12: (NAME,),  # PTR
    13: (STRING, STRING),  # HINFO
    14: (NAME, NAME),  # MINFO
    15: (2, NAME),  # MX
    16: (STRINGS,),  # TXT
    17: (PLAIN_NAME, PLAIN_NAME),  # RP, RFC 1183
    18: (2, PLAIN_NAME),  # AFSDB
    19: (STRING,),  # X25
    20: (STRINGS,),  # ISDN
    21: (2, PLAIN_NAME),  # RT
    24: (18, PLAIN_NAME, REST),  # SIG, RFC 2535
    25: (4, REST),  # KEY
    26: (2, PLAIN_NAME, PLAIN_NAME),  # PX, RFC 2163
    27: (STRING, STRING, STRING),  # GPOS, RFC 1712
    28: (16,),  # AAAA, RFC 3596
    29: (16,),  # LOC, RFC 1876
    30: (PLAIN_NAME, REST),  # NXT
    33: (6, PLAIN_NAME),  # SRV, RFC 2782
    35: (4, STRING, STRING, STRING, PLAIN_NAME),  # NAPTR, RFC 3403
    36: (2, PLAIN_NAME),  # KX, RFC 2230
    37: (5, REST),  # CERT, RFC 4398
    39: (PLAIN_NAME,),  # DNAME, RFC 6672
    41: (OPTIONS,),  # OPT, RFC 6891
    43: (4, REST),  # DS, RFC 4034
    44: (2, REST),  # SSHFP, RFC 4255
    46: (18, PLAIN_NAME, REST),  # RRSIG
    47: (PLAIN_NAME, REST),  # NSEC
    48: (4, REST),  # DNSKEY
    52: (3, REST),  # TLSA, RFC 6698
    53: (3, REST),  # SMIMEA, RFC 8162
    59: (4, REST),  # CDS, RFC 7344
    60: (4, REST),  # CDNSKEY
    64: (2, PLAIN_NAME, SVC_PARAMS),  # SVCB, RFC 9460
    65: (2, PLAIN_NAME, SVC_PARAMS),  # HTTPS
    99: (STRINGS,),  # SPF, RFC 7208
    107: (2, PLAIN_NAME),  # LP, RFC 6742
    256: (4, REST),  # URI, RFC 7553
    257: (1, STRING, REST),  # CAA, RFC 8659
}

COMPRESSIBLE: Final = frozenset(rrtype for rrtype, layout in _LAYOUTS.items() if NAME in layout)
"""Types whose RDATA contains names that may be compressed."""


def character_strings(text: bytes) -> bytes:
    """Encode text of any length as a sequence of character strings, as in a TXT record (RFC 1035 §3.3.14)."""
    if len(text) <= DNS_STRING_BYTES:
        return bytes((len(text),)) + text
    starts = range(0, len(text), DNS_STRING_BYTES)
    return b"".join([character_strings(text[start : start + DNS_STRING_BYTES]) for start in starts])


def read_rdata(message_untrusted: bytes, rrtype: int, start: int, end: int) -> list[tuple[int, bytes]]:
    """Validate the RDATA at `start:end` in a message, and split it into `(kind, bytes)` fields.

    The kind is `NAME` or `PLAIN_NAME` for a name, which is returned decompressed, and `REST` for any other
    field, which is returned unchanged. Raises `DnsWireError`.
    """
    message = message_untrusted
    layout = _LAYOUTS.get(rrtype)
    if layout is None:
        return [(REST, message[start:end])]
    fields = []
    offset = start
    for kind in layout:
        if kind in (NAME, PLAIN_NAME):
            name, field_end = read_name(message, offset)
            fields.append((kind, name))
        else:
            field_end = offset + kind if kind > 0 else _field_end(message, kind, offset, end)
            fields.append((REST, message[offset:field_end]))
        if field_end > end:
            raise DnsWireError(f"the RDATA is too short for type {rrtype}")
        offset = field_end
    if offset != end:
        raise DnsWireError(f"the RDATA is too long for type {rrtype}")
    return fields


def decompress_rdata(message_untrusted: bytes, rrtype: int, start: int, end: int) -> bytes:
    """Validate the RDATA at `start:end`, and return it with its names decompressed. Raises `DnsWireError`."""
    layout = _LAYOUTS.get(rrtype, ())
    if len(layout) == 1 and layout[0] == end - start:  # It is one field of fixed size, such as an address.
        return message_untrusted[start:end]
    rdata = b""
    for _, octets in read_rdata(message_untrusted, rrtype, start, end):
        rdata += octets
    return rdata


def canonical_rdata(rrtype: int, rdata: bytes) -> bytes:
    """Return the canonical form of RDATA, with names lower-cased as RFC 4034 §6.2 requires.

    Two records of an RRset are duplicates if their canonical forms are equal. Raises `DnsWireError` if the
    RDATA is malformed.
    """
    if rrtype in _CASE_SENSITIVE_TYPES:
        return rdata
    fields = read_rdata(rdata, rrtype, 0, len(rdata))
    return b"".join([octets.lower() if kind in (NAME, PLAIN_NAME) else octets for kind, octets in fields])


def _field_end(message: bytes, kind: int, offset: int, end: int) -> int:
    """Return the end offset of a variable-length field. It exceeds `end` if the field is truncated."""
    if kind == REST:
        return end
    if kind == STRING:
        return offset + 1 + message[offset] if offset < end else end + 1
    if kind == STRINGS:
        if offset == end:
            return end + 1
        while offset < end:
            offset += 1 + message[offset]
        return offset
    # The kind is SVC_PARAMS or OPTIONS.
    previous_key = -1  # Lower than any key.
    while offset < end:
        if offset + _PARAM_HEAD_BYTES > end:
            return end + 1
        key = message[offset] << 8 | message[offset + 1]
        if kind == SVC_PARAMS and key <= previous_key:
            raise DnsWireError("the SvcParam keys are not in strictly increasing order")
        previous_key = key
        length = message[offset + 2] << 8 | message[offset + 3]
        offset += _PARAM_HEAD_BYTES + length
    return offset
