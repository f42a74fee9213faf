"""Limits on the resources that clients can use.

`ConcurrencyLimiter` limits the number of open connections, and `RateLimiter` limits request rates.
`SharedRateLimiter` divides one rate among clients. `keep_latest` limits the size of a dictionary.

Rates are limited with token buckets. A bucket holds up to `burst` tokens and gains `per_s` tokens per second,
and each request takes one. Instead of a token count, the limiter stores the time at which the bucket will be
full again (the "theoretical arrival time" of the generic cell rate algorithm, ITU-T I.371). Each bucket
therefore needs only one number, and a full bucket does not need to be stored at all.

Callers pass in the current time, in seconds on any monotonic clock.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from math import ceil
from typing import Any, Final

from aspen.base.limits import RATE_LIMIT_PEERS

_V6_HOST_BITS: Final = 64


class ConcurrencyLimiter[T: Hashable]:
    """A set of open resources, such as connections, with a total limit and a per-client limit.

    Clients are identified by the string from `client_key`. Pass None to bypass the per-client limit.
    """

    def __init__(self, total: int, per_client: int, on_evict: Callable[[T], object] | None = None) -> None:
        """Create a limiter.

        If `on_evict` is given, a full limiter evicts its oldest item and passes it to that callback, instead
        of rejecting the new item. This suits handshakes: a legitimate handshake finishes quickly, so the
        oldest one has probably stalled.
        """
        self._total = total
        self._per_client = per_client
        self._on_evict = on_evict
        self._clients_by_item: dict[T, str | None] = {}
        """Maps each item to its client, oldest item first."""
        self._counts: Counter[str | None] = Counter()
        self.refused = 0
        """The number of items that were rejected or evicted because of a limit."""

    def __len__(self) -> int:
        return len(self._clients_by_item)

    def __contains__(self, item: T) -> bool:
        return item in self._clients_by_item

    def __iter__(self) -> Iterator[T]:
        """Iterate over a snapshot of the items, oldest first. Items may be released during iteration."""
        return iter(list(self._clients_by_item))

    def count(self, client: str | None) -> int:
        return self._counts[client]

    def admit(self, item: T, client: str | None) -> bool:
        """Track `item` until it is released. Return False if that would exceed a limit."""
        if not self.make_room(client):
            return False
        self._clients_by_item[item] = client
        self._counts[client] += 1
        return True

    def make_room(self, client: str | None) -> bool:
        """Evict an item if necessary, and return True if there is room for another from this client."""
        over_client_limit = client is not None and self._counts[client] >= self._per_client
        if not over_client_limit and len(self._clients_by_item) < self._total:
            return True
        self.refused += 1
        if over_client_limit or self._on_evict is None:
            return False
        oldest = next(iter(self._clients_by_item))
        self.release(oldest)
        self._on_evict(oldest)
        return True

    def release(self, item: T) -> None:
        """Stop tracking `item`. Do nothing if it was rejected or has already been released."""
        if item in self._clients_by_item:
            client = self._clients_by_item.pop(item)
            self._counts[client] -= 1
            if not self._counts[client]:
                del self._counts[client]


def keep_latest[T: Hashable, V](table: dict[T, V], key: T, value: V, max_size: int) -> None:
    """Store an entry as the table's newest, and evict the oldest entries beyond `max_size`."""
    table.pop(key, None)
    table[key] = value
    while len(table) > max_size:
        del table[next(iter(table))]


@dataclass(frozen=True)
class Rate:
    """A sustained rate and a burst size. A rate of 0 means unlimited."""

    per_s: float
    burst: int

    @property
    def unlimited(self) -> bool:
        return self.per_s <= 0


class RateLimiter:
    """Keeps one token bucket for each peer.

    When the table is full, the peer that has been idle the longest is evicted, which resets its bucket to
    full. A flood of new peers can therefore refill another peer's bucket, but can never drain it.
    """

    def __init__(self, rate: Rate, peers: int | None = None) -> None:
        self.rate = rate
        self._max_peers = peers or RATE_LIMIT_PEERS
        self._full_at: OrderedDict[Hashable, float] = OrderedDict()

    def take(self, peer: Hashable, now_s: float, count: int = 1, reserve: int = 0) -> float:
        """Try to take `count` tokens from a peer's bucket, and return how many seconds the peer must wait.

        A result of 0 means that the tokens were taken. If there are too few tokens, none are taken. The last
        `reserve` tokens of the bucket can't be taken.
        """
        rate = self.rate
        if rate.unlimited:
            return 0.0
        seconds_per_token = 1 / rate.per_s
        full_at = max(self._full_at.get(peer, now_s), now_s) + count * seconds_per_token
        full_refill_s = seconds_per_token * max(1, rate.burst - reserve)
        wait_s = full_at - now_s - full_refill_s
        if wait_s > 1e-9:  # Allow for floating-point rounding errors.
            return wait_s
        keep_latest(self._full_at, peer, full_at, self._max_peers)
        return 0.0


class SharedRateLimiter:
    """One rate limit for all clients together, which a single client can use up without starving the others.

    The last `reserve` tokens of the shared bucket go only to clients that stay within the rate `light`.
    """

    def __init__(self, total: Rate, light: Rate, reserve: int) -> None:
        self._total = RateLimiter(total, peers=1)
        self._clients = RateLimiter(light)
        self._reserve = reserve

    def admit(self, client: Hashable, now_s: float, *, only_light: bool = False) -> bool:
        """Take a token for a client. Return False if none is available.

        With `only_light`, a client that exceeds the rate `light` gets none.
        """
        is_light = self._clients.take(client, now_s) == 0
        if only_light and not is_light:
            return False
        return self._total.take(None, now_s, reserve=0 if is_light else self._reserve) == 0


def retry_after(wait_s: float) -> str:
    """Format a delay for a `Retry-After` header (RFC 9110 §10.2.3), rounding up to at least one second."""
    return str(max(1, ceil(wait_s)))


@lru_cache(maxsize=4_096)
def rate_limit_key(address: str) -> str:
    """Return the key under which an IP address is rate-limited.

    For IPv4 this is the address itself. For IPv6 it is the /64 prefix, because a single host can send from
    any address in its /64.

    An IPv4-mapped IPv6 address (RFC 4291 §2.5.5.2) counts as the IPv4 address. Raises `ValueError`.
    """
    ip = ip_address(address.partition("%")[0])  # Drop the scope ID, as in fe80::1%eth0.
    if not isinstance(ip, IPv6Address):
        return str(ip)
    if ip.ipv4_mapped is not None:
        return str(ip.ipv4_mapped)
    prefix = (int(ip) >> _V6_HOST_BITS) << _V6_HOST_BITS
    return f"{IPv6Address(prefix)}/64"


def client_key(socket_address: Any) -> str:
    """Return the rate-limiting key for a socket address. All non-IP addresses share one key."""
    try:
        return rate_limit_key(str(socket_address[0]))
    except ValueError, TypeError, IndexError:
        return "unknown"
