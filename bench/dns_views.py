"""Adds views to the benchmark's store, and a variant of its zone for the view that the client is in."""

from __future__ import annotations

from aspen.dns.wire.message import A
from aspen.dns.zones.views import ViewDefinition
from aspen.state.store.environment import Store
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneEdit, ZoneStatus
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from bench.dns_signed import zone_changes

VIEWS = 10
NETWORKS_PER_VIEW = 100
CLIENT_VIEW = "view0"
OVERRIDE_EVERY = 100
OVERRIDE = bytes((10, 0, 0, 5))
"""The address of the names that the variant overrides."""


async def add_views(store: Store, apex: bytes, names: int) -> None:
    changes = await zone_changes(store)
    for number in range(VIEWS):
        view = f"view{number}"
        networks = [f"10.{subnet}.{number}.0/24" for subnet in range(NETWORKS_PER_VIEW)]
        if view == CLIENT_VIEW:
            networks[0] = "127.0.0.0/8"
        definition = ViewDefinition(tuple(networks))
        await changes.proposer.propose(VIEW_DEFINITIONS.put(view, definition))
    updates: list[RecordUpdate] = []
    for number in range(0, names, OVERRIDE_EVERY):
        label = b"h%d" % number
        owner = bytes((len(label),)) + label + apex
        updates.append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, A))
        updates.append(RecordUpdate(ChangeKind.ADD, owner, A, 300, OVERRIDE))
    result = await changes.submit(ZoneEdit(apex, tuple(updates)), CLIENT_VIEW)
    if result.status is not ZoneStatus.DONE:
        raise RuntimeError(f"the variant was rejected: {result}")
