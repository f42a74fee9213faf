"""Publishes a new version of a zone, by replacing its contents or by changing records in place.

A *content* is a complete set of records, stored under a numeric ID. A signed zone has more than one.

Every command that changes what a zone serves ends by calling `serve_contents` or `serve_changes`, after all
of its checks have passed. Both also store the diff for IXFR (RFC 1995), so that secondaries don't have to
transfer the whole zone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from aspen.base.limits.format import ZONE_DIFFERENCE_RECORDS
from aspen.dns.dnssec.records import RRSIG, join_dnssec, original_ttl
from aspen.dns.wire.message import SOA
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.state.context import ApplyContext
from aspen.state.store.environment import pairs_under
from aspen.state.zones.commands import ZoneResult, ZoneStatus
from aspen.state.zones.content import Content, content_prefix, nsec3_half, walk_content
from aspen.state.zones.tables import (
    VariantInfo,
    ZoneCounters,
    ZoneDifference,
    ZoneInfo,
    ZoneTables,
    is_newer,
    next_serial,
)

_new_tuple: Final = tuple.__new__
_SERIAL_BYTES: Final = 4
_SERIAL_END: Final = -16  # In the SOA's RDATA, the serial is followed by REFRESH, RETRY, EXPIRE and MINIMUM.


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
    """Switch a zone to the contents that `new` refers to, creating the zone if necessary.

    `records` is the new number of records. The buffered changes of the `changed` contents are written, and
    the imports in `stage_ids` are marked as finished. Unused contents are left for `ZoneCollect` to delete.

    `plain_import` is set for `ZoneActivate`, which is older than DNSSEC support and must behave as it always
    has. That command uses a different estimate for the size of the diff, and doesn't adjust RRSIG TTLs.
    """
    old = tables.info(apex)
    if old is not None and old.variants:
        new = _with_variants(new, old)
    before = tables.counters(new.zone_id)
    max_diff_records = before.records + records if plain_import else 2 * max(before.records, records)
    old_nodes = None  # This stays None if no diff is to be computed.
    # A primary may send an equal or older serial, for which there can be no diff.
    if (
        old is not None
        and is_newer(serial, before.serial)
        and max_diff_records <= ZONE_DIFFERENCE_RECORDS
        and not _has_long_nsec3_chain(context, tables, old)
        and not _has_long_nsec3_chain(context, tables, new)
    ):
        old_nodes = _load_nodes(context, tables, old)
    for content in changed:
        content.flush()
    counters = before._replace(serial=serial, records=records, changed_at_ms=context.time_ms)
    if old_nodes is None:
        counters = tables.clear_journal(new.zone_id, counters)
    else:
        removed, added = diff_nodes(apex, old_nodes, _load_nodes(context, tables, new))
        if not plain_import:
            removed = tuple(map(with_served_ttl, removed))
            added = tuple(map(with_served_ttl, added))
        context.zone_difference = ZoneDifference(before.serial, serial, removed, added)
        counters = tables.append_to_journal(new, counters, context.zone_difference)
    if old is not None and old.variants != new.variants:  # The diff lacks the signatures of the variants.
        counters = tables.clear_journal(new.zone_id, counters)
    for stage_id in stage_ids:
        tables.delete_stage(stage_id)
    if old is not None:
        tables.put_garbage(
            *(content_id for content_id in old.content_ids if content_id not in new.content_ids)
        )
    tables.put_info(apex, new)
    tables.put_counters(new.zone_id, counters)
    context.dns_changed = True
    return ZoneResult(ZoneStatus.DONE, serial, records)


def _has_long_nsec3_chain(context: ApplyContext, tables: ZoneTables, info: ZoneInfo) -> bool:
    """Return True if Aspen's NSEC3 chain for a zone is too long for a diff.

    The number of records doesn't tell, because each empty non-terminal has a link too.
    """
    nsec3_id = nsec3_half(info.signatures_id)
    if not nsec3_id:
        return False
    links = pairs_under(context.txn, tables.rrsets, content_prefix(nsec3_id))
    return next(islice(links, ZONE_DIFFERENCE_RECORDS, None), None) is not None


def _with_variants(new: ZoneInfo, old: ZoneInfo) -> ZoneInfo:
    """Carry a zone's variants over. They lose their signatures if the zone's own are replaced or removed."""
    variants = old.variants
    if new.signatures_id != old.signatures_id:
        variants = tuple(VariantInfo(variant.view, variant.content_id) for variant in variants)
    return msgspec.structs.replace(new, variants=variants)


def serve_changes(
    context: ApplyContext,
    tables: ZoneTables,
    info: ZoneInfo,
    counters: ZoneCounters,
    difference: ZoneDifference,
    changed: Iterable[Content],
) -> None:
    """Write the `changed` contents and store the diff. `counters` must have the new record count."""
    for content in changed:
        content.flush()
    counters = counters._replace(serial=difference.to_serial, changed_at_ms=context.time_ms)
    tables.put_counters(info.zone_id, tables.append_to_journal(info, counters, difference))
    context.zone_difference = difference
    context.dns_changed = True


def _load_nodes(context: ApplyContext, tables: ZoneTables, info: ZoneInfo) -> dict[bytes, Node]:
    """Load all records of a zone, including DNSSEC records, keyed by relative name."""
    nodes = dict(walk_content(context.txn, tables.rrsets, info.content_id))
    for content_id in filter(None, (info.signatures_id, info.nsec3_id)):
        for relative, node in walk_content(context.txn, tables.rrsets, content_id):
            nodes[relative] = {**nodes.get(relative, {}), **node}
    if nsec3_id := nsec3_half(info.signatures_id):
        for relative, node in walk_content(context.txn, tables.rrsets, nsec3_id):
            nodes[relative] = join_dnssec(nodes.get(relative, {}), node)
    return nodes


def with_served_ttl(record: ZoneRecord) -> ZoneRecord:
    """Return a record with the TTL that it is served with.

    An RRSIG is stored without a TTL, and is served with the TTL of the RRset that it covers (RFC 4034 §3).
    """
    return record._replace(ttl=original_ttl(record.rdata)) if record.rrtype == RRSIG else record


def advance_serial(content: Content, before: int) -> int:
    """Increment the serial from `before`, unless `content` already has a newer serial. Return the result."""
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
    new_rdata = rdata[: end - _SERIAL_BYTES] + serial.to_bytes(_SERIAL_BYTES, "big") + rdata[end:]
    content.put(content.apex, {**node, SOA: RRset(soa.ttl, (new_rdata,))})


def diff_nodes(
    apex: bytes, old_nodes: dict[bytes, Node], new_nodes: dict[bytes, Node]
) -> tuple[tuple[ZoneRecord, ...], tuple[ZoneRecord, ...]]:
    """Return the (removed, added) records between two mappings from relative names to nodes.

    If an RRset's TTL has changed, all of its records are removed and re-added.
    """
    removed: list[ZoneRecord] = []
    added: list[ZoneRecord] = []
    for relative in [*old_nodes, *(name for name in new_nodes if name not in old_nodes)]:
        before = old_nodes.get(relative, {})
        after = new_nodes.get(relative, {})
        for rrtype in sorted({*before, *after}):
            old = before.get(rrtype)
            new = after.get(rrtype)
            if old != new:
                removed += _only_in(apex, relative, rrtype, old, new)
                added += _only_in(apex, relative, rrtype, new, old)
    return tuple(removed), tuple(added)


def _only_in(
    apex: bytes, relative: bytes, rrtype: int, rrset: RRset | None, other: RRset | None
) -> Iterator[ZoneRecord]:
    """Yield the records of `rrset` that `other` doesn't have with the same TTL."""
    if rrset is not None:
        common = frozenset(() if other is None or other.ttl != rrset.ttl else other.rdatas)
        if not common.issuperset(rrset.rdatas):
            owner = relative + apex
            ttl = rrset.ttl
            # One command may delete a million records, and this is twice as fast as calling `ZoneRecord(…)`.
            for rdata in rrset.rdatas:
                if rdata not in common:
                    yield _new_tuple(ZoneRecord, (owner, rrtype, ttl, rdata))
