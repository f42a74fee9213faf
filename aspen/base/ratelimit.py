"""Bounds on what clients cause: how much is open (`Guard`), how much is remembered, and how often they ask.

Rates are limited by token buckets. A bucket holds up to `burst` tokens and gains `per_s` each second. Each
request takes one. Instead of the number of tokens, the time is stored at which the bucket will be full again
(the "theoretical arrival time" of the generic cell rate algorithm, ITU-T I.371). This is a single number, and
a full bucket needn't be stored at all. Time is an argument, in seconds of any monotonic clock.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from math import ceil
from typing import Any, Final, Generic, TypeVar

from aspen.limits import RATE_LIMIT_PEERS

_V6_HOST_BITS: Final = 64

T = TypeVar("T", bound=Hashable)
V = TypeVar("V")


class Guard(Generic[T]):
    """Holds what is open, such as connections, and limits their number in all and for each client.

    A client is named by `client_of`. The client None is limited only by the number in all.
    """

    def __init__(self, in_all: int, per_client: int, end_oldest: Callable[[T], object] | None = None) -> None:
        """With `end_oldest`, a full guard releases and ends its oldest instead of refusing the newest. That
        suits handshakes, because a correct one takes only a moment."""
        self._in_all = in_all
        self._per_client = per_client
        self._end_oldest = end_oldest
        self._open: dict[T, str | None] = {}
        self._counts: Counter[str | None] = Counter()
        self.refused = 0
        """How many were refused or ended because of a limit."""

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, held: T) -> bool:
        return held in self._open

    def __iter__(self) -> Iterator[T]:
        """The oldest first. They may be released meanwhile."""
        return iter(list(self._open))

    def count(self, client: str | None) -> int:
        return self._counts[client]

    def admit(self, new: T, client: str | None) -> bool:
        """Hold `new` until `release`. False if it exceeds a limit."""
        if not self.make_room(client):
            return False
        self._open[new] = client
        self._counts[client] += 1
        return True

    def make_room(self, client: str | None) -> bool:
        """Whether `admit` will take one more of this client, for callers that must know beforehand."""
        over_share = client is not None and self._counts[client] >= self._per_client
        if not over_share and len(self._open) < self._in_all:
            return True
        self.refused += 1
        if over_share or self._end_oldest is None:
            return False
        oldest = next(iter(self._open))
        self.release(oldest)
        self._end_oldest(oldest)
        return True

    def release(self, held: T) -> None:
        """Does nothing if it was refused, or is released already."""
        if held in self._open:
            client = self._open.pop(held)
            self._counts[client] -= 1
            if not self._counts[client]:
                del self._counts[client]


def keep_latest(table: dict[T, V], key: T, value: V, most: int) -> None:
    """Store an entry as the table's latest, and drop the oldest beyond `most`."""
    table.pop(key, None)
    table[key] = value
    while len(table) > most:
        del table[next(iter(table))]


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate of 0 means no limit."""

    per_s: float
    burst: int

    @property
    def unlimited(self) -> bool:
        return self.per_s <= 0


class RateLimiter:
    """One bucket for each peer.

    When the table is full, the peer that was idle for the longest time is removed, which means that its
    bucket is full again. So many new peers can't empty another peer's bucket; at worst they refill it.
    """

    def __init__(self, rate: Rate, peers: int | None = None) -> None:
        self.rate = rate
        self._peers = peers or RATE_LIMIT_PEERS
        self._full_at: OrderedDict[Hashable, float] = OrderedDict()

    def take(self, peer: Hashable, now_s: float, count: int = 1) -> float:
        """Take tokens from a peer's bucket. Returns 0, or if there are too few, the seconds until there are
        enough."""
        rate = self.rate
        if rate.unlimited:
            return 0.0
        step_s = 1 / rate.per_s
        full_at = max(self._full_at.get(peer, now_s), now_s) + count * step_s
        wait_s = full_at - now_s - step_s * max(1, rate.burst)
        if wait_s > 1e-9:  # whole numbers of tokens don't always add up in binary
            return wait_s
        keep_latest(self._full_at, peer, full_at, self._peers)
        return 0.0


def retry_after(wait_s: float) -> str:
    """The value of a `Retry-After` header (RFC 9110 §10.2.3): whole seconds, at least one."""
    return str(max(1, ceil(wait_s)))


def peer_of(address: str) -> str:
    """The peer that an IP address belongs to: the address itself, or the /64 of an IPv6 address, because one
    host may use all of it.

    An IPv4-mapped IPv6 address (RFC 4291 §2.5.5.2) counts as the IPv4 address. Raises `ValueError`.
    """
    ip = ip_address(address.partition("%")[0])
    if not isinstance(ip, IPv6Address):
        return str(ip)
    if ip.ipv4_mapped is not None:
        return str(ip.ipv4_mapped)
    return f"{IPv6Address(int(ip) >> _V6_HOST_BITS << _V6_HOST_BITS)}/64"


def client_of(socket_address: Any) -> str:
    """`peer_of` for the address of a socket. Those without an IP address are one client."""
    try:
        return peer_of(str(socket_address[0]))
    except (ValueError, TypeError, IndexError):
        return "unknown"
