"""Counts DNS replies by response code and latency, for the metrics.

A latency is counted in the first histogram bucket whose upper bound it doesn't exceed. All transports use the
same buckets. UDP workers publish their counts as a flat list of integers ("words") on the status page, which
is memory that they share with the node process.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from aspen.dns.wire.message import (
    ANCOUNT_OFFSET,
    ARCOUNT_OFFSET,
    NSCOUNT_OFFSET,
    OPT_RCODE_OFFSET,
    QDCOUNT_OFFSET,
    QUESTION_FIXED_BYTES,
    RCODE_BITS,
    RCODE_MASK,
    RCODE_OFFSET,
    Rcode,
)
from aspen.dns.wire.name import HEADER_BYTES

EXTENDED_RCODES: Final = 24
"""The size of an array that is indexed by response code.

The highest code that we send is BADCOOKIE (23), an extended code (RFC 6891 §6.1.3).
"""
_OPT_PREFIX: Final = b"\0\0\x29"  # The root name and the type OPT.
_OPT_PREFIX_BYTES: Final = 3
_TWO_ZERO_COUNTS: Final = bytes(4)
_AMBIGUOUS_RCODES: Final = (0, 7)
"""In the header, BADVERS and BADCOOKIE look like NOERROR and YXRRSET."""
_BOUNDS_MS: Final[Sequence[float]] = (0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1_000)
LATENCY_BOUNDS_NS: Final = tuple(round(bound * 1_000_000) for bound in _BOUNDS_MS)
"""The inclusive upper bounds of the buckets. An additional bucket counts all higher latencies."""
LATENCY_BUCKETS: Final = len(LATENCY_BOUNDS_NS) + 1
_COUNTED_RCODES: Final = (*range(16), Rcode.BADVERS, Rcode.BADCOOKIE)
"""The 16 codes that fit in the header, and the extended codes that we send."""
assert set(Rcode) <= set(_COUNTED_RCODES)
# On the status page, each response code has one row: its bucket counts, then the sum of its latencies.
ROW_WORDS: Final = LATENCY_BUCKETS + 1
RESPONSE_WORDS: Final = len(_COUNTED_RCODES) * ROW_WORDS


class ResponseTally:
    """Latency histograms, by response code, for the replies of one transport since the node started."""

    def __init__(self, words: Sequence[int] | None = None) -> None:
        """Start from zero, or from the result of `to_words` in another process."""
        self.buckets = [[0] * LATENCY_BUCKETS for _ in range(EXTENDED_RCODES)]
        """The bucket counts for each response code. They are not cumulative."""
        self.sums_ns = [0] * EXTENDED_RCODES
        if words is not None:
            for row, rcode in enumerate(_COUNTED_RCODES):
                *self.buckets[rcode], self.sums_ns[rcode] = words[row * ROW_WORDS : (row + 1) * ROW_WORDS]

    @property
    def counts_by_rcode(self) -> list[int]:
        """The number of answers by response code."""
        return [sum(buckets) for buckets in self.buckets]

    def record(self, reply: bytes, elapsed_ns: int) -> int:
        """Count a reply, and return its response code."""
        rcode = response_code(reply)
        self.buckets[rcode][bisect_left(LATENCY_BOUNDS_NS, elapsed_ns)] += 1
        self.sums_ns[rcode] += elapsed_ns
        return rcode

    def record_batch(self, counts: list[int], elapsed_ns: int) -> None:
        """Count a batch of replies. `counts` has the number of replies by response code, and is reset to 0.

        Each reply is attributed an equal share of `elapsed_ns`.
        """
        total = 0
        for count in counts:  # In compiled code, this is faster than `sum`.
            total += count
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

    def to_words(self) -> list[int]:
        """Flatten the histograms into `RESPONSE_WORDS` integers for the status page."""
        return [word for rcode in _COUNTED_RCODES for word in (*self.buckets[rcode], self.sums_ns[rcode])]


def response_code(reply: bytes) -> int:
    """Return the response code of a reply, including the extended bits in its OPT record.

    Extended codes that aren't counted separately are reduced to their header bits.

    When we send an extended code, the reply has no answer or authority records. The section counts therefore
    show that nearly all replies have no extended code, without a search for the OPT record.
    """
    code = reply[RCODE_OFFSET] & RCODE_MASK
    if code not in _AMBIGUOUS_RCODES:
        return code
    # Test the low bytes of ANCOUNT and NSCOUNT first, which avoids a slice for almost every reply.
    if reply[ANCOUNT_OFFSET + 1] or reply[NSCOUNT_OFFSET + 1]:
        return code
    if reply[ANCOUNT_OFFSET:ARCOUNT_OFFSET] != _TWO_ZERO_COUNTS:
        return code
    offset = HEADER_BYTES
    if reply[QDCOUNT_OFFSET + 1]:
        while (length := reply[offset]) != 0:
            offset += 1 + length
        offset += 1 + QUESTION_FIXED_BYTES
    if reply[offset : offset + _OPT_PREFIX_BYTES] != _OPT_PREFIX:
        return code
    extended = reply[offset + OPT_RCODE_OFFSET] << RCODE_BITS | code
    return extended if extended < EXTENDED_RCODES else code
