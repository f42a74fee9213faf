"""Keeps a change to a variant from breaking the delegations of the cluster's own zones.

Without its delegation, a view of a signed zone would prove that the child doesn't exist. With a copy of the
DS record, it would miss the child's next key rollover. Either way, validating resolvers would reject the
child. An edit that asks for this is refused. An import or an undo may be older than the delegation, so it
leaves the delegation as it is.
"""

from __future__ import annotations

from aspen.dns.wire.message import CNAME, DS, NS
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import combine, hidden_types, inherits, reset_type, with_marks
from aspen.dns.zones.zone import Node
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.draft.draft import VariantPlan
from aspen.zones.signing.delegation import in_bailiwick, is_signed_here
from aspen.zones.signing.placement import Placement, stores_delegation
from aspen.zones.variants.plans import refusal


def apply_delegation_rules(
    placement: Placement, zone: VariantZone, plan: VariantPlan, *, is_edit: bool
) -> None:
    """Raises `Refused`."""
    if not is_signed_here(placement.zones, zone.apex):
        return
    zones = placement.zones
    # An edit has few names, whereas an import may have many more than the zone has children.
    children = list(filter(zones.has, plan.nodes)) if is_edit else zones.below(zone.apex)
    for child in children:
        if child == zone.apex or (child not in plan.nodes and child not in plan.replaced_names):
            continue
        layers = placement.of(child).layers
        is_inherited = ZoneName(zone.apex) in layers and stores_delegation(zone.base, child)
        is_own = ZoneName(zone.apex, zone.view) in layers and stores_delegation(zone, child)
        if is_inherited:
            _inherit(zone, plan, child, is_edit=is_edit)
        elif is_own and is_edit:
            _require_ns(zone, child, plan.nodes[child])
        elif is_own:
            _keep(zone, plan, child)


def with_inherited_ds(base: Node, own: Node) -> Node:
    """Return what a variant must store at a delegation so that the view follows the zone's DS records."""
    if NS not in combine(base, own, is_apex=False) or inherits(base, own, DS, is_apex=False):
        return own
    return reset_type(base, own, DS)


def _require_ns(zone: VariantZone, child: bytes, own: Node) -> None:
    shown = combine(zone.base.node(child) or {}, own, is_apex=False)
    if NS not in shown and NS in (zone.node(child) or {}):
        reason = f"{name_to_text(child)} is a zone of this cluster, so the view needs its delegation"
        raise refusal("signed", reason)


def _inherit(zone: VariantZone, plan: VariantPlan, child: bytes, *, is_edit: bool) -> None:
    base = zone.base.annotated_node(child)
    stored = zone.own.annotated_node(child)
    own = plan.nodes.get(child, stored)
    if is_edit or plan.edits_source:
        _require_ns(zone, child, own)
        ds = combine(base, own, is_apex=False).get(DS)
        if ds not in (base.get(DS), (zone.node(child) or {}).get(DS)):
            reason = (
                f"{name_to_text(child)} is a zone of this cluster, so every view inherits its DS records: "
                f"change them in {name_to_text(zone.apex)}"
            )
            raise refusal("signed", reason)
    elif CNAME not in own and NS not in combine(base, own, is_apex=False):
        own = reset_type(base, own, NS)
    # An edit of the source may go on hiding what was hidden, because the next one expects to find its marks.
    keeps_override = not inherits(base, stored, DS, is_apex=False) and own.get(DS) == stored.get(DS)
    if not (plan.edits_source and keeps_override):
        own = with_inherited_ds(base, own)
    _store(zone, plan, child, own)


def _keep(zone: VariantZone, plan: VariantPlan, child: bytes) -> None:
    stored = zone.own.annotated_node(child)
    planned = plan.nodes.get(child, stored)
    if CNAME in planned:
        _require_ns(zone, child, planned)
    node = {NS: stored[NS], **planned}
    node.pop(DS, None)
    if DS in stored:
        node[DS] = stored[DS]
    _store(zone, plan, child, with_marks(node, hidden_types(planned) | (hidden_types(stored) & {DS})))
    for server in in_bailiwick(child, node[NS].rdatas):
        if server in plan.nodes and plan.nodes[server].keys().isdisjoint((*ADDRESS_TYPES, CNAME)):
            old = zone.own.node(server) or {}
            glue = {rrtype: old[rrtype] for rrtype in ADDRESS_TYPES if rrtype in old}
            _store(zone, plan, server, {**plan.nodes[server], **glue})


def _store(zone: VariantZone, plan: VariantPlan, owner: bytes, node: Node) -> None:
    if node == zone.own.annotated_node(owner):
        plan.nodes.pop(owner, None)
    else:
        plan.nodes[owner] = node
