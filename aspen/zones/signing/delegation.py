"""Automatic delegation of zones whose parent zone is served by the same cluster.

A signed parent zone gets NS records and glue for its child zones automatically. Without the delegation,
validating resolvers would accept the parent's proof that the child's name doesn't exist, and reject the child
zone.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial

from aspen.base.tasks import Pace
from aspen.dns.wire.message import AAAA, DS, NS, A
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset
from aspen.limits import DNSSEC_SCAN_NAMES
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    ChangeKind,
    RecordUpdate,
    ZoneActivate,
    ZoneCreate,
    ZoneDelete,
    ZoneEdit,
    ZoneResult,
    ZoneStatus,
)
from aspen.state.zones.reader import LmdbZone, LmdbZones

NodeLookup = Callable[[bytes], Node | None]
"""A function that returns the records of a name in one zone."""
_Submit = Callable[[ZoneEdit], Awaitable[ZoneResult]]
_Updates = list[RecordUpdate]
_Rejections = list[tuple[bytes, ZoneResult]]


def local_parent(zones: LmdbZones, apex: bytes) -> LmdbZone | None:
    """Return the parent zone, or None if this cluster doesn't serve the zone's direct parent."""
    first_label_bytes = 1 + apex[0]  # A length byte and the label itself.
    parent_name = apex[first_label_bytes:]
    parent = zones.find(parent_name) if parent_name else None
    return None if parent is None or delegates(parent, parent_name) else parent


def signed_parent(zones: LmdbZones, origins: Collection[bytes], apex: bytes) -> LmdbZone | None:
    """Return the parent zone if it is in this cluster and is either signed or a pkarr origin."""
    parent = local_parent(zones, apex)
    return parent if parent is not None and (parent.signatures_id or parent.apex in origins) else None


def delegates(zone: ZoneReader, name: bytes) -> bool:
    """Return True if the zone has a delegation at or above `name`."""
    apex_labels = len(label_offsets(zone.apex))
    offsets_below_apex = label_offsets(name)[:-apex_labels]
    return any(NS in (zone.node(name[offset:]) or {}) for offset in offsets_below_apex)


def child_ds_records(parent: LmdbZone, apex: bytes) -> tuple[bytes, ...]:
    """Return the RDATA of the DS records that `parent` has for a child zone."""
    rrset = (parent.node(apex) or {}).get(DS)
    return () if rrset is None else rrset.rdatas


async def find_undelegated(zones: LmdbZones, origins: Collection[bytes], zone: ZoneReader) -> list[str]:
    """Return the names of the cluster's zones and origins that are below `zone`, but not delegated by it."""
    apex = zone.apex
    names: list[str] = []
    below = {origin for origin in origins if origin != apex and relative_to(origin, apex) is not None}
    async for batch in Pace().batches(below.union(zones.below(apex)), DNSSEC_SCAN_NAMES):
        names += [name_to_text(other) for other in batch if not delegates(zone, other)]
    return sorted(names)


async def delegate(zones: LmdbZones, submit: _Submit, parents: Iterable[bytes]) -> _Rejections:
    """Add the missing delegations of child zones to each of `parents`.

    Returns the children that couldn't be delegated, each with the rejection. Raises `ZoneError` or
    `ProposalError`.
    """
    pace = Pace()
    rejections: _Rejections = []
    for parent in parents:
        with pace:
            children = zones.below(parent)
        await pace.throttle()
        async for batch in pace.batches(children, DNSSEC_SCAN_NAMES):
            candidates = [(apex, _missing_delegation(zones, apex, parent)) for apex in batch]
            missing = [(apex, updates) for apex, updates in candidates if updates]
            if missing:
                rejections += await _add_delegations(submit, parent, missing)
    return rejections


def _missing_delegation(zones: LmdbZones, apex: bytes, parent_apex: bytes) -> _Updates:
    """Return the updates that delegate the zone `apex` from `parent_apex`.

    The list is empty if the delegation exists, or if `parent_apex` isn't the zone's direct parent.
    """
    child = zones.get(apex)
    parent = local_parent(zones, apex)
    if child is None or not child.settings.enabled or parent is None or parent.apex != parent_apex:
        return []
    return _delegation_updates(parent.node, apex, child.node)


async def _add_delegations(
    submit: _Submit, parent: bytes, missing: Sequence[tuple[bytes, _Updates]]
) -> _Rejections:
    """Add the delegations in one command. If it is rejected, bisect to find the zones that cause it."""
    result = await submit(ZoneEdit(parent, tuple(update for _, updates in missing for update in updates)))
    if result.status is ZoneStatus.DONE:
        return []
    if len(missing) == 1:
        [(child, _)] = missing
        return [(child, result)]
    middle = len(missing) // 2
    return [
        *await _add_delegations(submit, parent, missing[:middle]),
        *await _add_delegations(submit, parent, missing[middle:]),
    ]


def replace_ds(parent: LmdbZone, apex: bytes, rdatas: Iterable[bytes]) -> ZoneEdit | None:
    """Return the edit that sets a child's DS records in `parent`, or None if they are already correct."""
    old = set(child_ds_records(parent, apex))
    new = set(rdatas)
    changes = [RecordUpdate(ChangeKind.ADD, apex, DS, UNSPECIFIED_TTL, rdata) for rdata in sorted(new - old)]
    changes += [RecordUpdate(ChangeKind.DELETE_RECORD, apex, DS, rdata=rdata) for rdata in sorted(old - new)]
    return ZoneEdit(parent.apex, tuple(changes)) if changes else None


def parent_edit(
    zones: LmdbZones, apex: bytes, command: ZoneCreate | ZoneActivate | ZoneDelete
) -> ZoneEdit | None:
    """Return the edit that a signed parent zone needs when `command` creates or deletes a child, if any."""
    child = zones.get(apex)
    parent = local_parent(zones, apex)
    if parent is None or not parent.signatures_id:
        return None
    if isinstance(command, ZoneDelete):
        changes = [] if child is None else _removal_updates(parent.node, apex, child.node)
    elif child is not None:  # The command replaces an existing zone, so the delegation stays.
        return None
    elif isinstance(command, ZoneActivate):
        changes = _delegation_updates(parent.node, apex, partial(zones.staged, command.stage_id))
    else:
        changes = _delegation_updates(parent.node, apex, _node_lookup(command.records))
    return ZoneEdit(parent.apex, tuple(changes)) if changes else None


def _delegation_updates(parent: NodeLookup, apex: bytes, child: NodeLookup) -> _Updates:
    """Return the updates that copy a child's NS records and glue to its parent, unless it is delegated."""
    servers = (child(apex) or {}).get(NS)
    if servers is None or NS in (parent(apex) or {}):
        return []
    changes = [RecordUpdate(ChangeKind.ADD, apex, NS, servers.ttl, rdata) for rdata in servers.rdatas]
    for server in _in_bailiwick(apex, servers.rdatas):
        for rrtype in (A, AAAA):
            addresses = (child(server) or {}).get(rrtype)
            if addresses:
                ttl, rdatas = addresses
                changes += [RecordUpdate(ChangeKind.ADD, server, rrtype, ttl, rdata) for rdata in rdatas]
    return changes


def _removal_updates(parent: NodeLookup, apex: bytes, child: NodeLookup) -> _Updates:
    """Return the updates that remove a deleted zone's delegation, unless it points to other nameservers."""
    parent_ns = (parent(apex) or {}).get(NS)
    child_ns = (child(apex) or {})[NS]
    if parent_ns is None:
        return []
    if {name.lower() for name in parent_ns.rdatas}.isdisjoint(name.lower() for name in child_ns.rdatas):
        return []
    rrsets = [(apex, NS), (apex, DS)]
    rrsets += [(server, rrtype) for server in _in_bailiwick(apex, parent_ns.rdatas) for rrtype in (A, AAAA)]
    return [RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype) for owner, rrtype in rrsets]


def _in_bailiwick(apex: bytes, servers: Iterable[bytes]) -> list[bytes]:
    """Return the nameservers whose names are inside the zone `apex`, and which therefore need glue."""
    return [name.lower() for name in servers if relative_to(name.lower(), apex) is not None]


def _node_lookup(records: Iterable[ZoneRecord]) -> NodeLookup:
    nodes: dict[bytes, dict[int, tuple[int, list[bytes]]]] = {}
    for owner, rrtype, ttl, rdata in records:
        node = nodes.setdefault(owner, {})
        _, rdatas = node.setdefault(rrtype, (ttl, []))
        rdatas.append(rdata)
    return lambda owner: {
        rrtype: make_rrset(rrtype, ttl, rdatas) for rrtype, (ttl, rdatas) in nodes.get(owner, {}).items()
    }
