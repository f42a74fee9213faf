"""Finds problems in a stored zone: records that Aspen would refuse today, and probable mistakes.

A problem breaks a rule of Aspen, or makes BIND refuse the zone. A warning is what `named-checkzone` or
`kzonecheck` reports beside that, or a name that seems to lack its final dot.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Final, Literal, NamedTuple

import msgspec

from aspen.dns.answer.lookup import Verdict, search
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.dnssec.signer import expire_fault
from aspen.dns.dnssec.verify import VerifiedZone, ZoneVerifier
from aspen.dns.text.lint import doubt, doubt_of_texts
from aspen.dns.text.presentation import CHECKED_BY_FORM, RDATA, format_rdata, type_name
from aspen.dns.wire.message import AAAA, ANY, CNAME, DNAME, HTTPS, MX, NS, SOA, SRV, SVCB, TXT, A
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.entry_checks import PTR, SIGNED_TYPES, ZONEMD, check_entry, check_place
from aspen.dns.zones.rules import ZoneRecord, check_delegation, check_node, check_target
from aspen.dns.zones.zone import Node, ZoneReader
from aspen.errors import ZoneRuleError
from aspen.limits import DNSSEC_WARN_S, ZONE_CHECK_DATA_CHARS, ZONE_CHECK_TARGETS

Level = Literal["problem", "warning"]

_TWICE: Final = "ends in the zone's name twice: was a final dot left out?"
_NO_SUCH_NAME: Final = "there is no such name in this zone: was a final dot left out?"
_HOST_NAME: Final = "host-name"
_NO_HOST: Final = "isn't a host name (RFC 1123 §2.1), which BIND's `check-names` refuses"
_HOST_LABEL: Final = re.compile(rb"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?", re.IGNORECASE)
_OF_HOSTS: Final = frozenset({A, AAAA, MX})
"""Their owners are hosts."""
_GLUE: Final = frozenset({A, AAAA})
_SPF: Final = 99
_UNREAD_SPF: Final = "mail servers read the policy in a TXT record only (RFC 7208 §3.1)"
_OLD_DIGEST: Final = "it is of another serial, so servers refuse the zone: delete it (RFC 8976 §4)"
_REFERRING: Final = {CNAME: 0, PTR: 0, DNAME: 0, SVCB: 2, HTTPS: 2}
"""Type → offset of the name in the RDATA."""
_TARGETS: Final = {NS: 0, MX: 2, SRV: 6}
"""Type → offset of the host name in the RDATA."""


class ZoneFinding(msgspec.Struct, frozen=True):
    """A problem or warning about a name, or about its records of one type."""

    level: Level
    name: str
    """Absolute."""
    type: str
    """Empty if the finding is about the name."""
    rule: str
    """A short name for the kind of finding, for programs."""
    reason: str


def check_zone(zone: ZoneReader, only: bytes | None = None) -> Iterator[ZoneFinding | None]:
    """All findings, or those of one name, in canonical order of their names. Yields None after each name, so
    that the caller can let other tasks have their turn."""
    apex = zone.apex
    twice = apex[:-1] + apex if apex != ROOT else None
    fault_of = lru_cache(ZONE_CHECK_TARGETS)(partial(_fault_of, zone))
    signed: set[int] = set()
    cut = None if only is None else _cut_above(zone, only)
    for owner, node in zone.walk() if only is None else [(only, zone.node(only) or {})]:
        try:
            check_node(owner, node, apex, lenient=True)
        except ZoneRuleError as error:
            yield ZoneFinding("problem", name_to_text(owner), "", error.rule, error.reason)
        try:
            check_delegation(owner, node, apex)
        except ZoneRuleError as error:
            yield ZoneFinding("warning", name_to_text(owner), "", error.rule, error.reason)
        if twice is not None and relative_to(owner, twice) is not None:
            yield ZoneFinding("warning", name_to_text(owner), "", "missing-dot", f"the name {_TWICE}")
        if cut is not None and relative_to(owner, cut) is None:
            cut = None
        if cut is not None and (node.keys() - _GLUE or (only and node and not _is_server(zone, cut, owner))):
            reason = f"the name lies below the delegation of {name_to_text(cut)}, whose servers answer for it"
            yield ZoneFinding("warning", name_to_text(owner), "", "below-delegation", reason)
        if _OF_HOSTS & node.keys() and not _is_host(_host_part(relative_to(owner, apex) or b"")):
            yield ZoneFinding("warning", name_to_text(owner), "", _HOST_NAME, f"the name {_NO_HOST}")
        if _SPF in node and not any(text[1:7].lower() == b"v=spf1" for text in _rdatas(node, TXT)):
            yield ZoneFinding("warning", name_to_text(owner), type_name(_SPF), "spf", _UNREAD_SPF)
        digests = _rdatas(node, ZONEMD) if owner == apex else ()
        if digests and all(int.from_bytes(each[:4]) != zone.serial for each in digests):
            yield ZoneFinding("warning", name_to_text(owner), type_name(ZONEMD), "zonemd", _OLD_DIGEST)
        if reason := doubt_of_texts(owner, _rdatas(node, TXT)):
            yield ZoneFinding("warning", name_to_text(owner), type_name(TXT), "doubt", reason)
        for rrtype, rrset in sorted(node.items()):
            if rrtype not in signed:  # such a zone has them at every name: told once
                yield from _refused(owner, rrtype, rrset, apex)
                signed |= SIGNED_TYPES & {rrtype}
            for rdata in rrset.rdatas:
                if reason := doubt(owner, rrtype, rdata):
                    yield _of_record("warning", owner, rrtype, rdata, "doubt", reason)
                if twice is not None and twice in rdata.lower():
                    yield _of_record("warning", owner, rrtype, rdata, "missing-dot", f"it {_TWICE}")
                elif rrtype in _REFERRING and _is_missing(zone, rdata[_REFERRING[rrtype] :].lower()):
                    yield _of_record("warning", owner, rrtype, rdata, "missing-dot", _NO_SUCH_NAME)
                if rrtype not in _TARGETS:
                    continue
                try:
                    check_target(ZoneRecord(owner, rrtype, rrset.ttl, rdata), apex)
                except ZoneRuleError as error:
                    yield _of_record("warning", owner, rrtype, rdata, error.rule, error.reason)
                    continue
                target = rdata[_TARGETS[rrtype] :].lower()
                if not _is_host(target):
                    yield _of_record("warning", owner, rrtype, rdata, _HOST_NAME, f"its target {_NO_HOST}")
                if cut is not None or target == ROOT or relative_to(target, apex) is None:
                    continue
                fault = fault_of(target)
                delegates = rrtype == NS and owner != apex
                if fault is None and _is_foreign(zone, target):
                    yield _of_record("warning", owner, rrtype, rdata, "missing-dot", _NO_SUCH_NAME)
                elif fault is not None and (delegates or not fault.is_glue):
                    level: Level = "problem" if rrtype == NS and not delegates else "warning"
                    yield _of_record(level, owner, rrtype, rdata, fault.rule, fault.reason)
        if NS in node and owner != apex and cut is None:
            cut = owner
        yield None


def check_signatures(zone: VerifiedZone, now_s: int, *, renewed: bool) -> Iterator[ZoneFinding | None]:
    """As `check_zone`, for the DNSSEC records of a signed zone. `renewed`: Aspen replaces its signatures."""
    verifier = ZoneVerifier(zone, now_s)
    for fault in verifier.faults():
        if fault is None:
            yield None
        else:
            rrtype = type_name(fault.rrtype) if fault.rrtype else ""
            yield ZoneFinding("problem", name_to_text(fault.owner), rrtype, "dnssec", fault.reason)
    if renewed and (reason := expire_fault(zone.apex, (zone.node(zone.apex) or {})[SOA])):
        yield ZoneFinding("warning", name_to_text(zone.apex), type_name(SOA), "expire", reason)
    left_s = verifier.expires_s - now_s
    if left_s < DNSSEC_WARN_S and not renewed:
        reason = f"the first signature expires in {left_s / 86_400:.1f} days: import the zone again"
        yield ZoneFinding("warning", name_to_text(zone.apex), type_name(RRSIG), "dnssec", reason)


def _refused(owner: bytes, rrtype: int, rrset: RRset, apex: bytes) -> Iterator[ZoneFinding]:
    """Records that would be refused now."""
    check = check_place if rrtype in CHECKED_BY_FORM else check_entry
    for rdata in rrset.rdatas:
        try:
            check(ZoneRecord(owner, rrtype, rrset.ttl, rdata), apex)
        except ZoneRuleError as error:
            if error.rule != RDATA:  # it is the same with all of them
                yield ZoneFinding("problem", name_to_text(owner), type_name(rrtype), error.rule, error.reason)
                return
            yield _of_record("problem", owner, rrtype, rdata, error.rule, error.reason)


def _host_part(owner: bytes) -> bytes:
    """Labels that must be a host's: not those of wildcards and of Active Directory's global catalog."""
    return owner.removeprefix(b"\1*").removeprefix(b"\2gc\6_msdcs")


def _is_host(name: bytes) -> bool:
    """Whether all labels of a name, which may lack its root, are those of a host name (RFC 1123 §2.1)."""
    at = 0
    while at < len(name) and name[at]:
        end = at + 1 + name[at]
        if not _HOST_LABEL.fullmatch(name, at + 1, end):
            return False
        at = end
    return True


def _cut_above(zone: ZoneReader, owner: bytes) -> bytes | None:
    """The delegation that a name lies below."""
    above = label_offsets(owner)[1 : -len(label_offsets(zone.apex))]
    return next((owner[at:] for at in above if NS in (zone.node(owner[at:]) or {})), None)


def _is_server(zone: ZoneReader, cut: bytes, name: bytes) -> bool:
    """Whether a delegation needs a name's address. Others may, too: that takes longer to find out."""
    return name in map(bytes.lower, _rdatas(zone.node(cut) or {}, NS))


def _rdatas(node: Node, rrtype: int) -> tuple[bytes, ...]:
    return node[rrtype].rdatas if rrtype in node else ()


def _is_missing(zone: ZoneReader, rdata: bytes) -> bool:
    """Whether the name that `rdata` begins with is in the zone, but doesn't exist."""
    target = rdata[: label_offsets(rdata)[-1] + 1]
    if relative_to(target, zone.apex) is None:
        return False
    return _is_foreign(zone, target) or search(zone, target, ANY).verdict is Verdict.NXDOMAIN


def _is_foreign(zone: ZoneReader, target: bytes) -> bool:
    """Whether not even the last label before the apex exists, as in `mail.example.net`. A wildcard at
    the apex may stand for it."""
    offsets = label_offsets(target)
    below_apex = len(offsets) - len(label_offsets(zone.apex))
    return below_apex > 1 and zone.node(target[offsets[below_apex - 1] :]) is None


class _Fault(NamedTuple):
    """Why a host name has no address."""

    rule: str
    reason: str
    is_glue: bool = False
    """The name is below a delegation, so only delegations need its address."""


def _fault_of(zone: ZoneReader, target: bytes) -> _Fault | None:
    for qtype in (A, AAAA):
        found = search(zone, target, qtype)
        if found.verdict is Verdict.DATA:
            return None
        if found.verdict is Verdict.ALIAS:
            return _Fault("target-alias", "the name is an alias (RFC 2181 §10.3)")
        if found.verdict is Verdict.REDIRECT:
            return _Fault("target-alias", "the name lies below a DNAME (RFC 2181 §10.3)")
        if found.verdict is Verdict.REFERRAL:
            if _GLUE & (zone.node(target) or {}).keys():
                return None
            return _Fault("no-glue", "the name lies below a delegation and has no A or AAAA", is_glue=True)
    return _Fault("no-address", "the name is in this zone and has no A or AAAA")


def _of_record(level: Level, owner: bytes, rrtype: int, rdata: bytes, rule: str, reason: str) -> ZoneFinding:
    shown = format_rdata(rrtype, rdata)
    if len(shown) > ZONE_CHECK_DATA_CHARS:
        shown = shown[:ZONE_CHECK_DATA_CHARS] + "…"
    return ZoneFinding(level, name_to_text(owner), type_name(rrtype), rule, f"{shown}: {reason}")
