"""Checks that a zone's delegation reaches its audience, and nobody else (`aspen.zones.signing.placement`)."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from aspen.base import limits
from aspen.dns.answer.lookup import get_parent_name
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import dname_above
from aspen.operations.findings import ZoneFinding
from aspen.state.settings import LmdbSettings
from aspen.state.zones.forward_rules import FORWARD_RULES
from aspen.state.zones.history import has_history
from aspen.state.zones.variant_reader import VariantZone, without_view
from aspen.zones.edit.delegation_plan import Plan, read_child
from aspen.zones.review.subject import Subject
from aspen.zones.signing.delegation import (
    delegation_records,
    is_private_glue,
    is_signed_here,
    points_to,
    signed_origin_above,
)
from aspen.zones.signing.placement import Placement, delegates, parent_records, stores_delegation


def _placement(subject: Subject) -> Placement:
    return Placement(without_view(subject.zones), subject.audiences)


def check_published_name(subject: Subject) -> Iterator[ZoneFinding]:
    """Warn if the public parent delegates a private zone."""
    child = subject.zone
    if child.view or subject.audience.is_public:
        return
    placement = _placement(subject)
    parent = placement.zones.find(get_parent_name(child.apex), views=())
    if parent is None or placement.answers_throughout(child.settings, parent.settings):
        return
    if not points_to(parent.node, child.node, child.apex):
        return
    has_private_glue = any(map(is_private_glue, delegation_records(child.apex, parent.node)))
    published = "name and private glue" if has_private_glue else "name"
    summary = f"the delegation in {name_to_text(parent.apex)} shows the zone's {published} to other clients"
    if not placement.exists_throughout(child.settings, parent.settings):
        yield subject.warning("public-delegation", summary, ": delete it, unless other servers answer them")
    elif has_private_glue:
        advice = f": to hide it, run `aspen zone configure {name_to_text(child.apex)} --view VIEW`"
        yield subject.warning("public-delegation", summary, advice)


def check_conflicts(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report what keeps the cluster from delegating the zone, or a forwarding rule below it."""
    placement = _placement(subject)
    zones = placement.zones
    apex = subject.zone.apex
    if not subject.zone.view:
        for conflict in Plan(placement, apex, read_child(zones, apex)).conflicts:
            if conflict.rule_view is None and subject.reader.may_read(conflict.layer):
                yield subject.warning("not-delegated", conflict.describe("the zone"))
    if subject.zone.view or not (subject.reader.may_read_views and is_signed_here(zones, apex)):
        return
    for rule in FORWARD_RULES.all(LmdbSettings(zones.store)).values():
        suffix = name_from_text(rule.suffix)
        if relative_to(suffix, apex):
            yield None
            for conflict in Plan(placement, suffix, read_child(zones, suffix)).conflicts:
                if (conflict.layer.apex, conflict.rule_view) == (apex, rule.view):
                    yield subject.warning("not-delegated", conflict.describe(f"the forwarded {rule.suffix}"))


def check_hidden_parent_records(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Warn if a zone in views takes names of its parent away from its clients, and doesn't replace them."""
    child = subject.zone
    zones = without_view(subject.zones)
    above = get_parent_name(child.apex)
    found = (zones.find(above, (view,)) for view in child.settings.views if not child.view)
    for parent in {each.apex: each for each in found if each is not None}.values():
        if parent.apex == child.apex or not subject.reader.may_read(ZoneName(parent.apex)):
            continue
        hidden = []
        for owner, node in islice(parent_records(parent, child.apex), limits.ZONE_AUTO_CHECK_RECORDS):
            yield None
            # The child's apex always has records, so there the types must match too.
            own = child.node(owner) or {}
            is_replaced = node.keys() <= own.keys() if owner == child.apex else bool(own)
            if not is_replaced:
                hidden.append(owner)
        if hidden:
            more = f" and at {len(hidden) - 1} more" if len(hidden) > 1 else ""
            summary = (
                f"the zone's clients don't get the records that {name_to_text(parent.apex)} has at "
                f"{name_to_text(hidden[0])}{more}: add those that they need to this zone"
            )
            yield subject.warning("hides-parent-records", summary)


def check_delegated_in_views(subject: Subject) -> Iterator[ZoneFinding]:
    """Warn if the signed parent of a zone in views is one that the cluster can't edit."""
    child = subject.zone
    if child.view or child.settings.exists_in(()):
        return
    placement = _placement(subject)
    places = placement.of(child.apex)
    rejected = "validating resolvers reject the zone"
    for apex in dict.fromkeys(layer.apex for layer in filter(subject.reader.may_read, places.layers)):
        parent = placement.zones.existing(apex)
        if parent.presigned is not None and not delegates(parent, child.apex):
            summary = f"{rejected}, because another server signs {name_to_text(apex)} without its delegation"
            yield subject.warning("not-delegated", summary)
    if above := signed_origin_above(subject.zones, child.apex, subject.origins):
        origin = name_to_text(above)
        summary = f"{rejected}, because the signed origin {origin} has no zone to hold its delegation"
        yield subject.warning("not-delegated", summary, f": run `aspen zone create {origin} --ns <server>`")


def check_shadowing(subject: Subject) -> Iterator[ZoneFinding]:
    """Warn if a variant that the cluster has created keeps its clients from a later, wider one."""
    zone = subject.zone
    if not isinstance(zone, VariantZone) or not zone.stored_records:
        return
    placement = _placement(subject)
    if placement.has_own_records(zone) or has_history(placement.zones.store, subject.name):
        return
    for view in placement.shadowed_by(zone.base, zone.view):
        if subject.reader.may_read(wider := ZoneName(zone.apex, view)):
            summary = (
                f"the variant only delegates private zones, but its clients get it instead of {wider}: "
                "add the records that they need to both"
            )
            yield subject.warning("shadowing-variant", summary)


def check_hidden_delegations(subject: Subject) -> Iterator[ZoneFinding | None]:
    zone = subject.zone
    if not isinstance(zone, VariantZone) or not is_signed_here(subject.zones, zone.apex):
        return
    placement = _placement(subject)
    zones = placement.zones
    for child in zones.below(zone.apex) if subject.names is None else filter(zones.has, subject.names):
        yield None
        is_redirected = len(child) > len(zone.apex) and dname_above(zone.apex, child, zone.node) is not None
        if not is_redirected and (NS in (zone.node(child) or {}) or not zone.own.node(child)):
            continue
        layers = placement.of(child).layers
        if subject.name in layers or (ZoneName(zone.apex) in layers and stores_delegation(zone.base, child)):
            name = name_to_text(child)
            reason = (
                f"the variant hides the delegation of {name}, so validating resolvers in this view reject "
                f"that zone: {'remove the DNAME above it' if is_redirected else 'reset the name'}"
            )
            yield ZoneFinding("warning", name, "NS", "hidden-delegation", reason)
