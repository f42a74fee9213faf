"""Computes the diff between two versions of a zone, RRset by RRset. Dry runs and undo use it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby
from typing import NamedTuple

from aspen.dns.wire.message import SOA
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import SOA_NUMBERS_BYTES, Node, canonical_order


class ChangedRRset(NamedTuple):
    owner: bytes
    rrtype: int
    before: RRset | None
    after: RRset | None


def compare(
    before: Iterable[tuple[bytes, Node]], after: Iterable[tuple[bytes, Node]]
) -> Iterator[ChangedRRset | None]:
    """Yield the RRsets that differ between two versions of a zone, ignoring the SOA serial.

    Both inputs must be in canonical order, as `ZoneReader.walk` returns them. None is yielded after each
    name, so that the caller can yield to the event loop even while there are no differences.
    """
    # Merge both versions into one sorted stream of (sort key, is_new, owner, node), and group it by owner.
    old_entries = ((canonical_order(owner), False, owner, node) for owner, node in before)
    new_entries = ((canonical_order(owner), True, owner, node) for owner, node in after)
    for owner, entries in groupby(merge(old_entries, new_entries), key=lambda entry: entry[2]):
        nodes = {is_new: node for _, is_new, _, node in entries}
        old = nodes.get(False, {})
        new = nodes.get(True, {})
        if old != new:
            for rrtype in sorted({*old, *new}):
                if _without_serial(rrtype, old.get(rrtype)) != _without_serial(rrtype, new.get(rrtype)):
                    yield ChangedRRset(owner, rrtype, old.get(rrtype), new.get(rrtype))
        yield None


def is_same_soa(first: RRset, second: RRset) -> bool:
    """Return True if two SOA records differ at most in their serial."""
    return _without_serial(SOA, first) == _without_serial(SOA, second)


def _without_serial(rrtype: int, rrset: RRset | None) -> RRset | None:
    if rrtype != SOA or rrset is None:
        return rrset
    soa = rrset.rdatas[0]
    names = soa[:-SOA_NUMBERS_BYTES]
    timers = soa[4 - SOA_NUMBERS_BYTES :]  # The serial is the first of the 32-bit numbers.
    return RRset(rrset.ttl, (names + timers,))
