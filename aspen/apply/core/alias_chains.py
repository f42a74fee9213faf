"""Follows the ALIAS records that a run sets through the zones as they will be after it.

No node can be asked, because none has those zones yet. The search for loops ends wherever a forwarding rule,
a delegation or another view may give the clients a different answer. The node judges those cases at their
step. The search for private targets goes on there, because it only warns.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from aspen import limits
from aspen.apply.core.description import Layer, layer_name
from aspen.apply.core.plan import Goal, lineage
from aspen.apply.core.review import Problem, final_zones, known_views
from aspen.apply.core.zone_text import by_name
from aspen.dns.answer.service_names import is_service_name
from aspen.dns.wire.message import ALIAS, CNAME, DNAME, NS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.alias_loops import check_no_loop
from aspen.dns.zones.audience import audience
from aspen.dns.zones.source import SourceRRset, is_same, to_node
from aspen.dns.zones.variant_name import split_view
from aspen.dns.zones.variants import combine
from aspen.dns.zones.zone import Node
from aspen.errors import InputError


class _Link(NamedTuple):
    zone: str
    view: str
    canonical_target: bytes


class AliasChains:
    def __init__(self, goal: Goal) -> None:
        self._goal = goal
        self._zones = final_zones(goal)
        self._definitions = known_views(goal)
        self._forwarded = {f"{split_view(name)[0].rstrip('.')}." for name in goal.objects.get("forward", ())}
        self._stored = {name: zone.layers for name, zone in goal.current.zones.items()}
        self._names: dict[tuple[str, str], dict[str, list[SourceRRset]]] = {}
        self._known = set(goal.wanted.zones)
        self.unread: set[str] = set()
        """The zones outside the directory that a chain has reached. `add` them, and search again."""

    def add(self, zone: str, layers: dict[str, Layer]) -> None:
        self._stored[zone] = layers
        self._known.add(zone)
        self.unread.discard(zone)

    def find_loops(self) -> Iterator[Problem]:
        for start, _, rrset in self._changed_aliases():
            try:
                check_no_loop(name_from_text(rrset.name), start, partial(self._follow, start))
            except InputError as error:
                yield Problem("records", layer_name(start.zone, start.view), rrset.key, str(error))

    def find_private_targets(self) -> Iterator[str]:
        """Describe each ALIAS that the run allows to publish. One that keeps its target gains no approval."""
        for link, old, rrset in self._changed_aliases():
            is_new = old is None or rrset.data[0].lower() not in map(str.lower, old.data)
            if is_new and (source := self._private_source(link)):
                yield (
                    f"{layer_name(link.zone, link.view)}: the ALIAS at {rrset.name} will publish addresses "
                    f"from {source}, which fewer clients may see"
                )

    def _changed_aliases(self) -> Iterator[tuple[_Link, SourceRRset | None, SourceRRset]]:
        for zone, layers in self._goal.layers.items():
            for view, (old, new) in layers.items():
                for key, rrset in (new or {}).items():
                    if rrset.type != "ALIAS" or not rrset.data or is_same((old or {}).get(key), rrset):
                        continue
                    start = _Link(zone, view, name_from_text(rrset.data[0]).lower())
                    yield start, (old or {}).get(key), rrset

    def _private_source(self, link: _Link) -> str | None:
        """Return the first zone on the way to the addresses that some clients of the ALIAS may not see."""
        clients = audience(self._definitions, self._zones[link.zone].config, link.view)
        target = name_to_text(link.canonical_target)
        for _ in range(limits.DNS_CNAME_CHAIN + 1):
            enclosing = (name for name in lineage(target) if name in self._zones)
            zone = next((name for name in enclosing if self._zones[name].config.enabled), None)
            if zone is None:
                return None
            config = self._zones[zone].config
            if zone not in self._known and config.has_source:
                self.unread.add(zone)
                return None
            is_service = is_service_name(name_from_text(target), name_from_text(zone))
            if is_service and not (config.include_generated or self._node(zone, "", target)):
                return None
            if zone != link.zone and not audience(self._definitions, config).includes(clients):
                return zone
            redirected = self._redirection(zone, next(iter(self._views(link)), ""), target)
            if redirected is None:
                return None
            target = redirected
        return None

    def _redirection(self, zone: str, view: str, target: str) -> str | None:
        """Return the name to which a DNAME or CNAME leads, including that of a wildcard."""

        def node(name: str) -> Node:
            return combine(self._node(zone, "", name), self._node(zone, view, name), is_apex=name == zone)

        above = lineage(target)[1:]
        for name in above:
            if dname := node(name).get(DNAME):
                wire = name_from_text(target).removesuffix(name_from_text(name)) + dname.rdatas[0].lower()
                return name_to_text(wire) if len(wire) <= limits.DNS_NAME_BYTES else None
        for name in (target, *(f"*.{each}" for each in above)):
            if found := node(name):
                return name_to_text(found[CNAME].rdatas[0].lower()) if CNAME in found else None
        return None

    def _follow(self, start: _Link, link: _Link) -> _Link | None:
        target = name_to_text(link.canonical_target)
        if found := self._alias(start.zone, start.view, target):
            return found
        zone = self._answering_zone(link, target)
        found = self._alias(zone, link.view, target) if zone else None
        # An ALIAS for other clients doesn't see the variant in which the chain began.
        return found if found and (not start.view or self._views(found) == (start.view,)) else None

    def _answering_zone(self, link: _Link, target: str) -> str | None:
        names = lineage(target)
        zone = next((name for name in names if name in self._zones), None)
        if zone is None:
            return None
        config = self._zones[zone].config
        views = self._views(link)
        below = names[: names.index(zone)]
        is_served = config.enabled and all(config.exists_in((view,)) for view in views or ("",))
        if not (is_served and config.has_source and self._forwarded.isdisjoint((zone, *below))):
            return None
        if zone not in self._known:
            self.unread.add(zone)
            return None
        if any(self._node(zone, view, target) for view in views if view != link.view):
            return None
        nodes = (self._node(zone, view, name) for name in below for view in ("", *views))
        return None if any(NS in node or DNAME in node for node in nodes) else zone

    def _views(self, link: _Link) -> tuple[str, ...]:
        return (link.view,) if link.view else self._zones[link.zone].config.views

    def _alias(self, zone: str, view: str, name: str) -> _Link | None:
        own = self._node(zone, view, name) if view else {}
        node = combine(self._node(zone, "", name), own, is_apex=name == zone)
        if ALIAS not in node:
            return None
        return _Link(zone, view if ALIAS in own else "", node[ALIAS].rdatas[0].lower())

    def _node(self, zone: str, view: str, name: str) -> Node:
        """Return what a layer will store for a name, including the records that are left to others."""
        if (zone, view) not in self._names:
            stored = self._stored.get(zone, {}).get(view, Layer({})).rrsets
            old, new = (rrsets or {} for rrsets in self._goal.layers.get(zone, {}).get(view, (None, None)))
            kept = (rrset for key, rrset in stored.items() if key not in old)
            self._names[zone, view] = by_name([*kept, *new.values()])
        return to_node(self._names[zone, view].get(name, ()))
