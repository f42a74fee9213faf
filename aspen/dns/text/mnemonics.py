"""Mnemonics for the numeric fields of key, signature and certificate records, such as `RSASHA256` for 8.

The names come from RFC 2535 §3.1.2 and §3.1.3, RFC 4034 §A.1, RFC 4398 §2.1 and the IANA registries. BIND's
additional spellings, such as ECDSA256, are accepted too.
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

_KEY_TYPES: Final = frozenset({25, 48, 57, 60})
"""KEY, DNSKEY, RKEY and CDNSKEY. Their first field holds the key flags, which may be written in hex."""
_MNEMONICS_BY_TYPE: Final[Mapping[int, Mapping[int, Mapping[str, int]]]] = {
    **{rrtype: {1: _PROTOCOLS, 2: ALGORITHMS} for rrtype in _KEY_TYPES},
    **{rrtype: {1: ALGORITHMS} for rrtype in (24, 46)},  # SIG, RRSIG
    **{rrtype: {1: ALGORITHMS, 2: _DIGESTS} for rrtype in (43, 59, 32_768, 32_769)},  # DS, CDS, TA, DLV
    **{rrtype: {0: {"SHA-1": 1}} for rrtype in (50, 51)},  # NSEC3, NSEC3PARAM
    37: {0: _CERTIFICATES, 2: ALGORITHMS},  # CERT
}
"""For each record type, maps the position of a field to the mnemonics that the field accepts."""


def resolve_mnemonics(rrtype: int, words: Sequence[str]) -> Sequence[str]:
    """Replace mnemonics with their numbers. Unknown words are left for the record parser to reject."""
    fields = _MNEMONICS_BY_TYPE.get(rrtype)
    if fields is None or not words:
        return words
    resolved = list(words)
    if rrtype in _KEY_TYPES:
        resolved[0] = _resolve_flags(words[0])
    for position, mnemonics in fields.items():
        if position < len(resolved):
            resolved[position] = str(mnemonics.get(resolved[position].upper(), resolved[position]))
    return resolved


def _resolve_flags(text: str) -> str:
    """Convert hexadecimal flags, or flag names joined with `|`, to a decimal number."""
    if text[:2].lower() == "0x":
        return str(int(text, 16))
    names = text.upper().split("|")
    if not all(name in _FLAGS for name in names):
        return text
    return str(reduce(or_, (_FLAGS[name] for name in names)))
