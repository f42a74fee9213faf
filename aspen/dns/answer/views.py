"""Decides which views a client is in (see `aspen.dns.zones.views`).

Networks are either disjoint or nested, so they divide the address space into *ranges* whose addresses all
have the same views. With `office` on 10.1.0.0/16 and `internal` on 10.0.0.0/8::

    first address   0.0.0.0    10.0.0.0      10.1.0.0              10.2.0.0      11.0.0.0
    views           ()         (internal,)   (office, internal)    (internal,)   ()

A negated network takes its addresses out of its own view only.

One binary search therefore finds a client's views for all zones. Each zone is then served as its variant for
the first of these views that it has one for. Each distinct tuple of views has a number, which is part of the
reply cache's keys. The number of the empty tuple is `NO_VIEW`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple, Protocol

from aspen.base.networks import ALL_NETWORKS, Entry, Networks, from_ranges, nested_entries, position, unmapped
from aspen.dns.answer.forward_rules import RuleTable
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.views import ViewDefinition
from aspen.dns.zones.zone import Zones

ViewNames = tuple[str, ...]
"""The views that a client is in, starting with the one that has the longest matching network."""
NO_VIEW: Final = 0

_IPV4_BYTES: Final = 4
_IPV6_BYTES: Final = 16
_IPV4_MAPPED_BITS: Final = 96


class Subnet(NamedTuple):
    """A client of which only the first `prefix_bits` bits of the packed address are known."""

    address: bytes
    prefix_bits: int


class ViewMatch(NamedTuple):
    view: str
    network: str


class _Ranges:
    """The ranges of one address family. Neighbouring ranges never have the same views."""

    def __init__(self, address_bytes: int, views: dict[Entry, str], numbers: dict[ViewNames, int]) -> None:
        """`numbers` maps each tuple of views to its number, and is extended with the tuples that occur."""
        self.address_bits = 8 * address_bytes
        self._views = views
        first = position(bytes(address_bytes))
        own = [entry for entry in views if entry.network.max_prefixlen == self.address_bits]
        self._entries_from: dict[int, list[Entry]] = {first: []}
        """The entries that match from each of `_edges` on."""
        self._entries_from.update(nested_entries(own))
        self._entries_from.pop(first + (1 << self.address_bits), None)
        self._edges = list(self._entries_from)
        self.starts: list[bytes] = []
        """The packed first address of each range, in ascending order."""
        self.numbers: list[int] = []
        for edge, entries in self._entries_from.items():
            number = numbers.setdefault(tuple(self._select(entries)), len(numbers))
            if not self.numbers or number != self.numbers[-1]:
                self.starts.append((edge - first).to_bytes(address_bytes, "big"))
                self.numbers.append(number)

    def _select(self, nested: list[Entry]) -> dict[str, Entry]:
        """Return the views that nested entries select, in order, each with its longest entry."""
        longest: dict[str, Entry] = {}
        for entry in reversed(nested):
            longest.setdefault(self._views[entry], entry)
        return {view: entry for view, entry in longest.items() if not entry.is_negated}

    def index_of(self, address: bytes) -> int:
        return bisect_right(self.starts, address) - 1

    def scope_bits(self, address: bytes) -> int:
        """Return the length of the shortest prefix of an address that lies entirely within its range."""
        index = self.index_of(address)
        number = int.from_bytes(address, "big")
        # The prefix must be long enough to tell the address from the nearest addresses outside the range.
        neighbours: list[int] = []
        if index > 0:
            neighbours.append(int.from_bytes(self.starts[index], "big") - 1)
        if index + 1 < len(self.starts):
            neighbours.append(int.from_bytes(self.starts[index + 1], "big"))
        scope_bits = 0
        for neighbour in neighbours:
            common_bits = self.address_bits - (number ^ neighbour).bit_length()
            scope_bits = max(scope_bits, common_bits + 1)
        return scope_bits

    def containing(self, subnet: Subnet) -> dict[str, Entry]:
        """Return the views that hold a whole subnet, in order, each with its longest entry that does."""
        size = 1 << (self.address_bits - subnet.prefix_bits)
        first = position(subnet.address) - int.from_bytes(subnet.address, "big") % size
        edges = self._edges[bisect_right(self._edges, first) - 1 : bisect_left(self._edges, first + size)]
        enclosing = [entry for entry in self._entries_from[edges[0]] if entry.end - entry.first >= size]
        selected = self._select(enclosing)
        for edge in edges:
            for entry in self._entries_from[edge][len(enclosing) :]:
                if entry.is_negated:  # The client may be in the part of the subnet that the view excludes.
                    selected.pop(self._views[entry], None)
        return selected


class ViewTable:
    """Maps addresses, subnets and TSIG keys to views. Addresses are packed, and may be IPv4-mapped."""

    def __init__(self, views: Mapping[str, ViewDefinition]) -> None:
        self.is_empty = not views
        self.catch_all = {name for name, view in views.items() if set(view.networks) & set(ALL_NETWORKS)}
        """The views that list all addresses of a family, with or without exceptions."""
        self._by_key: dict[bytes, ViewNames] = {}
        self._by_secondary: dict[bytes, ViewNames] = {}
        networks: dict[Entry, str] = {}
        for name, definition in views.items():
            for text in definition.networks:
                networks[Entry(text)] = name
            for key in definition.keys:
                self._by_key[name_from_text(key)] = (name,)
            for address in definition.secondaries:
                self._by_secondary[ip_address(address).packed] = (name,)
        self._numbers: dict[ViewNames, int] = {(): NO_VIEW}
        self._ipv4 = _Ranges(_IPV4_BYTES, networks, self._numbers)
        self._ipv6 = _Ranges(_IPV6_BYTES, networks, self._numbers)
        for_everybody = [name for name, view in views.items() if Networks(view.networks).admits_everybody]
        self._number_of_unknown = self._numbers.setdefault(tuple(for_everybody), len(self._numbers))
        self.selections: list[ViewNames] = list(self._numbers)
        """The tuples of views that addresses can have, indexed by their number."""

    def number_of(self, address: bytes) -> int:
        """Return the number of an address's views. An unknown address is only in views for everybody."""
        if self.is_empty:
            return NO_VIEW
        if not address:
            return self._number_of_unknown
        address = unmapped(address)
        ranges = self._ranges(address)
        return ranges.numbers[ranges.index_of(address)]

    def number_of_subnet(self, subnet: Subnet) -> int:
        """Return the number of the views that hold a whole subnet."""
        subnet = _unmapped_subnet(subnet)
        if not subnet.address:
            return NO_VIEW
        ranges = self._ranges(subnet.address)
        if ranges.scope_bits(subnet.address) <= subnet.prefix_bits:
            return self.number_of(subnet.address)
        names = tuple(ranges.containing(subnet))
        # No single address has these views if longer networks cover all of the subnet.
        if names not in self._numbers:
            self._numbers[names] = len(self.selections)
            self.selections.append(names)
        return self._numbers[names]

    def for_address(self, address: bytes) -> ViewNames:
        return self.selections[self.number_of(address)]

    def for_subnet(self, subnet: Subnet) -> ViewNames:
        number = self.number_of_subnet(subnet)
        return self.selections[number]

    def for_key(self, key: bytes) -> ViewNames:
        """Return the view that lists a TSIG key, which is given by its lower-cased name in wire format."""
        return self._by_key.get(key, ())

    def for_query(self, client: bytes, subnet: Subnet | None = None, key: bytes = b"") -> ViewNames:
        """Return the views for a query. A view's key takes precedence, and `subnet` replaces `client`."""
        if self.is_empty:
            return ()
        return self.for_key(key) or (self.for_address(client) if subnet is None else self.for_subnet(subnet))

    def for_transfer(self, client: bytes, key: bytes) -> ViewNames:
        """Return the view, if any, for a transfer or an update. `key` is empty for an unsigned request.

        Networks are ignored on purpose. A public secondary may well have an internal address, and would then
        publish the internal names.
        """
        return self.for_key(key) or self._by_secondary.get(unmapped(client), ())

    def scope_bits(self, subnet: Subnet) -> int:
        """Return the shortest prefix around a subnet's address in which all addresses have the same views.

        This is the scope of an answer (RFC 7871 §7.2.1). If it is longer than the subnet's own prefix, the
        subnet spans several ranges, and a resolver must not reuse the answer for the clients within it.
        """
        plain = _unmapped_subnet(subnet)
        if not plain.address:
            return 0
        scope_bits = self._ranges(plain.address).scope_bits(plain.address)
        return scope_bits + subnet.prefix_bits - plain.prefix_bits

    def matches(self, address: bytes) -> list[ViewMatch]:
        """Return the views of an address, in order, each with its longest network that holds the address."""
        address = unmapped(address)
        if not address:
            return [ViewMatch(view, network="") for view in self.for_address(address)]
        ranges = self._ranges(address)
        selected = ranges.containing(Subnet(address, ranges.address_bits))
        return [ViewMatch(view, str(entry.network)) for view, entry in selected.items()]

    def addresses_by_views(self) -> dict[ViewNames, Networks]:
        """Divide all addresses by the views that they are in."""
        by_number: dict[int, list[tuple[int, int]]] = {}
        for ranges in (self._ipv4, self._ipv6):
            edges = [position(start) for start in ranges.starts]
            edges.append(edges[0] + (1 << ranges.address_bits))
            for index, number in enumerate(ranges.numbers):
                by_number.setdefault(number, []).append((edges[index], edges[index + 1]))
        return {self.selections[number]: from_ranges(spans) for number, spans in by_number.items()}

    def _ranges(self, address: bytes) -> _Ranges:
        return self._ipv4 if len(address) == _IPV4_BYTES else self._ipv6


def _unmapped_subnet(subnet: Subnet) -> Subnet:
    address = unmapped(subnet.address)
    if len(address) == len(subnet.address) or subnet.prefix_bits < _IPV4_MAPPED_BITS:
        return subnet
    return Subnet(address, subnet.prefix_bits - _IPV4_MAPPED_BITS)


NO_VIEWS: Final = ViewTable({})


class ViewSource(Protocol):
    """Reads the views and the zones from one snapshot, so that the choice of a view is never outdated."""

    zones_version: object
    """An opaque value that differs between two snapshots if any zone does."""

    def begin(self) -> ViewTable:
        """Take a snapshot, unless one is held already, and return its views.

        The result is the same object until a view or a forwarding rule changes, or the store is replaced.
        Call `end` before yielding to the event loop.
        """
        ...

    def end(self) -> None: ...

    def layout_version(self, name: bytes) -> int:
        """Return a number that changes when a zone at or below a name appears or disappears for anybody."""
        ...

    def forward_rules(self) -> RuleTable:
        """Return the forwarding rules of the latest snapshot."""
        ...

    def zones_in(self, views: ViewNames | None) -> Zones:
        """Return the zones as the clients of `views` see them. Read them only between `begin` and `end`.

        With None, return all zones without their variants.
        """
        ...
