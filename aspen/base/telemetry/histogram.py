"""A lightweight Prometheus-style histogram, with a count for each bucket and the sum of all values.

Recording a value costs a binary search and two additions. The counts are made cumulative only on export. Only
one thread may record values. Other threads may read at any time, but the counts may then briefly include a
value that the sum does not.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

_BOUNDS_MS: Final[Sequence[float]] = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500)
SECONDS: Final[Sequence[float]] = tuple(bound / 1_000 for bound in _BOUNDS_MS)
"""The default bucket bounds, which suit operations that wait for a disk or another node."""


class Histogram:
    """Counts each value in the first bucket whose upper bound is at least that value.

    One extra bucket at the end counts the values that exceed all bounds.
    """

    def __init__(self, bounds: Sequence[float] = SECONDS) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        """The count for each bucket. The counts are not cumulative."""
        self.sum = 0.0

    def observe(self, value: float, times: int = 1) -> None:
        self.buckets[bisect_left(self.bounds, value)] += times
        self.sum += value * times
