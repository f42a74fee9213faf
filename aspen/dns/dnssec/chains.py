"""The two kinds of denial chain, NSEC (RFC 4035 §2.3) and NSEC3 (RFC 5155 §7.1), behind one interface.

A chain is a ring of *links*, sorted by owner. A link is an NSEC or NSEC3 record. It stands for one name of
the zone, lists that name's types in a bitmap, and points to the next link. The apex always has a link.

|  | NSEC | NSEC3 |
|---|---|---|
| The owner of a link | The name | The name's hash, as a label below the apex |
| An empty non-terminal | Has no link | Has a link with an empty bitmap |
| A delegation without DS | Has a signed NSEC record | Has no DNSSEC records at the name itself |

`aspen.dns.dnssec.signer` builds and repairs a chain, and `aspen.dns.dnssec.denial` proves answers with it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, pairwise
from typing import ClassVar, Final

from aspen.dns.dnssec.nsec3 import HASH_LABEL_BYTES, hash_name, hashed_owner, nsec3_rdata, split_nsec3
from aspen.dns.dnssec.records import NSEC, NSEC3, NSEC3PARAM, RRSIG, type_bitmap
from aspen.dns.wire.message import NS
from aspen.dns.wire.name import ancestor_offsets, relative_to, skip_name
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node

NameEntry = tuple[bytes, Node, bytes]
"""A name, its ordinary records and its type bitmap."""
OwnerEntry = tuple[bytes, Node, bytes | None]
"""An owner, the ordinary records to sign there, and the RDATA of its link, if it has one."""
_NO_RECORDS: Final[Node] = {}
_BUCKET_CHARS: Final = 2


class DenialChain(ABC):
    """The rules by which one zone's chain is built."""

    rrtype: ClassVar[int]
    links_empty_non_terminals: ClassVar[bool]

    def __init__(self, apex: bytes) -> None:
        self.apex = apex
        self.apex_records = _NO_RECORDS
        """The records that announce the chain to secondaries."""

    @abstractmethod
    def link_owner(self, name: bytes) -> bytes:
        """Return the owner of the link that stands for a name."""

    @abstractmethod
    def bitmap(self, signed_types: Collection[int], *, at_cut: bool) -> bytes:
        """Return the type bitmap of a name, given the types of its signed RRsets."""

    @abstractmethod
    def link(self, next_owner: bytes, bitmap: bytes) -> bytes:
        """Return the RDATA of a link."""

    @abstractmethod
    def link_all(self, names: Iterable[NameEntry]) -> Iterator[OwnerEntry]:
        """Build the whole chain for names in canonical order. An owner may appear twice in the result."""


class NsecChain(DenialChain):
    rrtype = NSEC
    links_empty_non_terminals = False

    def link_owner(self, name: bytes) -> bytes:
        return name

    def bitmap(self, signed_types: Collection[int], *, at_cut: bool) -> bytes:
        types = {*signed_types, RRSIG, NSEC}
        if at_cut:
            types.add(NS)
        return type_bitmap(types)

    def link(self, next_owner: bytes, bitmap: bytes) -> bytes:
        return next_owner + bitmap

    def link_all(self, names: Iterable[NameEntry]) -> Iterator[OwnerEntry]:
        ring = chain(names, [(self.apex, _NO_RECORDS, b"")])
        for (owner, node, bitmap), (next_owner, _, _) in pairwise(ring):
            yield owner, node, self.link(next_owner, bitmap)


class Nsec3Chain(DenialChain):
    rrtype = NSEC3
    links_empty_non_terminals = True

    def __init__(self, apex: bytes, nsec3param: bytes) -> None:
        super().__init__(apex)
        self._nsec3param = nsec3param
        self.apex_records = {NSEC3PARAM: RRset(0, (nsec3param,))}  # Resolvers have no use for it.

    def link_owner(self, name: bytes) -> bytes:
        return hashed_owner(hash_name(name, self._nsec3param), self.apex)

    def bitmap(self, signed_types: Collection[int], *, at_cut: bool) -> bytes:
        types = {*signed_types, RRSIG} if signed_types else set()
        if at_cut:
            types.add(NS)
        return type_bitmap(types)

    def link(self, next_owner: bytes, bitmap: bytes) -> bytes:
        return nsec3_rdata(self._nsec3param, next_owner[1 : 1 + HASH_LABEL_BYTES], bitmap)

    def link_all(self, names: Iterable[NameEntry]) -> Iterator[OwnerEntry]:
        """Yield the names first, and then the links, whose order is known only once all names are hashed.

        Until then, each link is kept as its hash followed by its bitmap. The links are sorted in buckets, so
        that no step holds up the caller's event loop.
        """
        buckets: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for name, node, bitmap in _with_empty_non_terminals(self.apex, names):
            label = hash_name(name, self._nsec3param)
            buckets[label[:_BUCKET_CHARS]].append(label + bitmap)
            yield name, node, None
        first = min(buckets[min(buckets)])
        entries = chain.from_iterable(sorted(buckets.pop(prefix)) for prefix in sorted(buckets))
        for entry, following in pairwise(chain(entries, [first])):
            link = nsec3_rdata(self._nsec3param, following[:HASH_LABEL_BYTES], entry[HASH_LABEL_BYTES:])
            yield hashed_owner(entry[:HASH_LABEL_BYTES], self.apex), _NO_RECORDS, link


def _with_empty_non_terminals(apex: bytes, names: Iterable[NameEntry]) -> Iterator[NameEntry]:
    previous = apex
    for name, node, bitmap in names:
        for offset in ancestor_offsets(name, apex):
            if relative_to(previous, name[offset:]) is None:  # Otherwise, it has been yielded already.
                yield name[offset:], _NO_RECORDS, b""
        yield name, node, bitmap
        previous = name


def denial_chain(apex: bytes, nsec3param: bytes) -> DenialChain:
    """Return the chain for a zone's NSEC3PARAM RDATA. If that is empty, the zone uses NSEC."""
    return Nsec3Chain(apex, nsec3param) if nsec3param else NsecChain(apex)


def find_link(dnssec: Node) -> RRset | None:
    """Return the link among an owner's DNSSEC records, if there is one."""
    return dnssec.get(NSEC) or dnssec.get(NSEC3)


def read_link(dnssec: Node, apex: bytes) -> tuple[bytes, bytes]:
    """Return the next owner and the type bitmap of the link among an owner's DNSSEC records."""
    if NSEC3 in dnssec:
        next_label, bitmap = split_nsec3(dnssec[NSEC3].rdatas[0])
        return hashed_owner(next_label, apex), bitmap
    nsec = dnssec[NSEC].rdatas[0]
    name_end = skip_name(nsec, 0)
    return nsec[:name_end], nsec[name_end:]


def next_in_chain(dnssec: Node, apex: bytes) -> bytes:
    next_owner, _ = read_link(dnssec, apex)
    return next_owner
