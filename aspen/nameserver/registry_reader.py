"""Reads registered services from the replica for DNS, with a short-lived cache.

Each service is read at most once per `SERVICE_CACHE_MS`. Health checks and registrations usually change only
a few of a service's instances, so an instance is decoded again only if its key or value has changed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from aspen.dns.answer.service_names import Instance, Instances, encode_instance
from aspen.limits import SERVICE_CACHE_INSTANCES, SERVICE_CACHE_MS, SERVICE_CACHE_NAMES, SERVICE_KEYS
from aspen.operations.registry import DRAINED, PREFIX, read_instances
from aspen.state.kv.reader import LmdbKvSource


class _CacheEntry(NamedTuple):
    read_at_s: float
    by_pair: dict[tuple[bytes, bytes], Instance | None]
    """The decoded instance for each key-value pair, or None if the pair doesn't describe an instance."""
    instances: Instances


class RegistryReader:
    """A caching implementation of `service_names.Registry`."""

    def __init__(self, store: LmdbKvSource, monotonic_s: Callable[[], float] | None = None) -> None:
        self._store = store
        self._monotonic_s = monotonic_s or time.monotonic
        self._cache: dict[bytes, _CacheEntry] = {}
        self._pair_count = 0
        """The total number of key-value pairs in the cache."""

    def instances(self, service: bytes) -> Instances:
        now_s = self._monotonic_s()
        cached = self._cache.get(service)
        if cached is not None and now_s - cached.read_at_s < SERVICE_CACHE_MS / 1_000:
            return cached.instances
        pairs = self._store.first_under(PREFIX + service + b"/", SERVICE_KEYS)
        previous = {} if cached is None else cached.by_pair
        by_pair = {pair: previous[pair] if pair in previous else _decode_instance(pair) for pair in pairs}
        if cached is not None and by_pair.keys() == previous.keys():
            instances = cached.instances
        else:
            # An instance is drained if its key also exists with the suffix `DRAINED`. It counts as unhealthy.
            drained = {key for key, _ in pairs if key.endswith(DRAINED)}
            instances = Instances(
                [
                    instance._replace(passing=False) if key + DRAINED in drained else instance
                    for (key, _), instance in by_pair.items()
                    if instance is not None
                ]
            )
        self._pair_count += len(by_pair) - len(previous)
        if len(self._cache) >= SERVICE_CACHE_NAMES or self._pair_count > SERVICE_CACHE_INSTANCES:
            self._cache.clear()
            self._pair_count = len(by_pair)
        self._cache[service] = _CacheEntry(now_s, by_pair, instances)
        return instances

    def any(self) -> bool:
        return self._store.any_under(PREFIX)


def _decode_instance(pair: tuple[bytes, bytes]) -> Instance | None:
    """Decode one key-value pair of the registry. Return None if it doesn't describe an instance."""
    return next((encode_instance(name, instance) for name, instance in read_instances([pair])), None)
