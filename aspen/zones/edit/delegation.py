"""Zones whose parent zone is in this cluster, too. If the parent is signed, it delegates them by itself:
without an NS record there, validators would accept its proof that no such name exists, and refuse the zone
below."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial

from aspen.base.tasks import Pace
from aspen.dns.wire.message import AAAA, DS, NS, A
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset
from aspen.limits import DNSSEC_LOOK_NAMES
from aspen.state.zones.commands import (
    OPEN_TTL,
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
from aspen.zones.edit.proposing import PlainChanges

NodeOf = Callable[[bytes], Node | None]
"""The records of a name in a zone."""
_Steps = list[RecordUpdate]
_Refused = list[tuple[bytes, ZoneResult]]


def parent_here(zones: LmdbZones, apex: bytes) -> LmdbZone | None:
    """The parent zone of a zone. None if it isn't here, or if another zone elsewhere lies in between."""
    above = apex[1 + apex[0] :]
    parent = zones.find(above) if above else None
    return None if parent is None or delegates(parent, above) else parent


def signed_parent(zones: LmdbZones, origins: Collection[bytes], apex: bytes) -> LmdbZone | None:
    """The parent zone of a zone, if it is here and signed."""
    parent = parent_here(zones, apex)
    return parent if parent is not None and (parent.signatures_id or parent.apex in origins) else None


def delegates(zone: ZoneReader, name: bytes) -> bool:
    between = label_offsets(name)[: -len(label_offsets(zone.apex))]
    return any(NS in (zone.node(name[offset:]) or {}) for offset in between)


def ds_at(parent: LmdbZone, apex: bytes) -> tuple[bytes, ...]:
    there = (parent.node(apex) or {}).get(DS)
    return () if there is None else there.rdatas


async def not_delegated(zones: LmdbZones, origins: Collection[bytes], zone: ZoneReader) -> list[str]:
    """The zones and origins here below a zone that it doesn't delegate."""
    apex, found = zone.apex, list[str]()
    below = {each for each in origins if each != apex and relative_to(each, apex) is not None}
    async for batch in Pace().batches(below.union(zones.below(apex)), DNSSEC_LOOK_NAMES):
        found += [name_to_text(other) for other in batch if not delegates(zone, other)]
    return sorted(found)


async def delegate(changes: PlainChanges, parents: Iterable[bytes]) -> _Refused:
    """Have these zones delegate the zones here below them. Returns those that can't be delegated, with the
    refusal. Raises `ZoneError` or `ProposalError`."""
    zones, pace, refused = changes.zones, Pace(), _Refused()
    for parent in parents:
        with pace:
            children = zones.below(parent)
        await pace.rest()
        async for below in pace.batches(children, DNSSEC_LOOK_NAMES):
            if lacks := [(apex, steps) for apex in below if (steps := _missing(zones, apex, parent))]:
                refused += await _add(changes, parent, lacks)
    return refused


def _missing(zones: LmdbZones, apex: bytes, parent_apex: bytes) -> _Steps:
    """The changes that delegate a zone; none if another zone is its parent."""
    child, parent = zones.get(apex), parent_here(zones, apex)
    if child is None or not child.settings.enabled or parent is None or parent.apex != parent_apex:
        return []
    return _delegate(parent.node, apex, child.node)


async def _add(changes: PlainChanges, parent: bytes, lacks: Sequence[tuple[bytes, _Steps]]) -> _Refused:
    """Make the changes by one command; if that is refused, find out for which zones."""
    result = await changes.make(ZoneEdit(parent, tuple(step for _, steps in lacks for step in steps)))
    if result.status is ZoneStatus.DONE:
        return []
    if len(lacks) == 1:
        return [(lacks[0][0], result)]
    middle = len(lacks) // 2
    return [*await _add(changes, parent, lacks[:middle]), *await _add(changes, parent, lacks[middle:])]


def exchange_ds(parent: LmdbZone, apex: bytes, wanted: Iterable[bytes]) -> ZoneEdit | None:
    """The change of a parent zone after which it has exactly these DS records. Their TTL stays."""
    old, new = set(ds_at(parent, apex)), set(wanted)
    changes = [RecordUpdate(ChangeKind.ADD, apex, DS, OPEN_TTL, rdata) for rdata in sorted(new - old)]
    changes += [RecordUpdate(ChangeKind.DELETE_RECORD, apex, DS, 0, rdata) for rdata in sorted(old - new)]
    return ZoneEdit(parent.apex, tuple(changes)) if changes else None


def parent_edit(
    zones: LmdbZones, apex: bytes, command: ZoneCreate | ZoneActivate | ZoneDelete
) -> ZoneEdit | None:
    """How a signed parent zone follows when the command creates or deletes a zone; None if it needn't."""
    child, parent = zones.get(apex), parent_here(zones, apex)
    if parent is None or not parent.signatures_id:
        return None
    if isinstance(command, ZoneDelete):
        changes = [] if child is None else _withdraw(parent.node, apex, child.node)
    elif child is not None:
        return None
    elif isinstance(command, ZoneActivate):
        changes = _delegate(parent.node, apex, partial(zones.staged, command.stage_id))
    else:
        changes = _delegate(parent.node, apex, _node_of(command.records))
    return ZoneEdit(parent.apex, tuple(changes)) if changes else None


def _delegate(parent: NodeOf, apex: bytes, child: NodeOf) -> _Steps:
    """The changes of a parent zone that delegate a zone, with the addresses of servers below. Empty if it is
    delegated already."""
    servers = (child(apex) or {}).get(NS)
    if servers is None or NS in (parent(apex) or {}):
        return []
    changes = [RecordUpdate(ChangeKind.ADD, apex, NS, servers.ttl, rdata) for rdata in servers.rdatas]
    for server in _inside(apex, servers.rdatas):
        for rrtype in (A, AAAA):
            if addresses := (child(server) or {}).get(rrtype):
                ttl, rdatas = addresses
                changes += [RecordUpdate(ChangeKind.ADD, server, rrtype, ttl, rdata) for rdata in rdatas]
    return changes


def _withdraw(parent: NodeOf, apex: bytes, child: NodeOf) -> _Steps:
    """The changes of a parent zone after a zone was deleted. Empty if it is delegated to other servers."""
    there, ours = (parent(apex) or {}).get(NS), (child(apex) or {})[NS]
    if there is None or {*map(bytes.lower, there.rdatas)}.isdisjoint(map(bytes.lower, ours.rdatas)):
        return []
    gone = [(apex, NS), (apex, DS)]
    gone += [(server, rrtype) for server in _inside(apex, there.rdatas) for rrtype in (A, AAAA)]
    return [RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype) for owner, rrtype in gone]


def _inside(apex: bytes, servers: Iterable[bytes]) -> list[bytes]:
    return [name.lower() for name in servers if relative_to(name.lower(), apex) is not None]


def _node_of(records: Iterable[ZoneRecord]) -> NodeOf:
    nodes: dict[bytes, dict[int, tuple[int, list[bytes]]]] = {}
    for owner, rrtype, ttl, rdata in records:
        nodes.setdefault(owner, {}).setdefault(rrtype, (ttl, []))[1].append(rdata)
    return lambda owner: {
        rrtype: make_rrset(rrtype, ttl, rdatas) for rrtype, (ttl, rdatas) in nodes.get(owner, {}).items()
    }
