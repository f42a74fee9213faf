"""Proposes zone commands to the cluster, and converts rejections to `ZoneError`."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from aspen import limits
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import CommandError, CommandTooLarge, InvariantViolation, LevelTooLow, Overloaded, ZoneError
from aspen.state.commands import Rejected
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones.apply import read_only_secondary
from aspen.state.zones.commands import (
    AnnotationChanges,
    AttributableCommand,
    Author,
    VariantChanges,
    ZoneAttributed,
    ZoneCommand,
    ZoneEdit,
    ZoneLayers,
    ZoneResult,
    ZoneSign,
    ZoneSignedDiff,
    ZoneStatus,
)
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.variant_signing import SignedVariant, VariantDraft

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


class ChangeMetadata(NamedTuple):
    """The metadata of a user's change. It is sent by wrapping the command in a `ZoneAttributed`."""

    author: Author | None = None
    """None for changes that the cluster makes automatically. They aren't recorded in the history."""
    serial: int | None = None
    """If set, the change only applies if the zone has this serial."""
    aliases: tuple[SettingPut | SettingDelete, ...] = ()
    """Changes to ALIAS records, which are committed together with the command."""
    displaced: tuple[ZoneRecord, ...] = ()
    """The address records that new ALIAS records overwrite, which the history keeps for undo."""
    must_be_atomic: bool = False
    """Matters only while the cluster's feature level is too low for `ZoneAttributed`. If True, the change is
    then rejected. If False, the bare command is proposed first, and the alias changes follow separately."""
    annotations: AnnotationChanges | None = None
    """Changes to comments and disabled records, which are committed together with the command."""
    variants: tuple[VariantChanges, ...] = ()
    """Changes to the zone's variants, which are committed together with the command."""

    def wrap(self, command: ZoneCommand) -> ZoneCommand:
        """Wrap the command in a `ZoneAttributed` and a `ZoneLayers`, as far as it needs them."""
        if self.author is None or not isinstance(command, AttributableCommand):
            if self.variants and isinstance(command, ZoneEdit | ZoneSignedDiff | ZoneSign):
                return ZoneLayers(command, self.variants)
            return command
        attributed = ZoneAttributed(command, self.author, self.serial, self.aliases, self.displaced)
        if self.annotations is not None:
            return ZoneLayers(attributed, (self.annotations, *self.variants))
        return ZoneLayers(attributed, self.variants) if self.variants else attributed


AUTOMATIC: Final = ChangeMetadata()
"""The metadata of a change that the cluster makes automatically."""


class UnsignedChanges:
    """Proposes zone changes without signing them.

    Real nodes use the subclass `aspen.zones.edit.changes.ZoneChanges`, which adds DNSSEC. This base class is
    for the simulated cluster in `aspen.deterministic`.
    """

    def __init__(self, proposer: Proposer, zones: LmdbZones) -> None:
        self.proposer = proposer
        self.zones = zones
        self._locks: dict[bytes, asyncio.Lock] = {}
        self._lock_users = Counter[bytes]()

    async def submit(self, command: ZoneCommand, metadata: ChangeMetadata = AUTOMATIC) -> ZoneResult:
        return await propose_zone(self.proposer, command, metadata)

    async def annotate(self, apex: bytes, metadata: ChangeMetadata) -> ZoneResult:
        """Change only annotations. Nothing that is served changes, so there is nothing to sign."""
        return await propose_zone(self.proposer, ZoneEdit(apex, ()), metadata)

    async def sign_variant(
        self, apex: bytes, draft: VariantDraft, *, in_thread: bool
    ) -> SignedVariant | None:
        """Sign a change to a variant, or return None if the zone is unsigned."""
        return None

    @asynccontextmanager
    async def exclusive(self, apex: bytes) -> AsyncIterator[None]:
        """Take turns with this node's other changes to a zone that would conflict. Raises `Overloaded`."""
        if self._lock_users[apex] > limits.DNSSEC_QUEUED_CHANGES:
            raise Overloaded("too many changes to this zone are queued: try again")
        self._lock_users[apex] += 1
        try:
            async with self._locks.setdefault(apex, asyncio.Lock()):
                yield
        finally:
            self._lock_users[apex] -= 1
            if not self._lock_users[apex]:
                del self._lock_users[apex]
                del self._locks[apex]


class ConflictBackoff:
    """Spaces out the attempts of one change, with exponential backoff and full jitter.

    Nodes that write to the same zone race for its next serial, and a follower can lose many times in a row.
    A quick change therefore keeps trying for a fixed time, however many attempts that takes.
    """

    def __init__(self) -> None:
        self._conflicts = 0
        self._window_ms = limits.DNSSEC_CONFLICT_MS
        self._deadline_s = time.monotonic() + limits.DNSSEC_RETRY_MS / 1_000

    async def wait(self) -> None:
        """Sleep after a conflict. Raises `Overloaded` once both the attempts and the time are used up."""
        self._conflicts += 1
        if self._conflicts >= limits.DNSSEC_TRIES and time.monotonic() >= self._deadline_s:
            raise Overloaded("this zone or its parent is being changed too often: try again")
        delay_ms = random.uniform(0, self._window_ms)  # noqa: S311  Jitter, not a secret.
        self._window_ms = min(2 * self._window_ms, limits.DNSSEC_CONFLICT_MAX_MS)
        await asyncio.sleep(delay_ms / 1_000)


async def propose_zone(
    proposer: Proposer, command: ZoneCommand, metadata: ChangeMetadata = AUTOMATIC
) -> ZoneResult:
    """Propose a command with its metadata and return the result.

    Raises `ProposalError`, `CommandTooLarge`, or `ZoneError.Limit` if the command exceeds any other limit.
    """
    wrapped = metadata.wrap(command)
    if wrapped is not command:
        try:
            return await _propose(proposer, wrapped)
        except LevelTooLow:  # Some members don't know `ZoneAttributed`, so try the bare command.
            if metadata.must_be_atomic or metadata.serial is not None or isinstance(wrapped, ZoneLayers):
                raise
    result = await _propose(proposer, command)
    if result.status is ZoneStatus.DONE:
        for alias in metadata.aliases:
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
        raise InvariantViolation("a zone command returned a result of the wrong type")
    return result


def check_result(result: ZoneResult, record_texts: Sequence[str] = ()) -> ZoneResult:
    """Return the result if the command succeeded, and raise the matching `ZoneError` otherwise.

    `record_texts` contains the user's text of each record or change in the command, for the error message.
    """
    if result.status is not ZoneStatus.DONE:
        record = record_texts[result.at] if 0 <= result.at < len(record_texts) else ""
        raise _ERRORS[result.status](result.reason, rule=result.rule, record=record)
    return result


async def retry_on_conflict(attempt: Callable[[], Awaitable[ZoneResult]]) -> ZoneResult:
    """Call `attempt` until it doesn't conflict with a concurrent change. Raises `Overloaded` on timeout.

    `attempt` must read the zone's serial and make its change conditional on it.
    """
    deadline_s: float | None = None
    while True:
        try:
            return await attempt()
        except ZoneError.PrerequisiteFailed:
            # No barrier is needed: this replica has applied the rejected command, and therefore also the
            # change that it conflicted with.
            if deadline_s is None:
                deadline_s = time.monotonic() + limits.UNDO_RETRY_MS / 1_000
            if time.monotonic() > deadline_s:
                raise Overloaded("the zone is changing too quickly for this operation: try again") from None


def check_editable(zone: ZoneReader) -> None:
    """Raise `ZoneError` if the zone is a secondary zone, which is read-only."""
    if zone.primaries:
        check_result(read_only_secondary(zone.primaries))
