"""The records of one name while a command changes them.

The RDATAs of an RRset stand in canonical order (`aspen.dns.zones.zone.RRset`), so a change finds its place by
bisection: k changes of an RRset of n records read about k log n of them, not k times all.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, canonical_rdata, make_rrset


class _Draft:
    """An RRset that is being changed."""

    __slots__ = ("rdatas", "ttl")

    def __init__(self, rrset: RRset) -> None:
        self.ttl = rrset.ttl
        self.rdatas = list(rrset.rdatas)


_EMPTY: Final = RRset(0, ())


class NodeEdit:
    """Changes one node. `node` returns the result. The original node isn't changed."""

    __slots__ = ("rrsets",)

    def __init__(self, node: Node) -> None:
        self.rrsets: dict[int, RRset | _Draft] = dict(node)
        """By type. Callers may delete some."""

    def add(self, rrtype: int, ttl: int, rdata: bytes) -> bool:
        """Add a record. The RRset gets its TTL. If the record exists in another case, it gets the new one.
        Returns whether it is new."""
        draft = self._draft(rrtype)
        draft.ttl = ttl
        place, is_there = _find(rrtype, draft.rdatas, canonical_rdata(rrtype, rdata))
        if is_there:
            draft.rdatas[place] = rdata
        else:
            draft.rdatas.insert(place, rdata)
        return not is_there

    def delete_record(self, rrtype: int, canonical: bytes) -> bool:
        """Delete a record, given by its canonical RDATA. Returns whether it existed."""
        place, is_there = _find(rrtype, self.rrsets.get(rrtype, _EMPTY).rdatas, canonical)
        if is_there:
            draft = self._draft(rrtype)
            del draft.rdatas[place]
            if not draft.rdatas:
                del self.rrsets[rrtype]
        return is_there

    def node(self) -> Node:
        return {
            rrtype: rrset if isinstance(rrset, RRset) else RRset(rrset.ttl, tuple(rrset.rdatas))
            for rrtype, rrset in self.rrsets.items()
        }

    def _draft(self, rrtype: int) -> _Draft:
        rrset = self.rrsets.get(rrtype, _EMPTY)
        if isinstance(rrset, RRset):
            rrset = self.rrsets[rrtype] = _Draft(rrset)
        return rrset


def with_records(rrtype: int, ttl: int, there: RRset | None, rdatas: list[bytes]) -> RRset:
    """`make_rrset` of the existing records and new ones: of two that differ in case, the first stays."""
    if there is None:
        return make_rrset(rrtype, ttl, rdatas)
    if not rdatas:
        return there if there.ttl == ttl else RRset(ttl, there.rdatas)
    all_of_them = list(there.rdatas)
    for rdata in rdatas:
        place, is_there = _find(rrtype, all_of_them, canonical_rdata(rrtype, rdata))
        if not is_there:
            all_of_them.insert(place, rdata)
    return RRset(ttl, tuple(all_of_them))


def _find(rrtype: int, rdatas: list[bytes] | tuple[bytes, ...], canonical: bytes) -> tuple[int, bool]:
    """The place of a record in its RRset, and whether it exists."""
    place = bisect_left(rdatas, canonical, key=lambda rdata: canonical_rdata(rrtype, rdata))
    return place, place < len(rdatas) and canonical_rdata(rrtype, rdatas[place]) == canonical
