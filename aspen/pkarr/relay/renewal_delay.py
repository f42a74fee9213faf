"""Decides how long a renewal waits for others. It isn't compiled, so that tests can change the interval."""

from __future__ import annotations

from typing import Final

# Re-signed packets whose records are unchanged are collected and written at this interval.
PKARR_RENEWAL_BATCH_MS: Final = 500


class RenewalDelay:
    """Delays re-signed packets with unchanged records, so that several of them can share one write.

    iroh endpoints re-sign their packet every five minutes, even if nothing has changed. Such a packet doesn't
    change the records that are served, so its write can wait. The write can't be skipped, for three reasons:

    - An older packet with different records could arrive late and replace the stored packet.
    - The client's next `If-Match` would refer to a timestamp that isn't stored.
    - Other nodes would keep the previous packet.
    """

    def __init__(self) -> None:
        self._last_ms = 0

    def next_ms(self, now_ms: int) -> int:
        """Return the delay for a packet that has just arrived.

        If the previous packet arrived less than `PKARR_RENEWAL_BATCH_MS` ago, this packet waits until the
        wall clock reaches a multiple of that interval, which is the same moment on all nodes. Otherwise,
        there is no delay.
        """
        is_isolated = now_ms - self._last_ms >= PKARR_RENEWAL_BATCH_MS
        self._last_ms = now_ms
        return 0 if is_isolated else -now_ms % PKARR_RENEWAL_BATCH_MS
