"""Finds and creates the reverse zones of a network."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.text.reverse import (
    Network,
    enclosing_name,
    is_classless,
    network_of,
    parse_network,
    reverse_zones,
)
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text
from aspen.errors import InputError, ZoneError
from aspen.operations.reverse import NewReverseZones, ReverseZone, ReverseZones, ReverseZonesCreated
from aspen.operations.zone_data import NewZone
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.editor import ZoneEditor

# A search by network lists at most this many reverse zones.
_REVERSE_ZONES_LISTED: Final = 1_000


async def find_reverse_zones(
    zones: LmdbZones,
    network_untrusted: str,
    may_read: Callable[[bytes], bool] = lambda _: True,
    may_know: Callable[[bytes], bool] = lambda _: True,
) -> ReverseZones:
    """Return the zones for a network or an address. Zones that the caller may not read count as missing.

    A zone that the caller may not even know of doesn't hide the zone that encloses it.
    """
    network = _read_network(network_untrusted)
    root = name_from_text(enclosing_name(_whole_zone(network)))
    ancestors = (root[offset:] for offset in label_offsets(root))
    enclosing = next((apex for apex in ancestors if zones.has(apex) and may_know(apex)), None)
    candidates = [*filter(None, [enclosing]), *zones.below(root)]
    found: dict[bytes, Network] = {}
    async for batch in Pace().batches(filter(may_read, candidates), limits.ZONE_SLICE):
        found |= dict(_overlapping(batch, network))
    wanted = reverse_zones(_whole_zone(network))
    covered = {name_to_text(apex) for apex in found}
    is_enclosed = any(_contains(zone_network, network) for zone_network in found.values())
    missing = {} if is_enclosed else {name: part for name, part in wanted.items() if name not in covered}
    ordered = sorted(found.items(), key=lambda item: (int(item[1].network_address), item[1].prefixlen))
    return ReverseZones(
        str(network),
        tuple(ReverseZone(name_to_text(apex), str(part)) for apex, part in ordered[:_REVERSE_ZONES_LISTED]),
        tuple(ReverseZone(name, str(part)) for name, part in missing.items()),
        more=len(ordered) > _REVERSE_ZONES_LISTED,
    )


async def create_reverse_zones(editor: ZoneEditor, new: NewReverseZones) -> ReverseZonesCreated:
    """Create those reverse zones of a network that don't exist yet.

    Each zone is a separate change. After a failure, repeating the call creates the remaining ones.
    """
    network = _read_network(new.network)
    try:
        wanted = reverse_zones(network)
    except InputError as error:
        raise ZoneError.RuleBroken(str(error), rule="network") from None
    # A name server can't be in a reverse zone, so its name is never relative.
    nameservers = tuple(map(_absolute, new.nameservers))
    responsible = _absolute(new.responsible) if "." in new.responsible else new.responsible
    created = []
    existing = []
    for name, part in wanted.items():
        try:
            await editor.create(NewZone(name, nameservers, responsible, settings=new.settings))
        except ZoneError.Exists:
            existing.append(ReverseZone(name, str(part)))
        else:
            created.append(ReverseZone(name, str(part)))
    return ReverseZonesCreated(tuple(created), tuple(existing))


def _absolute(name: str) -> str:
    return name.removesuffix(".") + "."


def _read_network(untrusted: str) -> Network:
    try:
        return parse_network(untrusted)
    except InputError as error:
        raise ZoneError.RuleBroken(str(error), rule="network") from None


def _whole_zone(network: Network) -> Network:
    """Widen an address or a classless network to the network that usually has a zone: a /24 or a /64."""
    if is_classless(network):
        return network.supernet(new_prefix=24)
    return network.supernet(new_prefix=64) if network.prefixlen == 128 else network


def _overlapping(apexes: list[bytes], network: Network) -> Iterator[tuple[bytes, Network]]:
    for apex in apexes:
        zone_network = network_of(name_to_text(apex))
        if zone_network is not None and zone_network.overlaps(network):
            yield apex, zone_network


def _contains(outer: Network, inner: Network) -> bool:
    return inner.network_address in outer and outer.prefixlen <= inner.prefixlen
