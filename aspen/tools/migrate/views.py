"""Moves the views of a server. `ZoneMover` moves the variants that its zones have for them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import msgspec

from aspen.base.networks import has_only_negations, is_negated
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.dns.zones.variant_name import check_view_name
from aspen.dns.zones.views import ViewDefinition, check_conflicts, check_totals, normalize_view
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, InputError, ViewError
from aspen.tools.migrate.core.description import ServerDescription
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.report import ForwardReport, ViewReport

if TYPE_CHECKING:
    from aspen.client import responses

_LISTS: Final = ("networks", "keys", "secondaries")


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
        return []
    zones = NodeZones(client)
    existing = {view["name"]: view for view in await zones.views()}
    migrated = {zone.name for zone in server.zones}
    reports = [
        ViewReport(view.name, "created", view.networks, view.keys, view.secondaries) for view in server.views
    ]
    for report in reports:
        with recording_failure(report):
            if missing := [key for key in report.keys if key not in moved_keys]:
                raise InputError(f"its key {missing[0]} was not moved")
            normalize_view(ViewDefinition(report.networks, report.keys, report.secondaries))  # Validate it.
            if report.name in existing:
                _plan_update(report, existing[report.name], migrated, may_replace=may_replace)
    set_view = _PreviewedViews(existing).set_view if dry_run else zones.set_view
    # A client can be in only one view, so it must leave its old view before it joins another.
    for report in reports:
        if report.result == "updated":
            old = existing[report.name]
            kept = {name: [entry for entry in getattr(report, name) if entry in old[name]] for name in _LISTS}
            # Without all exceptions of both lists, the view would grow in between.
            networks = [*kept["networks"], *filter(is_negated, (*old["networks"], *report.networks))]
            kept["networks"] = [] if has_only_negations(networks) else list(dict.fromkeys(networks))
            with recording_failure(report):
                await set_view(
                    report.name, networks=kept["networks"], keys=kept["keys"], secondaries=kept["secondaries"]
                )
    for report in reports:
        if report.result in ("created", "updated"):
            with recording_failure(report):
                await set_view(report.name, **{name: getattr(report, name) for name in _LISTS})
    return reports


class _PreviewedViews:
    """A copy of the cluster's views for a dry run, which changes under the cluster's rules."""

    def __init__(self, existing: Mapping[str, responses.ViewDetails]) -> None:
        self._views = msgspec.convert(existing, dict[str, ViewDefinition])

    async def set_view(
        self, name: str, *, networks: Sequence[str], keys: Sequence[str], secondaries: Sequence[str]
    ) -> None:
        name = check_view_name(name)
        definition = ViewDefinition(tuple(networks), tuple(keys), tuple(secondaries))
        views = self._views | {name: normalize_view(definition)}
        check_totals(views)
        check_conflicts(name, views)
        self._views = views


@contextmanager
def recording_failure(report: ViewReport | ForwardReport) -> Iterator[None]:
    try:
        yield
    except ClientUnavailable, ClientOutcomeUnknown:
        raise
    except (ClientError, InputError, ViewError) as error:
        report.result = "failed"
        report.add(Finding(Consequence.NOT_MOVED, str(error)))


def _plan_update(
    report: ViewReport, existing: responses.ViewDetails, migrated: Collection[str], *, may_replace: bool
) -> None:
    """Report what changes in an existing view. Raises `InputError` if that would affect other zones."""
    old = {entry for name in _LISTS for entry in existing[name]}
    new = {entry for name in _LISTS for entry in getattr(report, name)}
    report.result = "unchanged" if old == new else "updated"
    dependent = (*existing["zones"], *existing.get("private_zones", ()))
    other_zones = [zone for zone in dependent if zone not in migrated]
    if old != new and other_zones and not may_replace:
        raise InputError(
            f"the cluster has other clients in this view, and {other_zones[0]} depends on it: "
            "add --replace to overwrite them"
        )
    if removed := sorted(old - new):
        report.add(Finding(Consequence.NOTE, f"it no longer has {', '.join(removed)}"))
