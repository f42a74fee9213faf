"""Applies a `ServerDescription` to a cluster, and compares the result with the old server.

Each step first checks what the cluster has, so a migration can be repeated, or resumed after an interruption.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from aspen.client import NodeClient
from aspen.client.conditions import publishing
from aspen.client.zones import NodeZones
from aspen.dns.answer.transfer import may_be_newer
from aspen.dns.wire.name import label_offsets, name_from_text
from aspen.errors import AspenError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate.access_check import AccessCheck
from aspen.tools.migrate.comparison import compare_with, preview_comparison
from aspen.tools.migrate.core.access import loopback_findings
from aspen.tools.migrate.core.content import external_aliases
from aspen.tools.migrate.core.delegations import check_delegations, children_by_parent
from aspen.tools.migrate.core.description import (
    Progress,
    ServerDescription,
    ZoneDescription,
    absolute_name,
    ignore_progress,
)
from aspen.tools.migrate.core.findings import Consequence, Finding, by_urgency, is_ok, messages
from aspen.tools.migrate.forwards import move_forwards
from aspen.tools.migrate.preview import Preview
from aspen.tools.migrate.remote import RemoteServer
from aspen.tools.migrate.report import MigrationReport, ZoneReport
from aspen.tools.migrate.tsig import KeyMover
from aspen.tools.migrate.views import move_views
from aspen.tools.migrate.zone_mover import Migration, ZoneMover

if TYPE_CHECKING:
    from aspen.client import responses


async def migrate(
    client: NodeClient,
    server: ServerDescription,
    *,
    dry_run: bool = False,
    replace: bool = False,
    publish: bool = False,
    progress: Progress = ignore_progress,
) -> MigrationReport:
    """Move the zones, views and keys of `server` into the cluster, and compare each zone with the old server.

    A zone that has its own data in the cluster is overwritten only if `replace` is set. The failure of a zone
    or a key is recorded in the report. Raises `ClientError` if the cluster becomes unavailable, or
    `InputError` if the server has no zones. `publish` lets private records get a wider audience.
    """
    with publishing(publish):
        return await _migrate(client, server, progress, dry_run=dry_run, replace=replace)


async def _migrate(
    client: NodeClient, server: ServerDescription, progress: Progress, *, dry_run: bool, replace: bool
) -> MigrationReport:
    server = server.with_added_problems()
    if not server.zones and not server.forwards:
        raise InputError(
            "; ".join(("the old server has no zones that can be moved", *messages(server.findings)))
        )
    existing = {zone["name"]: zone for zone in await NodeZones(client).list_all()}
    keys = KeyMover(client, server, dry_run=dry_run)
    key_reports = await keys.move_all(existing)
    moved_keys = {report.name for report in key_reports if report.result != "failed"}
    view_reports = await move_views(client, server, moved_keys, dry_run=dry_run, may_replace=replace)
    failed_views = {report.name for report in view_reports if report.result == "failed"}
    new_keys = {report.name for report in key_reports if report.result == "created"}
    migration = Migration(
        client,
        RemoteServer(server.address, server.keys),
        preview=Preview(client, server, existing, new_keys) if dry_run else None,
        may_replace=replace,
        has_catalog=any(zone.get("catalog") for zone in existing.values()),
    )
    # Children come first, so that a parent never denies the names of a child that hasn't arrived yet.
    ordered = sorted(server.zones, key=lambda zone: (-len(label_offsets(zone.apex)), zone.name))
    apexes = {*map(name_from_text, existing), *(zone.apex for zone in ordered)}
    others = await _other_zones(client, server, existing)
    disabled = {name for name, zone in existing.items() if not zone["settings"]["enabled"]}
    served = {zone.name for zone in others} - disabled
    children = children_by_parent([*ordered, *others])
    access = await AccessCheck.create(server)
    moved: list[tuple[ZoneDescription, ZoneReport]] = []
    for position, zone in enumerate(ordered, 1):
        progress(f"{'checking' if dry_run else 'moving'} {zone.name}", position, len(ordered))
        restricted = keys.restrict(zone)
        check_delegations(restricted, children[zone.apex], served)
        for view in (*zone.settings.views, *(variant.view for variant in zone.variants)):
            if view in failed_views:  # Its clients would get the records of another view.
                restricted.error = f"the view {view} was not moved"
        await access.check(restricted, existing[zone.name]["settings"] if zone.name in existing else {})
        mover = ZoneMover(migration, restricted, existing.get(zone.name))
        report = await mover.run()
        if not report.error:
            report.add(*await mover.alias_findings(set(external_aliases(zone, apexes))))
            moved += zip(zone.variants, mover.variant_reports, strict=True)
        moved.append((zone, report))
    for position, (zone, report) in enumerate(moved, 1):
        if not report.error and zone.reference != "none":
            progress(f"comparing {zone.name}", position, len(moved))
            await (_preview_comparison if dry_run else _compare)(migration, zone, report)
    zone_reports = sorted((report for _, report in moved), key=lambda report: report.name)
    forward_reports = await move_forwards(client, server, failed_views, dry_run=dry_run)
    server_findings = [*server.findings, *loopback_findings(ordered), *access.findings()]
    parts = (*key_reports, *view_reports, *forward_reports, *zone_reports)
    findings = by_urgency([*server_findings, *(finding for part in parts for finding in part.findings)])
    return MigrationReport(
        str(migration.old_server),
        dry_run,
        zone_reports,
        key_reports,
        messages(server_findings),
        ok=is_ok(findings),
        views=view_reports,
        forwards=forward_reports,
        findings=findings,
    )


async def _other_zones(
    client: NodeClient, server: ServerDescription, existing: Mapping[str, responses.ZoneDetails]
) -> list[ZoneDescription]:
    """Describe the other zones and pkarr origins of the cluster, which a signed parent must delegate."""
    dns = (await client.status()).get("dns")
    views: dict[str, Sequence[str]] = dict.fromkeys(map(absolute_name, dns["origins"] if dns else ()), ())
    views |= {name: zone["settings"].get("views", ()) for name, zone in existing.items()}
    names = views.keys() - {zone.name for zone in server.zones}
    return [
        ZoneDescription(name_from_text(name), ZoneSettings(views=tuple(views[name])))
        for name in sorted(names)
    ]


async def _preview_comparison(migration: Migration, zone: ZoneDescription, report: ZoneReport) -> None:
    try:
        comparison = await preview_comparison(zone, migration.old_server)
    except AspenError as error:
        report.add(Finding(Consequence.NOT_COMPARED, str(error)))
        return
    if comparison.different and not zone.primaries:  # A secondary zone's records will come from elsewhere.
        report.set_comparison(comparison)


async def _compare(migration: Migration, zone: ZoneDescription, report: ZoneReport) -> None:
    try:
        comparison = await compare_with(NodeZones(migration.client), zone, migration.old_server)
    except ClientUnavailable, ClientOutcomeUnknown:
        raise
    except AspenError as error:
        report.fail_comparison(str(error))
        return
    report.serial = comparison.serial
    report.set_comparison(comparison)
    ours = comparison.serial
    theirs = comparison.other_serial
    if ours is not None and theirs is not None and may_be_newer(theirs, ours):
        advice = "check the serial at its primaries" if zone.primaries else "migrate again"
        report.add(
            Finding(Consequence.DIFFERENT_ANSWERS, f"the old server has the higher serial {theirs}: {advice}")
        )
