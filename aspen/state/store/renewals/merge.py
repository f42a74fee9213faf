"""Merges the renewal journal into the packet tables incrementally, a few steps per transaction.

The journal's rows are buffered updates to packets. Each row makes an *age entry* (a key in `packets_by_age`)
stale. The *logical* value of a packet is its stored value with its latest row applied.

A merge covers the rows that were in the journal when the merge started. It has four phases:

1. Read the rows, and sort their public keys and the age entries that they replaced.
2. Write the logical value of each key to `packets`, in key order.
3. Delete the stale age entries, in key order.
4. Delete the rows, oldest first.

No step changes the logical state, so a merge can be abandoned after any transaction. A new merge then repeats
the work without rewriting the pages that are already merged. A merge *must* be abandoned if a transaction was
aborted. Otherwise it would treat the lost steps as done, and delete rows that are still needed.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from aspen.base import limits
from aspen.state.store.renewals.logical_packets import LogicalPackets, read_rows
from aspen.state.store.renewals.rows import (
    AGE_KEY_BYTES,
    JOURNAL_TABLE,
    KEY_BYTES,
    NO_FLOOR,
    ROW_NUMBER,
    is_renewal,
    replaced_age_key,
)


class Merge:
    """One merge in progress."""

    def __init__(self, packets: LogicalPackets) -> None:
        self._packets = packets
        self._phases = self._run(packets.extent.first, packets.extent.end)
        self.floor_after_merge = NO_FLOOR
        """The value that `Extent.floor` gets when this merge is complete.

        The floor is the earliest receive time that any row in the journal has replaced. Only the rows that
        are appended during the merge will remain, so the writer lowers this value as it appends them.
        """

    def advance(self, packets: LogicalPackets, steps: int) -> bool:
        """Run about `steps` steps in a write transaction. Return True if the merge is complete."""
        self._packets = packets
        for steps_done in self._phases:
            steps -= steps_done
            if steps <= 0:
                return False
        packets.extent.floor = self.floor_after_merge
        return True

    def _run(self, first: int, end: int) -> Iterator[int]:
        """Run the phases, yielding step counts. After each `yield`, `_packets` may have a new transaction."""
        public_keys = _Sorter(KEY_BYTES)
        age_keys = _Sorter(AGE_KEY_BYTES)
        # One step is one row, so a batch of this size fits the smallest step budget of a transaction.
        for start in range(first, end, limits.RENEWAL_MERGE_MIN_STEPS):
            stop = min(end, start + limits.RENEWAL_MERGE_MIN_STEPS)
            for row in filter(is_renewal, read_rows(self._packets.txn, self._packets.tables, start, stop)):
                public_keys.add(row[:KEY_BYTES])
                age_keys.add(replaced_age_key(row))
            yield stop - start
        for public_key in public_keys.distinct():
            self._write_value(public_key)
            yield 1
        for age_key in age_keys.distinct():
            # Check again that the entry is stale. The packet may since have been rewritten with the same
            # receive time, which makes its old age entry valid again.
            if self._packets.is_stale(age_key):
                delete_stale_age(self._packets, age_key)
            yield 1
        for start in range(first, end, limits.RENEWAL_MERGE_MIN_STEPS):
            stop = min(end, start + limits.RENEWAL_MERGE_MIN_STEPS)
            self._delete_rows(start, stop)
            yield stop - start

    def _write_value(self, public_key: bytes) -> None:
        packets = self._packets
        stored = packets.txn.get(public_key, db=packets.tables["packets"])
        if stored is None:
            return
        value = packets.logical_value(public_key, stored)
        if value != stored:
            packets.txn.put(public_key, value, db=packets.tables["packets"])

    def _delete_rows(self, start: int, stop: int) -> None:
        packets = self._packets
        for number in range(start, stop):
            packets.txn.delete(ROW_NUMBER.pack(number), db=packets.tables[JOURNAL_TABLE])
        packets.extent.first = stop


def delete_stale_age(packets: LogicalPackets, age_key: bytes) -> None:
    """Delete a stale age entry if it still exists."""
    if packets.txn.delete(age_key, db=packets.tables["packets_by_age"]):
        packets.extent.stale_age_count -= 1


class _Sorter:
    """An incremental merge sort for fixed-size keys.

    Keys are sorted in short runs, so that no call takes long. Each run is packed into one `bytes` object to
    avoid per-key memory overhead.
    """

    def __init__(self, key_bytes: int) -> None:
        self._key_bytes = key_bytes
        self._unsorted: list[bytes] = []
        self._runs: list[bytes] = []

    def add(self, key: bytes) -> None:
        self._unsorted.append(key)
        if len(self._unsorted) >= limits.RENEWAL_BATCH_ROWS:
            self._end_run()

    def distinct(self) -> Iterator[bytes]:
        """Yield the keys in sorted order, without duplicates."""
        self._end_run()
        previous = b""
        for key in heapq.merge(*map(self._unpack, self._runs)):
            if key != previous:
                yield key
            previous = key

    def _end_run(self) -> None:
        self._runs.append(b"".join(sorted(self._unsorted)))
        self._unsorted.clear()

    def _unpack(self, run: bytes) -> Iterator[bytes]:
        for start in range(0, len(run), self._key_bytes):
            yield run[start : start + self._key_bytes]
