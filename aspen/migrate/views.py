"""Moves the views of a server. `ZoneMover` moves the variants that its zones have for them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.migrate.core.description import ServerDescription, ViewDescription
from aspen.migrate.report import ViewReport


async def move_views(
    client: NodeClient,
    server: ServerDescription,
    moved_keys: Collection[str],
    *,
    dry_run: bool,
    may_replace: bool,
) -> list[ViewReport]:
    """Create or update the server's views. Raises `ClientError` if the cluster is unavailable."""
    if not server.views:
        return []  # The cluster may be too old to have views.
    zones = NodeZones(client)
    existing = {view["name"]: view for view in await zones.views()}
    migrated = {zone.name for zone in server.zones}
    reports = []
    for view in server.views:
        report = ViewReport(view.name, "created", view.networks, view.keys, view.secondaries)
        reports.append(report)
        try:
            if missing := [key for key in view.keys if key not in moved_keys]:
                raise InputError(f"its key {missing[0]} was not moved")
            if view.name in existing:
                _plan_update(view, existing[view.name], migrated, report, may_replace=may_replace)
            if report.result != "unchanged" and not dry_run:
                await zones.set_view(
                    view.name, networks=view.networks, keys=view.keys, secondaries=view.secondaries
                )
        except (ClientUnavailable, ClientOutcomeUnknown):
            raise
        except (ClientError, InputError) as error:
            report.result = "failed"
            report.problems.append(str(error))
    return reports


def _plan_update(
    view: ViewDescription,
    existing: Mapping[str, Any],
    migrated: Collection[str],
    report: ViewReport,
    *,
    may_replace: bool,
) -> None:
    """Report what changes in an existing view. Raises `InputError` if that would affect other zones."""
    old = {*existing["networks"], *existing["keys"], *existing["secondaries"]}
    new = {*view.networks, *view.keys, *view.secondaries}
    report.result = "unchanged" if old == new else "updated"
    other_zones = [zone for zone in existing["zones"] if zone not in migrated]
    if old != new and other_zones and not may_replace:
        raise InputError(
            f"the cluster has other clients in this view, and {other_zones[0]} has a variant for it: "
            "add --replace to overwrite them"
        )
    if removed := sorted(old - new):
        report.problems.append(f"it no longer has {', '.join(removed)}")
