"""Reads a directory and a cluster, checks everything that can be checked, and then makes the steps."""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from aspen.client import NodeClient
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.variant_name import ZoneName, split_view
from aspen.dns.zones.views import ViewDefinition
from aspen.errors import ClientError, ClientOutcomeUnknown, ZoneError
from aspen.tools.apply.cluster import Cluster
from aspen.tools.apply.core.description import Description, Layer, Progress, Step, TsigKey, layer_name
from aspen.tools.apply.core.dormant_aliases import DormantAliases
from aspen.tools.apply.core.hidden_records import HiddenRecords
from aspen.tools.apply.core.plan import Goal, plan, unprotected_zones
from aspen.tools.apply.core.report import ApplyReport, count_changes, describe_step, net_changes
from aspen.tools.apply.core.review import (
    Problem,
    destructive_changes,
    find_problems,
    find_warnings,
    known_views,
    outdated_aliases,
    standing_warnings,
    undefined_keys,
    unrequested_approvals,
)
from aspen.tools.apply.directory import Directory
from aspen.tools.apply.dry_run import DryRun
from aspen.tools.apply.kinds import KINDS
from aspen.tools.apply.new_warnings import new_warnings
from aspen.tools.apply.secret_values import Secrets
from aspen.tools.apply.steps import Writer, make_step
from aspen.zones.privacy import check_export

_ANY_SECRET: Final = "A" * 44


class _Options(NamedTuple):
    dry_run: bool
    prune: bool
    publish: bool
    strict: bool
    drift_only: bool
    environment: Mapping[str, str]


class _Plan(NamedTuple):
    cluster: Cluster
    goal: Goal
    steps: list[Step]
    secrets: Secrets
    writer: Writer
    forbidden: str
    """Why the caller may not make the steps, if that is so."""
    report: ApplyReport


async def apply(
    client: NodeClient,
    directory: Path,
    *,
    dry_run: bool = False,
    prune: bool = False,
    force: bool = False,
    publish: bool = False,
    strict: bool = False,
    drift_only: bool = False,
    environment: Mapping[str, str] | None = None,
    on_plan: Callable[[ApplyReport], None] | None = None,
    progress: Progress | None = None,
) -> ApplyReport:
    """Make the cluster match a directory, as `aspen apply` does.

    `environment` has the secrets, and defaults to that of the process. `on_plan` is called before any change.
    `drift_only` is a dry run in which a difference that would need confirmation is a step like any other.

    Raises `ConfigError` for mistakes in the files. Raises `ClientError` if a request fails, with the code
    `needs_force` for a destructive change, `new_warnings` for `strict`, or `changed_since` if a step would
    overwrite a later change.
    """
    progress = progress or (lambda *_: None)
    if drift_only:
        dry_run = force = publish = True
    options = _Options(
        dry_run, prune, publish, strict, drift_only, os.environ if environment is None else environment
    )
    planned = await _plan(client, directory, options, progress)
    report = planned.report
    if on_plan is not None:
        on_plan(report)
    _check_confirmed(planned, force=force, strict=strict)
    if dry_run or not planned.steps:
        return report
    if planned.forbidden:
        raise ClientError(403, "no_right", f"nothing was changed, because {planned.forbidden}")
    await _run(planned, progress)
    return report


async def validate(directory: Path, *, strict: bool = False, progress: Progress | None = None) -> ApplyReport:
    """Check a directory without a cluster, as `aspen apply --offline` does. The report has only warnings.

    Raises `ConfigError` for mistakes, and with `strict`, `ClientError` for any warning.
    """
    progress = progress or (lambda *_: None)
    files = _read(Directory(directory), progress)
    wanted = files.description
    # Only the cluster has the records of presigned zones.
    wanted.zones = {name: zone for name, zone in wanted.zones.items() if not zone.config.presigned}
    has_all_views = _invent_missing_objects(wanted)
    goal = Goal(Description(objects={"view": {}, "forward": {}, "tsig-key": {}}), wanted, prune=False)
    for problem in find_problems(goal):
        files.report(problem)
    files.raise_mistakes()
    writer = Writer(dict.fromkeys((("tsig-key", name) for name in wanted.of("tsig-key")), _ANY_SECRET))
    dry_run = DryRun(goal, plan(goal, (), ()), writer, (), progress)
    await dry_run.on_empty_cluster()
    for problem in dry_run.problems:
        files.report(problem)
    files.raise_mistakes()
    findings = (each for each in dry_run.findings if has_all_views or each.details.type)
    warnings = list(dict.fromkeys((*files.warnings, *new_warnings(files, goal, findings))))
    if strict:
        _refuse_warnings(warnings, "--strict allows no warning")
    return ApplyReport([], warnings, dry_run=True)


def _invent_missing_objects(wanted: Description) -> bool:
    """Add the views and TSIG keys that only the cluster may define. Return False if a view was missing."""
    used = {view for zone in wanted.zones.values() for view in (*zone.config.views, *zone.layers)}
    used |= {split_view(name)[1] for name in wanted.of("forward")}
    missing = used - {"", *wanted.views}
    wanted.views.update({view: ViewDefinition(keys=(f"{view}.",)) for view in missing})
    keys = [key for view in wanted.views.values() for key in view.keys]
    keys += (text.partition("#")[2] for zone in wanted.zones.values() for text in zone.config.primaries)
    wanted.of("tsig-key").update(dict.fromkeys(undefined_keys(wanted.objects, keys), TsigKey()))
    return not missing


def _read(files: Directory, progress: Progress) -> Directory:
    files.read_zone_files(progress)
    files.raise_mistakes()
    return files


async def _plan(client: NodeClient, directory: Path, options: _Options, progress: Progress) -> _Plan:
    files = _read(Directory(directory), progress)
    cluster = await Cluster.connect(client)
    current = await cluster.describe(files.description, progress, everything=options.prune)
    secrets = Secrets(files, options.environment)
    await secrets.compare(client, current)
    goal = Goal(current, files.description, prune=options.prune, publish=options.publish)
    skipped = _check_unreadable(files, goal, dry_run=options.dry_run)
    if not options.drift_only:
        _check_signing(files, goal)
    if not options.publish:
        _check_markers(files, goal)
    for problem in find_problems(goal):
        files.report(problem)
    files.raise_mistakes()

    steps = plan(goal, secrets.changed, cluster.own_grants)
    writer = Writer(secrets.values, await cluster.deleted_keys() if steps else ())
    dry_run = DryRun(goal, steps, writer, set(_opened_zones(files, goal)), progress)
    await dry_run.on_node(client)
    _check_dry_run(files, goal, dry_run)
    _check_unnamed_zones(files, goal)
    await _check_dormant_aliases(files, cluster, goal, steps)
    new = await _check_outdated_aliases(files, cluster, goal)
    new += await _check_hidden_records(files, cluster, goal, steps)
    new += _unused_keys(goal, writer.deleted_keys)
    files.raise_mistakes()

    new = list(dict.fromkeys((*new_warnings(files, goal, dry_run.findings), *dry_run.warnings, *new)))
    new += find_warnings(goal)
    changes = [
        each._replace(note="with the keys of the deleted zone") if writer.resumes_signing(each) else each
        for each in net_changes(steps, dry_run.before, dry_run.after)
    ]
    report = ApplyReport(
        list(map(describe_step, steps)),
        list(dict.fromkeys((*files.warnings, *standing_warnings(goal), *new))),
        options.dry_run,
        skipped,
        cluster=await cluster.name(),
        changes=list(map(describe_step, changes)),
        totals=count_changes(changes),
        unlisted=list(goal.unlisted()),
        new_warnings=new,
        missing_secrets=secrets.missing,
    )
    return _Plan(cluster, goal, steps, secrets, writer, dry_run.forbidden, report)


def _check_dry_run(files: Directory, goal: Goal, dry_run: DryRun) -> None:
    approvals = () if goal.publish else unrequested_approvals(goal, dry_run.before, dry_run.after)
    for problem in (*approvals, *dry_run.problems):
        files.report(problem)
    if dry_run.forbidden and not goal.current.has_all_zones:
        files.warnings.append("only the records were checked, because this token may not read all zones")
    elif dry_run.forbidden and goal.changes("forward"):
        files.warnings.append("forwarding loops weren't checked, because this token may not set rules")


def _unused_keys(goal: Goal, deleted_keys: Container[str]) -> list[str]:
    return [
        f"{name} was signed when it was deleted, and is bogus if its parent still has the DS record: "
        "to keep its keys, write dnssec = true"
        for name, zone in goal.wanted.zones.items()
        if name not in goal.current.zones and zone.config.has_source and zone.signing is None
        if name in deleted_keys
    ]


def _check_confirmed(planned: _Plan, *, force: bool, strict: bool) -> None:
    if strict:
        _refuse_warnings(
            planned.report.new_warnings, "nothing was changed, because --strict allows no new warning"
        )
    if not force and (changes := [*planned.secrets.revivals, *destructive_changes(planned.goal)]):
        reason = f"nothing was changed, because the plan {', and '.join(changes)}: add --force to proceed"
        raise ClientError(0, "needs_force", reason)


def _refuse_warnings(warnings: list[str], reason: str) -> None:
    if warnings:
        raise ClientError(0, "new_warnings", "\n  ".join((f"{reason}:", *warnings)))


async def _run(planned: _Plan, progress: Progress) -> None:
    steps, report = planned.steps, planned.report
    for done, step in enumerate(steps):
        progress("making changes", done, len(steps))
        fingerprint = planned.secrets.fingerprints.pop((step.kind, step.name), None)
        try:
            notes = await make_step(planned.cluster, step, planned.writer, fingerprint)
        except ClientError as error:
            error.args = (f"stopped at step {done + 1} of {len(steps)}, `{report.steps[done]}`: {error}",)
            if isinstance(error, ClientOutcomeUnknown):
                error.is_resumable = True
            raise
        report.notes += (f"{step.name}: {text}" for text in notes)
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


def _opened_zones(files: Directory, goal: Goal) -> Iterator[str]:
    """A file names all clients by spelling out that a restriction is empty, but not by omitting it."""
    for name, zone in goal.wanted.zones.items():
        old = goal.current.zones.get(name, zone).config
        keys = ("views", "query_acl", "member_query_acl")
        lifted = [key for key in keys if getattr(old, key) and not getattr(zone.config, key)]
        if lifted and all(files.has_key(name, key) for key in lifted):
            yield name


def _check_markers(files: Directory, goal: Goal) -> None:
    """Keep the export of private records private, as an import does."""
    views = goal.current.views | known_views(goal)
    for name, zone in goal.wanted.zones.items():
        old = goal.current.zones.get(name)
        is_reconfigured = old is None or old.config != zone.config
        for view in zone.layers:
            file = files.zone_files[layer_name(name, view)]
            layer = ZoneName(name_from_text(name), view)
            for line, marker in file.markers if is_reconfigured or view in goal.layers[name] else ():
                try:
                    check_export(views, layer, zone.config, marker)
                except ZoneError as error:
                    files.mistakes.append(f"{file.place(line)}: {error.message.summary}, or add --publish")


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


async def _check_outdated_aliases(files: Directory, cluster: Cluster, goal: Goal) -> list[str]:
    problems: list[Problem] = []
    for name, zone in goal.current.zones.items():
        widened = [view for view in ("", *zone.variants) if goal.may_gain_clients(name, view)]
        is_affected = name in goal.wanted.zones or goal.targets.outdates_any
        if not (widened and is_affected and zone.config.has_source) or name in goal.deleted_zones:
            continue
        layers = await _stored_layers(cluster, goal, name)
        for view in widened:
            problems += outdated_aliases(goal, name, view, layers)
    return _need_publish(files, goal, problems, "list it in a zone file, add the clients in a later run")


async def _check_hidden_records(
    files: Directory, cluster: Cluster, goal: Goal, steps: list[Step]
) -> list[str]:
    hidden = HiddenRecords(goal.current, steps)
    problems: list[Problem] = []
    for name in hidden.parents():
        problems += dict.fromkeys(hidden.find_revealed(name, await _stored_layers(cluster, goal, name)))
    return _need_publish(
        files, goal, problems, "delete the record in an earlier run, create it in a later one"
    )


def _need_publish(files: Directory, goal: Goal, problems: list[Problem], advice: str) -> list[str]:
    """Report the problems as mistakes or, if the run may publish, return them as warnings."""
    if goal.publish:
        return [f"{problem.name}: {problem.reason}" for problem in problems]
    for problem in problems:
        files.report(problem._replace(reason=f"{problem.reason}: {advice}, or add --publish"))
    return []
