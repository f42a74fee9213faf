"""Rewrites a `ServerDescription` for a cluster at feature level 7.

Such a cluster has no negated networks, no zones in views, no forwarding rules, and no NSEC3.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from aspen.base.networks import NO_CLIENT, is_negated
from aspen.dns.wire.name import label_offsets
from aspen.limits import ZONE_SETTING_ENTRIES
from aspen.migrate.core.access import EVERYWHERE, Access, Addresses
from aspen.migrate.core.description import ServerDescription, ZoneDescription, bounded
from aspen.migrate.core.findings import Consequence, Finding


def needs_level_8(server: ServerDescription) -> bool:
    entries = [entry for view in server.views for entry in view.networks]
    for zone in server.zones:
        entries += (*zone.settings.query_acl, *zone.settings.transfer_acl, *zone.settings.update_acl)
    has_newer_zones = any(zone.settings.views or zone.uses_nsec3 for zone in server.zones)
    return bool(server.forwards) or has_newer_zones or any(map(is_negated, entries))


def for_level_7(server: ServerDescription) -> ServerDescription:
    clients = {view.name: Addresses.parse_list(view.networks) for view in server.views}
    apexes = {zone.apex for zone in server.zones}
    suffixes = dict.fromkeys(rule.suffix for rule in server.forwards)
    findings = [
        Finding(
            Consequence.NOTE,
            "the cluster is below feature level 8, so exceptions in address lists are spelled out, and a "
            "zone that only some views have refuses all other clients: upgrade all members, and migrate "
            "again",
        ),
        *(
            Finding(
                Consequence.NOT_MOVED,
                f"{suffix} was not moved, because forwarding rules need feature level 8",
            )
            for suffix in suffixes
        ),
    ]
    return dataclasses.replace(
        server,
        zones=[_rewrite_zone(zone, clients, apexes) for zone in server.zones],
        views=[
            dataclasses.replace(view, networks=tuple(clients[view.name].networks())) for view in server.views
        ],
        forwards=[],
        findings=[*server.findings, *findings],
    )


def _rewrite_zone(
    zone: ZoneDescription, clients: Mapping[str, Addresses], apexes: Collection[bytes]
) -> ZoneDescription:
    settings = zone.settings
    findings = list(zone.findings)
    queries = Access.parse_query_acl(settings.query_acl)
    admitted = queries.unsigned
    findings += _unrefused("query_acl", Access(admitted) - queries)
    if settings.views:
        admitted &= Addresses.union(clients[view] for view in settings.views)
        if any(zone.apex[offset:] in apexes for offset in label_offsets(zone.apex)[1:]):
            message = "below feature level 8, the clients of other views aren't answered from its parent zone"
            findings.append(Finding(Consequence.REFUSED, message))
    query_acl = [] if admitted == EVERYWHERE else admitted.networks() or [NO_CLIENT]
    if zone.uses_nsec3:
        message = (
            "below feature level 8, Aspen signs with NSEC instead of NSEC3, so the zone's names can be "
            "listed: upgrade all members, and migrate again"
        )
        findings.append(Finding(Consequence.WIDER_ACCESS, message))
    error = zone.error
    if Addresses.parse_all(query_acl[ZONE_SETTING_ENTRIES:]).has_real_clients:
        error = error or "its query ACL is too long without negated networks, which need feature level 8"
    settings = replace(
        settings,
        views=(),
        query_acl=bounded(query_acl, "query_acl", findings),
        transfer_acl=_without_negations(settings.transfer_acl, "transfer_acl", findings),
        update_acl=_without_negations(settings.update_acl, "update_acl", findings),
    )
    return dataclasses.replace(zone, settings=settings, findings=findings, error=error, uses_nsec3=False)


def _without_negations(acl: tuple[str, ...], setting: str, findings: list[Finding]) -> tuple[str, ...]:
    if not any(map(is_negated, acl)):
        return bounded(acl, setting, findings)
    access = Access.parse_acl(acl)
    rewritten = bounded(access.to_acl(Addresses.networks), setting, findings)
    findings += _unrefused(setting, Access.parse_acl(rewritten) - access)
    return rewritten


def _unrefused(setting: str, requests: Access) -> Iterator[Finding]:
    if requests:
        message = f"below feature level 8, {setting} can't refuse requests {requests.summary()}"
        yield Finding(Consequence.WIDER_ACCESS, message)
