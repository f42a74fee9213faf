"""The renewal journal of one environment, as the threads of a process share it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from aspen.state.store.renewals.view import PacketView, RenewalIndex
from aspen.state.store.renewals.writer import PacketWriter


class RenewalJournal:
    """The writer and short reads share one index. Long reads build their own (`aspen.state.store.logical`).

    A reader begins its transaction under the lock, so the index is never ahead of it. The writer needs the
    lock only to bring the index up to date: until it commits, readers find nothing to add.
    """

    def __init__(self, tables: dict[str, Any], begin: Callable[[], Any]) -> None:
        """`begin` returns a read transaction."""
        self._tables = tables
        self._begin = begin
        self._index = RenewalIndex()
        self._lock = threading.Lock()
        self._writer: PacketWriter | None = None

    def load(self) -> None:
        """Build the index now. Otherwise the first lookup that needs it does."""
        with self.read() as view:
            view.index_all()

    def get(self, public_key: bytes) -> bytes | None:
        """The current logical value in `packets`."""
        with self._lock, self._begin() as txn:
            stored = txn.get(public_key, db=self._tables["packets"])
            if stored is None:
                return None
            return PacketView(txn, self._tables, self._index).renewed(public_key, stored)

    @contextmanager
    def read(self) -> Iterator[PacketView]:
        """The current logical state. Keep the block short: the writer may be waiting."""
        with self._lock, self._begin() as txn:
            yield PacketView(txn, self._tables, self._index)

    def writer(self, txn: Any) -> PacketWriter:
        """The writer of a write transaction. `end_command` must follow each command that uses it."""
        writer = self._writer
        if writer is None or writer.txn is not txn:
            with self._lock:
                writer = PacketWriter(txn, self._tables, self._index, previous=writer)
            self._writer = writer
        return writer

    def end_command(self, txn: Any) -> None:
        if self._writer is not None and self._writer.txn is txn:
            self._writer.end_command()
