"""A store for dry runs. It buffers writes in memory, on top of a read transaction of the real store."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from aspen.base.limits import LMDB_KEY_BYTES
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
        """The sorted keys in `written` that aren't deleted, for each table."""
        self.forward_skips: dict[Any, dict[bytes, bytes]] = defaultdict(dict)
        """For each table, where cursors can resume after a stored key that is in `written`."""
        self.backward_skips: dict[Any, dict[bytes, bytes]] = defaultdict(dict)

    def abort(self, *_: object) -> None:
        pass

    __exit__ = abort

    def get(self, key: bytes, default: bytes | None = None, db: Any = None) -> bytes | None:
        value = self.written[db, key] if (db, key) in self.written else self.base.get(key, None, db)
        return default if value is None else value

    def put(self, key: bytes, value: bytes | None, db: Any, overwrite: bool = True) -> bool:
        if not overwrite and self.get(key, None, db) is not None:
            return False
        keys = self.keys[db]
        is_listed = self.written.get((db, key)) is not None
        if value is not None and not is_listed:
            insort(keys, key)
        elif value is None and is_listed:
            del keys[bisect_left(keys, key)]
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
    """A cursor that merges the stored keys with the buffered keys, and skips buffered deletions.

    The empty key means that there is none.
    """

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
        skips = self._layer.forward_skips[self._db]
        stored = self._skip_written(self._stored_from(key), self._stored_after, skips)
        keys = self._layer.keys[self._db]
        position = bisect_left(keys, key)
        buffered = keys[position] if position < len(keys) else b""
        self._key = min(filter(None, (stored, buffered)), default=b"")
        return bool(self._key)

    def next(self) -> bool:
        return self.set_range(self._key + b"\0")

    def prev(self) -> bool:
        skips = self._layer.backward_skips[self._db]
        stored = self._skip_written(self._stored_before(self._key), self._stored_before, skips)
        keys = self._layer.keys[self._db]
        position = bisect_left(keys, self._key)
        buffered = keys[position - 1] if position > 0 else b""
        self._key = max(stored, buffered)
        return bool(self._key)

    def last(self) -> bool:
        self._key = b"\xff" * LMDB_KEY_BYTES  # This is the highest possible key.
        return self.prev()

    def _skip_written(self, key: bytes, step: Callable[[bytes], bytes], skips: dict[bytes, bytes]) -> bytes:
        """Step through the stored keys from `key`, and return the first that the layer hasn't written.

        `skips` remembers the result for each key on the way. Without it, looking up each of many adjacent
        deleted keys would take quadratic time. It never goes stale, because no key ever leaves `written`.
        """
        passed = []
        while (self._db, key) in self._layer.written:
            passed.append(key)
            key = skips[key] if key in skips else step(key)
        skips.update(dict.fromkeys(passed, key))
        return key

    def _stored_from(self, key: bytes) -> bytes:
        return self._base.key() if self._base.set_range(key) else b""

    def _stored_after(self, key: bytes) -> bytes:
        return self._stored_from(key + b"\0")

    def _stored_before(self, key: bytes) -> bytes:
        base = self._base
        is_found = base.prev() if base.set_range(key) else base.last()
        return base.key() if is_found else b""
