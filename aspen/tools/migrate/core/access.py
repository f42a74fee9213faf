"""Sets of IP addresses, and who has access from them.

In other servers' lists, the effect of a negated entry depends on the order. In Aspen's, the longest prefix
decides. A list is therefore evaluated as a set of addresses, which is then written as a list of Aspen's.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network, summarize_address_range
from typing import Final

from aspen.base.limits import ZONE_ACLS_CACHED, ZONE_SETTING_ENTRIES
from aspen.base.networks import NEGATION, NO_CLIENT, Networks, is_negated
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import parse_query_acl
from aspen.tools.migrate.core.description import ZoneDescription
from aspen.tools.migrate.core.findings import Consequence, Finding

_IPV6_START: Final = 1 << 32
"""Both address families share one number line, on which IPv6 follows IPv4."""
_END: Final = _IPV6_START + (1 << 128)

_NETWORKS_IN_SUMMARY: Final = 3

_Range = tuple[int, int]
_Network = IPv4Network | IPv6Network
_Entry = tuple[str, int, int]
"""`NEGATION` or nothing, the position of a network's first address, and its number of host bits."""


@dataclass(frozen=True)
class Addresses:
    """An immutable set of IPv4 and IPv6 addresses."""

    ranges: tuple[_Range, ...] = ()
    """Sorted half-open ranges that neither overlap nor touch."""

    @staticmethod
    def parse(text: str) -> Addresses:
        """Parse an address or a network. Raises `ValueError`."""
        network = ip_network(text, strict=False)
        start = int(network.network_address) + (_IPV6_START if network.version == 6 else 0)
        return Addresses(((start, start + network.num_addresses),))

    @staticmethod
    def parse_all(texts: Iterable[str]) -> Addresses:
        return Addresses.union(map(Addresses.parse, texts))

    @staticmethod
    def parse_list(entries: Iterable[str]) -> Addresses:
        """Parse one of Aspen's address lists, which may have negated entries. Raises `ConfigError`."""
        return Addresses(tuple(Networks(entries).ranges()))

    @staticmethod
    def union(sets: Iterable[Addresses]) -> Addresses:
        merged: list[_Range] = []
        for start, end in sorted(span for addresses in sets for span in addresses.ranges):
            if merged and start <= merged[-1][1]:
                merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
            else:
                merged.append((start, end))
        return Addresses(tuple(merged))

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __invert__(self) -> Addresses:
        starts = (0, *(end for _, end in self.ranges))
        ends = (*(start for start, _ in self.ranges), _END)
        return Addresses(tuple((start, end) for start, end in zip(starts, ends, strict=True) if start < end))

    def __or__(self, other: Addresses) -> Addresses:
        return Addresses.union((self, other))

    def __and__(self, other: Addresses) -> Addresses:
        return ~(~self | ~other)

    def __sub__(self, other: Addresses) -> Addresses:
        return ~(~self | other)

    def __contains__(self, address: str) -> bool:
        return bool(self & Addresses.parse(address))

    @property
    def size(self) -> int:
        return sum(end - start for start, end in self.ranges)

    @property
    def is_most_of_internet(self) -> bool:
        """Whether the set has more than half of all IPv4 addresses."""
        return 2 * (self & Addresses(((0, _IPV6_START),))).size > _IPV6_START

    def split(self) -> list[Addresses]:
        """Return the contiguous parts of the set."""
        return [Addresses((span,)) for span in self.ranges]

    def summary(self) -> str:
        """Name the first networks of the set, for a message."""
        networks = self.entries()
        shown = ", ".join(networks[:_NETWORKS_IN_SUMMARY])
        omitted = len(networks) - _NETWORKS_IN_SUMMARY
        return f"{shown} and {omitted} more" if omitted > 0 else shown

    def networks(self) -> list[str]:
        """Return the set in CIDR notation. The networks that matter least come last, for `bounded`."""
        return [str(network) for network in sorted(self._networks(), key=_importance)]

    def entries(self) -> list[str]:
        """Return the shortest address list for the set. It may have negated entries, so never cut it."""
        return list(_shortest_list(self))

    def to_query_acl(self) -> tuple[str, ...]:
        """Return the zone setting `query_acl`. If the set doesn't fit, its smallest networks are left out."""
        if self == EVERYWHERE:
            return ()
        entries = self.entries()
        if len(entries) > ZONE_SETTING_ENTRIES:
            entries = self.networks()[:ZONE_SETTING_ENTRIES]
        return tuple(entries) or (NO_CLIENT,)

    def _networks(self) -> Iterator[_Network]:
        for start, end in self.ranges:
            if start < _IPV6_START:
                last_ipv4 = IPv4Address(min(end, _IPV6_START) - 1)
                yield from summarize_address_range(IPv4Address(start), last_ipv4)
            if end > _IPV6_START:
                first_ipv6 = IPv6Address(max(start, _IPV6_START) - _IPV6_START)
                yield from summarize_address_range(first_ipv6, IPv6Address(end - 1 - _IPV6_START))


def _is_unused(network: _Network) -> bool:
    # Excluding `::1` alone leaves 128 networks, nearly all of them in reserved space that no client uses.
    return network.is_reserved and not network.is_loopback


def _importance(network: _Network) -> tuple[bool, int]:
    return _is_unused(network), network.prefixlen


@lru_cache(maxsize=ZONE_ACLS_CACHED)  # Most zones inherit the same few lists.
def _shortest_list(addresses: Addresses) -> tuple[str, ...]:
    edges = [edge for span in addresses.ranges for edge in span]
    ipv4, _ = _shortest_within(edges, 0, host_bits=32)
    ipv6, _ = _shortest_within(edges, _IPV6_START, host_bits=128)
    entries: list[tuple[_Network, str]] = [
        (IPv4Network((first, 32 - bits)), sign) for sign, first, bits in ipv4
    ]
    entries += [(IPv6Network((first - _IPV6_START, 128 - bits)), sign) for sign, first, bits in ipv6]
    entries.sort(key=lambda entry: entry[0].prefixlen)
    return tuple(f"{sign}{network}" for network, sign in entries)


def _shortest_within(edges: list[int], first: int, host_bits: int) -> tuple[list[_Entry], list[_Entry]]:
    """Return the fewest entries for one network: if the entries around it deny, and if they admit.

    Either the network's two halves inherit that verdict, or an entry for the whole network reverses it.
    """
    admit = ("", first, host_bits)
    deny = (NEGATION, first, host_bits)
    passed = bisect_right(edges, first)
    if passed == bisect_left(edges, first + (1 << host_bits)):  # All its addresses have the same verdict.
        return ([admit], []) if passed % 2 else ([], [deny])
    half_bits = host_bits - 1
    lower_denied, lower_admitted = _shortest_within(edges, first, half_bits)
    upper_denied, upper_admitted = _shortest_within(edges, first + (1 << half_bits), half_bits)
    if_denied = lower_denied + upper_denied
    if_admitted = lower_admitted + upper_admitted
    return min(if_denied, [admit, *if_admitted], key=len), min(if_admitted, [deny, *if_denied], key=len)


NOWHERE: Final = Addresses()
EVERYWHERE: Final = ~NOWHERE


@dataclass(frozen=True)
class Access:
    """The addresses from which requests are allowed, depending on their TSIG key."""

    unsigned: Addresses = NOWHERE
    by_key: Mapping[str, Addresses] = field(default_factory=dict)
    """The addresses for requests that are signed with a key. Other keys count as no key."""

    @staticmethod
    def parse_acl(acl: Iterable[str]) -> Access:
        """Return what a transfer or update ACL allows. The entries without a key apply to every key too."""
        by_key: dict[str, list[str]] = {}
        for entry in acl:
            network, _, key = entry.partition("#")
            by_key.setdefault(key, []).append(network)
        keyless = by_key.pop("", [])
        signed = {key: Addresses.parse_list(keyless + networks) for key, networks in by_key.items()}
        return Access(Addresses.parse_list(keyless), signed)

    @staticmethod
    def parse_query_acl(entries: Sequence[str]) -> Access:
        acl = parse_query_acl(tuple(entries))
        signed = {key: Addresses(tuple(acl.networks_for(key).ranges())) for key in acl.keys}
        return Access(Addresses(tuple(acl.unsigned.ranges())), signed)

    def addresses(self, key: str | None) -> Addresses:
        return self.unsigned if key is None else self.by_key.get(key, self.unsigned)

    def __invert__(self) -> Access:
        return Access(~self.unsigned, {key: ~addresses for key, addresses in self.by_key.items()})

    def __and__(self, other: Access) -> Access:
        keys = sorted({*self.by_key, *other.by_key})
        by_key = {key: self.addresses(key) & other.addresses(key) for key in keys}
        return Access(self.unsigned & other.unsigned, by_key)

    def __or__(self, other: Access) -> Access:
        return ~(~self & ~other)

    def __sub__(self, other: Access) -> Access:
        return self & ~other

    def __bool__(self) -> bool:
        return bool(self.unsigned) or any(self.by_key.values())

    def summaries(self) -> Iterator[str]:
        """Describe the requests, as in `from 10.0.0.0/8` and `with the key a. from 192.0.2.0/24`."""
        if self.unsigned:
            yield f"from {self.unsigned.summary()}"
        for key in self.keys():
            yield f"with the key {key} from {self.by_key[key].summary()}"

    def summary(self) -> str:
        return " or ".join(self.summaries())

    def needs_key(self, key: str) -> bool:
        """Return True if the key allows more than an unsigned request does."""
        return bool(self.addresses(key) - self.unsigned)

    def keys(self) -> list[str]:
        """Return the keys that allow more than an unsigned request does."""
        return list(filter(self.needs_key, self.by_key))


EVERYONE: Final = Access(EVERYWHERE)
NOBODY: Final = Access(NOWHERE)
LOOPBACK: Final = Addresses.parse_all(("127.0.0.0/8", "::1"))


def loopback_findings(zones: Iterable[ZoneDescription]) -> Iterator[Finding]:
    """Point out the zones that trust or contact a loopback address, which is another machine after a move."""
    names = [zone.name for zone in zones if _relies_on_loopback(zone)]
    if names:
        others = f" and {len(names) - 1} more" if len(names) > 1 else ""
        yield Finding(
            Consequence.UNCHECKED,
            "loopback addresses now refer to each node's own machine: check the update ACL, NOTIFY targets "
            f"and primaries of {names[0]}{others}",
        )


def _relies_on_loopback(zone: ZoneDescription) -> bool:
    servers = [parse_target(entry).host for entry in (*zone.settings.notify, *zone.primaries)]
    unsigned_updates = [
        entry for entry in zone.settings.update_acl if "#" not in entry and not is_negated(entry)
    ]
    return any(not Addresses.parse(text) - LOOPBACK for text in (*servers, *unsigned_updates))
