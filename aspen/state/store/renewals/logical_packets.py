"""Reads the logical packet tables, which are the stored tables with pending renewals applied.

A pending renewal is a row in the journal that updates a packet's times and signature. The journal's *extent*
says which row numbers exist.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from aspen.base import limits
from aspen.errors import StorageError
from aspen.state.store.renewals.rows import (
    JOURNAL_TABLE,
    KEY_BYTES,
    ROW_NUMBER,
    Extent,
    apply_row,
    is_age_of_row,
    is_age_of_value,
    is_renewal,
    may_be_stale,
    read_extent,
    received_at,
)

# The journal's index grows and shrinks in segments of this many rows.
RENEWAL_INDEX_SEGMENT_ROWS: Final = 40_000


class RenewalIndex:
    """Maps a public key to the number of its latest row.

    The index tracks the committed versions of one environment and only moves forward. Rows are indexed in
    segments of consecutive numbers. That allows a segment to be dropped once its rows are merged, and keeps
    each dict small enough that resizing it doesn't stall a thread.
    """

    def __init__(self) -> None:
        self._segments: list[dict[bytes, int]] = []
        """The segments, newest first."""
        self._segment_ends: list[int] = []
        self._end = 0

    def advance(self, txn: Any, tables: dict[str, Any], extent: Extent) -> bool:
        """Index one batch of the rows that `txn` sees. Return True if the index is now up to date."""
        while self._segment_ends and self._segment_ends[-1] <= extent.first:
            self._segment_ends.pop()
            self._segments.pop()
        start = max(self._end, extent.first)
        if start >= extent.end:
            return True
        if not self._segment_ends or self._segment_ends[0] <= start:
            self._segment_ends.insert(0, start + RENEWAL_INDEX_SEGMENT_ROWS)
            self._segments.insert(0, {})
        end = min(extent.end, self._segment_ends[0], start + limits.RENEWAL_BATCH_ROWS)
        segment = self._segments[0]
        for number, row in enumerate(read_rows(txn, tables, start, end), start):
            segment[row[:KEY_BYTES]] = number
        self._end = end
        return end == extent.end

    def latest(self, public_key: bytes) -> int:
        """Return the number of the key's latest row, or -1. The row may have been merged and deleted."""
        for segment in self._segments:
            if public_key in segment:
                return segment[public_key]
        return -1


def read_rows(txn: Any, tables: dict[str, Any], start: int, end: int) -> list[bytes]:
    """Return the rows [start, end). Raises `StorageError` if any are missing."""
    cursor = txn.cursor(db=tables[JOURNAL_TABLE])
    has_start = cursor.set_key(ROW_NUMBER.pack(start))
    rows = list(islice(cursor.iternext(keys=False), end - start)) if has_start else []
    if len(rows) != end - start:
        raise StorageError(
            f"the store is damaged: renewal journal rows between {start} and {end} are missing"
        )
    return rows


class LogicalPackets:
    """The logical packet tables in one transaction. The index must not be ahead of that transaction."""

    def __init__(self, txn: Any, tables: dict[str, Any], index: RenewalIndex) -> None:
        self.txn = txn
        self.tables = tables
        self.extent = read_extent(txn, tables)
        self._index = index
        self._is_indexed = False

    def index_some(self) -> bool:
        """Index one batch of rows, and return True if the index is complete.

        Calling this is optional. Otherwise the first lookup builds the whole index, which may take long.
        """
        if not self._is_indexed:
            self._is_indexed = self._index.advance(self.txn, self.tables, self.extent)
        return self._is_indexed

    def index_all(self) -> None:
        while not self.index_some():
            pass

    def get(self, public_key: bytes) -> bytes | None:
        """Return the logical value of a key in `packets`."""
        stored = self.txn.get(public_key, db=self.tables["packets"])
        return None if stored is None else self.logical_value(public_key, stored)

    def logical_value(self, public_key: bytes, stored: bytes) -> bytes:
        """Return the logical value of a key whose stored value in `packets` is `stored`."""
        if received_at(stored) < self.extent.floor:
            return stored  # The value is older than any that the journal has replaced.
        row = self._pending_row(public_key)
        return stored if row is None else apply_row(row, stored)

    def is_stale(self, age_key: bytes) -> bool:
        """Return True if a renewal has superseded this entry of `packets_by_age`."""
        if not may_be_stale(age_key, self.extent.floor):
            return False
        public_key = age_key[-KEY_BYTES:]
        number = self._latest_number(public_key)
        if number < self.extent.first:
            # The key's rows have all been merged, and a merge deletes the stale entries before the rows.
            return False
        row = self._row(number)
        if is_renewal(row):
            return not is_age_of_row(age_key, row)
        stored = self.txn.get(public_key, db=self.tables["packets"])
        return stored is None or not is_age_of_value(age_key, stored)

    def _pending_row(self, public_key: bytes) -> bytes | None:
        """Return the key's latest row, or None if it has no row or the row is a cancellation."""
        number = self._latest_number(public_key)
        if number < self.extent.first:
            return None
        row = self._row(number)
        return row if is_renewal(row) else None

    def _row(self, number: int) -> bytes:
        row: bytes = self.txn.get(ROW_NUMBER.pack(number), None, self.tables[JOURNAL_TABLE])
        return row

    def _latest_number(self, public_key: bytes) -> int:
        if not self._is_indexed:
            self.index_all()
        return self._index.latest(public_key)
