"""RRSIG and NSEC records: their fields, and what a signature covers (RFC 4034 §3, §4, §6)."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import Enum
from typing import Final

from aspen.dns.wire.name import label_offsets
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import WILDCARD, canonical_rdata

RRSIG: Final = 46
NSEC: Final = 47
DNSKEY: Final = 48
NSEC3: Final = 50
NSEC3PARAM: Final = 51
CDS: Final = 59
CDNSKEY: Final = 60
KEY_TYPES: Final = frozenset({DNSKEY, CDS, CDNSKEY})
"""What a KSK signs (RFC 7344 §4.1)."""
GENERATED_TYPES: Final = frozenset({RRSIG, NSEC, NSEC3PARAM, *KEY_TYPES})
"""What a signer makes: kept apart from the records that an author wrote."""


class Part(Enum):
    """The contents of a signed zone."""

    RECORDS = 0
    """What its author wrote."""
    SIGNATURES = 1
    """What the signer made (`GENERATED_TYPES`), by the same names."""
    NSEC3 = 2
    """NSEC3 records and their signatures, whose names are hashes (RFC 5155 §3)."""


_FIXED: Final = struct.Struct(">HBBIIIH")  # covered, algorithm, labels, TTL, expiration, inception, key tag
_OWNER: Final = struct.Struct(">HHI")  # type, class, TTL
_CLASS_IN: Final = 1
_HALF: Final = 1 << 31
_MASK: Final = (1 << 32) - 1


def covered(rrsig: bytes) -> int:
    """The type that a signature is for."""
    return rrsig[0] << 8 | rrsig[1]


def part_of(record: ZoneRecord, apex: bytes) -> Part:
    """Where a record of a signed zone belongs. CDS below the apex is about others (RFC 9615)."""
    rrtype = record.rrtype
    if rrtype == NSEC3 or (rrtype == RRSIG and covered(record.rdata) == NSEC3):
        return Part.NSEC3
    if rrtype not in GENERATED_TYPES or (rrtype in KEY_TYPES and record.owner != apex):
        return Part.RECORDS
    return Part.SIGNATURES


def expiration(rrsig: bytes) -> int:
    """When a signature expires, in seconds since 1970 modulo 2^32."""
    return int.from_bytes(rrsig[8:12], "big")


def signing_tag(rrsig: bytes) -> int:
    """The tag of the key that made a signature."""
    return rrsig[16] << 8 | rrsig[17]


def original_ttl(rrsig: bytes) -> int:
    """The TTL of the signed RRset, which the RRSIG has as well (RFC 4034 §3)."""
    return int.from_bytes(rrsig[4:8], "big")


def seconds_left(rrsig: bytes, now_s: int) -> int:
    """Until a signature expires; negative after that (serial arithmetic, RFC 4034 §3.1.5)."""
    left = (int.from_bytes(rrsig[8:12], "big") - now_s) & _MASK
    return left if left < _HALF else left - _MASK - 1


def seconds_valid(rrsig: bytes, now_s: int) -> int:
    """Since a signature began to be valid; negative before that."""
    since = (now_s - int.from_bytes(rrsig[12:16], "big")) & _MASK
    return since if since < _HALF else since - _MASK - 1


def signer_name(rrsig: bytes) -> bytes:
    return rrsig[_FIXED.size : _FIXED.size + label_offsets(rrsig[_FIXED.size :])[-1] + 1]


def rrsig_fields(
    owner: bytes, rrtype: int, ttl: int, algorithm: int, tag: int, apex: bytes, valid_s: tuple[int, int]
) -> bytes:
    """The RDATA of an RRSIG without its signature. `valid_s` are its inception and expiration."""
    labels = len(label_offsets(owner)) - 1 - owner.startswith(WILDCARD)
    times = valid_s[1] & _MASK, valid_s[0] & _MASK
    return _FIXED.pack(rrtype, algorithm, labels, ttl, *times, tag) + apex


def signed_data(fields: bytes, owner: bytes, rrtype: int, rrset: RRset) -> bytes:
    """What is signed: the fields, then the RRset in canonical form and order (RFC 4034 §3.1.8.1)."""
    head = owner + _OWNER.pack(rrtype, _CLASS_IN, rrset.ttl)
    rdatas = [canonical_rdata(rrtype, rdata) for rdata in rrset.rdatas]  # an RRset stands in this order
    return fields + b"".join([head + len(rdata).to_bytes(2, "big") + rdata for rdata in rdatas])


def nsec_rdata(following: bytes, types: Iterable[int]) -> bytes:
    """The next name of the chain, and the types there are (RFC 4034 §4.1)."""
    windows: dict[int, bytearray] = {}
    for rrtype in types:
        bits = windows.setdefault(rrtype >> 8, bytearray(32))
        bits[(rrtype & 0xFF) >> 3] |= 0x80 >> (rrtype & 7)
    pieces = [following]
    for window in sorted(windows):
        bits = windows[window].rstrip(b"\0")
        pieces.append(bytes((window, len(bits))) + bits)
    return b"".join(pieces)
