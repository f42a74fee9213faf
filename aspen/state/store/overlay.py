"""A store for dry runs. It buffers writes in memory, on top of a read transaction of the real store."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from contextlib import AbstractContextManager
from typing import Any

from aspen.limits import LMDB_KEY_BYTES
from aspen.state.store.environment import TableStore, Txn
from aspen.state.store.renewals.journal import RenewalJournal


class Overlay:
    """A `TableStore` that reads through `layer`, or directly from the real store while `layer` is None."""

    def __init__(self, store: TableStore, layer: Layer | None = None) -> None:
        self.tables = store.tables
        self.packets_table = store.packets_table
        self.environment = None
        self.real = store
        self.layer = layer
        self.renewals = RenewalJournal(self.tables, self.read)

    def read(self) -> Txn:
        return self.layer or self.real.read()


class Layer(AbstractContextManager["Layer"]):
    """A transaction that buffers its writes. It implements the subset of LMDB's interface that zones use.

    All readers share one layer. `abort` therefore does nothing, so that one reader can't end the transaction
    for the others.
    """

    def __init__(self, base: Txn) -> None:
        self.base = base
        self.written: dict[tuple[Any, bytes], bytes | None] = {}
        """The buffered values by (table, key). None marks a deletion."""
        self.keys: dict[Any, list[bytes]] = defaultdict(list)
        """The sorted keys in `written`, for each table."""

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
        if self.get(key, None, db) is None:
            return False
        return self.put(key, None, db)

    def cursor(self, db: Any) -> Any:
        return _Cursor(self, db)


class ReadOnlyLayer(Layer):
    """A layer that is never written to, and can therefore use LMDB's own cursors, which are much faster."""

    def cursor(self, db: Any) -> Any:
        return self.base.cursor(db)


class _Cursor:
    """A cursor that merges the stored keys with the buffered keys, and skips buffered deletions."""

    def __init__(self, layer: Layer, db: Any) -> None:
        self._layer = layer
        self._db = db
        self._base = layer.base.cursor(db)
        self._key = b""

    def key(self) -> bytes:
        return self._key

    def item(self) -> tuple[bytes, bytes | None]:
        return self._key, self._layer.get(self._key, None, self._db)

    def set_range(self, key: bytes) -> bool:
        written = self._layer.keys[self._db]
        while True:
            # The next key is the smaller of the next stored key and the next buffered key.
            candidates = [self._base.key()] if self._base.set_range(key) else []
            position = bisect_left(written, key)
            if position < len(written):
                candidates.append(written[position])
            self._key = min(candidates, default=b"")
            if not self._is_deleted():
                return bool(self._key)
            key = self._key + b"\0"

    def next(self) -> bool:
        return self.set_range(self._key + b"\0")

    def prev(self) -> bool:
        written = self._layer.keys[self._db]
        base = self._base
        while True:
            # The previous key is the larger of the previous stored key and the previous buffered key.
            has_stored = base.prev() if base.set_range(self._key) else base.last()
            candidates = [base.key()] if has_stored else []
            position = bisect_left(written, self._key)
            if position > 0:
                candidates.append(written[position - 1])
            self._key = max(candidates, default=b"")
            if not self._is_deleted():
                return bool(self._key)

    def last(self) -> bool:
        self._key = b"\xff" * LMDB_KEY_BYTES  # This is the highest possible key.
        return self.prev()

    def _is_deleted(self) -> bool:
        return self._layer.written.get((self._db, self._key), b"") is None
