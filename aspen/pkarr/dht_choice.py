"""Chooses between the replica and the DHT, for DNS and HTTP alike.

A stored packet is served from the replica. Its owner may have published a newer one elsewhere, so once per
TTL, a request first waits briefly for a lookup, which replicates any newer packet. Any other key is looked up
in the DHT, whose item counts unless the replica has a tombstone that is at least as recent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from aspen.pkarr.core.krpc import InvalidItem
from aspen.pkarr.core.packet import order
from aspen.pkarr.dht_network import DhtItem, DhtNetwork
from aspen.state.packets.overdue import Choice, OverduePackets
from aspen.state.packets.table import LmdbPackets, PacketRecord

# A request for a stored packet waits this long for a newer one. pkarr's clients time out after two seconds.
DHT_REFRESH_WAIT_MS: Final = 1_500


def supersedes(item: DhtItem, stored: PacketRecord | None) -> bool:
    """Return True if the DHT has an item, and it is more recent than a stored packet or tombstone."""
    if item is None or stored is None:
        return item is not None
    if isinstance(item, InvalidItem):
        return item.sequence > stored.timestamp_us
    return order(item.payload) > stored.recency_key


class PacketChooser:
    def __init__(
        self,
        packets: LmdbPackets,
        network: DhtNetwork,
        is_allowed: Callable[[bytes], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        """`is_allowed` returns False for the keys that the deny list or the allow list excludes."""
        self._packets = packets
        self._network = network
        self._is_allowed = is_allowed
        self._overdue = OverduePackets(packets, wall_ms)
        self.look_up = network.look_up
        self.found_answers = network.found_answers

    def choose(self, public_key: bytes, *, is_stored: bool) -> Choice:
        """`is_stored` says whether the replica has a packet to serve for the key."""
        if is_stored:
            is_due = self._overdue.is_due(public_key) and self._network.can_refresh
            return Choice.REFRESH if is_due and self._is_allowed(public_key) else Choice.REPLICA
        if not self._is_allowed(public_key):
            return Choice.REPLICA
        found = self._network.cached(public_key)
        if found is None:
            return Choice.LOOK_UP
        stored = self._packets.get(public_key)
        tombstone = stored if stored is not None and stored.tombstone else None
        return Choice.DHT if supersedes(found.item, tombstone) else Choice.REPLICA

    def start_refresh(self, public_key: bytes) -> asyncio.Task[DhtItem] | None:
        """Start to look for a newer version of a stored packet, unless another request has done so."""
        return self._network.refresh(public_key) if self._overdue.claim_refresh(public_key) else None

    async def refresh(self, public_key: bytes) -> None:
        """Like `start_refresh`, but wait briefly for the lookup. Its failure isn't an error."""
        if (lookup := self.start_refresh(public_key)) is not None:
            await asyncio.wait({lookup}, timeout=DHT_REFRESH_WAIT_MS / 1_000)
