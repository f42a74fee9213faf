"""The signing stage of a transaction: it adds any DNSSEC records that a change needs, and proposes it.

Signing uses optimistic concurrency. A signed change is only valid for the serial it was computed from, so it
has to be signed again if another change is committed first. To keep its own changes from conflicting with
each other, a node queues them for each signed zone and proposes one command at a time. Queued changes by the
same author are batched into the next command.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.tasks import Tasks
from aspen.dns.dnssec.records import DNSKEY, ZonePart, zone_part
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.entry_checks import SIGNED
from aspen.errors import CommandError, CommandTooLarge, Overloaded, ZoneError
from aspen.operations.zone_data import PolicyChange
from aspen.state.audit.actor import acting_as, current_actor
from aspen.state.audit.commands import Actor
from aspen.state.commands import validate_command
from aspen.state.idempotency.attempt import Attempt, current_attempt, expect_changed_records, part_of
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.zone_cost import check_zone_cost
from aspen.state.zones.advice import SECURE_FIRST
from aspen.state.zones.apply import serial_mismatch
from aspen.state.zones.change import ZoneChange, apex_of
from aspen.state.zones.commands import (
    ChangeKind,
    ZoneActivate,
    ZoneCommand,
    ZoneEdit,
    ZonePresigned,
    ZoneResult,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import ZoneTables
from aspen.zones.draft.conflicts import CONFLICT, ZoneLocks, retry_conflicts
from aspen.zones.draft.staging import Upload
from aspen.zones.draft.submit import propose_change
from aspen.zones.signing.incremental import ChangeSigner, Encryptor, KeyRingUpdate, KeyStore, SignedChange
from aspen.zones.signing.job import Import
from aspen.zones.signing.variants import SignedVariant, VariantDraft
from aspen.zones.signing.whole_zone import PRESIGNED_READ_ONLY, FullZoneSigner, with_zonemd_removed

# Up to this many changes from different requests are batched into one command.
_DNSSEC_BATCH_CHANGES: Final = 200

_DNSKEY_IN_UNSIGNED_ZONE: Final = ZoneResult(
    ZoneStatus.REFUSED,
    rule=SIGNED,
    reason="a DNSKEY can only be added to a zone that Aspen signs" + SECURE_FIRST,
    rcode=Rcode.REFUSED.value,
)


class _QueuedChange(NamedTuple):
    command: ZoneUpdate | ZoneEdit
    change: ZoneChange
    actor: Actor
    attempt: Attempt | None
    result: asyncio.Future[ZoneResult]


class SigningStage:
    """Every method can raise `ZoneError` or `ProposalError`."""

    def __init__(
        self,
        proposer: Proposer,
        zones: LmdbZones,
        locks: ZoneLocks,
        encryptor: Encryptor,
        now_s: Callable[[], float],
    ) -> None:
        self._proposer = proposer
        self._zones = zones
        self._store = zones.store
        self._locks = locks
        self.keys = KeyStore(LmdbSettings(zones.store), encryptor)
        self._change_signer = ChangeSigner(zones.store, self.keys, now_s)
        self._full_signer = FullZoneSigner(proposer, zones, self._change_signer, locks)
        self.jobs = self._full_signer.jobs
        self._queues: dict[bytes, deque[_QueuedChange]] = {}
        """The queue of each signed zone that has changes in progress, keyed by apex."""
        self._tasks = Tasks()

    async def submit(
        self, change: ZoneChange, content: Upload | None = None, parent_edit: ZoneEdit | None = None
    ) -> ZoneResult:
        """Try a change once, with signatures if the zone or its parent has them.

        `content` has the records of an import. `parent_edit` changes the delegation of a zone that is created
        or deleted. May also raise `CommandTooLarge`.
        """
        command = change.command
        if change.is_only_annotations:
            return await propose_change(self._proposer, change)
        if isinstance(command, ZoneUpdate | ZoneEdit):
            command = with_zonemd_removed(self._store, command)
            return await self._change_records(command, change._replace(command=command))
        if isinstance(command, ZonePresigned):
            return await self._full_signer.serve_presigned(command, change)
        if parent_edit is not None:
            diff = await self._parent_diff(command, parent_edit)
            if diff is not None:
                return await self._propose_signed(diff, change)
            change = change._replace(records_delegation=False)
        result = await propose_change(self._proposer, change)
        if isinstance(command, ZoneActivate) and content is not None and result.status is ZoneStatus.CONFLICT:
            # The imported records are valid, but replace a signed zone, so they have to be signed first.
            return await self._sign_import(Import(change, command, content))
        return result

    async def _sign_import(self, imported: Import) -> ZoneResult:
        apex = self._apex_of(imported.command)
        info = None if apex is None else self._zones.info(apex)
        if info is not None and info.presigned is not None:
            return PRESIGNED_READ_ONLY
        return CONFLICT if apex is None else await self._full_signer.replace(apex, imported)

    async def sign_variant(
        self, apex: bytes, draft: VariantDraft, *, in_thread: bool
    ) -> SignedVariant | None:
        if in_thread:
            return await asyncio.to_thread(self._change_signer.variant, apex, draft)
        return self._change_signer.variant(apex, draft)

    async def _propose_signed(self, signed: SignedChange, change: ZoneChange) -> ZoneResult:
        change = change._replace(command=signed.command, variants=signed.variants)
        return await propose_change(self._proposer, change)

    async def sign(self, apex: bytes, policy: PolicyChange) -> ZoneResult:
        """Sign a zone, unless Aspen signs it already with the requested denial chain."""
        result = await self._full_signer.sign(apex, policy)
        edit = with_zonemd_removed(self._store, ZoneEdit(apex, ()))
        if edit.changes:
            await retry_conflicts(lambda: self.submit(ZoneChange(edit)))
        return require_success(result)

    async def sign_again(self, apex: bytes) -> None:
        """Replace all signatures of a zone, and its denial chain."""
        require_success(await retry_conflicts(lambda: self._full_signer.sign_again(apex)))

    async def renew_signatures(
        self, apex: bytes, due: Iterable[bytes] = (), change: KeyRingUpdate | None = None
    ) -> bool:
        """Renew the signatures of the names in `due`, and let `change` update the zone's keys.

        Returns True if the zone changed. May also raise `CommandTooLarge`.
        """
        not_needed = ZoneResult(ZoneStatus.DONE)

        async def attempt() -> ZoneResult:
            diff = await asyncio.to_thread(self._change_signer.renewal, apex, due, change)
            return not_needed if diff is None else await self._propose_signed(diff, ZoneChange(diff.command))

        return require_success(await retry_conflicts(attempt)) is not not_needed

    async def _parent_diff(self, command: ZoneCommand, edit: ZoneEdit) -> SignedChange | None:
        """Combine the creation or deletion of a zone with the change of its delegation in a signed parent.

        Returns None if the parent is no longer signed.
        """
        signed = await self._sign_change(edit)
        if isinstance(signed, ZoneResult):
            reason = f"{name_to_text(edit.apex)} can't delegate the zone: {signed.reason}"
            raise ZoneError.RuleBroken(reason, rule=signed.rule)
        if signed is None:
            return None
        return signed._replace(command=msgspec.structs.replace(signed.command, child=command))

    def _apex_of(self, command: ZoneCommand) -> bytes | None:
        with self._store.read() as txn:
            return apex_of(ZoneTables(self._store, txn), command)

    # --- record changes -----------------------------------------------------------------------

    async def _change_records(self, command: ZoneUpdate | ZoneEdit, change: ZoneChange) -> ZoneResult:
        apex = command.apex
        info = self._zones.info(apex)
        if info is None or not info.signatures_id or info.primaries:  # There is nothing for Aspen to sign.
            if any(update.rrtype == DNSKEY and update.kind is ChangeKind.ADD for update in command.changes):
                return _DNSKEY_IN_UNSIGNED_ZONE
            return await propose_change(self._proposer, change)
        if info.presigned is not None:
            return PRESIGNED_READ_ONLY
        try:
            # Validate the original command here, because the proposer only sees the signed diff.
            validate_command(change.wrap())
        except CommandTooLarge as error:
            raise error from None
        except CommandError as error:
            raise ZoneError.Limit(str(error)) from None
        check_zone_cost(self._store, command)
        queue = self._queues.get(apex)
        if queue is None:
            queue = self._queues[apex] = deque()
            self._tasks.start(self._drain_queue(apex, queue), "changes of a signed zone")
        elif len(queue) >= limits.DNSSEC_QUEUED_CHANGES:
            raise Overloaded("too many changes to this zone are queued: try again")
        queued = _QueuedChange(
            command, change, current_actor(), current_attempt(), asyncio.get_running_loop().create_future()
        )
        queue.append(queued)
        return await queued.result

    async def _drain_queue(self, apex: bytes, queue: deque[_QueuedChange]) -> None:
        try:
            while queue:
                # This task outlives the request that started it, and works for others too.
                with acting_as(queue[0].actor), part_of(queue[0].attempt):
                    await self._process_batch(_pop_batch(queue))
        finally:
            del self._queues[apex]
            for change in queue:
                change.result.cancel()

    async def _process_batch(self, changes: Sequence[_QueuedChange]) -> None:
        """Apply a batch of changes and resolve their futures, skipping changes that were cancelled."""
        changes = [change for change in changes if not change.result.done()]
        if not changes:
            return
        first = changes[0]
        try:
            async with self._locks.exclusive(first.command.apex):
                if len(changes) > 1:
                    results = await self._apply_batch([change.command for change in changes], first.change)
                else:
                    results = [await self._apply_single(first.command, first.change)]
        except Exception as error:
            for change in changes:
                if not change.result.done():
                    change.result.set_exception(error)
            return
        for index, change in enumerate(changes):
            if results is None:  # The changes couldn't be combined, so apply them one by one.
                await self._process_batch([change])
            elif not change.result.done():
                change.result.set_result(results[index])

    async def _apply_batch(
        self, commands: list[ZoneUpdate | ZoneEdit], change: ZoneChange
    ) -> list[ZoneResult] | None:
        """Apply changes to distinct names in one command. Return None if they must be applied one by one."""
        updates = tuple(update for command in commands for update in command.changes)
        try:
            signed = await self._sign_change(msgspec.structs.replace(commands[0], changes=updates))
            if not isinstance(signed, SignedChange):
                return None  # One of the changes breaks a rule, or there is nothing to do.
            result = await self._propose_signed(signed, change)
        except CommandTooLarge:
            return None
        if result.status is not ZoneStatus.DONE:
            return [result] * len(commands)
        diff = (*signed.command.removed, *signed.command.added)
        changed_owners = [
            record.owner for record in diff if zone_part(record, signed.command.apex) is ZonePart.RECORDS
        ]
        return [
            msgspec.structs.replace(signed.result, changed=sum(owner in owners for owner in changed_owners))
            for owners in map(_batchable_owners, commands)
        ]

    async def _apply_single(self, command: ZoneUpdate | ZoneEdit, change: ZoneChange) -> ZoneResult:
        signed = await self._sign_change(command)
        if isinstance(signed, ZoneResult):
            # The change looks invalid or redundant, but the replica may be stale. Catch up and check again.
            await self._proposer.barrier(Consistency.CONSISTENT)
            signed = await self._sign_change(command)
        if signed is None:  # The zone is no longer signed.
            return await propose_change(self._proposer, change)
        if isinstance(signed, ZoneResult):
            if change.serial is not None and change.serial != signed.serial:
                return serial_mismatch(change.serial, signed.serial)
            if signed.status is not ZoneStatus.DONE or not (change.aliases or change.annotations):
                return signed
            if not change.aliases:
                # Only annotations change, provided that the records are still those that were read.
                annotations = change._replace(command=ZoneEdit(command.apex, ()), serial=signed.serial)
                return await propose_change(self._proposer, annotations)
            # No record changes, but some ALIAS does. Attach the aliases to a diff that only bumps the serial.
            diff = self._change_signer.renewal(command.apex, due=(), change=None)
            expect_changed_records(0)
            if diff is None:
                result = await propose_change(self._proposer, change)
            else:
                result = await self._propose_signed(diff, change)
            return msgspec.structs.replace(result, changed=0)
        expect_changed_records(signed.result.changed)
        result = await self._propose_signed(signed, change)
        return signed.result if result.status is ZoneStatus.DONE else result

    async def _sign_change(self, command: ZoneUpdate | ZoneEdit) -> SignedChange | ZoneResult | None:
        """Sign a change without proposing it. See `ChangeSigner.update` for the return values."""
        if len(command.changes) <= limits.DNSSEC_INLINE_CHANGES:
            return self._change_signer.update(command)
        return await asyncio.to_thread(self._change_signer.update, command)


def require_success(result: ZoneResult) -> ZoneResult:
    """Return the result if the command succeeded, and raise `ZoneError.RuleBroken` otherwise."""
    if result.status is not ZoneStatus.DONE:
        raise ZoneError.RuleBroken(result.reason, rule=result.rule)
    return result


def _pop_batch(queue: deque[_QueuedChange]) -> list[_QueuedChange]:
    """Pop the first change, and the changes after it that can share its command.

    Changes can share a command if they have the same author, affect different names, and are unconditional.
    """
    first = queue.popleft()
    batch = [first]
    owners = _batchable_owners(first.command)
    size = len(first.command.changes)
    author = first.change.author

    def is_shareable(queued: _QueuedChange) -> bool:
        if queued.attempt is not None:  # A command has room for only one idempotency key.
            return False
        return queued.change == ZoneChange(queued.command, author) and queued.actor == first.actor

    while queue and owners and is_shareable(first) and is_shareable(queue[0]):
        next_owners = _batchable_owners(queue[0].command)
        size += len(queue[0].command.changes)
        is_same_type = type(queue[0].command) is type(first.command)
        if not is_same_type or not next_owners or next_owners & owners or size > _DNSSEC_BATCH_CHANGES:
            break
        owners |= next_owners
        batch.append(queue.popleft())
    return batch


def _batchable_owners(command: ZoneUpdate | ZoneEdit) -> set[bytes]:
    """Return the names that a change affects, or an empty set if it can't be batched."""
    if isinstance(command, ZoneUpdate) and (command.prerequisites or command.strict):
        return set()
    owners = {update.owner for update in command.changes}
    return set() if command.apex in owners else owners
