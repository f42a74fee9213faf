"""Detects stored packets that are older than the TTL of their records.

The owner may have published a more recent packet elsewhere. When such a packet is requested, the node
therefore queries the DHT, at most once per TTL (see `aspen.pkarr.dht_choice`).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from aspen.base.limits import DHT_CACHE_ENTRIES
from aspen.base.ratelimit import keep_latest
from aspen.state.packets.table import LmdbPackets, answer_ttls

# A packet, whether cached or stored, is looked up again after its lowest TTL, clamped to this range.
DHT_CACHE_MIN_MS: Final = 30_000
_DHT_CACHE_MAX_MS: Final = 3_600_000

_MESSAGE_START = 72
"""The offset of the DNS message in a payload, after the signature and the timestamp."""


class Choice(Enum):
    """How to answer a request for a public key, if keys are looked up in the DHT."""

    REPLICA = auto()
    """Answer from the replica, whether or not it has a packet."""
    REFRESH = auto()
    """Look for a newer packet first, and then answer from the replica, even if the lookup fails."""
    DHT = auto()
    """Answer with the item that a recent lookup has found."""
    LOOK_UP = auto()
    """There is no answer until a lookup succeeds."""


def fresh_for_ms(message: bytes) -> int:
    """Return how long a packet is served before the DHT is asked for a newer one."""
    shortest_ttl_ms = 1_000 * min(answer_ttls(message), default=0)
    return min(max(DHT_CACHE_MIN_MS, shortest_ttl_ms), _DHT_CACHE_MAX_MS)


class OverduePackets:
    """Decides when to refresh a stored packet from the DHT, and rate-limits the refreshes per key."""

    def __init__(self, packets: LmdbPackets, wall_ms: Callable[[], int]) -> None:
        self._packets = packets
        self._wall_ms = wall_ms
        self._next_ms: dict[bytes, int] = {}
        """The earliest time at which each key is due for a refresh."""

    def is_due(self, public_key: bytes) -> bool:
        return self._ttl_if_due_ms(public_key) is not None

    def claim_refresh(self, public_key: bytes) -> bool:
        """Return True if the key should be refreshed now. If so, it won't be due again for one TTL."""
        ttl_ms = self._ttl_if_due_ms(public_key)
        if ttl_ms is not None:
            keep_latest(self._next_ms, public_key, self._wall_ms() + ttl_ms, DHT_CACHE_ENTRIES)
        return ttl_ms is not None

    def _ttl_if_due_ms(self, public_key: bytes) -> int | None:
        now_ms = self._wall_ms()
        # A wait can exceed the maximum TTL only if the clock has gone backwards. Ignore the wait in that
        # case.
        wait_ms = self._next_ms.get(public_key, 0) - now_ms
        if 0 < wait_ms <= _DHT_CACHE_MAX_MS:
            return None
        stored = self._packets.get(public_key)
        if stored is None or stored.tombstone:
            return None
        ttl_ms = fresh_for_ms(stored.payload[_MESSAGE_START:])
        if now_ms - stored.received_at_ms >= ttl_ms:
            return ttl_ms
        keep_latest(self._next_ms, public_key, stored.received_at_ms + ttl_ms, DHT_CACHE_ENTRIES)
        return None
