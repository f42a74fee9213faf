"""The table of recent packet changes, for watchers. It has one row per log entry that changed packets::

    log index u64 → kind u8 ‖ signer's timestamp µs u64 ‖ public keys (32 each)

The value above describes one change. If a log entry made several changes, its value is a zero byte followed
by each change in that format. Each of those changes has exactly one public key.

The table is part of the replicated state, so a watcher can resume at the same index on another member. It
retains the latest `PKARR_EVENTS` rows. Once it is full, each new row evicts the oldest.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.base.limits.format import PKARR_EVENTS
from aspen.state.context import ApplyContext
from aspen.state.kv.revisions import index_was_lost
from aspen.state.store.environment import StoreReader

_INDEX: Final = struct.Struct(">Q")
_KIND_AND_TIME: Final = struct.Struct(">BQ")
_KEY_BYTES: Final = 32
_ROW_BYTES: Final = _KIND_AND_TIME.size + _KEY_BYTES
_BATCH_MARKER: Final = b"\0"


class PacketEventKind(IntEnum):
    STORED = 1
    UNPUBLISHED = 2
    """The key's owner published a packet without answers."""
    DELETED = 3
    """An operator deleted the packet."""
    EXPIRED = 4
    EVICTED = 5
    """The leader removed the packet because the store exceeded its capacity."""


class PacketEvent(NamedTuple):
    """One change. Only `EXPIRED` and `EVICTED` events can have several keys."""

    log_index: int
    kind: PacketEventKind
    timestamp_us: int
    """The signer's timestamp, or 0 for `EXPIRED` and `EVICTED`."""
    keys: tuple[bytes, ...]


class EventPage(NamedTuple):
    events: tuple[PacketEvent, ...]
    more: bool


def event_row(kind: PacketEventKind, timestamp_us: int, *keys: bytes) -> bytes:
    return _KIND_AND_TIME.pack(kind, timestamp_us) + b"".join(keys)


def append_events(context: ApplyContext, rows: Sequence[bytes]) -> None:
    """Record the changes of the command that is being applied."""
    if not rows:
        return
    txn = context.txn
    table = context.store.tables["packet_events"]
    value = rows[0] if len(rows) == 1 else _BATCH_MARKER + b"".join(rows)
    txn.put(_INDEX.pack(context.index), value, db=table)
    if txn.stat(table)["entries"] > PKARR_EVENTS:
        cursor = txn.cursor(db=table)
        cursor.first()
        txn.delete(bytes(cursor.key()), db=table)


class LmdbPacketEvents(StoreReader):
    def page(self, from_index: int, limit: int) -> EventPage | None:
        """Return about `limit` events, starting at the log index `from_index`.

        The events of one log entry are never split up, so the result may exceed `limit`.

        Return None if some of the requested events may no longer be in the table.
        """
        store = self._store
        with store.read() as txn:
            if index_was_lost(store, txn, from_index - 1):
                return None
            table = store.tables["packet_events"]
            cursor = txn.cursor(db=table)
            if not cursor.first():
                return EventPage(events=(), more=False)
            is_full = txn.stat(table)["entries"] >= PKARR_EVENTS
            if is_full and from_index < _INDEX.unpack(cursor.key())[0]:
                return None
            events: list[PacketEvent] = []
            has_more = cursor.set_range(_INDEX.pack(from_index))
            while has_more and len(events) < limit:
                events += _decode(*cursor.item())
                has_more = cursor.next()
        return EventPage(tuple(events), has_more)


def _decode(key: bytes, value: bytes) -> Iterator[PacketEvent]:
    (index,) = _INDEX.unpack(key)
    if value.startswith(_BATCH_MARKER):
        first_row_offset = len(_BATCH_MARKER)
        row_bytes = _ROW_BYTES
    else:
        first_row_offset = 0
        row_bytes = len(value)
    for start in range(first_row_offset, len(value), row_bytes):
        kind, timestamp_us = _KIND_AND_TIME.unpack_from(value, start)
        key_offsets = range(start + _KIND_AND_TIME.size, start + row_bytes, _KEY_BYTES)
        keys = tuple(value[offset : offset + _KEY_BYTES] for offset in key_offsets)
        yield PacketEvent(index, PacketEventKind(kind), timestamp_us, keys)
