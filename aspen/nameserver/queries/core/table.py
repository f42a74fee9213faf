"""A table of counts with a fixed size, which keeps the frequent keys when it is full.

Counts are exact until the table is full. It then evicts a third of its contents at once, and notes which
scopes have lost counts. An evicted key starts again from zero, so eviction never makes a count too high.

A third of the room stays with the highest counts, so that no flood of new keys can push out a leader. That
alone would never let a new leader in, because it would be evicted again before it has caught up. Another
third therefore goes by the highest count that a key *may* have, as in the Space-Saving algorithm (Metwally,
Agrawal and El Abbadi, 2005): its count, plus the most that it can have lost before it last entered.
"""

from __future__ import annotations

from typing import Final, NamedTuple

Key = tuple[bytes, bytes]
"""An encoded scope, and what is counted in it."""

_OVERHEAD_BYTES: Final = 24
_LOSSY_SHARE: Final = 32
"""The names of the scopes that have lost counts may take one part in this many of the table's size."""


class Contents(NamedTuple):
    counts: dict[bytes, dict[bytes, int]]
    """The counts of each scope."""
    lossy_scopes: list[bytes] | None
    """The scopes that have lost counts, or None if there are too many to list."""


class Table:
    def __init__(self, capacity_bytes: int) -> None:
        self._capacity_bytes = capacity_bytes
        self._used_bytes = 0
        self._counts: dict[Key, int] = {}
        self._scopes: set[bytes] = set()
        self._lossy_scopes: set[bytes] | None = set()
        self.most_lost = 0
        """The highest count that a key outside the table may have."""
        self._lost_before: dict[Key, int] = {}
        """What `most_lost` was when a key entered, for the keys that have survived an eviction."""

    def add(self, key: Key, count: int, first_count: int) -> None:
        """Add `count` to a key's count. A new key starts with `first_count` instead."""
        previous = self._counts.get(key)
        if previous is not None:
            self._counts[key] = previous + count
            return
        self._insert(key, first_count)
        if self._used_bytes > self._capacity_bytes:
            self._evict()

    def contents(self) -> Contents:
        counts: dict[bytes, dict[bytes, int]] = {scope: {} for scope in self._scopes}
        for (scope, item), count in self._counts.items():
            counts[scope][item] = count
        return Contents(counts, None if self._lossy_scopes is None else list(self._lossy_scopes))

    def _insert(self, key: Key, count: int) -> None:
        scope, item = key
        self._counts[key] = count
        self._used_bytes += len(item) + _OVERHEAD_BYTES
        if scope not in self._scopes:
            self._scopes.add(scope)
            self._used_bytes += len(scope) + _OVERHEAD_BYTES

    def _evict(self) -> None:
        rest = self._counts
        ceilings = {key: count + self._lost_before.get(key, self.most_lost) for key, count in rest.items()}
        self._counts = {}
        self._scopes = set()
        self._used_bytes = 0
        for thirds, rank in ((1, rest), (2, ceilings)):
            for key in sorted(rest, key=rank.__getitem__, reverse=True):
                if 3 * self._used_bytes >= thirds * self._capacity_bytes:
                    break
                self._insert(key, rest.pop(key))
        self._lost_before = {key: ceilings[key] - count for key, count in self._counts.items()}
        self.most_lost = max([self.most_lost, *(ceilings[key] for key in rest)])
        if self._lossy_scopes is not None:
            self._lossy_scopes.update(scope for scope, _ in rest)
            if sum(map(len, self._lossy_scopes)) > self._capacity_bytes // _LOSSY_SHARE:
                self._lossy_scopes = None
