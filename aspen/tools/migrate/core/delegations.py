"""Checks the delegations in a signed zone whose child zones move with it.

Other servers serve a child zone whatever its parent says. Aspen maintains the delegations in the zones that
it signs, so it needs their NS records, and adds the DS records of the children that it signs.
"""

from __future__ import annotations

from collections.abc import Collection

from aspen.dns.wire.message import DS, NS
from aspen.dns.wire.name import label_offsets
from aspen.tools.migrate.core.description import ZoneDescription
from aspen.tools.migrate.core.findings import Consequence, Finding


def children_by_parent(zones: Collection[ZoneDescription]) -> dict[bytes, list[ZoneDescription]]:
    """Group the zones by the apex of their closest ancestor among them."""
    children: dict[bytes, list[ZoneDescription]] = {zone.apex: [] for zone in zones}
    for zone in zones:
        parent = next((name for name in _ancestors(zone.apex) if name in children), None)
        if parent is not None:
            children[parent].append(zone)
    return children


def check_delegations(
    zone: ZoneDescription, children: Collection[ZoneDescription], served: Collection[str] = ()
) -> None:
    """Set the zone's error or add to its findings. `served` are the cluster's own zones and origins."""
    if not (zone.signing_keys and children):
        return
    cuts = {record.owner for record in zone.records if record.rrtype == NS} - {zone.apex}
    secure_cuts = {record.owner for record in zone.records if record.rrtype == DS}
    for child in children:
        if child.settings.views and not zone.settings.views:
            continue  # Its delegation belongs in the variants, and not in the public zone.
        is_delegated = not cuts.isdisjoint((child.apex, *_ancestors(child.apex)))
        if not is_delegated and child.name in served:
            message = f"Aspen adds a delegation for {child.name}, which the cluster serves"
            zone.findings.append(Finding(Consequence.DIFFERENT_ANSWERS, message))
        elif not is_delegated:
            zone.error = (
                f"it is signed but doesn't delegate {child.name}, whose answers validators therefore reject: "
                "add the NS records on the old server, and migrate again"
            )
        elif child.signing_keys and child.apex in cuts and child.apex not in secure_cuts:
            zone.findings.append(
                Finding(
                    Consequence.DIFFERENT_ANSWERS,
                    f"Aspen will add the missing DS record of {child.name}: add it on the old server too, "
                    "or the zones will differ",
                )
            )


def _ancestors(name: bytes) -> list[bytes]:
    return [name[offset:] for offset in label_offsets(name) if offset]
