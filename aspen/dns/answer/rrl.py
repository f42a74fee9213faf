"""Response rate limiting, so that forged queries can't flood a victim with answers.

The source address of a datagram can be forged, and the answer then goes to the victim. So UDP answers are
counted for each network (IPv4 /24, IPv6 /56) and kind of answer (data of one name, NODATA, NXDOMAIN, error).
Answers above the rate are not sent. Every `slip`-th of them is sent empty, with TC, so that a real client in
that network retries over TCP, which can't be forged. Clients with a valid cookie (RFC 7873) are never
limited.

To keep this cheap, only one in `stride` answers is counted for its network at first. A network that exceeds
the rate by this estimate is *watched*, and only its answers pass through token buckets. The buckets are an
array of fixed size, addressed by a keyed hash. So a flood from many addresses can't fill it, nor choose with
whom it shares a bucket.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from aspen.dns.answer.settings import RrlSettings
from aspen.dns.wire.message import FLAG_TC
from aspen.dns.wire.name import HEADER_BYTES
from aspen.dns.wire.networks import Networks
from aspen.limits import DNS_RRL_BUCKETS, DNS_RRL_PREFIXES, DNS_RRL_WINDOW_S

RRL_STRIDE: Final = 16
_SAMPLES_PER_RATE: Final = 8  # at least so many samples before a network counts as over the rate
_V4_PREFIX_BYTES: Final = 3
_V6_PREFIX_BYTES: Final = 7
_QUESTION: Final = HEADER_BYTES - 2  # in a reply without its id


class RateDecision(Enum):
    SEND = 0
    SLIP = 1
    """Send an empty answer with TC."""
    DROP = 2


class ResponseRateLimiter:
    """The rate limits of one process. Call `sample` for the answers that `sampled` selects, `judge` for those
    to watched networks, and `tick` every second. Clients are packed addresses, with four octets for IPv4."""

    def __init__(self, settings: RrlSettings, processes: int = 1) -> None:
        """`processes` share the rate. Raises `ConfigError` for an invalid exempt network."""
        self.rate = -(-settings.rate // processes)
        self._slip = settings.slip
        self._exempt = Networks(settings.exempt)
        self.stride = max(1, min(RRL_STRIDE, self.rate // _SAMPLES_PER_RATE))
        self._skipped = 0
        self._limit = max(1, self.rate // self.stride) if self.rate else 0  # 0 is never reached
        self._samples: dict[bytes, int] = {}
        self.watched: set[bytes] = set()
        """Networks above the rate, by `prefix_of`. This is nearly always empty, so check it first."""
        self._tokens = [0.0] * DNS_RRL_BUCKETS
        self._last = [0.0] * DNS_RRL_BUCKETS
        self._limited = 0

    def sampled(self, count: int) -> range:
        """The numbers of the answers to `sample`, out of `count`."""
        first = self._skipped
        self._skipped = (first - count) % self.stride
        return range(first, count, self.stride)

    def sample(self, client: bytes) -> None:
        """Count a sampled answer to a client."""
        samples = self._samples
        prefix = prefix_of(client)
        count = samples.get(prefix, 0) + 1
        if count > 1 or len(samples) < DNS_RRL_PREFIXES:
            samples[prefix] = count
        if count == self._limit and client not in self._exempt and len(self.watched) < DNS_RRL_PREFIXES:
            self.watched.add(prefix)

    def judge(self, client: bytes, reply: bytes, now_s: float) -> RateDecision:
        """Whether a reply (without its id) may be sent to a client. `now_s` is monotonic.

        Call this for every answer to a watched network: each takes a token.
        """
        prefix = prefix_of(client)
        if prefix not in self.watched:
            return RateDecision.SEND
        bucket = hash((prefix, *kind_of(reply))) % DNS_RRL_BUCKETS
        rate = self.rate
        tokens = min(self._tokens[bucket] + (now_s - self._last[bucket]) * rate, rate * DNS_RRL_WINDOW_S)
        self._last[bucket] = now_s
        if tokens >= 1:
            self._tokens[bucket] = tokens - 1
            return RateDecision.SEND
        self._tokens[bucket] = tokens
        self._limited += 1
        if self._slip and self._limited % self._slip == 0:
            return RateDecision.SLIP
        return RateDecision.DROP

    def tick(self) -> None:
        """Begin the next second. Networks that are below the rate again are no longer watched."""
        samples, half = self._samples, self._limit / 2
        self.watched.intersection_update([p for p in self.watched if samples.get(p, 0) >= half])
        self._samples = {}


def kind_of(reply: bytes) -> tuple[int, bytes]:
    """The kind of a reply (without its id): replies of the same kind share a bucket."""
    rcode = reply[1] & 0x0F
    if rcode or reply[4:6] == b"\x00\x00":
        return rcode, b""
    return 0, reply[_QUESTION : _question_end(reply)].lower()


def prefix_of(client: bytes) -> bytes:
    """The network that a client belongs to."""
    return client[:_V4_PREFIX_BYTES] if len(client) == 4 else client[:_V6_PREFIX_BYTES]


def truncated(reply: bytes) -> bytes:
    """A reply (without its id) cut to header and question, with TC."""
    end = _question_end(reply)
    return bytes((reply[0] | FLAG_TC, reply[1])) + reply[2:4] + bytes(6) + reply[_QUESTION:end]


def _question_end(reply: bytes) -> int:
    offset = _QUESTION
    if reply[2:4] == b"\x00\x00":
        return offset
    while length := reply[offset]:
        offset += 1 + length
    return offset + 5
