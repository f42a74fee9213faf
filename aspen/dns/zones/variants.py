"""Combines a zone with a variant, and computes what a variant must store to show given records.

A *variant* holds only what differs from its zone in one view. For each name:

| The variant has | The view shows |
|---|---|
| nothing | the zone's records |
| an RRset | that RRset, and the zone's other types |
| a CNAME | only the variant's records |
| other data, where the zone has a CNAME | only the variant's records |
| an absent mark | the variant's records, and those of the zone that the mark doesn't hide |

An *absent mark* is a record of the private type `ABSENT`. Its data is the type that it hides, or empty to
hide all of the zone's records at the name. The SOA and the last NS RRset of the apex can't be hidden. A DNAME
hides all names below it, whichever layer they come from (RFC 6672 §2.4).

Any zone can be combined with any variant, so a change to the zone never conflicts with one. These rules are
applied only when data is read or a change is proposed. They aren't part of the replicated format.

In this module, `base` is a name's node in the zone, and `own` is its node in the variant.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import groupby
from typing import Final

import msgspec

from aspen.dns.wire.message import AAAA, ALIAS, ANY, CNAME, DNAME, NS, SOA, A
from aspen.dns.wire.name import ancestor_offsets, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import Annotation, annotated_type, is_annotation
from aspen.dns.zones.zone import Node, canonical_order
from aspen.operations.zone_data import RRsetState

ABSENT: Final = 65_411
"""The type of absent marks, from the range for private use (RFC 6895 §3.1)."""
WHOLE_NAME: Final = ANY
"""Stands for all types in a set of hidden types."""
NO_ANNOTATION: Final = RRset(0, (msgspec.msgpack.encode(Annotation()),))
"""An empty annotation. A variant stores it to hide the annotation of an RRset that it inherits."""
_TYPE_BYTES: Final = 2
_ALIAS_TYPES: Final = (A, AAAA)

Walk = Iterable[tuple[bytes, Node]]
"""(owner, node) pairs in canonical order."""


def hidden_type(mark: bytes) -> int:
    """Return the type that an absent mark hides, given the mark's data."""
    return int.from_bytes(mark, "big") if mark else WHOLE_NAME


def is_valid_mark(mark: bytes) -> bool:
    return len(mark) in (0, _TYPE_BYTES)


def hidden_types(own: Node) -> set[int]:
    return set(map(hidden_type, own[ABSENT].rdatas)) if ABSENT in own else set()


def with_marks(own: Node, hidden: Iterable[int]) -> dict[int, RRset]:
    """Return a variant's node with its absent marks replaced."""
    node = {rrtype: rrset for rrtype, rrset in own.items() if rrtype != ABSENT}
    rrtypes = set(hidden)
    if CNAME in node or not rrtypes:  # A CNAME hides everything anyway.
        return node
    if WHOLE_NAME in rrtypes:
        marks = [b""]
    else:
        marks = [rrtype.to_bytes(_TYPE_BYTES, "big") for rrtype in sorted(rrtypes)]
    node[ABSENT] = RRset(0, tuple(marks))
    return node


def inherits(base: Node, own: Node, rrtype: int, *, is_apex: bool) -> bool:
    """Return True if the view shows the zone's RRset of a type, should the zone have one."""
    if rrtype == ALIAS:  # An ALIAS takes effect through the addresses that it writes into the zone.
        return all(inherits(base, own, address_type, is_apex=is_apex) for address_type in _ALIAS_TYPES)
    if rrtype in own:
        return False
    if is_apex and rrtype in (SOA, NS):
        return True
    if CNAME in own or (CNAME in base and any(map(_is_data, own))):
        return False
    return hidden_types(own).isdisjoint((rrtype, WHOLE_NAME))


def combine(base: Node, own: Node, *, is_apex: bool) -> Node:
    """Return what the view shows at a name. The nodes may include annotations."""
    if not own:
        return base
    shown = {
        rrtype: rrset
        for rrtype, rrset in base.items()
        if inherits(base, own, annotated_type(rrtype), is_apex=is_apex)
    }
    for rrtype, rrset in own.items():
        if is_annotation(rrtype) and rrset == NO_ANNOTATION:
            shown.pop(rrtype, None)
        elif rrtype != ABSENT:
            shown[rrtype] = rrset
    return shown


def find_differences(
    base: Node, own: Node, wanted: Node, *, is_apex: bool, hidden: Iterable[int] = ()
) -> dict[int, RRset]:
    """Return the node that a variant must store so that its view shows `wanted`. It may have annotations.

    The variant keeps those of its RRsets and marks that still apply, even if they make no difference at the
    moment. Any other RRset that equals the zone's is inherited. `hidden` are further types to mark as absent,
    so that the view no longer follows the zone for them.
    """
    records = {rrtype: rrset for rrtype, rrset in wanted.items() if _is_data(rrtype)}
    # Writing an RRset that was hidden removes its mark, unless the variant already had both.
    marks = {rrtype for rrtype in hidden_types(own) if rrtype not in records or rrtype in own}
    marks.update(hidden)
    only_marks = with_marks({}, marks)
    differing = {
        rrtype: rrset
        for rrtype, rrset in records.items()
        if rrset != base.get(rrtype)
        or rrset == own.get(rrtype)
        or not inherits(base, only_marks, rrtype, is_apex=is_apex)
    }
    if differing and (CNAME in records or CNAME in base):
        differing = records  # The rules for CNAME leave nothing to inherit.
    node = with_marks(differing, marks)
    unwanted = {rrtype for rrtype in combine(base, node, is_apex=is_apex) if not is_annotation(rrtype)}
    node = with_marks(differing, marks | (unwanted - records.keys()))

    shown = combine(base, node, is_apex=is_apex)
    for rrtype in filter(is_annotation, {*wanted, *shown}):
        if wanted.get(rrtype) != shown.get(rrtype):
            node[rrtype] = wanted.get(rrtype, NO_ANNOTATION)
    return node


def reset_type(base: Node, own: Node, rrtype: int) -> dict[int, RRset]:
    """Return a variant's node without anything that it has for one type. Other types stay as they are."""
    remaining = {kind: rrset for kind, rrset in own.items() if annotated_type(kind) != rrtype}
    marks = hidden_types(own)
    if WHOLE_NAME in marks:
        marks = {kind for kind in base if not is_annotation(kind) and kind not in own}
    return with_marks(remaining, marks - {rrtype})


def rrset_state(base: Node, own: Node, rrtype: int, *, is_apex: bool) -> RRsetState:
    """Classify a type that the zone or the variant has at a name. Annotations play no part in this."""
    if rrtype in own:
        return RRsetState.OVERRIDDEN if rrtype in base else RRsetState.ADDED
    return RRsetState.INHERITED if inherits(base, own, rrtype, is_apex=is_apex) else RRsetState.HIDDEN


def pair_walks(base: Walk, own: Walk) -> Iterator[tuple[bytes, Node, Node]]:
    """Yield each name of two walks with its node in the first and in the second. A missing node is empty."""
    base_entries = ((canonical_order(owner), False, owner, node) for owner, node in base)
    own_entries = ((canonical_order(owner), True, owner, node) for owner, node in own)
    for owner, entries in groupby(merge(base_entries, own_entries), key=lambda entry: entry[2]):
        nodes = {is_own: node for _, is_own, _, node in entries}
        yield owner, nodes.get(False, {}), nodes.get(True, {})


def combine_walks(
    apex: bytes, base: Walk, own: Walk, dname: bytes | None = None
) -> Iterator[tuple[bytes, Node]]:
    """Yield the names that a view shows. If the walks start below a DNAME, `dname` must be its owner."""
    combined = (
        (owner, combine(base_node, own_node, is_apex=owner == apex))
        for owner, base_node, own_node in pair_walks(base, own)
    )
    return skip_below_dnames(apex, combined, dname)


def skip_below_dnames(apex: bytes, walk: Walk, dname: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
    """Omit empty nodes, and the names that a DNAME hides. An import wouldn't accept those."""
    for owner, node in walk:
        if dname is not None and relative_to(owner, dname) is not None:
            continue
        dname = owner if redirects(node, is_apex=owner == apex) else None
        if node:
            yield owner, node


def redirects(node: Node, *, is_apex: bool) -> bool:
    """Return True if a node has a DNAME that hides the names below it. At a zone cut, they may be glue."""
    return DNAME in node and (is_apex or NS not in node)


def dname_above(apex: bytes, owner: bytes, get_node: Callable[[bytes], Node | None]) -> bytes | None:
    """Return the highest ancestor of a name whose DNAME hides it, if there is one."""
    if owner == apex:
        return None
    ancestors = [owner[offset:] for offset in reversed(ancestor_offsets(owner, apex))]
    for name in (apex, *ancestors):
        if redirects(get_node(name) or {}, is_apex=name == apex):
            return name
    return None


def _is_data(rrtype: int) -> bool:
    return rrtype != ABSENT and not is_annotation(rrtype)
