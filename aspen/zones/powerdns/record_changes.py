"""Translates the RRsets in a request into record changes or a zone file.

Invalid records raise `InputError` or `ZoneError`. A part of an RRset that can't take effect is skipped, and
the reason is appended to a list for the log.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.text.presentation import parse_rdata, type_name
from aspen.dns.text.tokens import parse_name
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import ROOT, name_to_text, relative_to
from aspen.dns.zones.annotation import ANNOTATION, record_key
from aspen.dns.zones.record_input import new_zone_records, owner_from_text, read_record, read_type
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone_file import record_text
from aspen.errors import InputError
from aspen.operations.zone_data import Comment, NewZone, RecordChange
from aspen.state.zones.reader import LmdbZone
from aspen.zones.aliases.reader import ENABLE_HINT, Aliases
from aspen.zones.aliases.reader import TYPE as ALIAS
from aspen.zones.powerdns.requests import PowerDnsComment, PowerDnsRecord, PowerDnsRRset, PowerDnsZone

_ADDRESS_TYPES: Final = {"A": A, "AAAA": AAAA}
_TYPES_WITHOUT_NAMES: Final = frozenset({*_ADDRESS_TYPES, "TXT"})
"""Common record types whose data can't contain names, so the check for relative names can be skipped."""


def _require_absolute(name: str) -> str:
    if not name.endswith("."):
        raise InputError(f"the name {name[:300]!r} lacks its final dot")
    return name


async def to_record_changes(
    rrsets: Sequence[PowerDnsRRset], apex: bytes, now_s: int, ignored: list[str], changetype: str = ""
) -> list[RecordChange]:
    """Translate RRsets into record changes. The result lists the deletions first.

    If `changetype` is given, it applies to all RRsets.
    """
    seen: set[tuple[str, str | None, str]] = set()
    changes: dict[tuple[str, str | None], RecordChange] = {}
    async for batch in Pace().batches(rrsets, limits.ZONE_EXPORT_LINES):
        for rrset in batch:
            operation = changetype or (rrset.changetype or "").upper()
            try:
                change = _to_record_change(rrset, operation, apex, now_s, ignored)
                if change is None:
                    continue
                if (change.name, change.type, operation) in seen:
                    raise InputError("it appears twice")
            except InputError as error:
                raise InputError(f"RRset {rrset.name[:300]} {rrset.type[:20]}: {error}") from None
            seen.add((change.name, change.type, operation))
            key = change.name, change.type
            changes[key] = _combine(changes[key], change) if key in changes else change
    return sorted(changes.values(), key=lambda change: change.op != "delete")


def _combine(first: RecordChange, second: RecordChange) -> RecordChange:
    """Return a change with the effect of a DELETE and a REPLACE of one RRset, in either order."""
    if second.op == "delete":
        return second
    return msgspec.structs.replace(
        second, op="set", comments=second.comments or (), disabled=second.disabled or ()
    )


def _to_record_change(
    rrset: PowerDnsRRset, operation: str, apex: bytes, now_s: int, ignored: list[str]
) -> RecordChange | None:
    """Return the change for one RRset, or None if it asks for nothing."""
    owner = owner_from_text(_require_absolute(rrset.name), apex)
    name = name_to_text(owner)
    type_text = rrset.type.upper()
    if type_text != ALIAS:
        type_text = type_name(read_type(type_text))
    if operation not in ("REPLACE", "DELETE"):
        raise InputError("`changetype` must be REPLACE, DELETE, EXTEND or PRUNE")
    if operation == "DELETE" or (rrset.records == () and not rrset.comments):
        return RecordChange("delete", name, type_text)
    comments = None
    if rrset.comments is not None:
        comments = tuple(_to_comment(comment, now_s) for comment in rrset.comments)
    if rrset.records is None:
        if comments is None:
            ignored.append("rrsets: a REPLACE without `records` or `comments` changes nothing")
            return None
        if rrset.ttl and not comments:
            ignored.append("ttl: it applies only together with `records`")
        ttl = rrset.ttl if rrset.ttl and comments else None
        return RecordChange("comment", name, type_text, ttl=ttl, comments=comments)
    if rrset.records and rrset.ttl is None:
        raise InputError("`ttl` is missing")
    if any(record.set_ptr for record in rrset.records):
        ignored.append("set-ptr: add the PTR record to the reverse zone instead")
    records = _distinct_records(rrset.records, type_text, apex)
    if len(records) < len(rrset.records):
        ignored.append("records: a duplicate or a surplus SOA record was left out")
    served = tuple(record.content for record in records if not record.disabled)
    disabled = tuple(record.content for record in records if record.disabled)
    if comments and len(comments) == len(rrset.records):
        comments = _in_order_of((*served, *disabled), rrset.records, comments)
    return RecordChange("set", name, type_text, served, rrset.ttl, comments, disabled, verbatim=True)


def _in_order_of(
    contents: Sequence[str], records: Sequence[PowerDnsRecord], comments: Sequence[Comment]
) -> tuple[Comment, ...]:
    """Sort comments like their records in `contents`. Those of records that were left out come last."""
    positions = {content: position for position, content in enumerate(contents)}
    ranks = [positions.pop(record.content, len(contents)) for record in records]
    return tuple(
        comment for _, comment in sorted(zip(ranks, comments, strict=True), key=lambda pair: pair[0])
    )


def _to_comment(comment: PowerDnsComment, now_s: int) -> Comment:
    modified_at = now_s if comment.modified_at is None else comment.modified_at
    return Comment(comment.content, comment.account or "", modified_at)


def _distinct_records(
    records: Sequence[PowerDnsRecord], type_text: str, apex: bytes
) -> Sequence[PowerDnsRecord]:
    """Validate the records of an RRset, and return them without duplicates. The last SOA record wins."""
    if type_text in _TYPES_WITHOUT_NAMES and len(records) == 1:
        return records
    rrtype = read_type("CNAME" if type_text == ALIAS else type_text)
    distinct: dict[bytes, PowerDnsRecord] = {}
    for record in records:
        text = record.content[:300]
        try:
            words = split_user_data(rrtype, record.content)
            rdata = parse_rdata(rrtype, words, apex)
        except InputError as error:
            raise InputError(f"{text!r}: {error}") from None
        # The data contains a relative name if the result of parsing depends on the origin.
        if type_text not in _TYPES_WITHOUT_NAMES and rdata != parse_rdata(rrtype, words, ROOT):
            raise InputError(f"a name in {text!r} lacks its final dot")
        first = distinct.setdefault(record_key(rrtype, rdata), record)
        if bool(first.disabled) != bool(record.disabled):
            raise InputError(f"Duplicate record in RRset: {text!r} is both enabled and disabled")
    served = [record for record in distinct.values() if not record.disabled]
    if type_text == ALIAS and len(served) > 1:
        raise InputError("a name can have only one ALIAS")
    if type_text == "SOA":
        return [record for record in distinct.values() if record.disabled or record is served[-1]]
    return list(distinct.values())


def adapt_to_zone(changes: Sequence[RecordChange], zone: LmdbZone | None) -> list[RecordChange]:
    """Check changes against the records that they leave in place, and return the changes to apply.

    `zone` is None if the changes replace all records.
    """
    adapted = [_without_ttl(change, zone) if change.op == "comment" else change for change in changes]
    _check_alias_conflicts(adapted)
    return adapted if zone is None else _keep_replaced_addresses(adapted, zone)


def _keep_replaced_addresses(changes: Sequence[RecordChange], zone: LmdbZone) -> list[RecordChange]:
    """Drop the deletion of addresses that an ALIAS replaces, so that they are served until it has its own.

    An RRset with comments or disabled records is still deleted, because those would stay visible.
    """
    aliased = {change.name for change in changes if change.type == ALIAS and change.data}

    def is_replaced(change: RecordChange) -> bool:
        if change.op != "delete" or change.type not in _ADDRESS_TYPES or change.name not in aliased:
            return False
        node = zone.annotated_node(parse_name(change.name, ROOT))
        return _ADDRESS_TYPES[change.type] | ANNOTATION not in node

    return [change for change in changes if not is_replaced(change)]


def _without_ttl(change: RecordChange, zone: LmdbZone | None) -> RecordChange:
    """Remove the TTL from a change of comments, provided that it only repeats the RRset's TTL."""
    if zone is not None and change.ttl is not None and change.type != ALIAS:
        rrset = (zone.node(parse_name(change.name, ROOT)) or {}).get(read_type(change.type or ""))
        if rrset is not None and rrset.ttl != change.ttl:
            raise InputError(f"RRset {change.name} {change.type}: to change `ttl`, send `records` too")
    return msgspec.structs.replace(change, ttl=None)


def _check_alias_conflicts(changes: Sequence[RecordChange]) -> None:
    """Reject an ALIAS that comes with addresses or a CNAME, because one of them would be lost.

    An ALIAS replaces existing addresses, and a CNAME replaces an existing ALIAS, as in Aspen's own API.
    """
    written = {change.name for change in changes if change.type == ALIAS and change.data}
    for change in changes:
        if change.op == "set" and change.type in _ADDRESS_TYPES and change.name in written:
            raise InputError(f"{change.name} has an ALIAS, which provides its addresses")
        if change.type == "CNAME" and change.data and change.name in written:
            raise InputError(f"{change.name} can't have both an ALIAS and a CNAME")


async def to_zone_file(
    zone: PowerDnsZone,
    changes: Sequence[RecordChange],
    apex: bytes,
    defaults: Sequence[str] | None,
    serial: int,
) -> AsyncIterator[bytes]:
    """Yield a zone file for the zone in a request, whose RRsets have been translated to `changes`.

    For a new zone, `defaults` contains the default nameservers, and missing SOA and NS records are added. For
    an existing zone, `defaults` is None. `serial` is the serial of an added SOA record.
    """
    if zone.zone:
        yield zone.zone.encode()
        return
    if defaults is not None:
        at_apex = {
            change.type: change for change in changes if change.data and change.name == name_to_text(apex)
        }
        ns_change = at_apex.get("NS", RecordChange("set", ""))  # The default has no data and no TTL.
        servers = (*map(_require_absolute, zone.nameservers or ()), *ns_change.data) or tuple(defaults)
        if not servers:
            raise InputError("a zone needs `nameservers`: send them, or set `aspen zone defaults --ns NAME`")
        soa, *ns = new_zone_records(NewZone("", servers, ttl=ns_change.ttl), apex, serial)
        records = ns if "SOA" in at_apex else [soa, *ns]
        yield "".join(record_text(record) + "\n" for record in records).encode()
    lines = (_format_line(change, data, apex) for change in changes for data in change.data)
    chunks = ["".join(batch) async for batch in Pace().batches(lines, limits.ZONE_EXPORT_LINES)]
    yield "".join(chunks).encode()


def nameserver_lines(servers: Sequence[str], apex: bytes, ttl: int) -> str:
    """Format the NS records of an apex for a zone file."""
    change = RecordChange("set", name_to_text(apex), "NS", ttl=ttl)
    return "".join(_format_line(change, _require_absolute(server), apex) for server in servers)


def _format_line(change: RecordChange, data: str, apex: bytes) -> str:
    """Format one record. The data is parsed and reformatted, because the client's text may span lines."""
    if change.type == ALIAS:
        return f"{change.name} {change.ttl} IN {ALIAS} {name_to_text(parse_name(data, apex))}\n"
    return record_text(read_record(change.name, read_type(change.type or ""), change.ttl, data, apex)) + "\n"


def check_alias_targets(aliases: Aliases, zone_name: ZoneName, changes: Sequence[RecordChange]) -> None:
    """Reject an ALIAS with an external target, unless this node follows such targets.

    This API has no way to return a warning.
    """
    if aliases.resolver is not None:
        return
    apex = zone_name.apex
    for change in changes:
        if change.type == ALIAS and change.data:
            target = parse_name(change.data[0], apex).lower()
            if relative_to(target, apex) is None and aliases.external_name(zone_name, target) == target:
                name = name_to_text(target)
                raise InputError(
                    f"an ALIAS can only point to a name that the cluster serves, not {name}: {ENABLE_HINT}"
                )
