"""Applies `ZoneUpdate` and `ZoneEdit`, following RFC 2136 §3.2 (prerequisites) and §3.4 (changes).

The changes are applied in order, in memory. If the result breaks a zone rule, nothing is written. Otherwise
it is written with a new serial, together with the diff from the previous version.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from aspen.base.limits.format import ZONE_RECORDS, ZONE_TTL_MAX_S, ZONE_TTL_MIN_S
from aspen.dns.dnssec.records import NSEC, RRSIG
from aspen.dns.wire.message import CNAME, DNAME, NS, SOA, Rcode
from aspen.dns.wire.name import relative_to
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.dns.zones.zone import soa_serial
from aspen.errors import DnsWireError, ZoneRuleError
from aspen.state.context import ApplyContext
from aspen.state.zones.apply import require_primary_zone, serial_conflict, wrap_handlers
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    ChangeKind,
    Prerequisite,
    PrerequisiteKind,
    RecordUpdate,
    ZoneEdit,
    ZoneResult,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import Content, count_records
from aspen.state.zones.edit import NodeEdit
from aspen.state.zones.new_records import check_names
from aspen.state.zones.refusal import RecordRefused
from aspen.state.zones.serving import advance_serial, diff_nodes, serve_changes
from aspen.state.zones.tables import ZoneCounters, ZoneDifference, ZoneTables, is_newer

_TYPE_KEY: Final = 25  # The KEY record type.
_SINGLETON_TYPES: Final = frozenset({CNAME, DNAME, SOA})
"""The types that allow only one record per name. Adding a second record replaces the first."""
_ALLOWED_WITH_CNAME: Final = frozenset({CNAME, _TYPE_KEY, RRSIG, NSEC})
_RCODES: Final = {"out-of-zone": Rcode.NOTZONE, "rdata": Rcode.FORMERR, "type": Rcode.FORMERR}
"""The RCODE for each broken rule. Any other rule gives REFUSED. A `ZoneResult` must hold the RCODE as a plain
integer rather than an enum member, to match released versions."""
_RRSET_DIFFERS: Final = "the RRset doesn't match the expected records"
# The position of the serial, counted from the end of an SOA's RDATA.
_SERIAL_START: Final = -20
_SERIAL_END: Final = -16


class Update(NamedTuple):
    """The outcome of a command's changes, before they are written."""

    serial: int
    records: int
    """The number of records in the zone after the changes."""
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    changed: int
    """See `ZoneResult.changed`."""


def apply_zone_update(
    context: ApplyContext, tables: ZoneTables, command: ZoneUpdate | ZoneEdit
) -> ZoneResult:
    info = require_primary_zone(tables, command.apex)
    counters = tables.counters(info.zone_id)
    if info.signatures_id:
        # The zone was signed after this command was built, so the command must be rebuilt with signatures.
        return serial_conflict(counters)
    content = tables.content(info.content_id, command.apex)
    update = compute_update(content, counters, info.settings.default_ttl_s, command)
    if isinstance(update, ZoneResult):
        return update
    difference = ZoneDifference(counters.serial, update.serial, update.removed, update.added)
    serve_changes(context, tables, info, counters._replace(records=update.records), difference, [content])
    return ZoneResult(ZoneStatus.DONE, update.serial, update.changed)


def compute_update(
    content: Content, counters: ZoneCounters, default_ttl_s: int, command: ZoneUpdate | ZoneEdit
) -> Update | ZoneResult:
    """Apply a command's changes to `content` in memory.

    Return a `ZoneResult` instead of an `Update` if the command was rejected or changed nothing.
    """
    if isinstance(command, ZoneUpdate):
        prerequisites = command.prerequisites
        strict = command.strict
        fallback_ttl_s = None  # Every change of a `ZoneUpdate` must specify its TTL.
    else:
        prerequisites = ()
        strict = True
        fallback_ttl_s = default_ttl_s
    for index, prerequisite in enumerate(prerequisites):
        failure = _check_prerequisite(content, prerequisite)
        if failure is not None:
            code, reason = failure
            return ZoneResult(
                ZoneStatus.PREREQUISITE, counters.serial, at=index, reason=reason, rcode=int(code)
            )
    try:
        _apply_changes(content, command.changes, strict, fallback_ttl_s)
    except RecordRefused as refused:
        rcode = int(_RCODES.get(refused.result.rule, Rcode.REFUSED))
        return msgspec.structs.replace(refused.result, serial=counters.serial, rcode=rcode)
    changed = content.changed_owners()
    if not changed:
        return ZoneResult(ZoneStatus.DONE, counters.serial)
    apex = command.apex
    soa = content.get(apex)[SOA]
    soa_changed = _has_soa_changed(soa, content.stored(apex)[SOA], exact=isinstance(command, ZoneEdit))
    serial = advance_serial(content, counters.serial)
    touched = [apex, *(owner for owner in changed if owner != apex)]
    relative_names = {owner: owner[: len(owner) - len(apex)] for owner in touched}
    old_nodes = {relative: content.stored(owner) for owner, relative in relative_names.items()}
    new_nodes = {relative: content.get(owner) for owner, relative in relative_names.items()}
    records = counters.records + count_records(new_nodes.values()) - count_records(old_nodes.values())
    if records > ZONE_RECORDS:
        reason = f"a zone can have at most {ZONE_RECORDS} records"
        return ZoneResult(ZoneStatus.LIMIT, counters.serial, reason=reason, rcode=int(Rcode.REFUSED))
    removed, added = diff_nodes(apex, old_nodes, new_nodes)
    # Both lists always contain an SOA record, because the serial changes. Don't count those two.
    change_count = (len(removed) - 1) + (len(added) - 1)
    if soa_changed:
        change_count += 1
    return Update(serial, records, removed, added, change_count)


def _has_soa_changed(soa: RRset, before: RRset, *, exact: bool) -> bool:
    """Return True if the command changed the SOA. Its TTL and serial are ignored unless `exact` is set."""
    if exact:
        return soa != before
    (new,) = soa.rdatas
    (old,) = before.rdatas
    return new[:_SERIAL_START] != old[:_SERIAL_START] or new[_SERIAL_END:] != old[_SERIAL_END:]


def _check_prerequisite(content: Content, prerequisite: Prerequisite) -> tuple[Rcode, str] | None:
    """Return the RCODE and reason if the prerequisite isn't met, or None if it is (RFC 2136 §3.2.5)."""
    owner = prerequisite.owner
    rrtype = prerequisite.rrtype
    if relative_to(owner, content.apex) is None:
        return Rcode.NOTZONE, "the name is outside the zone"
    node = content.stored(owner)
    match prerequisite.kind:
        case PrerequisiteKind.RRSET_EXISTS:
            return None if rrtype in node else (Rcode.NXRRSET, "the RRset does not exist")
        case PrerequisiteKind.RRSET_ABSENT:
            return (Rcode.YXRRSET, "the RRset already exists") if rrtype in node else None
        case PrerequisiteKind.NAME_IN_USE:
            return None if node else (Rcode.NXDOMAIN, "the name is not in use")
        case PrerequisiteKind.NAME_NOT_IN_USE:
            return (Rcode.YXDOMAIN, "the name is already in use") if node else None
        case PrerequisiteKind.RRSET_IS:
            try:
                expected = {canonical_rdata(rrtype, rdata) for rdata in prerequisite.rdatas}
            except DnsWireError as error:
                return Rcode.FORMERR, str(error)
            rrset = node.get(rrtype)
            rdatas = () if rrset is None else rrset.rdatas
            # An RRset has no duplicates, so comparing the sizes first avoids canonicalizing a large one.
            if len(expected) == len(rdatas):
                actual = {canonical_rdata(rrtype, rdata) for rdata in rdatas}
                if actual == expected:
                    return None
            return Rcode.NXRRSET, _RRSET_DIFFERS


def _apply_changes(
    content: Content, changes: Iterable[RecordUpdate], strict: bool, default_ttl_s: int | None
) -> None:
    """Apply the changes in memory and validate the result. Raises `RecordRefused`.

    `default_ttl_s` is set for a `ZoneEdit` and None for a `ZoneUpdate`. The changes of a `ZoneEdit` may omit
    their TTL, and aren't subject to the narrower TTL limits of a strict `ZoneUpdate`.
    """
    edits: dict[bytes, NodeEdit] = {}
    last_index: dict[bytes, int] = {}
    for index, change in enumerate(changes):
        owner = change.owner
        if relative_to(owner, content.apex) is None:
            raise RecordRefused(index, ZoneRuleError("out-of-zone", "the name is outside the zone"))
        edit = edits.get(owner)
        if edit is None:
            edit = edits[owner] = NodeEdit(content.get(owner))
        if change.kind is ChangeKind.ADD:
            try:
                _add(content.apex, change, edit, strict=strict, default_ttl_s=default_ttl_s)
            except ZoneRuleError as error:
                raise RecordRefused(index, error) from None
        else:
            _delete(content, change, edit, strict=strict)
        last_index[owner] = index
    for owner, edit in edits.items():
        content.put(owner, edit.node())
    check_names(content, last_index, complete=True, lenient=False)


def _add(
    apex: bytes, change: RecordUpdate, edit: NodeEdit, *, strict: bool, default_ttl_s: int | None
) -> None:
    """Add a record, unless RFC 2136 §3.4.2.2 says to ignore it. Raises `ZoneRuleError`."""
    owner = change.owner
    rrtype = change.rrtype
    ttl = change.ttl
    rdata = change.rdata
    rrsets = edit.rrsets
    if ttl == UNSPECIFIED_TTL and default_ttl_s is not None:
        ttl = rrsets[rrtype].ttl if rrtype in rrsets else default_ttl_s
    check_record(ZoneRecord(owner, rrtype, ttl, rdata), apex)
    if strict and default_ttl_s is None and not ZONE_TTL_MIN_S <= ttl <= ZONE_TTL_MAX_S:
        raise ZoneRuleError("ttl", f"the TTL must be {ZONE_TTL_MIN_S} to {ZONE_TTL_MAX_S} seconds, not {ttl}")
    if not strict:
        # Ignore a CNAME next to other data, other data next to a CNAME, and an SOA without a newer serial.
        if rrtype == CNAME and not _ALLOWED_WITH_CNAME.issuperset(rrsets):
            return
        if rrtype not in _ALLOWED_WITH_CNAME and CNAME in rrsets:
            return
        if rrtype == SOA and not is_newer(soa_serial(rdata), soa_serial(rrsets[SOA].rdatas[0])):
            return
    if rrtype == SOA or (rrtype in _SINGLETON_TYPES and not strict):
        rrsets.pop(rrtype, None)
    edit.add(rrtype, ttl, rdata)


def _delete(content: Content, change: RecordUpdate, edit: NodeEdit, *, strict: bool) -> None:
    """Delete a name, an RRset or a record, unless RFC 2136 §3.4.2.3 or §3.4.2.4 says to ignore that."""
    rrtype = change.rrtype
    rrsets = edit.rrsets
    at_apex = change.owner == content.apex
    if change.kind is ChangeKind.DELETE_NAME:
        # Delete all RRsets, except for NS and SOA at the apex.
        edit.rrsets = {kind: rrsets[kind] for kind in (NS, SOA) if at_apex and kind in rrsets}
        return
    if rrtype not in rrsets:
        return
    # A dynamic update can't delete the apex's SOA or its last NS record.
    is_protected = at_apex and rrtype in (NS, SOA) and not strict
    if change.kind is ChangeKind.DELETE_RRSET:
        if not is_protected:
            del rrsets[rrtype]
        return
    try:
        canonical = canonical_rdata(rrtype, change.rdata)
    except DnsWireError:
        return  # No stored record can have this invalid RDATA.
    if is_protected and (rrtype == SOA or len(rrsets[rrtype].rdatas) == 1):
        return
    edit.delete_record(rrtype, canonical)


HANDLERS: Final = wrap_handlers({ZoneUpdate: apply_zone_update, ZoneEdit: apply_zone_update})
