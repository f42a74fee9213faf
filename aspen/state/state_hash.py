"""State hash checks, which verify that all members have the same state at a given log index.

A `Checkpoint` command starts a check. After applying it, each member commits its transaction, and a
background thread hashes the state in a read transaction while writes continue. The member then proposes its
hash as a `CheckpointReport`, so every member receives all the hashes. Reports aren't part of the state. Only
the last few are kept, in memory.

The thread first scans the same version of the store, so a member knows whether it is intact when it reports,
and LMDB never reads a page that would make it abort.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from contextvars import copy_context
from typing import Any, Final

import blake3
import lmdb
import structlog

from aspen.base.limits import HASH_CHECKS_KEPT, RAFT_MEMBERS, STORE_SCAN_SLEEP_MS
from aspen.errors import StorageError, StoreDamaged
from aspen.state.commands import CheckpointReport
from aspen.state.store.environment import STATE_TABLES, Store, Txn
from aspen.state.store.integrity import Version
from aspen.state.store.logical import LogicalState, Pair

log = structlog.get_logger("aspen.state")

# The state is hashed in batches of at most this many bytes and key-value pairs. After each batch, the hashing
# thread sleeps for HASH_BATCH_SLEEP_MS to let the event loop run.
_HASH_BATCH_BYTES: Final = 1_048_576
HASH_BATCH_PAIRS: Final = 512
HASH_BATCH_SLEEP_MS: Final = 0.5


class StateHashChecks:
    """Hashes this node's state, and collects the hashes that all members report."""

    def __init__(
        self,
        store: Store,
        on_hash: Callable[[int, bytes], object],
        on_report: Callable[[int], object] = lambda index: None,
    ) -> None:
        """`on_hash` receives a log index and this node's hash at that index. `on_report` receives the index
        for which a member has reported a hash. Both are called on other threads."""
        self.last_active_s = time.monotonic()
        """When hashing last started or finished. Before the first hash, this is the node's start time."""
        self.hash_duration_s = 0.0
        """How long the last hash took."""
        self._on_report = on_report
        self._store = store
        self._on_hash = on_hash
        self._thread: threading.Thread | None = None
        self._aborted = threading.Event()
        self._reports: dict[int, dict[int, bytes]] = {}
        """The reported hashes, by the log index of the check and then by node ID."""
        store.before_close.append(self.abort)

    @property
    def is_hashing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start_hashing(self, index: int) -> None:
        """Start hashing the state, which is committed up to `index`, unless a hash is already running."""
        if self.is_hashing:
            log.warning("state_hash_skipped", index=index, reason="the previous hash is still running")
            return
        self.last_active_s = time.monotonic()
        self._aborted = threading.Event()
        arguments = (self._hash, index, self._store.pin(), self._aborted)
        context = copy_context()  # It names the node in the log.
        thread = threading.Thread(target=context.run, args=arguments, name="aspen-hash", daemon=True)
        thread.start()
        self._thread = thread  # Assign this after `start`, because `abort` can't join an unstarted thread.

    def abort(self) -> None:
        """Abort hashing, and wait until its read transaction is closed."""
        self._aborted.set()
        if self._thread is not None:
            self._thread.join()

    def _hash(self, index: int, version: Version, aborted: threading.Event) -> None:
        began_s = time.monotonic()
        try:
            with closing(version):
                digest = _scan_and_hash(version, aborted)
        except (StoreDamaged, lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
            log.error("state_unreadable", index=index, error=str(error))
            digest = os.urandom(blake3.blake3.digest_size)  # A random hash matches no other member's.
        except StorageError as error:
            log.warning("state_hash_skipped", index=index, reason=str(error))
            digest = None
        self.last_active_s = time.monotonic()
        if digest is not None:
            self.hash_duration_s = self.last_active_s - began_s
            self._on_hash(index, digest)

    def record_report(self, report: CheckpointReport) -> None:
        """Record a member's hash. The number of reports per check and the number of checks are limited."""
        reports = self._reports.setdefault(report.index, {})
        if report.node_id in reports or len(reports) < 2 * RAFT_MEMBERS:
            reports[report.node_id] = report.digest
        while len(self._reports) > HASH_CHECKS_KEPT:
            del self._reports[min(self._reports)]
        self._on_report(report.index)

    def indexes_after(self, index: int) -> list[int]:
        """Return the indexes of the checks after `index` that have reports, in ascending order."""
        return sorted(later for later in self._reports.copy() if later > index)

    def reports(self, index: int) -> dict[int, bytes]:
        """Return the hashes that have been reported for the check at `index`, by node ID."""
        return dict(self._reports.get(index, {}))


def _scan_and_hash(version: Version, aborted: threading.Event) -> bytes | None:
    """Damaged rows are hashed too: if the hashes still agree, the fault may lie with the check itself."""
    for _ in version.verify(allow_damage=True):
        if aborted.is_set():
            return None
        time.sleep(STORE_SCAN_SLEEP_MS / 1000)
    try:
        return hash_state(version.txn, version.tables, aborted)
    except Exception as error:  # A damaged renewal journal can fail to decode in any way.
        if version.findings is not None and (damage := version.findings.verdict()) is not None:
            raise StoreDamaged(damage.reason) from error
        raise


def hash_state(txn: Txn, tables: dict[str, Any], aborted: threading.Event | None = None) -> bytes | None:
    """Return the BLAKE3 hash of all state tables, or None if `aborted` is set before it is complete."""
    hasher = blake3.blake3()
    state = LogicalState(txn, tables)
    for name in STATE_TABLES:
        hasher.update(_length_prefixed(name.encode()))
        for batch in _batches(state.pairs(name)):
            if aborted is not None and aborted.is_set():
                return None
            hasher.update(b"".join(batch))
            time.sleep(HASH_BATCH_SLEEP_MS / 1000)  # Release the GIL so that the event loop can run.
    return hasher.digest()


def _batches(pairs: Iterable[Pair | None]) -> Iterator[list[bytes]]:
    """Yield the length-prefixed pairs in batches of limited count and size."""
    batch: list[bytes] = []
    size = 0
    for pair in pairs:
        if pair is None:
            yield []  # An empty batch gives the caller a chance to sleep or abort.
            continue
        key, value = pair
        # Without length prefixes, a byte could move from a key to its value without changing the hash.
        batch.append(_length_prefixed(key) + _length_prefixed(value))
        size += len(value)
        if len(batch) >= HASH_BATCH_PAIRS or size >= _HASH_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _length_prefixed(data: bytes) -> bytes:
    return len(data).to_bytes(8, "big") + data
