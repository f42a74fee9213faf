"""Reads the logical packet tables: the stored ones with the pending renewals applied."""

from __future__ import annotations

from itertools import islice
from typing import Any

from aspen import limits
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


class RenewalIndex:
    """Maps a public key to the number of its latest row.

    It follows the committed versions of one environment, and never goes back. Rows are indexed in segments
    of consecutive numbers. A segment is dropped when its rows are gone, and none grows so large that
    resizing it would stall a thread.
    """

    def __init__(self) -> None:
        self._segments: list[dict[bytes, int]] = []
        """The newest comes first."""
        self._segment_ends: list[int] = []
        self._end = 0

    def advance(self, txn: Any, tables: dict[str, Any], extent: Extent) -> bool:
        """Index a bounded number of rows that `txn` sees. Returns whether the index now has all of them."""
        while self._segment_ends and self._segment_ends[-1] <= extent.first:
            self._segment_ends.pop()
            self._segments.pop()
        start = max(self._end, extent.first)
        if start >= extent.end:
            return True
        if not self._segment_ends or self._segment_ends[0] <= start:
            self._segment_ends.insert(0, start + limits.RENEWAL_INDEX_SEGMENT_ROWS)
            self._segments.insert(0, {})
        end = min(extent.end, self._segment_ends[0], start + limits.RENEWAL_BATCH_ROWS)
        segment = self._segments[0]
        for number, row in enumerate(read_rows(txn, tables, start, end), start):
            segment[row[:KEY_BYTES]] = number
        self._end = end
        return end == extent.end

    def latest(self, public_key: bytes) -> int:
        """The number of the key's latest row, which may have been merged and removed; -1 if none is known."""
        for segment in self._segments:
            if public_key in segment:
                return segment[public_key]
        return -1


def read_rows(txn: Any, tables: dict[str, Any], start: int, end: int) -> list[bytes]:
    """The rows from `start` up to `end`. Raises `StorageError` if some are missing."""
    cursor = txn.cursor(db=tables[JOURNAL_TABLE])
    found = cursor.set_key(ROW_NUMBER.pack(start))
    rows = list(islice(cursor.iternext(keys=False), end - start)) if found else []
    if len(rows) != end - start:
        raise StorageError(f"the store is damaged: its renewal journal lacks rows between {start} and {end}")
    return rows


class PacketView:
    """The logical packet tables in one transaction. The index must not be ahead of that transaction."""

    def __init__(self, txn: Any, tables: dict[str, Any], index: RenewalIndex) -> None:
        self.txn = txn
        self.tables = tables
        self.extent = read_extent(txn, tables)
        self._index = index
        self._is_indexed = False

    def index_some(self) -> bool:
        """Do a bounded part of the indexing, which the first lookup would otherwise do at once. Returns
        whether it is complete."""
        if not self._is_indexed:
            self._is_indexed = self._index.advance(self.txn, self.tables, self.extent)
        return self._is_indexed

    def index_all(self) -> None:
        while not self.index_some():
            pass

    def get(self, public_key: bytes) -> bytes | None:
        """The logical value in `packets`."""
        stored = self.txn.get(public_key, db=self.tables["packets"])
        return None if stored is None else self.renewed(public_key, stored)

    def renewed(self, public_key: bytes, stored: bytes) -> bytes:
        """The logical value of a key that has the value `stored` in `packets`."""
        if received_at(stored) < self.extent.floor:
            return stored
        row = self._pending_row(public_key)
        return stored if row is None else apply_row(row, stored)

    def is_stale(self, age_key: bytes) -> bool:
        """Whether an entry of `packets_by_age` is one that a renewal has left behind."""
        if not may_be_stale(age_key, self.extent.floor):
            return False
        public_key = age_key[-KEY_BYTES:]
        number = self._latest_number(public_key)
        if number < self.extent.first:
            return False  # A merge deletes stale entries before their rows.
        row = self._row(number)
        if is_renewal(row):
            return not is_age_of_row(age_key, row)
        stored = self.txn.get(public_key, db=self.tables["packets"])
        return stored is None or not is_age_of_value(age_key, stored)

    def _pending_row(self, public_key: bytes) -> bytes | None:
        """The key's latest row, unless it has none or that is a cancellation."""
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
