"""The bounds of the packet store, and whether a new key is admitted.

Keys cost nothing, so refusing new keys at the bound would let one client lock out all others. Instead the
relay admits them into some *headroom* above the bound, and the leader evicts the excess
(`aspen.pkarr.eviction`). For that, each new key is stored with its *source*: a keyed hash of the
client's network (IPv4 /24, IPv6 /48) and one of its address (IPv6 /64), three bytes each.

| the store is | a new key is |
|---|---|
| below its bounds | admitted |
| in the headroom | admitted at a limited rate per address and network, so that eviction keeps up |
| beyond the headroom | refused |

Below level 6 nothing can be evicted, and there is no headroom.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2s
from typing import Final

from aspen import limits
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.errors import HttpError
from aspen.identity import ClusterSecret
from aspen.state.level import LEVELS, cluster_level
from aspen.state.packets.commands import PacketsFrom, PutCommand
from aspen.state.packets.table import LmdbPackets, PacketUsage
from aspen.state.settings import LmdbSettings

TAG_BYTES: Final = limits.PKARR_SOURCE_BYTES // 2
"""A source is the tag of a network, followed by that of an address."""
_SOURCE_CONTEXT: Final = "aspen 2026 packet source v1"
_V6_NETWORK_BYTES: Final = 6
_V6_HOST_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class Capacity:
    """The bounds of the store; 0 means no limit. Tombstones count as packets."""

    max_packets: int
    max_bytes: int

    @property
    def headroom_packets(self) -> int:
        if self.max_packets < limits.PKARR_NEWCOMER_PART:
            return 0  # the part for newcomers would be empty, so a new key would be evicted at once
        return max(self.max_packets // limits.PKARR_HEADROOM_PART, limits.PKARR_HEADROOM_MIN_PACKETS)

    @property
    def headroom_bytes(self) -> int:
        """This is a larger share than that of packets, because eviction leaves pages partly empty."""
        return max(self.max_bytes * limits.PKARR_HEADROOM_BYTES_FACTOR, limits.PKARR_HEADROOM_MIN_BYTES)

    @property
    def ceiling_bytes(self) -> int:
        """Above this size of the table, packets are evicted even if most of it is gaps."""
        return self.max_bytes + int(self.headroom_bytes * limits.PKARR_HEADROOM_GAP_SHARE)

    @property
    def max_live_bytes(self) -> int:
        """The size of the packets that fit into `max_bytes` of normally filled pages."""
        return int(self.max_bytes * limits.PKARR_PAGE_FILL)

    def is_oversized(self, usage: PacketUsage) -> bool:
        """Whether the table is larger than replacing packets with others of the same size would make it."""
        return 0 < self.max_bytes * limits.PKARR_OVERSIZE_FACTOR < usage.disk_bytes

    def reached(self, usage: PacketUsage, more_packets: int = 0, more_bytes: int = 0) -> str | None:
        """The bound that `usage` has reached, in words, if the bounds are moved by these amounts."""
        if self.max_packets and usage.packets >= self.max_packets + more_packets:
            return f"{self.max_packets} packets"
        if self.max_bytes and usage.disk_bytes >= self.max_bytes + more_bytes:
            return f"{self.max_bytes // 1_048_576} MiB of packets"
        return None

    def is_far(self, usage: PacketUsage) -> bool:
        """Whether no bound can be reached within `PKARR_CAPACITY_FAR_MS`."""
        return self.reached(usage, -limits.PKARR_FAR_PACKETS, -limits.PKARR_FAR_BYTES) is None


class KeyAdmission:
    """Admits new keys on this node, and attaches their sources to commands."""

    def __init__(
        self, capacity: Capacity, packets: LmdbPackets, settings: LmdbSettings, secret: ClusterSecret
    ) -> None:
        self._capacity = capacity
        self._packets = packets
        self._settings = settings
        self._hasher = blake2s(key=secret.derive(_SOURCE_CONTEXT), digest_size=TAG_BYTES)
        self._addresses = RateLimiter(Rate(*limits.PKARR_HEADROOM_ADDRESS_RATE))
        self._networks = RateLimiter(Rate(*limits.PKARR_HEADROOM_NETWORK_RATE))
        self._has_room_until_s = 0.0
        self._has_level = False

    def check(self, address: str | None) -> None:
        """Raises `HttpError` 507 if there is no room for a new key from this address.

        A key from the DHT has no address, and displaces no other key. Packets that are being replicated
        aren't counted yet, so a bound may be exceeded by a few.
        """
        now_s = time.monotonic()
        if now_s < self._has_room_until_s:
            return
        capacity = self._capacity
        usage = self._packets.usage()
        if capacity.is_far(usage):
            self._has_room_until_s = now_s + limits.PKARR_CAPACITY_FAR_MS / 1_000
        bound = capacity.reached(usage)
        if bound is None:
            return
        reason = f"this relay keeps {bound} at most, and has them"
        has_headroom = capacity.reached(usage, capacity.headroom_packets, capacity.headroom_bytes) is None
        if address is None or not has_headroom or not self._can_evict():
            raise HttpError(507, "full", reason)
        source = self._source(address)
        # The address comes first, so that one host can't use up the rate of its neighbours.
        if self._addresses.take(source, now_s) or self._networks.take(source[:TAG_BYTES], now_s):
            raise HttpError(507, "full", f"{reason}; your network is adding too many keys")

    def with_sources(self, put: PutCommand, addresses: Sequence[str]) -> PutCommand | PacketsFrom:
        """The command to propose for `put`. `addresses` has the client of each packet, or is empty."""
        if not self._can_evict():
            return put
        return PacketsFrom(put, tuple([self._source(address) for address in addresses]))

    def _can_evict(self) -> bool:
        if not self._has_level:  # the level never falls
            self._has_level = cluster_level(self._settings) >= LEVELS[PacketsFrom]
        return self._has_level

    def _source(self, address: str) -> bytes:
        if ":" in address:
            packed = socket.inet_pton(socket.AF_INET6, address)
            return self._tag(packed[:_V6_NETWORK_BYTES]) + self._tag(packed[:_V6_HOST_BYTES])
        packed = socket.inet_pton(socket.AF_INET, address)
        return self._tag(packed[:-1]) + self._tag(packed)

    def _tag(self, prefix: bytes) -> bytes:
        hasher = self._hasher.copy()
        hasher.update(prefix)
        return hasher.digest()
