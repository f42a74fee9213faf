"""Builds and formats the findings of `aspen doctor` and the lint warnings about zones."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, cast

from aspen.errors import ClientError

if TYPE_CHECKING:
    from aspen.client import responses
    from aspen.client.zones import NodeZones

Level = Literal["ok", "warning", "problem", "skipped"]
MARKS: Final[dict[Level, str]] = {"ok": "✓", "warning": "!", "problem": "✗", "skipped": "–"}


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    topic: str
    level: Level
    message: str
    hint: str = ""
    """How to fix the problem. Empty if no action is needed."""


def ok(topic: str, message: str) -> DoctorFinding:
    return DoctorFinding(topic, "ok", message)


def warning(topic: str, message: str, hint: str) -> DoctorFinding:
    return DoctorFinding(topic, "warning", message, hint)


def problem(topic: str, message: str, hint: str) -> DoctorFinding:
    return DoctorFinding(topic, "problem", message, hint)


def skipped(topic: str, reason: str) -> DoctorFinding:
    return DoctorFinding(topic, "skipped", reason)


def format_counts(problems: int, warnings: int) -> str:
    """Return the summary line of a check, such as `1 problem, 2 warnings`."""
    counts = ((problems, "problem"), (warnings, "warning"))
    return ", ".join(f"{count} {level}{'' if count == 1 else 's'}" for count, level in counts)


async def lint_after_change(
    zones: NodeZones, zone: str, name: str | None = None, rrtype: str | None = None
) -> list[responses.ZoneFinding]:
    """Lint a zone after a change, optionally only one name or one RRset.

    The findings are returned in the same format as the warnings of a zone import.
    """
    try:
        findings = (await zones.check(zone, name=name, signatures=False))["findings"]
    except ClientError:  # The change itself has succeeded.
        return []
    return [
        finding_as_warning(finding)
        for finding in findings
        # A finding without a type concerns the name as a whole.
        if rrtype is None or finding["type"] in ("", rrtype.upper())
    ]


def without_repeats(
    findings: Iterable[responses.ZoneFinding], reasons: Collection[str]
) -> list[responses.ZoneFinding]:
    """Leave out the findings that a command's result has reported, with or without their name in front."""
    return [
        finding
        for finding in findings
        if finding["reason"] not in reasons and f"{finding['record']}: {finding['reason']}" not in reasons
    ]


def finding_as_warning(finding: responses.ZoneFinding) -> responses.ZoneFinding:
    """Name the RRset of a finding in `record`, where the warnings of an import have their record."""
    return {**finding, "line": 0, "record": f"{finding['name']} {finding['type']}".rstrip()}


def mistakes_of(error: ClientError) -> list[responses.ZoneFinding]:
    """Return the errors in the records that a node has rejected."""
    return cast("list[responses.ZoneFinding]", list(error.mistakes))


def print_warnings(warnings: Iterable[responses.ZoneFinding], file: str = "") -> None:
    for diagnostic in warnings:
        print("warning: " + format_diagnostic(diagnostic, file), file=sys.stderr)


def format_diagnostic(diagnostic: responses.ZoneFinding, file: str = "") -> str:
    """Format an error or warning as `file:line: record: reason`, omitting the parts that it lacks."""
    location = f"{file}:{diagnostic['line']}: " if diagnostic["line"] else ""
    record = f"`{diagnostic['record']}`: " if diagnostic.get("record") else ""
    return location + record + diagnostic["reason"]


def accepts_unsigned_updates(zone: responses.ZoneDetails) -> bool:
    """Return True if the zone's status shows that it accepts unsigned updates from any address."""
    return any(finding["rule"] == "open-updates" for finding in zone.get("warnings", ()))
