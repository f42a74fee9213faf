"""Completes the plan for a variant at the names where the variant or its zone has an ALIAS.

Planning treats a placeholder like any record, but a placeholder belongs to the layer that has the ALIAS. If a
variant relied on the zone's placeholder, or stored one for the zone's ALIAS, a later change to the zone would
leave the view with the wrong records.

While the zone's ALIAS has no addresses, a view that overrides or hides it may still serve the zone's HINFO
placeholder. Only deleting the whole name in the view ensures NXDOMAIN.
"""

from __future__ import annotations

from collections.abc import Iterator

from aspen.base.limits import ALIAS_TTL_S
from aspen.dns.wire.message import ALIAS, CNAME
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.placeholder import (
    ADDRESS_TYPES,
    HINFO,
    PLACEHOLDER,
    has_placeholder,
    needs_placeholder,
    unchanged_addresses,
    without_placeholder,
)
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variants import combine, find_differences, hidden_types, inherits, with_marks
from aspen.dns.zones.zone import Node
from aspen.state.zones.commands import VariantAction
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.draft.draft import VariantPlan
from aspen.zones.variants.plans import AliasOwners


def apply_alias_rules(zone: VariantZone, plan: VariantPlan) -> None:
    if plan.action is VariantAction.DELETE:
        return
    aliases = AliasOwners(zone, plan.aliases)
    zone_aliases = zone.base.aliases()
    written = aliases.own if plan.action is VariantAction.IMPORT else aliases.own & aliases.changed
    for owner in dict.fromkeys((*plan.nodes, *sorted(written))):
        base = zone.base.annotated_node(owner)
        stored = zone.own.annotated_node(owner)
        node = plan.nodes.get(owner, stored)
        is_apex = owner == zone.apex
        is_replaced = owner in zone_aliases and owner in plan.replaced_names
        was_overridden = not inherits(base, stored, ALIAS, is_apex=is_apex)
        if owner in zone_aliases or owner in aliases.own:
            node = without_placeholder(node)
        if owner in aliases.own:
            node = _with_own_alias(zone.apex, owner, base, node)
        elif is_replaced and was_overridden and _uncovers_alias(base, stored, node, is_apex=is_apex):
            node = _hiding_alias(base, node, is_apex=is_apex)
        elif inherits(base, node, ALIAS, is_apex=is_apex) and (was_overridden or has_placeholder(base)):
            node = _inheriting_placeholder(base, node)
        if node == stored:
            plan.nodes.pop(owner, None)
        else:
            plan.nodes[owner] = node


def displaced_by_plan(zone: VariantZone, plan: VariantPlan) -> Iterator[ZoneRecord]:
    """Yield the variant's own addresses that remain at the names where the plan creates an ALIAS."""
    if not plan.aliases:
        return
    for owner in sorted(AliasOwners(zone, plan.aliases).own - zone.own.aliases().keys()):
        stored = zone.own.annotated_node(owner)
        yield from unchanged_addresses(owner, stored, plan.nodes.get(owner, stored))


def _with_own_alias(apex: bytes, owner: bytes, base: Node, own: Node) -> Node:
    node = with_marks(own, {*hidden_types(own), *ADDRESS_TYPES})
    if CNAME not in node and needs_placeholder(apex, owner, combine(base, node, is_apex=owner == apex)):
        node[HINFO] = RRset(ALIAS_TTL_S, (PLACEHOLDER,))
    return node


def _uncovers_alias(base: Node, stored: Node, planned: Node, *, is_apex: bool) -> bool:
    """Ignore the plan's new marks for addresses, which cover only the types that the target has right now."""
    new_marks = set(ADDRESS_TYPES) - hidden_types(stored)
    return inherits(base, with_marks(planned, hidden_types(planned) - new_marks), ALIAS, is_apex=is_apex)


def _hiding_alias(base: Node, own: Node, *, is_apex: bool) -> Node:
    shown = combine(base, own, is_apex=is_apex)
    return find_differences(base, own, shown, is_apex=is_apex, hidden=ADDRESS_TYPES)


def _inheriting_placeholder(base: Node, own: Node) -> Node:
    """Remove the mark that hid the zone's placeholder. One that hides a user's HINFO record stays."""
    if HINFO in without_placeholder(base):
        return own
    return with_marks(own, hidden_types(own) - {HINFO})
