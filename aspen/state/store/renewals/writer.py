"""Changes the logical packet tables in one write transaction. Every write of a packet passes through here."""

from __future__ import annotations

from copy import copy
from typing import Any

from aspen import limits
from aspen.errors import invariant
from aspen.state.store.renewals.merge import Merge, delete_stale_age
from aspen.state.store.renewals.rows import JOURNAL_TABLE, META_EXTENT, ROW_NUMBER, received_at, renewal_row
from aspen.state.store.renewals.view import PacketView, RenewalIndex
from aspen.state.store.schema import SCHEMA, SCHEMA_WITH_RENEWALS, put_schema, read_schema


class PacketWriter(PacketView):
    def __init__(
        self, txn: Any, tables: dict[str, Any], index: RenewalIndex, previous: PacketWriter | None
    ) -> None:
        """`previous` is the writer of the transaction before. Its merge continues if that was committed."""
        super().__init__(txn, tables, index)
        self.index_all()  # Later, the index would take this transaction's rows for committed ones.
        self._merge: Merge | None = None
        if previous is not None and previous.extent == self.extent:
            self._merge = previous._merge
        self._appended: dict[bytes, int] = {}
        """The rows of this transaction. The index gets them only when they are committed."""
        self._stored_extent = copy(self.extent)
        self._renewals = 0
        """Those of the current command, whether deferred or not."""
        self._has_renewed = False

    def insert(self, public_key: bytes, value: bytes, age_key: bytes) -> None:
        """Add a key."""
        self.txn.put(public_key, value, db=self.tables["packets"])
        self._put_age(age_key)

    def replace(self, public_key: bytes, value: bytes, age_key: bytes, old_age_key: bytes) -> None:
        """Replace a key's value in place."""
        self._cancel_renewal(public_key)
        self.txn.delete(old_age_key, db=self.tables["packets_by_age"])
        self.insert(public_key, value, age_key)

    def delete(self, public_key: bytes, age_key: bytes) -> None:
        self._cancel_renewal(public_key)
        self.txn.delete(age_key, db=self.tables["packets_by_age"])
        self.txn.delete(public_key, db=self.tables["packets"])

    def defer(self, public_key: bytes, old: bytes, new: bytes, age_key: bytes) -> bool:
        """Replace the logical value `old` by `new` with a row of the journal, if that is a renewal that
        the journal may take. Returns whether it did."""
        row = renewal_row(public_key, old, new)
        if row is None or JOURNAL_TABLE not in self.tables:
            return False
        self._renewals += 1
        replaced = received_at(old)
        age_ms = int.from_bytes(received_at(new)) - int.from_bytes(replaced)
        if age_ms > limits.RENEWAL_DEFER_AGE_MS or self.extent.rows >= limits.RENEWAL_JOURNAL_ROWS:
            return False
        self.extent.floor = min(self.extent.floor, replaced)
        if self._merge is not None:
            self._merge.later_floor = min(self._merge.later_floor, replaced)
        self._append(public_key, row)
        self.extent.stale_ages += 1
        self._put_age(age_key)
        return True

    def find_ages(self, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """The first `limit` logical age entries from `start` up to `end`. The stale ones among them are
        deleted, so that no later search passes them again."""
        found: list[bytes] = []
        stale: list[bytes] = []
        cursor = self.txn.cursor(db=self.tables["packets_by_age"])
        has_entry = cursor.set_range(start)
        while has_entry and len(found) < limit and (age_key := cursor.key()) < end:
            (stale if self.is_stale(age_key) else found).append(age_key)
            has_entry = cursor.next()
        for age_key in stale:
            delete_stale_age(self, age_key)
        return found

    def end_command(self) -> None:
        """Store the extent. Renewals also pay for the merge, so that no other command waits for it."""
        if not self._renewals and self.extent == self._stored_extent:
            return
        # This comes first, so that the next writer also notices a transaction that failed during the merge.
        self.extent.version += 1
        if self._renewals:
            self._merge_some()
        self.txn.put(META_EXTENT, self.extent.encode(), db=self.tables["meta"])
        self._stored_extent = copy(self.extent)

    def _merge_some(self) -> None:
        steps = self._renewals * limits.RENEWAL_MERGE_STEPS
        self._renewals = 0
        if not self._has_renewed:
            self._has_renewed = True
            self._raise_schema()
            steps += limits.RENEWAL_MERGE_MIN_STEPS
        if self._merge is None:
            packets = self.txn.stat(self.tables["packets"])["entries"]
            if self.extent.rows < merge_threshold(packets):
                return
            self._merge = Merge(self)
        if self._merge.advance(self, steps):
            self._merge = None

    def _raise_schema(self) -> None:
        meta = self.tables["meta"]
        if read_schema(self.txn, meta) == SCHEMA:
            put_schema(self.txn, meta, SCHEMA_WITH_RENEWALS)

    def _cancel_renewal(self, public_key: bytes) -> None:
        if self.extent.rows and self._pending_row(public_key) is not None:
            self._append(public_key, public_key)

    def _put_age(self, age_key: bytes) -> None:
        if not self.txn.put(age_key, b"", overwrite=False, db=self.tables["packets_by_age"]):
            self.extent.stale_ages -= 1  # A stale entry has the same time, and is in use again.

    def _append(self, public_key: bytes, row: bytes) -> None:
        number = self.extent.end
        is_appended = self.txn.put(ROW_NUMBER.pack(number), row, append=True, db=self.tables[JOURNAL_TABLE])
        invariant(is_appended, "the renewal journal has rows beyond its end")
        self._appended[public_key] = number
        self.extent.end += 1

    def _latest_number(self, public_key: bytes) -> int:
        if public_key in self._appended:
            return self._appended[public_key]
        return super()._latest_number(public_key)


def merge_threshold(packets: int) -> int:
    """The number of rows at which a merge begins."""
    return min(max(packets, limits.RENEWAL_MERGE_MIN_ROWS), limits.RENEWAL_MERGE_MAX_ROWS)
