"""Edits the records of one name in memory while a command is applied.

The RDATAs of an RRset are kept in canonical order (see `aspen.dns.wire.rrset.RRset`), so each change can use
binary search. Making k changes to an RRset of n records takes about k log n comparisons rather than k * n.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, make_rrset


class _MutableRRset:
    """An RRset that is being changed."""

    def __init__(self, rrset: RRset) -> None:
        self.ttl = rrset.ttl
        self.rdatas = list(rrset.rdatas)


_EMPTY: Final = RRset(0, ())
_new_tuple: Final = tuple.__new__


class NodeEdit:
    """A mutable copy of a *node*, which is all RRsets of one name. Call `node()` to get the result."""

    def __init__(self, node: Node) -> None:
        self.rrsets: dict[int, RRset | _MutableRRset] = dict(node)
        """The RRsets by type. Callers may delete entries."""

    def add(self, rrtype: int, ttl: int, rdata: bytes) -> bool:
        """Add a record and set the RRset's TTL to `ttl`. Return True if the record is new.

        An existing record that differs only in case is replaced.
        """
        mutable = self._make_mutable(rrtype)
        mutable.ttl = ttl
        index, exists = _find(rrtype, mutable.rdatas, canonical_rdata(rrtype, rdata))
        if exists:
            mutable.rdatas[index] = rdata
        else:
            mutable.rdatas.insert(index, rdata)
        return not exists

    def delete_record(self, rrtype: int, canonical: bytes) -> bool:
        """Delete the record with this canonical RDATA. Return True if it existed."""
        index, exists = _find(rrtype, self.rrsets.get(rrtype, _EMPTY).rdatas, canonical)
        if exists:
            mutable = self._make_mutable(rrtype)
            del mutable.rdatas[index]
            if not mutable.rdatas:
                del self.rrsets[rrtype]
        return exists

    def node(self) -> Node:
        return {
            rrtype: rrset if isinstance(rrset, RRset) else RRset(rrset.ttl, tuple(rrset.rdatas))
            for rrtype, rrset in self.rrsets.items()
        }

    def _make_mutable(self, rrtype: int) -> _MutableRRset:
        rrset = self.rrsets.get(rrtype, _EMPTY)
        if isinstance(rrset, RRset):
            rrset = self.rrsets[rrtype] = _MutableRRset(rrset)
        return rrset


def with_records(rrtype: int, ttl: int, existing: RRset | None, rdatas: list[bytes]) -> RRset:
    """Return an RRset with valid `rdatas` added. Of two that differ only in case, the first is kept."""
    if existing is None:
        if len(rdatas) == 1:
            return _new_tuple(RRset, (ttl, (rdatas[0],)))  # This is twice as fast as `RRset(ttl, …)`.
        return make_rrset(rrtype, ttl, rdatas)
    merged = list(existing.rdatas)
    for rdata in rdatas:
        index, exists = _find(rrtype, merged, canonical_rdata(rrtype, rdata))
        if not exists:
            merged.insert(index, rdata)
    return RRset(ttl, tuple(merged))


def _find(rrtype: int, rdatas: list[bytes] | tuple[bytes, ...], canonical: bytes) -> tuple[int, bool]:
    """Return the index at which a record belongs in its RRset, and whether it is already there."""
    index = bisect_left(rdatas, canonical, key=lambda rdata: canonical_rdata(rrtype, rdata))
    return index, index < len(rdatas) and canonical_rdata(rrtype, rdatas[index]) == canonical
