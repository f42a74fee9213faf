"""The entry point to the renewal journal, shared by all threads of a process.

The journal buffers updates to packets that were republished with the same records. The package's docstring
explains the design.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from aspen.state.store.renewals.logical_packets import LogicalPackets, RenewalIndex
from aspen.state.store.renewals.writer import PacketWriter


class RenewalJournal:
    """Owns the in-memory index of the journal's rows, which the writer and short reads share.

    Long reads build their own index (see `aspen.state.store.logical`).

    The index must never contain rows that a transaction can't see. A reader therefore holds the lock for its
    whole transaction. The writer needs the lock only while it brings the index up to date. No new rows are
    committed until the writer itself commits, so readers have nothing to add to the index in the meantime.
    """

    def __init__(self, tables: dict[str, Any], begin: Callable[[], Any]) -> None:
        """`begin` is a function that begins a read transaction."""
        self._tables = tables
        self._begin = begin
        self._index = RenewalIndex()
        self._lock = threading.Lock()
        self._writer: PacketWriter | None = None

    def load(self) -> None:
        """Build the index now rather than on the first lookup that needs it."""
        with self.read() as packets:
            packets.index_all()

    def get(self, public_key: bytes) -> bytes | None:
        """Return the current logical value of a key in `packets`."""
        with self._lock, self._begin() as txn:
            stored = txn.get(public_key, db=self._tables["packets"])
            if stored is None:
                return None
            return LogicalPackets(txn, self._tables, self._index).logical_value(public_key, stored)

    def get_many(self, public_keys: list[bytes]) -> list[tuple[bytes, bytes]]:
        """Return the keys that are in `packets`, each with its current logical value."""
        with self._lock, self._begin() as txn:
            table = self._tables["packets"]
            found = [(key, stored) for key in public_keys if (stored := txn.get(key, db=table)) is not None]
            if not found:
                return []
            packets = LogicalPackets(txn, self._tables, self._index)
            return [(key, packets.logical_value(key, stored)) for key, stored in found]

    @contextmanager
    def read(self) -> Iterator[LogicalPackets]:
        """Provide the current logical state. Keep the block short, because it blocks the writer."""
        with self._lock, self._begin() as txn:
            yield LogicalPackets(txn, self._tables, self._index)

    def writer(self, txn: Any) -> PacketWriter:
        """Return the writer for a write transaction. Call `end_command` after each command that uses it."""
        writer = self._writer
        if writer is None or writer.txn is not txn:
            with self._lock:
                writer = PacketWriter(txn, self._tables, self._index, previous=writer)
            self._writer = writer
        return writer

    def end_command(self, txn: Any) -> None:
        if self._writer is not None and self._writer.txn is txn:
            self._writer.end_command()
