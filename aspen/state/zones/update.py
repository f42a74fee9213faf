"""Applies `ZoneUpdate` and `ZoneEdit`: prerequisites (RFC 2136 §3.2), changes (§3.4), and the rules for
zones.

The changes are made in order, in memory. If the result breaks a rule, nothing is written. Otherwise it is
written with a new serial and the difference from the old one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from aspen.dns.wire.message import CNAME, DNAME, NS, SOA, Rcode
from aspen.dns.wire.name import relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.dns.zones.zone import canonical_rdata, soa_serial
from aspen.errors import DnsWireError, ZoneRuleError
from aspen.limits.format import ZONE_RECORDS, ZONE_TTL_MAX_S, ZONE_TTL_MIN_S
from aspen.state.apply import ApplyContext
from aspen.state.zones.apply import RecordRefused, changed_meanwhile, check_names, editable, handlers
from aspen.state.zones.commands import (
    OPEN_TTL,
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
from aspen.state.zones.serving import advance_serial, difference_of, serve_changes
from aspen.state.zones.tables import ZoneDifference, ZoneNumbers, ZoneTables, is_newer

_SINGLE: Final = frozenset({CNAME, DNAME, SOA})  # one record a name: adding another replaces it
_BESIDE_CNAME: Final = frozenset({CNAME, 25, 46, 47})
_RCODES: Final = {"out-of-zone": Rcode.NOTZONE, "rdata": Rcode.FORMERR, "type": Rcode.FORMERR}
"""By the broken rule; the others get REFUSED. Results have plain numbers, as those of released versions."""


class Update(NamedTuple):
    """The result of a command's changes, which isn't written yet."""

    serial: int
    records: int
    """The number of records in the zone after the changes."""
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    changed: int
    """As in `ZoneResult`."""


def apply_zone_update(
    context: ApplyContext, tables: ZoneTables, command: ZoneUpdate | ZoneEdit
) -> ZoneResult:
    info = editable(tables, command.apex)
    numbers = tables.numbers(info.zone_id)
    if info.signatures_id:
        return changed_meanwhile(numbers)
    content = tables.content(info.content_id, command.apex)
    update = make_update(content, numbers, info.settings.default_ttl_s, command)
    if isinstance(update, ZoneResult):
        return update
    difference = ZoneDifference(numbers.serial, update.serial, update.removed, update.added)
    serve_changes(context, tables, info, numbers._replace(records=update.records), difference, [content])
    return ZoneResult(ZoneStatus.DONE, update.serial, update.changed)


def make_update(
    content: Content, numbers: ZoneNumbers, default_ttl_s: int, command: ZoneUpdate | ZoneEdit
) -> Update | ZoneResult:
    """Make the changes of a command in `content`. Returns a `ZoneResult` if there is nothing to write."""
    if isinstance(command, ZoneUpdate):
        prerequisites, strict, open_ttl_s = command.prerequisites, command.strict, None
    else:
        prerequisites, strict, open_ttl_s = (), True, default_ttl_s
    for at, prerequisite in enumerate(prerequisites):
        if (failure := _failure(content, prerequisite)) is not None:
            rcode, reason = int(failure[0]), failure[1]
            return ZoneResult(ZoneStatus.PREREQUISITE, numbers.serial, at=at, reason=reason, rcode=rcode)
    try:
        _make_changes(content, command.changes, strict, open_ttl_s)
    except RecordRefused as refused:
        rcode = int(_RCODES.get(refused.result.rule, Rcode.REFUSED))
        return msgspec.structs.replace(refused.result, serial=numbers.serial, rcode=rcode)
    changed = content.changed()
    if not changed:
        return ZoneResult(ZoneStatus.DONE, numbers.serial)
    apex = command.apex
    soa = content.get(apex)[SOA]
    soa_changed = _is_changed(soa, content.stored(apex)[SOA], whole=open_ttl_s is not None)
    serial = advance_serial(content, numbers.serial)
    touched = [apex, *(owner for owner in changed if owner != apex)]
    had = {owner[: len(owner) - len(apex)]: content.stored(owner) for owner in touched}
    has = {owner[: len(owner) - len(apex)]: content.get(owner) for owner in touched}
    records = numbers.records + count_records(has.values()) - count_records(had.values())
    if records > ZONE_RECORDS:
        reason = f"a zone has at most {ZONE_RECORDS} records"
        return ZoneResult(ZoneStatus.LIMIT, numbers.serial, reason=reason, rcode=int(Rcode.REFUSED))
    removed, added = difference_of(apex, had, has)
    # The SOA is in both: it moved with the serial.
    return Update(serial, records, removed, added, len(removed) + len(added) - 2 + soa_changed)


def _is_changed(soa: RRset, before: RRset, *, whole: bool) -> bool:
    """Whether the command changed the SOA; its TTL and serial count only if it is looked at as a `whole`."""
    if whole:
        return soa != before
    (now,), (then,) = soa.rdatas, before.rdatas
    return (now[:-20], now[-16:]) != (then[:-20], then[-16:])


def _failure(content: Content, prerequisite: Prerequisite) -> tuple[Rcode, str] | None:
    """(RCODE, reason) if the prerequisite isn't met (RFC 2136 §3.2.5)."""
    owner, rrtype = prerequisite.owner, prerequisite.rrtype
    if relative_to(owner, content.apex) is None:
        return Rcode.NOTZONE, "the name is outside the zone"
    node = content.stored(owner)
    match prerequisite.kind:
        case PrerequisiteKind.RRSET_EXISTS:
            return None if rrtype in node else (Rcode.NXRRSET, "there is no such RRset")
        case PrerequisiteKind.RRSET_ABSENT:
            return (Rcode.YXRRSET, "there is such an RRset") if rrtype in node else None
        case PrerequisiteKind.NAME_IN_USE:
            return None if node else (Rcode.NXDOMAIN, "the name is not in use")
        case PrerequisiteKind.NAME_NOT_IN_USE:
            return (Rcode.YXDOMAIN, "the name is in use") if node else None
        case PrerequisiteKind.RRSET_IS:
            try:
                wanted = {canonical_rdata(rrtype, rdata) for rdata in prerequisite.rdatas}
            except DnsWireError as error:
                return Rcode.FORMERR, str(error)
            there = node.get(rrtype)
            rdatas = () if there is None else there.rdatas
            # The records of an RRset differ: if there are more or fewer of them, none needs a closer look.
            same = len(wanted) == len(rdatas) and wanted == {canonical_rdata(rrtype, each) for each in rdatas}
            return None if same else (Rcode.NXRRSET, "the RRset is another")


def _make_changes(
    content: Content, changes: Iterable[RecordUpdate], strict: bool, default_ttl_s: int | None
) -> None:
    """With `default_ttl_s`, TTLs may be missing, and have any value. Raises `RecordRefused`."""
    edits: dict[bytes, NodeEdit] = {}
    last: dict[bytes, int] = {}
    for at, change in enumerate(changes):
        owner = change.owner
        if relative_to(owner, content.apex) is None:
            raise RecordRefused(at, ZoneRuleError("out-of-zone", "the name is outside the zone"))
        edit = edits.get(owner)
        if edit is None:
            edit = edits[owner] = NodeEdit(content.get(owner))
        if change.kind is ChangeKind.ADD:
            try:
                _add(content.apex, change, edit, strict=strict, default_ttl_s=default_ttl_s)
            except ZoneRuleError as error:
                raise RecordRefused(at, error) from None
        else:
            _delete(content, change, edit, strict=strict)
        last[owner] = at
    for owner, edit in edits.items():
        content.put(owner, edit.node())
    check_names(content, last, complete=True, lenient=False)


def _add(
    apex: bytes, change: RecordUpdate, edit: NodeEdit, *, strict: bool, default_ttl_s: int | None
) -> None:
    """Add a record, unless it is to be ignored (RFC 2136 §3.4.2.2). Raises `ZoneRuleError`."""
    owner, rrtype, ttl, rdata = change.owner, change.rrtype, change.ttl, change.rdata
    there = edit.rrsets
    if ttl == OPEN_TTL and default_ttl_s is not None:
        ttl = there[rrtype].ttl if rrtype in there else default_ttl_s
    check_record(ZoneRecord(owner, rrtype, ttl, rdata), apex)
    if strict and default_ttl_s is None and not ZONE_TTL_MIN_S <= ttl <= ZONE_TTL_MAX_S:
        raise ZoneRuleError("ttl", f"a TTL is {ZONE_TTL_MIN_S} to {ZONE_TTL_MAX_S} seconds, not {ttl}")
    if not strict:
        if rrtype == CNAME and not _BESIDE_CNAME.issuperset(there):
            return
        if rrtype not in _BESIDE_CNAME and CNAME in there:
            return
        if rrtype == SOA and not is_newer(soa_serial(rdata), soa_serial(there[SOA].rdatas[0])):
            return
    if rrtype == SOA or (rrtype in _SINGLE and not strict):
        there.pop(rrtype, None)
    edit.add(rrtype, ttl, rdata)


def _delete(content: Content, change: RecordUpdate, edit: NodeEdit, *, strict: bool) -> None:
    """Delete a name, an RRset or a record, unless that is to be ignored (RFC 2136 §3.4.2.3, §3.4.2.4)."""
    rrtype, there = change.rrtype, edit.rrsets
    at_apex = change.owner == content.apex
    if change.kind is ChangeKind.DELETE_NAME:
        edit.rrsets = {kind: there[kind] for kind in (NS, SOA) if at_apex and kind in there}
        return
    if rrtype not in there:
        return
    kept = at_apex and rrtype in (NS, SOA) and not strict
    if change.kind is ChangeKind.DELETE_RRSET:
        if not kept:
            del there[rrtype]
        return
    try:
        unwanted = canonical_rdata(rrtype, change.rdata)
    except DnsWireError:
        return  # no record has such RDATA
    if not (kept and (rrtype == SOA or len(there[rrtype].rdatas) == 1)):
        edit.delete_record(rrtype, unwanted)


HANDLERS: Final = handlers({ZoneUpdate: apply_zone_update, ZoneEdit: apply_zone_update})
