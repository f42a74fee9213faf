"""Decides whether the data behind a cached reply is still the same.

A change doesn't search the cache. It only advances a logical clock, `Changes`. A *dependency* remembers the
version of one zone, packet, service or key, and when it last compared that with the replica. It does so
again at its next use after something of its kind has changed. All replies from a zone share one dependency,
so a change in another zone costs them a single read.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Final

from aspen.base.limits import DNS_CHANGE_RING_SIZE
from aspen.dns.answer.cluster_records import PacketSource
from aspen.dns.answer.kv_zone import KvSource
from aspen.dns.answer.origin import Origin
from aspen.dns.answer.service_names import Instances, Registry
from aspen.dns.answer.views import ViewSource
from aspen.dns.zones.zone import Zones

KEY_PREFIX_BYTES: Final = 8
"""A changed packet is reported by this many leading bytes of its public key."""


class Changes:
    """The last logical time at which each kind of data may have changed. Each batch has its own time."""

    def __init__(self) -> None:
        self.now = 0
        self.zones_at = 0
        self.expired_at = 0
        """The time at which all packets and settings last had to be read again."""
        self.any_packet_at = 0
        self._packets_at: dict[bytes, int] = {}
        """The packets that have changed since `expired_at`, by the prefix of their key."""

    def expire(self) -> None:
        """Note that any packet or setting may have changed."""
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


class OnSettings(Dependency):
    """The cluster's settings. They have no version, so this holds until the next expiry."""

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


class _OnKeyValue(Dependency):
    """One read of the key-value store or its services. Changes aren't reported, so every batch repeats it."""

    def __init__(
        self, read: Callable[..., object], arguments: tuple[bytes, ...], result: object, now: int
    ) -> None:
        self._read = read
        self._arguments = arguments
        self._version = _version_of(result)
        self._checked_at = now

    def holds(self, changes: Changes) -> bool:
        if self._checked_at < changes.now:
            if _version_of(self._read(*self._arguments)) != self._version:
                return False
            self._checked_at = changes.now
        return True

    def is_volatile(self) -> bool:
        return True


def _version_of(result: object) -> object:
    return result.version if isinstance(result, Instances) else hash(result)


Reads = dict[object, Dependency]
"""The packets, services and keys that the pipeline has read for the current query, in order."""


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


class _TrackedKeyValue:
    def __init__(self, reads: Reads, changes: Changes) -> None:
        self._reads = reads
        self._changes = changes

    def _track[T](self, read: Callable[..., T], *arguments: bytes) -> T:
        result = read(*arguments)
        self._reads.setdefault((read, arguments), _OnKeyValue(read, arguments, result, self._changes.now))
        return result


class TrackedRegistry(_TrackedKeyValue):
    """A `Registry` that adds each read to `reads`."""

    def __init__(self, registry: Registry, reads: Reads, changes: Changes) -> None:
        super().__init__(reads, changes)
        self._registry = registry

    def instances(self, service: bytes) -> Instances:
        return self._track(self._registry.instances, service)

    def any(self) -> bool:
        return self._track(self._registry.any)


class TrackedKeys(_TrackedKeyValue):
    """A `KvSource` that adds each read to `reads`."""

    def __init__(self, store: KvSource, reads: Reads, changes: Changes) -> None:
        super().__init__(reads, changes)
        self._store = store

    def value(self, key: bytes) -> bytes | None:
        return self._track(self._store.value, key)

    def any_under(self, prefix: bytes) -> bool:
        return self._track(self._store.any_under, prefix)
