"""Checks a stored zone for invalid records and likely mistakes.

A *problem* violates one of Aspen's current rules, or would make BIND reject the zone. A *warning* is anything
else that `named-checkzone` or `kzonecheck` would report, a name that seems to lack its trailing dot, or one
of the common mistakes in RFC 1912.

`change_check` applies these checks to the names that a change can affect. If a new check reads any name
besides the one that it reports, that module must know about it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgspec

from aspen.base.limits import DNSSEC_WARN_S
from aspen.dns.answer.lookup import Verdict, get_parent_name, search
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.dnssec.signer import check_soa_expire
from aspen.dns.dnssec.verify import VerifiableZone, ZoneVerifier
from aspen.dns.text.lint import joined_text, lint_record, lint_txt_rrset
from aspen.dns.text.lint_mail import forbids_all_senders, lint_policy_at_apex
from aspen.dns.text.lint_types import NULL_MX
from aspen.dns.text.presentation import FULLY_PARSED_TYPES, RDATA, format_rdata, type_name
from aspen.dns.text.reverse import parse_address
from aspen.dns.wire.message import AAAA, ANY, CNAME, DNAME, DS, HTTPS, MX, NS, PTR, SOA, SRV, SVCB, TXT, A
from aspen.dns.wire.name import ROOT, ancestor_offsets, label_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.entry_checks import (
    DNSSEC_TYPES,
    REVERSE_SUFFIX,
    ZONEMD,
    check_entry,
    check_placement,
)
from aspen.dns.zones.rules import ZoneRecord, check_delegation, check_node, check_target
from aspen.dns.zones.zone import WILDCARD, Node, ZoneReader
from aspen.errors import ZoneRuleError
from aspen.operations.findings import Fix, Level, ZoneFinding

# A zone check finds CNAME loops of up to this many names.
_ZONE_CHECK_CNAMES: Final = 16
# Record data is truncated to this length in a finding.
_ZONE_CHECK_DATA_CHARS: Final = 120
# A check caches the address lookups of this many host names.
_ZONE_CHECK_TARGETS: Final = 4_096

_REPEATED_APEX: Final = "ends in the zone's name twice: is a trailing dot missing?"
_NO_SUCH_NAME: Final = "there is no such name in this zone: is a trailing dot missing?"
_NOT_A_HOST_NAME: Final = "isn't a valid host name (RFC 1123 §2.1), so BIND's `check-names` rejects it"
_OBSOLETE_SPF: Final = "mail servers read the policy only from a TXT record (RFC 7208 §3.1)"
_STALE_DIGEST: Final = (
    "the digest is for another serial, so servers will reject the zone: delete it (RFC 8976 §4)"
)

# The rule IDs are part of the API. Every warning from `aspen.dns.text.lint` has the ID "doubt".
_LINT_RULE: Final = "doubt"
_HOST_NAME_RULE: Final = "host-name"
_HOST_LABEL: Final = re.compile(rb"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?", re.IGNORECASE)
_HOST_OWNER_TYPES: Final = frozenset({A, AAAA, MX})
"""Types whose owner must be a valid host name."""
_GLUE_TYPES: Final = frozenset({A, AAAA})
_SPF: Final = 99
_SPF_VERSION: Final = b"v=spf1"
_NAME_OFFSETS: Final = {CNAME: 0, PTR: 0, DNAME: 0, SVCB: 2, HTTPS: 2}
"""Types that refer to another name, and the offset of that name in their RDATA."""
_HOST_OFFSETS: Final = {NS: 0, MX: 2, SRV: 6}
"""Types that refer to a host, which needs an address, and the offset of the host name in their RDATA."""
TARGET_OFFSETS: Final = _NAME_OFFSETS | _HOST_OFFSETS
"""The types whose findings depend on another name in the zone, and the offset of that name."""
_TYPES_AT_DELEGATION: Final = _GLUE_TYPES | DNSSEC_TYPES | {NS, DS, DNAME}
"""The types that aren't reported as hidden by a delegation at their name. DNAME has a rule of its own."""
_SPF_FOR_MAIL_SERVERS: Final = '"v=spf1 mx -all"'
_ALIAS_MODE_PRIORITY: Final = bytes(2)


def check_zone(zone: ZoneReader, single_name: bytes | None = None) -> Iterator[ZoneFinding | None]:
    """Yield the findings for a zone in canonical name order, or only the findings for the name `single_name`.

    The generator yields None after each name, so that the caller can yield to the event loop.
    """
    apex = zone.apex
    # A missing trailing dot in a zone file turns `www.example.com` into `www.example.com.example.com.`.
    repeated_apex = apex[:-1] + apex if apex != ROOT else None
    check_host = lru_cache(_ZONE_CHECK_TARGETS)(partial(_check_host, zone))
    reported_dnssec_types: set[int] = set()
    cut = None if single_name is None else _cut_above(zone, single_name)
    nodes = zone.walk() if single_name is None else [(single_name, zone.node(single_name) or {})]
    for owner, node in nodes:
        if cut is not None and relative_to(owner, cut) is None:
            cut = None
        yield from _check_owner(zone, owner, node, repeated_apex, cut, is_single_name_check=bool(single_name))
        for rrtype, rrset in sorted(node.items()):
            # A zone with DNSSEC records has them at every name, so report each such type only once.
            if rrtype not in reported_dnssec_types:
                problems = list(_check_rules(owner, rrtype, rrset, apex))
                yield from problems
                if not problems and rrtype in _RRSET_CHECKS:
                    yield from _RRSET_CHECKS[rrtype](zone, owner, rrtype, node)
                if rrtype in DNSSEC_TYPES:
                    reported_dnssec_types.add(rrtype)
            for rdata in rrset.rdatas:
                if reason := lint_record(owner, rrtype, rdata):
                    yield _lint_finding(owner, rrtype, rdata, reason)
                if repeated_apex is not None and repeated_apex in rdata.lower():
                    yield _record_finding(
                        "warning", owner, rrtype, rdata, "missing-dot", f"it {_REPEATED_APEX}"
                    )
                elif rrtype in _NAME_OFFSETS and _is_missing(zone, rdata[_NAME_OFFSETS[rrtype] :].lower()):
                    yield _target_finding("warning", owner, rrtype, rdata, "missing-dot", _NO_SUCH_NAME)
                if rrtype in _HOST_OFFSETS:
                    record = ZoneRecord(owner, rrtype, rrset.ttl, rdata)
                    yield from _check_host_record(zone, record, check_host, is_below_cut=cut is not None)
        if NS in node and owner != apex and cut is None:
            cut = owner
        yield None


def _check_owner(
    zone: ZoneReader,
    owner: bytes,
    node: Node,
    repeated_apex: bytes | None,
    cut: bytes | None,
    *,
    is_single_name_check: bool,
) -> Iterator[ZoneFinding]:
    """Yield the findings that concern a name as a whole. `cut` is the delegation above it, if any."""
    apex = zone.apex
    try:
        check_node(owner, node, apex, lenient=True)
    except ZoneRuleError as error:
        yield ZoneFinding("problem", name_to_text(owner), "", error.rule, error.reason)
    try:
        check_delegation(owner, node, apex)
    except ZoneRuleError as error:
        yield ZoneFinding("warning", name_to_text(owner), "", error.rule, error.reason)

    if repeated_apex is not None and relative_to(owner, repeated_apex) is not None:
        yield ZoneFinding("warning", name_to_text(owner), "", "missing-dot", f"the name {_REPEATED_APEX}")
    if cut is not None:
        has_non_glue = bool(node.keys() - _GLUE_TYPES)
        # A check of the whole zone accepts any address as glue. A check of one name is stricter, and also
        # reports addresses that don't belong to a nameserver of this delegation.
        has_unused_glue = is_single_name_check and bool(node) and not _is_nameserver(zone, cut, owner)
        if has_non_glue or has_unused_glue:
            reason = f"the name is below the delegation of {name_to_text(cut)}, whose servers answer for it"
            yield ZoneFinding("warning", name_to_text(owner), "", "below-delegation", reason)
    elif NS in node and owner != apex and (hidden := sorted(node.keys() - _TYPES_AT_DELEGATION)):
        reason = f"the name is delegated, so its {type_name(hidden[0])} records are never served"
        yield ZoneFinding("warning", name_to_text(owner), "", "below-delegation", reason)
    if node and cut is None:
        yield from _check_hidden_wildcard(zone, owner)
    if not owner.isascii():
        reason = "the name is not ASCII, but clients will query its xn-- form (RFC 5890)"
        yield ZoneFinding("warning", name_to_text(owner), "", "not-ascii", reason)
    relative_name = relative_to(owner, apex) or b""
    if _HOST_OWNER_TYPES & node.keys() and not _is_host_name(_strip_exempt_labels(relative_name)):
        yield ZoneFinding("warning", name_to_text(owner), "", _HOST_NAME_RULE, f"the name {_NOT_A_HOST_NAME}")

    texts = _rdatas(node, TXT)
    # TXT RDATA starts with the length byte of its first string.
    if _SPF in node and not any(text[1:].lower().startswith(_SPF_VERSION) for text in texts):
        yield ZoneFinding("warning", name_to_text(owner), type_name(_SPF), "spf", _OBSOLETE_SPF)
    # ZONEMD RDATA starts with the four-byte serial that the digest was computed for.
    digests = _rdatas(node, ZONEMD) if owner == apex else ()
    if digests and all(int.from_bytes(digest[:4]) != zone.serial for digest in digests):
        yield ZoneFinding("warning", name_to_text(owner), type_name(ZONEMD), "zonemd", _STALE_DIGEST)
    if lint_warning := lint_txt_rrset(owner, texts):
        yield ZoneFinding("warning", name_to_text(owner), type_name(TXT), _LINT_RULE, lint_warning)


def described_host(owner: bytes, apex: bytes) -> bytes | None:
    """Return the host that an underscored name describes (RFC 8552), such as `www` for `_443._tcp.www`."""
    if b"_" not in owner:
        return None
    if b"\x07_dns-sd\x04_udp" in owner:
        return None  # These names describe a domain or a network (RFC 6763 §11).
    host = None
    for offset in label_offsets(owner):
        if len(owner) - offset > len(apex) and owner.startswith(b"_", offset + 1):
            host = owner[offset + 1 + owner[offset] :]
    return host


def _check_hidden_wildcard(zone: ZoneReader, owner: bytes) -> Iterator[ZoneFinding]:
    """Report a name that describes a host, and thereby keeps a wildcard from answering for that host.

    Every empty non-terminal has this effect, but nothing suggests that the others are meant to be hosts.
    """
    host = described_host(owner, zone.apex)
    if host is None:
        return
    name = host
    while name != zone.apex and not zone.node(name):
        name = get_parent_name(name)
        if zone.node(WILDCARD + name):
            reason = (
                f"this name makes {name_to_text(host)} exist, so {name_to_text(WILDCARD + name)} doesn't "
                "answer for it (RFC 4592 §2.2.2): give it records of its own"
            )
            yield ZoneFinding("warning", name_to_text(owner), "", "hidden-wildcard", reason)
            return


def _check_mx(_zone: ZoneReader, owner: bytes, _rrtype: int, node: Node) -> Iterator[ZoneFinding]:
    exchanges = node[MX].rdatas
    if NULL_MX not in exchanges or len(exchanges) == 1:
        return
    spf_findings = list(check_spf_allows_sending(owner, node))
    reason = "the null MX `0 .` says that the domain accepts no mail, so it must be the only MX (RFC 7505 §3)"
    if spf_findings:
        reason += "; replace the SPF text `v=spf1 -all` too"
    fix = Fix("Remove the null MX", remove=(format_rdata(MX, NULL_MX),))
    yield ZoneFinding("warning", name_to_text(owner), type_name(MX), "null-mx", reason, fix)
    yield from spf_findings


def check_spf_allows_sending(owner: bytes, node: Node) -> Iterator[ZoneFinding]:
    """Report the SPF policy that accompanies a null MX, for a name that has now been given a mail server.

    This is no general check, because a domain may well receive mail without ever sending any.
    """
    for rdata in _rdatas(node, TXT):
        if forbids_all_senders(joined_text(rdata)):
            reason = "the SPF text `v=spf1 -all` forbids all sending, but the domain now has a mail server"
            fix = Fix("Use v=spf1 mx -all", (format_rdata(TXT, rdata),), (_SPF_FOR_MAIL_SERVERS,))
            yield ZoneFinding("warning", name_to_text(owner), type_name(TXT), "spf-no-senders", reason, fix)


def _check_txt(zone: ZoneReader, owner: bytes, _rrtype: int, node: Node) -> Iterator[ZoneFinding]:
    # A zone may be delegated just for one policy, such as `_dmarc.example.com`.
    if owner == zone.apex and _is_host_name(owner):
        for rdata in node[TXT].rdatas:
            if reason := lint_policy_at_apex(joined_text(rdata)):
                yield _record_finding("warning", owner, TXT, rdata, "wrong-name", reason)


def _check_ptr(zone: ZoneReader, owner: bytes, _rrtype: int, _node: Node) -> Iterator[ZoneFinding]:
    if owner.endswith(REVERSE_SUFFIX):  # `lint_record` checks these names.
        return
    relative_name = name_to_text((relative_to(owner, zone.apex) or b"") + ROOT).removesuffix(".")
    if parse_address(relative_name):
        reason = f"the PTR record of {relative_name} belongs in the reverse zone of its network"
        yield ZoneFinding("warning", name_to_text(owner), type_name(PTR), "wrong-name", reason)


def _check_ds(_zone: ZoneReader, owner: bytes, _rrtype: int, node: Node) -> Iterator[ZoneFinding]:
    if NS not in node:
        reason = "a DS record needs a delegation, but the name has no NS records (RFC 4035 §2.4)"
        yield ZoneFinding("warning", name_to_text(owner), type_name(DS), "no-delegation", reason)


def _check_cname(zone: ZoneReader, owner: bytes, _rrtype: int, _node: Node) -> Iterator[ZoneFinding]:
    if owner in follow_cnames(zone, owner):
        reason = "the chain of CNAME records leads back to this name (RFC 1034 §3.6.2)"
        yield ZoneFinding("warning", name_to_text(owner), type_name(CNAME), "cname-loop", reason)


def follow_cnames(zone: ZoneReader, name: bytes) -> Iterator[bytes]:
    """Yield the names to which the CNAME records of the zone lead from `name`, up to a limit."""
    for _ in range(_ZONE_CHECK_CNAMES):
        targets = _rdatas(zone.node(name) or {}, CNAME)
        if not targets:
            return
        name = targets[0].lower()
        yield name


def _check_svcb(_zone: ZoneReader, owner: bytes, rrtype: int, node: Node) -> Iterator[ZoneFinding]:
    modes = {rdata.startswith(_ALIAS_MODE_PRIORITY) for rdata in node[rrtype].rdatas}
    if len(modes) > 1:
        reason = "clients ignore the other records if one has the priority 0 (RFC 9460 §2.4.1)"
        yield ZoneFinding("warning", name_to_text(owner), type_name(rrtype), "alias-mode", reason)


_RRSET_CHECKS: Final[Mapping[int, Callable[[ZoneReader, bytes, int, Node], Iterator[ZoneFinding]]]] = {
    CNAME: _check_cname,
    DS: _check_ds,
    HTTPS: _check_svcb,
    MX: _check_mx,
    PTR: _check_ptr,
    SVCB: _check_svcb,
    TXT: _check_txt,
}
"""The checks that need more than one record."""


def _lint_finding(owner: bytes, rrtype: int, rdata: bytes, reason: str) -> ZoneFinding:
    if rrtype == SOA:  # Don't quote the record, or each new serial would make this a new finding.
        return ZoneFinding("warning", name_to_text(owner), type_name(SOA), _LINT_RULE, reason)
    finding = _record_finding("warning", owner, rrtype, rdata, _LINT_RULE, reason)
    if rrtype == TXT and b"\\;" in rdata:
        text = format_rdata(TXT, rdata)
        fix = Fix("Remove the backslashes", (text,), (re.sub(r"(?:\\\\)+;", ";", text),))
        return msgspec.structs.replace(finding, fix=fix)
    return finding


def _check_host_record(
    zone: ZoneReader,
    record: ZoneRecord,
    check_host: Callable[[bytes], _HostError | None],
    *,
    is_below_cut: bool,
) -> Iterator[ZoneFinding]:
    """Yield the findings for the host that an NS, MX or SRV record refers to."""
    owner = record.owner
    rrtype = record.rrtype
    rdata = record.rdata
    try:
        check_target(record, zone.apex)
    except ZoneRuleError as error:
        yield _record_finding("warning", owner, rrtype, rdata, error.rule, error.reason)
        return
    target = rdata[_HOST_OFFSETS[rrtype] :].lower()
    if not _is_host_name(target):
        yield _record_finding(
            "warning", owner, rrtype, rdata, _HOST_NAME_RULE, f"its target {_NOT_A_HOST_NAME}"
        )
    if is_below_cut or target == ROOT or relative_to(target, zone.apex) is None:
        return
    host_error = check_host(target)
    is_delegation = rrtype == NS and owner != zone.apex
    if host_error is None and _looks_external(zone, target):
        yield _target_finding("warning", owner, rrtype, rdata, "missing-dot", _NO_SUCH_NAME)
    elif host_error is not None and (is_delegation or not host_error.is_glue):
        # BIND rejects a zone if one of its own nameservers has no address.
        level: Level = "problem" if rrtype == NS and not is_delegation else "warning"
        yield _target_finding(level, owner, rrtype, rdata, host_error.rule, host_error.reason)


def check_signatures(
    zone: VerifiableZone, now_s: int, *, is_renewed_by_aspen: bool
) -> Iterator[ZoneFinding | None]:
    """Like `check_zone`, but for DNSSEC records.

    Set `is_renewed_by_aspen` if Aspen signs the zone and so renews its signatures automatically.
    """
    verifier = ZoneVerifier(zone, now_s)
    for fault in verifier.faults():
        if fault is None:
            yield None
        else:
            rrtype = type_name(fault.rrtype) if fault.rrtype else ""
            yield ZoneFinding("problem", name_to_text(fault.owner), rrtype, "dnssec", fault.reason)
    if is_renewed_by_aspen:
        yield from check_expire(zone.apex, zone.node(zone.apex) or {})
    remaining_s = verifier.expires_s - now_s
    if remaining_s < DNSSEC_WARN_S and not is_renewed_by_aspen:
        reason = f"the first signature expires in {remaining_s / 86_400:.1f} days: import the zone again"
        yield ZoneFinding("warning", name_to_text(zone.apex), type_name(RRSIG), "dnssec", reason)


def check_expire(apex: bytes, node: Node) -> Iterator[ZoneFinding]:
    """Check that the secondaries of a zone that Aspen signs can't serve expired signatures."""
    if message := check_soa_expire(apex, node[SOA]):
        reason, summary = message
        yield ZoneFinding("warning", name_to_text(apex), type_name(SOA), "expire", reason, summary=summary)


def _check_rules(owner: bytes, rrtype: int, rrset: RRset, apex: bytes) -> Iterator[ZoneFinding]:
    """Yield a finding for each record that the current rules would reject."""
    # The data of some types was fully validated when it was stored, so only their placement needs a check.
    check = check_placement if rrtype in FULLY_PARSED_TYPES else check_entry
    for rdata in rrset.rdatas:
        try:
            check(ZoneRecord(owner, rrtype, rrset.ttl, rdata), apex)
        except ZoneRuleError as error:
            if error.rule != RDATA:  # The error applies to the whole RRset.
                reason, summary = error.message
                yield ZoneFinding(
                    "problem", name_to_text(owner), type_name(rrtype), error.rule, reason, summary=summary
                )
                return
            yield _record_finding("problem", owner, rrtype, rdata, error.rule, error.reason)


def _strip_exempt_labels(owner: bytes) -> bytes:
    """Strip the prefixes that are exempt from host name rules: `*` and Active Directory's `gc._msdcs`."""
    return owner.removeprefix(b"\1*").removeprefix(b"\2gc\6_msdcs")


def _is_host_name(name: bytes) -> bool:
    """Return True if every label of a relative or absolute name is valid in a host name (RFC 1123 §2.1)."""
    offset = 0
    while offset < len(name) and name[offset]:
        end = offset + 1 + name[offset]
        if not _HOST_LABEL.fullmatch(name, offset + 1, end):
            return False
        offset = end
    return True


def _cut_above(zone: ZoneReader, owner: bytes) -> bytes | None:
    """Return the highest delegation above a name, which is the one that resolvers follow, or None."""
    for offset in reversed(ancestor_offsets(owner, zone.apex)):
        ancestor = owner[offset:]
        if NS in (zone.node(ancestor) or {}):
            return ancestor
    return None


def _is_nameserver(zone: ZoneReader, cut: bytes, name: bytes) -> bool:
    """Return True if `name` is a nameserver of the delegation at `cut`.

    Other delegations might also use the name as glue, but checking them all would take too long.
    """
    return name in map(bytes.lower, _rdatas(zone.node(cut) or {}, NS))


def _rdatas(node: Node, rrtype: int) -> tuple[bytes, ...]:
    return node[rrtype].rdatas if rrtype in node else ()


def _leading_name(rdata: bytes) -> bytes:
    return rdata[: label_offsets(rdata)[-1] + 1]


def _is_missing(zone: ZoneReader, rdata: bytes) -> bool:
    """Return True if the name at the start of `rdata` belongs to the zone but doesn't exist."""
    target = _leading_name(rdata)
    if relative_to(target, zone.apex) is None:
        return False
    return _looks_external(zone, target) or search(zone, target, ANY).verdict is Verdict.NXDOMAIN


def _looks_external(zone: ZoneReader, target: bytes) -> bool:
    """Return True if `target` looks like an external name to which the apex was appended by mistake.

    For example, `mail.example.net.<apex>` looks external if `net.<apex>` doesn't exist. Looking up the whole
    name wouldn't reveal the mistake, because a wildcard at the apex could match it.
    """
    offsets = label_offsets(target)
    labels_below_apex = len(offsets) - len(label_offsets(zone.apex))
    if labels_below_apex <= 1:
        return False
    child_of_apex = target[offsets[labels_below_apex - 1] :]
    return zone.node(child_of_apex) is None


class _HostError(NamedTuple):
    """The reason why a host name has no address."""

    rule: str
    reason: str
    is_glue: bool = False
    """True if the host is below a delegation. Its address is then needed only as glue for an NS record."""


def _check_host(zone: ZoneReader, target: bytes) -> _HostError | None:
    """Return None if a host in the zone has an address, or else the reason why it doesn't."""
    for qtype in (A, AAAA):
        result = search(zone, target, qtype)
        if result.verdict is Verdict.DATA:
            return None
        if result.verdict is Verdict.ALIAS:
            return _HostError("target-alias", "the name is an alias (RFC 2181 §10.3)")
        if result.verdict is Verdict.REDIRECT:
            return _HostError("target-alias", "the name is below a DNAME (RFC 2181 §10.3)")
        if result.verdict is Verdict.REFERRAL:
            if _GLUE_TYPES & (zone.node(target) or {}).keys():
                return None
            return _HostError("no-glue", "the name is below a delegation and has no A or AAAA", is_glue=True)
    return _HostError("no-address", "the name is in this zone and has no A or AAAA")


def _record_finding(
    level: Level, owner: bytes, rrtype: int, rdata: bytes, rule: str, reason: str
) -> ZoneFinding:
    text = format_rdata(rrtype, rdata)
    if len(text) > _ZONE_CHECK_DATA_CHARS:
        text = text[:_ZONE_CHECK_DATA_CHARS] + "…"
    return ZoneFinding(
        level, name_to_text(owner), type_name(rrtype), rule, f"{text}: {reason}", summary=reason, data=text
    )


def _target_finding(
    level: Level, owner: bytes, rrtype: int, rdata: bytes, rule: str, reason: str
) -> ZoneFinding:
    """Return a finding about the name that a record points to."""
    target = _leading_name(rdata[TARGET_OFFSETS[rrtype] :])
    finding = _record_finding(level, owner, rrtype, rdata, rule, reason)
    return msgspec.structs.replace(finding, target=name_to_text(target))
