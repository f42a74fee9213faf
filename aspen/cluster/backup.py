"""Makes backups while the node runs.

A backup reads the state in one read transaction, chunk by chunk in a thread. The next chunk is read when the
client has received the last one, so only one is in memory. Writes continue meanwhile. But LMDB can't reuse
pages that an open transaction sees, so the number of backups is limited, and a client that stops reading is
disconnected.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any

import structlog

from aspen import __version__
from aspen.base.tasks import Pace
from aspen.cluster.divergence import Divergence
from aspen.cluster.proposer import ClusterProposer
from aspen.errors import HttpError, NotReady, StorageError
from aspen.limits import BACKUPS
from aspen.raft.core.ports import Clock
from aspen.state.kv.revisions import read_state
from aspen.state.ports import require_data
from aspen.state.store.backup_format import BackupMember, Encoder, Header
from aspen.state.store.chunks import Chunk, Position, read_chunks
from aspen.state.store.environment import STATE_SCHEMA, STATE_TABLES, Store, Txn
from aspen.state.store.logical import count_entries

log = structlog.get_logger("aspen.services.backup")


class Backups:
    def __init__(self, proposer: ClusterProposer, clock: Clock, divergence: Divergence) -> None:
        self._proposer = proposer
        self._divergence = divergence
        self._consensus = proposer.consensus
        self._store = proposer.consensus.store
        self._clock = clock
        self._open: set[_ReadTransaction] = set()
        self.completed = self.broken_off = 0
        self.last_s = 0.0
        """When the last backup was completed, in seconds since 1970; 0 if none was since the start."""
        self._store.before_leaving.append(self._give_up)

    def _give_up(self) -> None:
        """End all backups, because the store closes or replaces its environment."""
        for transaction in list(self._open):
            transaction.close()

    async def stream(self) -> AsyncGenerator[bytes, None]:
        """The bytes of a backup of the current state. Close the generator if you don't read all of it.

        Raises `HttpError` if too many backups are being made, or if the node has no state or has diverged.
        Raises `NotReady` if it has only a part of the state, and `StorageError` if the backup is interrupted.
        """
        if self._consensus.initialised:
            require_data(self._proposer)
        if self._divergence.is_self_diverged:  # the backup would pass `verify`, and replace good ones
            reason = "this node's data differs from that of the majority: back up another member"
            raise HttpError(503, NotReady.code, reason)
        if len(self._open) >= BACKUPS:
            raise HttpError(503, "overloaded", "a backup of this node is being made already")
        transaction = _ReadTransaction(self._store)
        self._open.add(transaction)
        try:
            header = await asyncio.to_thread(transaction.use, self._header)
            log.info("backup begins", index=header.index, pairs=header.pairs_total)
            encoder = Encoder()
            yield encoder.begin(header)
            chunks = transaction.use(read_chunks, Position())
            pace = Pace()
            while True:
                with pace:  # the thread holds the interpreter's lock
                    data = await asyncio.to_thread(transaction.use, _encode_next, encoder, chunks)
                if data is None:
                    break
                if data:
                    yield data
                await pace.rest()
            yield encoder.end()
            log.info("backup ends", index=header.index)
            self.completed, self.last_s = self.completed + 1, self._clock.wall_ms() / 1000
        except (GeneratorExit, StorageError):
            self.broken_off += 1
            raise
        finally:
            self._open.discard(transaction)
            transaction.close()

    def _header(self, txn: Txn, tables: dict[str, Any]) -> Header:
        index, term, roster = self._consensus.log_storage.read_applied(txn)
        if index == 0:
            raise HttpError(409, "not_initialized", "this node belongs to no cluster, so it has no data")
        voters = {*roster.conf_state.voters, *roster.conf_state.voters_outgoing}
        members = tuple(BackupMember(m.node_id, m.endpoint_id, m.node_id in voters) for m in roster.members)
        return Header(
            schema=STATE_SCHEMA,
            cluster_id=roster.cluster_id,
            node_id=self._consensus.node_id,
            index=index,
            term=term,
            revision=read_state(self._store, txn).revision,
            created_at_ms=self._clock.wall_ms(),
            aspen_version=__version__,
            members=members,
            tables=STATE_TABLES,
            pairs={name: count_entries(txn, tables, name) for name in STATE_TABLES},
        )


class _ReadTransaction:
    """A read transaction. One thread at a time can use it, and it can be closed between two uses."""

    def __init__(self, store: Store) -> None:
        self._txn: Txn | None = store.read()
        self._tables = store.tables
        self._lock = threading.Lock()

    def use(self, act: Callable[..., Any], *arguments: object) -> Any:
        with self._lock:
            if self._txn is None:
                raise StorageError("the backup was interrupted: the store was replaced or closed")
            return act(self._txn, self._tables, *arguments)

    def close(self) -> None:
        with self._lock:
            if self._txn is not None:
                self._txn.abort()
                self._txn = None


def _encode_next(
    _txn: Txn, _tables: dict[str, Any], encoder: Encoder, chunks: Iterator[Chunk | None]
) -> bytes | None:
    """The next chunk's frame, which is empty if the chunk isn't complete yet; None at the end."""
    for chunk in chunks:
        return b"" if chunk is None else encoder.chunk(chunk)
    return None
