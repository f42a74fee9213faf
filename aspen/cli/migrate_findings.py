"""Formats the findings of a migration, in one section for each consequence."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

from aspen.cli.common import printable

if TYPE_CHECKING:
    from aspen.migrate import Finding

_HEADINGS: Final = {
    "not_moved": "Not moved:",
    "wider_access": "Access becomes wider:",
    "bogus": "DNSSEC validation will fail:",
    "refused": "Clients will be refused:",
    "different_answers": "Answers will differ:",
    "not_compared": "Not compared:",
    "unchecked": "To be checked:",
    "note": "Notes:",
    "lint": "Lint:",
}
_SHOWN_LINT: Final = 10
_SHOWN_SUBJECTS: Final = 3


def action_lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield the start of a report. The findings must be sorted by urgency."""
    if urgent := [finding for finding in findings if finding.consequence.needs_action]:
        yield from finding_lines(urgent)
        yield ""


def remark_lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield the end of a report."""
    if remarks := [finding for finding in findings if not finding.consequence.needs_action]:
        yield ""
        yield from finding_lines(remarks)


def verdict(findings: Sequence[Finding]) -> str:
    """Explain the exit code, because the start of a long report has scrolled away."""
    count = sum(finding.consequence.needs_action for finding in findings)
    subject = "1 finding needs" if count == 1 else f"{count} findings need"
    heading = _HEADINGS[findings[0].consequence].removesuffix(":")
    return f'{subject} action before you switch over: start at "{heading}" in the report.'


def finding_lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield a section for each consequence."""
    for consequence, section in groupby(findings, key=lambda finding: finding.consequence):
        subjects: dict[str, list[str]] = {}
        for finding in section:
            subjects.setdefault(finding.message, []).append(finding.subject)
        lines = [
            _line(message, names, is_complete=consequence.needs_action) for message, names in subjects.items()
        ]
        if consequence == "lint" and len(lines) > _SHOWN_LINT:
            lines[_SHOWN_LINT:] = [f"and {len(lines) - _SHOWN_LINT} more, which --json lists"]
        yield _HEADINGS[consequence]
        yield from (f"  {printable(line)}" for line in lines)


def _line(message: str, subjects: Sequence[str], *, is_complete: bool) -> str:
    names = list(dict.fromkeys(filter(None, subjects)))
    if not is_complete and len(names) > _SHOWN_SUBJECTS:
        return f"{', '.join(names[:_SHOWN_SUBJECTS])} and {len(names) - _SHOWN_SUBJECTS} more: {message}"
    return f"{', '.join(names)}: {message}" if names else message
