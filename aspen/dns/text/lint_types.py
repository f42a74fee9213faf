"""Lint checks for the common mistakes with each record type, most of which RFC 1912 describes.

Each check sees one record, and returns a warning or an empty string. It stays silent about anything that
ordinary zones do on purpose, such as private addresses or short TTLs.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from aspen.dns.text.reverse import address_of, is_reverse, parse_address
from aspen.dns.wire.message import AAAA, CNAME, DNAME, DS, HTTPS, MX, NS, SOA, SRV, SVCB, A
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text, relative_to, split_labels

NULL_MX: Final = b"\0\0" + ROOT
"""The RDATA of `MX 0 .`, which declares that a domain accepts no mail (RFC 7505)."""
_PTR: Final = 12
_NAPTR: Final = 35
_TLSA: Final = 52
_CAA: Final = 257

_IPV4_BROADCAST: Final = b"\xff\xff\xff\xff"
_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
_IPV6_LINK_LOCAL: Final = re.compile(rb"\xfe[\x80-\xbf]")
_URL_PART: Final = re.compile(rb"[:@,]|(?<!\d)/|/(?!\d)")
"""A character of a URL, an email address or a list. A slash is allowed between digits (RFC 2317)."""
_LOCALHOST: Final = b"\x09localhost\0"
_INVALID: Final = b"\x07invalid\0"
"""The name server of a catalog zone (RFC 9432 §4)."""
_MAX_NEGATIVE_TTL_S: Final = 86_400
_TLSA_DIGEST_BYTES: Final = {1: 32, 2: 64}
_OBSOLETE_DS_DIGESTS: Final = {1: "SHA-1", 3: "GOST"}
_OBSOLETE_ALGORITHMS: Final = {1: "RSAMD5", 3: "DSA", 6: "DSA-NSEC3-SHA1", 12: "ECC-GOST"}
_CAA_ISSUE_TAGS: Final = ("issue", "issuewild", "issuemail", "issuevmc")
_CAA_TAGS: Final = (*_CAA_ISSUE_TAGS, "iodef", "contactemail", "contactphone")
_CAA_ISSUER: Final = re.compile(rb"(?:[a-z0-9-]+\.)*[a-z0-9-]+|", re.IGNORECASE)
_CAA_CRITICAL: Final = 128


def lint_by_type(owner: bytes, rrtype: int, rdata: bytes) -> str:
    check = _CHECKS.get(rrtype)
    try:
        return check(owner, rdata) if check else ""
    except IndexError, ValueError:  # Older versions stored malformed data, which the zone check reports.
        return ""


def _lint_a(_owner: bytes, rdata: bytes) -> str:
    is_multicast = len(rdata) == 4 and 224 <= rdata[0] <= 239
    if is_multicast or rdata == _IPV4_BROADCAST:
        return "a multicast or broadcast address doesn't identify a host"
    return ""


def _lint_aaaa(_owner: bytes, rdata: bytes) -> str:
    if rdata.startswith(_IPV4_MAPPED_PREFIX):
        return "clients can't connect to an IPv4-mapped address; use an A record (RFC 4291 §2.5.5.2)"
    if _IPV6_LINK_LOCAL.match(rdata):
        return "clients can't connect to a link-local address, which lacks its interface (RFC 4472 §2.1)"
    return ""


def _lint_target(target: bytes) -> str:
    """Check a name that a record refers to."""
    labels = split_labels(target)
    if labels and labels[-1][-1:].isdigit() and parse_address(name_to_text(target).removesuffix(".")):
        return "the target is an IP address, but it must be a name"
    if any(map(_URL_PART.search, labels)):
        return "the target must be a single name, without `https://`, a port or a path"
    if not target.isascii():
        return "the target is not ASCII; use its xn-- form (RFC 5890)"
    return ""


def _lint_host(target: bytes) -> str:
    """Check the target of an NS, MX or SRV record. The zone check tests its syntax and its addresses."""
    if len(split_labels(target)) == 1 and target.lower() != _LOCALHOST:
        return "the target is a top-level domain: did you mean a name in this zone, without the trailing dot?"
    return ""


def _lint_cname(_owner: bytes, rdata: bytes) -> str:
    return _lint_target(rdata)


def _lint_dname(owner: bytes, rdata: bytes) -> str:
    if relative_to(rdata.lower(), owner) is not None:
        return "the target is at or below the DNAME itself, so lookups loop (RFC 6672 §2.2)"
    return _lint_target(rdata)


def _lint_ns(owner: bytes, rdata: bytes) -> str:
    if rdata == ROOT:
        return "the root is not a name server"
    return "" if owner == ROOT or rdata.lower() == _INVALID else _lint_host(rdata)


def _lint_mx(_owner: bytes, rdata: bytes) -> str:
    exchange = rdata[2:].lower()  # It follows the preference.
    if exchange == ROOT and rdata != NULL_MX:
        return "a null MX must have the preference 0 (RFC 7505 §3)"
    if exchange == _LOCALHOST:
        return "senders would deliver to themselves; to refuse all mail, use the null MX `0 .` (RFC 7505)"
    return _lint_host(exchange)


def _lint_srv(owner: bytes, rdata: bytes) -> str:
    port = int.from_bytes(rdata[4:6])  # It follows the priority and the weight.
    target = rdata[6:]
    if not any(label.startswith((b"_", b"*")) for label in split_labels(owner)):
        return "clients look for SRV records at a name such as _sip._tcp (RFC 2782)"
    if port == 0 and target != ROOT:
        return "the port is 0; the fields are priority, weight, port and target"
    return _lint_host(target)


def _lint_ptr(owner: bytes, rdata: bytes) -> str:
    labels = split_labels(owner)
    if any(label.startswith((b"_", b"*")) for label in labels):  # DNS-SD (RFC 6763), or a wildcard.
        return ""
    name = name_to_text(owner)
    if is_reverse(name):
        if address_of(name) is None:
            return "the name isn't the reverse name of an address, so no lookup finds the record"
        if len(split_labels(rdata)) == 1 and rdata.lower() != _LOCALHOST:
            return "the host name lacks its domain (RFC 1912 §2.1)"
    return _lint_target(rdata)


def _lint_soa(_owner: bytes, rdata: bytes) -> str:
    contact = rdata[label_offsets(rdata)[-1] + 1 :]  # It follows the primary name server.
    refresh_s, retry_s, expire_s, negative_ttl_s = (
        int.from_bytes(rdata[-16:][offset : offset + 4]) for offset in range(0, 16, 4)
    )
    if any(b"@" in label for label in split_labels(contact)):
        return "the contact must have a dot instead of the `@` (RFC 1912 §2.2)"
    if expire_s < max(refresh_s, retry_s):
        return "EXPIRE is less than REFRESH or RETRY, so the zone expires on secondaries (RFC 1912 §2.2)"
    if negative_ttl_s > _MAX_NEGATIVE_TTL_S:
        return "the negative TTL is more than a day, so a new name may stay unknown that long (RFC 2308 §5)"
    return ""


def _lint_svcb(_owner: bytes, rdata: bytes) -> str:
    target = rdata[2:]  # It follows the priority, and the parameters follow it.
    return _lint_target(target[: label_offsets(target)[-1] + 1])


def _lint_naptr(_owner: bytes, rdata: bytes) -> str:
    # ORDER and PREFERENCE take four bytes. FLAGS, SERVICES and REGEXP are length-prefixed strings.
    services_at = 5 + rdata[4]
    regexp_at = services_at + 1 + rdata[services_at]
    replacement = rdata[regexp_at + 1 + rdata[regexp_at] :]
    if rdata[regexp_at] and replacement != ROOT:
        return "a record with a regular expression must have `.` as its replacement (RFC 3403 §4.1)"
    return ""


def _lint_ds(_owner: bytes, rdata: bytes) -> str:
    algorithm, digest_type = rdata[2:4]  # They follow the key tag.
    if algorithm in _OBSOLETE_ALGORITHMS:
        return f"resolvers no longer validate the algorithm {_OBSOLETE_ALGORITHMS[algorithm]} (RFC 8624 §3.1)"
    if digest_type in _OBSOLETE_DS_DIGESTS:
        return f"{_OBSOLETE_DS_DIGESTS[digest_type]} digests are obsolete; use digest type 2 (RFC 8624 §3.3)"
    return ""


def _lint_tlsa(_owner: bytes, rdata: bytes) -> str:
    usage, selector, matching_type = rdata[:3]
    if usage > 3 or selector > 1 or matching_type > 2:
        return "clients only know usages 0 to 3, selectors 0 and 1, and matching types 0 to 2 (RFC 6698 §2.1)"
    digest_bytes = len(rdata[3:])
    expected_bytes = _TLSA_DIGEST_BYTES.get(matching_type, digest_bytes)
    if digest_bytes != expected_bytes:
        return f"the digest has {digest_bytes} bytes, but one of its matching type has {expected_bytes}"
    return ""  # The name isn't checked, because services often share one record through CNAMEs (RFC 7671 §6).


def _lint_caa(_owner: bytes, rdata: bytes) -> str:
    flags, tag_length = rdata[:2]
    tag = rdata[2 : 2 + tag_length].decode("ascii").lower()
    value = rdata[2 + tag_length :]
    if tag not in _CAA_TAGS:
        effect = "refuse to issue any certificate" if flags & _CAA_CRITICAL else "ignore the record"
        return f"CAs that don't know the tag `{tag}` {effect}; the usual ones are issue, issuewild and iodef"
    if flags & ~_CAA_CRITICAL:
        return "the flags must be 0 or 128 (RFC 8659 §4.1)"
    if tag in _CAA_ISSUE_TAGS and not _CAA_ISSUER.fullmatch(value.partition(b";")[0].strip()):
        return "the value must be the domain of one CA, such as letsencrypt.org, or no CA may issue"
    if tag == "iodef" and not value.lower().startswith((b"mailto:", b"http://", b"https://")):
        return "the value must start with mailto: or https:// (RFC 8659 §4.4)"
    return ""


_CHECKS: Final[Mapping[int, Callable[[bytes, bytes], str]]] = {
    A: _lint_a,
    AAAA: _lint_aaaa,
    CNAME: _lint_cname,
    DNAME: _lint_dname,
    DS: _lint_ds,
    HTTPS: _lint_svcb,
    MX: _lint_mx,
    NS: _lint_ns,
    SOA: _lint_soa,
    SRV: _lint_srv,
    SVCB: _lint_svcb,
    _CAA: _lint_caa,
    _NAPTR: _lint_naptr,
    _PTR: _lint_ptr,
    _TLSA: _lint_tlsa,
}
