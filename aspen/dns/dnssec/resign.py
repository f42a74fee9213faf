"""Signs a change to a zone: the changed RRsets, and the links of the denial chain that the change affects.

Adding or removing a name changes its own link and the one before it. With NSEC3, the same goes for any empty
non-terminals that appear or disappear with the name. The result equals what signing the whole zone gives.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, Protocol

from aspen.dns.dnssec.chains import next_in_chain, read_link
from aspen.dns.dnssec.signer import ZoneSigner
from aspen.dns.wire.message import NS, SOA
from aspen.dns.wire.name import ancestor_offsets
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, canonical_order, negative_ttl

_EMPTY_NODE: Final[Node] = {}
_Position = tuple[bool, tuple[bytes, ...]]


class ChangedZone(Protocol):
    """The records of a zone, including changes that haven't been committed yet."""

    @property
    def apex(self) -> bytes: ...

    def get(self, owner: bytes) -> Node:
        """Return the records of a name after the changes. The result is empty if there are none."""

    def stored(self, owner: bytes) -> Node:
        """Return the records of a name as they were when it was last signed."""

    def below(self, owner: bytes) -> Iterable[bytes]:
        """Lazily yield the descendants of a name that had records before the changes, and perhaps others."""


class StoredDnssec(Protocol):
    """The existing DNSSEC records of a zone."""

    def all_dnssec(self, owner: bytes) -> Node:
        """Return the DNSSEC records of an owner, which may be a name or a hash."""

    def previous_in_chain(self, name: bytes) -> tuple[bytes, Node]:
        """Return the owner and the records of the link that precedes an owner in the ring."""


def resign(
    zone: ChangedZone,
    stored: StoredDnssec,
    changed: Iterable[bytes],
    signer: ZoneSigner,
    check_size: Callable[[int], None] | None = None,
) -> dict[bytes, Node]:
    """Re-sign the `changed` owners, which were modified or are due for renewal, and repair the chain.

    Return the new DNSSEC records by owner. An owner that loses all of them maps to an empty node.
    Before anything is signed, `check_size` gets a lower bound for the number of changed records.
    """
    apex = zone.apex
    chain = signer.chain
    affected = {apex}  # Every change increments the serial.
    for owner in changed:
        affected.add(owner)
        # Adding or removing a delegation hides or exposes all names below it.
        if owner != apex and (NS in zone.stored(owner)) != (NS in zone.get(owner)):
            affected.update(zone.below(owner))

    # Find the bitmap that each affected link must have. None stands for a link that must not exist.
    nodes = {name: _authoritative_node(zone, name) for name in affected}
    by_name = {name: signer.bitmap(name, node) if node else None for name, node in nodes.items()}
    if chain.links_empty_non_terminals:
        by_name |= {name: b"" if exists else None for name, exists in _names_without_records(zone, nodes)}
    bitmaps = {chain.link_owner(name): bitmap for name, bitmap in by_name.items()}

    ring = _Ring(stored, apex, first=chain.link_owner(apex))
    new_links = {owner for owner, bitmap in bitmaps.items() if bitmap is not None}
    old_links = {owner for owner in bitmaps if chain.rrtype in ring.old_records(owner)}
    if check_size is not None:
        check_size(2 * len(old_links ^ new_links))  # Each link has a signature.
    removed = old_links - new_links
    neighbors = ring.change(removed, added=new_links - old_links)

    link_ttl = negative_ttl(zone.get(apex)[SOA])
    dnssec: dict[bytes, Node] = {}
    for owner in dict.fromkeys((*removed, *(new_links | neighbors), *affected)):
        old_dnssec = ring.old_records(owner)
        bitmap = bitmaps.get(owner)
        if owner not in bitmaps and chain.rrtype in old_dnssec:  # The link stands for an unchanged name.
            _, bitmap = read_link(old_dnssec, apex)
        link = None if bitmap is None else RRset(link_ttl, (chain.link(ring.successor(owner), bitmap),))
        node = nodes[owner] if owner in nodes else _authoritative_node(zone, owner)
        new_dnssec = signer.sign_owner(owner, node, link, zone.stored(owner), old_dnssec)
        if new_dnssec or old_dnssec:
            dnssec[owner] = new_dnssec
    return dnssec


class _Ring:
    """A stored chain with some links added and removed. The link `first` must be in both versions."""

    def __init__(self, stored: StoredDnssec, apex: bytes, first: bytes) -> None:
        self._stored = stored
        self._apex = apex
        self._first = first
        self._first_order = canonical_order(first)
        self._old_records: dict[bytes, Node] = {}
        self._old_previous: dict[bytes, bytes] = {}
        self._removed: Collection[bytes] = ()
        self._added: list[bytes] = []
        self._added_positions: list[_Position] = []

    def old_records(self, owner: bytes) -> Node:
        if owner not in self._old_records:
            self._old_records[owner] = self._stored.all_dnssec(owner)
        return self._old_records[owner]

    def change(self, removed: Collection[bytes], added: Collection[bytes]) -> set[bytes]:
        """Make the changes, and return the remaining links that get another successor."""
        self._removed = removed
        self._added = sorted(added, key=self._position)
        self._added_positions = [self._position(owner) for owner in self._added]
        predecessors: dict[bytes, bytes] = {}
        for owner in sorted((*added, *removed), key=self._position):
            previous, _ = self._stored.previous_in_chain(owner)
            self._old_previous[owner] = previous
            # If that link is being removed too, its own predecessor has already been determined.
            predecessors[owner] = predecessors[previous] if previous in removed else previous
        return set(predecessors.values())

    def successor(self, owner: bytes) -> bytes:
        """Return the next link in the new chain, which is either a remaining link or an added one."""
        index = bisect_right(self._added_positions, self._position(owner))
        next_added = self._added[index] if index < len(self._added) else None
        following = self._old_previous.get(owner, owner)
        while True:
            following = next_in_chain(self.old_records(following), self._apex)
            if following == self._first:
                return next_added or following
            if next_added is not None and self._added_positions[index] < self._position(following):
                return next_added
            if following not in self._removed:
                return following

    def _position(self, owner: bytes) -> _Position:
        """Return a key that sorts the links as they follow `first` around the ring."""
        order = canonical_order(owner)
        return order < self._first_order, order


def _authoritative_node(zone: ChangedZone, name: bytes) -> Node:
    node = zone.get(name)
    return node if node and not _is_below_cut(zone, name) else _EMPTY_NODE


def _names_without_records(zone: ChangedZone, nodes: dict[bytes, Node]) -> Iterator[tuple[bytes, bool]]:
    """Yield each name without records among `nodes` and their ancestors, and whether it exists anyway."""
    candidates = set(nodes)
    above_records: set[bytes] = set()
    for name, node in nodes.items():
        ancestors = [name[offset:] for offset in ancestor_offsets(name, zone.apex)]
        candidates.update(ancestors)
        if node:
            above_records.update(ancestors)
    for name in candidates:
        if zone.get(name):
            continue
        if name in above_records:
            yield name, True
        else:
            yield name, not _is_below_cut(zone, name) and any(map(zone.get, zone.below(name)))


def _is_below_cut(zone: ChangedZone, owner: bytes) -> bool:
    return any(NS in zone.get(owner[offset:]) for offset in ancestor_offsets(owner, zone.apex))
