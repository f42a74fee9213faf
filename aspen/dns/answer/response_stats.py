"""Statistics of DNS answers for the metrics: their number by response code, and their times.

A time counts in the first bucket whose bound it doesn't exceed. All transports have the same buckets, also
the UDP workers, which write theirs to the status page.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from aspen.dns.wire.message import ID_BYTES, Rcode
from aspen.dns.wire.name import HEADER_BYTES

EXTENDED_RCODES: Final = 24
"""With EDNS's eight bits more (RFC 6891 §6.1.3), the codes up to BADCOOKIE."""
_OPT: Final = b"\0\0\x29"
_NOTHING_FOUND: Final = bytes(4)
_EXTENDED_PARTS: Final = (0, 7)
"""What the header says under BADVERS and under BADCOOKIE: NOERROR and YXRRSET."""
_BOUNDS_MS: Final[Sequence[float]] = (0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1_000)
LATENCY_BOUNDS_NS: Final = tuple(round(bound * 1_000_000) for bound in _BOUNDS_MS)
"""Upper bounds, inclusive; one more bucket is for what took longer."""
LATENCY_BUCKETS: Final = len(LATENCY_BOUNDS_NS) + 1
_COUNTED_RCODES: Final = (*range(16), Rcode.BADVERS, Rcode.BADCOOKIE)
"""Those that the header's four bits tell apart, and all others that we send."""
assert set(Rcode) <= set(_COUNTED_RCODES)
ROW_WORDS: Final = LATENCY_BUCKETS + 1
RESPONSE_WORDS: Final = len(_COUNTED_RCODES) * ROW_WORDS


class ResponseTally:
    """The answers of one transport since the node started."""

    def __init__(self, words: Sequence[int] | None = None) -> None:
        """With what another process has counted (`words`), or nothing."""
        self.buckets = [[0] * LATENCY_BUCKETS for _ in range(EXTENDED_RCODES)]
        """By response code; each by itself, not cumulative."""
        self.sums_ns = [0] * EXTENDED_RCODES
        if words is not None:
            for row, rcode in enumerate(_COUNTED_RCODES):
                *self.buckets[rcode], self.sums_ns[rcode] = words[row * ROW_WORDS : (row + 1) * ROW_WORDS]

    @property
    def rcodes(self) -> list[int]:
        """The number of answers by response code."""
        return [sum(buckets) for buckets in self.buckets]

    def note(self, reply: bytes, elapsed_ns: int) -> int:
        """Count a whole message that answers a query; its response code."""
        rcode = response_code(reply[ID_BYTES:])
        self.buckets[rcode][bisect_left(LATENCY_BOUNDS_NS, elapsed_ns)] += 1
        self.sums_ns[rcode] += elapsed_ns
        return rcode

    def note_all(self, counts: list[int], elapsed_ns: int) -> None:
        """Count answers by response code, with an equal share of the time each. Sets `counts` to zero."""
        total = sum(counts)
        if not total:
            return
        share_ns = elapsed_ns // total
        bucket = bisect_left(LATENCY_BOUNDS_NS, share_ns)
        for rcode in range(EXTENDED_RCODES):
            count = counts[rcode]
            if count:
                self.buckets[rcode][bucket] += count
                self.sums_ns[rcode] += count * share_ns
                counts[rcode] = 0

    def add(self, other: ResponseTally) -> None:
        for rcode, buckets in enumerate(other.buckets):
            self.buckets[rcode] = [a + b for a, b in zip(self.buckets[rcode], buckets, strict=True)]
            self.sums_ns[rcode] += other.sums_ns[rcode]

    def words(self) -> list[int]:
        """All of it as `RESPONSE_WORDS` numbers, for the status page."""
        return [word for rcode in _COUNTED_RCODES for word in (*self.buckets[rcode], self.sums_ns[rcode])]


def response_code(reply: bytes) -> int:
    """The whole response code of a reply, which is given without its id; of one that isn't counted by itself,
    the header's part.

    We send extended codes with nothing but OPT and a question, if one was asked: so nearly all other replies
    cost a glance.
    """
    code = reply[1] & 0x0F
    if code not in _EXTENDED_PARTS or reply[5] or reply[7] or reply[4:8] != _NOTHING_FOUND:
        return code
    at = HEADER_BYTES - ID_BYTES
    if reply[3]:
        while (length := reply[at]) != 0:
            at += 1 + length
        at += 5  # the root label, type and class
    if reply[at : at + 3] != _OPT:
        return code
    extended = reply[at + 5] << 4 | code
    return extended if extended < EXTENDED_RCODES else code
