"""Findings of `aspen doctor`, and lint warnings of `aspen zone check` and of commands that change zones."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from aspen.errors import ClientError

if TYPE_CHECKING:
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
) -> list[dict[str, Any]]:
    """Lint a zone after a change, optionally only one name or one RRset.

    The findings are returned in the same format as the warnings of a zone import.
    """
    try:
        findings = (await zones.check(zone, name=name, signatures=False))["findings"]
    except ClientError:  # Older nodes cannot lint. The change itself has succeeded, so don't fail.
        return []
    return [
        {
            "line": 0,
            "reason": finding["reason"],
            "rule": finding["rule"],
            "record": f"{finding['name']} {finding['type']}".rstrip(),
        }
        for finding in findings
        if rrtype is None or finding["type"] in ("", rrtype.upper())
    ]


def print_warnings(remarks: Iterable[dict[str, Any]]) -> None:
    for remark in remarks:
        print("warning: " + format_remark(remark), file=sys.stderr)


def format_remark(remark: dict[str, Any]) -> str:
    """Format an error or warning as `file:line: record: reason`, omitting the parts that it lacks."""
    location = f"{remark['file']}:{remark['line']}: " if remark["line"] else ""
    record = f"`{remark['record']}`: " if remark.get("record") else ""
    return location + record + str(remark["reason"])


def accepts_unsigned_updates(zone: dict[str, Any]) -> bool:
    """Return True if the zone's status shows that it accepts unsigned updates from any address."""
    return any(finding["rule"] == "open-updates" for finding in zone.get("warnings", ()))
