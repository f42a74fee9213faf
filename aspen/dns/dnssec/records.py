"""Reads and builds RRSIG and NSEC records, and the data that a signature covers (RFC 4034 §3, §4, §6)."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import Enum
from typing import Final

from aspen.dns.wire.name import label_offsets
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import WILDCARD, Node

RRSIG: Final = 46
NSEC: Final = 47
DNSKEY: Final = 48
NSEC3: Final = 50
NSEC3PARAM: Final = 51
CDS: Final = 59
CDNSKEY: Final = 60
KEY_TYPES: Final = frozenset({DNSKEY, CDS, CDNSKEY})
"""The types that are signed with the KSK (RFC 7344 §4.1)."""
GENERATED_TYPES: Final = frozenset({RRSIG, NSEC, NSEC3PARAM, *KEY_TYPES})
"""The types that the signer generates. They are stored separately from a zone's ordinary records."""


class ZonePart(Enum):
    """The three separately stored parts of a signed zone."""

    RECORDS = 0
    """The ordinary records."""
    SIGNATURES = 1
    """The records that the signer generates (`GENERATED_TYPES`)."""
    NSEC3 = 2
    """NSEC3 records and their signatures, whose owner names are hashes (RFC 5155 §3)."""


# RRSIG RDATA starts with these fields: type covered, algorithm, labels, original TTL, expiration, inception
# and key tag. The signer's name and the signature follow (RFC 4034 §3.1).
_RRSIG_FIXED: Final = struct.Struct(">HBBIIIH")
RRSIG_ALGORITHM_OFFSET: Final = 2
RRSIG_LABELS_OFFSET: Final = 3
_TTL_OFFSET: Final = 4
_EXPIRATION_OFFSET: Final = 8
_INCEPTION_OFFSET: Final = 12
_KEY_TAG_OFFSET: Final = 16
RRSIG_SIGNER_OFFSET: Final = 18

_RR_FIXED: Final = struct.Struct(">HHI")  # Type, class, TTL.
_CLASS_IN: Final = 1
# Timestamps are compared with 32-bit serial number arithmetic (RFC 4034 §3.1.5).
_SERIAL_HALF: Final = 1 << 31
_SERIAL_MASK: Final = (1 << 32) - 1
# An NSEC type bitmap is divided into windows of 256 types.
_WINDOW_BYTES: Final = 32


def type_covered(rrsig: bytes) -> int:
    """Return the type that an RRSIG covers."""
    return rrsig[0] << 8 | rrsig[1]


def zone_part(record: ZoneRecord, apex: bytes) -> ZonePart:
    """Return the part of a signed zone that a record is stored in.

    CDS records below the apex describe other zones (RFC 9615), so they count as ordinary records.
    """
    rrtype = record.rrtype
    if rrtype == NSEC3 or (rrtype == RRSIG and type_covered(record.rdata) == NSEC3):
        return ZonePart.NSEC3
    if rrtype not in GENERATED_TYPES or (rrtype in KEY_TYPES and record.owner != apex):
        return ZonePart.RECORDS
    return ZonePart.SIGNATURES


def split_dnssec(dnssec: Node) -> tuple[Node, Node]:
    """Split an owner's DNSSEC records into the parts `SIGNATURES` and `NSEC3`.

    One of them is empty, unless a name of the zone equals the hash of another (RFC 5155 §7.2.8).
    """
    of_name = {rrtype: rrset for rrtype, rrset in dnssec.items() if rrtype not in (RRSIG, NSEC3)}
    of_hash = {NSEC3: dnssec[NSEC3]} if NSEC3 in dnssec else {}
    rrsigs = dnssec.get(RRSIG)
    if rrsigs is not None:
        covers_nsec3 = NSEC3.to_bytes(2, "big")
        name_rrsigs = [rrsig for rrsig in rrsigs.rdatas if not rrsig.startswith(covers_nsec3)]
        hash_rrsigs = [rrsig for rrsig in rrsigs.rdatas if rrsig.startswith(covers_nsec3)]
        if name_rrsigs:
            of_name[RRSIG] = RRset(rrsigs.ttl, tuple(name_rrsigs))
        if hash_rrsigs:
            of_hash[RRSIG] = RRset(rrsigs.ttl, tuple(hash_rrsigs))
    return of_name, of_hash


def join_dnssec(of_name: Node, of_hash: Node) -> Node:
    """Return the records of both nodes. This is the inverse of `split_dnssec`."""
    if not of_name or not of_hash:
        return of_name or of_hash
    joined = {**of_name, **of_hash}
    if RRSIG in of_name and RRSIG in of_hash:
        rrsigs = sorted(of_name[RRSIG].rdatas + of_hash[RRSIG].rdatas)
        joined[RRSIG] = RRset(of_name[RRSIG].ttl, tuple(rrsigs))
    return joined


def expiration(rrsig: bytes) -> int:
    """Return the expiration time of an RRSIG, as a Unix time modulo 2**32."""
    return int.from_bytes(rrsig[_EXPIRATION_OFFSET:_INCEPTION_OFFSET], "big")


def rrsig_key_tag(rrsig: bytes) -> int:
    """Return the tag of the key that created an RRSIG."""
    return rrsig[_KEY_TAG_OFFSET] << 8 | rrsig[_KEY_TAG_OFFSET + 1]


def original_ttl(rrsig: bytes) -> int:
    """Return the TTL of the signed RRset, which is also the TTL of the RRSIG itself (RFC 4034 §3)."""
    return int.from_bytes(rrsig[_TTL_OFFSET:_EXPIRATION_OFFSET], "big")


def seconds_left(rrsig: bytes, now_s: int) -> int:
    """Return the number of seconds until an RRSIG expires. The result is negative if it has expired."""
    remaining = (int.from_bytes(rrsig[_EXPIRATION_OFFSET:_INCEPTION_OFFSET], "big") - now_s) & _SERIAL_MASK
    return remaining if remaining < _SERIAL_HALF else remaining - _SERIAL_MASK - 1


def seconds_since_inception(rrsig: bytes, now_s: int) -> int:
    """Return the seconds since an RRSIG's inception. The result is negative if it isn't valid yet."""
    elapsed = (now_s - int.from_bytes(rrsig[_INCEPTION_OFFSET:_KEY_TAG_OFFSET], "big")) & _SERIAL_MASK
    return elapsed if elapsed < _SERIAL_HALF else elapsed - _SERIAL_MASK - 1


def signer_name(rrsig: bytes) -> bytes:
    """Return the signer's name in an RRSIG."""
    remainder = rrsig[RRSIG_SIGNER_OFFSET:]
    name_end = label_offsets(remainder)[-1] + 1
    return remainder[:name_end]


def label_count(owner: bytes) -> int:
    """Return the value of the RRSIG labels field, which excludes the root and a leading wildcard."""
    count = len(label_offsets(owner)) - 1
    return count - 1 if owner.startswith(WILDCARD) else count


def rrsig_fields(
    owner: bytes, rrtype: int, ttl: int, algorithm: int, tag: int, apex: bytes, validity_s: tuple[int, int]
) -> bytes:
    """Build the RDATA of an RRSIG up to the signature. `validity_s` is the pair (inception, expiration)."""
    inception = validity_s[0] & _SERIAL_MASK
    expiry = validity_s[1] & _SERIAL_MASK
    return _RRSIG_FIXED.pack(rrtype, algorithm, label_count(owner), ttl, expiry, inception, tag) + apex


def signed_data(fields: bytes, owner: bytes, rrtype: int, rrset: RRset) -> bytes:
    """Return the data to sign: the RRSIG fields, then the RRset in canonical form (RFC 4034 §3.1.8.1)."""
    head = owner + _RR_FIXED.pack(rrtype, _CLASS_IN, rrset.ttl)
    # An `RRset` is already in canonical order.
    rdatas = [canonical_rdata(rrtype, rdata) for rdata in rrset.rdatas]
    return fields + b"".join([head + len(rdata).to_bytes(2, "big") + rdata for rdata in rdatas])


def nsec_rdata(next_name: bytes, types: Iterable[int]) -> bytes:
    """Build NSEC RDATA from the next name in the chain and the types at the owner (RFC 4034 §4.1)."""
    return next_name + type_bitmap(types)


def type_bitmap(types: Iterable[int]) -> bytes:
    """Encode the types for an NSEC or NSEC3 record (RFC 4034 §4.1.2)."""
    windows: dict[int, bytearray] = {}
    for rrtype in types:
        # The high byte of a type selects the window, and the low byte selects a bit within it.
        bits = windows.setdefault(rrtype >> 8, bytearray(_WINDOW_BYTES))
        bit_index = rrtype & 0xFF
        bits[bit_index // 8] |= 0x80 >> (bit_index % 8)
    fields: list[bytes] = []
    for window in sorted(windows):
        bits = windows[window].rstrip(b"\0")
        fields.append(bytes((window, len(bits))) + bits)
    return b"".join(fields)


def lists_rrsig(bitmap: bytes) -> bool:
    """Return True if a type bitmap includes RRSIG."""
    if not bitmap or bitmap[0] != 0 or bitmap[1] <= RRSIG // 8:  # The number and length of the first window.
        return False
    return bool(bitmap[2 + RRSIG // 8] & (0x80 >> RRSIG % 8))
