"""Histograms as Prometheus defines them: a count for each range of values, and the sum of all values.

Adding a value costs a binary search and two additions. The counts are made cumulative when they are shown.
One thread may add values. Others may read, and counts and sum may then differ by one value.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

_BOUNDS_MS: Final[Sequence[float]] = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500)
SECONDS: Final[Sequence[float]] = tuple(bound / 1_000 for bound in _BOUNDS_MS)
"""Upper bounds for operations that wait for a disk or another node."""


class Histogram:
    """A value counts in the first bucket whose bound it doesn't exceed. The last bucket has no bound."""

    def __init__(self, bounds: Sequence[float] = SECONDS) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        """Not cumulative."""
        self.sum = 0.0

    def note(self, value: float, times: int = 1) -> None:
        self.buckets[bisect_left(self.bounds, value)] += times
        self.sum += value * times
