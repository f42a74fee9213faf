"""Detects stored packets that are older than the TTL of their records.

The owner may have published a more recent packet elsewhere. When such a packet is served, the node therefore
queries the DHT in the background, at most once per TTL.
"""

from __future__ import annotations

from collections.abc import Callable

from aspen.base.ratelimit import keep_latest
from aspen.limits import DHT_CACHE_ENTRIES, PKARR_CACHE_MAX_MS
from aspen.state.packets.table import LmdbPackets, cache_ms

_MESSAGE_START = 72
"""The offset of the DNS message in a payload, after the signature and the timestamp."""


class OverduePackets:
    """Decides when to refresh a stored packet from the DHT, and rate-limits the refreshes per key."""

    def __init__(self, packets: LmdbPackets, wall_ms: Callable[[], int]) -> None:
        self._packets = packets
        self._wall_ms = wall_ms
        self._next_ms: dict[bytes, int] = {}
        """The earliest time at which each key is due for a refresh."""

    def claim_refresh(self, public_key: bytes) -> bool:
        """Return True if the key should be refreshed now. If so, it won't be due again for one TTL."""
        now_ms = self._wall_ms()
        # A wait can exceed the maximum TTL only if the clock has gone backwards. Ignore the wait in that
        # case.
        wait_ms = self._next_ms.get(public_key, 0) - now_ms
        if 0 < wait_ms <= PKARR_CACHE_MAX_MS:
            return False
        stored = self._packets.get(public_key)
        if stored is None or stored.tombstone:
            return False
        ttl_ms = cache_ms(stored.payload[_MESSAGE_START:])
        is_due = now_ms - stored.received_at_ms >= ttl_ms
        next_ms = ttl_ms + (now_ms if is_due else stored.received_at_ms)
        keep_latest(self._next_ms, public_key, next_ms, DHT_CACHE_ENTRIES)
        return is_due
