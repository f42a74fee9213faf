"""Decides whom to believe about the DS records of a zone or origin.

A zone in this cluster may only have the name of the real parent, as an office's internal copy of a domain
does. So it counts as the parent only if it delegates the child and serves the child's clients. Otherwise, the
parent's servers are asked. Those that the key policy lists are always asked.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import NamedTuple

from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import ZoneSettings
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.signing.delegation import is_signed_here, local_parent
from aspen.zones.signing.placement import Placement, stores_delegation


class LocalDelegation(NamedTuple):
    """A delegation in a zone or variant that the cluster can edit."""

    layer: ZoneName
    ds: RRset | None
    is_signed: bool


class Parents(NamedTuple):
    local: tuple[LocalDelegation, ...]
    """Aspen maintains the DS records in all of these, because each has clients of its own."""
    has_outside: bool
    """True if other servers must confirm the DS records."""
    listed: tuple[str, ...]
    """Those servers, or none if they have to be looked up."""


def find_parents(zones: LmdbZones, apex: bytes, listed: tuple[str, ...]) -> Parents:
    local = local_delegations(zones, apex)
    with serving_ancestor(zones, apex) or nullcontext() as ancestor:
        is_local = ancestor is not None and any(each.layer.apex == ancestor.apex for each in local)
    return Parents(local, bool(listed) or not is_local, listed)


def local_delegations(zones: LmdbZones, apex: bytes) -> tuple[LocalDelegation, ...]:
    placement = Placement(zones)
    found = []
    for layer in placement.of(apex).layers:
        with placement.read(layer) as parent:
            if parent.presigned is None and not parent.primaries and stores_delegation(parent, apex):
                ds = (parent.node(apex) or {}).get(DS)
                found.append(LocalDelegation(layer, ds, is_signed_here(zones, layer.apex)))
    return tuple(found)


def serving_ancestor(zones: LmdbZones, apex: bytes) -> LmdbZone | None:
    """Return the zone or variant above a zone, unless its query ACL refuses some of that zone's clients."""
    ancestor = local_parent(zones, apex)
    if ancestor is None:
        return None
    audiences = Audiences(zones)
    child = zones.info(apex)
    clients = audiences.with_settings(ZoneSettings() if child is None else child.settings).addresses
    admitted = audiences.with_settings(ancestor.settings).acl
    return ancestor if admitted.admits_everybody or admitted.includes(clients) else None


def is_in_views(zones: LmdbZones, apex: bytes) -> bool:
    """Return True if a query to the resolver or to public servers would reveal a private zone's name."""
    info = zones.info(apex)
    return info is not None and not info.settings.exists_in(())


def name_parent(zones: LmdbZones, parent: bytes) -> str:
    """Name a parent in a message for the readers of its child, who may not know a private zone."""
    return "a parent zone" if is_in_views(zones, parent) else name_to_text(parent)
