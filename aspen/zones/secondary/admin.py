"""Zones that follow primaries: operators begin and end this.

The first transfer is part of the operator's command, so that it fails at once if the primary doesn't answer.
`aspen.zones.secondary.refresh` has the later ones, and what happens when they fail.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.import_checks import ImportReview
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.commands import Author, StagedZone, ZoneFollow, ZoneResult
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.importing import ZoneImport
from aspen.zones.edit.proposing import DERIVED, Terms, check_done, propose_zone
from aspen.zones.secondary.transfer_client import IncomingTransfer, TransferClient, parse_primary


class FollowedZones:
    """Every method raises `ZoneError` or `ProposalError`."""

    def __init__(self, proposer: Proposer, zones: LmdbZones, transfers: TransferClient) -> None:
        self._proposer = proposer
        self._zones = zones
        self._transfers = transfers

    async def follow(
        self, apex: bytes, primaries: Sequence[str], by: Author, *, replace: bool = False
    ) -> ZoneResult:
        """Follow these primaries instead of those before. Unless the zone follows some already, it is
        transferred first; an ordinary zone is then replaced only with `replace`."""
        servers = [parse_primary(text) for text in primaries]
        if not servers:
            raise ZoneError.RuleBroken("name at least one primary", rule="primary")
        await self._proposer.barrier(Consistency.CONSISTENT)
        zone = self._zones.info(apex)
        if zone is not None and zone.primaries:
            return await self._propose(ZoneFollow(apex, tuple(primaries)))
        if zone is not None and not replace:
            raise ZoneError.Exists(
                f"there is a zone {name_to_text(apex)} already: --replace replaces its records by those of "
                "the primary"
            )
        reasons = []
        for server in servers:
            try:
                async with self._transfers.transfer(apex, server) as transfer:
                    await transfer.finish()
                    async with staged(self._proposer, apex, transfer) as zone_sent:
                        command = ZoneFollow(apex, tuple(primaries), zone_sent, replace)
                        return await self._propose(command, Terms(by))
            except ZoneError.TransferFailed as error:
                reasons.append(str(error))
        raise ZoneError.TransferFailed("; ".join(reasons))

    async def unfollow(self, apex: bytes) -> ZoneResult:
        """Make it an ordinary zone, with the records that it has."""
        return await self._propose(ZoneFollow(apex, ()))

    async def _propose(self, command: ZoneFollow, terms: Terms = DERIVED) -> ZoneResult:
        return check_done(await propose_zone(self._proposer, command, terms))


@asynccontextmanager
async def staged(proposer: Proposer, apex: bytes, transfer: IncomingTransfer) -> AsyncIterator[StagedZone]:
    """Stage the whole zone that a primary has sent, signed or not, for the time inside. Raises `ZoneError` or
    `ProposalError`."""
    review = ImportReview(apex, presigned=True)
    async with ZoneImport(proposer, apex, ZoneSettings().default_ttl_s, review) as bringing:
        await bringing.receive(transfer.batches(), may_be_unsigned=True)
        yield bringing.staged
