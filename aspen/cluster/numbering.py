"""Chooses the number from which a restored or recovered cluster counts its revisions and log indexes.

Revisions are fencing tokens and log indexes are lease IDs, so the number must exceed all that any earlier
cluster has issued. The data can't tell what that is: a backup knows nothing of the clusters that were
restored from it before. The number is therefore the Unix time in microseconds. No cluster commits a million
writes per second, so its numbers never catch up with the clock, and each restore starts above all before it.

The clock is of no use if it shows an impossible date, or if the data's numbers are already ahead of it. The
number is then a random distance above the highest known one. Two such restores are very unlikely to share a
number, but only the operator can ensure that the second one counts higher, by naming a number to exceed.
"""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple

from aspen.base import limits

# The operator is warned if the clock is further than this behind the time of the data.
_ROLLBACK_CLOCK_SKEW_MS: Final = 10_000
# Without a usable clock, the numbers advance by a random gap in this range. Even the smallest exceeds the
# number of writes that can have been lost.
ROLLBACK_GAP: Final = 10_000_000_000
_ROLLBACK_GAP_MAX: Final = 1_000 * ROLLBACK_GAP

# A restored or recovered cluster numbers its revisions and log indexes from the time, unless the clock is
# before 2025.
_ROLLBACK_EARLIEST_MS: Final = 1_735_689_600_000


class Numbering(NamedTuple):
    start: int
    is_clock_suspect: bool
    """True if an earlier restore or recovery may have started higher, because some clock was wrong."""


def choose_numbering(highest_known: int, data_time_ms: int, now_ms: int, rng: Random) -> Numbering:
    """`data_time_ms` is the time of the backup, or of the last write that a recovered node has."""
    now_us = now_ms * 1_000
    if now_ms >= _ROLLBACK_EARLIEST_MS and highest_known < now_us <= limits.ROLLBACK_START_MAX:
        return Numbering(now_us, is_clock_suspect=now_ms + _ROLLBACK_CLOCK_SKEW_MS < data_time_ms)
    gap = rng.randrange(ROLLBACK_GAP, _ROLLBACK_GAP_MAX)
    return Numbering(highest_known + gap, is_clock_suspect=True)
