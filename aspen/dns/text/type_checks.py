"""Checks of RDATA that BIND makes and dnspython doesn't. A record that fails them would end zone transfers to
BIND. Pure."""

from __future__ import annotations

from typing import Final

from aspen.dns.text.location import check_location
from aspen.dns.text.substitution import check_substitution
from aspen.dns.wire.name import label_offsets, read_rdata_name
from aspen.errors import InputError

_DIGEST_BYTES: Final = {1: 20, 2: 32, 3: 32, 4: 48}
"""By digest type: SHA-1, SHA-256, GOST, SHA-384."""
LEAST_OCTETS: Final = {
    **dict.fromkeys(("NSAP", "DHCID", "OPENPGPKEY", "HHIT", "BRID"), 1),
    **dict.fromkeys(("DS", "DNSKEY", "RKEY", "CDS", "CDNSKEY", "TA", "DLV"), 5),
    "CERT": 6,
}
CHECKED_FURTHER: Final = {"WKS", "X25", "KEY", "LOC", "NAPTR", "IPSECKEY", "RRSIG", "NSEC", "NSEC3"}
"""With those of `LEAST_OCTETS`, all types of `check_further`."""


def check_further(type_name: str, rdata: bytes) -> None:
    """Check RDATA whose fields can be read. Raises `InputError`, `ValueError` or `IndexError`."""
    match type_name:
        case "WKS" if len(rdata) > 5 and not rdata[-1]:
            raise InputError("its bitmap ends in zeros (RFC 1035 §3.4.2)")
        case "X25" if len(rdata) < 5 or not rdata[1:].isdigit():
            raise InputError("a PSDN address has at least four digits and nothing else (RFC 1183 §3.1)")
        case "KEY" if (len(rdata) == 4) is not (rdata[0] & 0xC0 == 0xC0):
            raise InputError("its flags and its key don't agree about whether there is one (RFC 2535 §3.1.2)")
        case "LOC":
            check_location(rdata)
        case "NAPTR":
            services = 5 + rdata[4]
            at = services + 1 + rdata[services]
            check_substitution(rdata[at + 1 : at + 1 + rdata[at]])
        case "IPSECKEY":
            gateway = rdata[3:]
            if len(gateway) == (read_rdata_name(gateway, 0)[1] if rdata[1] == 3 else (0, 4, 16)[rdata[1]]):
                raise InputError("its key is missing")
        case "RRSIG":
            signer, end = read_rdata_name(rdata, 18)
            if end == len(rdata):
                raise InputError("its signature is missing")
            if len(label_offsets(signer)) - 1 > rdata[3]:
                reason = "the signer's name is longer than the name that is signed (RFC 4034 §3.1.3, §3.1.7)"
                raise InputError(reason)
        case "NSEC" if len(rdata) == read_rdata_name(rdata, 0)[1]:
            raise InputError("it lists no type (RFC 4034 §4.1.2)")
        case "NSEC3" if rdata[0] == 1 and rdata[5 + rdata[4]] != _DIGEST_BYTES[1]:
            raise InputError("its next hashed owner name isn't one of SHA-1 (RFC 5155 §3.1.7)")
        case "RKEY" if any(rdata[:2]):
            raise InputError("its flags are 0")
        case "TA" if len(rdata) - 4 != _DIGEST_BYTES.get(rdata[3], len(rdata) - 4):
            raise InputError("its digest has another length")
