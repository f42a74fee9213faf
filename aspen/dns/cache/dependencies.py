"""Decides whether the data behind a cached reply is still the same.

A change doesn't search the cache. It only advances a logical clock, `Changes`. A *dependency* remembers the
version of one zone, packet or service, and when it last compared that with the replica. It compares them
again at its next use after something of its kind has changed. All replies from a zone share one dependency,
so a change in another zone costs them a single read.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Final

from aspen.dns.answer.cluster_records import PacketSource
from aspen.dns.answer.origin import Origin
from aspen.dns.answer.service_names import Instances, Registry
from aspen.dns.answer.views import ViewSource
from aspen.dns.zones.zone import Zones
from aspen.limits import DNS_CHANGE_RING_SIZE

KEY_PREFIX_BYTES: Final = 8
"""A changed packet is reported by this many leading bytes of its public key."""


class Changes:
    """The last logical time at which each kind of data may have changed. Each batch has its own time."""

    def __init__(self) -> None:
        self.now = 0
        self.zones_at = 0
        self.expired_at = 0
        """The time at which all packets and keys last had to be read again."""
        self.any_packet_at = 0
        self._packets_at: dict[bytes, int] = {}
        """The packets that have changed since `expired_at`, by the prefix of their key."""

    def expire(self) -> None:
        """Note that any packet, and any key of the key-value store, may have changed."""
        self.now += 1
        self.expired_at = self.now
        self.any_packet_at = self.now
        self._packets_at.clear()

    def note_packets(self, key_prefixes: Iterable[bytes]) -> None:
        self.now += 1
        self.any_packet_at = self.now
        for prefix in key_prefixes:
            self._packets_at[prefix] = self.now
        if len(self._packets_at) > DNS_CHANGE_RING_SIZE:
            self.expire()

    def packet_at(self, public_key: bytes) -> int:
        return self._packets_at.get(public_key[:KEY_PREFIX_BYTES], self.expired_at)


class Dependency(ABC):
    """Data that a reply was built from."""

    @abstractmethod
    def holds(self, changes: Changes) -> bool:
        """Return True if the data is unchanged. This may read the replica, and raise what a query would."""

    def is_volatile(self) -> bool:
        """Return True if the data can change without `Changes` noting anything."""
        return False


class Both(Dependency):
    """Two dependencies. The second is read only if the first holds, as in the pipeline."""

    def __init__(self, first: Dependency, second: Dependency) -> None:
        self._first = first
        self._second = second

    def holds(self, changes: Changes) -> bool:
        return self._first.holds(changes) and self._second.holds(changes)

    def is_volatile(self) -> bool:
        return self._first.is_volatile() or self._second.is_volatile()


class OnZone(Dependency):
    """The zone and the pkarr origin with one apex, either of which may be absent, and the zones below it."""

    def __init__(
        self, apex: bytes, zones: Zones, origins: dict[bytes, Origin], source: ViewSource | None, now: int
    ) -> None:
        self._apex = apex
        self._zones = zones
        self._origins = origins
        self._source = source
        self._checked_at = now
        self._version: object = self._read()
        """None once the zone has changed."""

    def _read(self) -> object:
        zone = self._zones.get(self._apex)
        edition = None if zone is None else zone.edition
        layout = 0 if self._source is None else self._source.layout_version(self._apex)
        return edition, layout, self._origins.get(self._apex)

    def holds(self, changes: Changes) -> bool:
        if self._checked_at < changes.zones_at and self._version is not None:
            if self._read() != self._version:
                self._version = None
            self._checked_at = changes.now
        return self._version is not None


class OnKeys(Dependency):
    """The key-value store and the settings. They have no version, so this holds until the next expiry."""

    def __init__(self, now: int) -> None:
        self._read_at = now

    def holds(self, changes: Changes) -> bool:
        return self._read_at >= changes.expired_at


class OnPacket(Dependency):
    """The packet of a public key, or its absence. Only a keyed hash of it is kept, to save memory."""

    def __init__(self, packets: PacketSource, public_key: bytes, block: bytes | None, now: int) -> None:
        self._packets = packets
        self._public_key = public_key
        self._hash = hash(block)
        self._checked_at = now

    def holds(self, changes: Changes) -> bool:
        if self._checked_at < changes.any_packet_at:
            is_suspect = self._checked_at < changes.packet_at(self._public_key)
            if is_suspect and hash(self._packets.packet_answers(self._public_key)) != self._hash:
                return False
            self._checked_at = changes.now
        return True


class _OnRegistry(Dependency):
    """The instances of one service or, if `service` is None, whether there is any service.

    Changes aren't reported, but the registry has its own short-lived cache, so every batch asks it.
    """

    def __init__(self, registry: Registry, service: bytes | None, version: object, now: int) -> None:
        self._registry = registry
        self._service = service
        self._version = version
        self._checked_at = now

    def _read(self) -> object:
        return (
            self._registry.any() if self._service is None else self._registry.instances(self._service).version
        )

    def holds(self, changes: Changes) -> bool:
        if self._checked_at < changes.now:
            if self._read() != self._version:
                return False
            self._checked_at = changes.now
        return True

    def is_volatile(self) -> bool:
        return True


Reads = dict[object, Dependency]
"""The packets and services that the pipeline has read for the current query, in the order of first use."""


class TrackedPackets:
    """A `PacketSource` that adds each read to `reads`."""

    def __init__(self, packets: PacketSource, reads: Reads, changes: Changes) -> None:
        self._packets = packets
        self._reads = reads
        self._changes = changes

    def packet_answers(self, public_key: bytes) -> bytes | None:
        block = self._packets.packet_answers(public_key)
        self._reads.setdefault(public_key, OnPacket(self._packets, public_key, block, self._changes.now))
        return block


class TrackedRegistry:
    """A `Registry` that adds each read to `reads`."""

    def __init__(self, registry: Registry, reads: Reads, changes: Changes) -> None:
        self._registry = registry
        self._reads = reads
        self._changes = changes

    def instances(self, service: bytes) -> Instances:
        instances = self._registry.instances(service)
        self._add(service, instances.version)
        return instances

    def any(self) -> bool:
        has_any = self._registry.any()
        self._add(None, has_any)
        return has_any

    def _add(self, service: bytes | None, version: object) -> None:
        dependency = _OnRegistry(self._registry, service, version, self._changes.now)
        self._reads.setdefault((_OnRegistry, service), dependency)
