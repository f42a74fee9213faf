"""The rule that keeps private records private: a change may show them only to clients that it names.

Adding a network to a view or to a query ACL names the new clients. Any other way in which a change gives
private records more clients is a side effect, and is refused unless the request has `publish`.

Records get new clients in two ways:

- The zones and views are rearranged around them. `check_change` compares the `Layout` before a change with
  the one after it, and doesn't know which commands lead from one to the other. An edit of records leaves the
  layout as it is, so it costs nothing.
- They are copied. Only the operation knows where its records come from, so it calls `check_copy`.

A refusal names a zone only to those who may read it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.base import limits
from aspen.base.networks import (
    EVERY_ADDRESS,
    NEGATION,
    NO_ADDRESS,
    PRIVATE_NETWORKS,
    Networks,
    is_negated,
    networks,
)
from aspen.base.tasks import Pace
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.text.reverse import address_of
from aspen.dns.wire.message import AAAA, PTR, A
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text
from aspen.dns.zones.acl import parse_query_acl, stored_acl
from aspen.dns.zones.audience import Audience, audience
from aspen.dns.zones.export_marker import ACL_MARKER, marked_views
from aspen.dns.zones.update_rules import has_self_rule
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.views import ViewDefinition
from aspen.errors import ZoneError, with_advice
from aspen.http.permissions import zone_resource
from aspen.operations.zone_data import ZoneSettings
from aspen.state.audit.actor import actor_may_read, may_publish
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import ZoneInfo
from aspen.state.zones.variant_reader import VariantZone, in_view
from aspen.zones.signing.placement import Placement, delegates, parent_records

PRIVACY_RULE: Final = "private"
Views = Mapping[str, ViewDefinition]


def refusal(summary: str, remedy: str = "") -> ZoneError:
    """`remedy` says how to reach the same goal without publishing anything."""
    advice = f": {remedy}, or add --publish" if remedy else ": add --publish to allow that"
    return ZoneError.RuleBroken(with_advice(summary, advice), rule=PRIVACY_RULE)


# --- copies of records --------------------------------------------------------------------------


def may_copy(source: Audience, destination: Audience) -> bool:
    return may_publish() or source.includes(destination)


def check_copy(source: Audience, destination: Audience, summary: str, remedy: str) -> None:
    """Raise `ZoneError.RuleBroken` unless records may be copied from one audience to another."""
    if not may_copy(source, destination):
        raise refusal(summary, remedy)


def check_export(views: Views, name: ZoneName, settings: ZoneSettings, marker_untrusted: str) -> None:
    """Check that a zone or variant may get the records of a file that is marked as private."""
    destination = audience(views, settings, name.view)
    if marker_untrusted.strip() == ACL_MARKER:
        if destination.is_public and not may_publish():
            summary = f"these records were exported from a zone with a query ACL, and {name} is public"
            raise refusal(summary, "first create or configure the zone with --query-acl")
        return
    names, is_variant = marked_views(marker_untrusted)
    view = names[0][: limits.DNS_LABEL_BYTES]
    kind = "a variant" if is_variant else "a private zone"
    check_copy(
        audience(views, ZoneSettings(views=names)),
        destination,
        f"these records were exported from {kind}, and {name} would show them to other clients",
        f"use {ZoneName(name.apex, view)}" if is_variant else f"limit the zone to the view {view}",
    )


def check_update(
    zones: LmdbZones, apex: bytes, view: str, changes: Iterable[RecordUpdate], remedy: str
) -> None:
    """Check a dynamic update of a zone itself, whose sender is in a network of `view`.

    The private addresses that it adds belong to that view. The protocol has no way to publish them.
    """
    for change in filter(_adds_private_address, changes):
        with zones.existing(apex) as zone:
            audiences = Audiences(zones)
            if audiences.with_settings(ZoneSettings(), view).includes(audiences.with_settings(zone.settings)):
                return
            rrset = (zone.node(change.owner) or {}).get(change.rrtype)
        if rrset is None or change.rdata not in rrset.rdatas:
            summary = f"{name_to_text(change.owner)} would show a private address outside the sender's view"
            raise ZoneError.RuleBroken(with_advice(summary, f": {remedy}"), rule=PRIVACY_RULE)


def _adds_private_address(change: RecordUpdate) -> bool:
    if change.kind is not ChangeKind.ADD:
        return False
    if change.rrtype == PTR:
        address = address_of(name_to_text(change.owner))
        return address is not None and ip_address(address).packed in PRIVATE_NETWORKS
    return change.rrtype in (A, AAAA) and change.rdata in PRIVATE_NETWORKS


# --- changes of the layout ----------------------------------------------------------------------


class Zone(NamedTuple):
    """What decides who gets a zone's records."""

    settings: ZoneSettings
    variants: frozenset[str] = frozenset()
    is_signed: bool = False
    """True if Aspen signs the zone, and therefore delegates its children."""

    @staticmethod
    def of(info: ZoneInfo) -> Zone:
        is_signed = bool(info.signatures_id) and info.presigned is None
        return Zone(info.settings, frozenset(variant.view for variant in info.variants), is_signed)


@dataclass(frozen=True)
class Layout:
    """The views, and the zones that a change can affect."""

    views: Views
    zones: Mapping[bytes, Zone]
    delegated: frozenset[bytes]
    """The names of private and future zones whose delegation a parent or its variant has already."""

    @staticmethod
    def read(zones: LmdbZones, names: Iterable[bytes]) -> Layout:
        """Read the zones with these names. Include those that the change creates."""
        infos = {name: zones.info(name) for name in names}
        candidates = (name for name, info in infos.items() if info is None or info.settings.query_acl)
        return Layout(
            Audiences(zones).views,
            {name: Zone.of(info) for name, info in infos.items() if info is not None},
            frozenset(name for name in candidates if _is_delegated(zones, name)),
        )

    def with_zone(self, apex: bytes, zone: Zone | None) -> Layout:
        zones = {name: each for name, each in self.zones.items() if name != apex}
        return replace(self, zones=zones if zone is None else zones | {apex: zone})

    def admitted(self, apex: bytes) -> Networks:
        """Return the audience of a zone. Disabling it doesn't make that wider when it is enabled again."""
        zone = self.zones.get(apex)
        return NO_ADDRESS if zone is None else audience(self.views, zone.settings).addresses

    def finding(self, apex: bytes) -> Networks:
        """Return the clients whose queries end at a zone, even if its ACL refuses them."""
        zone = self.zones.get(apex)
        if zone is None or not zone.settings.enabled:
            return NO_ADDRESS
        return audience(self.views, ZoneSettings(views=zone.settings.views)).addresses

    def selecting(self, layer: ZoneName) -> Networks:
        """Return the clients whose views select a zone or variant, and not the variant of a narrower view."""
        zone = self.zones.get(layer.apex)
        if zone is None or not zone.variants:
            return NO_ADDRESS if layer.view else EVERY_ADDRESS
        return _union(
            addresses
            for views, addresses in self._groups.items()
            if next(filter(zone.variants.__contains__, views), "") == layer.view
        )

    def served(self, layer: ZoneName) -> Networks:
        return self.admitted(layer.apex).intersection(self.selecting(layer))

    def parents(self, apex: bytes) -> list[bytes]:
        """Return the enabled zones above a name, starting with the closest."""
        return [name for name in _ancestors(apex) if name in self.zones and self.zones[name].settings.enabled]

    def delegated_to(self, apex: bytes) -> Networks:
        """Return the clients that get a zone's delegation from a signed parent."""
        parents = self.parents(apex)
        if not parents or not self.zones[parents[0]].is_signed:
            return NO_ADDRESS
        return self.finding(apex).intersection(self.admitted(parents[0]))

    @cached_property
    def _groups(self) -> dict[ViewNames, Networks]:
        return ViewTable(self.views).addresses_by_views()


class Exposure(NamedTuple):
    """One way in which a change publishes something."""

    apex: bytes
    error: ZoneError


async def check_change(
    zones: LmdbZones, before: Layout, after: Layout, origins: Collection[bytes] = ()
) -> None:
    """Raise `ZoneError.RuleBroken` if a change would publish something. See `find_exposures`."""
    if not may_publish():
        for exposure in await find_exposures(zones, before, after, origins):
            raise exposure.error


async def check_zone_change(
    zones: LmdbZones, apex: bytes, zone: Zone | None, origins: Collection[bytes] = ()
) -> None:
    """Like `check_change`, for one zone that is about to become `zone`, or to be deleted."""
    before = Layout.read(zones, (apex, *_ancestors(apex), *zones.below(apex)))
    await check_change(zones, before, before.with_zone(apex, zone), origins)


async def find_exposures(
    zones: LmdbZones,
    before: Layout,
    after: Layout,
    origins: Collection[bytes],
    opened: Collection[bytes] = (),
) -> list[Exposure]:
    """Return the first exposure of each zone. `zones` has the records that stay after the change.

    For the `opened` zones, the change names all clients.
    """
    comparison = _Comparison(zones, before, after, origins, opened)
    exposures = []
    async for batch in Pace().batches(sorted({*before.zones, *after.zones}), limits.ZONE_CHECK_NAMES):
        for apex in batch:
            if (error := next(comparison.examine(apex), None)) is not None:
                exposures.append(Exposure(apex, error))
    return exposures


def check_member_acl(catalog: bytes, old: Sequence[str], new: Sequence[str]) -> None:
    """Check a change of the query ACL that the members of a consumed catalog get."""
    if admits_unnamed(old, new, empty=EVERY_ADDRESS) and not may_publish():
        raise _wider(f"the members of {name_to_text(catalog)}", to_everybody=not new)


def admits_unnamed(old: Sequence[str], new: Sequence[str], *, empty: Networks) -> bool:
    """Return True if a list gains clients that the change doesn't name. An empty list admits `empty`."""
    before, after = (parse_query_acl(tuple(texts)).unsigned if texts else empty for texts in (old, new))
    return not before.union(_named_clients(old, new)).includes(after)


class _Comparison:
    def __init__(
        self,
        zones: LmdbZones,
        before: Layout,
        after: Layout,
        origins: Collection[bytes],
        opened: Collection[bytes],
    ) -> None:
        self._opened = opened
        self._zones = zones
        self._before = before
        self._after = after
        self._origins = origins
        self._has_same_views = before.views == after.views
        self._named_in_view = {
            name: _named_clients(before.views.get(name, ViewDefinition()).networks, view.networks)
            for name, view in after.views.items()
            if view != before.views.get(name)
        }

    def examine(self, apex: bytes) -> Iterator[ZoneError]:
        old = self._before.zones.get(apex)
        new = self._after.zones.get(apex)
        if old and new and not (old == new and self._has_same_views):
            yield from self._check_audiences(apex, old, new)
            yield from self._check_updaters(apex, old.settings, new.settings)
        if old and not new and apex in self._origins and not self._before.admitted(apex).admits_everybody:
            yield refusal(f"without the zone {_describe(apex)}, everybody would see that origin's names")
        if old and old.settings.query_acl:
            yield from self._check_hidden_records(apex)
        if new and new.settings.query_acl:
            yield from self._check_delegation(apex)

    def _named_for(self, layer: ZoneName) -> Networks:
        """Return the clients that the change names for a zone or variant."""
        if layer.apex in self._opened and not layer.view:
            return EVERY_ADDRESS
        new = self._after.zones[layer.apex].settings
        old = self._before.zones.get(layer.apex, Zone(new)).settings
        named = [_named_clients(old.query_acl, new.query_acl)]
        named += (self._named_in_view.get(view, NO_ADDRESS) for view in (layer.view, *new.views))
        if added := tuple(view for view in new.views if view not in old.views):
            named.append(audience(self._after.views, ZoneSettings(views=added)).addresses)
        return _union(named)

    def _check_audiences(self, apex: bytes, old: Zone, new: Zone) -> Iterator[ZoneError]:
        """Look for a restriction that is lifted, and for clients that fall back to an enclosing view."""
        clients = self._after.admitted(apex)
        gained = clients.difference(self._before.admitted(apex))
        # Without an ACL, a catalog answers only those who may transfer it.
        if gained and not self._named_for(ZoneName(apex)).includes(gained) and apex != self._zones.catalog():
            yield _wider(_describe(apex), to_everybody=clients.admits_everybody)
        for view in sorted(old.variants & new.variants):
            layer = ZoneName(apex, view)
            clients = self._after.served(layer)
            if self._before.selecting(layer).union(self._named_for(layer)).includes(clients):
                continue
            # The cluster moves its own delegations to where they stay private.
            if Placement(self._zones).has_own_records(VariantZone(self._zones.existing(apex), view)):
                yield _wider(_describe(apex, view), to_everybody=clients.admits_everybody)

    @cached_property
    def _departed(self) -> ViewDefinition:
        """The keys and secondaries that are left without a view."""
        old, new = self._before.views.values(), self._after.views.values()
        keys = {key for view in old for key in view.keys}.difference(*(view.keys for view in new))
        hosts = {host for view in old for host in view.secondaries}
        hosts = hosts.difference(*(view.secondaries for view in new))
        return ViewDefinition(keys=tuple(sorted(keys)), secondaries=tuple(sorted(hosts)))

    def _check_updaters(self, apex: bytes, old: ZoneSettings, new: ZoneSettings) -> Iterator[ZoneError]:
        """The updates of a sender that leaves its view go to the zone itself."""
        if not new.views and _updaters(apex, old, self._departed) & _updaters(apex, new, self._departed):
            yield refusal(
                f"a sender would leave its view, so all clients of {_describe(apex)} would see its updates",
                "first remove it from the zone's update rules",
            )

    def _check_hidden_records(self, apex: bytes) -> Iterator[ZoneError]:
        """The clients that a zone has refused get its parent's records if they no longer find the zone."""
        hiding = self._before.finding(apex)
        clients = hiding.difference(self._before.admitted(apex)).difference(self._after.finding(apex))
        for parent in self._after.parents(apex) if clients else ():
            for view in ("", *sorted(self._after.zones[parent].variants)):
                layer = ZoneName(parent, view)
                was_hidden = hiding.includes(self._before.served(layer))
                if not (was_hidden and clients.overlaps(self._after.served(layer))):
                    continue
                if any(parent_records(in_view(self._zones.existing(parent), view), apex)):
                    yield refusal(
                        f"{_describe(parent, view)} has records that {_describe(apex)} hides, and would "
                        "show them to other clients",
                        "first delete those records",
                    )
            clients = clients.difference(self._after.finding(parent))

    def _check_delegation(self, apex: bytes) -> Iterator[ZoneError]:
        """A signed parent shows a child's name and servers, also to the clients that the child refuses."""
        gained = self._after.delegated_to(apex).difference(self._before.delegated_to(apex))
        gained = gained.difference(self._after.admitted(apex))
        if not gained or apex in self._before.delegated:
            return
        parent = self._after.parents(apex)[0]
        if not self._named_for(ZoneName(parent)).includes(gained):
            yield refusal(
                f"the signed zone {_describe(parent)} would show the name and the nameservers of "
                f"{_describe(apex)} to clients outside its query ACL",
                "limit the child zone to a view",
            )


def _is_delegated(zones: LmdbZones, apex: bytes) -> bool:
    for parent in filter(zones.has, _ancestors(apex)):
        with zones.existing(parent) as zone:
            views = ("", *(variant.view for variant in zone.variants))
            return any(delegates(in_view(zone, view), apex) for view in views)
    return False


def _named_clients(old: Sequence[str], new: Sequence[str]) -> Networks:
    """Return the clients that a list names anew. Only an equal or longer prefix ends an exclusion."""
    old, new = ([text for text in texts if "#" not in text] for texts in (old, new))  # Keys name no networks.
    added = [text for text in sorted({*new} - {*old}) if not is_negated(text)]
    excluded = [text for text in old if is_negated(text) and text.removeprefix(NEGATION) not in new]
    return networks((*added, *excluded)) if added else NO_ADDRESS


def _updaters(apex: bytes, settings: ZoneSettings, senders: ViewDefinition) -> set[str]:
    """Return the keys and secondaries that may update a zone."""
    acl = stored_acl(settings.update_acl)
    updaters = {host for host in senders.secondaries if ip_address(host).packed in acl.unsigned}
    for key in senders.keys:
        is_listed = key in settings.update_keys or acl.networks_for(key)
        if is_listed or has_self_rule(settings, apex, name_from_text(key)):
            updaters.add(key)
    return updaters


def _wider(subject: str, *, to_everybody: bool) -> ZoneError:
    whom = "everybody" if to_everybody else "clients that the change doesn't name"
    return refusal(f"the private records of {subject} would become visible to {whom}")


def _describe(apex: bytes, view: str = "") -> str:
    return str(ZoneName(apex, view)) if actor_may_read(zone_resource(apex, view)) else "another zone"


def _ancestors(apex: bytes) -> list[bytes]:
    return [apex[offset:] for offset in label_offsets(apex)[1:]]


def _union(lists: Iterable[Networks]) -> Networks:
    return reduce(Networks.union, lists, NO_ADDRESS)
