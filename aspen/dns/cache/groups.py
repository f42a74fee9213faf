"""Finds the group of names that a name belongs to, usually with a single read.

A group is defined by facts about the stored zone: the name's closest existing ancestor, whether the name
itself exists, and whether it has the queried type. What these facts mean is left to the pipeline.

Names have no group if they are synthesized, if they are the apex of a zone, or if a forwarding rule takes
them out of their zone. Each of them gets its own cache entry.
"""

from __future__ import annotations

from typing import Final

from aspen.base.native import mypyc_attr
from aspen.dns.answer.lookup import AnswerContext, PacketLocation, locate
from aspen.dns.answer.validity import Reach
from aspen.dns.answer.views import ViewSource
from aspen.dns.cache.dependencies import Changes, OnZone
from aspen.dns.wire.name import ROOT
from aspen.dns.zones.zone import NO_NAME_COUNT, MemoryZone, ZoneReader

_NO_RECORDS: Final = b""


class Region:
    """The names from one boundary down to the next ones, for which `locate` gives the same source."""

    def __init__(self, apex: bytes, dependency: OnZone) -> None:
        self.apex = apex
        self.dependency = dependency
        self.has_groups = False
        self.is_outside = False
        """True if the names belong to none of our zones."""
        self.configured_zone: ZoneReader | None = None
        """The zone, if it is built from settings. The reader of a stored zone must not outlive a batch."""
        self.is_signed = False
        self.nsec3param = b""
        self.rotates_addresses = False


@mypyc_attr(acyclic=True, free_list_len=1)
class Group:
    """One name's group, and what was read to find it."""

    def __init__(
        self, reach: Reach, region: Region, zone: ZoneReader | None, encloser: bytes, next_closer: bytes
    ) -> None:
        self.reach = reach
        """`MISSING`, `NO_DATA` or `STORED`."""
        self.region = region
        self.zone = zone
        self.encloser = encloser
        """The name's closest existing ancestor."""
        self.next_closer = next_closer
        """The child of that ancestor on the way to the name, which may be the name itself."""
        self.count = 0
        self.records = _NO_RECORDS
        """For `STORED`, the `count` records of the name's RRset, in wire format."""


class Landmarks:
    """What the groups of all views share."""

    def __init__(self, context: AnswerContext) -> None:
        self.boundaries = {ROOT, *context.origins, *[subtree.apex for subtree in context.kv_subtrees]}
        """The names, other than stored zones, at which the source of answers can change."""
        for origin in context.origins:
            self.boundaries.update(context.members.names(origin))
        if context.policy.upstream_clients is not None:
            self.boundaries.update(context.forward_rules.by_suffix)
        self.remembered = 0
        """The number of names that the groups have stored. Their owner clears them if there are too many."""


class NameGroups:
    """The groups for the clients that have one combination of views."""

    def __init__(
        self, context: AnswerContext, source: ViewSource | None, landmarks: Landmarks, changes: Changes
    ) -> None:
        self.context = context
        self._source = source
        self._landmarks = landmarks
        self._changes = changes
        self._get_zone = context.zones.get
        self._has_zone = context.zones.has
        self._regions: dict[bytes, Region] = {}
        """The region of each boundary, and of each existing name, that has been an ancestor in a query."""
        self._dependencies: dict[bytes, OnZone] = {}

    def clear(self) -> None:
        self._regions.clear()
        self._dependencies.clear()

    def dependency(self, apex: bytes) -> OnZone:
        """Return the dependency on the current version of a zone."""
        dependency = self._dependencies.get(apex)
        if dependency is None or not dependency.holds(self._changes):
            context = self.context
            dependency = OnZone(apex, context.zones, context.origins, self._source, self._changes.now)
            self._dependencies[apex] = dependency
            self._landmarks.remembered += 1
        return dependency

    def find(self, name: bytes, qtype: int) -> Group | None:
        """Return the group of a lower-cased name, which must not be a pkarr name."""
        if self._is_boundary(name):
            return None
        ancestor = name
        while True:  # The root is a boundary.
            ancestor = ancestor[1 + ancestor[0] :]
            region = self._regions.get(ancestor)
            if region is not None and region.dependency.holds(self._changes):
                break
            if self._is_boundary(ancestor):
                region = self._read_region(ancestor)
                self._remember(ancestor, region)
                break
        if not region.has_groups:
            return None
        if region.is_outside:
            return Group(Reach.MISSING, region, None, ancestor, name)
        return self._descend(region, ancestor, name, qtype)

    def _remember(self, name: bytes, region: Region) -> None:
        self._regions[name] = region
        self._landmarks.remembered += 1

    def _is_boundary(self, name: bytes) -> bool:
        return name in self._landmarks.boundaries or self._has_zone(name)

    def _descend(self, region: Region, encloser: bytes, name: bytes, qtype: int) -> Group | None:
        """Read the names from an existing ancestor down to `name`, or to the first one that is missing."""
        zone = region.configured_zone
        if zone is None:
            zone = self._get_zone(region.apex)
        if zone is None:
            return None
        while True:
            child = _child_towards(encloser, name)
            count, records = zone.ready(child, qtype)
            if count == NO_NAME_COUNT:
                return Group(Reach.MISSING, region, zone, encloser, child)
            if child is name:
                break
            self._remember(child, region)
            encloser = child
        if count < 0:
            return None
        group = Group(Reach.STORED if count else Reach.NO_DATA, region, zone, encloser, name)
        group.count = count
        group.records = records
        return group

    def _read_region(self, boundary: bytes) -> Region:
        region = Region(boundary, self.dependency(boundary))
        source = locate(self.context, boundary, qtype=0)
        if source is None:
            # Only the dependency on the root notices every zone that is created above the names.
            region.has_groups = region.is_outside = boundary == ROOT
        elif not isinstance(source, PacketLocation) and source.apex == boundary:
            zone = source.base
            signed = zone.signed
            region.has_groups = not source.reads_kv_store and not zone.is_catalog
            region.configured_zone = zone if isinstance(zone, MemoryZone) else None
            region.is_signed = signed is not None
            region.nsec3param = b"" if signed is None else signed.nsec3param
            region.rotates_addresses = zone.settings.rotate_addresses
        return region


def _child_towards(ancestor: bytes, name: bytes) -> bytes:
    ancestor_offset = len(name) - len(ancestor)
    offset = 0
    while (next_offset := offset + 1 + name[offset]) < ancestor_offset:
        offset = next_offset
    return name[offset:] if offset else name
