"""The table of recent changes of packets, for watchers. Each log entry that changes packets has a row::

    log index u64 → kind u8 ‖ signer's timestamp µs u64 ‖ public keys (32 each)

If an entry has made several changes, their rows follow each other in one value, after an octet 0. Each then
has one key.

The table is part of the replicated state, so a watcher can continue at another member with the same index. It
has the latest `PKARR_EVENTS` rows; when it is full, each new one replaces the oldest.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from aspen.limits.format import PKARR_EVENTS
from aspen.state.apply import ApplyContext
from aspen.state.kv.revisions import index_was_lost
from aspen.state.store.environment import StoreReader

_INDEX: Final = struct.Struct(">Q")
_HEAD: Final = struct.Struct(">BQ")
_KEY_BYTES: Final = 32
_ROW_BYTES: Final = _HEAD.size + _KEY_BYTES
_SEVERAL: Final = b"\0"


class PacketEventKind(IntEnum):
    STORED = 1
    UNPUBLISHED = 2
    """By the key's owner, with a packet without answers."""
    DELETED = 3
    """By an operator."""
    EXPIRED = 4
    EVICTED = 5
    """By the leader, because the store exceeded its capacity."""


class PacketEvent(NamedTuple):
    """A change. Only `EXPIRED` and `EVICTED` concern several packets."""

    log_index: int
    kind: PacketEventKind
    timestamp_us: int
    """The signer's; 0 if several."""
    keys: tuple[bytes, ...]


class EventPage(NamedTuple):
    events: tuple[PacketEvent, ...]
    more: bool


def event_row(kind: PacketEventKind, timestamp_us: int, *keys: bytes) -> bytes:
    return _HEAD.pack(kind, timestamp_us) + b"".join(keys)


def append_events(context: ApplyContext, rows: Sequence[bytes]) -> None:
    """Note the changes of the command that is being applied."""
    if not rows:
        return
    txn, table = context.txn, context.store.tables["packet_events"]
    value = rows[0] if len(rows) == 1 else _SEVERAL + b"".join(rows)
    txn.put(_INDEX.pack(context.index), value, db=table)
    if txn.stat(table)["entries"] > PKARR_EVENTS:
        cursor = txn.cursor(db=table)
        cursor.first()
        txn.delete(bytes(cursor.key()), db=table)


class LmdbPacketEvents(StoreReader):
    def page(self, from_index: int, limit: int) -> EventPage | None:
        """Up to `limit` events from a log index on, and then the rest of the last entry's.

        None if some of them may have been deleted.
        """
        store = self._store
        with store.read() as txn:
            if index_was_lost(store, txn, from_index - 1):
                return None
            table = store.tables["packet_events"]
            cursor = txn.cursor(db=table)
            if not cursor.first():
                return EventPage((), False)
            full = txn.stat(table)["entries"] >= PKARR_EVENTS
            if full and from_index < _INDEX.unpack(cursor.key())[0]:
                return None
            events: list[PacketEvent] = []
            there = cursor.set_range(_INDEX.pack(from_index))
            while there and len(events) < limit:
                events += _decode(*cursor.item())
                there = cursor.next()
        return EventPage(tuple(events), there)


def _decode(key: bytes, value: bytes) -> Iterator[PacketEvent]:
    (index,) = _INDEX.unpack(key)
    several = value.startswith(_SEVERAL)
    step = _ROW_BYTES if several else len(value)
    for start in range(several, len(value), step):
        kind, timestamp_us = _HEAD.unpack_from(value, start)
        keys = range(start + _HEAD.size, start + step, _KEY_BYTES)
        yield PacketEvent(
            index, PacketEventKind(kind), timestamp_us, tuple(value[at : at + _KEY_BYTES] for at in keys)
        )
