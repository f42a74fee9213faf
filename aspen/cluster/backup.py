"""Online backups.

A backup reads the state in a single read transaction, one chunk at a time, in a worker thread, while writes
continue. The chunks pass through a spool, so that a slow client doesn't keep the transaction open. The number
of concurrent backups is limited, and a client that stops reading is disconnected.

A backup starts with a read barrier, so it has every write that was acknowledged before it. A node that isn't
current is backed up only on request, as after a loss of quorum. The header then says so.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import closing
from typing import Any, Protocol

import structlog

from aspen import __version__
from aspen.base.limits import BACKUPS
from aspen.base.spool import Spool
from aspen.cluster.currency import Currency
from aspen.cluster.damage import ReplicaDamage
from aspen.cluster.health.backups import record_backup
from aspen.cluster.proposer import ClusterProposer
from aspen.errors import HttpError, NotReady, StorageError, StoreDamaged, with_advice
from aspen.raft.core.ports import Clock
from aspen.state.kv.revisions import read_state
from aspen.state.ports import require_data
from aspen.state.store.backup_format import BackupMember, Encoder, Header
from aspen.state.store.chunks import Chunk, read_verified_chunks
from aspen.state.store.environment import STATE_SCHEMA, STATE_TABLES, Store, Txn
from aspen.state.store.logical import count_entries

log = structlog.get_logger("aspen.services.backup")


class CurrencySource(Protocol):
    """See `aspen.node.currency.NodeCurrency`."""

    last_contact_at_ms: int

    async def confirm(self) -> Currency: ...


class Backups:
    """Streams backups of this node's state, and counts them for the metrics."""

    def __init__(
        self, proposer: ClusterProposer, clock: Clock, damage: ReplicaDamage, currency: CurrencySource
    ) -> None:
        self._currency = currency
        self._proposer = proposer
        self._damage = damage
        self._consensus = proposer.consensus
        self._store = proposer.consensus.store
        self._clock = clock
        self._transactions: set[_ReadTransaction] = set()
        self.completed = 0
        self.aborted = 0
        self.last_completed_s = 0.0
        """The Unix time of the last completed backup that was current, or 0 if none since startup."""
        self._store.before_close.append(self._abort_all)

    def _abort_all(self) -> None:
        """Abort the backups that still read the store, which is closing or replacing its environment."""
        for transaction in list(self._transactions):
            transaction.close()

    async def stream(self, require_current: bool, allow_damaged: bool = False) -> AsyncGenerator[bytes]:
        """Yield a backup of the current state. Close the generator if you don't exhaust it.

        Raises `HttpError` if too many backups are running, or if the node has no state or is damaged.
        Raises `NotReady` before the initial sync is complete, or if `require_current` isn't met. Raises
        `StorageError` if the backup is interrupted.
        """
        # A node without a cluster skips these checks, and gets a more specific error from `_build_header`.
        currency = Currency.NO_CONTACT
        if self._consensus.initialised:
            require_data(self._proposer, allow_damage=True)
            currency = await self._currency.confirm()
        # A backup of damaged data would pass verification, and might then replace good backups.
        if self._damage.is_damaged:
            if not allow_damaged:
                raise HttpError(503, NotReady.code, self._damage.describe())
        elif require_current and self._consensus.initialised and currency is not Currency.CURRENT:
            state = currency.describe(f"node {self._consensus.node_id}")
            reason = f"{state}, so its backup might lack recent changes"
            raise NotReady(with_advice(reason, ": to save its data anyway, add --no-require-current"))
        if len(self._transactions) >= BACKUPS:  # The maximum number of concurrent backups.
            raise HttpError(503, "overloaded", "a backup of this node is already in progress")
        transaction = _ReadTransaction(self._store)
        self._transactions.add(transaction)
        try:
            header = await asyncio.to_thread(transaction.call, self._build_header, currency)
            # `pairs_total` is the number of key-value pairs in all tables together.
            log.info("backup_started", index=header.index, pairs=header.pairs_total)
            spool = Spool(
                _encode(transaction, header, allow_damaged),
                self._store.data_dir,
                release=transaction.close,
                on_no_space=lambda reason: log.warning("backup_not_spooled", reason=reason),
                in_thread=True,
            )
            with closing(spool):
                while (data := await spool.take()) is not None:
                    yield data
            log.info("backup_completed", index=header.index)
            self.completed += 1
            if currency is Currency.CURRENT and not self._damage.is_damaged:
                self.last_completed_s = self._clock.wall_ms() / 1000
                await asyncio.to_thread(record_backup, self._store.data_dir, self._clock.wall_ms())
        except StoreDamaged:
            self.aborted += 1
            raise HttpError(503, NotReady.code, self._damage.describe()) from None
        except GeneratorExit, StorageError:
            self.aborted += 1
            raise
        finally:
            self._transactions.discard(transaction)
            transaction.close()

    def _build_header(self, txn: Txn, tables: dict[str, Any], currency: Currency) -> Header:
        index, term, roster = self._consensus.log_storage.read_applied(txn)
        if index == 0:
            raise HttpError(409, "not_initialized", "this node is not part of a cluster, so it has no data")
        voters = {*roster.conf_state.voters, *roster.conf_state.voters_outgoing}
        members = tuple(
            BackupMember(member.node_id, member.endpoint_id, member.node_id in voters)
            for member in roster.members
        )
        is_current = currency is Currency.CURRENT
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
            # The number of key-value pairs in each table.
            pairs={name: count_entries(txn, tables, name) for name in STATE_TABLES},
            stalled="" if is_current else currency.value,
            last_contact_at_ms=0 if is_current else self._currency.last_contact_at_ms,
        )


class _ReadTransaction:
    """A read transaction that threads use one at a time, and that can be closed safely between uses."""

    def __init__(self, store: Store) -> None:
        self.version = store.pin()
        self._txn: Txn | None = self.version.txn
        self._tables = store.tables
        self._lock = threading.Lock()

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Return `function(txn, tables, *arguments)`. Raises `StorageError` if the transaction is closed."""
        with self._lock:
            if self._txn is None:
                raise StorageError("the backup was interrupted: the store was replaced or closed")
            return function(self._txn, self._tables, *arguments)

    def close(self) -> None:
        with self._lock:
            if self._txn is not None:
                self.version.close()
                self._txn = None


def _encode(transaction: _ReadTransaction, header: Header, allow_damaged: bool) -> Iterator[bytes]:
    encoder = Encoder()
    # The header waits for the first chunk, so that damage to a small store is reported as an HTTP error.
    unsent = encoder.begin(header)
    chunks = read_verified_chunks(transaction.version, allow_damage=allow_damaged)
    while (data := transaction.call(_encode_next, encoder, chunks)) is not None:
        if data and unsent:
            yield unsent
            unsent = b""
        yield data
    yield unsent + encoder.end()


def _encode_next(
    _txn: Txn, _tables: dict[str, Any], encoder: Encoder, chunks: Iterator[Chunk | None]
) -> bytes | None:
    """Encode the next chunk. Return b"" if the chunk isn't complete yet, and None after the last chunk."""
    try:
        chunk = next(chunks)
    except StopIteration:
        return None
    return b"" if chunk is None else encoder.chunk(chunk)
