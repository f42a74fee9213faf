"""The single path for zone changes: `ZoneChanges` adds any DNSSEC records a change needs and proposes it.

The HTTP API, the Python API, dynamic updates, imports and periodic leader tasks all go through this module.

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

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.dns.dnssec.records import DNSKEY, ZonePart, zone_part
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.entry_checks import SIGNED
from aspen.errors import CommandError, CommandTooLarge, Overloaded, ZoneError
from aspen.state.commands import validate_command
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.zone_cost import check_zone_cost
from aspen.state.zones.apply import serial_mismatch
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
    ZoneUpdate,
)
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tables import ZoneTables
from aspen.zones.edit.delegation import parent_edit
from aspen.zones.edit.full_signing import PRESIGNED_READ_ONLY, FullZoneSigner, with_zonemd_removed
from aspen.zones.edit.proposing import (
    AUTOMATIC,
    ChangeMetadata,
    ConflictBackoff,
    UnsignedChanges,
    propose_zone,
)
from aspen.zones.edit.signed_changes import ChangeSigner, Encryptor, KeyRingUpdate, KeyStore, SignedChange
from aspen.zones.edit.variant_signing import SignedVariant, VariantDraft
from aspen.zones.edit.variants import changes_in_view

_DNSKEY_IN_UNSIGNED_ZONE: Final = ZoneResult(
    ZoneStatus.REFUSED,
    rule=SIGNED,
    reason="a DNSKEY can only be added to a zone that Aspen signs: run `aspen zone secure` first",
    rcode=Rcode.REFUSED.value,
)


class _QueuedChange(NamedTuple):
    command: ZoneUpdate | ZoneEdit
    metadata: ChangeMetadata
    result: asyncio.Future[ZoneResult]


class ZoneChanges(UnsignedChanges):
    """Signs and proposes zone changes. Each node has one instance.

    Every method can raise `ZoneError` or `ProposalError`.
    """

    def __init__(
        self, proposer: Proposer, zones: LmdbZones, encryptor: Encryptor, now_s: Callable[[], float]
    ) -> None:
        """`encryptor` protects the private keys, and `now_s` returns Unix time."""
        super().__init__(proposer, zones)
        self._store = zones.store
        self.now_s = now_s
        self.keys = KeyStore(LmdbSettings(zones.store), encryptor)
        self._change_signer = ChangeSigner(zones.store, self.keys, now_s)
        self._full_signer = FullZoneSigner(proposer, zones.store, self._change_signer)
        self._queues: dict[bytes, deque[_QueuedChange]] = {}
        """The queue of each signed zone that has changes in progress, keyed by apex."""
        self._tasks = Tasks()

    async def submit(self, command: ZoneCommand, metadata: ChangeMetadata = AUTOMATIC) -> ZoneResult:
        """Apply a command, signing the change if the zone is signed. May also raise `CommandTooLarge`."""
        if isinstance(command, ZonePresigned):
            return await self._full_signer.serve_presigned(command, metadata)
        if isinstance(command, ZoneUpdate | ZoneEdit):
            command = with_zonemd_removed(self._store, command)
        backoff = ConflictBackoff()
        while True:
            outcome = await self._attempt(command, metadata)
            if isinstance(outcome, ZoneActivate):  # The import has to be retried with this updated command.
                command = outcome
            elif outcome.status is not ZoneStatus.CONFLICT:
                return outcome
            await backoff.wait()

    def in_view(self, view: str) -> UnsignedChanges:
        """Return the object that applies commands to a view's variants or, without a view, to zones."""
        return changes_in_view(self, view)

    async def sign_variant(
        self, apex: bytes, draft: VariantDraft, *, in_thread: bool
    ) -> SignedVariant | None:
        if in_thread:
            return await asyncio.to_thread(self._change_signer.variant, apex, draft)
        return self._change_signer.variant(apex, draft)

    async def _propose_signed(self, signed: SignedChange, metadata: ChangeMetadata = AUTOMATIC) -> ZoneResult:
        return await propose_zone(self.proposer, signed.command, metadata._replace(variants=signed.variants))

    async def sign(self, apex: bytes, policy: PolicyChange) -> ZoneResult:
        """Sign a zone, unless Aspen signs it already."""
        result = await self._full_signer.sign(apex, policy)
        edit = with_zonemd_removed(self._store, ZoneEdit(apex, ()))
        if edit.changes:
            await self.submit(edit)
        return require_success(result)

    async def renew_signatures(
        self, apex: bytes, due: Iterable[bytes] = (), change: KeyRingUpdate | None = None
    ) -> bool:
        """Renew the signatures of the names in `due`, and let `change` update the zone's keys.

        Returns True if the zone changed. May also raise `CommandTooLarge`.
        """
        backoff = ConflictBackoff()
        while (diff := await asyncio.to_thread(self._change_signer.renewal, apex, due, change)) is not None:
            result = await self._propose_signed(diff)
            if result.status is not ZoneStatus.CONFLICT:
                require_success(result)
                return True
            await backoff.wait()
        return False

    async def _attempt(self, command: ZoneCommand, metadata: ChangeMetadata) -> ZoneResult | ZoneActivate:
        """Try the command once. Return its result, or an updated command to retry with."""
        if isinstance(command, ZoneUpdate | ZoneEdit):
            return await self._change_records(command, metadata)
        diff = await self._parent_diff(command)
        if diff is not None:
            return await self._propose_signed(diff, metadata)
        result = await propose_zone(self.proposer, command, metadata)
        if not isinstance(command, ZoneActivate) or result.status is not ZoneStatus.CONFLICT:
            return result
        # For an import, CONFLICT means that the records are valid, but replace a signed zone. They have to be
        # signed before they can be activated.
        apex = self._staged_apex(command)
        info = None if apex is None else self.zones.info(apex)
        if info is not None and info.presigned is not None:
            return PRESIGNED_READ_ONLY
        return result if apex is None else await self._full_signer.replace(apex, command, metadata)

    async def _parent_diff(self, command: ZoneCommand) -> SignedChange | None:
        """Combine the creation or deletion of a zone with the change of its delegation in a signed parent.

        Returns None if no signed parent zone is affected.
        """
        if not isinstance(command, ZoneCreate | ZoneActivate | ZoneDelete):
            return None
        apex = self._staged_apex(command) if isinstance(command, ZoneActivate) else command.apex
        edit = None if apex is None else parent_edit(self.zones, apex, command)
        if edit is None:
            return None
        signed = await self._sign_change(edit)
        if isinstance(signed, ZoneResult):
            reason = f"{name_to_text(edit.apex)} can't delegate the zone: {signed.reason}"
            raise ZoneError.RuleBroken(reason, rule=signed.rule)
        if signed is None:
            return None
        return signed._replace(command=msgspec.structs.replace(signed.command, child=command))

    def _staged_apex(self, command: ZoneActivate) -> bytes | None:
        with self._store.read() as txn:
            stage = ZoneTables(self._store, txn).stage(command.stage_id)
        return None if stage is None else stage.apex

    # --- record changes -----------------------------------------------------------------------

    async def _change_records(self, command: ZoneUpdate | ZoneEdit, metadata: ChangeMetadata) -> ZoneResult:
        apex = command.apex
        info = self.zones.info(apex)
        if info is None or not info.signatures_id or info.primaries:  # There is nothing for Aspen to sign.
            if any(change.rrtype == DNSKEY and change.kind is ChangeKind.ADD for change in command.changes):
                return _DNSKEY_IN_UNSIGNED_ZONE
            return await propose_zone(self.proposer, command, metadata)
        if info.presigned is not None:
            return PRESIGNED_READ_ONLY
        try:
            # Validate the original command here, because the proposer only sees the signed diff.
            validate_command(metadata.wrap(command))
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
        change = _QueuedChange(command, metadata, asyncio.get_running_loop().create_future())
        queue.append(change)
        return await change.result

    async def _drain_queue(self, apex: bytes, queue: deque[_QueuedChange]) -> None:
        try:
            while queue:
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
            async with self.exclusive(first.command.apex):
                if len(changes) > 1:
                    results = await self._apply_batch([change.command for change in changes], first.metadata)
                else:
                    results = [await self._apply_single(first.command, first.metadata)]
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
        self, commands: list[ZoneUpdate | ZoneEdit], metadata: ChangeMetadata
    ) -> list[ZoneResult] | None:
        """Apply changes to distinct names in one command. Return None if they must be applied one by one."""
        updates = tuple(update for command in commands for update in command.changes)
        try:
            signed = await self._sign_change(msgspec.structs.replace(commands[0], changes=updates))
            if not isinstance(signed, SignedChange):
                return None  # One of the changes breaks a rule, or there is nothing to do.
            result = await self._propose_signed(signed, metadata)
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

    async def _apply_single(self, command: ZoneUpdate | ZoneEdit, metadata: ChangeMetadata) -> ZoneResult:
        signed = await self._sign_change(command)
        if isinstance(signed, ZoneResult):
            # The change looks invalid or redundant, but the replica may be stale. Catch up and check again.
            await self.proposer.barrier(Consistency.CONSISTENT)
            signed = await self._sign_change(command)
        if signed is None:  # The zone is no longer signed.
            return await propose_zone(self.proposer, command, metadata)
        if isinstance(signed, ZoneResult):
            if metadata.serial is not None and metadata.serial != signed.serial:
                return serial_mismatch(metadata.serial, signed.serial)
            if signed.status is not ZoneStatus.DONE or not (metadata.aliases or metadata.annotations):
                return signed
            if not metadata.aliases:
                return await self._annotate_only(command.apex, signed.serial, metadata)
            # No record changes, but some ALIAS does. Attach the aliases to a diff that only bumps the serial.
            diff = self._change_signer.renewal(command.apex, due=(), change=None)
            if diff is None:
                result = await propose_zone(self.proposer, command, metadata)
            else:
                result = await self._propose_signed(diff, metadata)
            return msgspec.structs.replace(result, changed=0)
        result = await self._propose_signed(signed, metadata)
        return signed.result if result.status is ZoneStatus.DONE else result

    async def _annotate_only(self, apex: bytes, serial: int, metadata: ChangeMetadata) -> ZoneResult:
        """Change only the annotations, for a command that changes no records in the zone at `serial`."""
        result = await propose_zone(self.proposer, ZoneEdit(apex, ()), metadata._replace(serial=serial))
        if result.rule == "serial" and metadata.serial is None:
            return msgspec.structs.replace(result, status=ZoneStatus.CONFLICT)  # Sign the command again.
        return result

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
    # Metadata that contains more than an author has a precondition or ALIAS changes, and can't be shared.
    has_only_author = first.metadata == ChangeMetadata(first.metadata.author)
    while queue and owners and has_only_author and queue[0].metadata == first.metadata:
        next_owners = _batchable_owners(queue[0].command)
        size += len(queue[0].command.changes)
        is_same_type = type(queue[0].command) is type(first.command)
        if not is_same_type or not next_owners or next_owners & owners or size > limits.DNSSEC_BATCH_CHANGES:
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
