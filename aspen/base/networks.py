"""Address lists, which views, ACLs and all other lists of networks use.

An entry is an address or a network in CIDR notation (RFC 4632). A leading `!` negates it::

    10.0.0.0/8   !10.9.0.0/16   10.9.1.1

The longest matching prefix decides, so the order doesn't matter, and a tie denies. A list that has only
negated entries is refused where it enters (see `exclusions_error`). A stored one admits everybody else.

A list is stored as the sorted *edges* at which membership changes, on one number line that has the IPv4
addresses followed by the IPv6 addresses. An address is in the list if an odd number of edges are at or before
it, which takes one binary search.

Addresses are packed into 4 or 16 bytes. Dual-stack sockets report IPv4 clients as IPv4-mapped IPv6 addresses
(RFC 4291 §2.5.5.2), which are treated as the IPv4 address they contain.
"""

from __future__ import annotations

import ipaddress
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from aspen.errors import ConfigError

NEGATION: Final = "!"
ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")
NO_CLIENT: Final = "0.0.0.0/32"
"""An entry that matches no client, for settings in which an empty list has another meaning."""
UNKNOWN_ADDRESS: Final = b""
"""The address of a client that a proxy hides, or that has no IP address."""

_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
_IPV4_BYTES: Final = 4
_FIRST_IPV6: Final = 1 << 32
_END: Final = _FIRST_IPV6 + (1 << 128)


class ProxyPeer(NamedTuple):
    """The socket address of a proxy that stands for an unknown client.

    Rate limits and logs use it like any other, but its `packed_address` is `UNKNOWN_ADDRESS`. A proxy usually
    has an internal address, whose privileges its clients must not get.
    """

    host: str
    port: int


class Entry:
    """One entry of an address list. Raises `ConfigError` if it is invalid."""

    def __init__(self, text: str) -> None:
        self.is_negated = is_negated(text)
        try:
            network = ipaddress.ip_network(text.removeprefix(NEGATION), strict=False)
        except ValueError:
            raise ConfigError(
                f"{text!r} is not a valid IP address or network, such as 192.0.2.0/24"
            ) from None
        self.network: ipaddress.IPv4Network | ipaddress.IPv6Network = network
        address = network.network_address.packed
        # An IPv4-mapped network admits nobody, but its negation must not fail open.
        self.first = position(unmapped(address) if self.is_negated else address)
        self.end: int = self.first + network.num_addresses
        """The first position after the network."""


class Networks:
    """The set of addresses that a list admits. It supports `packed_address in networks`."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        """Raises `ConfigError` if an entry is invalid."""
        listed = list(texts)
        if has_only_negations(listed):
            listed += ALL_NETWORKS
        self._edges: list[int] = []
        for edge, entries in nested_entries([Entry(text) for text in listed]):
            self._continue_from(edge, is_member=bool(entries) and not entries[-1].is_negated)

    def __contains__(self, address: bytes) -> bool:
        """`UNKNOWN_ADDRESS` is only in a list that admits everybody."""
        return self._has(position(unmapped(address))) if address else self.admits_everybody

    def __bool__(self) -> bool:
        return bool(self._edges)

    @property
    def admits_everybody(self) -> bool:
        return self._edges == [0, _END]

    def ranges(self) -> list[tuple[int, int]]:
        """Return the half-open ranges of the number line that the list admits."""
        return [(self._edges[index], self._edges[index + 1]) for index in range(0, len(self._edges), 2)]

    def address_count(self) -> int:
        return sum(self._edges[1::2]) - sum(self._edges[::2])

    def union(self, other: Networks) -> Networks:
        if not self._edges:
            return other
        return self._combine(other, lambda in_self, in_other: in_self or in_other)

    def intersection(self, other: Networks) -> Networks:
        if self.admits_everybody:
            return other
        return self._combine(other, lambda in_self, in_other: in_self and in_other)

    def difference(self, other: Networks) -> Networks:
        return self._combine(other, lambda in_self, in_other: in_self and not in_other)

    def includes(self, other: Networks) -> bool:
        return self is other or not other.difference(self)

    def overlaps(self, other: Networks) -> bool:
        return bool(self.intersection(other))

    def _has(self, number: int) -> bool:
        return bisect_right(self._edges, number) % 2 == 1

    def _continue_from(self, edge: int, is_member: bool) -> None:
        """Decide on the addresses from `edge` on. It must be larger than all earlier edges."""
        if is_member != self._has(edge):
            self._edges.append(edge)

    def _combine(self, other: Networks, is_member: Callable[[bool, bool], bool]) -> Networks:
        result = Networks()
        for edge in sorted({*self._edges, *other._edges}):
            result._continue_from(edge, is_member(self._has(edge), other._has(edge)))
        return result


def from_ranges(ranges: Iterable[tuple[int, int]]) -> Networks:
    """Return the addresses in half-open ranges of the number line, which must be sorted and disjoint."""
    result = Networks()
    for first, end in ranges:
        if result._edges and result._edges[-1] == first:
            result._edges[-1] = end
        else:
            result._edges += [first, end]
    return result


def nested_entries(entries: Sequence[Entry]) -> list[tuple[int, list[Entry]]]:
    """Return the positions at which a network starts or ends, in order, with the entries that match there.

    Networks are either disjoint or nested. The matches are listed from the outermost to the one that decides.
    """
    pending = sorted(entries, key=lambda entry: (entry.first, -entry.end, entry.is_negated))[::-1]
    edges = {*[entry.first for entry in entries], *[entry.end for entry in entries]}
    enclosing: list[Entry] = []
    matches: list[tuple[int, list[Entry]]] = []
    for edge in sorted(edges):
        while enclosing and enclosing[-1].end <= edge:
            enclosing.pop()
        while pending and pending[-1].first == edge:
            enclosing.append(pending.pop())
        matches.append((edge, enclosing.copy()))
    return matches


def position(address: bytes) -> int:
    """Return the place of a packed address on the number line."""
    if len(address) == _IPV4_BYTES:  # In compiled code, shifting is faster than `int.from_bytes`.
        return address[0] << 24 | address[1] << 16 | address[2] << 8 | address[3]
    return _FIRST_IPV6 + int.from_bytes(address, "big")


def is_negated(text: str) -> bool:
    return text.startswith(NEGATION)


def has_only_negations(texts: Sequence[str]) -> bool:
    """Return True if a list means "everybody except"."""
    return bool(texts) and all(map(is_negated, texts))


def exclusions_error(texts: Sequence[str]) -> str:
    """Return the reason to refuse a list that has only negated entries, or an empty string.

    Setting a list replaces it, so an attempt to add an exception would otherwise admit everybody else.
    """
    if not has_only_negations(texts):
        return ""
    return "has only negated networks: also list those that it includes, or 0.0.0.0/0 and ::/0 for everybody"


def unmapped(address: bytes) -> bytes:
    """Convert an IPv4-mapped IPv6 address to IPv4. Other addresses are returned unchanged."""
    return address[12:] if len(address) == 16 and address.startswith(_IPV4_MAPPED_PREFIX) else address


def packed_address(address: Any) -> bytes:
    """Return the packed IP address of a socket address, or `UNKNOWN_ADDRESS` if it has none."""
    if isinstance(address, ProxyPeer):
        return UNKNOWN_ADDRESS
    try:
        return _packed_host(str(address[0]))
    except ValueError, TypeError, IndexError:
        return UNKNOWN_ADDRESS


@lru_cache(maxsize=4_096)
def _packed_host(host: str) -> bytes:
    return ipaddress.ip_address(host.partition("%")[0]).packed


@lru_cache(maxsize=1_024)
def networks(texts: tuple[str, ...]) -> Networks:
    """Return a cached `Networks` object for `texts`. Raises `ConfigError`."""
    return Networks(texts)


NO_ADDRESS: Final = Networks()
EVERY_ADDRESS: Final = Networks(ALL_NETWORKS)
LOOPBACK: Final = Networks(("127.0.0.0/8", "::1"))
PRIVATE_NETWORK_LIST: Final = (
    "127.0.0.0/8",
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "169.254.0.0/16",
    "::1",
    "fc00::/7",
    "fe80::/10",
)
PRIVATE_NETWORKS: Final = Networks(PRIVATE_NETWORK_LIST)
"""The loopback, private, shared and link-local addresses (RFC 6890), which the internet doesn't route."""
