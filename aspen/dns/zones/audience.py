"""The *audience* of a zone or variant: the clients that may see it.

Three things narrow an audience: the zone's `views`, its `query_acl`, and the view of a variant.
`aspen.zones.privacy` keeps changes from widening it by accident.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from typing import Final, NamedTuple

from aspen.base.networks import EVERY_ADDRESS, NO_ADDRESS, Networks, networks
from aspen.dns.zones.acl import is_allowed, is_query_allowed, parse_query_acl
from aspen.dns.zones.views import ViewDefinition
from aspen.dns.zones.zone import ZoneReader
from aspen.operations.zone_data import ZoneSettings


class Audience(NamedTuple):
    addresses: Networks
    """The clients that see the data because of their address."""
    views: frozenset[str] | None
    """The views whose keys and secondaries see the data, or None if it isn't limited to views."""
    acl: Networks
    """The addresses that the query ACL admits. It applies to those keys and secondaries too."""

    @property
    def is_public(self) -> bool:
        return self.views is None and self.acl.admits_everybody

    @property
    def is_empty(self) -> bool:
        return not self.addresses and not self.views

    def includes(self, other: Audience) -> bool:
        """Return True if every client in `other` is also in this audience."""
        if self.is_public:
            return True
        if other.is_public or not self.addresses.includes(other.addresses):
            return False
        if not other.views:
            return True
        return (self.views is None or self.views >= other.views) and self.acl.includes(other.acl)

    def has_secondary(self, address: bytes, views: tuple[str, ...]) -> bool:
        """Return True if the audience has a server whose transfers use `views`."""
        return address in self.acl and (self.views is None or not self.views.isdisjoint(views))


EVERYONE: Final = Audience(EVERY_ADDRESS, None, EVERY_ADDRESS)


def audience(definitions: Mapping[str, ViewDefinition], settings: ZoneSettings, view: str = "") -> Audience:
    """Return the audience of a zone, or of its variant for `view`."""
    acl = parse_query_acl(settings.query_acl).unsigned
    result = Audience(acl, None, acl)
    if settings.views:
        result = _within_views(result, definitions, settings.views)
    if view:
        result = _within_views(result, definitions, (view,))
    return result


def _within_views(
    wider: Audience, definitions: Mapping[str, ViewDefinition], names: tuple[str, ...]
) -> Audience:
    views = {name: definitions[name] for name in names if name in definitions}
    addresses = reduce(Networks.union, (networks(view.networks) for view in views.values()), NO_ADDRESS)
    selectable = frozenset(name for name, view in views.items() if view.keys or view.secondaries)
    if wider.views is not None:
        selectable &= wider.views
    return Audience(wider.addresses.intersection(addresses), selectable, wider.acl)


def may_query(zone: ZoneReader, client: bytes, key: bytes) -> bool:
    """Return True if a zone answers a client for which it exists. `key` is empty for an unsigned query."""
    settings = zone.settings
    if settings.query_acl:
        return is_query_allowed(settings.query_acl, client, key)
    # A catalog lists the cluster's zones, so it answers only those who may transfer it (RFC 9432 §6).
    return not zone.is_catalog or is_allowed(settings.transfer_acl, settings.transfer_keys, client, key)
