"""Applies a `ServerDescription` to a cluster, and compares the result with the old server.

Each step first checks what the cluster has, so a migration can be repeated, or resumed after an interruption.
"""

from __future__ import annotations

import msgspec

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.dns.answer.transfer import may_be_newer
from aspen.dns.wire.name import label_offsets, name_from_text
from aspen.errors import AspenError, ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.limits import MIGRATE_SHOWN_DIFFERENCES
from aspen.migrate.comparison import compare_with
from aspen.migrate.core.access import loopback_findings
from aspen.migrate.core.content import external_aliases
from aspen.migrate.core.delegations import check_delegations, children_by_parent
from aspen.migrate.core.description import Progress, ServerDescription, ZoneDescription, ignore_progress
from aspen.migrate.core.findings import Consequence, Finding, by_urgency, is_ok, messages
from aspen.migrate.core.older_cluster import for_level_7, needs_level_8
from aspen.migrate.forwards import move_forwards
from aspen.migrate.remote import RemoteServer
from aspen.migrate.report import MigrationReport, ZoneReport
from aspen.migrate.tsig import KeyMover
from aspen.migrate.views import move_views
from aspen.migrate.zone_mover import Migration, ZoneMover


async def migrate(
    client: NodeClient,
    server: ServerDescription,
    *,
    dry_run: bool = False,
    replace: bool = False,
    progress: Progress = ignore_progress,
) -> MigrationReport:
    """Move the zones, views and keys of `server` into the cluster, and compare each zone with the old server.

    A zone that has its own data in the cluster is overwritten only if `replace` is set. The failure of a zone
    or a key is recorded in the report. Raises `ClientError` if the cluster becomes unavailable, or
    `InputError` if the server has no zones.
    """
    if needs_level_8(server) and not await _has_level_8(client):
        server = for_level_7(server)
    if not server.zones and not server.forwards:
        raise InputError("; ".join(("the old server has no zones that can be moved", *server.problems)))
    existing = {zone["name"]: zone for zone in await NodeZones(client).list_all()}
    keys = KeyMover(client, server, dry_run=dry_run)
    key_reports = await keys.move_all(existing)
    moved_keys = {report.name for report in key_reports if report.result != "failed"}
    view_reports = await move_views(client, server, moved_keys, dry_run=dry_run, may_replace=replace)
    failed_views = {report.name for report in view_reports if report.result == "failed"}
    migration = Migration(
        client,
        RemoteServer(server.address, server.keys),
        dry_run=dry_run,
        may_replace=replace,
        has_catalog=any(zone.get("catalog") for zone in existing.values()),
        new_keys={report.name for report in key_reports if report.result == "created"},
    )
    # Children come first, so that a parent never denies the names of a child that hasn't arrived yet.
    ordered = sorted(server.zones, key=lambda zone: (-len(label_offsets(zone.apex)), zone.name))
    apexes = {*map(name_from_text, existing), *(zone.apex for zone in ordered)}
    children = children_by_parent(ordered)
    moved: list[tuple[ZoneDescription, ZoneReport]] = []
    for position, zone in enumerate(ordered, 1):
        progress(f"{'checking' if dry_run else 'moving'} {zone.name}", position, len(ordered))
        restricted = keys.restrict(zone)
        check_delegations(restricted, children[zone.apex])
        for view in (*zone.settings.views, *(variant.view for variant in zone.variants)):
            if view in failed_views:  # Its clients would get the records of another view.
                restricted.error = f"the view {view} was not moved"
        mover = ZoneMover(migration, restricted, existing.get(zone.name))
        report = await mover.run()
        if not report.error:
            report.add(*await mover.alias_findings(set(external_aliases(zone, apexes))))
            moved += zip(zone.variants, mover.variant_reports, strict=True)
        moved.append((zone, report))
    for position, (zone, report) in enumerate(moved, 1):
        if not dry_run and not report.error and zone.reference != "none":
            progress(f"comparing {zone.name}", position, len(moved))
            await _compare(migration, zone, report)
    zone_reports = sorted((report for _, report in moved), key=lambda report: report.name)
    forward_reports = await move_forwards(client, server, failed_views, dry_run=dry_run)
    server_findings = [*server.findings, *loopback_findings(ordered)]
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


async def _has_level_8(client: NodeClient) -> bool:
    try:
        await NodeZones(client).forwards()
    except ClientError as error:
        if error.code in ("level_too_low", "no_forwards"):
            return False
        raise
    return True


async def _compare(migration: Migration, zone: ZoneDescription, report: ZoneReport) -> None:
    try:
        comparison = await compare_with(NodeZones(migration.client), zone, migration.old_server)
    except (ClientUnavailable, ClientOutcomeUnknown):
        raise
    except AspenError as error:
        report.fail_comparison(str(error))
        return
    shown = comparison.differences[:MIGRATE_SHOWN_DIFFERENCES]
    report.set_comparison(msgspec.structs.replace(comparison, differences=shown))
    ours = comparison.serial
    theirs = comparison.other_serial
    if ours is not None and theirs is not None and may_be_newer(theirs, ours):
        advice = "check the serial at its primaries" if zone.primaries else "migrate again"
        report.add(
            Finding(Consequence.DIFFERENT_ANSWERS, f"the old server has the higher serial {theirs}: {advice}")
        )
