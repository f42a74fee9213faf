"""The two ways in which a zone gets its next serial: whole contents (`serve_contents`), or changed records
(`serve_changes`).

Every command that changes what a zone serves ends in one of them, after all of its checks. They store the
difference for IXFR (RFC 1995), so that secondaries needn't transfer the whole zone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from aspen.dns.dnssec.records import RRSIG, original_ttl
from aspen.dns.wire.message import SOA
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.limits.format import ZONE_DIFFERENCE_RECORDS
from aspen.state.apply import ApplyContext
from aspen.state.zones.commands import ZoneResult, ZoneStatus
from aspen.state.zones.content import Content, walk_content
from aspen.state.zones.tables import ZoneDifference, ZoneInfo, ZoneNumbers, ZoneTables, is_newer, next_serial

_new_tuple: Final = tuple.__new__
_SERIAL_END: Final = -16  # REFRESH, RETRY, EXPIRE, MINIMUM follow it in the SOA's RDATA


def serve_contents(
    context: ApplyContext,
    tables: ZoneTables,
    apex: bytes,
    new: ZoneInfo,
    serial: int,
    records: int,
    *,
    changed: Iterable[Content] = (),
    stage_ids: Iterable[bytes] = (),
    plain_import: bool = False,
) -> ZoneResult:
    """Make the contents of `new` those of the zone, which may not exist yet.

    `changed` are contents with changes that aren't written yet. The stages end, and old contents that are out
    of use wait for `ZoneCollect`. `ZoneActivate` is a `plain_import`: it is older than signed zones, so it
    has its own bound for the difference, and treats an RRSIG like any record.
    """
    old, before = tables.info(apex), tables.numbers(new.zone_id)
    size = before.records + records if plain_import else 2 * max(before.records, records)
    had = None
    # There is no difference to an equal or older serial, which a primary may send.
    if old is not None and is_newer(serial, before.serial) and size <= ZONE_DIFFERENCE_RECORDS:
        had = _nodes(context, tables, old)
    for content in changed:
        content.flush()
    numbers = before._replace(serial=serial, records=records, changed_at_ms=context.time_ms)
    if had is None:
        numbers = tables.forget_changes(new.zone_id, numbers)
    else:
        removed, added = difference_of(apex, had, _nodes(context, tables, new))
        if not plain_import:
            removed, added = tuple(map(as_sent, removed)), tuple(map(as_sent, added))
        context.zone_difference = ZoneDifference(before.serial, serial, removed, added)
        numbers = tables.add_difference(new, numbers, context.zone_difference)
    for stage_id in stage_ids:
        tables.delete_stage(stage_id)
    if old is not None:
        tables.put_garbage(*(each for each in old.contents if each not in new.contents))
    tables.put_info(apex, new)
    tables.put_numbers(new.zone_id, numbers)
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, serial, records)


def serve_changes(
    context: ApplyContext,
    tables: ZoneTables,
    info: ZoneInfo,
    numbers: ZoneNumbers,
    difference: ZoneDifference,
    changed: Iterable[Content],
) -> None:
    """Write the `changed` contents of a zone. `numbers` has the new number of records."""
    for content in changed:
        content.flush()
    numbers = numbers._replace(serial=difference.to_serial, changed_at_ms=context.time_ms)
    tables.put_numbers(info.zone_id, tables.add_difference(info, numbers, difference))
    context.zone_difference = difference
    context.dns_changed = True


def _nodes(context: ApplyContext, tables: ZoneTables, info: ZoneInfo) -> dict[bytes, Node]:
    """All records of a zone by relative name."""
    nodes = dict(walk_content(context.txn, tables.rrsets, info.content_id))
    for content_id in info.contents[1:]:
        for relative, node in walk_content(context.txn, tables.rrsets, content_id):
            nodes[relative] = {**nodes.get(relative, {}), **node}
    return nodes


def as_sent(record: ZoneRecord) -> ZoneRecord:
    """An RRSIG is stored without TTL, and sent with that of the RRset that it signs (RFC 4034 §3)."""
    return record._replace(ttl=original_ttl(record.rdata)) if record.rrtype == RRSIG else record


def advance_serial(content: Content, before: int) -> int:
    """Give the SOA the next serial, unless its author has given it a newer one. Returns the serial."""
    serial = content.serial()
    if not is_newer(serial, before):
        serial = next_serial(before)
    put_serial(content, serial)
    return serial


def put_serial(content: Content, serial: int) -> None:
    node = content.get(content.apex)
    soa = node[SOA]
    rdata = soa.rdatas[0]
    end = len(rdata) + _SERIAL_END
    changed = rdata[: end - 4] + serial.to_bytes(4, "big") + rdata[end:]
    content.put(content.apex, {**node, SOA: RRset(soa.ttl, (changed,))})


def difference_of(
    apex: bytes, had: dict[bytes, Node], has: dict[bytes, Node]
) -> tuple[tuple[ZoneRecord, ...], tuple[ZoneRecord, ...]]:
    """The (removed, added) records between two sets of nodes, by relative name. If the TTL of an RRset has
    changed, both have all of its records."""
    removed: list[ZoneRecord] = []
    added: list[ZoneRecord] = []
    for relative in [*had, *(name for name in has if name not in had)]:
        before, after = had.get(relative, {}), has.get(relative, {})
        for rrtype in sorted({*before, *after}):
            old, new = before.get(rrtype), after.get(rrtype)
            if old != new:
                removed += _only_in(apex, relative, rrtype, old, new)
                added += _only_in(apex, relative, rrtype, new, old)
    return tuple(removed), tuple(added)


def _only_in(
    apex: bytes, relative: bytes, rrtype: int, one: RRset | None, other: RRset | None
) -> Iterator[ZoneRecord]:
    if one is not None:
        kept = frozenset(() if other is None or other.ttl != one.ttl else other.rdatas)
        if not kept.issuperset(one.rdatas):
            owner, ttl = relative + apex, one.ttl
            # As `ZoneRecord(…)`, which takes twice as long: one command may delete a million records.
            for rdata in one.rdatas:
                if rdata not in kept:
                    yield _new_tuple(ZoneRecord, (owner, rrtype, ttl, rdata))
