"""Writes to the packet tables within one transaction. All packet writes go through this module.

A renewal, which only changes a packet's times and signature, is usually appended to a journal instead of
being written in place. The journal's *extent* holds its metadata, and an *age entry* is a key in the index
`packets_by_age`. The package's docstring explains the design.
"""

from __future__ import annotations

from copy import copy
from typing import Any, Final

from aspen.base import limits
from aspen.errors import invariant
from aspen.state.store.renewals.logical_packets import LogicalPackets, RenewalIndex
from aspen.state.store.renewals.merge import Merge, delete_stale_age
from aspen.state.store.renewals.rows import JOURNAL_TABLE, META_EXTENT, ROW_NUMBER, received_at, renewal_row
from aspen.state.store.schema import SCHEMA, SCHEMA_WITH_RENEWALS, put_schema, read_schema

# The journal is merged when it has as many rows as there are packets, clamped to this range.
RENEWAL_MERGE_MIN_ROWS: Final = 4_096
RENEWAL_MERGE_MAX_ROWS: Final = 250_000

# When the journal has this many rows, further renewals are written directly to the packet table.
# The journal's index takes about 130 bytes of memory for each row.
RENEWAL_JOURNAL_ROWS: Final = 400_000

# If the stored packet is older than this, its renewal also bypasses the journal. A packet with a renewal in
# the journal is therefore rarely about to expire, so DNS lookups and expiry rarely have to read the journal.
RENEWAL_DEFER_AGE_MS: Final = limits.PKARR_RETENTION_MS - 86_400_000

# Each renewal advances a running merge by this many steps. Merging a row takes up to four steps.
RENEWAL_MERGE_STEPS: Final = 8

assert RENEWAL_MERGE_MAX_ROWS * (1 + 4 / RENEWAL_MERGE_STEPS) <= RENEWAL_JOURNAL_ROWS


class PacketWriter(LogicalPackets):
    """A `LogicalPackets` on a write transaction, which can also change packets and merge the journal."""

    def __init__(
        self, txn: Any, tables: dict[str, Any], index: RenewalIndex, previous: PacketWriter | None
    ) -> None:
        """Create the writer for `txn`.

        `previous` is the writer of the previous transaction. If that transaction committed, the new writer
        takes over its merge.
        """
        super().__init__(txn, tables, index)
        self.index_all()  # Only committed rows may be indexed, so do this before appending any.
        self._merge: Merge | None = None
        if previous is not None and previous.extent == self.extent:
            self._merge = previous._merge
        self._appended: dict[bytes, int] = {}
        """The rows that this transaction has appended. They enter the index only after the commit."""
        self._stored_extent = copy(self.extent)
        self._renewal_count = 0
        """The number of renewals in the current command, whether or not they were deferred."""
        self._has_renewed = False
        """True once a command in this transaction has renewed a packet."""

    def insert(self, public_key: bytes, value: bytes, age_key: bytes) -> None:
        """Insert a new key."""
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
        """Try to record the change from the logical value `old` to `new` as a row in the journal.

        Return False if the change isn't a renewal or can't be deferred. The caller must then write in place.
        """
        row = renewal_row(public_key, old, new)
        if row is None or JOURNAL_TABLE not in self.tables:
            return False
        self._renewal_count += 1
        replaced_time = received_at(old)
        age_ms = int.from_bytes(received_at(new)) - int.from_bytes(replaced_time)
        if age_ms > RENEWAL_DEFER_AGE_MS or self.extent.row_count >= RENEWAL_JOURNAL_ROWS:
            return False
        self.extent.floor = min(self.extent.floor, replaced_time)
        if self._merge is not None:
            self._merge.floor_after_merge = min(self._merge.floor_after_merge, replaced_time)
        self._append(public_key, row)
        self.extent.stale_age_count += 1
        self._put_age(age_key)
        return True

    def find_ages(self, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return the first `limit` logical age entries in [start, end).

        Stale entries in that range are deleted along the way, so that later searches don't rescan them.
        """
        live: list[bytes] = []
        stale: list[bytes] = []
        cursor = self.txn.cursor(db=self.tables["packets_by_age"])
        has_entry = cursor.set_range(start)
        while has_entry and len(live) < limit and (age_key := cursor.key()) < end:
            if self.is_stale(age_key):
                stale.append(age_key)
            else:
                live.append(age_key)
            has_entry = cursor.next()
        for age_key in stale:
            delete_stale_age(self, age_key)
        return live

    def end_command(self) -> None:
        """Store the extent. If the command renewed packets, also run some steps of the merge."""
        if not self._renewal_count and self.extent == self._stored_extent:
            return
        # Increment the version before merging. If the merge raises, this extent then differs from the stored
        # extent, and the next writer abandons the merge.
        self.extent.version += 1
        if self._renewal_count:
            self._merge_some()
        self.txn.put(META_EXTENT, self.extent.encode(), db=self.tables["meta"])
        self._stored_extent = copy(self.extent)

    def _merge_some(self) -> None:
        steps = self._renewal_count * RENEWAL_MERGE_STEPS
        self._renewal_count = 0
        if not self._has_renewed:
            self._has_renewed = True
            self._upgrade_schema()
            steps += limits.RENEWAL_MERGE_MIN_STEPS
        if self._merge is None:
            packet_count = self.txn.stat(self.tables["packets"])["entries"]
            if self.extent.row_count < merge_threshold(packet_count):
                return
            self._merge = Merge(self)
        if self._merge.advance(self, steps):
            self._merge = None

    def _upgrade_schema(self) -> None:
        meta = self.tables["meta"]
        if read_schema(self.txn, meta) == SCHEMA:
            put_schema(self.txn, meta, SCHEMA_WITH_RENEWALS)

    def _cancel_renewal(self, public_key: bytes) -> None:
        if self.extent.row_count and self._pending_row(public_key) is not None:
            self._append(public_key, row=public_key)  # A cancellation row consists of just the key.

    def _put_age(self, age_key: bytes) -> None:
        if not self.txn.put(age_key, b"", overwrite=False, db=self.tables["packets_by_age"]):
            self.extent.stale_age_count -= 1  # A stale entry with the same time has become live again.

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
    """Return the number of journal rows at which a merge starts."""
    return min(max(packets, RENEWAL_MERGE_MIN_ROWS), RENEWAL_MERGE_MAX_ROWS)
