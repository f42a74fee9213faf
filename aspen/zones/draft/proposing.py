"""Converts the rejection of a proposed zone command to a `ZoneError`."""

from __future__ import annotations

from typing import Final

from aspen.dns.zones.zone import ZoneReader
from aspen.errors import ZoneError
from aspen.state.zones.advice import result_message
from aspen.state.zones.apply import read_only_secondary
from aspen.state.zones.commands import (
    ZoneResult,
    ZoneStatus,
)

_ERRORS: Final = {
    ZoneStatus.NO_ZONE: ZoneError.NotFound,
    ZoneStatus.EXISTS: ZoneError.Exists,
    ZoneStatus.PREREQUISITE: ZoneError.PrerequisiteFailed,
    ZoneStatus.REFUSED: ZoneError.RuleBroken,
    ZoneStatus.NO_STAGE: ZoneError.ImportLost,
    ZoneStatus.LIMIT: ZoneError.Limit,
}


class NotApplied(ZoneError.Limit):  # type: ignore[misc,valid-type]  # mypy sees the base class as a variable.
    """The state machine rejected a command that had passed the proposer's validation."""


def check_result(result: ZoneResult, source: str = "") -> ZoneResult:
    """Return the result if the command succeeded, and raise the matching `ZoneError` otherwise.

    `source` is the user's text of the record that was rejected.
    """
    if result.status is not ZoneStatus.DONE:
        raise _ERRORS[result.status](result_message(result.reason), rule=result.rule, record=source)
    return result


def check_editable(zone: ZoneReader) -> None:
    """Raise `ZoneError` if the zone is a secondary zone, which is read-only."""
    if zone.primaries:
        check_result(read_only_secondary(zone.primaries))
