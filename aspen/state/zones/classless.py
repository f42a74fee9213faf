"""Finds the classless reverse zones (RFC 2317) of an address, whose names can't be derived from it."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_network

from aspen.dns.text.reverse import Address, enclosing_name, is_classless, name_in_zone, network_of
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.state.zones.reader import LmdbZones


def classless_names(zones: LmdbZones, address: Address) -> Iterator[bytes]:
    """Yield the owner of the address's PTR record in each classless zone that covers it."""
    if address.version != 4:
        return
    parent = name_from_text(enclosing_name(ip_network(address).supernet(new_prefix=24)))
    for zone_name in map(name_to_text, zones.below(parent)):
        network = network_of(zone_name)
        if network and is_classless(network) and (name := name_in_zone(address, zone_name)):
            yield name_from_text(name)
