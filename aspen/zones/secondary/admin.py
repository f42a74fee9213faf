"""Operator commands for secondary zones: creating, retransferring and promoting them.

Except in `add_pending`, the transfer is part of the command, which fails right away if no primary responds.
Scheduled transfers, and their failures, are handled by `aspen.zones.secondary.refresh`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from typing import Any, Final

from aspen.dns.wire.message import NS, SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.record_input import apply_setting_changes, read_record
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import LevelTooLow, Message, ZoneError, with_advice
from aspen.limits import ZONE_FIRST_TRANSFER_RETRY_S
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    Author,
    StagedZone,
    ZoneAddSecondary,
    ZoneConfirm,
    ZoneReconfigure,
    ZoneRefresh,
    ZoneResult,
    ZoneSetPrimaries,
)
from aspen.state.zones.reader import LmdbZones, SecondaryZone
from aspen.zones.aliases.stage import alias_deletions
from aspen.zones.edit.importing import ZoneImport
from aspen.zones.secondary.catalog_state import active_membership
from aspen.zones.secondary.sharing import check_free_space
from aspen.zones.secondary.transfer_client import IncomingTransfer, TransferClient, parse_primary
from aspen.zones.transaction.attributes import ZoneAttributes
from aspen.zones.transaction.conflicts import is_conflict, repeat_after_conflicts
from aspen.zones.transaction.downgrade import propose_change
from aspen.zones.transaction.proposing import check_result, propose_zone
from aspen.zones.transaction.settings import require_settings

_PLACEHOLDER_NAME: Final = "invalid."


class SecondaryZoneAdmin:
    """Manages secondary zones. Every method can raise `ZoneError` or `ProposalError`."""

    def __init__(self, proposer: Proposer, zones: LmdbZones, transfers: TransferClient) -> None:
        self._proposer = proposer
        self._zones = zones
        self._transfers = transfers

    async def make_secondary(
        self,
        apex: bytes,
        primaries: Sequence[str],
        author: Author,
        *,
        replace: bool = False,
        settings: dict[str, Any] | None = None,
    ) -> ZoneResult:
        """Make a zone a secondary of `primaries`, or replace the primaries of an existing secondary zone.

        A new secondary zone is transferred first. It overwrites a primary zone only if `replace` is set.
        `settings` are changed before any transferred record is served.
        """
        check_primaries(primaries)
        await self._proposer.barrier(Consistency.CONSISTENT)
        zone = self._zones.info(apex)
        old_settings = ZoneSettings() if zone is None else zone.settings
        new_settings = apply_setting_changes(old_settings, settings) if settings else old_settings
        await require_settings(self._proposer, self._zones, new_settings)

        async def configure() -> None:
            if not settings or new_settings == old_settings:
                return
            if zone is None:
                await self.add_pending(apex, primaries, new_settings, author)
            else:
                await self._change_settings(apex, settings)

        if zone is not None and zone.primaries:
            await configure()
            return await self._set_primaries(apex, primaries)
        if zone is not None and not replace:
            raise ZoneError.Exists(
                with_advice(
                    f"there is a zone {name_to_text(apex)} already",
                    ": use --replace to overwrite its records with the primary's",
                )
            )

        async def commit(content: StagedZone) -> ZoneResult:
            await configure()
            command = ZoneSetPrimaries(apex, tuple(primaries), content, replace)
            return await self._propose(self._without_aliases(command, author))

        return await self.transfer_in_full(apex, primaries, commit)

    async def _change_settings(self, apex: bytes, changes: dict[str, Any]) -> None:
        """Apply `changes` to the zone's current settings, which its catalog may change at any time."""

        async def attempt() -> ZoneResult:
            with self._zones.existing(apex) as zone:
                old = zone.settings
            command = ZoneReconfigure(apex, apply_setting_changes(old, changes), expected=old)
            return await propose_change(self._proposer, ZoneChange(command))

        check_result(await repeat_after_conflicts(attempt))

    async def add_pending(
        self, apex: bytes, primaries: Sequence[str], settings: ZoneSettings, author: Author
    ) -> ZoneResult:
        """Create a secondary zone without contacting its primaries. It is served once it is transferred."""
        check_primaries(primaries)
        retry_s = ZONE_FIRST_TRANSFER_RETRY_S
        soa = f"{_PLACEHOLDER_NAME} {_PLACEHOLDER_NAME} 0 {retry_s} {retry_s} {retry_s} 0"
        records = (
            read_record("@", SOA, settings.default_ttl_s, soa, apex),
            read_record("@", NS, settings.default_ttl_s, _PLACEHOLDER_NAME, apex),
        )
        command = ZoneAddSecondary(apex, tuple(primaries), settings, records)
        return await self._propose(ZoneChange(command, author))

    def _without_aliases(self, command: ZoneSetPrimaries, author: Author | None = None) -> ZoneChange:
        """Add the deletion of the zone's ALIAS records, which would overwrite the primary's addresses."""
        return ZoneChange(command, author, aliases=alias_deletions(self._zones, command.apex))

    async def retransfer(self, apex: bytes, author: Author) -> ZoneResult:
        """Replace a secondary zone's records with those of the first primary that responds.

        The primary's serial doesn't matter. Unless it is higher, the zone's diffs are discarded, so that none
        of them can be sent to the cluster's own secondaries.
        """
        await self._proposer.barrier(Consistency.CONSISTENT)
        zone = require_secondary(self._zones, apex)

        async def attempt(content: StagedZone) -> ZoneResult:
            with self._zones.existing(apex) as current:
                serial = current.serial
                status = current.secondary_status
            if status is None or status.zone_id != zone.zone_id:
                raise ZoneError.ImportLost("the zone was promoted or recreated during the transfer")
            command = ZoneRefresh(apex, zone.zone_id, serial, zone.state.handled_notify_count, content)
            return await propose_change(self._proposer, ZoneChange(command, author))

        async def commit(content: StagedZone) -> ZoneResult:
            # A scheduled refresh can change the serial at any time.
            result = await repeat_after_conflicts(lambda: attempt(content))
            if is_conflict(result):
                raise ZoneError.ImportLost("the zone changed while the transfer was being stored: try again")
            return check_result(result)

        is_member = active_membership(self._zones, zone) is not None
        return await self.transfer_in_full(apex, zone.primaries, commit, is_member=is_member)

    async def transfer_in_full(
        self,
        apex: bytes,
        primaries: Sequence[str],
        commit: Callable[[StagedZone], Awaitable[ZoneResult]],
        store_slot: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
        *,
        is_member: bool = False,
    ) -> ZoneResult:
        """Transfer a zone from the first primary that delivers it, and call `commit` to activate it.

        `store_slot()` is held while the zone is being stored, but not while it is being received.
        `is_member` is True if a catalog manages the zone.
        """
        failures = []
        for primary in primaries:
            try:
                async with self._transfers.transfer(apex, parse_primary(primary)) as transfer:
                    await transfer.finish()
                    async with (
                        store_slot(),
                        stage_transfer(self._proposer, self._zones, transfer, is_member=is_member) as content,
                    ):
                        result = await commit(content)
            except ZoneError.TransferFailed as error:
                failures.append(error.message)
                continue
            if transfer.expire_s is not None:
                await self._shorten_lifetime(apex, result.serial, transfer.expire_s)
            return result
        reason = "; ".join(failure.reason for failure in failures)
        summary = "; ".join(failure.summary for failure in failures)
        raise ZoneError.TransferFailed(Message(reason, summary))

    async def _shorten_lifetime(self, apex: bytes, serial: int, expire_s: int) -> None:
        """Apply a transfer's EXPIRE option. This has no effect if a refresh has changed the serial since."""
        zone = require_secondary(self._zones, apex)
        command = ZoneConfirm(apex, zone.zone_id, serial, zone.state.handled_notify_count, expire_s)
        with suppress(LevelTooLow):  # Until all members are upgraded, the SOA's EXPIRE applies.
            await propose_zone(self._proposer, command)

    async def promote(self, apex: bytes) -> ZoneResult:
        """Promote a secondary zone to a primary zone, keeping its current records."""
        await self._proposer.barrier(Consistency.CONSISTENT)
        if require_secondary(self._zones, apex).awaits_first_transfer:
            reason = (
                "the zone has never been transferred, so it has no records: delete it and create it again"
            )
            raise ZoneError.RuleBroken(reason, rule="not-transferred")
        return await self._set_primaries(apex, ())

    async def _set_primaries(self, apex: bytes, primaries: Sequence[str]) -> ZoneResult:
        # A zone that an older version has made a secondary zone may still have ALIAS records.
        result = await self._propose(self._without_aliases(ZoneSetPrimaries(apex, tuple(primaries))))
        await ZoneAttributes(self._proposer, self._zones, apex).mark_reconfigured()
        return result

    async def _propose(self, change: ZoneChange) -> ZoneResult:
        return check_result(await propose_change(self._proposer, change))


def check_primaries(primaries: Sequence[str]) -> None:
    """Raise `ZoneError.RuleBroken` unless there is a primary and all of them are valid."""
    servers = [parse_primary(text) for text in primaries]
    if not servers:
        raise ZoneError.RuleBroken("specify at least one primary", rule="primary")


def require_secondary(zones: LmdbZones, apex: bytes) -> SecondaryZone:
    """Return the status of a secondary zone. Raises `ZoneError` if there is no such secondary zone."""
    with zones.existing(apex) as zone:
        status = zone.secondary_status
    if status is None:
        raise ZoneError.RuleBroken(f"{name_to_text(apex)} is not a secondary zone", rule="not-followed")
    return status


@asynccontextmanager
async def stage_transfer(
    proposer: Proposer, zones: LmdbZones, transfer: IncomingTransfer, *, is_member: bool
) -> AsyncIterator[StagedZone]:
    """Upload a full transfer to the cluster, so that a command in the `async with` block can activate it.

    Raises `ZoneError` or `ProposalError`.
    """

    async def batches() -> AsyncIterator[Sequence[ZoneRecord]]:
        async for records in transfer.batches():
            check_free_space(zones.store, is_member=is_member)
            yield records

    apex = transfer.apex
    validator = ImportValidator(apex, presigned=True)
    async with ZoneImport(proposer, apex, ZoneSettings().default_ttl_s, validator) as zone_import:
        await zone_import.receive(batches(), may_be_unsigned=True)
        await zone_import.annotations.stage_comments(zones)
        yield zone_import.staged
