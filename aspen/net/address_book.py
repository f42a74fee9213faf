"""The address book: endpoint id → addresses, each with its sources and age.

Every source of addresses writes here (configuration, tickets, a peer that dialled us, gossip, mDNS,
DNS, pkarr) and dialling reads only here. An address proves nothing: the node that answers there must prove
the key that was dialled. So a false address costs one failed dial.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from aspen.identity import Address, EndpointId
from aspen.limits import ADDRESS_BOOK_PEERS, ADDRESSES_PER_PEER

PROVEN: Final = ("connected", "inbound")
"""Sources that name the address of a proven connection. They rank equally, so that the newer comes first."""
_TOLD: Final = ("manual", "ticket", "remembered", "membership", "gossip", "mdns", "bootstrap", "dns", "pkarr")
"""The other sources, the most trusted first. One that isn't named here comes last."""
_RANK: Final = dict.fromkeys(PROVEN, 0) | {source: rank for rank, source in enumerate(_TOLD, 1)}


@dataclass(frozen=True, slots=True)
class KnownAddress:
    address: Address
    sources: tuple[str, ...]
    """The most trusted first."""
    seen_at: float
    """By `time.monotonic`."""

    @property
    def source(self) -> str:
        return self.sources[0]


def _rank(source: str) -> int:
    return _RANK.get(source, len(_RANK))


def _order(known: KnownAddress) -> tuple[int, float]:
    return _rank(known.source), -known.seen_at


class AddressBook:
    """Addresses of up to `ADDRESS_BOOK_PEERS` peers."""

    def __init__(self) -> None:
        self._peers: dict[EndpointId, list[KnownAddress]] = {}

    def add(self, endpoint_id: EndpointId, address: Address, source: str) -> None:
        """Add an address. If it is known already, this adds the source and renews the age."""
        if endpoint_id not in self._peers and len(self._peers) >= ADDRESS_BOOK_PEERS:
            least_trusted = max(self._peers, key=lambda each: _order(self._peers[each][0]))
            if _rank(self._peers[least_trusted][0].source) < _rank(source):
                return
            del self._peers[least_trusted]
        known = self._peers.setdefault(endpoint_id, [])
        address = (address[0], address[1])
        rest = [old for old in known if old.address != address]
        sources = {source, *(each for old in known if old.address == address for each in old.sources)}
        rest.append(KnownAddress(address, tuple(sorted(sources, key=_rank)), time.monotonic()))
        known[:] = sorted(rest, key=_order)[:ADDRESSES_PER_PEER]

    def replace(self, endpoint_id: EndpointId, addresses: Sequence[Address], source: str) -> None:
        """Replace all addresses that a source has given for a peer."""
        self.remove(endpoint_id, source)
        for address in addresses:
            self.add(endpoint_id, address, source)

    def remove(self, endpoint_id: EndpointId, source: str | None = None) -> None:
        """Remove a peer's addresses: all, or those that have no source but this one."""
        kept = []
        for known in self._peers.get(endpoint_id, ()) if source is not None else ():
            if others := tuple(each for each in known.sources if each != source):
                kept.append(KnownAddress(known.address, others, known.seen_at))
        if kept:
            self._peers[endpoint_id] = sorted(kept, key=_order)
        else:
            self._peers.pop(endpoint_id, None)

    def addresses(self, endpoint_id: EndpointId) -> list[Address]:
        """The addresses to dial: the most trusted source first, within a source the newest."""
        return [known.address for known in self._peers.get(endpoint_id, ())]

    def known(self, endpoint_id: EndpointId) -> list[KnownAddress]:
        """The same with sources and ages."""
        return list(self._peers.get(endpoint_id, ()))

    def peers(self) -> list[EndpointId]:
        return list(self._peers)
