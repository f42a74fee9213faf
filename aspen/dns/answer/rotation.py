"""Varies which record of an RRset comes first in an answer (round-robin DNS, RFC 1794).

A plain counter would choose badly, because clients send their queries in patterns. If they alternate between
A and AAAA, for example, a name with two addresses would always have the same one first. The position
therefore advances by the golden ratio, as a fraction of the RRset. This low-discrepancy sequence has no short
period, and any few successive positions are spread evenly. The truncated answers for a large service thus
cover all of its instances after a few queries.
"""

from __future__ import annotations

from typing import Final

_FRACTION_BITS: Final = 32
_FRACTION_MASK: Final = (1 << _FRACTION_BITS) - 1
_GOLDEN_FRACTION: Final = 0x9E37_79B9  # 0.618… as a fixed-point number.


class Rotation:
    """The position of the rotation, which all names in one process share."""

    def __init__(self) -> None:
        self._fraction = 0

    def next_index(self, count: int) -> int:
        """Return the index of the record that comes first in the next answer with `count` records."""
        self._fraction = (self._fraction + _GOLDEN_FRACTION) & _FRACTION_MASK
        return (self._fraction * count) >> _FRACTION_BITS
