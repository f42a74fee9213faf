"""Proposes commands of zones, and turns their refusals into a `ZoneError`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from aspen import limits
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import CommandError, CommandTooLarge, InvariantViolation, LevelTooLow, Overloaded, ZoneError
from aspen.state.commands import Rejected
from aspen.state.level import LEVELS, cluster_level
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.zones.apply import copy_of
from aspen.state.zones.commands import (
    Author,
    AuthoredCommand,
    ZoneBy,
    ZoneCommand,
    ZoneResult,
    ZoneSign,
    ZoneStatus,
)
from aspen.state.zones.reader import LmdbZones

_ERRORS: Final = {
    ZoneStatus.NO_ZONE: ZoneError.NotFound,
    ZoneStatus.EXISTS: ZoneError.Exists,
    ZoneStatus.PREREQUISITE: ZoneError.PrerequisiteFailed,
    ZoneStatus.REFUSED: ZoneError.RuleBroken,
    ZoneStatus.NO_STAGE: ZoneError.ImportLost,
    ZoneStatus.LIMIT: ZoneError.Limit,
}


class NotApplied(ZoneError.Limit):  # type: ignore[misc,valid-type]  # mypy takes a kind for a variable
    """The state machine has rejected a command that the proposer let through."""


class Terms(NamedTuple):
    """What goes with a command that someone has asked for: the other fields of `ZoneBy`."""

    author: Author | None = None
    """None for what nodes derive: it leaves no entry in the history."""
    serial: int | None = None
    aliases: tuple[SettingPut | SettingDelete, ...] = ()
    displaced: tuple[ZoneRecord, ...] = ()
    at_once: bool = False
    """Whether it must be refused while the cluster's level is too low for `ZoneBy`. Otherwise the command
    goes out alone then, and the aliases follow it."""

    def around(self, command: ZoneCommand) -> ZoneCommand:
        if self.author is None or not isinstance(command, AuthoredCommand):
            return command
        return ZoneBy(command, self.author, self.serial, self.aliases, self.displaced)


DERIVED: Final = Terms()


class PlainChanges:
    """Proposes changes of zones as they are, for the deterministic cluster, which doesn't sign. A node has
    `aspen.zones.edit.changes.ZoneChanges`."""

    def __init__(self, proposer: Proposer, zones: LmdbZones) -> None:
        self.proposer = proposer
        self.zones = zones

    async def make(self, command: ZoneCommand, terms: Terms = DERIVED) -> ZoneResult:
        return await propose_zone(self.proposer, command, terms)


async def propose_zone(proposer: Proposer, command: ZoneCommand, terms: Terms = DERIVED) -> ZoneResult:
    """Raises `ProposalError`, `CommandTooLarge`, and `ZoneError.Limit` for a command over another bound."""
    if (whole := terms.around(command)) is not command:
        try:
            return await _propose(proposer, whole)
        except LevelTooLow:
            if terms.at_once or terms.serial is not None:
                raise
    result = await _propose(proposer, command)
    for alias in terms.aliases if result.status is ZoneStatus.DONE else ():
        await propose_setting(proposer, alias)
    return result


async def _propose(proposer: Proposer, command: ZoneCommand) -> ZoneResult:
    try:
        result = await proposer.propose(command)
    except CommandTooLarge:
        raise
    except CommandError as error:
        raise ZoneError.Limit(str(error)) from None
    if isinstance(result, Rejected):
        raise NotApplied(result.reason)
    if not isinstance(result, ZoneResult):
        raise InvariantViolation("a command of zones was answered as if it were another")
    return result


def check_done(result: ZoneResult, shown: Sequence[str] = ()) -> ZoneResult:
    """Raises `ZoneError` unless the command was carried out. `shown` has the author's text of each of its
    records or changes."""
    if result.status is not ZoneStatus.DONE:
        record = shown[result.at] if 0 <= result.at < len(shown) else ""
        raise _ERRORS[result.status](result.reason, rule=result.rule, record=record)
    return result


async def at_newest_serial(attempt: Callable[[], Awaitable[ZoneResult]]) -> ZoneResult:
    """Repeat a change that holds for the serial that it reads, while other changes come before it."""
    end_s = 0.0
    while True:
        try:
            return await attempt()
        except ZoneError.PrerequisiteFailed:
            # This replica has applied the refused command, and so the change that came before it.
            end_s = end_s or time.monotonic() + limits.UNDO_RETRY_MS / 1_000
            if time.monotonic() > end_s:
                raise Overloaded("this zone changes faster than this can be done: try again") from None


async def wait_until_all_can_sign(settings: LmdbSettings) -> None:
    await wait_for_level(settings, LEVELS[ZoneSign], "can sign")


async def wait_for_level(settings: LmdbSettings, level: int, feature: str) -> None:
    """A new cluster has its level a moment after its start. Raises `LevelTooLow` if it doesn't get it."""
    for _ in range(limits.CLUSTER_LEVEL_WAIT_MS // limits.CLUSTER_LEVEL_RISE_MS):
        if cluster_level(settings) >= level:
            return
        await asyncio.sleep(limits.CLUSTER_LEVEL_RISE_MS / 1_000)
    raise LevelTooLow(f"not every member of the cluster runs a version that {feature}: upgrade all first")


def check_editable(zone: ZoneReader) -> None:
    """Raises `ZoneError` if the zone is a copy of another server's."""
    if zone.primaries:
        check_done(copy_of(zone.primaries))
