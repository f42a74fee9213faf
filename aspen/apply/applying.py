"""Reads a directory and a cluster, checks everything that can be checked, and then makes the steps."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from aspen.apply.cluster import Cluster
from aspen.apply.core.description import Layer, Progress, Step, layer_name
from aspen.apply.core.dormant_aliases import DormantAliases
from aspen.apply.core.hidden_records import HiddenRecords
from aspen.apply.core.plan import Goal, plan, unprotected_zones
from aspen.apply.core.report import ApplyReport, describe_step
from aspen.apply.core.review import (
    Problem,
    find_problems,
    find_warnings,
    known_views,
    large_deletions,
    lifted_restrictions,
    outdated_aliases,
)
from aspen.apply.core.toml_text import format_value
from aspen.apply.directory import Directory
from aspen.apply.kinds import KINDS
from aspen.apply.rehearsal import Rehearsal
from aspen.apply.secret_values import Secrets
from aspen.apply.steps import make_step, require_permission
from aspen.client import NodeClient
from aspen.client.services import Services
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.export_marker import Destination
from aspen.dns.zones.variant_name import ZoneName, split_view
from aspen.errors import ClientError, ClientNotFound, ClientOutcomeUnknown, HttpError, ZoneRuleError
from aspen.http.permissions import ALL_ZONES, zone_resource


async def apply(
    client: NodeClient,
    directory: Path,
    *,
    dry_run: bool = False,
    prune: bool = False,
    force: bool = False,
    publish: bool = False,
    drift_only: bool = False,
    environment: Mapping[str, str] | None = None,
    on_plan: Callable[[ApplyReport], None] | None = None,
    progress: Progress | None = None,
) -> ApplyReport:
    """Make the cluster match a directory, as `aspen apply` does.

    `environment` has the secrets, and defaults to that of the process. `on_plan` is called before any change.
    `drift_only` is a dry run in which a difference that would need confirmation is a step like any other.

    Raises `ConfigError` for mistakes in the files. Raises `ClientError` if a request fails, with the code
    `needs_force` for a large deletion, or `changed_since` if a step would overwrite a later change.
    """
    progress = progress or (lambda *_: None)
    if drift_only:
        dry_run = force = publish = True
    files = Directory(directory)
    files.read_zone_files(progress)
    files.raise_mistakes()
    cluster = await Cluster.connect(client)
    current = await cluster.describe(files.description, progress, everything=prune)
    secrets = Secrets(files, os.environ if environment is None else environment)
    await secrets.compare(client, current)
    goal = Goal(current, files.description, prune=prune, publish=publish)
    skipped = _check_unreadable(files, goal, dry_run=dry_run)
    if not drift_only:
        _check_signing(files, goal)
    if not publish:
        _check_markers(files, goal)
        _check_publishing(files, goal)
    await _check_forwards(files, cluster, goal)
    for problem in (*find_problems(goal), *await _ask_node(cluster, goal)):
        files.report(problem)
    files.raise_mistakes()

    steps = plan(goal, secrets.changed, cluster.own_grants)
    await _rehearse(files, Rehearsal(cluster, goal, steps), progress)
    _check_unnamed_zones(files, goal)
    await _check_dormant_aliases(files, cluster, goal, steps)
    await _check_outdated_aliases(files, cluster, goal)
    await _check_hidden_records(files, cluster, goal, steps, publish=publish)
    files.raise_mistakes()
    report = ApplyReport(list(map(describe_step, steps)), [*files.warnings, *find_warnings(goal)], dry_run)
    report.skipped = skipped
    if on_plan is not None:
        on_plan(report)
    if not force and (deletions := [*secrets.revivals, *large_deletions(goal)]):
        reason = f"nothing was changed, because the plan {', and '.join(deletions)}: add --force to proceed"
        raise ClientError(0, "needs_force", reason)
    if steps and not dry_run:
        await _run(cluster, steps, secrets, report, progress)
    return report


async def _run(
    cluster: Cluster, steps: list[Step], secrets: Secrets, report: ApplyReport, progress: Progress
) -> None:
    try:
        for step in steps:
            require_permission(cluster.caller, step)
    except HttpError as error:
        raise ClientError(error.status, error.code, f"nothing was changed, because {error}") from None
    # A cluster that can't check conditions yet says so now, and not halfway.
    await cluster.client.fingerprint(steps[0].kind, steps[0].name)
    for done, step in enumerate(steps):
        progress("making changes", done, len(steps))
        try:
            warnings = await make_step(cluster, step, secrets)
        except ClientError as error:
            error.args = (f"stopped at step {done + 1} of {len(steps)}, `{report.steps[done]}`: {error}",)
            if isinstance(error, ClientOutcomeUnknown):
                error.is_resumable = True
            raise
        report.warnings += [text if step.name in text else f"{step.name}: {text}" for text in warnings]
    progress("making changes", len(steps), len(steps))


def _check_unreadable(files: Directory, goal: Goal, *, dry_run: bool) -> list[str]:
    """Return the sections of the file that the plan must leave out."""
    unreadable = [kind for kind in KINDS if kind not in goal.objects]
    named = ", ".join(KINDS[kind].section for kind in unreadable if goal.wanted.of(kind))
    if named and not dry_run:
        raise ClientError(403, "no_right", f"nothing was changed, because this token may not manage {named}")
    skipped = [KINDS[kind].section for kind in unreadable if goal.prune or goal.wanted.of(kind)]
    if skipped:
        files.warnings.append(f"the plan leaves out what this token may not read: {', '.join(skipped)}")
    return skipped


def _check_signing(files: Directory, goal: Goal) -> None:
    """Unsigning asks the parent to remove the DS record, so an omission must not start it."""
    for name, options in files.options.items():
        zone = goal.current.zones.get(name)
        if zone is not None and zone.signing is not None and options.dnssec is None:
            files.report(
                Problem("zone", name, (), "the zone is signed: add dnssec = true, or false to stop that")
            )


def _check_publishing(files: Directory, goal: Goal) -> None:
    """A forgotten key, or a file from before the zone became private, must not publish the zone."""
    for name, zone in goal.wanted.zones.items():
        old = goal.current.zones.get(name)
        if old is None:
            continue
        for key in lifted_restrictions(old.config, zone.config):
            if not files.has_key(name, key):
                kept, lifted = (format_value(getattr(each.config, key)) for each in (old, zone))
                reason = f"private names would become public: add {key} = {kept}, or {lifted} to publish them"
                files.report(Problem("zone", name, (), reason))


def _check_markers(files: Directory, goal: Goal) -> None:
    """Keep the export of private records private, as an import does."""
    views = goal.current.views | known_views(goal)
    for name, zone in goal.wanted.zones.items():
        old = goal.current.zones.get(name)
        is_reconfigured = old is None or old.config != zone.config
        for view in zone.layers:
            file = files.zone_files[layer_name(name, view)]
            destination = Destination(ZoneName(name_from_text(name), view), zone.config, views)
            for line, marker in file.markers if is_reconfigured or view in goal.layers[name] else ():
                try:
                    if warning := destination.check_marker(marker):
                        files.warnings.append(f"{file.place(line)}: {warning}")
                except ZoneRuleError as error:
                    files.mistakes.append(f"{file.place(line)}: {error.message.summary}, or add --publish")


async def _check_forwards(files: Directory, cluster: Cluster, goal: Goal) -> None:
    """Only a node knows the cluster's own addresses, to which no rule may point."""
    for name, _, rule in goal.changes("forward"):
        if rule is None:
            continue
        suffix, view = split_view(name)
        try:
            cluster.caller.require_access(ALL_ZONES, write=True)
            await cluster.zones.set_forward(suffix, rule.servers, view=view, dry_run=True)
        except HttpError:
            files.warnings.append("this token may not check whether forwarding rules point at the cluster")
            return
        except ClientError as error:
            if error.status != 400:
                raise
            files.report(Problem("forward", name, ("servers",), str(error)))


def _check_unnamed_zones(files: Directory, goal: Goal) -> None:
    for name in unprotected_zones(goal):
        reason = "a client or secondary could get the wrong variant while it changes views: add the zone"
        files.report(Problem("zone", name, (), reason))


async def _stored_layers(cluster: Cluster, goal: Goal, name: str) -> dict[str, Layer]:
    zone = goal.current.zones.get(name)
    if zone is not None and not zone.layers:
        zone = await cluster.zone(name, records=True)
    return zone.layers if zone else {}


async def _check_dormant_aliases(files: Directory, cluster: Cluster, goal: Goal, steps: list[Step]) -> None:
    aliases = DormantAliases(goal, steps)
    for name in aliases.zones():
        for problem, is_at_risk in aliases.find_unmarked(name, await _stored_layers(cluster, goal, name)):
            if is_at_risk:
                files.report(problem)
            else:
                files.warnings.append(f"{problem.name}: {problem.reason}")


async def _check_outdated_aliases(files: Directory, cluster: Cluster, goal: Goal) -> None:
    for name, zone in goal.current.zones.items():
        widened = [view for view in ("", *zone.variants) if goal.may_gain_clients(name, view)]
        is_affected = name in goal.wanted.zones or goal.targets.outdates_any
        if not (widened and is_affected and zone.config.has_source) or name in goal.deleted_zones:
            continue
        layers = await _stored_layers(cluster, goal, name)
        for view in widened:
            for problem in outdated_aliases(goal, name, view, layers):
                if goal.publish:
                    files.warnings.append(f"{problem.name}: {problem.reason}")
                else:
                    advice = "list it in a zone file, add the clients in a later run, or add --publish"
                    files.report(problem._replace(reason=f"{problem.reason}: {advice}"))


async def _check_hidden_records(
    files: Directory, cluster: Cluster, goal: Goal, steps: list[Step], *, publish: bool
) -> None:
    hidden = HiddenRecords(goal.current, steps)
    for name in hidden.parents():
        for problem in dict.fromkeys(hidden.find_revealed(name, await _stored_layers(cluster, goal, name))):
            if publish:
                files.warnings.append(f"{problem.name}: {problem.reason}")
            else:
                advice = "delete the record in an earlier run, create it in a later one, or add --publish"
                files.report(problem._replace(reason=f"{problem.reason}: {advice}"))


async def _rehearse(files: Directory, rehearsal: Rehearsal, progress: Progress) -> None:
    await rehearsal.run(progress)
    files.warnings += rehearsal.warnings
    for problem in rehearsal.problems:
        files.report(problem)


async def _ask_node(cluster: Cluster, goal: Goal) -> list[Problem]:
    """Find the mistakes that depend on the node's configuration, or on views that the caller can't list."""
    problems = []
    for name, _, config in goal.changes("check"):
        try:
            if config is not None:
                await Services(cluster.client).check(name, config, dry_run=True)
        except ClientError as error:
            if error.status not in (400, 409):
                raise
            problems.append(Problem("check", name, (), str(error)))
    for name, zone in goal.wanted.zones.items() if "view" not in goal.objects else ():
        readable = [
            view
            for view in zone.config.views
            if cluster.caller.may_read(zone_resource(name_from_text(name), view))
        ]
        for view in sorted({*readable, *zone.layers} - {"", *goal.wanted.views}):
            try:
                await cluster.source(layer_name(name, view), records=False)
            except ClientNotFound as error:
                # A missing zone has the same code. Nodes up to 0.4.0 tell the two apart only by their text.
                if error.field == "view" or f"no view {view}" in str(error):
                    key = ("variants", view) if view in zone.layers else ("views",)
                    problems.append(Problem("zone", name, key, str(error)))
    return problems
