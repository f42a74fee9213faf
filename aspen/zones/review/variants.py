"""Checks how a variant's records combine with its zone and with the zones below it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from aspen.dns.answer.variant_check import (
    Layers,
    check_inherited_alias,
    check_subnet_lengths,
    check_variant,
    same_as_zone,
)
from aspen.dns.answer.zone_check import TARGET_OFFSETS, check_zone
from aspen.dns.wire.message import AAAA, ALIAS, DS, HTTPS, NS, SVCB, A
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text
from aspen.dns.zones.record_input import owner_from_text, read_type
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import ABSENT, inherits
from aspen.dns.zones.zone import WILDCARD, Node
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RecordChange
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.aliases.reader import TYPE as ALIAS_TYPE
from aspen.zones.review.subject import Subject


def _owners(zone: VariantZone, names: Collection[bytes] | None) -> Iterator[bytes]:
    return zone.differing_names() if names is None else iter(sorted(names))


def check_layers(subject: Subject) -> Iterator[ZoneFinding | None]:
    zone = subject.zone
    names = subject.names
    if not isinstance(zone, VariantZone):
        return
    layers = Layers(zone.base, zone.own, zone)
    yield from check_variant(layers, _owners(zone, names), trusts_subnets=subject.trusts_subnets)
    if names is None:  # A service binding may have hints for another name.
        for owner, node in zone.base.walk():
            if node.keys() & {HTTPS, SVCB} and not layers.own.node(owner):
                yield from check_variant(layers, [owner])
            yield None
    for owner, alias in zone.base.aliases().items():
        if names is not None and owner not in names and alias.canonical_target not in names:
            continue
        if inherits(
            zone.base.node(owner) or {}, layers.own.node(owner) or {}, ALIAS, is_apex=owner == zone.apex
        ):
            yield from check_inherited_alias(layers, owner, alias.canonical_target)
    if subject.trusts_subnets and names is None and zone.view in subject.audiences.views:
        yield from check_subnet_lengths(zone.apex, subject.audiences.views[zone.view].networks)


def check_still_inherited(changes: Iterable[RecordChange], subject: Subject) -> Iterator[ZoneFinding | None]:
    """Yield a warning for each RRset that was set to the zone's records, and None for other changes.

    The variant doesn't store such an RRset. A user who then removes it from the zone, to make it private,
    would remove it from the view too.
    """
    zone = subject.zone
    assert isinstance(zone, VariantZone)
    own = zone.own
    for change in changes:
        is_annotated = change.comments is not None or change.disabled is not None
        if change.op not in ("set", "add") or is_annotated or (change.type or "").upper() == ALIAS_TYPE:
            yield None
            continue
        owner = owner_from_text(change.name, zone.apex)
        rrtype = read_type(change.type or "")
        is_inherited = rrtype in (zone.node(owner) or {}) and rrtype not in (own.node(owner) or {})
        yield same_as_zone(owner, rrtype) if is_inherited else None


def check_child_zones(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report the variant's names for which a child zone answers instead."""
    zone = subject.zone
    if not isinstance(zone, VariantZone):
        return
    own = zone.own
    for owner in _owners(zone, subject.names):
        child = _answering_child(subject, owner)
        if child and _has_data(own.node(owner) or {}, owner, zone.node(child) or {}):
            reason = (
                f"the zone {name_to_text(child)} answers for this name, so the variant's records are never "
                f"served: move them to {ZoneName(child, zone.view)}"
            )
            yield ZoneFinding("warning", name_to_text(owner), "", "below-child-zone", reason)
        yield None


def _answering_child(subject: Subject, owner: bytes) -> bytes | None:
    """Return the child zone that serves a name in the variant's view, if the reader may know of it."""
    child = subject.zones.find(owner, (subject.zone.view,))
    if child is None or len(child.apex) <= len(subject.zone.apex):
        return None
    is_public = subject.audiences.with_settings(child.settings).is_public
    return child.apex if is_public or subject.reader.may_read(ZoneName(child.apex)) else None


def _has_data(node: Node, owner: bytes, cut: Node) -> bool:
    """Return True if a node has more than a delegation, or than glue for the delegation in `cut`."""
    rrtypes = node.keys() - {ABSENT, NS, DS}
    if NS in cut and owner in map(bytes.lower, cut[NS].rdatas):
        rrtypes -= {A, AAAA}
    return bool(rrtypes)


def check_combined_records(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Yield the findings of `check_zone` that a view has, but its zone doesn't."""
    zone = subject.zone
    if not isinstance(zone, VariantZone):
        return
    for name in (None,) if subject.names is None else sorted(subject.names):
        for finding in check_zone(zone, name):
            if finding is None or finding not in check_zone(zone.base, name_from_text(finding.name)):
                yield finding


def dependent_names(zone: LmdbZone, changed: Collection[bytes]) -> Iterator[bytes | None]:
    """Yield the names that are below a changed name or point there, and None for the others."""
    # A wildcard stands in for its siblings.
    subtrees = {name.removeprefix(WILDCARD) for name in changed if name != zone.apex}

    def is_affected(rdata: bytes) -> bool:
        offsets = label_offsets(rdata)
        name = rdata[: offsets[-1] + 1].lower()
        return name in changed or any(name[offset:] in subtrees for offset in offsets)

    for owner, node in zone.walk():
        targets = (
            rdata[TARGET_OFFSETS[rrtype] :]
            for rrtype in node.keys() & TARGET_OFFSETS.keys()
            for rdata in node[rrtype].rdatas
        )
        yield owner if is_affected(owner) or any(map(is_affected, targets)) else None
