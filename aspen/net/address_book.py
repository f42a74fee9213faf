"""The address book, which maps endpoint IDs to network addresses and records where each address came from.

Every source of addresses writes to it (configuration, tickets, inbound connections, gossip, mDNS, DNS and
pkarr), and it is the only place where the dialler looks addresses up. Addresses are only hints: the node that
answers must prove that it has the key that was dialled, so a wrong address costs just one failed dial.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from aspen.identity import Address, EndpointId
from aspen.limits import ADDRESS_BOOK_PEERS, ADDRESSES_PER_PEER

AUTHENTICATED_SOURCES: Final = ("connected", "inbound")
"""The sources that report the address of an authenticated connection. They are the most trusted. The two rank
equally, so among their addresses the most recent one is dialled first."""
_UNVERIFIED_SOURCES: Final = (
    "manual",
    "ticket",
    "remembered",
    "membership",
    "gossip",
    "mdns",
    "bootstrap",
    "dns",
    "pkarr",
)
"""The other sources, most trusted first. Unlisted sources rank last."""
_RANK: Final = dict.fromkeys(AUTHENTICATED_SOURCES, 0) | {
    source: rank for rank, source in enumerate(_UNVERIFIED_SOURCES, start=1)
}
"""The rank of each source. A lower rank is more trusted."""


@dataclass(frozen=True, slots=True)
class KnownAddress:
    address: Address
    sources: tuple[str, ...]
    """The sources that reported this address, most trusted first."""
    seen_at: float
    """When the address was last reported, according to `time.monotonic`."""

    @property
    def source(self) -> str:
        return self.sources[0]


def _rank(source: str) -> int:
    return _RANK.get(source, len(_RANK))


def _sort_key(entry: KnownAddress) -> tuple[int, float]:
    return _rank(entry.source), -entry.seen_at


class AddressBook:
    """Stores the addresses of up to `ADDRESS_BOOK_PEERS` peers."""

    def __init__(self) -> None:
        self._peers: dict[EndpointId, list[KnownAddress]] = {}

    def add(self, endpoint_id: EndpointId, address: Address, source: str) -> None:
        """Add an address, or add the source to an existing entry and refresh its timestamp.

        If the address book is full, adding a new peer evicts the least trusted peer. The new peer is ignored
        instead if `source` is trusted even less than that peer's best source.
        """
        if endpoint_id not in self._peers and len(self._peers) >= ADDRESS_BOOK_PEERS:
            least_trusted = max(self._peers, key=lambda peer: _sort_key(self._peers[peer][0]))
            best_entry = self._peers[least_trusted][0]
            if _rank(best_entry.source) < _rank(source):
                return
            del self._peers[least_trusted]
        entries = self._peers.setdefault(endpoint_id, [])
        address = (address[0], address[1])  # Keep only the host and port of a longer socket address.
        sources = {source}
        updated = []
        for entry in entries:
            if entry.address == address:
                sources.update(entry.sources)
            else:
                updated.append(entry)
        updated.append(KnownAddress(address, tuple(sorted(sources, key=_rank)), time.monotonic()))
        entries[:] = sorted(updated, key=_sort_key)[:ADDRESSES_PER_PEER]

    def replace(self, endpoint_id: EndpointId, addresses: Sequence[Address], source: str) -> None:
        """Replace all of a peer's addresses that came from `source`."""
        self.remove(endpoint_id, source)
        for address in addresses:
            self.add(endpoint_id, address, source)

    def remove(self, endpoint_id: EndpointId, source: str | None = None) -> None:
        """Remove a peer's addresses.

        If `source` is given, remove only that source. An address stays if another source also reported it.
        """
        remaining = []
        if source is not None:
            for entry in self._peers.get(endpoint_id, ()):
                if other_sources := tuple(name for name in entry.sources if name != source):
                    remaining.append(KnownAddress(entry.address, other_sources, entry.seen_at))
        if remaining:
            self._peers[endpoint_id] = sorted(remaining, key=_sort_key)
        else:
            self._peers.pop(endpoint_id, None)

    def addresses(self, endpoint_id: EndpointId) -> list[Address]:
        """Return a peer's addresses in dialling order: most trusted source first, then newest first."""
        return [entry.address for entry in self._peers.get(endpoint_id, ())]

    def known(self, endpoint_id: EndpointId) -> list[KnownAddress]:
        """Return a peer's addresses in dialling order, with their sources and timestamps."""
        return list(self._peers.get(endpoint_id, ()))

    def peers(self) -> list[EndpointId]:
        return list(self._peers)
