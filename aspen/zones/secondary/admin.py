"""Operator commands for secondary zones: creating them, changing their primaries, and promoting them.

The initial transfer runs as part of the command, so the command fails right away if no primary responds.
Later transfers, and their failures, are handled by `aspen.zones.secondary.refresh`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.commands import Author, StagedZone, ZoneResult, ZoneSetPrimaries
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.importing import ZoneImport
from aspen.zones.edit.proposing import AUTOMATIC, ChangeMetadata, check_result, propose_zone
from aspen.zones.secondary.transfer_client import IncomingTransfer, TransferClient, parse_primary


class SecondaryZoneAdmin:
    """Manages secondary zones. Every method can raise `ZoneError` or `ProposalError`."""

    def __init__(self, proposer: Proposer, zones: LmdbZones, transfers: TransferClient) -> None:
        self._proposer = proposer
        self._zones = zones
        self._transfers = transfers

    async def make_secondary(
        self, apex: bytes, primaries: Sequence[str], author: Author, *, replace: bool = False
    ) -> ZoneResult:
        """Make a zone a secondary of `primaries`, or replace the primaries of an existing secondary zone.

        A new secondary zone is transferred first. It overwrites a primary zone only if `replace` is set.
        """
        servers = [parse_primary(text) for text in primaries]
        if not servers:
            raise ZoneError.RuleBroken("specify at least one primary", rule="primary")
        await self._proposer.barrier(Consistency.CONSISTENT)
        zone = self._zones.info(apex)
        if zone is not None and zone.primaries:
            return await self._propose(ZoneSetPrimaries(apex, tuple(primaries)))
        if zone is not None and not replace:
            raise ZoneError.Exists(
                f"there is a zone {name_to_text(apex)} already: use --replace to overwrite its records with "
                "the primary's"
            )
        reasons = []
        for server in servers:
            try:
                async with self._transfers.transfer(apex, server) as transfer:
                    await transfer.finish()
                    async with stage_transfer(self._proposer, self._zones, apex, transfer) as content:
                        command = ZoneSetPrimaries(apex, tuple(primaries), content, replace)
                        return await self._propose(command, ChangeMetadata(author))
            except ZoneError.TransferFailed as error:
                reasons.append(str(error))
        raise ZoneError.TransferFailed("; ".join(reasons))

    async def promote(self, apex: bytes) -> ZoneResult:
        """Promote a secondary zone to a primary zone, keeping its current records."""
        return await self._propose(ZoneSetPrimaries(apex, ()))

    async def _propose(self, command: ZoneSetPrimaries, metadata: ChangeMetadata = AUTOMATIC) -> ZoneResult:
        return check_result(await propose_zone(self._proposer, command, metadata))


@asynccontextmanager
async def stage_transfer(
    proposer: Proposer, zones: LmdbZones, apex: bytes, transfer: IncomingTransfer
) -> AsyncIterator[StagedZone]:
    """Upload a full transfer to the cluster, so that a command in the `async with` block can activate it.

    Raises `ZoneError` or `ProposalError`.
    """
    validator = ImportValidator(apex, presigned=True)
    async with ZoneImport(proposer, apex, ZoneSettings().default_ttl_s, validator) as zone_import:
        await zone_import.receive(transfer.batches(), may_be_unsigned=True)
        await zone_import.annotations.stage_comments(zones)
        yield zone_import.staged
