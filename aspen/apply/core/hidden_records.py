"""Finds the records of a parent zone that a run would show, although a child zone hides them at both ends.

A parent answers for the names of its child while the child is missing, disabled or outside a client's views.
Closing the parent meanwhile would take all its other names down too. So this module only replays the plan for
the records that are below another zone, and reports them. Most zones have none apart from delegations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from aspen.apply.core.description import Description, Layer, Step, ZoneConfig, layer_name
from aspen.apply.core.plan import lineage
from aspen.apply.core.review import Problem
from aspen.apply.core.zone_text import by_name
from aspen.base.networks import ALL_NETWORKS, NEGATION, Entry, nested_entries
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.acl import is_allowed, is_query_allowed
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.source import RRsetKey, RRsets, to_node
from aspen.dns.zones.variants import combine
from aspen.dns.zones.views import ViewDefinition


class _Record(NamedTuple):
    name: str
    type: str
    rdata: bytes


class _State:
    """A moment of the run, as far as it matters to the records that one parent has below one child."""

    def __init__(
        self,
        child: str,
        configs: Sequence[ZoneConfig | None],
        layers: Mapping[str, RRsets],
        views: Mapping[str, ViewDefinition],
    ) -> None:
        """`configs` are those of the names from the child up to the parent."""
        *below, self._parent = (config or ZoneConfig(enabled=False) for config in configs)
        self._below = [config for config in below if config.enabled]
        self.served = {view: _served(child, layers, view) for view in sorted({"", *layers})}
        self._table = ViewTable(views)
        rules = [text.partition("#") for text in self._parent.transfer_acl]
        self.keys = {*self._parent.transfer_keys, *(key for _, _, key in rules)}
        self.networks = {*self._parent.query_acl, *(network for network, _, _ in rules)}
        for view in views.values():
            self.keys.update(view.keys)
            self.networks.update(view.networks, view.secondaries)

    def public(self) -> frozenset[_Record]:
        return frozenset() if self._parent.query_acl or self._is_hidden(()) else self._served_in(())

    def shown_to(self, address: bytes, key: bytes) -> frozenset[_Record]:
        parent = self._parent
        views = self._table.for_query(address, key=key)
        shown: frozenset[_Record] = frozenset()
        if is_query_allowed(parent.query_acl, address, key) and not self._is_hidden(views):
            shown = self._served_in(views)
        # No child hides anything from a transfer.
        if is_allowed(parent.transfer_acl, parent.transfer_keys, address, key):
            shown |= self._served_in(self._table.for_transfer(address, key))
        return shown

    def _is_hidden(self, views: ViewNames) -> bool:
        return any(config.exists_in(views) for config in self._below)

    def _served_in(self, views: ViewNames) -> frozenset[_Record]:
        if not (self._parent.enabled and self._parent.exists_in(views)):
            return frozenset()
        return self.served[next((view for view in views if view in self.served), "")]


def _served(child: str, layers: Mapping[str, RRsets], view: str) -> frozenset[_Record]:
    """A delegation is meant to be seen, and hides the rest by itself."""
    base = by_name(layers.get("", {}).values())
    own = by_name(layers[view].values()) if view else {}
    nodes = {
        name: combine(to_node(base.get(name, ())), to_node(own.get(name, ())), is_apex=False)
        for name in {*base, *own}
    }
    if NS in nodes.get(child, {}):
        return frozenset()
    return frozenset(
        _Record(name, type_name(rrtype), rdata)
        for name, node in nodes.items()
        for rrtype, rrset in node.items()
        if not is_annotation(rrtype)
        for rdata in rrset.rdatas
    )


def _revealed(states: Sequence[_State]) -> set[_Record]:
    """Return what some client gets in the middle, but at neither end."""
    revealed: set[_Record] = set()
    if not any(records for state in states for records in state.served.values()):
        return revealed
    texts = {text.removeprefix(NEGATION) for state in states for text in state.networks if text}
    ranges = nested_entries([Entry(text) for text in sorted({*texts, *ALL_NETWORKS})])
    addresses = [nested[-1].network[start - nested[-1].first].packed for start, nested in ranges if nested]
    keys = {b"", *(name_from_text(key).lower() for state in states for key in state.keys if key)}
    paths = {tuple(state.shown_to(address, key) for state in states) for address in addresses for key in keys}
    for path in paths:
        revealed.update(*(records - path[0] - path[-1] for records in set(path)))
    return revealed - states[0].public() - states[-1].public()


class HiddenRecords:
    def __init__(self, current: Description, steps: Sequence[Step]) -> None:
        self._current = current
        self._view_steps = {number: step for number, step in enumerate(steps) if step.kind == "view"}
        self._zone_steps: dict[str, dict[int, Step]] = {name: {} for name in current.zones}
        for number, step in enumerate(steps):
            if step.kind in ("zone", "records"):
                zone = name_to_text(zone_name_from_text(step.name).apex)
                self._zone_steps.setdefault(zone, {})[number] = step

    def parents(self) -> list[str]:
        """Return the zones to search. A single step that affects a parent or child has no middle."""
        below: dict[str, int] = defaultdict(int)
        for name, steps in self._zone_steps.items():
            # A new child only ever hides more, however many steps it takes.
            count = sum(step.kind == "zone" for step in steps.values()) if name in self._current.zones else 1
            for parent in self._zone_steps.keys() & lineage(name)[1:]:
                below[parent] += count
        return sorted(
            parent
            for parent, count in below.items()
            if count + len(self._view_steps) + len(self._zone_steps[parent]) > 1
        )

    def find_revealed(self, parent: str, layers: Mapping[str, Layer]) -> Iterator[Problem]:
        """`layers` are those of the parent before the run."""
        for child, keys in sorted(self._keys_by_child(parent, layers).items()):
            states = list(self._replay(parent, child, layers, keys))
            for record in sorted(_revealed(states)):
                view = min(view for state in states for view, each in state.served.items() if record in each)
                reason = (
                    f"{record.name} {record.type} would show during the run, "
                    f"while the zone {child} doesn't hide it"
                )
                yield Problem("records", layer_name(parent, view), (record.name, record.type), reason)

    def _keys_by_child(self, parent: str, layers: Mapping[str, Layer]) -> dict[str, set[RRsetKey]]:
        keys = {key for layer in layers.values() for key in layer.rrsets}
        for step in self._zone_steps[parent].values():
            keys.update((step.after or ()) if step.kind == "records" else _created_with(step))
        grouped: dict[str, set[RRsetKey]] = defaultdict(set)
        for key in keys:
            zone = next(name for name in lineage(key[0]) if name in self._zone_steps)
            if zone != parent:
                grouped[zone].add(key)
        return grouped

    def _replay(
        self, parent: str, child: str, stored: Mapping[str, Layer], keys: set[RRsetKey]
    ) -> Iterator[_State]:
        def selected(rrsets: RRsets) -> RRsets:
            return {key: rrsets[key] for key in keys if key in rrsets}

        names = lineage(child)
        names = names[: names.index(parent) + 1]
        configs = {name: self._current.zones[name].config for name in names if name in self._current.zones}
        layers = {view: selected(layer.rrsets) for view, layer in stored.items()}
        views = dict(self._current.views)
        steps = self._view_steps | self._zone_steps[parent]
        for name in names[:-1]:
            numbered = self._zone_steps.get(name, {}).items()
            steps |= {number: step for number, step in numbered if step.kind == "zone"}

        yield _State(child, list(map(configs.get, names)), layers, views)
        for _, step in sorted(steps.items()):
            if step.kind == "view":
                views[step.name] = step.after or ViewDefinition()
            elif step.kind == "zone":
                configs[step.name] = step.after
                if step.name == parent and step.layers:
                    layers = {"": selected(_created_with(step))}
            else:
                view = zone_name_from_text(step.name).view
                old = layers.pop(view, {})
                if step.after is not None:
                    kept = {key: rrset for key, rrset in old.items() if key not in (step.before or ())}
                    layers[view] = {**kept, **selected(step.after)}
            yield _State(child, list(map(configs.get, names)), layers, views)


def _created_with(step: Step) -> RRsets:
    return step.layers[""].rrsets if step.before is None and step.layers else {}
