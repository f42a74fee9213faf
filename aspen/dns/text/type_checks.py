"""Checks of RDATA that BIND makes and dnspython doesn't. A record that fails them would end zone transfers to
BIND. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from aspen.dns.text.location import check_location
from aspen.dns.text.substitution import check_substitution
from aspen.dns.wire.name import label_offsets, read_rdata_name
from aspen.errors import InputError

_DIGEST_BYTES: Final = {1: 20, 2: 32, 3: 32, 4: 48}
"""By digest type: SHA-1, SHA-256, GOST, SHA-384."""


def _check_naptr(rdata: bytes) -> None:
    at = 4
    for _ in range(2):
        at += 1 + rdata[at]
    check_substitution(rdata[at + 1 : at + 1 + rdata[at]])


def _check_x25(rdata: bytes) -> None:
    if len(rdata) < 5 or not rdata[1:].isdigit():
        raise InputError("a PSDN address has at least four digits and nothing else (RFC 1183 §3.1)")


def _check_key(rdata: bytes) -> None:
    if (len(rdata) == 4) is not (rdata[0] & 0xC0 == 0xC0):
        raise InputError("its flags and its key don't agree about whether there is one (RFC 2535 §3.1.2)")


def _check_signature(rdata: bytes) -> None:
    signer, end = read_rdata_name(rdata, 18)
    if end == len(rdata):
        raise InputError("its signature is missing")
    if len(label_offsets(signer)) - 1 > rdata[3]:
        raise InputError("the signer's name is longer than the name that is signed (RFC 4034 §3.1.3, §3.1.7)")


def _check_nsec(rdata: bytes) -> None:
    if len(rdata) == read_rdata_name(rdata, 0)[1]:
        raise InputError("it lists no type (RFC 4034 §4.1.2)")


def _check_nsec3(rdata: bytes) -> None:
    if rdata[0] == 1 and rdata[5 + rdata[4]] != _DIGEST_BYTES[1]:
        raise InputError("its next hashed owner name isn't one of SHA-1 (RFC 5155 §3.1.7)")


def _check_ipseckey(rdata: bytes) -> None:
    gateway = rdata[3:]
    length = read_rdata_name(gateway, 0)[1] if rdata[1] == 3 else (0, 4, 16)[rdata[1]]
    if len(gateway) == length:
        raise InputError("its key is missing")


def _check_rkey(rdata: bytes) -> None:
    if any(rdata[:2]):
        raise InputError("its flags are 0")


def _check_trust_anchor(rdata: bytes) -> None:
    if len(rdata) - 4 != _DIGEST_BYTES.get(rdata[3], len(rdata) - 4):
        raise InputError("its digest has another length")


def _check_wks(rdata: bytes) -> None:
    if len(rdata) > 5 and not rdata[-1]:
        raise InputError("its bitmap ends in zeros (RFC 1035 §3.4.2)")


LEAST_OCTETS: Final[dict[int, int]] = {
    **dict.fromkeys((22, 49, 61, 67, 68), 1),
    **dict.fromkeys((43, 48, 57, 59, 60, 32_768, 32_769), 5),
    37: 6,
}
"""The least size by type: NSAP, DHCID, OPENPGPKEY, HHIT and BRID; DS, DNSKEY, RKEY, CDS, CDNSKEY, TA and DLV;
CERT."""
FURTHER_CHECKS: Final[dict[int, Callable[[bytes], None]]] = {
    11: _check_wks,
    19: _check_x25,
    25: _check_key,
    29: check_location,
    35: _check_naptr,
    45: _check_ipseckey,
    46: _check_signature,
    47: _check_nsec,
    50: _check_nsec3,
    57: _check_rkey,
    32_768: _check_trust_anchor,
}
"""By type. They raise `InputError`, `ValueError` or `IndexError`."""
