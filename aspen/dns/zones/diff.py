"""What differs between two contents of a zone, RRset by RRset: for dry runs and undo."""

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
    """The RRsets that differ between two contents in canonical order, as `ZoneReader.walk` gives them. Each
    name ends with a None, so that the caller can pause. Another serial alone is no difference."""
    olds = ((canonical_order(owner), False, owner, node) for owner, node in before)
    news = ((canonical_order(owner), True, owner, node) for owner, node in after)
    for owner, found in groupby(merge(olds, news), key=lambda each: each[2]):
        nodes = {is_new: node for _, is_new, _, node in found}
        old, new = nodes.get(False, {}), nodes.get(True, {})
        for rrtype in sorted({*old, *new}) if old != new else ():
            if _without_serial(rrtype, old.get(rrtype)) != _without_serial(rrtype, new.get(rrtype)):
                yield ChangedRRset(owner, rrtype, old.get(rrtype), new.get(rrtype))
        yield None


def _without_serial(rrtype: int, rrset: RRset | None) -> RRset | None:
    if rrtype != SOA or rrset is None:
        return rrset
    soa = rrset.rdatas[0]
    return RRset(rrset.ttl, (soa[:-SOA_NUMBERS_BYTES] + soa[4 - SOA_NUMBERS_BYTES :],))
