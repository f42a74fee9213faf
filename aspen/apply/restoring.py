"""Brings a deleted zone back from the history, so that reverting its removal keeps its keys and serial.

A run restores such zones where it would create the first of them, and then plans the rest again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from msgspec.structs import asdict

from aspen.apply.cluster import Cluster
from aspen.apply.core.description import Zone, ZoneConfig
from aspen.apply.core.narrowing import narrow_zone
from aspen.apply.core.plan import Goal
from aspen.apply.core.zone_text import name_order
from aspen.dns.answer.transfer import may_be_newer
from aspen.dns.zones.audience import audience
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ClientError
from aspen.zones.routes.source import DeletedZone

_REFUSALS: Final = (403, 404, 409, 422)
_PERMISSIONS: Final = (
    "transfer_acl",
    "transfer_keys",
    "update_acl",
    "update_keys",
    "update_self",
    "update_selfsub",
)


def find_restorable(
    cluster: Cluster, goal: Goal, refused: Collection[str]
) -> tuple[dict[str, DeletedZone], list[str]]:
    """Return the new zones that the history can restore, and a warning for each loss that matters."""
    restorable, warnings = {}, []
    for name, deleted in cluster.context.deleted_zones.items() if cluster.context else ():
        zone = goal.wanted.zones.get(name)
        if zone is None or name in goal.current.zones or not zone.config.has_source:
            continue
        if not deleted.signed and _has_newer_serial(name, zone, deleted):
            continue  # The history has nothing to add, and secondaries may need the file's serial.
        obstacle = _difference(goal, deleted, zone)
        if name in refused:
            obstacle = "the cluster has refused to restore it"
        has_secondaries = bool(deleted.settings.transfer_acl or deleted.settings.transfer_keys)
        if not obstacle:
            restorable[name] = deleted
        elif deleted.signed or has_secondaries or name in refused:
            lost = "the DNSSEC keys and the serial" if deleted.signed else "the serial"
            warnings.append(
                f"{name} starts without {lost} of the deleted zone, because {obstacle}: "
                f"to restore it as it was, first run `aspen zone undo {name}`"
            )
    return restorable, warnings


def _has_newer_serial(name: str, zone: Zone, deleted: DeletedZone) -> bool:
    serials = (int(text.split()[2]) for text in zone.layers[""].rrsets[name, "SOA"].data)
    return any(may_be_newer(serial, deleted.serial) for serial in serials)


def _difference(goal: Goal, deleted: DeletedZone, zone: Zone) -> str:
    """A restored zone answers with its old records and settings until the run has edited it."""
    old, new = ZoneConfig(**asdict(deleted.settings)), zone.config
    if set(old.views) != set(new.views):
        return "that had other views"
    # The run that pruned it may have narrowed its ACL first. Ignored records must not gain clients, though.
    before, after = (audience({}, ZoneSettings(query_acl=each.query_acl)) for each in (old, new))
    if not after.includes(before) or (zone.ignore and not before.includes(after)):
        return "that had another query_acl"
    if old.enabled != new.enabled and (old.enabled or zone.ignore):
        return f"that was {'enabled' if old.enabled else 'disabled'}"
    has_catalog = any(each.config.is_own_catalog for each in goal.current.zones.values())
    narrow = narrow_zone(old, new, has_catalog=has_catalog or not goal.current.has_all_zones)
    for key in _PERMISSIONS:
        if set(getattr(narrow, key)) != set(getattr(old, key)):
            return f"that had another {key}"
    if deleted.signed and zone.signing is None:
        return "the file doesn't sign it"
    if not zone.layers.keys() >= set(deleted.variants):
        return "that had more variants"
    if _may_have_private_zones(goal):
        for owner, target in deleted.aliases.items():
            alias = zone.layers[""].rrsets.get((owner, "ALIAS"))
            if alias is None or alias.dormant or target.lower() not in map(str.lower, alias.data):
                return f"its ALIAS at {owner} would be set anew, and might publish a private target"
    return ""


def _may_have_private_zones(goal: Goal) -> bool:
    zones = (*goal.current.zones.values(), *goal.wanted.zones.values())
    return not goal.current.has_all_zones or any(each.config.views or each.config.query_acl for each in zones)


async def restore(cluster: Cluster, zones: dict[str, DeletedZone]) -> list[str]:
    """Return the zones that were refused. A child comes before its parent, whose records it may hide."""
    refused = []
    for name in sorted(zones, key=name_order, reverse=True):
        try:
            await cluster.zones.undo(name, number=zones[name].number)
        except ClientError as error:
            if error.status not in _REFUSALS:
                raise
            refused.append(name)
    return refused
