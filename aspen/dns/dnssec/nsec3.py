"""Hashes names for NSEC3, and reads and builds NSEC3 records (RFC 5155 §3 to §5).

A zone's parameters are passed around as the RDATA of its NSEC3PARAM record.
"""

from __future__ import annotations

from hashlib import sha1
from typing import Final

# Field offsets in NSEC3 and NSEC3PARAM RDATA, which start the same way (RFC 5155 §3.2, §4.2).
NSEC3_HASH_ALGORITHM_OFFSET: Final = 0
NSEC3_FLAGS_OFFSET: Final = 1
NSEC3_ITERATIONS_OFFSET: Final = 2
NSEC3_SALT_LENGTH_OFFSET: Final = 4
NSEC3_SALT_OFFSET: Final = 5

NSEC3_SHA1: Final = 1
NSEC3_OPT_OUT: Final = 1
RECOMMENDED_NSEC3PARAM: Final = bytes((NSEC3_SHA1, 0, 0, 0, 0))
"""No opt-out, no extra iterations and no salt (RFC 9276 §3.1)."""
HASH_BYTES: Final = 20
HASH_LABEL_BYTES: Final = 32

_BASE32HEX: Final = b"0123456789abcdefghijklmnopqrstuv"
_DIGIT_PAIRS: Final = [bytes((first, second)) for first in _BASE32HEX for second in _BASE32HEX]
_PAIR_BITS: Final = 10


def nsec3_iterations(nsec3param: bytes) -> int:
    return nsec3param[NSEC3_ITERATIONS_OFFSET] << 8 | nsec3param[NSEC3_ITERATIONS_OFFSET + 1]


def hash_name(name: bytes, nsec3param: bytes) -> bytes:
    """Return the hash of a lower-cased name, as a lower-case label without a length byte."""
    salt = nsec3param[NSEC3_SALT_OFFSET:]
    digest = name
    for _ in range(1 + nsec3_iterations(nsec3param)):
        digest = sha1(digest + salt).digest()  # noqa: S324 -- NSEC3 has no other algorithm
    return _to_label(digest)


def _to_label(digest: bytes) -> bytes:
    """Encode a hash in base32hex. Every NXDOMAIN needs this, and `base64` would take most of its time."""
    pairs = []
    bits = 0
    bit_count = 0
    for index in range(len(digest)):
        bits = bits << 8 | digest[index]
        bit_count += 8
        if bit_count >= _PAIR_BITS:
            bit_count -= _PAIR_BITS
            pairs.append(_DIGIT_PAIRS[bits >> bit_count])
            bits &= (1 << bit_count) - 1
    if bit_count:  # Only a malformed record has a hash of such a length.
        pairs.append(_DIGIT_PAIRS[bits << (_PAIR_BITS - bit_count)])
    return b"".join(pairs)


def hashed_owner(label: bytes, apex: bytes) -> bytes:
    """Return the owner of the NSEC3 record for a hash."""
    return bytes((len(label),)) + label + apex


def salt_end(nsec3: bytes) -> int:
    return NSEC3_SALT_OFFSET + nsec3[NSEC3_SALT_LENGTH_OFFSET]


def split_nsec3(nsec3: bytes) -> tuple[bytes, bytes]:
    """Return the next hash of an NSEC3 record as a label, and its type bitmap."""
    length_offset = salt_end(nsec3)
    hash_start = length_offset + 1
    hash_end = hash_start + nsec3[length_offset]
    return _to_label(nsec3[hash_start:hash_end]), nsec3[hash_end:]


def nsec3_rdata(nsec3param: bytes, next_label: bytes, bitmap: bytes) -> bytes:
    next_hash = int(next_label, len(_BASE32HEX)).to_bytes(HASH_BYTES, "big")
    return nsec3param + bytes((HASH_BYTES,)) + next_hash + bitmap
