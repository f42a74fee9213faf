"""This node's local Raft state on disk: its log, and how much of the log its replica has applied.

The log and the hard state (term, vote and commit index) are stored in segment files; see `log_files`. The
applied index, the membership at that index and the node's identity are stored in LMDB. They are updated in
the same transactions as the replicated state.

A power cut or `kill -9` may roll back the most recent LMDB transactions, whose entries are then replayed from
the log. LMDB must therefore be synced before the log is compacted.

Two threads use this module. All writes come from the writer thread. The thread of the Raft core reads through
the `LogStorage` methods, which return only entries that have been reported through `on_durable`. The newest
entries are cached in memory, because the core reads them most often.

The log can also be stored in LMDB. That is the case in a data directory from Aspen 0.1.0, and in an LMDB
environment that was just created from a snapshot or backup (`put_local_state`). Such a log is moved to files
when the storage is opened.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from aspen.base.limits import RAFT_LOG_RECORD_BYTES
from aspen.errors import InvariantViolation, StorageError, invariant
from aspen.raft.core.log import LogCompacted, LogUnavailable
from aspen.raft.core.messages import ConfState, Entry, HardState, Snapshot
from aspen.raft.core.roster import Roster, decode_roster, encode_roster
from aspen.raft.shell.log_files import DAMAGE_ADVICE, LogFiles, decode_entry, encode_entry
from aspen.state.store.environment import META_APPLIED, META_ROSTER, Store, Txn, write_to
from aspen.state.store.renewals.rows import META_EXTENT, read_extent
from aspen.state.store.schema import SCHEMA, SCHEMA_WITH_LOG, SCHEMA_WITH_RENEWALS, put_schema, read_schema

# The newest entries are cached in memory, up to this number and this total size.
RAFT_LOG_CACHE_ENTRIES: Final = 4_096
_RAFT_LOG_CACHE_BYTES: Final = 32 * 1_048_576


_U64: Final = struct.Struct(">Q")
_POSITION: Final = struct.Struct(">QQ")
"""A log position: index and term."""

_META_HARD_STATE: Final = b"hard_state"
_META_LOG_START: Final = b"log_start"
_META_IDENTITY: Final = b"node"

_HARD_STATE: Final = struct.Struct(">QQQ")


class NodeRecord(msgspec.Struct, frozen=True, array_like=True):
    """The node that the data directory belongs to."""

    node_id: int
    endpoint_id: bytes


@dataclass(frozen=True, slots=True)
class LocalRaftState:
    """The local Raft state that accompanies the replicated state of a snapshot at (`index`, `term`)."""

    index: int
    term: int
    hard_state: HardState
    roster: Roster


class RaftStorage:
    """Implements `aspen.raft.core.rawnode.LogStorage`, and adds the methods that the writer thread uses."""

    def __init__(self, store: Store) -> None:
        """Load the state from disk. Raises `StorageError` if it is damaged or incomplete."""
        self.store = store
        self.offer_snapshot: Callable[[], Snapshot] = _no_snapshot
        """The callback that creates a snapshot offer. `NodeShell` sets it."""
        with store.read() as txn:
            self.applied_index, self.applied_term, self.roster = self.read_applied(txn)
            node = txn.get(_META_IDENTITY, db=self.store.tables["meta"])
            self.node = None if node is None else msgspec.msgpack.decode(node, type=NodeRecord)
        move_log(store.environment, store.tables, store.path)
        store.reopen_after_upgrade()
        self.open_log(self.applied_index)
        store.before_close.append(lambda: self._files.close())

    def open_log(self, applied: int) -> None:
        """Open the log for a state that is at index `applied`. This runs at startup and after a snapshot."""
        self.applied_on_writer = applied
        """The applied index as the writer thread advances it. `applied_index` is the value at startup."""
        files = LogFiles(self.store.path)
        self._files = files
        # The log starts after the last compacted entry.
        self._compacted_index, self._compacted_term = files.start
        self._last_index = files.last_index
        self._cache: dict[int, Entry] = {}
        self._cache_first_index = self._last_index + 1
        self._cache_bytes = 0
        if not self._compacted_index <= applied <= self._last_index:
            extent = f"contains the entries from {self._compacted_index + 1} to {self._last_index}"
            if self._last_index == self._compacted_index:
                extent = "is empty"
            raise StorageError(
                f"the state in {self.store.path} is at index {applied}, but its log {extent}: "
                f"log files are missing. {DAMAGE_ADVICE}"
            )
        # Applied entries are committed, even if the stored commit index lags behind.
        hard_state = files.hard_state
        self.hard_state = HardState(hard_state.term, hard_state.vote, max(hard_state.commit, applied))

    def read_applied(self, txn: Txn) -> tuple[int, int, Roster]:
        """Return the applied index, its term and the roster, as seen by `txn`."""
        index, term = _read_position(txn, self.store.tables["meta"], META_APPLIED)
        roster = txn.get(META_ROSTER, db=self.store.tables["meta"])
        return index, term, Roster() if roster is None else decode_roster(roster)

    # --- LogStorage: the core's thread --------------------------------------------------------

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.roster.conf_state

    def first_index(self) -> int:
        return self._compacted_index + 1

    def last_index(self) -> int:
        return self._last_index

    def term(self, index: int) -> int:
        """Return the term at `index` (0 for index 0). Raises `LogCompacted` or `LogUnavailable`."""
        if (entry := self._cache.get(index)) is not None:
            return entry.term
        if index == self._compacted_index:
            return self._compacted_term
        if index < self._compacted_index:
            raise LogCompacted(index)
        if index > self._last_index:
            raise LogUnavailable(index)
        return next(self._read(index, index + 1)).term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries [low, high), limited to `max_bytes` of data but at least one entry."""
        if low <= self._compacted_index:
            raise LogCompacted(low)
        invariant(high <= self._last_index + 1, "entries past the durable log were requested")
        is_cached = low >= self._cache_first_index
        source = map(self._cache.__getitem__, range(low, high)) if is_cached else self._read(low, high)
        entries: list[Entry] = []
        size = 0
        for entry in source:
            size += len(entry.data)
            if entries and size > max_bytes:
                break
            entries.append(entry)
        return entries

    def snapshot(self) -> Snapshot:
        """Offer the state as a snapshot. Raises `LogUnavailable` if that isn't currently possible."""
        return self.offer_snapshot()

    def _read(self, low: int, high: int) -> Iterator[Entry]:
        """Read the entries [low, high) from disk. The writer thread may already have compacted them."""
        expected = low
        try:
            for entry in self._files.entries(low, high):
                if entry.index != expected:
                    break
                yield entry
                expected += 1
        except FileNotFoundError:
            pass
        if expected == low:
            raise LogCompacted(low)

    def on_durable(self, entries: Sequence[Entry]) -> None:
        """Make `entries`, which are now durable, visible to the core, and add them to the cache."""
        if not entries:
            return
        first = entries[0].index
        # Drop the cached entries that the new ones replace.
        for index in range(max(first, self._cache_first_index), self._last_index + 1):
            self._cache_bytes -= len(self._cache.pop(index).data)
        if first < self._cache_first_index:
            self._cache_first_index = first
        for entry in entries:
            self._cache[entry.index] = entry
            self._cache_bytes += len(entry.data)
        self._last_index = entries[-1].index
        while len(self._cache) > RAFT_LOG_CACHE_ENTRIES or self._cache_bytes > _RAFT_LOG_CACHE_BYTES:
            self._cache_bytes -= len(self._cache.pop(self._cache_first_index).data)
            self._cache_first_index += 1

    def on_compacted(self, index: int, term: int) -> None:
        """Record that the log was compacted up to `index`."""
        for removed_index in range(self._cache_first_index, min(index, self._last_index) + 1):
            self._cache_bytes -= len(self._cache.pop(removed_index).data)
        self._cache_first_index = max(self._cache_first_index, index + 1)
        self._compacted_index = index
        self._compacted_term = term

    # --- the writer thread --------------------------------------------------------------------

    def write(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool = True) -> None:
        """Append entries, replacing any existing entries from their first index on, and make them durable.

        With `sync=False`, the caller must call `sync` later. Raises `StorageFull` if the disk is full, in
        which case the call can be retried, and `StorageError` for other failures.
        """
        files = self._files
        old_state = files.hard_state
        new_state = old_state if hard_state is None else hard_state
        if entries or (new_state.term, new_state.vote) != (old_state.term, old_state.vote):
            files.write(new_state, entries, sync=sync)
        else:
            # The commit index needn't be durable (Raft paper, figure 2), so it can wait for the next write.
            files.hard_state = new_state

    def sync(self) -> None:
        """Make the last `write` durable. Raises the same errors as `write`."""
        self._files.sync()

    def check_not_deleted(self) -> None:
        self._files.check_not_deleted()

    def probe(self) -> None:
        """Test that the disk completes a write and an fsync. Raises the same errors as `write`."""
        self._files.probe()

    def on_applied(self, index: int) -> None:
        """Record that the state at `index` has been committed to LMDB."""
        self.applied_on_writer = index
        self._files.store_commit_index(index)

    def compact(self, keep_entries: int, keep_bytes: int) -> tuple[int, int] | None:
        """Delete the oldest applied entries that exceed the retention limits.

        Return the (index, term) of the last deleted entry, or None if nothing was deleted.
        """
        is_compacted = self._files.compact(self.applied_on_writer, keep_entries, keep_bytes, self.store.sync)
        return self._files.start if is_compacted else None

    def share_log_with(self, folder: Path) -> None:
        """Make the log that of the environment in `folder` too. Raises the same errors as `write`."""
        self._files.share_with(folder)

    def put_installed(self, txn: Txn, tables: dict[str, Any], local_state: LocalRaftState) -> None:
        """Write this node's local state to an environment that was created from a snapshot."""
        node = self.node
        if node is None:
            raise InvariantViolation("a node without an identity can't install a snapshot")
        put_local_state(txn, tables, node, local_state)

    def put_applied(self, txn: Txn, index: int, term: int) -> None:
        txn.put(META_APPLIED, _POSITION.pack(index, term), db=self.store.tables["meta"])

    def put_roster(self, txn: Txn, roster: Roster) -> None:
        txn.put(META_ROSTER, encode_roster(roster), db=self.store.tables["meta"])

    def claim(self, node_id: int, endpoint_id: bytes) -> None:
        """Bind the data directory to this node on first use.

        Raises `StorageError` if the directory belongs to another node.
        """
        record = NodeRecord(node_id, endpoint_id)
        if self.node is None:
            with self.store.write() as txn:
                txn.put(_META_IDENTITY, msgspec.msgpack.encode(record), db=self.store.tables["meta"])
            self.store.sync()
            self.node = record
        elif self.node.node_id != node_id:
            raise StorageError(
                f"the data directory {self.store.data_dir} belongs to node {self.node.node_id}, not to node "
                f"{node_id}: correct node_id or data_dir"
            )
        elif self.node != record:
            raise StorageError(
                f"the data directory {self.store.data_dir} belongs to node {node_id} with another key: "
                f"{self.store.data_dir / 'identity.key'} was lost or replaced, or iroh.secret_key has "
                "changed. Put the original key back. Without it, remove the node from its cluster, delete "
                "its data directory, and join again. If it was the only member, restore a backup"
            )

    def change_key(self, node_id: int, endpoint_id: bytes) -> None:
        """Durably bind the data directory to a new key of the same node."""
        if self.node is not None and self.node.node_id != node_id:
            raise StorageError(f"the data directory {self.store.data_dir} belongs to another node")
        self.node = None
        self.claim(node_id, endpoint_id)


def put_local_state(txn: Txn, tables: dict[str, Any], node: NodeRecord, local_state: LocalRaftState) -> None:
    """Write a node's local state, with an empty log, to an environment created from a snapshot or backup.

    Everything must be written in one transaction, so the log is written to LMDB rather than to segment files.
    It is moved to files when the storage is opened.
    """
    meta = tables["meta"]
    position = _POSITION.pack(local_state.index, local_state.term)
    put_schema(txn, meta, SCHEMA_WITH_LOG)
    txn.put(_META_HARD_STATE, _HARD_STATE.pack(*msgspec.structs.astuple(local_state.hard_state)), db=meta)
    txn.put(META_APPLIED, position, db=meta)
    txn.put(_META_LOG_START, position, db=meta)
    txn.put(META_ROSTER, encode_roster(local_state.roster), db=meta)
    txn.put(_META_IDENTITY, msgspec.msgpack.encode(node), db=meta)


def copy_local_state(storage: RaftStorage, txn: Txn, tables: dict[str, Any]) -> None:
    """Copy the node's local state, including unapplied log entries, to a copy of its replicated state."""
    store = storage.store
    with store.read() as source:
        for name, value in source.cursor(db=store.tables["meta"]):
            if name != META_EXTENT:  # The copy has the logical state, and an empty renewal journal.
                txn.put(name, value, db=tables["meta"])
    position = _POSITION.pack(storage.applied_index, storage.applied_term)
    put_schema(txn, tables["meta"], SCHEMA_WITH_LOG)
    txn.put(_META_LOG_START, position, db=tables["meta"])
    txn.put(
        _META_HARD_STATE, _HARD_STATE.pack(*msgspec.structs.astuple(storage.hard_state)), db=tables["meta"]
    )
    for index in range(storage.applied_index + 1, storage.last_index() + 1):
        # Read exactly one entry. The size limit doesn't matter, because at least one is always returned.
        (entry,) = storage.entries(index, index + 1, max_bytes=0)
        txn.put(_U64.pack(index), encode_entry(entry), db=tables["log"], append=True)


def move_log(environment: Any, tables: dict[str, Any], folder: Path) -> None:
    """If the log is stored in LMDB, move it to segment files in `folder`, replacing any existing segments.

    The log in LMDB stays valid until the move is complete, so an interrupted move simply starts over.
    """
    meta = tables["meta"]
    table = tables["log"]
    with environment.begin() as txn:
        if read_schema(txn, meta) != SCHEMA_WITH_LOG:
            return
        packed = txn.get(_META_HARD_STATE, db=meta)
        hard_state = HardState() if packed is None else HardState(*_HARD_STATE.unpack(packed))
        start, term = _read_position(txn, meta, _META_LOG_START)
        for path in folder.glob("log-*"):
            path.unlink()
        files = LogFiles(folder)
        files.start_segment(
            start, term, HardState(hard_state.term, hard_state.vote, min(hard_state.commit, start))
        )
        entries: list[Entry] = []
        size = 0
        for key, value in txn.cursor(db=table):
            entries.append(decode_entry(_U64.unpack(key)[0], value))
            size += len(value)
            if size >= RAFT_LOG_RECORD_BYTES:
                files.write(hard_state, entries)
                entries = []
                size = 0
        files.write(hard_state, entries)
        files.close()
    if files.last_index < hard_state.commit:
        raise StorageError(f"the log ends at {files.last_index}, before its commit index {hard_state.commit}")
    with write_to(environment) as txn:
        txn.delete(_META_HARD_STATE, db=meta)
        txn.delete(_META_LOG_START, db=meta)
        txn.drop(table, delete=False)
        has_renewals = read_extent(txn, tables).row_count > 0
        put_schema(txn, meta, SCHEMA_WITH_RENEWALS if has_renewals else SCHEMA)


def _read_position(txn: Txn, meta: Any, name: bytes) -> tuple[int, int]:
    value = txn.get(name, db=meta)
    if value is None:
        return 0, 0
    index, term = _POSITION.unpack(value)
    return index, term


def _no_snapshot() -> Snapshot:
    raise LogUnavailable(index=0)
