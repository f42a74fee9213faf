"""Follows the targets of ALIAS records, and finds those whose addresses a run may take away.

An ALIAS keeps its last addresses for a while. Clients that it gains in the same run must not get them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Final

from aspen.base import limits
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.source import RRsets, rrtype_of
from aspen.dns.zones.variant_name import split_view
from aspen.dns.zones.variants import ABSENT
from aspen.operations.zone_data import RRsetKey, SourceRRset
from aspen.tools.apply.core import records
from aspen.tools.apply.core.description import Description, Layer, Zone, lineage

_ADDRESS_SOURCES: Final = ("A", "AAAA", "ALIAS", "CNAME")


@dataclass
class AliasTargets:
    current: Description
    wanted: Description
    _: KW_ONLY
    prune: bool
    deleted_zones: Collection[str]
    changed_rules: Collection[str]
    changed_services: Collection[str]

    def may_lose_addresses(
        self, alias: SourceRRset, zone: str, layers: Mapping[str, Layer] | None = None
    ) -> bool:
        """`layers` are the records of the ALIAS's zone, if the description lacks them."""
        known = self.current
        if layers is not None:
            known = Description(known.zones | {zone: replace(known.zones[zone], layers=dict(layers))})
        target = alias.data[0].lower()
        names = {target, *redirections(known, target, types=("CNAME", "ALIAS"))}
        if any(self._is_outdated(name, zone) for name in names):
            return True
        if self._changes_views(zone) and any(self._depends_on_view(name, zone) for name in names):
            return True
        return self.outdates_any and any(_may_lead_anywhere(known, name) for name in names)

    @property
    def outdates_any(self) -> bool:
        return bool(self._outdated_keys or self._moved_subtrees or self.changed_services)

    def _is_outdated(self, name: str, alias_zone: str) -> bool:
        return (
            belongs_to_service(name, self.changed_services)
            or not self._moved_subtrees.isdisjoint(self._reach(name, alias_zone))
            or not self._outdated_keys.isdisjoint(self._keys_of(name, alias_zone))
        )

    def _reach(self, name: str, alias_zone: str) -> Iterator[str]:
        """Yield a name and its ancestors, up to a zone that exists for all clients of the ALIAS."""
        for each in lineage(name):
            yield each
            zone = self.current.zones.get(each)
            if zone and zone.config.enabled and (each == alias_zone or not zone.config.views):
                return

    def _keys_of(self, name: str, alias_zone: str) -> list[RRsetKey]:
        """Return the keys that may answer for a name. No wildcard does if it has addresses in every view."""
        keys = _answering_keys(name, _ADDRESS_SOURCES)
        zones = [
            self.current.zones[each] for each in self._reach(name, alias_zone) if each in self.current.zones
        ]
        if all(_has_own_addresses(zone, name) for zone in zones):
            return [(owner, rrtype) for owner, rrtype in keys if owner == name or rrtype == "DNAME"]
        return keys

    def _changes_views(self, zone: str) -> bool:
        old = self.current.zones.get(zone)
        return old is not None and old.config.views != self.wanted.zones.get(zone, old).config.views

    def _depends_on_view(self, name: str, alias_zone: str) -> bool:
        above = set(self._reach(name, alias_zone))
        if any(view and suffix in above for suffix, view in map(split_view, self.current.of("forward"))):
            return True
        owners = {owner for owner, _ in _answering_keys(name, _ADDRESS_SOURCES)}
        for apex in above & self.current.zones.keys():
            zone = self.current.zones[apex]
            if (zone.config.views and apex != alias_zone) or (zone.variants and not zone.layers):
                return True
            if not owners.isdisjoint(self._names_in_variants[apex]):
                return True
        return False

    @cached_property
    def _names_in_variants(self) -> dict[str, set[str]]:
        return {
            name: {owner for view, layer in zone.layers.items() if view for owner, _ in layer.rrsets}
            for name, zone in self.current.zones.items()
        }

    @cached_property
    def _moved_subtrees(self) -> set[str]:
        """The names below which another zone, server or rule will answer."""
        names = {*self.deleted_zones, *(split_view(rule)[0] for rule in self.changed_rules)}
        served = {*self.current.zones, *(split_view(rule)[0] for rule in self.current.of("forward"))}
        for name, zone in self.wanted.zones.items():
            if old := self.current.zones.get(name):
                if (old.config.enabled, old.config.primaries) != (zone.config.enabled, zone.config.primaries):
                    names.add(name)
            elif not served.isdisjoint(lineage(name)):
                names.add(name)
        for name, before, after in self._edits():
            added = after.keys() - before.keys()
            names.update(owner for owner, rrtype in added if rrtype in ("NS", "DNAME") and owner != name)
        return names

    @cached_property
    def _outdated_keys(self) -> set[RRsetKey]:
        """The keys of the records that the run replaces, deletes or hides."""
        keys: set[RRsetKey] = set()
        for name, old, new in self._edits():
            for key in records.changed_keys(old, new):
                remaining = set(new[key].data if key in new else ())
                if key in old and not remaining.issuperset(old[key].data):
                    keys.add(key)
                if key in new and (key not in old or rrtype_of(new[key]) == ABSENT):
                    keys.update(self._hidden_by(new[key], name, old))
        return {(owner, rrtype) for owner, rrtype in keys if rrtype in (*_ADDRESS_SOURCES, "DNAME")}

    def _hidden_by(self, added: SourceRRset, zone: str, layer: RRsets) -> Iterator[RRsetKey]:
        """A new record may hide a wildcard. In a variant, it may also hide what the name inherits."""
        if any((added.name, rrtype) in layer for rrtype in _ADDRESS_SOURCES):
            return
        layers = self.current.zones[zone].layers.values()
        for key in _answering_keys(added.name, _ADDRESS_SOURCES):
            if any(key in each.rrsets for each in layers):
                yield key

    def _edits(self) -> Iterator[tuple[str, RRsets, RRsets]]:
        """Yield the name of an existing zone, with the old and new records of each layer that it manages."""
        for name in self.current.zones.keys() & self.wanted.zones.keys():
            wanted = self.wanted.zones[name]
            layers = self.current.zones[name].layers
            for view in {*wanted.layers, *(layers if self.prune else ())}:
                yield name, *records.current_and_wanted(name, view, layers.get(view, Layer({})), wanted)


def _has_own_addresses(zone: Zone, name: str) -> bool:
    if any((name, f"TYPE{ABSENT}") in layer.rrsets for layer in zone.layers.values()):
        return False
    rrsets = zone.layers.get("", Layer({})).rrsets
    return any(rrsets[name, rrtype].data for rrtype in _ADDRESS_SOURCES if (name, rrtype) in rrsets)


def _may_lead_anywhere(description: Description, name: str) -> bool:
    """Return True if a name is in a zone whose records haven't been read. It could have a CNAME."""
    zone = next((description.zones[each] for each in lineage(name) if each in description.zones), None)
    return zone is not None and not zone.layers


def belongs_to_service(name: str, services: Collection[str]) -> bool:
    """Return True for `SERVICE.service.ORIGIN`, and for the names of tags and instances below it."""
    return any(label in services and parent == "service" for label, parent in pairwise(name.split(".")))


def redirections(description: Description, target: str, types: Collection[str] = ("CNAME",)) -> set[str]:
    """Return the names to which DNAME records and those of `types` may lead from a target, in any view."""
    found: set[str] = set()
    names = {target.lower()}
    for _ in range(limits.DNS_CNAME_CHAIN):
        names = {each for name in names for each in _next_names(description, name, types)} - found
        found |= names
        if len(found) > limits.DNS_CNAME_CHAIN * limits.VIEWS:  # No view follows a longer chain.
            break
    return found


def _answering_keys(name: str, types: Collection[str]) -> list[RRsetKey]:
    """Return the keys of the records that may answer for a name, the closest first."""
    keys = [(name, rrtype) for rrtype in types]
    for ancestor in lineage(name)[1:]:
        keys.append((ancestor, "DNAME"))
        keys += [(f"*.{ancestor}", rrtype) for rrtype in types]
    return keys


def _next_names(description: Description, name: str, types: Collection[str]) -> Iterator[str]:
    """Only the closest record of each layer counts. For a DNAME, the name's suffix is replaced."""
    names = lineage(name)
    keys = _answering_keys(name, types)
    zones = (description.zones[each] for each in names if each in description.zones)
    for rrsets in (layer.rrsets for zone in zones for layer in zone.layers.values()):
        if rrset := next((rrsets[key] for key in keys if key in rrsets and rrsets[key].data), None):
            prefix = (
                name_from_text(name).removesuffix(name_from_text(rrset.name))
                if rrset.type == "DNAME"
                else b""
            )
            wire = prefix + name_from_text(rrset.data[0]).lower()
            if len(wire) <= limits.DNS_NAME_BYTES:
                yield name_to_text(wire)
