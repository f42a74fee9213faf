"""Reads keys and their changes from the local replica, as they are or as they were at a revision.

Long ranges are read in slices, each in a short transaction. All slices after the first name its revision, so
together they show one moment. `revisions` describes the tables.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, NamedTuple

from aspen import limits
from aspen.errors import KeyValueStoreError
from aspen.operations.kv_types import KvEntry, prefix_end
from aspen.state.kv.revisions import (
    EVENT,
    HEADER,
    U64,
    KvChange,
    KvState,
    decode_entry,
    read_state,
    revision_after_loss,
)
from aspen.state.store.environment import StoreReader, TableStore, Txn, pairs_under


class KvEvent(NamedTuple):
    """One change of one key. The entry of a deleted key has no value, and only `mod_revision` isn't 0."""

    change: KvChange
    entry: KvEntry


def stored_at(store: TableStore, txn: Txn, key: bytes, revision: int, newest: bytes | None) -> bytes | None:
    """What `kv` had under `key` at a revision that isn't compacted; `newest` is what it has now.

    Goes back from change to change of the key, and at the same time forward through the changes of all keys
    to the first one of this key after the revision. The first way is short for a key that changes seldom, the
    second for one that changes often.
    """
    tables = store.tables
    if newest is not None:
        changed: int = U64.unpack_from(newest, U64.size)[0]
        if changed <= revision:
            return newest
    else:
        deleted = txn.get(key, db=tables["kv_tombstones"])
        if deleted is None:
            return None
        changed = U64.unpack(deleted)[0]
    ahead: Any = None
    while changed > revision:
        event = txn.get(U64.pack(changed) + key, db=tables["kv_events"])
        if event is None:
            return None
        changed = EVENT.unpack(event)[1]
        if changed > revision:
            if ahead is None:
                ahead = txn.cursor(db=tables["kv_events"])
                ahead.set_range(U64.pack(revision + 1))
            else:
                ahead.next()
            if ahead.key()[U64.size :] == key:
                changed = EVENT.unpack(ahead.value())[1]
    if not changed:
        return None
    kept: bytes | None = txn.get(U64.pack(changed) + key, db=tables["kv_history"])
    return kept


def event_at(store: TableStore, txn: Txn, event_key: bytes, event: bytes) -> KvEvent:
    """The change that `kv_events` has under `event_key`."""
    revision: int = U64.unpack_from(event_key)[0]
    key = event_key[U64.size :]
    if event[0] == KvChange.DELETE:
        return KvEvent(KvChange.DELETE, KvEntry(key, b"", 0, revision, 0))
    stored = txn.get(key, db=store.tables["kv"])
    if stored is None or U64.unpack_from(stored, U64.size)[0] != revision:
        stored = txn.get(event_key, db=store.tables["kv_history"])
    return KvEvent(KvChange.PUT, decode_entry(key, stored))


class KvRange(NamedTuple):
    """Keys from `start` on and before `end`; without an end, to the last."""

    start: bytes = b""
    end: bytes | None = None
    descending: bool = False
    """The order of reading; the bounds are the same in both."""

    def has(self, key: bytes) -> bool:
        return key >= self.start and (self.end is None or key < self.end)

    def rest(self, key: bytes) -> KvRange:
        """From `key` on."""
        return self._replace(end=key + b"\0") if self.descending else self._replace(start=key)


def under(prefix: bytes, *, after: bytes | None = None, descending: bool = False) -> KvRange:
    """The keys that begin with `prefix`; with `after`, those that follow it in the order of reading."""
    end = prefix_end(prefix)
    if after is None:
        return KvRange(prefix, end, descending)
    if descending:
        return KvRange(prefix, after if end is None else min(end, after), descending)
    return KvRange(max(prefix, after + b"\0"), end)


class KvPage(NamedTuple):
    """One page of a scan; `more` says that the range has further keys."""

    entries: tuple[KvEntry, ...]
    more: bool
    revision: int


class KvSlice(NamedTuple):
    entries: list[KvEntry]
    rest: KvRange | None
    """The part of the range that is left; None at its end."""
    revision: int


class KvEvents(NamedTuple):
    """Changes in the order of their revisions; those of one revision come together, in the order of keys."""

    batches: list[tuple[int, list[KvEvent]]]
    through: int
    """The batches are complete up to this revision."""


class LmdbKv(StoreReader):
    def state(self) -> KvState:
        with self._store.read() as txn:
            return read_state(self._store, txn)

    def revision(self) -> int:
        return self.state().revision

    def get(self, key: bytes, revision: int | None = None) -> KvEntry | None:
        """Raises `KeyValueStoreError.Compacted` or `.FutureRevision`."""
        return self.look(key, revision)[0]

    def look(self, key: bytes, revision: int | None = None) -> tuple[KvEntry | None, int]:
        """The key, and the revision at which it was read. Raises as `get`."""
        store = self._store
        with store.read() as txn:
            state = read_state(store, txn)
            at = self._checked(txn, state, revision)
            stored = txn.get(key, db=store.tables["kv"])
            if at != state.revision:
                stored = stored_at(store, txn, key, at, stored)
            return (None if stored is None else decode_entry(key, stored)), at

    def slices(
        self,
        range_: KvRange,
        limit: int,
        max_bytes: int,
        revision: int | None = None,
        *,
        keys_only: bool = False,
    ) -> Iterator[KvSlice]:
        """The first keys of a range, up to `limit` or `max_bytes` of keys and values, in one slice or more.

        Raises `KeyValueStoreError.Compacted` or `.FutureRevision`.
        """
        rest: KvRange | None = range_
        while rest is not None and limit > 0 and max_bytes > 0:
            part = self._slice(rest, revision, limit, max_bytes, keys_only)
            rest, revision = part.rest, part.revision
            limit -= len(part.entries)
            max_bytes -= sum(len(entry.key) + len(entry.value) for entry in part.entries)
            yield part

    def _slice(
        self, range_: KvRange, revision: int | None, limit: int, max_bytes: int, keys_only: bool
    ) -> KvSlice:
        """As much as a short transaction may read; perhaps no key."""
        store = self._store
        entries: list[KvEntry] = []
        left = min(max_bytes, limits.KV_SLICE_BYTES)
        value_end, unpack = HEADER.size if keys_only else None, HEADER.unpack_from
        with store.read() as txn:
            state = read_state(store, txn)
            at = self._checked(txn, state, revision)
            as_now = at == state.revision
            pairs = self._pairs(txn, range_, with_deleted=not as_now)
            for key, newest in islice(pairs, limits.KV_SLICE_KEYS):
                stored = newest
                if not as_now:
                    stored = stored_at(store, txn, key, at, newest)
                    left -= len(stored or b"")
                left -= len(key) + len(newest or b"")
                if stored is not None:
                    entries.append(KvEntry(key, stored[HEADER.size : value_end], *unpack(stored)))
                if left <= 0 or len(entries) == limit:
                    break
            following = next(pairs, None)
        return KvSlice(entries, None if following is None else range_.rest(following[0]), at)

    def has_as_many(self, range_: KvRange, count: int) -> bool:
        """Whether a range has at least so many keys: a few thousand at most, for they are counted."""
        with self._store.read() as txn:
            cursor = txn.cursor(db=self._store.tables["kv"])
            there = cursor.set_range(range_.start)
            while count and there and range_.has(cursor.key()):
                count -= 1
                there = cursor.next()
        return not count

    def scan(
        self,
        range_: KvRange,
        limit: int,
        max_bytes: int,
        *,
        revision: int | None = None,
        keys_only: bool = False,
    ) -> KvPage:
        """A page of a scan. Raises as `slices`."""
        parts = list(self.slices(range_, limit, max_bytes, revision, keys_only=keys_only))
        entries = tuple(entry for part in parts for entry in part.entries)
        return KvPage(entries, parts[-1].rest is not None, parts[-1].revision)

    def _pairs(
        self, txn: Txn, range_: KvRange, *, with_deleted: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Keys with what is stored under them now; deleted keys that the history still has, with None."""
        living: Iterator[tuple[bytes, bytes | None]] = _walk(txn.cursor(db=self._store.tables["kv"]), range_)
        if not with_deleted:
            return living
        tombstones = _walk(txn.cursor(db=self._store.tables["kv_tombstones"]), range_)
        deleted: Iterator[tuple[bytes, bytes | None]] = ((key, None) for key, _ in tombstones)
        return heapq.merge(living, deleted, key=itemgetter(0), reverse=range_.descending)

    def events(self, after: int, wanted: Callable[[bytes], bool], limit: int, max_bytes: int) -> KvEvents:
        """Changes of the keys `wanted` after a revision, oldest first; those of one revision never apart.

        Reads about `limit` changes and returns about `max_bytes`: the last revision is always complete.
        Raises `KeyValueStoreError.Compacted`.
        """
        store = self._store
        batches: list[tuple[int, list[KvEvent]]] = []
        seen = size = 0
        through = after
        with store.read() as txn:
            state = read_state(store, txn)
            if after < state.compacted:
                raise compacted(after + 1, state)
            self._check_known(txn, after)
            for event_key, event in pairs_under(txn, store.tables["kv_events"], start=U64.pack(after + 1)):
                revision = U64.unpack_from(event_key)[0]
                if revision != through and (seen >= limit or size >= max_bytes):
                    return KvEvents(batches, through)
                through = revision
                seen += 1
                if wanted(event_key[U64.size :]):
                    told = event_at(store, txn, event_key, event)
                    size += len(told.entry.key) + len(told.entry.value)
                    if batches and batches[-1][0] == revision:
                        batches[-1][1].append(told)
                    else:
                        batches.append((revision, [told]))
        return KvEvents(batches, max(after, state.revision))

    def _checked(self, txn: Txn, state: KvState, revision: int | None) -> int:
        """The revision to read at."""
        if revision is None:
            return state.revision
        if revision > state.revision:
            raise KeyValueStoreError.FutureRevision(
                f"revision {revision} is not known here yet; the newest is {state.revision}",
                revision=state.revision,
            )
        if revision < state.compacted:
            raise compacted(revision, state)
        self._check_known(txn, revision)
        return revision

    def _check_known(self, txn: Txn, revision: int) -> None:
        if known_from := revision_after_loss(self._store, txn, revision):
            raise KeyValueStoreError.Compacted(
                f"revision {revision} was lost when this cluster was restored: read what is there now",
                revision=known_from,
            )


def compacted(revision: int, state: KvState) -> KeyValueStoreError:
    return KeyValueStoreError.Compacted(
        f"revision {revision} is compacted: changes are known from revision {state.compacted + 1} on",
        revision=state.compacted,
    )


def _walk(cursor: Any, range_: KvRange) -> Iterator[tuple[bytes, bytes]]:
    start, end, descending = range_
    if descending:
        if end == b"":
            return
        # If no key is at `end` or after it, reading starts with the last key.
        there = cursor.prev() if end is not None and cursor.set_range(end) else cursor.last()
        while there and cursor.key() >= start:
            yield cursor.item()
            there = cursor.prev()
        return
    there = cursor.set_range(start) if start else cursor.first()
    while there:
        pair = cursor.item()
        if end is not None and pair[0] >= end:
            return
        yield pair
        there = cursor.next()


class LmdbTexts(StoreReader):
    """Keys as DNS shows them (`aspen.dns.answer.kv_zone.Texts`)."""

    def value(self, key: bytes) -> bytes | None:
        with self._store.read() as txn:
            stored: bytes | None = txn.get(key, db=self._store.tables["kv"])
        return None if stored is None else stored[HEADER.size :]

    def any_under(self, prefix: bytes) -> bool:
        with self._store.read() as txn:
            cursor = txn.cursor(db=self._store.tables["kv"])
            return bool(cursor.set_range(prefix)) and cursor.key().startswith(prefix)

    def first_under(self, prefix: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        with self._store.read() as txn:
            pairs = islice(pairs_under(txn, self._store.tables["kv"], prefix), limit)
            return [(key, stored[HEADER.size :]) for key, stored in pairs]
