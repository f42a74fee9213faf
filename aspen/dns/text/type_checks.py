"""RDATA checks that BIND performs and dnspython doesn't.

BIND aborts a zone transfer at a record that fails one of them, so Aspen rejects such records on input.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.text.location import check_location
from aspen.dns.text.substitution import check_substitution
from aspen.dns.wire.name import label_offsets, read_rdata_name
from aspen.errors import InputError

_DIGEST_BYTES: Final = {1: 20, 2: 32, 3: 32, 4: 48}
"""The length of each digest type: SHA-1, SHA-256, GOST and SHA-384."""
MIN_RDATA_BYTES: Final = {
    **dict.fromkeys(("NSAP", "DHCID", "OPENPGPKEY", "HHIT", "BRID"), 1),
    **dict.fromkeys(("DS", "DNSKEY", "RKEY", "CDS", "CDNSKEY", "TA", "DLV"), 5),
    "CERT": 6,
}
"""The minimum RDATA length of types whose last field must not be empty."""
BIND_CHECKED_TYPES: Final = {"WKS", "X25", "KEY", "LOC", "NAPTR", "IPSECKEY", "RRSIG", "NSEC", "NSEC3"}
"""The types that `check_like_bind` checks, in addition to those in `MIN_RDATA_BYTES`."""
_KEY_FLAGS_NO_KEY: Final = 0xC0
_GATEWAY_IS_NAME: Final = 3
_GATEWAY_BYTES: Final = (0, 4, 16)
"""The length of an IPSECKEY gateway for the types 0 (none), 1 (IPv4) and 2 (IPv6)."""
_RRSIG_SIGNER_OFFSET: Final = 18
_SHA1: Final = 1


def check_like_bind(type_name: str, rdata: bytes) -> None:
    """Check RDATA that has already been parsed. Raises `InputError`, `ValueError` or `IndexError`."""
    match type_name:
        case "WKS" if len(rdata) > 5 and rdata[-1] == 0:  # The bitmap follows 5 bytes: address and protocol.
            raise InputError("the bitmap has trailing zero bytes (RFC 1035 §3.4.2)")
        case "X25" if len(rdata) < 5 or not rdata[1:].isdigit():
            raise InputError("a PSDN address must consist of at least four digits (RFC 1183 §3.1)")
        case "KEY":
            lacks_key = len(rdata) == 4  # Only the flags, the protocol and the algorithm.
            declares_no_key = rdata[0] & _KEY_FLAGS_NO_KEY == _KEY_FLAGS_NO_KEY
            if lacks_key != declares_no_key:
                raise InputError("the key must be omitted if and only if NOKEY is set (RFC 2535 §3.1.2)")
        case "LOC":
            check_location(rdata)
        case "NAPTR":
            # ORDER and PREFERENCE take four bytes. FLAGS, SERVICES and REGEXP are length-prefixed strings.
            services_at = 5 + rdata[4]
            regexp_at = services_at + 1 + rdata[services_at]
            check_substitution(rdata[regexp_at + 1 : regexp_at + 1 + rdata[regexp_at]])
        case "IPSECKEY":
            gateway_type = rdata[1]
            gateway_and_key = rdata[3:]
            if gateway_type == _GATEWAY_IS_NAME:
                _, gateway_bytes = read_rdata_name(gateway_and_key, 0)
            else:
                gateway_bytes = _GATEWAY_BYTES[gateway_type]
            if len(gateway_and_key) == gateway_bytes:
                raise InputError("the key is missing")
        case "RRSIG":
            signer, end = read_rdata_name(rdata, _RRSIG_SIGNER_OFFSET)
            if end == len(rdata):
                raise InputError("the signature is missing")
            owner_labels = rdata[3]
            signer_labels = len(label_offsets(signer)) - 1  # The root label doesn't count.
            if signer_labels > owner_labels:
                raise InputError("the signer's name is longer than the owner name (RFC 4034 §3.1.3, §3.1.7)")
        case "NSEC" if len(rdata) == read_rdata_name(rdata, 0)[1]:  # The RDATA ends after the next name.
            raise InputError("the type bitmap is empty (RFC 4034 §4.1.2)")
        case "NSEC3" if rdata[0] == _SHA1:
            salt_bytes = rdata[4]
            hash_bytes = rdata[5 + salt_bytes]
            if hash_bytes != _DIGEST_BYTES[_SHA1]:
                raise InputError(
                    "the next hashed owner name has the wrong length for SHA-1 (RFC 5155 §3.1.7)"
                )
        case "RKEY" if any(rdata[:2]):
            raise InputError("the flags must be 0")
        case "TA":
            digest_type = rdata[3]
            digest = rdata[4:]
            if digest_type in _DIGEST_BYTES and len(digest) != _DIGEST_BYTES[digest_type]:
                raise InputError("the digest has the wrong length for its type")
