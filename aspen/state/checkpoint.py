"""Checks that all members have the same state, by its hash at one log index.

After a `Checkpoint` command the writer ends its transaction, and a thread hashes the state in a read
transaction while writes continue. Each member writes its hash into the log as a `CheckpointReport`, so every
member has all of them. Reports aren't part of the state: the last few are kept in memory.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from itertools import islice
from typing import Any

import blake3
import structlog

from aspen.limits import CHECKPOINT_BATCH_PAIRS, CHECKPOINT_PAUSE_MS, CHECKPOINTS_KEPT, RAFT_MEMBERS
from aspen.state.commands import CheckpointReport
from aspen.state.store.environment import STATE_TABLES, Store, Txn

log = structlog.get_logger("aspen.state")


class Checkpoints:
    """Hashes this node's state, and keeps the reports of all members."""

    def __init__(self, store: Store, on_hash: Callable[[int, bytes], object]) -> None:
        """`on_hash` is called on another thread with a log index and the hash of the state there."""
        self._store = store
        self._on_hash = on_hash
        self._thread: threading.Thread | None = None
        self._given_up = threading.Event()
        self._reports: dict[int, dict[int, bytes]] = {}
        store.before_leaving.append(self.give_up)

    def take(self, index: int) -> None:
        """Hash the state, which is committed up to `index`. Skipped while another hash runs."""
        if self._thread is not None and self._thread.is_alive():
            log.warning("checkpoint skipped: the one before is still being hashed", index=index)
            return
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
        with txn:
            digest = hash_state(txn, tables, given_up)
        if digest is not None:
            self._on_hash(index, digest)

    def reported(self, report: CheckpointReport) -> None:
        reports = self._reports.setdefault(report.index, {})
        if report.node_id in reports or len(reports) < 2 * RAFT_MEMBERS:
            reports[report.node_id] = report.digest
        while len(self._reports) > CHECKPOINTS_KEPT:
            del self._reports[min(self._reports)]

    def reports(self, index: int) -> dict[int, bytes]:
        """Node id → hash, of the members that have reported on the checkpoint at `index`."""
        return dict(self._reports.get(index, {}))


def hash_state(txn: Txn, tables: dict[str, Any], given_up: threading.Event | None = None) -> bytes | None:
    """BLAKE3 over every pair of every state table, in order; None if it was stopped."""
    hasher = blake3.blake3()
    for name in STATE_TABLES:
        hasher.update(_framed(name.encode()))
        # With lengths, since a byte could otherwise move from a key to its value without changing the hash.
        pairs = (_framed(key) + _framed(value) for key, value in txn.cursor(db=tables[name]))
        while batch := list(islice(pairs, CHECKPOINT_BATCH_PAIRS)):
            if given_up is not None and given_up.is_set():
                return None
            hasher.update(b"".join(batch))
            time.sleep(CHECKPOINT_PAUSE_MS / 1000)  # lets the event loop run
    return hasher.digest()


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(8, "big") + data
