"""Sends a content of a zone to the cluster in chunks: imported records, or signatures.

A chunk counts once, however often it is proposed. So if its outcome is unknown, it is proposed again, and a
stage survives a change of leader. Nothing of it is served until another command puts it to use.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.zones.import_checks import ImportReview
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.dns.zones.zone_file import MasterRecord
from aspen.errors import CommandTooLarge, LevelTooLow, ProposalError, ZoneError
from aspen.state.ports import Proposer
from aspen.state.zones.commands import (
    STAGE_ID_BYTES,
    StagedContent,
    ZoneAbandon,
    ZoneChunk,
    ZoneResult,
    ZoneStage,
    ZoneStatus,
)
from aspen.zones.edit.proposing import check_done, propose_zone


@dataclass(eq=False)
class Stage(AbstractAsyncContextManager["Stage"]):
    """One content on its way. Its methods raise `ZoneError` or `ProposalError`.

    `async with` abandons it after a failure. If the cluster takes no changes, that happens after
    `ZONE_STAGE_MS`.
    """

    _proposer: Proposer
    _apex: bytes
    _pace: Pace
    staged: StagedContent = field(default_factory=lambda: StagedContent(os.urandom(STAGE_ID_BYTES), 0))
    """What has been sent. Give it to continue a stage."""
    review: ImportReview | None = None
    """A refused record is reported there and omitted, so that an import shows all of its mistakes at once."""
    chunk_records: int = limits.ZONE_STAGE_RECORDS // 2

    def __post_init__(self) -> None:
        self.is_used = self.staged.chunks > 0
        self._records: list[MasterRecord] = []
        self._bytes = 0
        self._sent_s = time.monotonic()

    async def add(self, record: MasterRecord) -> None:
        self.is_used = True
        self._records.append(record)
        self._bytes += len(record.record.rdata) + len(record.record.owner)
        if len(self._records) >= self.chunk_records or self._bytes >= limits.ZONE_STAGE_BYTES // 2:
            await self.flush()

    async def add_node(self, owner: bytes, node: Node) -> None:
        for rrtype, (ttl, rdatas) in node.items():
            for rdata in rdatas:
                await self.add(MasterRecord(0, ZoneRecord(owner, rrtype, ttl, rdata)))

    async def flush(self) -> None:
        """Send the records that are left. A content has at least one chunk."""
        records, self._records, self._bytes, self.is_used = self._records, [], 0, True
        if records or not self.staged.chunks:
            await self._send(records)

    async def keep(self) -> None:
        """Call it often while the content is signed or verified: a stage that gets no chunks is abandoned."""
        if time.monotonic() - self._sent_s >= limits.ZONE_STAGE_KEEP_MS / 1_000:
            await self._send([])

    async def abandon(self) -> None:
        if self.is_used:
            with suppress(ProposalError, ZoneError):  # it is abandoned later anyway
                await propose_zone(self._proposer, ZoneAbandon(self.staged.stage_id))

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, LevelTooLow) or not isinstance(error, ProposalError | None):
            await self.abandon()

    async def _send(self, records: list[MasterRecord]) -> None:
        stage_id, chunks = self.staged.stage_id, self.staged.chunks
        while True:
            chunk = ZoneChunk(stage_id, self._apex, chunks, tuple(each.record for each in records))
            try:
                with self._pace:  # whoever writes or reads meanwhile waits until a chunk is applied
                    result = await self._insist(chunk)
            except CommandTooLarge:
                # The names of these records have many others already: fewer names at a time.
                middle = len(records) // 2
                await self._send(records[:middle])
                await self._send(records[middle:])
                return
            await self._pace.rest()
            if result.status is ZoneStatus.DONE:
                break
            if self.review is None:
                raise ZoneError.ImportLost(result.reason)
            if result.at < 0:  # no record is to blame
                check_done(result)
            self.review.refuse(records.pop(result.at), result.rule, result.reason)
        self.staged, self._sent_s = StagedContent(stage_id, chunks + 1), time.monotonic()
        if self.review is not None:
            for at in result.other_ttls:
                self.review.other_ttl(records[at].line)

    async def _insist(self, chunk: ZoneChunk) -> ZoneResult:
        for _ in range(limits.ZONE_STAGE_RETRIES):
            with suppress(ProposalError):
                return await self._propose(chunk)
            await asyncio.sleep(limits.ZONE_STAGE_RETRY_MS / 1_000)
        return await self._propose(chunk)

    async def _propose(self, chunk: ZoneChunk) -> ZoneResult:
        try:
            return await propose_zone(self._proposer, chunk)
        except LevelTooLow:
            records, other_ttls = with_lowest_ttls(chunk.records)
            older = ZoneStage(chunk.stage_id, chunk.apex, chunk.sequence, records)
            return msgspec.structs.replace(await propose_zone(self._proposer, older), other_ttls=other_ttls)


def with_lowest_ttls(records: tuple[ZoneRecord, ...]) -> tuple[tuple[ZoneRecord, ...], tuple[int, ...]]:
    """For a `ZoneStage`: the records with the lowest TTL of each RRset, and the places of other TTLs."""
    lowest: dict[tuple[bytes, int], int] = {}
    others = []
    for at, (owner, rrtype, ttl, _) in enumerate(records):
        known = lowest.setdefault((owner, rrtype), ttl)
        if known != ttl:
            others.append(at)
            lowest[owner, rrtype] = min(known, ttl)
    return tuple(each._replace(ttl=lowest[each.owner, each.rrtype]) for each in records), tuple(others)
