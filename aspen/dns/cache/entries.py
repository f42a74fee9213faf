"""Keeps encoded replies within a bound on their memory.

A full cache admits an entry only if its key was also missed a short while ago. The names of a flood don't
repeat, so they evict nothing. And if far more names are in use than fit, little time goes into replacing one
with another. To make room, the cache evicts the least recently used of a few entries.
"""

from __future__ import annotations

from array import array
from typing import Final

from aspen.base import limits
from aspen.base.native import i64
from aspen.base.networks import Networks
from aspen.dns.cache.dependencies import Dependency

_ENTRY_OVERHEAD_BYTES: Final = 368
"""The memory of an entry's objects and of its slots in the tables, measured on 64-bit CPython."""
READ_OVERHEAD_BYTES: Final = 320
"""The same for each packet, service or key that an entry depends on."""
ZONE_OVERHEAD_BYTES: Final = 128
"""The same for each zone after the first."""
_BOUND_BYTES: Final = 40
"""The same for each rotating record."""
_SAMPLES: Final = 5
_STRIDE: Final = 1_000_003
"""A prime above the number of entries. Steps of this size visit all of them, but not in order of age."""
_RECENT_MISSES: Final = 16_384
_FINGERPRINT_SHIFT: Final = 40


class Entry:
    """A reply without its ID and question. `Validity` describes the conditions."""

    def __init__(
        self, header: bytes, sections: bytes, dependency: Dependency, clients: Networks | None, until_s: int
    ) -> None:
        self.header = header
        """The flags and the section counts."""
        self.sections = sections
        self.dependency = dependency
        self.clients = clients
        self.until_s = until_s
        self.turns = 0
        """If this isn't 0, the reply rotates, and has this many orders."""
        self._turn = 0
        """Which of those orders `sections` has."""
        self._bounds: tuple[int, ...] = ()
        """The offset in `sections` of each rotating record, and of the end of the last."""
        self.size = _ENTRY_OVERHEAD_BYTES + len(sections)
        self.checked_at = 0
        """The logical time at which `dependency` last held. It stays 0 if that is volatile."""
        self.used_at_s = 0

    def copy(self) -> Entry:
        entry = Entry(self.header, self.sections, self.dependency, self.clients, self.until_s)
        entry.turns = self.turns
        entry._turn = self._turn
        entry._bounds = self._bounds
        entry.size = self.size
        return entry

    def rotate(self, turns: int, turn: int, bounds: tuple[int, ...]) -> None:
        """Make the reply rotate. `bounds` is empty if its records were left out for lack of room."""
        self.turns = turns
        self._turn = turn
        self._bounds = bounds
        self.size += _BOUND_BYTES * len(bounds)

    def sections_at(self, turn: int) -> bytes:
        """Return `sections` in another order. No compression pointer leads into the rotating records."""
        sections = self.sections
        bounds = self._bounds
        if not bounds:
            return sections
        start = bounds[0]
        first = bounds[(turn - self._turn) % self.turns]
        end = bounds[-1]
        return b"%b%b%b%b" % (sections[:start], sections[first:end], sections[start:first], sections[end:])


class Entries:
    def __init__(self) -> None:
        self.by_key: dict[bytes, Entry] = {}
        self.size = 0
        """The estimated memory of all entries, in bytes."""
        self.capacity = limits.DNS_CACHE_BYTES
        self._keys: list[bytes] = []
        """The keys of `by_key`, for sampling."""
        self._position = 0
        self._misses = array("i", [0]) * _RECENT_MISSES
        """A hash table with a fingerprint of the last key that was turned down in each slot. A list
        would scatter the numbers over the heap, which costs each query a miss in the processor's cache."""

    def clear(self) -> None:
        self.by_key.clear()
        self.size = 0
        self._keys.clear()

    def admits(self, key: bytes) -> bool:
        """Return True if an entry for this key is worth making. An outdated one is always replaced."""
        if self.size < self.capacity:
            return True
        hashed: i64 = hash(key)
        slot = hashed % _RECENT_MISSES
        fingerprint = hashed >> _FINGERPRINT_SHIFT
        is_repeated = self._misses[slot] == fingerprint
        self._misses[slot] = fingerprint
        return is_repeated or key in self.by_key

    def put(self, key: bytes, entry: Entry, now_s: int) -> None:
        entry.size += len(key)
        entry.used_at_s = now_s
        while self._keys and self.size > self.capacity:
            self._evict()
        replaced = self.by_key.get(key)
        if replaced is None:
            self._keys.append(key)
        else:
            self.size -= replaced.size
        self.by_key[key] = entry
        self.size += entry.size

    def _evict(self) -> None:
        keys = self._keys
        victim = 0
        oldest_s = 0
        for sample in range(_SAMPLES):
            self._position = (self._position + _STRIDE) % len(keys)
            used_at_s = self.by_key[keys[self._position]].used_at_s
            if sample == 0 or used_at_s < oldest_s:
                victim = self._position
                oldest_s = used_at_s
        self.size -= self.by_key.pop(keys[victim]).size
        keys[victim] = keys[-1]
        keys.pop()
