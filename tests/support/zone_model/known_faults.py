"""The operations that a walk leaves out, because Aspen is known to contradict its manual there.

The model has the right result for each of them, and `tests/dns/test_zone_model.py` has an example that is
expected to fail. Remove the condition here when you fix one.
"""

from tests.support.zone_model.model import ADDRESSES, VIEWS, Change, Zone, differing


def is_known_fault(old: Zone, new: Zone, view: str, method: str, arguments: tuple) -> bool:
    if method == "load" and _drops_commented_alias(old, new, view):
        return True
    if method == "load" and _imports_lone_apex_alias(new, view, *arguments):
        return True
    if method == "change" and _empties_inherited_alias(old, new, view, *arguments):
        return True
    if method == "undo" and _restores_alias_over_cname(old, new, view):
        return True
    if method != "undo" and _uncovers_alias(old, new, view):
        return True
    return _variant_meets_placeholder(new)


def _drops_commented_alias(old: Zone, new: Zone, view: str) -> bool:
    """An import keeps the comment of an ALIAS that it deletes."""
    before = old.shown(view)
    dropped = before.aliased() - new.shown(view).aliased()
    dropped |= old.layers[view].aliased() - new.layers[view].aliased()
    return any((name, "ALIAS") in before.comments for name in dropped)


def _imports_lone_apex_alias(new: Zone, view: str, text: str) -> bool:
    """A file of differences with only an ALIAS at the apex doesn't hide the zone's addresses."""
    return "SOA" not in text and new.layers[view].types("@") == {"ALIAS"}


def _empties_inherited_alias(old: Zone, new: Zone, view: str, changes: list[Change]) -> bool:
    """Hiding the last addresses of an inherited ALIAS leaves a placeholder in the variant."""
    after = new.shown(view)
    lost = old.shown(view).aliased() - old.layers[view].aliased() - after.aliased() - {"@"}
    names = {change.name for change in changes if change.op == "delete" and change.type in ADDRESSES}
    return any(after.types(name).isdisjoint(ADDRESSES) for name in lost & names)


def _uncovers_alias(old: Zone, new: Zone, view: str) -> bool:
    """If an import or the deletion of a name removes what overrode the zone's ALIAS, the view inherits it."""
    overridden = old.layers[""].aliased() - old.shown(view).aliased() - new.shown(view).aliased()
    return not overridden.isdisjoint(_hidden_addresses(new, view) - _hidden_addresses(old, view))


def _hidden_addresses(zone: Zone, view: str) -> set[str]:
    return {name for name, rrtypes in zone.layers[view].hidden.items() if rrtypes.issuperset(ADDRESSES)}


def _restores_alias_over_cname(old: Zone, new: Zone, view: str) -> bool:
    """An undo restores a variant's ALIAS without its placeholder, so the zone's CNAME displaces it."""
    changed = differing(old.layers[view].records, new.layers[view].records)
    restored = {name for name, _ in changed} & new.layers[view].aliased()
    return any("CNAME" in new.layers[""].types(name) for name in restored)


def _variant_meets_placeholder(zone: Zone) -> bool:
    """A variant inherits and hides the zone's placeholder like any record, regardless of the ALIAS."""
    settled = zone.copy()
    settled.follow_aliases()
    with_placeholder = {name for name, rrtype in settled.layers[""].served() if rrtype == "HINFO"}
    variants = [settled.layers[view] for view in VIEWS]
    return any(
        name in own.hidden or own.types(name) - {"TXT"} for own in variants for name in with_placeholder
    )
