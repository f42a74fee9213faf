"""Checks that all members have the same state, by its hash at one log index.

After a `Checkpoint` command the writer ends its transaction, and a thread hashes the state in a read
transaction while writes continue. Each member writes its hash into the log as a `CheckpointReport`, so every
member has all of them. Reports aren't part of the state: the last few are kept in memory.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import blake3
import lmdb
import structlog

from aspen.limits import (
    CHECKPOINT_BATCH_BYTES,
    CHECKPOINT_BATCH_PAIRS,
    CHECKPOINT_PAUSE_MS,
    CHECKPOINTS_KEPT,
    RAFT_MEMBERS,
)
from aspen.state.commands import CheckpointReport
from aspen.state.store.environment import STATE_TABLES, Store, Txn
from aspen.state.store.logical import LogicalState, Pair

log = structlog.get_logger("aspen.state")


class Checkpoints:
    """Hashes this node's state, and keeps the reports of all members."""

    def __init__(
        self,
        store: Store,
        on_hash: Callable[[int, bytes], object],
        on_report: Callable[[int], object] = lambda index: None,
    ) -> None:
        """`on_hash` gets a log index and the hash of the state there, `on_report` the index that a member has
        reported on. Both are called on other threads."""
        self.last_active_s = time.monotonic()
        """When the last hash began or ended; at first, when this node started."""
        self.hash_duration_s = 0.0
        """How long the last hash took."""
        self._on_report = on_report
        self._store = store
        self._on_hash = on_hash
        self._thread: threading.Thread | None = None
        self._given_up = threading.Event()
        self._reports: dict[int, dict[int, bytes]] = {}
        store.before_leaving.append(self.give_up)

    @property
    def is_hashing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def take(self, index: int) -> None:
        """Hash the state, which is committed up to `index`. Skipped while another hash runs."""
        if self.is_hashing:
            log.warning("checkpoint skipped: the one before is still being hashed", index=index)
            return
        self.last_active_s = time.monotonic()
        self._given_up = threading.Event()
        txn = self._store.environment.begin()
        arguments = (index, txn, self._store.tables, self._given_up)
        thread = threading.Thread(target=self._hash, args=arguments, name="aspen-hash", daemon=True)
        thread.start()
        self._thread = thread  # not before: `give_up` may be joining it, on another thread

    def give_up(self) -> None:
        """Stop hashing. When this returns, no transaction is open."""
        self._given_up.set()
        if self._thread is not None:
            self._thread.join()

    def _hash(self, index: int, txn: Txn, tables: dict[str, Any], given_up: threading.Event) -> None:
        began_s = time.monotonic()
        try:
            with txn:
                digest = hash_state(txn, tables, given_up)
        except (lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
            log.error("state_unreadable", index=index, error=str(error))
            digest = os.urandom(blake3.blake3.digest_size)  # a hash that matches no other member's
        self.last_active_s = time.monotonic()
        if digest is not None:
            self.hash_duration_s = self.last_active_s - began_s
            self._on_hash(index, digest)

    def reported(self, report: CheckpointReport) -> None:
        reports = self._reports.setdefault(report.index, {})
        if report.node_id in reports or len(reports) < 2 * RAFT_MEMBERS:
            reports[report.node_id] = report.digest
        while len(self._reports) > CHECKPOINTS_KEPT:
            del self._reports[min(self._reports)]
        self._on_report(report.index)

    def indexes_after(self, index: int) -> list[int]:
        """The later checkpoints that have reports, oldest first."""
        return sorted(later for later in self._reports.copy() if later > index)

    def reports(self, index: int) -> dict[int, bytes]:
        """Node id → hash, of the members that have reported on the checkpoint at `index`."""
        return dict(self._reports.get(index, {}))


def hash_state(txn: Txn, tables: dict[str, Any], given_up: threading.Event | None = None) -> bytes | None:
    """BLAKE3 over every pair of every state table, in order; None if it was stopped."""
    hasher = blake3.blake3()
    state = LogicalState(txn, tables)
    for name in STATE_TABLES:
        hasher.update(_framed(name.encode()))
        for batch in _batches(state.pairs(name)):
            if given_up is not None and given_up.is_set():
                return None
            hasher.update(b"".join(batch))
            time.sleep(CHECKPOINT_PAUSE_MS / 1000)  # lets the event loop run
    return hasher.digest()


def _batches(pairs: Iterable[Pair | None]) -> Iterator[list[bytes]]:
    """The framed pairs, in lists of bounded length and size."""
    batch: list[bytes] = []
    size = 0
    for pair in pairs:
        if pair is None:
            yield []  # This is a chance to pause or to give up.
            continue
        key, value = pair
        # With lengths, since a byte could otherwise move from a key to its value without changing the hash.
        batch.append(_framed(key) + _framed(value))
        size += len(value)
        if len(batch) >= CHECKPOINT_BATCH_PAIRS or size >= CHECKPOINT_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(8, "big") + data
