"""Reads whole tables of the replicated state, for state hashes, snapshots and backups.

Each node buffers packet renewals in a local journal (see `aspen.state.store.renewals`). This module returns
the *logical* tables, with all buffered renewals applied, so that the result is the same on all members.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from aspen.base import limits
from aspen.state.store.environment import Txn
from aspen.state.store.renewals.logical_packets import LogicalPackets, RenewalIndex
from aspen.state.store.renewals.rows import read_extent

Pair = tuple[bytes, bytes]


def count_entries(txn: Txn, tables: dict[str, Any], name: str) -> int:
    """Return the number of pairs in a logical table."""
    stale_count = read_extent(txn, tables).stale_age_count if name == "packets_by_age" else 0
    return int(txn.stat(tables[name])["entries"]) - stale_count


class LogicalState:
    """The logical tables as seen by one read transaction, which may stay open for a long time."""

    def __init__(self, txn: Txn, tables: dict[str, Any]) -> None:
        self._packets = LogicalPackets(txn, tables, RenewalIndex())

    def pairs(self, name: str, start: bytes = b"") -> Iterator[Pair | None]:
        """Iterate over the pairs of a table, starting at the key `start`.

        If finding the next pair takes long, the iterator yields None in between. That gives the caller a
        chance to let the event loop run, or to abort.
        """
        packets = self._packets
        cursor = packets.txn.cursor(db=packets.tables[name])
        stored: Iterator[Pair] = iter(cursor) if cursor.set_range(start) else iter(())
        if packets.extent.row_count and name == "packets":
            return self._with_renewals_applied(stored)
        if packets.extent.stale_age_count and name == "packets_by_age":
            return self._without_stale_ages(stored)
        return stored

    def _with_renewals_applied(self, stored: Iterator[Pair]) -> Iterator[Pair | None]:
        yield from self._build_index()
        for public_key, value in stored:
            yield public_key, self._packets.logical_value(public_key, value)

    def _without_stale_ages(self, stored: Iterator[Pair]) -> Iterator[Pair | None]:
        yield from self._build_index()
        for count, pair in enumerate(stored, 1):
            if not self._packets.is_stale(pair[0]):
                yield pair
            if count % limits.RENEWAL_BATCH_ROWS == 0:
                yield None

    def _build_index(self) -> Iterator[None]:
        while not self._packets.index_some():
            yield None
