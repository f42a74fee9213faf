"""Computes the IXFR diff of a view (RFC 1995 §6, condensation of multiple versions).

The journal holds the changes of each layer, but what a view showed depends on both. So the changes are undone
in memory for the names that they touched, and the combined records of then and now are compared.

All secondaries of the zone need a full transfer after a variant was replaced by an upload in chunks, and
after a zone with variants was signed, unsigned, or imported while signed. So do they after a variant was
created or deleted, and after a change to a view's keys or secondaries.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from aspen.base import limits
from aspen.dns.dnssec.chains import denial_chain, next_in_chain
from aspen.dns.dnssec.records import NSEC, RRSIG, ZonePart, join_dnssec, zone_part
from aspen.dns.wire.message import DNAME, DS, NS
from aspen.dns.wire.name import ancestor_offsets
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variants import combine, dname_above
from aspen.dns.zones.zone import Node
from aspen.state.zones.content import is_between
from aspen.state.zones.edit import NodeEdit
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.serving import diff_nodes, with_served_ttl
from aspen.state.zones.tables import LayeredDifference, ZoneDifference


class _EarlierLayer:
    """The zone or the variant, with some of its changes undone."""

    def __init__(self, layer: LmdbZone) -> None:
        self._layer = layer
        self._edits: dict[tuple[bytes, ZonePart], NodeEdit] = {}

    @property
    def touched(self) -> list[bytes]:
        return [owner for owner, part in self._edits if part is not ZonePart.NSEC3]

    @property
    def touched_hashes(self) -> set[bytes]:
        return {owner for owner, part in self._edits if part is ZonePart.NSEC3}

    def undo(self, removed: Iterable[ZoneRecord], added: Iterable[ZoneRecord]) -> None:
        for record in added:
            self._edit(record).delete_record(record.rrtype, canonical_rdata(record.rrtype, record.rdata))
        for record in removed:
            stored_ttl = 0 if record.rrtype == RRSIG else record.ttl
            self._edit(record).add(record.rrtype, stored_ttl, record.rdata)

    def node(self, owner: bytes, part: ZonePart) -> Node:
        edit = self._edits.get((owner, part))
        if edit is not None:
            return edit.node()
        if part is ZonePart.NSEC3:
            return self._layer.nsec3_node(owner)
        return (self._layer.node(owner) or {}) if part is ZonePart.RECORDS else self._layer.dnssec_node(owner)

    def _edit(self, record: ZoneRecord) -> NodeEdit:
        part = zone_part(record, self._layer.apex) if self._layer.signatures_id else ZonePart.RECORDS
        key = (record.owner, part)
        if key not in self._edits:
            self._edits[key] = NodeEdit(self.node(record.owner, part))
        return self._edits[key]


def condense_differences(
    shown: LmdbZone, base: LmdbZone, own: LmdbZone, journal: Iterable[LayeredDifference]
) -> list[ZoneDifference] | None:
    """Return the effect of the journal's entries on the view `shown`, which combines `base` and `own`.

    The result has one diff, or none if the journal is empty. It is None if a full transfer is needed.
    """
    entries: list[LayeredDifference] = []
    size = 0
    for entry in journal:
        entries.append(entry)
        size += len(entry.removed) + len(entry.added)
        size += sum(len(variant.removed) + len(variant.added) for variant in entry.variants)
        if size > limits.VARIANT_IXFR_RECORDS:
            return None
    if not entries:
        return []
    old_base = _EarlierLayer(base)
    old_own = _EarlierLayer(own)
    for entry in reversed(entries):
        old_base.undo(entry.removed, entry.added)
        for variant in entry.variants:
            if variant.view == shown.view:
                old_own.undo(variant.removed, variant.added)

    apex = shown.apex
    before: dict[bytes, Node] = {}
    after: dict[bytes, Node] = {}
    for owner in dict.fromkeys((apex, *old_base.touched, *old_own.touched)):
        base_records = old_base.node(owner, ZonePart.RECORDS)
        old = combine(base_records, old_own.node(owner, ZonePart.RECORDS), is_apex=owner == apex)
        new = shown.node(owner) or {}
        subtree_types = (DNAME, NS) if shown.signatures_id or DNAME in new else (DNAME,)
        if any((rrtype in old) != (rrtype in new) for rrtype in subtree_types):
            return None  # This also hides or exposes names, or their signatures, that no entry mentions.
        if dname_above(apex, owner, shown.node) is not None:
            continue
        if old and not _is_below_cut(shown, owner):
            old_dnssec = old_own.node(owner, ZonePart.SIGNATURES) or old_base.node(owner, ZonePart.SIGNATURES)
            is_unsigned_cut = NS in old and DS not in old and owner != apex
            if NSEC in old_dnssec or not is_unsigned_cut:
                old = {**old, **old_dnssec}
        relative = owner[: -len(apex)]
        before[relative] = old
        after[relative] = {**new, **shown.dnssec_node(owner)}
    for owner, old_link in _earlier_nsec3(shown, own, old_base, old_own):
        relative = owner[: -len(apex)]
        before[relative] = join_dnssec(before.get(relative, {}), old_link)
        after[relative] = join_dnssec(after.get(relative, {}), shown.nsec3_node(owner))
    removed, added = diff_nodes(apex, before, after)
    difference = ZoneDifference(
        entries[0].from_serial,
        entries[-1].to_serial,
        tuple(map(with_served_ttl, removed)),
        tuple(map(with_served_ttl, added)),
    )
    return [difference]


def _earlier_nsec3(
    shown: LmdbZone, own: LmdbZone, old_base: _EarlierLayer, old_own: _EarlierLayer
) -> Iterator[tuple[bytes, Node]]:
    """Yield each hash whose NSEC3 record may have changed in the view, with the records that it had."""
    if not shown.nsec3param:
        return
    apex = shown.apex
    chain = denial_chain(apex, shown.nsec3param)
    own_hashes = old_own.touched_hashes
    old_links = sorted(owner for owner in own_hashes if old_own.node(owner, ZonePart.NSEC3))

    def was_hidden(owner: bytes) -> bool:
        """Return True if a link of the variant covered the hash: one that still does, or a changed one."""
        covering, _ = shown.previous_in_chain(owner)
        if not shown.nsec3_node(owner) and covering not in own_hashes and own.nsec3_node(covering):
            return True
        if not old_links:
            return False
        start = old_links[bisect_left(old_links, owner) - 1]  # The last link precedes the first.
        return is_between(start, owner, next_in_chain(old_own.node(start, ZonePart.NSEC3), apex))

    # Hiding a name changes neither layer's record for its hash, or for those of its empty ancestors.
    touched = {*old_base.touched, *old_own.touched}
    names = touched | {name[offset:] for name in touched for offset in ancestor_offsets(name, apex)}
    for owner in sorted({*map(chain.link_owner, names), *old_base.touched_hashes, *own_hashes}):
        link = old_own.node(owner, ZonePart.NSEC3)
        yield owner, link if link or was_hidden(owner) else old_base.node(owner, ZonePart.NSEC3)


def _is_below_cut(zone: LmdbZone, owner: bytes) -> bool:
    return any(NS in (zone.node(owner[offset:]) or ()) for offset in ancestor_offsets(owner, zone.apex))
