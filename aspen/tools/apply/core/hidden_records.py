"""Finds the records of a parent zone that a run would show, although they are hidden after it.

A parent answers for the names of its child while the child is missing, disabled or outside a client's views.
Closing the parent meanwhile would take all its other names down too. So this module only replays the plan for
the records that are below another zone, and reports them. Most zones have none apart from delegations.
A forwarding rule counts as a child. A secondary parent may get records below any child from new primaries.

No step may give a client a record that it doesn't have in the end, even if it had that record in the
beginning. A resumed run doesn't know the beginning, and must come to the same verdict.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise, product
from typing import Final, NamedTuple

from aspen.base.networks import ALL_NETWORKS, NEGATION, NO_CLIENT, Entry, nested_entries
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.acl import is_allowed, is_query_allowed
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.audience import audience
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.source import RRsets, to_node
from aspen.dns.zones.variant_name import split_view
from aspen.dns.zones.variants import combine
from aspen.dns.zones.views import ViewDefinition
from aspen.operations.zone_data import RRsetKey, SourceRRset
from aspen.tools.apply.core.description import Description, Layer, Step, ZoneConfig, layer_name, lineage
from aspen.tools.apply.core.review import Problem
from aspen.tools.apply.core.zone_text import by_name

_UNKNOWN: Final = "TYPE65280"
"""The type of the record that stands for whatever a secondary zone has yet to transfer."""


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
        forwards: Collection[str],
        catalog: ZoneConfig,
    ) -> None:
        """`configs` are those of the names from the child up to the parent, and `forwards` their rules."""
        *below, self._parent = (config or ZoneConfig(enabled=False) for config in configs)
        self._below = [config for config in below if config.enabled]
        self.served = {view: _served(child, layers, view) for view in sorted({"", *layers})}
        self._table = ViewTable(views)
        self._forwarded_views = {split_view(name)[1] for name in forwards}
        self._inherits = not (self._parent.transfer_acl or self._parent.transfer_keys)
        self._transfers = catalog if self._inherits else self._parent
        self._audience = audience(views, self._parent)
        rules = [text.partition("#") for text in self._transfers.transfer_acl]
        self.keys = {*self._transfers.transfer_keys, *(key for _, _, key in rules)}
        self.networks = {*self._parent.query_acl, *(network for network, _, _ in rules)}
        for view in views.values():
            self.keys.update(view.keys)
            self.networks.update(view.networks, view.secondaries)

    def public(self, has_rules: bool) -> frozenset[_Record]:
        return (
            frozenset() if self._parent.query_acl or self._is_hidden((), has_rules) else self._served_in(())
        )

    def shown_to(self, address: bytes, key: bytes, has_rules: bool) -> frozenset[_Record]:
        """Only a node knows to whom forwarding rules apply, so each client is tried with and without them."""
        parent = self._parent
        views = self._table.for_query(address, key=key)
        shown: frozenset[_Record] = frozenset()
        if is_query_allowed(parent.query_acl, address, key) and not self._is_hidden(views, has_rules):
            shown = self._served_in(views)
        # No child hides anything from a transfer.
        views = self._table.for_transfer(address, key)
        is_eligible = not self._inherits or self._audience.has_secondary(address, views)
        if is_eligible and is_allowed(
            self._transfers.transfer_acl, self._transfers.transfer_keys, address, key
        ):
            shown |= self._served_in(views)
        return shown

    def _is_hidden(self, views: ViewNames, has_rules: bool) -> bool:
        if has_rules and not self._forwarded_views.isdisjoint(("", *views)):
            return True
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
    """Return what some client gains at a step, but doesn't have in the end."""
    revealed: set[_Record] = set()
    if not any(records for state in states for records in state.served.values()):
        return revealed
    texts = {text.removeprefix(NEGATION) for state in states for text in state.networks if text}
    ranges = nested_entries([Entry(text) for text in sorted({*texts, *ALL_NETWORKS, NO_CLIENT})])
    addresses = [nested[-1].network[start - nested[-1].first].packed for start, nested in ranges if nested]
    addresses.remove(Entry(NO_CLIENT).network[0].packed)
    keys = {b"", *(name_from_text(key).lower() for state in states for key in state.keys if key)}
    for address, key, has_rules in product(addresses, keys, (False, True)):
        path = [state.shown_to(address, key, has_rules) | state.public(has_rules) for state in states]
        revealed.update(*(after - before - path[-1] for before, after in pairwise(path)))
    return revealed


class HiddenRecords:
    def __init__(self, current: Description, steps: Sequence[Step]) -> None:
        self._current = current
        self._shared_steps = {number: step for number, step in enumerate(steps) if _affects_all_zones(step)}
        self._catalogs = {
            name: zone.config for name, zone in current.zones.items() if zone.config.is_own_catalog
        }
        rules = (*current.of("forward"), *(step.name for step in steps if step.kind == "forward"))
        self._suffixes = set(map(_suffix, rules))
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
        for suffix in self._suffixes:
            for parent in self._zone_steps.keys() & lineage(suffix)[1:]:
                below.setdefault(parent, 0)
        return sorted(
            parent
            for parent, count in below.items()
            if count + len(self._shared_steps) + len(self._zone_steps[parent]) > 1
        )

    def find_revealed(self, parent: str, layers: Mapping[str, Layer]) -> Iterator[Problem]:
        """`layers` are those of the parent before the run."""
        for child, keys in sorted(self._keys_by_child(parent, layers).items()):
            states = list(self._replay(parent, child, layers, keys))
            for record in sorted(_revealed(states)):
                view = min(view for state in states for view, each in state.served.items() if record in each)
                subject = f"{record.name} {record.type}"
                if record.type == _UNKNOWN:
                    subject = f"any record that the primaries have in {child}"
                hider = "the zone" if child in self._zone_steps else "the forwarding rule for"
                reason = f"{subject} would show during the run, while {hider} {child} doesn't hide it"
                yield Problem("records", layer_name(parent, view), (record.name, record.type), reason)

    def _keys_by_child(self, parent: str, layers: Mapping[str, Layer]) -> dict[str, set[RRsetKey]]:
        keys = {key for layer in layers.values() for key in layer.rrsets}
        for step in self._zone_steps[parent].values():
            keys.update((step.after or ()) if step.kind == "records" else _created_with(step))
        children = self._suffixes.union(self._zone_steps)
        if self._awaits_transfer(parent, layers) or any(
            map(_sets_primaries, self._zone_steps[parent].values())
        ):
            keys.update((child, _UNKNOWN) for child in children if parent in lineage(child))
        grouped: dict[str, set[RRsetKey]] = defaultdict(set)
        for key in keys:
            zone = next(name for name in lineage(key[0]) if name in children)
            if zone != parent:
                grouped[zone].add(key)
        return grouped

    def _awaits_transfer(self, parent: str, layers: Mapping[str, Layer]) -> bool:
        zone = self._current.zones.get(parent)
        has_records = any(name != parent for layer in layers.values() for name, _ in layer.rrsets)
        return zone is not None and bool(zone.config.primaries) and not has_records

    def _replay(
        self, parent: str, child: str, stored: Mapping[str, Layer], keys: set[RRsetKey]
    ) -> Iterator[_State]:
        def selected(rrsets: RRsets) -> RRsets:
            return {key: rrsets[key] for key in keys if key in rrsets}

        def state() -> _State:
            catalog = next((each for each in configs.values() if each and each.is_own_catalog), ZoneConfig())
            rules = [name for name, rule in forwards.items() if rule]
            return _State(child, list(map(configs.get, names)), layers, views, rules, catalog)

        names = lineage(child)
        names = names[: names.index(parent) + 1]
        configs = {name: self._current.zones[name].config for name in names if name in self._current.zones}
        layers = {view: selected(layer.rrsets) for view, layer in stored.items()}
        unknown = {(child, _UNKNOWN): SourceRRset(child, _UNKNOWN, 0, (r"\# 0",))}
        if self._awaits_transfer(parent, stored):
            layers = {"": unknown}
        configs |= self._catalogs
        views = dict(self._current.views)
        forwards = {
            name: rule for name, rule in self._current.of("forward").items() if _suffix(name) in names[:-1]
        }
        steps = self._shared_steps | self._zone_steps[parent]
        for name in names[:-1]:
            numbered = self._zone_steps.get(name, {}).items()
            steps |= {number: step for number, step in numbered if step.kind == "zone"}

        yield state()
        for _, step in sorted(steps.items()):
            if step.kind == "view":
                views[step.name] = step.after or ViewDefinition()
            elif step.kind == "forward":
                if _suffix(step.name) not in names[:-1]:
                    continue
                forwards[step.name] = step.after
            elif step.kind == "zone":
                configs[step.name] = step.after
                if step.name == parent and _sets_primaries(step):
                    old = layers.get("", {})  # The new primaries may lack the delegation.
                    layers = {"": {key: old[key] for key in old if key != (child, "NS")} | unknown}
                elif step.name == parent and step.layers:
                    layers = {"": selected(_created_with(step))}
            else:
                view = zone_name_from_text(step.name).view
                old = layers.pop(view, {})
                if step.after is not None:
                    kept = {key: rrset for key, rrset in old.items() if key not in (step.before or ())}
                    layers[view] = {**kept, **selected(step.after)}
            yield state()
        if (child, _UNKNOWN) in layers.get("", ()):  # The old records are served until the transfer.
            layers = {"": unknown}
            yield state()


def _suffix(rule: str) -> str:
    return lineage(split_view(rule)[0])[0]


def _affects_all_zones(step: Step) -> bool:
    if step.kind == "zone":
        return any(config and config.is_own_catalog for config in (step.before, step.after))
    return step.kind in ("view", "forward")


def _sets_primaries(step: Step) -> bool:
    if step.kind != "zone" or step.after is None:
        return False
    return step.after.primaries not in ((), step.before and step.before.primaries)


def _created_with(step: Step) -> RRsets:
    return step.layers[""].rrsets if step.before is None and step.layers else {}
