"""Reads the lines `;aspen-dormant ZONE…`, which forbid the next ALIAS to publish from private zones."""

from __future__ import annotations

from typing import Final, NamedTuple

from aspen.base import limits
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import apex_from_text
from aspen.errors import InputError, MasterFileError, ZoneError
from aspen.operations.findings import ZoneFinding, file_warning

DORMANT_MARKER: Final = ";aspen-dormant"
_USAGE: Final = f"{DORMANT_MARKER} needs the name of a zone, and an ALIAS on the next line"


class DormantMark(NamedTuple):
    line: int
    zones: tuple[str, ...]


class DormantMarks:
    """Pairs each mark with its ALIAS, and collects the marks that protect nothing.

    Such a mark is still a valid comment, so the caller chooses between `mistakes` and `warnings`.
    """

    def __init__(self) -> None:
        self._pending: DormantMark | None = None
        self.by_owner: dict[bytes, DormantMark] = {}
        self.mistakes: list[MasterFileError] = []
        self._omitted_mistakes = 0

    def note_line(self, line: int, text_untrusted: str) -> None:
        if not text_untrusted.lstrip().startswith(DORMANT_MARKER):
            return
        self.report_unused()
        try:
            zones = {name_to_text(apex_from_text(word)) for word in text_untrusted.split()[1:]}
            if not zones:
                raise InputError(_USAGE)
        except (InputError, ZoneError) as error:
            self.report(line, str(error))
        else:
            self._pending = DormantMark(line, tuple(sorted(zones)))

    def note_alias(self, line: int, owner: bytes) -> None:
        if self._pending is not None and self._pending.line + 1 == line:
            self.by_owner[owner] = self._pending
            self._pending = None

    def report_unused(self) -> None:
        if self._pending is not None:
            self.report(self._pending.line, _USAGE)
            self._pending = None

    def report(self, line: int, reason: str) -> None:
        if len(self.mistakes) < limits.ZONE_FILE_WARNINGS:
            self.mistakes.append(MasterFileError(line, reason))
        else:
            self._omitted_mistakes += 1

    def warnings(self) -> list[ZoneFinding]:
        """These have a limit of their own, so that a file's other warnings can't crowd them out."""
        effect = "so an ALIAS may publish private addresses"
        warnings = [
            file_warning(mistake.line, f"the dormant mark is ignored, {effect}: {mistake.reason}")
            for mistake in self.mistakes
        ]
        if self._omitted_mistakes:
            warnings.append(
                file_warning(0, f"{self._omitted_mistakes} more dormant marks are ignored, {effect}")
            )
        return warnings
