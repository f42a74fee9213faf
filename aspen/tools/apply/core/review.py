"""Finds the objects of a goal that don't fit together, and what needs `--force`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from aspen.dns.zones.dormant_marks import DORMANT_MARKER
from aspen.dns.zones.source import RRsets
from aspen.dns.zones.tsig_keys import keys_named_by
from aspen.dns.zones.variant_name import split_view
from aspen.dns.zones.views import ViewDefinition, check_conflicts, check_totals
from aspen.errors import AspenError
from aspen.tools.apply.core import narrowing, records
from aspen.tools.apply.core.description import Kind, Layer, Zone, ZoneConfig, layer_name
from aspen.tools.apply.core.plan import Goal, senders_that_move

_EMPTY_CATALOG_RRSETS: Final = 3


class Problem(NamedTuple):
    kind: Kind
    name: str
    key: tuple[str, ...]
    """The key in the object's table or, for records, the name and type of the RRset."""
    reason: str


def find_problems(goal: Goal) -> Iterator[Problem]:
    if "view" in goal.objects:
        yield from _view_problems(goal)
    for name, zone in goal.wanted.zones.items():
        yield from _key_records(goal, name, zone)
        if reason := _role_problem(goal, name, zone):
            yield Problem("zone", name, (), reason)


def _key_records(goal: Goal, name: str, zone: Zone) -> Iterator[Problem]:
    """These records prevent signing. A signed zone accepts them, but keeps them where no plan sees them."""
    if zone.signing is None:
        return
    old = goal.current.zones.get(name)
    # Only a pkarr origin can be signed and have them among its ordinary records.
    kept = old.layers[""].rrsets if old and old.signing and old.layers else {}
    listed = zone.layers.get("", Layer({})).rrsets
    for rrtype in ("CDS", "CDNSKEY"):
        key = (name, rrtype)
        if key in listed and listed[key].data and not (key in kept and kept[key].data):
            reason = (
                f"Aspen generates the {rrtype} records of a zone that it signs: remove them from the file"
            )
            yield Problem("records", name, key, reason)


def undefined_keys(objects: Mapping[Kind, Collection[str]], names: Iterable[str]) -> list[str]:
    absolute = {f"{name.lower().removesuffix('.')}." for name in names if name}
    return sorted(absolute.difference(objects.get("tsig-key", absolute)))


def _final_zones(goal: Goal) -> dict[str, Zone]:
    kept = {name: zone for name, zone in goal.current.zones.items() if name not in goal.deleted_zones}
    return kept | goal.wanted.zones


def _keeps_config(goal: Goal, name: str) -> bool:
    old = goal.current.zones.get(name)
    if old is None or name in goal.deleted_zones:
        return False
    return goal.wanted.zones.get(name, old).config == old.config


def _view_problems(goal: Goal) -> Iterator[Problem]:
    def require(view: str, kind: Kind, name: str, *key: str) -> Iterator[Problem]:
        if view and view not in goal.views:
            state = "would be pruned" if view in goal.current.views else "is not defined"
            yield Problem(kind, name, key, f"the view {view} {state}: add [views.{view}]")

    for name, definition in goal.wanted.views.items():
        try:
            check_conflicts(name, goal.views)
            check_totals(goal.views)
        except AspenError as error:
            yield Problem("view", name, (), str(error))
        for key in undefined_keys(goal.objects, definition.keys):
            yield Problem("view", name, ("keys",), f"the TSIG key {key} is not defined")
    for name in goal.wanted.of("forward"):
        yield from require(split_view(name)[1], "forward", name)
    moving = senders_that_move(goal.current.views, goal.views, between_views=True)
    for name, zone in _final_zones(goal).items():
        for view in zone.config.views:
            # A zone that was restored from the history may have outlived its view.
            if view in goal.current.views or not _keeps_config(goal, name):
                yield from require(view, "zone", name, "views")
        for view in sorted({*zone.layers, *_kept_variants(goal, name)}):
            yield from require(view, "zone", name, "variants", view)
        if name not in goal.wanted.zones and narrowing.may_update(zone.config, moving):
            reason = "its updates must pause while a key or secondary moves to another view: add the zone"
            yield Problem("zone", name, (), reason)


def _kept_variants(goal: Goal, name: str) -> list[str]:
    layers = goal.current.zones[name].layers if name in goal.current.zones else {}
    deleted = {view for view, (_, new) in goal.layers.get(name, {}).items() if new is None}
    return [view for view, layer in layers.items() if view and view not in deleted and not layer.is_automatic]


def _role_problem(goal: Goal, name: str, zone: Zone) -> str:
    new = zone.config
    current = goal.current.zones.get(name)
    old = ZoneConfig() if current is None else current.config
    if new.presigned and not old.presigned:
        return "the directory has no signatures: first run `aspen zone import --presigned`"
    if current is None:
        return ""
    if goal.stays_member(current):
        return f"the catalog {current.member_of} manages this zone: remove it from the file"
    if old.is_own_catalog != new.is_own_catalog and not _is_unfinished_catalog(name, current):
        return "a zone can't become the cluster's catalog, or stop being it: delete it first"
    if new.has_source and not old.has_source and current.has_signatures:
        return "another server signs this zone: first take it over with `aspen zone secure`"
    if new.primaries and old.has_source and current.has_signatures:
        return "Aspen still signs this zone: set dnssec = false, and wait until it is unsigned"
    if new.primaries and _kept_variants(goal, name):
        return "a secondary zone can't have variants: delete them with --prune"
    return ""


def _is_unfinished_catalog(name: str, zone: Zone) -> bool:
    rrsets = zone.layers.get("", Layer({})).rrsets
    return len(rrsets) == _EMPTY_CATALOG_RRSETS and (f"version.{name}", "TXT") in rrsets


def destructive_changes(goal: Goal) -> Iterator[str]:
    """Describe each zone or variant that would lose its signatures, or over a third of its records."""
    if goal.deleted_zones and not (goal.wanted.zones or any(goal.wanted.objects.values())):
        yield "deletes everything, as the file is empty"
    elif goal.deleted_zones:
        first, *others = goal.deleted_zones
        yield f"deletes the zone {first}" + (f" and {len(others)} more" if others else "")
    for name in sorted(goal.wanted.zones.keys() & goal.current.zones.keys()):
        current = goal.current.zones[name]
        if current.signing is not None and goal.wanted.zones[name].signing is None:
            yield f"stops signing {name} and asks its parent to remove the DS record (dnssec = false)"
        if goal.wanted.zones[name].config.primaries and not current.config.primaries:
            yield f"replaces all records of {name} with those of its primaries"
        for view, (old, new) in goal.layers[name].items():
            if old is None:
                continue
            if new is None:
                if records.count(old):
                    yield f"deletes the variant {layer_name(name, view)}"
                continue
            lost = records.count_lost(old, new)
            total = records.count(old) + (records.count(current.layers[""].rrsets) if view else 0)
            if view and lost and not records.count(new):
                yield f"deletes all {lost} records of {layer_name(name, view)}"
            elif 3 * lost > total:
                yield f"deletes {lost} of the {total} records of {layer_name(name, view)}"


def known_views(goal: Goal) -> dict[str, ViewDefinition]:
    """Return the final views. If the caller may not read them, each is assumed to have clients of its own."""
    if "view" in goal.objects:
        return goal.views
    zones = (*goal.current.zones.values(), *goal.wanted.zones.values())
    return {
        view: ViewDefinition(keys=(view,)) for zone in zones for view in (*zone.config.views, *zone.layers)
    }


def outdated_aliases(goal: Goal, name: str, view: str, layers: Mapping[str, Layer]) -> Iterator[Problem]:
    """Find the ALIAS records of a widened layer that would have to be replaced, but are left to others."""
    wanted = goal.wanted.zones.get(name)
    rrsets = layers.get(view, Layer({})).rrsets
    managed: RRsets = {}
    if wanted and (goal.prune or view in ("", *wanted.layers)):
        managed = wanted.managed(view, rrsets)
    for key, alias in rrsets.items():
        is_left = alias.type == "ALIAS" and alias.data and key not in managed
        if is_left and goal.targets.may_lose_addresses(alias, name, layers):
            reason = f"the ALIAS at {alias.name} could show its target's old addresses to new clients"
            yield Problem("records", layer_name(name, view), key, reason)


def unrequested_approvals(
    goal: Goal, before: Mapping[str, RRsets], after: Mapping[str, RRsets]
) -> Iterator[Problem]:
    """Find each ALIAS that keeps its target, but gains approvals because the run deletes and restores it."""
    for zone, layers in goal.layers.items():
        for view, (old, new) in layers.items():
            layer = layer_name(zone, view)
            for alias in records.kept_aliases(old or {}, new or {}):
                first, last = (each.get(layer, {}).get(alias.key, alias) for each in (before, after))
                # A file with a mark already says what the ALIAS may not publish.
                if not alias.dormant and (gained := set(last.approved) - {zone, *first.approved}):
                    mark = " ".join((DORMANT_MARKER, *sorted(gained)))
                    reason = (
                        f"the ALIAS at {alias.name} must be set again, because its clients and addresses "
                        f"change: write `{mark}` above it, or add --publish to approve it"
                    )
                    yield Problem("records", layer, alias.key, reason)


def standing_warnings(goal: Goal) -> Iterator[str]:
    """Describe the missing keys and the DS records that stay, whether or not the run causes them."""
    for name, zone in goal.wanted.zones.items():
        yield from _missing_keys(name, zone.config, goal.objects)
        for rrset in records.unlisted_ds(goal.current, name, zone).values():
            for data in () if rrset.name in goal.deleted_zones else rrset.data:
                command = f"aspen record delete --zone {name} {rrset.name} DS '{data}'"
                yield f"a DS record stays with its delegation: add it to the file, or run `{command}`"


def _missing_keys(name: str, config: ZoneConfig, objects: Mapping[Kind, Collection[str]]) -> list[str]:
    of_primaries = (text.partition("#")[2] for text in config.primaries)
    keys = undefined_keys(objects, (*keys_named_by(config), *of_primaries))
    return [f"{name} refers to an undefined TSIG key, {key}" for key in keys]


def find_warnings(goal: Goal) -> Iterator[str]:
    """Describe the keys that go missing."""
    for name, zone in goal.wanted.zones.items():
        current = goal.current.zones.get(name, Zone(ZoneConfig()))
        known = _missing_keys(name, current.config, goal.current.objects)
        yield from (text for text in _missing_keys(name, zone.config, goal.objects) if text not in known)
