"""Decides where the delegation of a zone belongs, if the cluster also serves its parent.

A *layer* is a zone or one of its variants. Every client that sees a child zone needs the delegation in the
layer that it gets of the parent, and no other client may learn of a child that exists only in some views:

| The child exists | Its NS records, DS records and glue belong in |
|---|---|
| wherever the parent does | the parent itself, from which all variants inherit them |
| only in some views | the variants that the clients of those views get, including those of narrower views |

Clients skip the zones that don't exist for them, so a child can have several parents.

A zone with a query ACL exists for everybody. Its delegation belongs in the parent itself, unless the operator
has moved it into a variant.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain

from aspen.dns.answer.lookup import get_parent_name
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import ROOT, label_offsets, relative_to
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import Node, ZoneReader
from aspen.operations.zone_data import ZoneSettings
from aspen.state.settings import LmdbSettings
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.forward_rules import rules_at
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone, first_variant, in_view


@dataclass(slots=True)
class Places:
    """Where the delegation of one zone belongs."""

    layers: list[ZoneName] = field(default_factory=list)
    """The parent for clients without a view comes first. A variant may still have to be created."""
    too_wide: list[ZoneName] = field(default_factory=list)
    """The variants that can't have the delegation, because only some of their clients see the child."""
    has_external_parent: bool = False
    """True if clients without a view see the child, but no parent in this cluster."""


class Placement:
    """It reads the views at most once, so create one for each request or each run of a task."""

    def __init__(
        self,
        zones: LmdbZones,
        audiences: Audiences | None = None,
        future_settings: Mapping[bytes, ZoneSettings] | None = None,
    ) -> None:
        """`future_settings` take the place of the stored ones in the result of `settings`."""
        self._future_settings = future_settings or {}
        self.zones = zones
        self._audiences = audiences or Audiences(zones)

    def of(self, apex: bytes, settings: ZoneSettings | None = None) -> Places:
        """Return the places for a zone or origin. Pass the `settings` of a zone that doesn't exist yet."""
        if settings is None:
            info = self.zones.info(apex)
            settings = ZoneSettings() if info is None else info.settings
        places = Places(has_external_parent=settings.exists_in(()))
        for parent_apex, clients in self._parents(apex, settings).items():
            parent = self.zones.existing(parent_apex)
            if () in clients:
                places.has_external_parent = False
            if self.exists_throughout(settings, parent.settings):
                views = self._moved_to(parent, apex, settings) or [""]
                places.layers += [ZoneName(parent_apex, view) for view in views]
                continue
            for view in self._variants_for(parent, settings, clients):
                is_private_enough = self.exists_throughout(settings, parent.settings, view)
                (places.layers if is_private_enough else places.too_wide).append(ZoneName(parent_apex, view))
        return places

    def read(self, layer: ZoneName) -> LmdbZone:
        """Return what the clients of a layer see. Raises `ZoneError.NotFound`."""
        return in_view(self.zones.existing(layer.apex), layer.view)

    def stored(self, layer: ZoneName) -> LmdbZone:
        """Return what a layer doesn't just inherit. Raises `ZoneError.NotFound`."""
        zone = self.zones.existing(layer.apex)
        return VariantZone(zone, layer.view).own if layer.view else zone

    def settings(self, apex: bytes) -> ZoneSettings:
        return self._future_settings.get(apex) or self.zones.existing(apex).settings

    def exist_together(self, child: ZoneSettings, parent: ZoneSettings) -> bool:
        """Return True if a client can be in views for which both zones exist."""
        return any(child.exists_in(views) and parent.exists_in(views) for views in self._clients)

    def exists_throughout(self, child: ZoneSettings, parent: ZoneSettings, view: str = "") -> bool:
        """Return True if a child exists for all clients of its parent, or of the parent's variant."""
        return self.answers_throughout(
            ZoneSettings(views=child.views), ZoneSettings(views=parent.views), view
        )

    def answers_throughout(self, child: ZoneSettings, parent: ZoneSettings, view: str = "") -> bool:
        """Like `exists_throughout`, but the child's query ACL must admit those clients too."""
        return self._audiences.with_settings(child).includes(self._audiences.with_settings(parent, view))

    def shadowed_by(self, parent: LmdbZone, view: str) -> list[str]:
        """Return the enclosing views whose records some clients lose if `view` has a variant."""
        others = {variant.view for variant in parent.variants} - {view}
        clients = (views for views in self._clients if _first(views, others | {view}) == view)
        enclosing = {_first(views, others) for views in clients} - {""}
        return sorted(other for other in enclosing if self.has_own_records(VariantZone(parent, other)))

    def has_own_records(self, variant: VariantZone) -> bool:
        """Return True if a variant stores more than the delegations of the cluster's zones and rules."""
        settings = LmdbSettings(self.zones.store)
        for name in variant.differing_names():
            closest = self.zones.find(name)
            is_in_child = closest is not None and len(closest.apex) > len(variant.apex)
            if not (is_in_child or (stores_delegation(variant, name) and rules_at(settings, name))):
                return True
        return False

    @cached_property
    def _clients(self) -> list[ViewNames]:
        """The combinations of views that a client can be in, starting with none."""
        views = self._audiences.views
        alone = [
            (name,) for name, view in views.items() if view.keys or view.secondaries or not view.networks
        ]
        return [*ViewTable(views).selections, *alone]

    def _parents(self, apex: bytes, settings: ZoneSettings) -> dict[bytes, list[ViewNames]]:
        """Return the direct parents of a zone, each with the clients for which it is the parent."""
        name = get_parent_name(apex)
        closest = None if apex == ROOT else self.zones.find(name)
        if closest is None:
            return {}
        is_same_for_all = settings.exists_in(()) and closest.settings.exists_in(())
        clients: Sequence[ViewNames] = [()] if is_same_for_all else self._clients
        parents: dict[bytes, list[ViewNames]] = {}
        for views in filter(settings.exists_in, clients):
            parent = self.zones.find(name, views)
            if parent is not None and not delegates(first_variant(parent, views), name):
                parents.setdefault(parent.apex, []).append(views)
        return parents

    def _variants_for(self, parent: LmdbZone, child: ZoneSettings, clients: Sequence[ViewNames]) -> list[str]:
        """Return the views whose variants `clients` get, once the missing ones have been created.

        A client gets only the first variant among its views. So a new variant goes to the widest view
        possible, and is ruled out if it would take an enclosing view's records away from anybody.
        """
        variants = {variant.view for variant in parent.variants}
        shadowed: set[str] = set()
        for views in sorted(clients, key=len):
            current = _first(views, variants)
            if current and self.exists_throughout(child, parent.settings, current):
                continue
            narrower = views[: views.index(current)] if current else views
            if widest := _first(narrower[::-1], child.views):
                if enclosing := self.shadowed_by(parent, widest):
                    shadowed.update(enclosing)
                else:
                    variants.add(widest)
        return sorted(shadowed.union(_first(views, variants) for views in clients) - {""})

    def _moved_to(self, parent: LmdbZone, apex: bytes, child: ZoneSettings) -> list[str]:
        """Return the views that need the delegation of a private child, if only variants have it."""
        if self.answers_throughout(child, parent.settings) or stores_delegation(parent, apex):
            return []
        views = [variant.view for variant in parent.variants]
        moved = {view for view in views if stores_delegation(VariantZone(parent, view), apex)}
        if not moved:
            return []
        return sorted(moved.union(v for v in views if self.answers_throughout(child, parent.settings, v)))


def _first(views: ViewNames, among: Collection[str]) -> str:
    return next((view for view in views if view in among), "")


def delegates(zone: ZoneReader, name: bytes) -> bool:
    """Return True if the zone has a delegation at or above `name`."""
    apex_labels = len(label_offsets(zone.apex))
    offsets_below_apex = label_offsets(name)[:-apex_labels]
    return any(NS in (zone.node(name[offset:]) or {}) for offset in offsets_below_apex)


def parent_records(zone: LmdbZone, name: bytes) -> Iterator[tuple[bytes, Node]]:
    """Yield the nodes that a zone serves at and below a name, which excludes delegations and glue."""
    for owner, node in chain([(name, zone.node(name))], zone.walk(name)):
        if relative_to(owner, name) is None:
            break
        if node and not delegates(zone, owner):
            yield owner, node


def stores_delegation(layer: LmdbZone, apex: bytes) -> bool:
    """Return True if a zone or variant has NS records for a child that it doesn't just inherit."""
    stored = layer.own if isinstance(layer, VariantZone) else layer
    return NS in (stored.node(apex) or {})
