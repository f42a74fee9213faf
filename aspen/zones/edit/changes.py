"""The one way by which authors change a zone: `ZoneChanges.make` adds what DNSSEC needs, and proposes it.

HTTP, the Python interface, UPDATE, imports and the leader's duties all use it. A signed change is valid for
one serial only: if the zone has changed meanwhile, it is signed again. So a node proposes one command at a
time for each signed zone, and changes of one author that wait meanwhile share the next command.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.dns.dnssec.records import DNSKEY, Part, part_of
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.entry_checks import SIGNED
from aspen.errors import CommandError, CommandTooLarge, Overloaded, ZoneError
from aspen.state.commands import validate_command
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.zone_cost import check_work
from aspen.state.zones.commands import (
    ChangeKind,
    ZoneActivate,
    ZoneCommand,
    ZoneCreate,
    ZoneDelete,
    ZoneEdit,
    ZonePresigned,
    ZoneResult,
    ZoneStatus,
    ZoneStep,
    ZoneUpdate,
)
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.recording import other_serial
from aspen.state.zones.tables import ZoneTables
from aspen.zones.edit.delegation import parent_edit
from aspen.zones.edit.full_signing import SIGNED_ELSEWHERE, WholeZones, without_digest
from aspen.zones.edit.proposing import DERIVED, PlainChanges, Terms, propose_zone
from aspen.zones.edit.signed_changes import ChangeKeys, Draft, Drafts, KeyStore, Seal

_NOT_SIGNED: Final = ZoneResult(
    ZoneStatus.REFUSED,
    rule=SIGNED,
    reason="a DNSKEY is for a zone that Aspen signs, next to its own: `aspen zone secure` first",
    rcode=5,
)


class _Waiting(NamedTuple):
    command: ZoneUpdate | ZoneEdit
    terms: Terms
    result: asyncio.Future[ZoneResult]


class ZoneChanges(PlainChanges):
    """A node has one. Every method raises `ZoneError` or `ProposalError`."""

    def __init__(self, proposer: Proposer, zones: LmdbZones, seal: Seal, now_s: Callable[[], float]) -> None:
        """`seal` encrypts the private keys."""
        super().__init__(proposer, zones)
        self._store, self.now_s = zones.store, now_s
        self.keys = KeyStore(LmdbSettings(zones.store), seal)
        self._drafts = Drafts(zones.store, self.keys, now_s)
        self._whole_zones = WholeZones(proposer, zones.store, self._drafts)
        self._waiting: dict[bytes, deque[_Waiting]] = {}
        """By zone, while changes of it are under way."""
        self._tasks = Tasks()

    async def make(self, command: ZoneCommand, terms: Terms = DERIVED) -> ZoneResult:
        """Carry out a command that was written for an unsigned zone. Raises `CommandTooLarge`, too."""
        if isinstance(command, ZonePresigned):
            return await self._whole_zones.serve_presigned(command, terms)
        if isinstance(command, ZoneUpdate | ZoneEdit):
            command = without_digest(self._store, command)
        conflicts = 0
        while True:
            answer = await self._attempt(command, terms)
            if isinstance(answer, ZoneActivate):
                command = answer
            elif answer.status is not ZoneStatus.CONFLICT:
                return answer
            await _after_conflict(conflicts := conflicts + 1)

    async def sign(self, apex: bytes, wanted: PolicyChange) -> ZoneResult:
        """Sign a zone, unless Aspen signs it already."""
        result = await self._whole_zones.sign(apex, wanted)
        if (edit := without_digest(self._store, ZoneEdit(apex, ()))).changes:
            await self.make(edit)
        return check_allowed(result)

    async def sign_again(
        self, apex: bytes, due: Iterable[bytes] = (), change: ChangeKeys | None = None
    ) -> bool:
        """Renew the signatures of these names, and change the keys. Returns whether anything has changed.
        Raises `CommandTooLarge`, too."""
        conflicts = 0
        while (step := await asyncio.to_thread(self._drafts.renewal, apex, due, change)) is not None:
            result = await propose_zone(self.proposer, step)
            if result.status is not ZoneStatus.CONFLICT:
                check_allowed(result)
                return True
            await _after_conflict(conflicts := conflicts + 1)
        return False

    async def _attempt(self, command: ZoneCommand, terms: Terms) -> ZoneResult | ZoneActivate:
        """The result, or the command that is to be tried next."""
        if isinstance(command, ZoneUpdate | ZoneEdit):
            return await self._change_records(command, terms)
        if (step := await self._step_of_parent(command)) is not None:
            return await propose_zone(self.proposer, step, terms)
        result = await propose_zone(self.proposer, command, terms)
        if not isinstance(command, ZoneActivate) or result.status is not ZoneStatus.CONFLICT:
            return result
        # Nothing is wrong with the import, but it replaces a signed zone.
        apex = self._staged_apex(command)
        info = None if apex is None else self.zones.info(apex)
        if info is not None and info.presigned is not None:
            return SIGNED_ELSEWHERE
        return result if apex is None else await self._whole_zones.replace(apex, command, terms)

    async def _step_of_parent(self, command: ZoneCommand) -> ZoneStep | None:
        """The change of a signed parent zone that contains this command; None if it needs none."""
        if not isinstance(command, ZoneCreate | ZoneActivate | ZoneDelete):
            return None
        apex = self._staged_apex(command) if isinstance(command, ZoneActivate) else command.apex
        edit = None if apex is None else parent_edit(self.zones, apex, command)
        if edit is None:
            return None
        draft = await self._draft(edit)
        if isinstance(draft, ZoneResult):
            reason = f"{name_to_text(edit.apex)} can't delegate the zone: {draft.reason}"
            raise ZoneError.RuleBroken(reason, rule=draft.rule)
        return None if draft is None else msgspec.structs.replace(draft.command, child=command)

    def _staged_apex(self, command: ZoneActivate) -> bytes | None:
        with self._store.read() as txn:
            stage = ZoneTables(self._store, txn).stage(command.stage_id)
        return None if stage is None else stage.apex

    # --- changes of records -------------------------------------------------------------------

    async def _change_records(self, command: ZoneUpdate | ZoneEdit, terms: Terms) -> ZoneResult:
        apex = command.apex
        info = self.zones.info(apex)
        if info is None or not info.signatures_id or info.primaries:
            if any(each.rrtype == DNSKEY and each.kind is ChangeKind.ADD for each in command.changes):
                return _NOT_SIGNED
            return await propose_zone(self.proposer, command, terms)
        if info.presigned is not None:
            return SIGNED_ELSEWHERE
        try:
            validate_command(terms.around(command))  # the proposer sees only what is made of it
        except CommandError as error:
            raise error if isinstance(error, CommandTooLarge) else ZoneError.Limit(str(error)) from None
        check_work(self._store, command)
        waiting = self._waiting.get(apex)
        if waiting is None:
            waiting = self._waiting[apex] = deque()
            self._tasks.start(self._work_off(apex, waiting), "changes of a signed zone")
        elif len(waiting) >= limits.DNSSEC_WAITING:
            raise Overloaded("too many changes of this zone are waiting: try again")
        change = _Waiting(command, terms, asyncio.get_running_loop().create_future())
        waiting.append(change)
        return await change.result

    async def _work_off(self, apex: bytes, waiting: deque[_Waiting]) -> None:
        try:
            while waiting:
                await self._answer(_take(waiting))
        finally:
            del self._waiting[apex]
            for change in waiting:
                change.result.cancel()

    async def _answer(self, changes: Sequence[_Waiting]) -> None:
        """Make the changes, together if possible, and tell their authors, unless these have left."""
        changes = [change for change in changes if not change.result.done()]
        try:
            if len(changes) > 1:
                results = await self._together([change.command for change in changes], changes[0].terms)
            else:
                results = [await self._alone(each.command, each.terms) for each in changes]
        except Exception as error:
            for change in changes:
                if not change.result.done():
                    change.result.set_exception(error)
            return
        for at, change in enumerate(changes):
            if results is None:
                await self._answer([change])
            elif not change.result.done():
                change.result.set_result(results[at])

    async def _together(self, commands: list[ZoneUpdate | ZoneEdit], terms: Terms) -> list[ZoneResult] | None:
        """Make changes of different names by one command; None if each must be looked at by itself."""
        steps = tuple(step for command in commands for step in command.changes)
        try:
            draft = await self._draft(msgspec.structs.replace(commands[0], changes=steps))
            if not isinstance(draft, Draft):
                return None  # one breaks a rule, or nothing is to be done
            result = await propose_zone(self.proposer, draft.command, terms)
        except CommandTooLarge:
            return None
        if result.status is not ZoneStatus.DONE:
            return [result] * len(commands)
        moved = (*draft.command.removed, *draft.command.added)
        authored = [record.owner for record in moved if part_of(record, draft.command.apex) is Part.RECORDS]
        return [
            msgspec.structs.replace(draft.result, changed=sum(owner in owners for owner in authored))
            for owners in map(_owners, commands)
        ]

    async def _alone(self, command: ZoneUpdate | ZoneEdit, terms: Terms) -> ZoneResult:
        draft = await self._draft(command)
        if isinstance(draft, ZoneResult):  # by this replica, which may be late
            await self.proposer.barrier(Consistency.CONSISTENT)
            draft = await self._draft(command)
        if draft is None:
            return await propose_zone(self.proposer, command, terms)
        if isinstance(draft, ZoneResult):
            if terms.serial is not None and terms.serial != draft.serial:
                return other_serial(terms.serial, draft.serial)
            if draft.status is not ZoneStatus.DONE or not terms.aliases:
                return draft
            step = self._drafts.renewal(command.apex, (), None)  # only ALIAS and the serial change
            result = await propose_zone(self.proposer, step or command, terms)
            return msgspec.structs.replace(result, changed=0)
        result = await propose_zone(self.proposer, draft.command, terms)
        return draft.result if result.status is ZoneStatus.DONE else result

    async def _draft(self, command: ZoneUpdate | ZoneEdit) -> Draft | ZoneResult | None:
        if len(command.changes) <= limits.DNSSEC_INLINE_CHANGES:
            return self._drafts.update(command)
        return await asyncio.to_thread(self._drafts.update, command)


def check_allowed(result: ZoneResult) -> ZoneResult:
    """Raises `ZoneError.RuleBroken` unless the command was carried out."""
    if result.status is not ZoneStatus.DONE:
        raise ZoneError.RuleBroken(result.reason, rule=result.rule)
    return result


async def _after_conflict(conflicts: int) -> None:
    """Pause before the next attempt at a signed change. Raises `Overloaded` after the last."""
    if conflicts >= limits.DNSSEC_TRIES:
        raise Overloaded("this zone or its parent is being changed too often: try again")
    pause_ms = random.uniform(0, conflicts * limits.DNSSEC_CONFLICT_MS)  # noqa: S311  spread, not secrecy
    await asyncio.sleep(pause_ms / 1_000)


def _take(waiting: deque[_Waiting]) -> list[_Waiting]:
    """The first change, and those behind it that can go with it: of the same author, of other names,
    and without conditions."""
    first = waiting.popleft()
    taken, owners, size = [first], _owners(first.command), len(first.command.changes)
    while waiting and owners and first.terms == waiting[0].terms == Terms(first.terms.author):
        more = _owners(waiting[0].command)
        size += len(waiting[0].command.changes)
        is_alike = type(waiting[0].command) is type(first.command)
        if not is_alike or not more or more & owners or size > limits.DNSSEC_BATCH_CHANGES:
            break
        owners |= more
        taken.append(waiting.popleft())
    return taken


def _owners(command: ZoneUpdate | ZoneEdit) -> set[bytes]:
    """The names that a change is about; none if it must go out alone."""
    if isinstance(command, ZoneUpdate) and (command.prerequisites or command.strict):
        return set()
    owners = {step.owner for step in command.changes}
    return set() if command.apex in owners else owners
