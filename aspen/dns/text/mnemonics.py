"""Mnemonics of numbers in records with keys, signatures and certificates, as BIND reads them.

They are of RFC 2535 §3.1.2 and §3.1.3, RFC 4034 §A.1, RFC 4398 §2.1 and IANA's registries. BIND has other
names beside them, like ECDSA256. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import reduce
from operator import or_
from typing import Final

ALGORITHMS: Final = {
    "RSAMD5": 1,
    "DH": 2,
    "DSA": 3,
    "RSASHA1": 5,
    "NSEC3DSA": 6,
    "DSA-NSEC3-SHA1": 6,
    "NSEC3RSASHA1": 7,
    "RSASHA1-NSEC3-SHA1": 7,
    "RSASHA256": 8,
    "RSASHA512": 10,
    "ECCGOST": 12,
    "ECC-GOST": 12,
    "ECDSAP256SHA256": 13,
    "ECDSA256": 13,
    "ECDSAP384SHA384": 14,
    "ECDSA384": 14,
    "ED25519": 15,
    "ED448": 16,
    "INDIRECT": 252,
    "PRIVATEDNS": 253,
    "PRIVATEOID": 254,
}
_DIGESTS: Final = {"SHA-1": 1, "SHA1": 1, "SHA-256": 2, "SHA256": 2, "GOST": 3, "SHA-384": 4, "SHA384": 4}
_PROTOCOLS: Final = {"NONE": 0, "TLS": 1, "EMAIL": 2, "DNSSEC": 3, "IPSEC": 4, "ALL": 255}
_CERTIFICATES: Final = {
    "PKIX": 1,
    "SPKI": 2,
    "PGP": 3,
    "IPKIX": 4,
    "ISPKI": 5,
    "IPGP": 6,
    "ACPKIX": 7,
    "IACPKIX": 8,
    "URI": 253,
    "OID": 254,
}
_FLAGS: Final = {
    "NOAUTH": 0x8000,
    "NOCONF": 0x4000,
    "NOKEY": 0xC000,
    "EXTEND": 0x1000,
    "USER": 0,
    "ZONE": 0x0100,
    "HOST": 0x0200,
    "NTYP3": 0x0300,
    **{f"FLAG{bit}": 0x8000 >> bit for bit in (2, 4, 5, 8, 9, 10, 11)},
    **{f"SIG{signatory}": signatory for signatory in range(16)},
    "KSK": 1,
}

_WITH_FLAGS: Final = frozenset({25, 48, 57, 60})
"""KEY, DNSKEY, RKEY, CDNSKEY. Their first field is a key's flags, which can also be hexadecimal."""
_FIELDS: Final[Mapping[int, Mapping[int, Mapping[str, int]]]] = {
    **{rrtype: {1: _PROTOCOLS, 2: ALGORITHMS} for rrtype in _WITH_FLAGS},
    **{rrtype: {1: ALGORITHMS} for rrtype in (24, 46)},  # SIG, RRSIG
    **{rrtype: {1: ALGORITHMS, 2: _DIGESTS} for rrtype in (43, 59, 32_768, 32_769)},  # DS, CDS, TA, DLV
    **{rrtype: {0: {"SHA-1": 1}} for rrtype in (50, 51)},  # NSEC3, NSEC3PARAM
    37: {0: _CERTIFICATES, 2: ALGORITHMS},  # CERT
}
"""Type → the fields that can be mnemonics, by position."""


def with_numbers(rrtype: int, words: Sequence[str]) -> Sequence[str]:
    """Replace mnemonics by their numbers. Unknown words stay: who reads the number refuses them."""
    fields = _FIELDS.get(rrtype)
    if fields is None or not words:
        return words
    numbers = list(words)
    if rrtype in _WITH_FLAGS:
        numbers[0] = _flags(words[0])
    for at, mnemonics in fields.items():
        if at < len(numbers):
            numbers[at] = str(mnemonics.get(numbers[at].upper(), numbers[at]))
    return numbers


def _flags(text: str) -> str:
    if text[:2].lower() == "0x":
        return str(int(text, 16))
    names = text.upper().split("|")
    return str(reduce(or_, map(_FLAGS.__getitem__, names))) if _FLAGS.keys() >= set(names) else text
