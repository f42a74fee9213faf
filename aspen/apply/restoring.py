"""Brings a deleted zone back from the history, so that reverting its removal keeps its keys and serial.

A run restores such zones where it would create the first of them, and then plans the rest again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from aspen.apply.cluster import Cluster
from aspen.apply.core.description import Zone
from aspen.apply.core.plan import Goal
from aspen.apply.core.zone_text import name_order
from aspen.dns.zones.audience import audience
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ClientError
from aspen.zones.routes.source import DeletedZone

_REFUSALS: Final = (403, 404, 409, 422)


def find_restorable(
    cluster: Cluster, goal: Goal, refused: Collection[str]
) -> tuple[dict[str, DeletedZone], list[str]]:
    """Return the new zones that the history can restore, and a warning for each signed one that it can't."""
    restorable, warnings = {}, []
    for name, deleted in cluster.context.deleted_zones.items() if cluster.context else ():
        zone = goal.wanted.zones.get(name)
        if zone is None or name in goal.current.zones or not zone.config.has_source:
            continue
        obstacle = "the cluster has refused to restore it" if name in refused else _difference(deleted, zone)
        if not obstacle:
            restorable[name] = deleted
        elif deleted.signed or name in refused:
            warnings.append(
                f"{name} starts without the DNSSEC keys and the serial of the deleted zone, "
                f"because {obstacle}: to keep them, first run `aspen zone undo {name}`"
            )
    return restorable, warnings


def _difference(deleted: DeletedZone, zone: Zone) -> str:
    """A restored zone answers with its old records and settings until the run has edited it."""
    if set(deleted.views) != set(zone.config.views):
        return "that had other views"
    # The run that pruned it may have narrowed its ACL first. Ignored records must not gain clients, though.
    old, new = (audience({}, ZoneSettings(query_acl=each.query_acl)) for each in (deleted, zone.config))
    if not new.includes(old) or (zone.ignore and not old.includes(new)):
        return "that had another query_acl"
    if deleted.signed and zone.signing is None:
        return "the file doesn't sign it"
    if not zone.layers.keys() >= set(deleted.variants):
        return "that had more variants"
    return ""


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
