"""`aspen export` and `aspen apply`: keep a cluster's configuration in a directory."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from aspen.cli.command import argument, option
from aspen.cli.common import Nodes, printable, warn
from aspen.cli.dry_run import DryRun
from aspen.cli.failures import Exit
from aspen.errors import InputError

if TYPE_CHECKING:
    from aspen.apply import ApplyReport

# A terminal shows this many lines of each step.
_APPLY_SHOWN_LINES: Final = 50
# The interval between progress messages.
_APPLY_PROGRESS_MS: Final = 2_000

_COLORS: Final = {"+": "green", "-": "red"}

Directory = Annotated[Path, argument("DIR", "The directory with dns.toml and the zone files.")]


def export(
    nodes: Nodes,
    directory: Directory,
    force: Annotated[bool, option("--force", "Overwrite the files that differ from the cluster.")] = False,
) -> None:
    """Write the cluster's zones, views, rules, checks and permissions to a directory.

    Secrets are never exported. The file names an environment variable for each.
    """
    import msgspec

    import aspen.apply

    report = nodes.call_async(
        lambda client: aspen.apply.export(client, directory, force=force, progress=_Progress(nodes))
    )
    _warn(nodes, report.warnings)
    files = _count(len(report.written), "file")
    text = f"Exported {_count(report.zones, 'zone')} to {directory}: {files} written."
    nodes.show(msgspec.to_builtins(report), text)


def apply(
    nodes: Nodes,
    directory: Directory,
    dry_run: DryRun = False,
    exit_code: Annotated[
        bool, option("--exit-code", "With --dry-run, exit 6 if the cluster differs from the directory.")
    ] = False,
    prune: Annotated[
        bool, option("--prune", "Delete the zones and other objects that DIR doesn't name.")
    ] = False,
    force: Annotated[
        bool,
        option(
            "--force", "Allow unsigning, a revoked secret, or deleting a zone, a variant or many records."
        ),
    ] = False,
    publish: Annotated[
        bool, option("--publish", "Allow showing private records to a wider audience.")
    ] = False,
    strict: Annotated[bool, option("--strict", "Fail if the change introduces a warning.")] = False,
    offline: Annotated[bool, option("--offline", "Only check the files, without a cluster.")] = False,
) -> None:
    """Make the cluster match a directory that `aspen export` or you have written.

    The command checks all files, shows its plan, and changes only what differs. If it is interrupted, run it
    again.
    """
    import msgspec

    import aspen.apply

    if offline:
        if exit_code or prune or force or publish:
            raise InputError(
                "--exit-code, --prune, --force and --publish need a cluster: leave out --offline"
            )
        _validate(nodes, directory, strict=strict)
        return
    if exit_code and not dry_run:
        raise InputError("--exit-code applies only together with --dry-run")

    def show_plan(plan: ApplyReport) -> None:
        if not nodes.as_json:
            _print_plan(nodes, plan)
        # With --strict, the error lists the new ones.
        _warn(nodes, [text for text in plan.warnings if not (strict and text in plan.new_warnings)])

    report = nodes.call_async(
        lambda client: aspen.apply.apply(
            client,
            directory,
            dry_run=dry_run,
            prune=prune,
            force=force,
            publish=publish,
            strict=strict,
            drift_only=exit_code,
            on_plan=show_plan,
            progress=_Progress(nodes),
        )
    )
    for text in () if nodes.as_json else report.notes:
        nodes.note(printable(text))
    steps = _count(len(report.steps), "step")
    outcome = f"Dry run: {steps} planned, nothing was changed." if dry_run else f"Applied {steps}."
    if not report.steps:
        outcome = "Nothing to change."
    if report.skipped:  # A pipeline may publish the plan without the warnings.
        outcome += f" Not compared, for lack of permission: {', '.join(report.skipped)}."
    nodes.show(msgspec.to_builtins(report), outcome)
    if exit_code and report.steps:
        raise SystemExit(Exit.COMPARE_FAILED)


def _validate(nodes: Nodes, directory: Path, *, strict: bool) -> None:
    import asyncio

    import msgspec

    import aspen.apply

    report = asyncio.run(aspen.apply.validate(directory, strict=strict, progress=_Progress(nodes)))
    _warn(nodes, report.warnings)
    nodes.show(
        msgspec.to_builtins(report), f"The files are valid, with {_count(len(report.warnings), 'warning')}."
    )


def _print_plan(nodes: Nodes, plan: ApplyReport) -> None:
    """The signs are in the first column, so that a pull request can highlight the plan as a diff.

    Programs read standard output, so that has only the changes and the outcome.
    """
    nodes.note(f"Cluster: {plan.cluster}\n")
    for change in plan.changes:
        typer.secho(printable(str(change)), bold=True)
        shown = change.diff[:_APPLY_SHOWN_LINES] if sys.stdout.isatty() else change.diff
        for line in shown:
            typer.secho(printable(line), fg=_COLORS[line[0]])
        if len(shown) < len(change.diff):
            print(f"… and {len(change.diff) - len(shown)} more; in a pipe, all lines are shown")
        print(flush=True)
    if plan.changes:
        nodes.note(f"Records: {plan.totals.records}. Other objects: {plan.totals.objects}.")
    if plan.unlisted:
        listed = plan.unlisted[:_APPLY_SHOWN_LINES]
        more = f", and {len(plan.unlisted) - len(listed)} more" if len(listed) < len(plan.unlisted) else ""
        nodes.note(printable(f"Not in dns.toml, and kept without --prune: {', '.join(listed)}{more}"))
    if plan.missing_secrets:
        first, *others = plan.missing_secrets
        more = f" and {len(others)} more" if others else ""
        nodes.note(printable(f"Secrets that aren't set, so the cluster keeps its own: {first}{more}"))


def _warn(nodes: Nodes, warnings: list[str]) -> None:
    for text in () if nodes.as_json else dict.fromkeys(warnings):
        warn(printable(text))


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


class _Progress:
    """Prints a line now and then, which also suits the log of a pipeline."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._last_s = time.monotonic()

    def __call__(self, activity: str, done: int, total: int) -> None:
        if time.monotonic() - self._last_s >= _APPLY_PROGRESS_MS / 1_000:
            self._last_s = time.monotonic()
            self._nodes.note(f"[{done}/{total}] {activity}")
