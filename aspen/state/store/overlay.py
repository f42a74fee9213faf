"""A store whose writes stay in memory, on top of a read transaction of the real one: for dry runs."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from contextlib import AbstractContextManager
from typing import Any

from aspen.state.store.environment import TableStore, Txn
from aspen.state.store.renewals.journal import RenewalJournal


class Overlay:
    """A `TableStore`. It reads the real store as it is now, until it has a `layer`."""

    def __init__(self, store: TableStore, layer: Layer | None = None) -> None:
        self.tables, self.packets_table, self.environment = store.tables, store.packets_table, None
        self.real, self.layer = store, layer
        self.renewals = RenewalJournal(self.tables, self.read)

    def read(self) -> Txn:
        return self.layer or self.real.read()


class Layer(AbstractContextManager["Layer"]):
    """As much of a transaction of LMDB as zones use. All readers share it, so none of them ends it."""

    def __init__(self, base: Txn) -> None:
        self.base = base
        self.written: dict[tuple[Any, bytes], bytes | None] = {}
        """By table and key; None for what was deleted."""
        self.keys: dict[Any, list[bytes]] = defaultdict(list)
        """Those that were written, in order."""

    def abort(self, *_: object) -> None:
        pass

    __exit__ = abort

    def get(self, key: bytes, default: bytes | None = None, db: Any = None) -> bytes | None:
        value = self.written[db, key] if (db, key) in self.written else self.base.get(key, None, db)
        return default if value is None else value

    def put(self, key: bytes, value: bytes | None, db: Any, overwrite: bool = True) -> bool:
        if not overwrite and self.get(key, None, db) is not None:
            return False
        if (db, key) not in self.written:
            insort(self.keys[db], key)
        self.written[db, key] = value
        return True

    def delete(self, key: bytes, db: Any) -> bool:
        return self.get(key, None, db) is not None and self.put(key, None, db)

    def cursor(self, db: Any) -> _Cursor:
        return _Cursor(self, db)


class _Cursor:
    def __init__(self, layer: Layer, db: Any) -> None:
        self._layer, self._db, self._base, self._key = layer, db, layer.base.cursor(db), b""

    def key(self) -> bytes:
        return self._key

    def item(self) -> tuple[bytes, bytes | None]:
        return self._key, self._layer.get(self._key, None, self._db)

    def set_range(self, key: bytes) -> bool:
        written = self._layer.keys[self._db]
        while True:
            at, stored = bisect_left(written, key), [self._base.key()] if self._base.set_range(key) else []
            self._key = min(stored + written[at : at + 1], default=b"")
            if not self._is_deleted():
                return bool(self._key)
            key = self._key + b"\0"

    def next(self) -> bool:
        return self.set_range(self._key + b"\0")

    def prev(self) -> bool:
        written, base = self._layer.keys[self._db], self._base
        while True:
            stored = [base.key()] if (base.prev() if base.set_range(self._key) else base.last()) else []
            at = bisect_left(written, self._key)
            self._key = max(stored + written[max(at - 1, 0) : at], default=b"")
            if not self._is_deleted():
                return bool(self._key)

    def last(self) -> bool:
        self._key = b"\xff" * 511  # the highest key of LMDB
        return self.prev()

    def _is_deleted(self) -> bool:
        return self._layer.written.get((self._db, self._key), b"") is None
