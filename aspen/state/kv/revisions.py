"""The multi-version tables of the key-value store, and `KvWriter`, which updates them.

In this layout, `→` separates a table's key from its value, and `‖` means concatenation::

    kv             key → create revision, mod revision, version, lease (u64 each) ‖ value
    kv_events      revision ‖ key → kind, the revision that this change replaced, size of the replaced value
    kv_history     revision ‖ key → a replaced value, in the format of `kv`
    kv_tombstones  key → the revision that deleted it, for as long as that change is retained
    machine        "kv" → revision, compacted revision, number and total size of the retained changes

A value is first written only to `kv`. When the key changes again, the value moves to `kv_history`, under the
revision that wrote it. Each change records the revision that it replaced, or 0 if it created the key. These
revisions form a chain, which a reader follows backwards to find a key's state at an earlier revision.

The number and total size of the retained changes are limited. Once a limit is exceeded, each command removes
a few of the oldest changes. The *compacted* revision is the newest revision whose changes have been removed.
Reads can go back as far as that revision, and watches can start after it.

A cluster that was restored from a backup or recovered after losing its quorum may lack changes that clients
have already seen. Reusing the revisions and log indexes of those changes would be unsafe: a watch could miss
changes, a comparison could succeed for the wrong value, and two clients could hold the same fencing token.
After such a rollback, the revision and the log index therefore skip far beyond anything that could have been
lost. The store records each skipped range as a `Gap` in the table `machine`.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from aspen.base.limits import format
from aspen.operations.kv_types import KvEntry
from aspen.state.kv.commands import KvChange, KvRefused
from aspen.state.store.environment import TableStore, Txn

# The store remembers this many such gaps.
ROLLBACKS_KEPT: Final = 64

HEADER: Final = struct.Struct(">QQQQ")
"""The header that precedes a stored value: create revision, mod revision, version and lease."""
EVENT: Final = struct.Struct(">BQI")
"""A row of `kv_events`: the kind of change, the revision it replaced, and the size of the replaced value."""
U64: Final = struct.Struct(">Q")
MOD_REVISION_OFFSET: Final = U64.size
"""The offset of the mod revision in `HEADER`."""
_STATE: Final = struct.Struct(">QQQQ")
_STATE_KEY: Final = b"kv"
"""The key of the `KvState` in the table `machine`."""
_INITIAL_STATE: Final = bytes(_STATE.size)


class KvState(NamedTuple):
    revision: int
    """The current revision."""
    compacted: int
    """The newest revision whose changes were removed from the history."""
    events: int
    """The number of retained changes."""
    event_bytes: int


def read_state(store: TableStore, txn: Txn) -> KvState:
    revision, compacted, events, event_bytes = _STATE.unpack(_stored_state(txn, store.tables))
    return KvState(revision, compacted, events, event_bytes)


def stored_revision(txn: Txn, tables: Mapping[str, Any]) -> int:
    revision: int = _STATE.unpack(_stored_state(txn, tables))[0]
    return revision


def _stored_state(txn: Txn, tables: Mapping[str, Any]) -> bytes:
    stored: bytes = txn.get(_STATE_KEY, _INITIAL_STATE, tables["machine"])
    return stored


def decode_entry(key: bytes, stored: bytes) -> KvEntry:
    create_revision, mod_revision, version, lease = HEADER.unpack_from(stored)
    return KvEntry(key, stored[HEADER.size :], create_revision, mod_revision, version, lease)


class KvWriter:
    """Writes the changes of one log entry. Each of its commands ends with `finish_revision`.

    A command may change each key only once. The caller is responsible for updating leases.

    The `KvState` stays in memory from one command to the next, until `save` stores it.
    """

    def __init__(self, store: TableStore, txn: Txn) -> None:
        tables = store.tables
        self._txn = txn
        self._keys = tables["kv"]
        self._events = tables["kv_events"]
        self._history = tables["kv_history"]
        self._tombstones = tables["kv_tombstones"]
        self._machine = tables["machine"]
        revision, compacted, events, event_bytes = _STATE.unpack(_stored_state(txn, tables))
        self.revision: int = revision
        """The store's revision before the current command."""
        self._saved_revision: int = revision
        self._compacted: int = compacted
        self._event_count: int = events
        self._event_bytes: int = event_bytes
        self.changed = 0
        """The number of keys that the current command has changed so far."""
        self._deleted_bytes = 0

    @property
    def is_delete_limit_reached(self) -> bool:
        """True if a bulk deletion must stop and leave the remaining keys to the next command."""
        return (
            self.changed >= format.KV_DELETE_RANGE_KEYS or self._deleted_bytes >= format.KV_DELETE_RANGE_BYTES
        )

    def refusal(self, code: str, reason: str) -> KvRefused:
        """Build the result of a command that failed without changing anything."""
        return KvRefused(code, reason, self.revision)

    def stored(self, key: bytes) -> bytes | None:
        """Return a key's current row in `kv`, which is `HEADER` followed by the value, or None."""
        stored: bytes | None = self._txn.get(key, None, self._keys)
        return stored

    def put(self, key: bytes, value: bytes, lease: int, old: bytes | None) -> None:
        """Set a key. `old` is the key's current stored value, as returned by `stored`."""
        txn = self._txn
        revision = self.revision + 1
        replaced_revision = 0
        if old is None:
            create_revision = revision
            version = 1
            deleted = txn.get(key, None, self._tombstones)
            if deleted is not None:
                replaced_revision = U64.unpack(deleted)[0]
                txn.delete(key, db=self._tombstones)
        else:
            create_revision, replaced_revision, version, _ = HEADER.unpack_from(old)
            version += 1
        txn.put(key, HEADER.pack(create_revision, revision, version, lease) + value, db=self._keys)
        self._record_change(KvChange.PUT, key, replaced_revision, old)

    def delete(self, key: bytes, old: bytes) -> None:
        txn = self._txn
        self._deleted_bytes += len(old)
        txn.delete(key, db=self._keys)
        txn.put(key, U64.pack(self.revision + 1), db=self._tombstones)
        (mod_revision,) = U64.unpack_from(old, MOD_REVISION_OFFSET)
        self._record_change(KvChange.DELETE, key, mod_revision, old)

    def _record_change(self, change: KvChange, key: bytes, replaced_revision: int, old: bytes | None) -> None:
        kept_bytes = 0
        if old is not None:
            kept_bytes = len(old)
            self._txn.put(U64.pack(replaced_revision) + key, old, db=self._history)
        event = EVENT.pack(change, replaced_revision, kept_bytes)
        self._txn.put(U64.pack(self.revision + 1) + key, event, db=self._events)
        self._event_count += 1
        self._event_bytes += format.KV_HISTORY_EVENT_BYTES + len(key) + kept_bytes
        self.changed += 1

    def finish_revision(self) -> int:
        """Finish the current command, and return the store's revision after it."""
        if self.changed:
            self.revision += 1
            if self._has_excess_history():
                self._compact()
            self.changed = self._deleted_bytes = 0
        return self.revision

    def save(self) -> None:
        """Store the state after the last command, unless none has changed anything."""
        if self.revision != self._saved_revision:
            state = _STATE.pack(self.revision, self._compacted, self._event_count, self._event_bytes)
            self._txn.put(_STATE_KEY, state, db=self._machine)

    def _has_excess_history(self) -> bool:
        return self._event_count > format.KV_HISTORY_EVENTS or self._event_bytes > format.KV_HISTORY_BYTES

    def _compact(self) -> None:
        """Remove a bounded number of the oldest excess changes."""
        txn = self._txn
        cursor = txn.cursor(self._events)
        # Remove more changes than the command added, so that any excess shrinks.
        for _ in range(2 * self.changed + format.KV_HISTORY_COLLECT):
            cursor.first()
            event_key: bytes
            event_key, event = cursor.item()
            packed_revision = event_key[: U64.size]
            key = event_key[U64.size :]
            revision: int = U64.unpack(packed_revision)[0]
            if revision == self.revision:
                break  # Never remove the current command's own changes.
            change, replaced_revision, kept_bytes = EVENT.unpack(event)
            txn.delete(event_key, db=self._events)
            if kept_bytes:
                txn.delete(U64.pack(replaced_revision) + key, db=self._history)
            if change == KvChange.DELETE and txn.get(key, None, self._tombstones) == packed_revision:
                txn.delete(key, db=self._tombstones)
            self._compacted = revision
            self._event_count -= 1
            self._event_bytes -= format.KV_HISTORY_EVENT_BYTES + len(key) + kept_bytes
            if not self._has_excess_history():
                break


_GAPS_KEY: Final = b"set_back"
"""The key of the list of gaps in the table `machine`."""
_GAP: Final = struct.Struct(">QQQQ")


class Gap(NamedTuple):
    """The revisions and log indexes that were skipped after a rollback. Both bounds are exclusive."""

    revision: int
    log_index: int
    next_revision: int
    next_log_index: int


def skip_lost_revisions(txn: Txn, tables: Mapping[str, Any], index: int, start: int) -> None:
    """Record a rollback to the log index `index`, after which revisions and indexes continue at `start`."""
    revision, *other_fields = _STATE.unpack(_stored_state(txn, tables))
    gap = Gap(revision, index, start, start)
    txn.put(_STATE_KEY, _STATE.pack(gap.next_revision, *other_fields), db=tables["machine"])
    stored_gaps = txn.get(_GAPS_KEY, db=tables["machine"]) or b""
    keep_bytes = (ROLLBACKS_KEPT - 1) * _GAP.size  # Leave room for the new gap.
    recent_gaps = stored_gaps[-keep_bytes:]
    txn.put(_GAPS_KEY, recent_gaps + _GAP.pack(*gap), db=tables["machine"])


def gaps(store: TableStore, txn: Txn) -> list[Gap]:
    stored_gaps = txn.get(_GAPS_KEY, b"", store.tables["machine"])
    return [Gap(*numbers) for numbers in _GAP.iter_unpack(stored_gaps)]


def revision_after_loss(store: TableStore, txn: Txn, revision: int) -> int:
    """Return the first revision after the gap if `revision` was lost in a rollback, otherwise 0."""
    after = (gap.next_revision for gap in gaps(store, txn) if gap.revision < revision < gap.next_revision)
    return next(after, 0)


def index_was_lost(store: TableStore, txn: Txn, index: int) -> bool:
    """Return True if the log index falls into a gap, which means that its entry was lost in a rollback."""
    return any(gap.log_index < index < gap.next_log_index for gap in gaps(store, txn))
