"""An in-memory store for tests, deterministic cluster simulations, and `aspen apply --offline`.

It implements the subset of LMDB's interface that the state machine and its readers use, so the same code
applies commands with and without a disk. It supports one thread, one transaction at a time, and no rollback.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

from aspen.state.store.environment import STATE_TABLES
from aspen.state.store.renewals.journal import RenewalJournal


class MemoryTable:
    """A table of key-value pairs, with a sorted list of the keys."""

    def __init__(self) -> None:
        self.pairs: dict[bytes, bytes] = {}
        self.keys: list[bytes] = []


class MemoryCursor:
    def __init__(self, table: MemoryTable) -> None:
        self._table = table
        self._position = 0

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs, starting at the cursor's position."""
        return iter([(key, self._table.pairs[key]) for key in self._table.keys[self._position :]])

    def first(self) -> bool:
        return self.set_range(b"")

    def last(self) -> bool:
        self._position = max(0, len(self._table.keys) - 1)
        return self._is_valid()

    def set_range(self, key: bytes) -> bool:
        """Move to the first pair whose key is greater than or equal to `key`."""
        self._position = bisect_left(self._table.keys, key)
        return self._is_valid()

    def next(self) -> bool:
        self._position += 1
        return self._is_valid()

    def prev(self) -> bool:
        """Move to the previous pair. Moving before the first pair invalidates the cursor."""
        self._position = self._position - 1 if self._position else len(self._table.keys)
        return self._is_valid()

    def key(self) -> bytes:
        return self._table.keys[self._position] if self._is_valid() else b""

    def value(self) -> bytes:
        return self._table.pairs[self.key()] if self._is_valid() else b""

    def item(self) -> tuple[bytes, bytes]:
        return self.key(), self.value()

    def _is_valid(self) -> bool:
        return self._position < len(self._table.keys)


class MemoryTxn(AbstractContextManager["MemoryTxn"]):
    """A transaction that reads and writes the tables directly."""

    def abort(self, *_: object) -> None:
        """Do nothing, because writes take effect immediately and there is nothing to release."""

    __exit__ = abort

    def get(self, key: bytes, default: bytes | None = None, db: Any = None) -> bytes | None:
        value: bytes | None = db.pairs.get(key, default)
        return value

    def put(self, key: bytes, value: bytes, *, overwrite: bool = True, db: MemoryTable) -> bool:
        if key not in db.pairs:
            insort(db.keys, key)
        elif not overwrite:
            return False
        db.pairs[key] = value
        return True

    def delete(self, key: bytes, *, db: MemoryTable) -> bool:
        if db.pairs.pop(key, None) is None:
            return False
        del db.keys[bisect_left(db.keys, key)]
        return True

    def cursor(self, db: MemoryTable) -> MemoryCursor:
        return MemoryCursor(db)

    def stat(self, table: MemoryTable) -> dict[str, int]:
        pages = {"branch_pages": 0, "leaf_pages": 0, "overflow_pages": 0, "psize": 0}  # Nothing is on disk.
        return {"entries": len(table.keys), **pages}


class MemoryStore:
    """An in-memory implementation of `aspen.state.store.environment.TableStore`."""

    def __init__(self) -> None:
        self.tables = {name: MemoryTable() for name in STATE_TABLES}
        self.packets_table = self.tables["packets"]
        self.renewals = RenewalJournal(self.tables, self.read)
        """This store has no journal table, so packet renewals are always written in place."""
        self.environment = self

    def read(self) -> MemoryTxn:
        return MemoryTxn()

    begin = write = read
