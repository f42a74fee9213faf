"""Reads the lines `;aspen-dormant ZONE…`, which forbid the next ALIAS to publish from private zones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.record_input import apex_from_text
from aspen.errors import InputError, MasterFileError, ZoneError

DORMANT_MARKER: Final = ";aspen-dormant"
_USAGE: Final = f"{DORMANT_MARKER} needs the name of a zone, and an ALIAS on the next line"


class DormantMark(NamedTuple):
    line: int
    zones: tuple[str, ...]


class DormantMarks:
    """Pairs each mark with its ALIAS. A mark without one is an error, because it would protect nothing."""

    def __init__(self, on_error: Callable[[MasterFileError], None]) -> None:
        self._on_error = on_error
        self._pending: DormantMark | None = None
        self.by_owner: dict[bytes, DormantMark] = {}

    def note_line(self, line: int, text_untrusted: str) -> None:
        if not text_untrusted.lstrip().startswith(DORMANT_MARKER):
            return
        self.report_unused()
        try:
            zones = {name_to_text(apex_from_text(word)) for word in text_untrusted.split()[1:]}
            if not zones:
                raise InputError(_USAGE)
        except (InputError, ZoneError) as error:
            self._on_error(MasterFileError(line, str(error)))
        else:
            self._pending = DormantMark(line, tuple(sorted(zones)))

    def note_alias(self, line: int, owner: bytes) -> None:
        if self._pending is not None and self._pending.line + 1 == line:
            self.by_owner[owner] = self._pending
            self._pending = None

    def report_unused(self) -> None:
        if self._pending is not None:
            self._on_error(MasterFileError(self._pending.line, _USAGE))
            self._pending = None
