"""Computes what an object is in the middle of a run, when it may admit only whom it admits before and after.

Each result equals the old or the new value if that is narrow enough, so that most changes take one step.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from aspen.base.networks import (
    ALL_NETWORKS,
    NO_CLIENT,
    Entry,
    is_negated,
    nested_entries,
    networks,
)
from aspen.dns.zones.acl import stored_acl
from aspen.dns.zones.views import ViewDefinition
from aspen.tools.apply.core.description import Grant, Token, ZoneConfig

Texts = tuple[str, ...]

_EXPIRED: Final = datetime.fromtimestamp(1, UTC)
_NOBODY: Final = (NO_CLIENT,)


def _common(old: Texts, new: Texts) -> Texts:
    if set(old) < set(new):
        return old
    kept = set(old)
    return tuple(entry for entry in new if entry in kept)


def _with_negations(admitting: Sequence[str], old: Texts, new: Texts) -> Texts:
    """Negations without any other entry would be refused, so the result is then empty."""
    entries = tuple(dict.fromkeys((*admitting, *filter(is_negated, new + old)))) if admitting else ()
    return next((texts for texts in (new, old) if set(texts) == set(entries)), entries)


def _admitted_by_both(old: Texts, new: Texts) -> list[str]:
    """Return the networks of either list for which, in both lists, the closest enclosing entry admits."""
    sides = [{Entry(text): text for text in texts if "#" not in text} for texts in (old, new)]
    text_of = sides[0] | sides[1]
    admitted = set()
    for _, nested in nested_entries(list(text_of)):
        deciding = [next((entry for entry in reversed(nested) if entry in side), None) for side in sides]
        if all(entry is not None and not entry.is_negated for entry in deciding):
            admitted.add(text_of[nested[-1]])
    return [text for text in dict.fromkeys(new + old) if text in admitted]


def _spelled_out(acl: Texts) -> Texts:
    return acl + ALL_NETWORKS if all(map(is_negated, acl)) else acl


def _common_query_acl(old: Texts, new: Texts) -> Texts:
    if old == new or not old or not new:
        return new or old
    return _with_negations(_admitted_by_both(_spelled_out(old), _spelled_out(new)), old, new) or _NOBODY


def _common_acl(old: Texts, new: Texts) -> Texts:
    """For transfers and updates, whose entries may have keys."""
    if old in (new, _NOBODY):
        return old
    return _with_negations([entry for entry in _common(old, new) if not is_negated(entry)], old, new)


def narrow_view(old: ViewDefinition, new: ViewDefinition, taken: Collection[str]) -> ViewDefinition:
    """`taken` are the networks that other views list, before or after."""
    admitted = [text for text in _admitted_by_both(old.networks, new.networks) if text not in taken]
    common = _with_negations(admitted, old.networks, new.networks)
    for texts in (old.networks, new.networks):
        is_free = not any(text in taken for text in texts if not is_negated(text))
        if is_free and networks(common).includes(networks(texts)):
            common = texts
    return ViewDefinition(common, _common(old.keys, new.keys), _common(old.secondaries, new.secondaries))


def narrow_zone(old: ZoneConfig, new: ZoneConfig, *, has_catalog: bool) -> ZoneConfig:
    """Only the settings that restrict access differ from `old`."""
    narrow = replace(
        old,
        enabled=old.enabled and new.enabled,
        views=_common(old.views, new.views) if old.views and new.views else old.views or new.views,
        query_acl=_common_query_acl(old.query_acl, new.query_acl),
        transfer_acl=_common_acl(old.transfer_acl, new.transfer_acl),
        transfer_keys=_common(old.transfer_keys, new.transfer_keys),
        update_acl=_common_acl(old.update_acl, new.update_acl),
        update_keys=_common(old.update_keys, new.update_keys),
        update_self=_common(old.update_self, new.update_self),
        update_selfsub=_common(old.update_selfsub, new.update_selfsub),
        notify=_common(old.notify, new.notify),
    )
    if old.views and not narrow.views:
        return closed(replace(narrow, views=old.views))
    has_rules = any(each.transfer_acl or each.transfer_keys for each in (old, new))
    if has_catalog and has_rules and not (narrow.transfer_acl or narrow.transfer_keys):
        return replace(narrow, transfer_acl=_NOBODY)  # Otherwise it would inherit the catalog's rules.
    return narrow


def within_acl(zone: ZoneConfig, acl: Texts) -> ZoneConfig:
    """Refuse the queries that `acl` refuses."""
    if not acl or networks(_spelled_out(acl)).includes(networks(_spelled_out(zone.query_acl))):
        return zone
    return replace(zone, query_acl=_common_query_acl(zone.query_acl, acl))


def without_transfers(zone: ZoneConfig, senders: ViewDefinition, catalog: ZoneConfig) -> ZoneConfig:
    """Refuse all transfers if the zone may allow them to some of these keys and secondaries."""
    rules = zone if zone.transfer_acl or zone.transfer_keys else catalog
    as_updates = ZoneConfig(update_acl=rules.transfer_acl, update_keys=rules.transfer_keys)
    return replace(zone, transfer_acl=_NOBODY, transfer_keys=()) if may_update(as_updates, senders) else zone


def without_any_transfers(zone: ZoneConfig, *, has_catalog: bool) -> ZoneConfig:
    may_allow_some = has_catalog or zone.transfer_acl or zone.transfer_keys
    return replace(zone, transfer_acl=_NOBODY, transfer_keys=()) if may_allow_some else zone


def with_acls_of(zone: ZoneConfig, other: ZoneConfig) -> ZoneConfig:
    """Admit the queries and transfers that `other` admits."""
    return replace(
        zone, query_acl=other.query_acl, transfer_acl=other.transfer_acl, transfer_keys=other.transfer_keys
    )


def closed(zone: ZoneConfig) -> ZoneConfig:
    """Refuse all clients. Disabling the zone would hand its names to the parent zone or to a resolver."""
    return replace(zone, query_acl=_NOBODY, transfer_acl=_NOBODY, transfer_keys=())


def may_update(zone: ZoneConfig, senders: ViewDefinition) -> bool:
    """Return True if a zone may accept updates from some of these keys and secondaries."""
    acl = stored_acl(zone.update_acl)
    has_self_rules = bool(zone.update_self or zone.update_selfsub)
    if any(has_self_rules or key in zone.update_keys or acl.networks_for(key) for key in senders.keys):
        return True
    accepts_keys = has_self_rules or bool(zone.update_keys or acl.keys)
    return any(accepts_keys or ip_address(text).packed in acl.unsigned for text in senders.secondaries)


def without_updates(zone: ZoneConfig) -> ZoneConfig:
    return replace(zone, update_acl=(), update_keys=(), update_self=(), update_selfsub=())


def _common_rights(old: Grant | Token, new: Grant | Token) -> tuple[Texts, Texts]:
    write = _common(old.write, new.write)
    readable = _common(old.read + old.write, new.read + new.write)
    read = tuple(
        each for each in dict.fromkeys(readable) if each not in write or each in _common(old.read, new.read)
    )
    return read, write


def narrow_grant(old: Grant, new: Grant) -> Grant | None:
    if old.admin or new.admin:
        return new if old.admin else old
    read, write = _common_rights(old, new)
    return Grant(read, write) if read or write else None


def narrow_token(old: Token, new: Token) -> Token:
    """A token can't be without permissions, so it expires instead."""
    read, write = _common_rights(old, new)
    if not any(each.startswith("zone") for each in read + write):
        read = tuple(each for each in read if each != "queries")
    if not (read or write):
        return replace(old, expires=_EXPIRED)
    only = (new.only or old.only) if any(each.startswith("zone") for each in write) else ()
    return Token(read, write, only, min(filter(None, (old.expires, new.expires)), default=None))
