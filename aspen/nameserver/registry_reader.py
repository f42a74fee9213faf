"""Reads registered services from the replica for DNS, and keeps them decoded.

The reader learns from the store's history which services have changed, so an unchanged service is never read
again, however many there are. A changed one is read at its next use, but at most once per
`_SERVICE_CACHE_MS`. Health checks and registrations usually change only a few of a service's instances, so an
instance is decoded again only if its key or value has changed.

A full cache evicts the services that were read longest ago. Names without keys aren't cached, so a flood of
random names evicts nothing.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from aspen.base import limits
from aspen.dns.answer.service_names import Instance, Instances, encode_instance
from aspen.operations.registry import DRAINED, PREFIX, read_instances
from aspen.state.kv.reader import HistoryPosition, LmdbKvSource

# It reads a service that keeps changing at most this often.
_SERVICE_CACHE_MS: Final = 200

# The memory of the objects for a service, for each key, and for each address or tag, on 64-bit CPython.
_SERVICE_BYTES: Final = 1_536
_KEY_BYTES: Final = 448
_ITEM_BYTES: Final = 64
_NO_INSTANCES: Final = Instances()
_CHANGED: Final = -1

# A process that answers DNS queries looks for changed services at most this often. After more than this many
# changes to the store, it compares each service instead.
_SERVICE_HISTORY_MS: Final = 1
SERVICE_HISTORY_CHANGES: Final = 4_096


@dataclass(slots=True)
class _Service:
    instances: Instances
    decoded: dict[int, Instance | None]
    """The instance for the hash of each key-value pair, or None if the pair doesn't describe one."""
    size: int
    read_at_s: float = 0.0
    generation: int = _CHANGED
    """The service is current while this equals the reader's generation."""


class RegistryReader:
    """A caching implementation of `service_names.Registry`."""

    def __init__(self, store: LmdbKvSource, monotonic_s: Callable[[], float] | None = None) -> None:
        self._store = store
        self._monotonic_s = monotonic_s or time.monotonic
        self._services: OrderedDict[bytes, _Service] = OrderedDict()
        self._size = 0
        self._key_count = 0
        self._position: HistoryPosition | None = None
        self._history_due_s = -float("inf")
        self._generation = 0
        """Advances whenever the history can't tell which services have changed."""

    def instances(self, service: bytes) -> Instances:
        now_s = self._monotonic_s()
        if now_s >= self._history_due_s:
            self._follow_history()
            self._history_due_s = now_s + _SERVICE_HISTORY_MS / 1_000
        cached = self._services.get(service)
        if cached is not None and (
            cached.generation == self._generation or now_s - cached.read_at_s < _SERVICE_CACHE_MS / 1_000
        ):
            return cached.instances
        pairs = self._store.first_under(PREFIX + service + b"/", limits.SERVICE_KEYS)
        self._forget(service)
        if not pairs:
            return _NO_INSTANCES
        current = _decode_service(pairs, cached)
        current.read_at_s = now_s
        current.generation = self._generation
        self._remember(service, current)
        return current.instances

    def any(self) -> bool:
        return self._store.any_under(PREFIX)

    def reply_bytes(self) -> int:
        """Return the room that a reply cache needs for the names of the services in use."""
        return min(self._key_count * limits.SERVICE_REPLY_BYTES, limits.SERVICE_REPLIES_BYTES)

    def _follow_history(self) -> None:
        self._position, keys = self._store.changed_keys(self._position, SERVICE_HISTORY_CHANGES)
        if keys is None:
            self._generation += 1
            return
        for key in keys:
            if key.startswith(PREFIX):
                cached = self._services.get(key[len(PREFIX) :].partition(b"/")[0])
                if cached is not None:
                    cached.generation = _CHANGED

    def _remember(self, name: bytes, service: _Service) -> None:
        while self._services and self._size + service.size > limits.SERVICE_CACHE_BYTES:
            self._forget(next(iter(self._services)))
        self._services[name] = service
        self._size += service.size
        self._key_count += len(service.decoded)

    def _forget(self, name: bytes) -> None:
        service = self._services.pop(name, None)
        if service is not None:
            self._size -= service.size
            self._key_count -= len(service.decoded)


def _decode_service(pairs: list[tuple[bytes, bytes]], previous: _Service | None) -> _Service:
    """Decode the key-value pairs of a service, reusing what is unchanged since `previous`."""
    hashes = tuple(map(hash, pairs))
    version = hash(hashes)
    if previous is not None and previous.instances.version == version:
        return previous
    known = {} if previous is None else previous.decoded
    # An instance is drained if its key also exists with the suffix `DRAINED`. It counts as unhealthy.
    drained = {key for key, _ in pairs if key.endswith(DRAINED)}
    decoded: dict[int, Instance | None] = {}
    instances = []
    size = _SERVICE_BYTES + _KEY_BYTES * len(pairs)
    for pair_hash, pair in zip(hashes, pairs, strict=True):
        instance = decoded[pair_hash] = known[pair_hash] if pair_hash in known else _decode_instance(pair)
        if instance is not None:
            instances.append(instance._replace(passing=False) if pair[0] + DRAINED in drained else instance)
            items = (*instance.ipv4, *instance.ipv6, *instance.tags)
            size += _ITEM_BYTES * len(items) + sum(map(len, items))
    return _Service(Instances(instances, version), decoded, size)


def _decode_instance(pair: tuple[bytes, bytes]) -> Instance | None:
    """Decode one key-value pair of the registry. Return None if it doesn't describe an instance."""
    return next((encode_instance(name, instance) for name, instance in read_instances([pair])), None)
