"""Automatic delegation of zones whose parent zone is served by the same cluster.

A signed parent zone gets NS records and glue for its child zones automatically. Without the delegation,
validating resolvers would accept the parent's proof that the child's name doesn't exist, and reject the child
zone. This module has the records, `placement` says where they belong, and `aspen.zones.edit.delegations`
keeps them there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec

from aspen.base.limits import DNSSEC_SCAN_NAMES
from aspen.base.networks import PRIVATE_NETWORKS
from aspen.base.tasks import Pace
from aspen.dns.wire.message import AAAA, DS, NS, A
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset
from aspen.nameserver.origin_keys import SIGNED_ORIGINS
from aspen.state.level import PROCESS_LABELS
from aspen.state.member_config import MemberConfig
from aspen.state.setting_kinds import SettingKind, json_codec
from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    ChangeKind,
    RecordUpdate,
    ZoneEdit,
)
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.signing.placement import Placement, delegates

NodeLookup = Callable[[bytes], Node | None]
"""A function that returns the records of a name in one zone."""


class _Member(msgspec.Struct, frozen=True):
    """The part of `aspen.cluster.level.Process` that has a member's origins."""

    config: MemberConfig | None = None


_MEMBERS: Final = SettingKind(PROCESS_LABELS.prefix, json_codec(_Member))


def member_origins(zones: LmdbZones) -> frozenset[bytes]:
    """Return the origins that any member serves."""
    configs = (member.config for member in _MEMBERS.all(LmdbSettings(zones.store)).values())
    return frozenset(origin for config in configs if config for origin in config.served_origins)


def origins_below(zones: LmdbZones, apex: bytes) -> list[bytes]:
    return [origin for origin in member_origins(zones) if relative_to(origin, apex)]


def signed_origin_above(zones: LmdbZones, name: bytes, origins: Collection[bytes]) -> bytes | None:
    """Return the parent of a name if it is a signed origin without a zone, which can't delegate anything."""
    for offset in label_offsets(name)[1:-1]:
        apex = name[offset:]
        if zones.has(apex):
            break
        if apex in origins and SIGNED_ORIGINS.exists(LmdbSettings(zones.store), name_to_text(apex)):
            return apex
    return None


def local_parent(zones: LmdbZones, apex: bytes) -> LmdbZone | None:
    """Return the zone or variant that decides on a zone's chain of trust, if it is in this cluster."""
    placement = Placement(zones)
    places = placement.of(apex)
    return None if places.has_external_parent or not places.layers else placement.read(places.layers[0])


def is_signed_here(zones: LmdbZones, apex: bytes) -> bool:
    """Return True if Aspen signs a primary zone, ahead of time or as a pkarr origin."""
    info = zones.info(apex)
    if info is None or info.primaries or info.presigned is not None:
        return False
    return bool(info.signatures_id) or SIGNED_ORIGINS.exists(LmdbSettings(zones.store), name_to_text(apex))


def signed_parent(zones: LmdbZones, origins: Collection[bytes], apex: bytes) -> LmdbZone | None:
    """Return the parent zone if it is in this cluster and is either signed or a pkarr origin."""
    parent = local_parent(zones, apex)
    return parent if parent is not None and (parent.signatures_id or parent.apex in origins) else None


def child_ds_records(parent: LmdbZone, apex: bytes) -> tuple[bytes, ...]:
    """Return the RDATA of the DS records that `parent` has for a child zone."""
    rrset = (parent.node(apex) or {}).get(DS)
    return () if rrset is None else rrset.rdatas


async def find_undelegated(zones: LmdbZones, origins: Collection[bytes], zone: ZoneReader) -> list[str]:
    """Return the names of the cluster's zones and origins that are below `zone`, but not delegated by it.

    Those whose delegation belongs in variants are left out, because readers of the zone may not know them.
    """
    apex = zone.apex
    placement = Placement(zones)

    def is_missing(child: bytes) -> bool:
        if delegates(zone, child):
            return False
        info = zones.info(child)
        if info is None:
            if not zone.settings.enabled:
                return False  # It gets its delegation once the zone is enabled.
        elif not (info.settings.enabled and zone.settings.enabled):
            return False  # It gets its delegation once both zones are enabled.
        elif not placement.exists_throughout(info.settings, zone.settings):
            return False
        elif not placement.exist_together(info.settings, zone.settings):
            return False  # The zone's views are empty. It gets the delegation once a client needs that.
        return not any(layer.apex == apex and layer.view for layer in placement.of(child).layers)

    names: list[str] = []
    below = {origin for origin in origins if origin != apex and relative_to(origin, apex) is not None}
    async for batch in Pace().batches(below.union(zones.below(apex)), DNSSEC_SCAN_NAMES):
        names += map(name_to_text, filter(is_missing, batch))
    return sorted(names)


def replace_ds(parent: LmdbZone, apex: bytes, rdatas: Iterable[bytes]) -> ZoneEdit | None:
    """Return the edit that sets a child's DS records in `parent`, or None if they are already correct."""
    old = set(child_ds_records(parent, apex))
    new = set(rdatas)
    changes = [RecordUpdate(ChangeKind.ADD, apex, DS, UNSPECIFIED_TTL, rdata) for rdata in sorted(new - old)]
    changes += [RecordUpdate(ChangeKind.DELETE_RECORD, apex, DS, rdata=rdata) for rdata in sorted(old - new)]
    return ZoneEdit(parent.apex, tuple(changes)) if changes else None


def rrset_records(source: NodeLookup, owner: bytes, rrtype: int) -> list[ZoneRecord]:
    rrset = (source(owner) or {}).get(rrtype)
    return [] if rrset is None else [ZoneRecord(owner, rrtype, rrset.ttl, rdata) for rdata in rrset.rdatas]


def delegation_records(apex: bytes, source: NodeLookup) -> list[ZoneRecord]:
    """Return the NS records and glue of the zone `apex`, from the zone itself or from its parent."""
    records = rrset_records(source, apex, NS)
    for server in in_bailiwick(apex, [record.rdata for record in records]):
        records += rrset_records(source, server, A) + rrset_records(source, server, AAAA)
    return records


def is_private_glue(record: ZoneRecord) -> bool:
    return record.rrtype in (A, AAAA) and record.rdata in PRIVATE_NETWORKS


def points_to(parent: NodeLookup, child: NodeLookup, apex: bytes) -> bool:
    """Return True if the parent delegates the child's name to at least one of the child's nameservers."""
    parent_ns = (parent(apex) or {}).get(NS)
    child_ns = (child(apex) or {}).get(NS)
    if parent_ns is None or child_ns is None:
        return False
    return not set(map(bytes.lower, parent_ns.rdatas)).isdisjoint(map(bytes.lower, child_ns.rdatas))


def in_bailiwick(apex: bytes, servers: Iterable[bytes]) -> list[bytes]:
    """Return the nameservers whose names are inside the zone `apex`, and which therefore need glue."""
    return [name.lower() for name in servers if relative_to(name.lower(), apex) is not None]


def group_records(records: Iterable[ZoneRecord]) -> dict[bytes, Node]:
    nodes: dict[bytes, dict[int, tuple[int, list[bytes]]]] = {}
    for owner, rrtype, ttl, rdata in records:
        node = nodes.setdefault(owner, {})
        _, rdatas = node.setdefault(rrtype, (ttl, []))
        rdatas.append(rdata)
    return {
        owner: {rrtype: make_rrset(rrtype, ttl, rdatas) for rrtype, (ttl, rdatas) in node.items()}
        for owner, node in nodes.items()
    }
