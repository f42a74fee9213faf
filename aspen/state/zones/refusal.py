"""The exceptions with which the handler of a zone command rejects it."""

from __future__ import annotations

from typing import Final

from aspen.errors import ZoneRuleError
from aspen.state.zones.commands import ZoneResult, ZoneStatus

NO_INDEX: Final = -1
"""The value of `ZoneResult.at` for an error that isn't caused by a particular record."""


class Refused(Exception):
    """Raised by a handler, before it has written anything, to end the command with `result`."""

    def __init__(self, result: ZoneResult) -> None:
        super().__init__(result.reason)
        self.result = result


class RecordRefused(Refused):
    """A record in a command breaks a rule. `at` is the record's index, or -1 if it isn't known."""

    def __init__(self, at: int, error: ZoneRuleError) -> None:
        super().__init__(ZoneResult(ZoneStatus.REFUSED, at=at, rule=error.rule, reason=error.reason))
