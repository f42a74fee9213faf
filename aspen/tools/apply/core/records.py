"""Plans the edits of one zone and its variants."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from aspen.base import limits
from aspen.dns.dnssec.signer import with_safe_expire
from aspen.dns.wire.message import ALIAS, CNAME, SOA
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.placeholder import ADDRESS_TYPES, has_addresses
from aspen.dns.zones.record_input import DEFAULT_SOA_TIMERS
from aspen.dns.zones.source import (
    RRsets,
    by_key,
    from_node,
    is_same,
    to_node,
    without_alias_effects,
    without_records,
)
from aspen.dns.zones.variants import ABSENT, WHOLE_NAME, hidden_types, with_marks
from aspen.dns.zones.zone import Node, soa_timers
from aspen.operations.zone_data import RRsetKey, SourceRRset
from aspen.tools.apply.core.description import Description, Layer, Step, Zone
from aspen.tools.apply.core.zone_text import by_name, name_order


def changed_keys(old: RRsets, new: RRsets) -> set[RRsetKey]:
    return {key for key in old.keys() | new.keys() if not is_same(old.get(key), new.get(key))}


def new_aliases(old: RRsets, new: RRsets) -> Iterator[SourceRRset]:
    """Yield the ALIAS records that are new, get another target, or must lose an approval."""
    for key, alias in new.items():
        if alias.type == "ALIAS" and alias.data:
            keeps_target = key in old and alias.data[0].lower() in map(str.lower, old[key].data)
            if not keeps_target or not set(alias.dormant).isdisjoint(old[key].approved):
                yield alias


def kept_aliases(old: RRsets, new: RRsets) -> list[SourceRRset]:
    """Return the ALIAS records of `new` that keep their target and their approvals."""
    replaced = by_key(new_aliases(old, new))
    return [each for key, each in new.items() if each.type == "ALIAS" and each.data and key not in replaced]


def differ(old: RRsets, new: RRsets) -> bool:
    return bool(changed_keys(old, new)) or any(new_aliases(old, new))


def unmarked_aliases(old: RRsets, new: RRsets) -> list[SourceRRset]:
    """Return the ALIAS records that stay dormant, although `new` doesn't say so."""
    kept = (old[each.key] for each in kept_aliases(old, new))
    return [each for each in kept if set(each.dormant) - set(new[each.key].dormant)]


def current_and_wanted(name: str, view: str, current: Layer, wanted: Zone) -> tuple[RRsets, RRsets]:
    """Return the records of a layer that the directory is responsible for, as they are and should be."""
    old = wanted.managed(view, current.rrsets)
    new = without_records(wanted.layers.get(view, Layer({})).rrsets, current.maintained)
    soa = new.get((name, "SOA"))
    if wanted.signing and soa and soa.data and not is_same(old.get(soa.key), soa):
        new[soa.key] = as_signed(soa)
    return old, new


def operators_ds(current: Description, name: str) -> RRsets:
    """Return a zone's DS records for the children that Aspen delegates, but another server signs.

    They move and end with their delegation, so the cluster counts them as its own. But it can't derive them.
    """
    layers = current.zones[name].layers if name in current.zones else {}
    found = []
    for rrset in layers.get("", Layer({})).maintained.values():
        child = current.zones.get(rrset.name)
        if rrset.type == "DS" and child and (child.config.primaries or child.config.presigned):
            found.append(rrset)
    return by_key(found)


def unlisted_ds(current: Description, name: str, wanted: Zone) -> RRsets:
    stored = wanted.managed("", operators_ds(current, name))
    return without_records(stored, wanted.layers.get("", Layer({})).rrsets)


def as_signed(soa: SourceRRset) -> SourceRRset:
    """Signing shortens the EXPIRE of an SOA that has the default timers. That must not count as drift."""
    ttl, (rdata,) = to_node([soa])[SOA]
    if soa_timers(rdata) != DEFAULT_SOA_TIMERS[:3]:
        return soa
    (signed,) = from_node(name_from_text(soa.name), {SOA: RRset(ttl, (with_safe_expire(rdata),))})
    return replace(soa, data=signed.data)


def count(rrsets: RRsets) -> int:
    return sum(len(rrset.data) for rrset in rrsets.values())


def count_lost(old: RRsets, new: RRsets) -> int:
    """A record that only gets other data or another TTL isn't lost."""
    return sum(max(0, len(old[key].data) - (len(new[key].data) if key in new else 0)) for key in old)


def with_names_from(rrsets: RRsets, others: RRsets, names: set[str]) -> dict[RRsetKey, SourceRRset]:
    kept = (rrset for rrset in rrsets.values() if rrset.name not in names)
    return by_key([*kept, *(rrset for rrset in others.values() if rrset.name in names)])


def covering(old: RRsets, new: RRsets, names: set[str]) -> RRsets:
    """Return what a variant stores while its zone changes at `names`.

    It hides all that the old or the new variant hides, so the view shows neither a record of the zone that is
    about to be deleted, nor one that is about to be overridden.
    """
    old_names = by_name(old.values())
    new_names = by_name(new.values())
    names = names & {name for name, _ in changed_keys(old, new)}
    nodes = {
        name: _cover(to_node(old_names.get(name, ())), to_node(new_names.get(name, ()))) for name in names
    }
    covers = by_key(rrset for name in names for rrset in from_node(name_from_text(name), nodes[name]))
    return with_names_from(new, covers, names)


def _cover(old: Node, new: Node) -> Node:
    if CNAME in new:
        return new
    kept = {rrtype: rrset for rrtype, rrset in old.items() if not is_annotation(rrtype)}
    hidden = hidden_types(old) | hidden_types(new)
    if CNAME in old and not all(rrtype == ABSENT or is_annotation(rrtype) for rrtype in new):
        return with_marks(new, {WHOLE_NAME})
    if ALIAS in old and has_addresses(new):
        del kept[ALIAS]
        hidden.update(ADDRESS_TYPES)
    return without_alias_effects(with_marks({**kept, **new}, hidden))


def without_aliases(rrsets: RRsets, names: set[str], *, is_variant: bool) -> RRsets:
    """Leave out the ALIAS at some names. A variant still hides the zone's addresses there."""
    grouped = by_name(rrsets.values())
    remaining: list[SourceRRset] = []
    for name in names:
        node = to_node(rrset for rrset in grouped[name] if rrset.type != "ALIAS")
        if is_variant:
            node = with_marks(node, {*hidden_types(node), *ADDRESS_TYPES})
        remaining += from_node(name_from_text(name), node)
    return with_names_from(rrsets, by_key(remaining), names)


def edit_steps(name: str, old: RRsets | None, new: RRsets) -> Iterator[Step]:
    """Yield one step, unless the edit is too large for a request. `old` is None for a new variant."""
    batches = list(_batches(old or {}, new))
    if old is None and not batches:
        yield Step("records", name, None, {})
    for number, (before, after) in enumerate(batches, 1):
        note = f"part {number} of {len(batches)}" if len(batches) > 1 else ""
        yield Step("records", name, None if old is None and number == 1 else before, after, note=note)


def _batches(old: RRsets, new: RRsets) -> Iterator[tuple[RRsets, RRsets]]:
    """A name is never split. Deleted names come first, because they may be in the way of a DNAME."""
    keys = sorted(changed_keys(old, new))
    removed = by_name(old[key] for key in keys if key in old)
    added = by_name(new[key] for key in keys if key in new)
    can_be_rewritten = count(old) + count_lost(new, old) < limits.ZONE_REWRITE_RECORDS
    max_records = limits.APPLY_EDIT_RECORDS if can_be_rewritten else limits.APPLY_LARGE_ZONE_EDIT_RECORDS
    before: list[SourceRRset] = []
    after: list[SourceRRset] = []
    records = 0
    size_bytes = 0
    for name in sorted({*removed, *added}, key=lambda name: (name in added, name_order(name))):
        if records >= max_records or size_bytes >= limits.APPLY_EDIT_BYTES:
            yield by_key(before), by_key(after)
            before, after = [], []
            records = size_bytes = 0
        before += removed.get(name, ())
        after += added.get(name, ())
        for rrset in (*removed.get(name, ()), *added.get(name, ())):
            records += max(1, len(rrset.data))
            size_bytes += len(msgspec.json.encode(rrset))
    if before or after:
        yield by_key(before), by_key(after)
