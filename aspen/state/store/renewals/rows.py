"""The storage formats of the renewal journal, and the fields of a stored packet that a renewal changes.

A *renewal* republishes a packet's records with a new timestamp and signature. A *cancellation* voids the
pending renewal of a key. In this layout, `‖` means concatenation::

    packet_renewals: row number u64 → renewal or cancellation
    renewal:         public key ‖ replaced received_at u64 ‖ timestamp µs u64 ‖ received_at ms u64 ‖ signature
    cancellation:    public key
    meta:            "renewals" → `Extent`

An *age entry* is a key in `packets_by_age`: kind u8 ‖ time ms u64 ‖ public key. `aspen.state.packets.table`
defines that table and the values of `packets`.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec

JOURNAL_TABLE: Final = "packet_renewals"
META_EXTENT: Final = b"renewals"
KEY_BYTES: Final = 32
AGE_KEY_BYTES: Final = 41
NO_FLOOR: Final = b"\xff" * 8
"""The `Extent.floor` of an empty journal: a time later than any other.

This package compares times as big-endian bytes, which sort in the same order as the numbers.
"""
ROW_NUMBER: Final = struct.Struct(">Q")
_EXTENT: Final = struct.Struct(">QQ8sQQ")

# Offsets in a value of `packets`.
_RECEIVED_AT: Final = 8
_FLAGS_AT: Final = 16
_ANSWERS_LENGTH_AT: Final = 17
_ANSWERS_AT: Final = 19
_TOMBSTONE: Final = 1
# Offsets in the payload within that value.
_SIGNATURE_BYTES: Final = 64
_MESSAGE_AT: Final = 72
# Offsets in a row.
_ROW_TIMES_AT: Final = 40
_ROW_RECEIVED_AT: Final = 48
_ROW_SIGNATURE_AT: Final = 56
_LIVE: Final = b"\0"
"""The first byte of the age entry of a live packet, as opposed to a tombstone."""
_AGE_TIME_AT: Final = 1
"""The offset of the time in an age entry. The public key follows it."""


class Extent(msgspec.Struct):
    """The journal's metadata. The journal contains the rows [first, end). Row numbers are never reused."""

    first: int = 0
    end: int = 0
    floor: bytes = NO_FLOOR
    """A lower bound on the receive times that the journal's rows have replaced.

    A packet with an earlier receive time can't have a pending renewal, so readers needn't look for one.
    """
    stale_age_count: int = 0
    """The number of stale entries in `packets_by_age`."""
    version: int = 0
    """Incremented whenever the extent is stored.

    If the stored version differs from the previous writer's, that writer's transaction was aborted.
    """

    @property
    def row_count(self) -> int:
        return self.end - self.first

    def encode(self) -> bytes:
        return _EXTENT.pack(*msgspec.structs.astuple(self))


def read_extent(txn: Any, tables: dict[str, Any]) -> Extent:
    """Read the extent. An in-memory store or an old store has no journal table, and so an empty journal."""
    if JOURNAL_TABLE not in tables:
        return Extent()
    stored = txn.get(META_EXTENT, db=tables["meta"])
    return Extent() if stored is None else Extent(*_EXTENT.unpack(stored))


def received_at(value: bytes) -> bytes:
    return value[_RECEIVED_AT:_FLAGS_AT]


def renewal_row(public_key: bytes, old: bytes, new: bytes) -> bytes | None:
    """Return the row that turns the value `old` into `new`, or None if the change can't be deferred."""
    if old[_FLAGS_AT] & _TOMBSTONE or received_at(new) < received_at(old):
        return None
    payload_at = _payload_at(new)
    signature = new[payload_at : payload_at + _SIGNATURE_BYTES]
    row = public_key + received_at(old) + new[:_FLAGS_AT] + signature
    # If the row doesn't reproduce `new`, more than the times and the signature has changed.
    return row if apply_row(row, old) == new else None


def apply_row(row: bytes, value: bytes) -> bytes:
    """Return `value` with the times and the signature from the renewal `row`."""
    payload_at = _payload_at(value)
    times = row[_ROW_TIMES_AT:_ROW_SIGNATURE_AT]
    signature = row[_ROW_SIGNATURE_AT:]
    timestamp = row[_ROW_TIMES_AT:_ROW_RECEIVED_AT]
    return times + value[_FLAGS_AT:payload_at] + signature + timestamp + value[payload_at + _MESSAGE_AT :]


def is_renewal(row: bytes) -> bool:
    """Return True for a renewal, and False for a cancellation, which consists of only the key."""
    return len(row) > KEY_BYTES


def replaced_age_key(row: bytes) -> bytes:
    """Return the key of the age entry that a renewal has made stale."""
    return _LIVE + row[KEY_BYTES:_ROW_TIMES_AT] + row[:KEY_BYTES]


def may_be_stale(age_key: bytes, floor: bytes) -> bool:
    """Return True if the entry belongs to a live packet and is recent enough to have been superseded."""
    return age_key.startswith(_LIVE) and age_key[_AGE_TIME_AT:-KEY_BYTES] >= floor


def is_age_of_row(age_key: bytes, row: bytes) -> bool:
    """Return True if the age entry has the receive time of the renewal `row`."""
    return age_key[_AGE_TIME_AT:-KEY_BYTES] == row[_ROW_RECEIVED_AT:_ROW_SIGNATURE_AT]


def is_age_of_value(age_key: bytes, value: bytes) -> bool:
    """Return True if the live age entry `age_key` belongs to `value`."""
    return not value[_FLAGS_AT] & _TOMBSTONE and age_key[_AGE_TIME_AT:-KEY_BYTES] == received_at(value)


def _payload_at(value: bytes) -> int:
    """Return the offset of the payload, which follows the precomputed answers and their 16-bit length."""
    return _ANSWERS_AT + (value[_ANSWERS_LENGTH_AT] << 8 | value[_ANSWERS_LENGTH_AT + 1])
