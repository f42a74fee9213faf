"""Reads registered services for DNS from the replica, at most a few times a second for each service.

An instance is read again only if its key has changed: health checks and new instances change a few of many.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from aspen.dns.answer.service_names import Instance, Instances, prepared
from aspen.limits import SERVICE_CACHE_INSTANCES, SERVICE_CACHE_MS, SERVICE_CACHE_NAMES, SERVICE_KEYS
from aspen.operations.registry import DRAINED, PREFIX, read_instances
from aspen.state.kv.reader import LmdbTexts


class _Read(NamedTuple):
    at_s: float
    by_pair: dict[tuple[bytes, bytes], Instance | None]
    """Key and value → the instance; None if they are of another form."""
    instances: Instances


class RegistryReader:
    def __init__(self, texts: LmdbTexts, monotonic_s: Callable[[], float] | None = None) -> None:
        self._texts = texts
        self._monotonic_s = monotonic_s or time.monotonic
        self._read: dict[bytes, _Read] = {}
        self._count = 0
        """The keys in `_read`."""

    def instances(self, service: bytes) -> Instances:
        now_s = self._monotonic_s()
        known = self._read.get(service)
        if known is not None and now_s - known.at_s < SERVICE_CACHE_MS / 1_000:
            return known.instances
        pairs = self._texts.first_under(PREFIX + service + b"/", SERVICE_KEYS)
        before = {} if known is None else known.by_pair
        by_pair = {pair: before[pair] if pair in before else _instance(pair) for pair in pairs}
        if known is not None and by_pair.keys() == before.keys():
            instances = known.instances
        else:
            drained = {key for key, _ in pairs if key.endswith(DRAINED)}
            instances = Instances(
                [
                    each._replace(passing=False) if key + DRAINED in drained else each
                    for (key, _), each in by_pair.items()
                    if each is not None
                ]
            )
        self._count += len(by_pair) - len(before)
        if len(self._read) >= SERVICE_CACHE_NAMES or self._count > SERVICE_CACHE_INSTANCES:
            self._read.clear()
            self._count = len(by_pair)
        self._read[service] = _Read(now_s, by_pair, instances)
        return instances

    def any(self) -> bool:
        return self._texts.any_under(PREFIX)


def _instance(pair: tuple[bytes, bytes]) -> Instance | None:
    return next((prepared(name, instance) for name, instance in read_instances([pair])), None)
