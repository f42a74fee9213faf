"""The servers that a zone's transfer, update and NOTIFY rules name, and the views that they select."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from aspen.base.networks import EVERY_ADDRESS, Networks, networks
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.audience import Audience
from aspen.dns.zones.views import ViewDefinition
from aspen.errors import ConfigError
from aspen.operations.zone_data import ZoneSettings

Views = Mapping[str, ViewDefinition]


class Peer(NamedTuple):
    """The servers that one rule stands for."""

    description: str
    addresses: Networks
    key: str = ""
    """The absolute name of their TSIG key, if they sign their requests."""

    def selected_views(self, views: Views) -> dict[str, Networks]:
        """Split the addresses by the view that their transfers and updates use. "" stands for no view."""
        for name, view in views.items():
            if self.key in view.keys:
                return {name: self.addresses}
        selected = {"": self.addresses}
        for name, view in views.items():
            if view.secondaries:
                selected[name] = self.addresses.intersection(networks(view.secondaries))
                selected[""] = selected[""].difference(selected[name])
        return {name: addresses for name, addresses in selected.items() if addresses}

    def is_in(self, audience: Audience, views: Views) -> bool:
        """Return True if an audience has at least one of these servers."""
        return any(
            addresses.overlaps(audience.acl) and (audience.views is None or view in audience.views)
            for view, addresses in self.selected_views(views).items()
        )


def key_holder(key: str, addresses: Networks = EVERY_ADDRESS) -> Peer:
    name = key.lower().rstrip(".") + "."
    return Peer(f"the key {name.removesuffix('.')}", addresses, name)


def allowed_peers(entries: tuple[str, ...], keys: tuple[str, ...]) -> Iterator[Peer]:
    """Yield the peers of an ACL and of its key list."""
    acl = stored_acl(entries)
    yield from map(key_holder, keys)
    for key in acl.keys:
        yield key_holder(key, acl.networks_for(key))
    for network in acl.keyless:
        yield Peer(f"{network} without a key", networks((network,)).intersection(acl.unsigned))


def notified_peers(settings: ZoneSettings) -> Iterator[Peer]:
    for text in settings.notify:
        try:
            target = parse_target(text)
        except ConfigError:  # An earlier version may have stored an invalid target, which gets no NOTIFY.
            continue
        key = "" if target.key is None else key_holder(target.key).key
        yield Peer(text, networks((target.host,)), key)
