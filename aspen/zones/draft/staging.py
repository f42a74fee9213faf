"""Uploads imported records or signatures to the cluster in chunks. The cluster keeps them in a *stage*.

Proposing a chunk is idempotent. A chunk with an unknown outcome is simply proposed again, so a stage survives
a leader change. Staged records aren't served until a separate command activates them.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from typing import Final

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.import_checks import ImportValidator
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.errors import CommandTooLarge, LevelTooLow, ProposalError, ZoneError
from aspen.state.ports import Proposer
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    STAGE_ID_BYTES,
    AnnotationChanges,
    StagedContent,
    ZoneAbandon,
    ZoneChunk,
    ZoneResult,
    ZoneStatus,
)
from aspen.zones.draft.chunk_buffer import ChunkBuffer
from aspen.zones.draft.proposing import check_result
from aspen.zones.draft.submit import propose_change, propose_zone

# While an import is being signed, empty chunks are sent at this interval so that its stage doesn't expire.
ZONE_STAGE_KEEPALIVE_MS: Final = 10_000

# If a chunk's outcome is unknown or there is no leader, the chunk is retried this many times, with this
# delay.
_ZONE_STAGE_RETRIES: Final = 20
ZONE_STAGE_RETRY_MS: Final = 250


_CHUNK_ANNOTATIONS: Final = limits.ZONE_STAGE_RECORDS // 2
"""Annotations take longer to apply than records."""


@dataclass(eq=False)
class Upload(AbstractAsyncContextManager["Upload"]):
    """A set of records being uploaded. Its methods can raise `ZoneError` or `ProposalError`.

    When used as an async context manager, the stage is abandoned if the block fails. If the cluster isn't
    accepting writes at that point, the stage expires after `ZONE_STAGE_MS` instead.
    """

    proposer: Proposer
    _apex: bytes
    _pace: Pace
    staged: StagedContent = field(default_factory=lambda: StagedContent(os.urandom(STAGE_ID_BYTES), chunks=0))
    """The stage ID and the number of chunks sent so far. Pass it to resume an existing stage."""
    validator: ImportValidator | None = None
    """If set, rejected records are reported here and skipped, so that an import lists all of its errors."""
    chunk_records: int = limits.ZONE_STAGE_RECORDS
    """The number of records at which a chunk is sent."""
    chunk_type: type[ZoneChunk] = ZoneChunk

    def __post_init__(self) -> None:
        self.is_used = self.staged.chunks > 0
        self._buffer = ChunkBuffer(self.chunk_records)
        self._annotations: list[ZoneRecord] = []
        self._annotation_bytes = 0
        self._sent_s = time.monotonic()

    async def add(self, entries: Iterable[ZoneFileRecord]) -> None:
        remaining = iter(entries)
        while self._buffer.fill(remaining):
            await self.flush()
        if self._buffer.entries:
            self.is_used = True

    async def add_node(self, owner: bytes, node: Node) -> None:
        """Add the records of a name, and any annotations among them."""
        for rrtype, (ttl, rdatas) in node.items():
            for rdata in rdatas:
                record = ZoneRecord(owner, rrtype, ttl, rdata)
                if is_annotation(rrtype):
                    await self.add_annotation(record)
                else:
                    await self.add([ZoneFileRecord(line=0, record=record)])

    async def add_annotation(self, record: ZoneRecord) -> None:
        self.is_used = True
        self._annotations.append(record)
        self._annotation_bytes += len(record.rdata) + len(record.owner)
        if len(self._annotations) >= _CHUNK_ANNOTATIONS or self._annotation_bytes >= limits.ZONE_STAGE_BYTES:
            await self._flush_annotations()

    async def flush(self) -> None:
        """Send the buffered records. A stage needs at least one chunk, even if it is empty."""
        records = self._buffer.entries
        self._buffer = ChunkBuffer(self.chunk_records)
        self.is_used = True
        if records or not self.staged.chunks:
            await self._send(records)
        if self._annotations:
            await self._flush_annotations()

    async def _flush_annotations(self) -> None:
        chunk = ZoneChunk(self.staged.stage_id, self._apex, self.staged.chunks, records=())
        change = ZoneChange(chunk, annotations=AnnotationChanges(tuple(self._annotations)))
        self._annotations = []
        self._annotation_bytes = 0
        with self._pace:
            check_result(await self._propose_with_retries(change))
        self.staged = StagedContent(chunk.stage_id, chunk.sequence + 1)
        self._sent_s = time.monotonic()
        await self._pace.throttle()

    async def keep_alive(self) -> None:
        """Send an empty chunk if needed to keep the stage from expiring. Call this often during long work."""
        if time.monotonic() - self._sent_s >= ZONE_STAGE_KEEPALIVE_MS / 1_000:
            await self._send([])

    async def abandon(self, cause: BaseException | None = None) -> None:
        # After most proposal errors the cluster isn't accepting writes, so abandoning would fail too.
        is_cluster_unavailable = isinstance(cause, ProposalError) and not isinstance(cause, LevelTooLow)
        if self.is_used and not is_cluster_unavailable:
            with suppress(ProposalError, ZoneError):  # If this fails, the stage expires later.
                await propose_zone(self.proposer, ZoneAbandon(self.staged.stage_id))

    async def __aexit__(self, exc_type: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            await self.abandon(error)

    async def _send(self, records: list[ZoneFileRecord]) -> None:
        stage_id = self.staged.stage_id
        sequence = self.staged.chunks
        while True:
            chunk = self.chunk_type(
                stage_id, self._apex, sequence, tuple([entry.record for entry in records])
            )
            try:
                with self._pace:  # Concurrent reads and writes wait while a chunk is applied.
                    result = await self._propose_with_retries(ZoneChange(chunk))
            except CommandTooLarge:
                # The command's cost includes the records already staged at its names. Split the chunk, so
                # that each command touches fewer names.
                middle = len(records) // 2
                await self._send(records[:middle])
                await self._send(records[middle:])
                return
            await self._pace.throttle()
            if result.status is ZoneStatus.DONE:
                break
            if self.validator is None:
                raise ZoneError.ImportLost(result.reason)
            if result.at < 0:  # `at` is the index of the rejected record, or negative if there is none.
                check_result(result)
            self.validator.reject(records.pop(result.at), result.rule, result.reason)
        self.staged = StagedContent(stage_id, sequence + 1)
        self._sent_s = time.monotonic()
        if self.validator is not None:
            for index in result.other_ttls:
                self.validator.warn_ttl_mismatch(records[index].line)

    async def _propose_with_retries(self, chunk: ZoneChange) -> ZoneResult:
        for _ in range(_ZONE_STAGE_RETRIES):
            with suppress(ProposalError):
                return await propose_change(self.proposer, chunk)
            await asyncio.sleep(ZONE_STAGE_RETRY_MS / 1_000)
        return await propose_change(self.proposer, chunk)


async def stage_nodes(upload: Upload, nodes: Iterable[tuple[bytes, Node]]) -> None:
    """Upload nodes, which may include annotations."""
    async for batch in Pace().batches(nodes, limits.ZONE_SLICE):
        for owner, node in batch:
            await upload.add_node(owner, node)
    await upload.flush()
