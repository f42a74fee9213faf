"""Findings of `aspen doctor` and `aspen zone check`: what was checked, the result, and what to do."""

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
    says: str
    do: str = ""
    """What to do; empty if nothing is to be done."""


def ok(topic: str, says: str) -> DoctorFinding:
    return DoctorFinding(topic, "ok", says)


def warning(topic: str, says: str, do: str) -> DoctorFinding:
    return DoctorFinding(topic, "warning", says, do)


def problem(topic: str, says: str, do: str) -> DoctorFinding:
    return DoctorFinding(topic, "problem", says, do)


def skipped(topic: str, why: str) -> DoctorFinding:
    return DoctorFinding(topic, "skipped", why)


def counted(problems: int, warnings: int) -> str:
    """The last line of what a check prints."""
    told = ((problems, "problem"), (warnings, "warning"))
    return ", ".join(f"{count} {level}{'' if count == 1 else 's'}" for count, level in told)


async def of_change(
    zones: NodeZones, zone: str, name: str | None = None, rrtype: str | None = None
) -> list[dict[str, Any]]:
    """What `aspen zone check` finds in a zone that was changed, or at one name or in its records of one type,
    as warnings of an import."""
    try:
        found = (await zones.check(zone, name=name, signatures=False))["findings"]
    except ClientError:  # such as an older node's: the change is made nevertheless
        return []
    return [
        {
            "line": 0,
            "reason": each["reason"],
            "rule": each["rule"],
            "record": f"{each['name']} {each['type']}".rstrip(),
        }
        for each in found
        if rrtype is None or each["type"] in ("", rrtype.upper())
    ]


def warn(remarks: Iterable[dict[str, Any]]) -> None:
    for each in remarks:
        print("warning: " + remark_line(each), file=sys.stderr)


def remark_line(remark: dict[str, Any]) -> str:
    """The place of a mistake, in the form file:line, the record, and the reason."""
    place = f"{remark['file']}:{remark['line']}: " if remark["line"] else ""
    record = f"`{remark['record']}`: " if remark.get("record") else ""
    return place + record + str(remark["reason"])


def is_open(zone: dict[str, Any]) -> bool:
    """Whether a zone, as a node shows it, accepts unsigned updates from everywhere."""
    return any(each["rule"] == "open-updates" for each in zone.get("warnings", ()))
