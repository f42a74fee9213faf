"""Response rate limiting (RRL), which mitigates reflection attacks.

An attacker can spoof the source address of a UDP query so that the reply goes to a victim. To limit the
damage, replies are counted per client network (IPv4 /24, IPv6 /56) and response class: the data for one
question, NODATA, NXDOMAIN, or an error. Replies above the rate are dropped, except that every `slip`-th one
is sent empty with TC set. This lets a legitimate client in the same network retry over TCP, where addresses
can't be spoofed. Clients with a valid DNS cookie (RFC 7873) are never limited.

To keep normal traffic cheap, the limiter works in two stages. It samples one in `stride` replies to estimate
the rate of each network. A network whose estimate exceeds the limit is *watched*, and only replies to watched
networks go through token buckets. The buckets are a fixed-size array, so an attacker can't exhaust memory by
using many addresses. The array is indexed by a keyed hash, so an attacker can't target a particular bucket.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from aspen.base.networks import Networks
from aspen.dns.answer.settings import RrlSettings
from aspen.dns.wire.message import (
    ANCOUNT_OFFSET,
    FLAG_TC,
    FLAGS_OFFSET,
    NSCOUNT_OFFSET,
    QDCOUNT_OFFSET,
    QUESTION_FIXED_BYTES,
    RCODE_MASK,
    RCODE_OFFSET,
)
from aspen.dns.wire.name import HEADER_BYTES

# The number of token buckets in each worker. A reply's bucket is chosen by hashing the client's network and
# the class of the response.
_DNS_RRL_BUCKETS: Final = 16_384
# The maximum number of client networks that each worker tracks.
DNS_RRL_PREFIXES: Final = 4_096
# A client may receive this many seconds' worth of replies in one burst.
_DNS_RRL_WINDOW_S: Final = 1

RRL_STRIDE: Final = 16
_MIN_SAMPLES: Final = 8  # For a low limit, the stride shrinks so that reaching it takes this many samples.
_V4_PREFIX_BYTES: Final = 3
_V6_PREFIX_BYTES: Final = 7
_ZERO_COUNT: Final = b"\x00\x00"


class RateDecision(Enum):
    SEND = 0
    SLIP = 1
    """Send an empty answer with TC."""
    DROP = 2


class ResponseRateLimiter:
    """The rate limiter of one process.

    Call `sample` for the replies that `select_samples` selects, `decide` for replies to watched networks, and
    `tick` once per second. Clients are packed IP addresses, and IPv4 addresses must not be mapped into IPv6.
    """

    def __init__(self, settings: RrlSettings, processes: int = 1) -> None:
        """Divide the configured rate among `processes`. Raises `ConfigError` for an invalid network."""
        self.rate = -(-settings.rate // processes)  # Rounded up.
        self._slip = settings.slip
        self._exempt = Networks(settings.exempt)
        self.stride = max(1, min(RRL_STRIDE, self.rate // _MIN_SAMPLES))
        self._next_sample = 0
        # The number of samples per second at which a network is watched. A threshold of 0 disables the
        # limiter, because `sample` compares it with a count that is always at least 1.
        self._watch_threshold = max(1, self.rate // self.stride) if self.rate else 0
        self._samples: dict[bytes, int] = {}
        self.watched: set[bytes] = set()
        """The prefixes of networks above the rate. If this is empty, as usual, callers can skip `decide`."""
        self._tokens = [0.0] * _DNS_RRL_BUCKETS
        self._refilled_at_s = [0.0] * _DNS_RRL_BUCKETS
        self._limited_count = 0

    def select_samples(self, count: int) -> range:
        """Return the indexes of the replies to sample in a batch of `count` replies."""
        first = self._next_sample
        self._next_sample = (first - count) % self.stride
        return range(first, count, self.stride)

    def sample(self, client: bytes) -> None:
        """Count a sampled reply, and start watching the client's network if it reaches the threshold."""
        samples = self._samples
        prefix = _network_prefix(client)
        count = samples.get(prefix, 0) + 1
        # When the table is full, keep counting the networks in it, but don't add new ones.
        if count > 1 or len(samples) < DNS_RRL_PREFIXES:
            samples[prefix] = count
        if (
            count == self._watch_threshold
            and client not in self._exempt
            and len(self.watched) < DNS_RRL_PREFIXES
        ):
            self.watched.add(prefix)

    def decide(self, client: bytes, reply: bytes, now_s: float) -> RateDecision:
        """Decide whether to send a reply to a client. `now_s` is the monotonic time.

        Call this for every reply to a watched network, because each reply consumes a token.
        """
        prefix = _network_prefix(client)
        if prefix not in self.watched:
            return RateDecision.SEND
        bucket = hash((prefix, *_response_class(reply))) % _DNS_RRL_BUCKETS
        rate = self.rate
        refill = (now_s - self._refilled_at_s[bucket]) * rate
        tokens = min(self._tokens[bucket] + refill, rate * _DNS_RRL_WINDOW_S)
        self._refilled_at_s[bucket] = now_s
        if tokens >= 1:
            self._tokens[bucket] = tokens - 1
            return RateDecision.SEND
        self._tokens[bucket] = tokens
        self._limited_count += 1
        if self._slip and self._limited_count % self._slip == 0:
            return RateDecision.SLIP
        return RateDecision.DROP

    def tick(self) -> None:
        """Start a new one-second window, and stop watching networks that fell below half the rate."""
        threshold = self._watch_threshold / 2
        still_busy = [prefix for prefix in self.watched if self._samples.get(prefix, 0) >= threshold]
        self.watched.intersection_update(still_busy)
        self._samples = {}


def _response_class(reply: bytes) -> tuple[int, bytes]:
    """Return the response class of a reply. A network's replies of one class share a bucket."""
    rcode = reply[RCODE_OFFSET] & RCODE_MASK
    if rcode or reply[ANCOUNT_OFFSET:NSCOUNT_OFFSET] == _ZERO_COUNT:
        return rcode, b""
    return 0, reply[HEADER_BYTES : _question_end(reply)].lower()


def _network_prefix(client: bytes) -> bytes:
    """Return the prefix that identifies a client's network."""
    return client[:_V4_PREFIX_BYTES] if len(client) == 4 else client[:_V6_PREFIX_BYTES]


def truncate_reply(reply: bytes) -> bytes:
    """Reduce a reply to its header and question, and set TC."""
    flags = bytes((reply[FLAGS_OFFSET] | FLAG_TC, reply[RCODE_OFFSET]))
    counts = reply[QDCOUNT_OFFSET:ANCOUNT_OFFSET] + _ZERO_COUNT * 3  # Keep only QDCOUNT.
    return reply[:FLAGS_OFFSET] + flags + counts + reply[HEADER_BYTES : _question_end(reply)]


def _question_end(reply: bytes) -> int:
    offset = HEADER_BYTES
    if reply[QDCOUNT_OFFSET:ANCOUNT_OFFSET] == _ZERO_COUNT:
        return offset
    while length := reply[offset]:
        offset += 1 + length
    return offset + 1 + QUESTION_FIXED_BYTES
