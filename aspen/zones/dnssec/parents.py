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
from aspen.operations.zone_data import ZoneSettings
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.dnssec.server_answers import ServerAnswer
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
    may_look_up: bool = True
    """False if the resolver and public servers mustn't learn the zone's name."""


def find_parents(zones: LmdbZones, apex: bytes, listed: tuple[str, ...]) -> Parents:
    local = local_delegations(zones, apex)
    with serving_ancestor(zones, apex) or nullcontext() as ancestor:
        is_local = ancestor is not None and any(each.layer.apex == ancestor.apex for each in local)
    return Parents(local, bool(listed) or not is_local, listed, _may_look_up(zones, apex))


def _may_look_up(zones: LmdbZones, apex: bytes) -> bool:
    """A query ACL can mean a private zone, or the hidden primary of a public one.

    It is taken for the latter only if Aspen signs the zone, and can't edit the zone above it.
    """
    if _is_public(zones, apex):
        return True
    if is_in_views(zones, apex) or not is_signed_here(zones, apex):
        return False
    with local_parent(zones, apex) or nullcontext() as ancestor:
        return ancestor is None or not _is_editable(ancestor)


def _is_public(zones: LmdbZones, apex: bytes) -> bool:
    info = zones.info(apex)
    if info is None:
        return True
    return not is_in_views(zones, apex) and Audiences(zones).with_settings(info.settings).acl.admits_everybody


def _is_editable(zone: LmdbZone) -> bool:
    return zone.presigned is None and not zone.primaries


def local_answers(zones: LmdbZones, parents: Parents) -> list[ServerAnswer]:
    """Return the DS records in this cluster, as if each parent had been asked for them."""
    return [ServerAnswer(name_parent(zones, each.layer.apex), each.ds) for each in parents.local]


def local_delegations(zones: LmdbZones, apex: bytes) -> tuple[LocalDelegation, ...]:
    placement = Placement(zones)
    found = []
    for layer in placement.of(apex).layers:
        with placement.read(layer) as parent:
            if _is_editable(parent) and stores_delegation(parent, apex):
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
    return name_to_text(parent) if _is_public(zones, parent) else "a parent zone"
