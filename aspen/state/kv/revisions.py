"""The tables of keys and of their newest changes, and `KvWriter`, which changes them.

::

    kv             key → create revision, mod revision, version, lease (u64 each) ‖ value
    kv_events      revision ‖ key → kind, the revision this change replaced, bytes kept for it
    kv_history     revision ‖ key → as in kv: the state of a key from that revision on, once replaced
    kv_tombstones  key → the revision that deleted it, while that change is kept
    machine        `kv` → revision, compacted revision, number and bytes of the changes kept

A value is written once, into `kv`. When the key changes again, it moves to `kv_history`, under the revision
that wrote it. Going back from change to change finds a key's state at an earlier revision. The change that
created a key has 0 for the revision it replaced.

The number and size of changes are bounded. Each command removes a few of the oldest. The *compacted* revision
is the newest whose changes were removed: reads can go back to it, watches can start after it.

A restored backup, or the survivor of a lost majority, lacks changes that clients have seen. If it used their
revisions and log indexes again, a watch could miss changes, a comparison could hold for another value than
the client meant, and two clients could have the same fencing token. So both continue far behind anything that
can have been lost, and the store remembers the gap::

    machine   `set_back` → for each time: the last revision and index that were kept, and those moved on to
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

from aspen import limits
from aspen.limits import format
from aspen.operations.kv_types import KvEntry
from aspen.state.apply import ApplyContext
from aspen.state.kv.commands import KvRefused
from aspen.state.store.environment import TableStore, Txn

HEADER: Final = struct.Struct(">QQQQ")
"""Create revision, mod revision, version, lease; the value follows."""
EVENT: Final = struct.Struct(">BQI")
"""Kind, the revision replaced, bytes kept in `kv_history` for it."""
U64: Final = struct.Struct(">Q")
_STATE: Final = struct.Struct(">QQQQ")
_STATE_KEY: Final = b"kv"
"""In table `machine`."""


class KvChange(IntEnum):
    PUT = 1
    DELETE = 2


class KvState(NamedTuple):
    revision: int
    """The newest one."""
    compacted: int
    """The newest revision whose changes were removed from the history."""
    events: int
    event_bytes: int


def read_state(store: TableStore, txn: Txn) -> KvState:
    value = txn.get(_STATE_KEY, db=store.tables["machine"])
    return KvState(0, 0, 0, 0) if value is None else KvState(*_STATE.unpack(value))


def decode_entry(key: bytes, stored: bytes) -> KvEntry:
    return KvEntry(key, stored[HEADER.size :], *HEADER.unpack_from(stored))


def refused(context: ApplyContext, code: str, reason: str) -> KvRefused:
    return KvRefused(code, reason, read_state(context.store, context.txn).revision)


class KvWriter:
    """Changes keys at the one revision of a command, each key once. Leases are updated by its callers."""

    def __init__(self, store: TableStore, txn: Txn) -> None:
        self._store = store
        self._txn = txn
        self._before = read_state(store, txn)
        self.revision = self._before.revision + 1
        """The revision of this command's changes."""
        self._packed = U64.pack(self.revision)
        self.changed = 0
        self._deleted_bytes = 0
        self._events = self._before.events
        self._bytes = self._before.event_bytes

    @property
    def deleted_enough(self) -> bool:
        """Whether a command that only deletes must leave the rest to the next one."""
        return (
            self.changed >= format.KV_DELETE_RANGE_KEYS or self._deleted_bytes >= format.KV_DELETE_RANGE_BYTES
        )

    def stored(self, key: bytes) -> bytes | None:
        stored: bytes | None = self._txn.get(key, db=self._store.tables["kv"])
        return stored

    def put(self, key: bytes, value: bytes, lease: int, old: bytes | None) -> None:
        """`old` is what is stored under the key."""
        txn, tables = self._txn, self._store.tables
        replaced = 0
        if old is None:
            create_revision, version = self.revision, 1
            deleted = txn.get(key, db=tables["kv_tombstones"])
            if deleted is not None:
                replaced = U64.unpack(deleted)[0]
                txn.delete(key, db=tables["kv_tombstones"])
        else:
            create_revision, replaced, version, _ = HEADER.unpack_from(old)
            version += 1
        stored = HEADER.pack(create_revision, self.revision, version, lease) + value
        txn.put(key, stored, db=tables["kv"])
        self._note(KvChange.PUT, key, replaced, old)

    def delete(self, key: bytes, old: bytes) -> None:
        txn, tables = self._txn, self._store.tables
        self._deleted_bytes += len(old)
        txn.delete(key, db=tables["kv"])
        txn.put(key, self._packed, db=tables["kv_tombstones"])
        self._note(KvChange.DELETE, key, U64.unpack_from(old, U64.size)[0], old)

    def _note(self, change: KvChange, key: bytes, replaced: int, old: bytes | None) -> None:
        tables = self._store.tables
        kept_bytes = 0
        if old is not None:
            kept_bytes = len(old)
            self._txn.put(U64.pack(replaced) + key, old, db=tables["kv_history"])
        self._txn.put(self._packed + key, EVENT.pack(change, replaced, kept_bytes), db=tables["kv_events"])
        self._events += 1
        self._bytes += format.KV_HISTORY_EVENT_BYTES + len(key) + kept_bytes
        self.changed += 1

    def end(self) -> int:
        """Finish the command; return the store's revision after it."""
        if not self.changed:
            return self._before.revision
        compacted = self._before.compacted
        if self._events > format.KV_HISTORY_EVENTS or self._bytes > format.KV_HISTORY_BYTES:
            compacted = self._collect(compacted)
        state = _STATE.pack(self.revision, compacted, self._events, self._bytes)
        self._txn.put(_STATE_KEY, state, db=self._store.tables["machine"])
        return self.revision

    def _collect(self, compacted: int) -> int:
        """Remove the oldest changes, as far as due and as one command may; return the compacted revision."""
        txn, tables = self._txn, self._store.tables
        cursor = txn.cursor(db=tables["kv_events"])
        for _ in range(2 * self.changed + format.KV_HISTORY_COLLECT):
            if self._events <= format.KV_HISTORY_EVENTS and self._bytes <= format.KV_HISTORY_BYTES:
                break
            cursor.first()
            event_key, event = cursor.item()
            packed, key = event_key[: U64.size], event_key[U64.size :]
            if packed == self._packed:
                break  # a command's own changes are always kept
            change, replaced, kept_bytes = EVENT.unpack(event)
            txn.delete(event_key, db=tables["kv_events"])
            if kept_bytes:
                txn.delete(U64.pack(replaced) + key, db=tables["kv_history"])
            if change == KvChange.DELETE and txn.get(key, db=tables["kv_tombstones"]) == packed:
                txn.delete(key, db=tables["kv_tombstones"])
            compacted = U64.unpack(packed)[0]
            self._events -= 1
            self._bytes -= format.KV_HISTORY_EVENT_BYTES + len(key) + kept_bytes
        return compacted


_GAPS_KEY: Final = b"set_back"
_GAP: Final = struct.Struct(">QQQQ")


class Gap(NamedTuple):
    revision: int
    log_index: int
    next_revision: int
    next_log_index: int


def move_on(txn: Txn, tables: Mapping[str, Any], index: int) -> int:
    """Skip revisions and log indexes after the state at `index`; return the index that it has from now on."""
    revision, *rest = _STATE.unpack(txn.get(_STATE_KEY, bytes(_STATE.size), db=tables["machine"]))
    gap = Gap(revision, index, revision + limits.SET_BACK_GAP, index + limits.SET_BACK_GAP)
    txn.put(_STATE_KEY, _STATE.pack(gap.next_revision, *rest), db=tables["machine"])
    known = txn.get(_GAPS_KEY, db=tables["machine"]) or b""
    kept = known[-(limits.SET_BACKS - 1) * _GAP.size :]
    txn.put(_GAPS_KEY, kept + _GAP.pack(*gap), db=tables["machine"])
    return gap.next_log_index


def gaps(store: TableStore, txn: Txn) -> list[Gap]:
    known = txn.get(_GAPS_KEY, b"", store.tables["machine"])
    return [Gap(*numbers) for numbers in _GAP.iter_unpack(known)]


def revision_after_loss(store: TableStore, txn: Txn, revision: int) -> int:
    """If the change of this revision was lost, the first revision after the gap; else 0."""
    after = (gap.next_revision for gap in gaps(store, txn) if gap.revision < revision < gap.next_revision)
    return next(after, 0)


def index_was_lost(store: TableStore, txn: Txn, index: int) -> bool:
    return any(gap.log_index < index < gap.next_log_index for gap in gaps(store, txn))
