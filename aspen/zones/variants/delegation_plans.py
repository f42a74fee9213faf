"""Plans the cluster's own changes to the delegation of a child zone in a variant of its parent.

Unlike an edit, these plans also store records that the zone has too. A delegation can therefore be put into
a variant before it is removed from the zone, and the view is never without it.
"""

from __future__ import annotations

from collections.abc import Iterable

from aspen.dns.wire.message import CNAME, DS
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variants import dname_above, hidden_types, reset_type, with_marks
from aspen.dns.zones.zone import Node
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.signing.delegation import delegation_rrsets, group_records
from aspen.zones.variants.delegation_rules import with_inherited_ds

Nodes = dict[bytes, Node]
"""What the variant should store at some names."""


def plan_delegation(zone: VariantZone, child: bytes, records: Iterable[ZoneRecord]) -> Nodes:
    """Add a delegation, unless an alias is in the way. The variant's own NS records and glue stay."""
    if CNAME in (zone.own.node(child) or {}) or dname_above(zone.apex, child, zone.node) is not None:
        return {}
    nodes: Nodes = {}
    for owner, added in group_records(records).items():
        own = dict(zone.own.annotated_node(owner))
        if owner == child:
            own.pop(DS, None)
            if DS in (zone.base.node(child) or {}):  # The zone delegates the name to somebody else.
                own = with_marks(own, {*hidden_types(own), DS})
        if CNAME not in own:
            nodes[owner] = {**added, **own}
    return nodes


def plan_withdrawal(zone: VariantZone, child: bytes) -> Nodes:
    """Remove what the variant stores of a delegation."""
    nodes: Nodes = {}
    for owner, rrtype in delegation_rrsets(zone.own.node, child):
        own = nodes.get(owner, zone.own.annotated_node(owner))
        if rrtype in own or rrtype in hidden_types(own):
            nodes[owner] = reset_type(zone.base.annotated_node(owner), own, rrtype)
    return nodes


def plan_inherited_ds(zone: VariantZone, child: bytes) -> Nodes:
    """Drop DS records that the variant had before the child was created."""
    return {child: with_inherited_ds(zone.base.annotated_node(child), zone.own.annotated_node(child))}
