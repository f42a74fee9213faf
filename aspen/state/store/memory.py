"""The tables of the state in memory, with the part of LMDB's interface that the state machine and its readers
use.

So the same functions apply commands with and without a disk. There are one thread, one transaction at a time,
and no rollback. Used by tests and the deterministic cluster.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

from aspen.state.store.environment import STATE_TABLES
from aspen.state.store.renewals.journal import RenewalJournal


class MemoryTable:
    """Pairs in key order."""

    def __init__(self) -> None:
        self.pairs: dict[bytes, bytes] = {}
        self.keys: list[bytes] = []


class MemoryCursor:
    def __init__(self, table: MemoryTable) -> None:
        self._table = table
        self._at = 0

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        """The pairs from the current one on."""
        return iter([(key, self._table.pairs[key]) for key in self._table.keys[self._at :]])

    def first(self) -> bool:
        return self.set_range(b"")

    def last(self) -> bool:
        self._at = max(0, len(self._table.keys) - 1)
        return self._is_inside()

    def set_range(self, key: bytes) -> bool:
        """Go to the first pair whose key is no smaller."""
        self._at = bisect_left(self._table.keys, key)
        return self._is_inside()

    def next(self) -> bool:
        self._at += 1
        return self._is_inside()

    def prev(self) -> bool:
        """Before the first pair there is none, as after the last."""
        self._at = self._at - 1 if self._at else len(self._table.keys)
        return self._is_inside()

    def key(self) -> bytes:
        return self._table.keys[self._at] if self._is_inside() else b""

    def value(self) -> bytes:
        return self._table.pairs[self.key()] if self._is_inside() else b""

    def item(self) -> tuple[bytes, bytes]:
        return self.key(), self.value()

    def _is_inside(self) -> bool:
        return self._at < len(self._table.keys)


class MemoryTxn(AbstractContextManager["MemoryTxn"]):
    """A transaction that reads and writes the tables directly."""

    def abort(self, *_: object) -> None:
        pass

    __exit__ = abort

    def get(self, key: bytes, default: bytes | None = None, db: Any = None) -> bytes | None:
        found: bytes | None = db.pairs.get(key, default)
        return found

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
        pages = {"branch_pages": 0, "leaf_pages": 0, "overflow_pages": 0, "psize": 0}  # there is no disk
        return {"entries": len(table.keys), **pages}


class MemoryStore:
    """`aspen.state.store.environment.TableStore` without a disk."""

    def __init__(self) -> None:
        self.tables = {name: MemoryTable() for name in STATE_TABLES}
        self.packets_table = self.tables["packets"]
        self.renewals = RenewalJournal(self.tables, self.read)
        """It defers nothing, because it has no table here."""
        self.environment = self

    def read(self) -> MemoryTxn:
        return MemoryTxn()

    begin = write = read
