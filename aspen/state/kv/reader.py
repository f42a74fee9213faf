"""Reads keys and their changes from the local replica, at the current or an earlier revision.

Long ranges are read in slices, each in its own short transaction. Every slice is read at the same revision as
the first slice, so together they form a consistent snapshot. See `aspen.state.kv.revisions` for the tables.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import islice, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from aspen.base import limits
from aspen.errors import KeyValueStoreError
from aspen.operations.kv_types import KvEntry, prefix_end
from aspen.state.kv.commands import KvChange
from aspen.state.kv.revisions import (
    EVENT,
    HEADER,
    MOD_REVISION_OFFSET,
    U64,
    KvState,
    decode_entry,
    read_state,
    revision_after_loss,
    stored_revision,
)
from aspen.state.store.environment import TableStore, Txn, pairs_under

# A scan yields to the event loop after this many bytes. A larger value gets a slice of its own.
_KV_SLICE_BYTES: Final = 262_144


class KvEvent(NamedTuple):
    """A change to one key. For a deletion, only the entry's `key` and `mod_revision` are set."""

    change: KvChange
    entry: KvEntry


def stored_at(store: TableStore, txn: Txn, key: bytes, revision: int, newest: bytes | None) -> bytes | None:
    """Return the stored value of `key` as of an uncompacted `revision`. `newest` is its current stored value.

    Two searches run in lockstep. One follows the key's own changes backwards. The other scans the changes of
    all keys forwards from `revision`, looking for this key's first change. The first search is fast for a key
    that rarely changes, and the second for a key that changes often.
    """
    tables = store.tables
    if newest is not None:
        changed_at: int = U64.unpack_from(newest, MOD_REVISION_OFFSET)[0]
        if changed_at <= revision:
            return newest
    else:
        deleted = txn.get(key, db=tables["kv_tombstones"])
        if deleted is None:
            return None
        changed_at = U64.unpack(deleted)[0]
    forward_cursor: Any = None
    while changed_at > revision:
        event = txn.get(U64.pack(changed_at) + key, db=tables["kv_events"])
        if event is None:
            return None
        _, changed_at, _ = EVENT.unpack(event)  # Step back to the revision that this change replaced.
        if changed_at > revision:
            if forward_cursor is None:
                forward_cursor = txn.cursor(db=tables["kv_events"])
                forward_cursor.set_range(U64.pack(revision + 1))
            else:
                forward_cursor.next()
            if forward_cursor.key()[U64.size :] == key:
                _, changed_at, _ = EVENT.unpack(forward_cursor.value())
    if not changed_at:
        return None  # The key had not been created yet.
    stored: bytes | None = txn.get(U64.pack(changed_at) + key, db=tables["kv_history"])
    return stored


def event_at(store: TableStore, txn: Txn, event_key: bytes, event: bytes) -> KvEvent:
    """Decode the change that `kv_events` stores under `event_key`."""
    revision: int = U64.unpack_from(event_key)[0]
    key = event_key[U64.size :]
    if event[0] == KvChange.DELETE:
        return KvEvent(
            KvChange.DELETE, KvEntry(key, b"", create_revision=0, mod_revision=revision, version=0)
        )
    stored = txn.get(key, db=store.tables["kv"])
    if stored is None or U64.unpack_from(stored, MOD_REVISION_OFFSET)[0] != revision:
        stored = txn.get(event_key, db=store.tables["kv_history"])
    return KvEvent(KvChange.PUT, decode_entry(key, stored))


class KvRange(NamedTuple):
    """The keys in [start, end). If `end` is None, the range has no upper bound."""

    start: bytes = b""
    end: bytes | None = None
    descending: bool = False
    """True to read the range backwards. This doesn't affect the meaning of `start` and `end`."""

    def has(self, key: bytes) -> bool:
        return key >= self.start and (self.end is None or key < self.end)

    def remainder_from(self, key: bytes) -> KvRange:
        """Return the remainder of the range, starting at `key` in reading order."""
        # `end` is exclusive, and `key + b"\0"` is the smallest key after `key`.
        return self._replace(end=key + b"\0") if self.descending else self._replace(start=key)


def prefix_range(prefix: bytes, *, after: bytes | None = None, descending: bool = False) -> KvRange:
    """Return the range of keys that start with `prefix`, optionally resuming after the key `after`."""
    end = prefix_end(prefix)
    if after is None:
        return KvRange(prefix, end, descending)
    if descending:
        return KvRange(prefix, after if end is None else min(end, after), descending)
    return KvRange(max(prefix, after + b"\0"), end)


class KvPage(NamedTuple):
    """One page of a scan. `more` is true if the range contains further keys."""

    entries: tuple[KvEntry, ...]
    more: bool
    revision: int


class KvSlice(NamedTuple):
    """The part of a range that was read in one transaction."""

    entries: list[KvEntry]
    remainder: KvRange | None
    """The remainder of the range, or None if this is the last slice."""
    revision: int


class KvEvents(NamedTuple):
    """Changes, grouped by revision. The batches are in revision order, and each batch is in key order."""

    batches: list[tuple[int, list[KvEvent]]]
    complete_through: int
    """The batches are complete up to this revision."""


class LmdbKv:
    """Reads the key-value store from the local replica."""

    def __init__(self, store: TableStore) -> None:
        self._store = store

    def state(self) -> KvState:
        with self._store.read() as txn:
            return read_state(self._store, txn)

    @property
    def environment(self) -> object:
        """An object that changes when the store is replaced. A repair does that without a new revision."""
        return self._store.environment

    def revision(self) -> int:
        with self._store.read() as txn:
            return stored_revision(txn, self._store.tables)

    def get(self, key: bytes, revision: int | None = None) -> KvEntry | None:
        """Return a key's entry, or None. Raises `KeyValueStoreError.Compacted` or `.FutureRevision`."""
        return self.get_with_revision(key, revision)[0]

    def get_with_revision(self, key: bytes, revision: int | None = None) -> tuple[KvEntry | None, int]:
        """Like `get`, but also return the revision at which the key was read."""
        store = self._store
        with store.read() as txn:
            stored: bytes | None = txn.get(key, None, store.tables["kv"])
            if revision is None:
                read_revision = stored_revision(txn, store.tables)
            else:
                read_revision = self._resolve_revision(txn, read_state(store, txn), revision)
                stored = stored_at(store, txn, key, read_revision, stored)
            return (None if stored is None else decode_entry(key, stored)), read_revision

    def slices(
        self,
        range_: KvRange,
        limit: int,
        max_bytes: int,
        revision: int | None = None,
        *,
        keys_only: bool = False,
    ) -> Iterator[KvSlice]:
        """Read a range in slices, and stop after `limit` keys or `max_bytes` of keys and values.

        Raises `KeyValueStoreError.Compacted` or `.FutureRevision`.
        """
        rest: KvRange | None = range_
        while rest is not None and limit > 0 and max_bytes > 0:
            key_slice = self._slice(rest, revision, limit, max_bytes, keys_only)
            rest = key_slice.remainder
            revision = key_slice.revision
            limit -= len(key_slice.entries)
            max_bytes -= sum(len(entry.key) + len(entry.value) for entry in key_slice.entries)
            yield key_slice

    def _slice(
        self, range_: KvRange, revision: int | None, limit: int, max_bytes: int, keys_only: bool
    ) -> KvSlice:
        """Read as much as fits into one short transaction. The slice may be empty."""
        store = self._store
        entries: list[KvEntry] = []
        remaining_bytes = min(max_bytes, _KV_SLICE_BYTES)
        with store.read() as txn:
            state = read_state(store, txn)
            read_revision = self._resolve_revision(txn, state, revision)
            is_current = read_revision == state.revision
            pairs = self._pairs(txn, range_, with_deleted=not is_current)
            for key, newest in islice(pairs, limits.KV_SLICE_KEYS):
                stored = newest
                if not is_current:
                    stored = stored_at(store, txn, key, read_revision, newest)
                    remaining_bytes -= len(stored or b"")
                remaining_bytes -= len(key) + len(newest or b"")
                if stored is not None:
                    entries.append(decode_entry(key, stored[: HEADER.size] if keys_only else stored))
                if remaining_bytes <= 0 or len(entries) == limit:
                    break
            next_pair = next(pairs, None)
        return KvSlice(
            entries, None if next_pair is None else range_.remainder_from(next_pair[0]), read_revision
        )

    def has_at_least(self, range_: KvRange, count: int) -> bool:
        """Return True if a range has at least `count` keys.

        This iterates over the keys, so `count` shouldn't exceed a few thousand.
        """
        with self._store.read() as txn:
            cursor = txn.cursor(db=self._store.tables["kv"])
            has_entry = cursor.set_range(range_.start)
            while count and has_entry and range_.has(cursor.key()):
                count -= 1
                has_entry = cursor.next()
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
        """Return one page of a scan. Raises the same errors as `slices`."""
        key_slices = list(self.slices(range_, limit, max_bytes, revision, keys_only=keys_only))
        entries = tuple(entry for key_slice in key_slices for entry in key_slice.entries)
        return KvPage(entries, key_slices[-1].remainder is not None, key_slices[-1].revision)

    def _pairs(
        self, txn: Txn, range_: KvRange, *, with_deleted: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Iterate over (key, stored value). With `with_deleted`, include tombstones as (key, None)."""
        live: Iterator[tuple[bytes, bytes | None]] = _walk(txn.cursor(db=self._store.tables["kv"]), range_)
        if not with_deleted:
            return live
        tombstones = _walk(txn.cursor(db=self._store.tables["kv_tombstones"]), range_)
        # mypyc would turn a generator expression into a list of all tombstones.
        deleted: Iterator[tuple[bytes, bytes | None]] = zip(map(itemgetter(0), tombstones), repeat(None))
        return heapq.merge(live, deleted, key=itemgetter(0), reverse=range_.descending)

    def events(self, after: int, key_filter: Callable[[bytes], bool], limit: int, max_bytes: int) -> KvEvents:
        """Return the changes after the revision `after` whose keys pass `key_filter`, oldest first.

        The scan stops after `limit` changes, or once the result has `max_bytes`. It always finishes the
        current revision, so both limits can be exceeded. Raises `KeyValueStoreError.Compacted`.
        """
        store = self._store
        batches: list[tuple[int, list[KvEvent]]] = []
        scanned = size = 0
        last_revision = after
        with store.read() as txn:
            state = read_state(store, txn)
            if after < state.compacted:
                raise _compacted_error(after + 1, state)
            self._check_not_lost(txn, after)
            for event_key, event in pairs_under(txn, store.tables["kv_events"], start=U64.pack(after + 1)):
                revision = U64.unpack_from(event_key)[0]
                if revision != last_revision and (scanned >= limit or size >= max_bytes):
                    return KvEvents(batches, last_revision)
                last_revision = revision
                scanned += 1
                if key_filter(event_key[U64.size :]):
                    change = event_at(store, txn, event_key, event)
                    size += len(change.entry.key) + len(change.entry.value)
                    if batches and batches[-1][0] == revision:
                        batches[-1][1].append(change)
                    else:
                        batches.append((revision, [change]))
        return KvEvents(batches, max(after, state.revision))

    def _resolve_revision(self, txn: Txn, state: KvState, revision: int | None) -> int:
        """Validate the requested revision and return it, or the current revision if it is None."""
        if revision is None:
            return state.revision
        if revision > state.revision:
            raise KeyValueStoreError.FutureRevision(
                f"revision {revision} hasn't reached this node yet; the newest is {state.revision}",
                revision=state.revision,
            )
        if revision < state.compacted:
            raise _compacted_error(revision, state)
        self._check_not_lost(txn, revision)
        return revision

    def _check_not_lost(self, txn: Txn, revision: int) -> None:
        if next_revision := revision_after_loss(self._store, txn, revision):
            raise KeyValueStoreError.Compacted(
                f"revision {revision} was lost when this cluster was restored: read the current state",
                revision=next_revision,
            )


def _compacted_error(revision: int, state: KvState) -> KeyValueStoreError:
    return KeyValueStoreError.Compacted(
        f"revision {revision} is compacted: the history starts at revision {state.compacted + 1}",
        revision=state.compacted,
    )


def _walk(cursor: Any, range_: KvRange) -> Iterator[tuple[bytes, bytes]]:
    start, end, descending = range_
    if descending:
        if end == b"":
            return
        # Start just before `end`, or at the last key if no key is at or after `end`.
        has_entry = cursor.prev() if end is not None and cursor.set_range(end) else cursor.last()
        while has_entry and cursor.key() >= start:
            yield cursor.item()
            has_entry = cursor.prev()
        return
    has_entry = cursor.set_range(start) if start else cursor.first()
    while has_entry:
        pair = cursor.item()
        if end is not None and pair[0] >= end:
            return
        yield pair
        has_entry = cursor.next()


class HistoryPosition:
    """How far a reader has followed the history. See `LmdbKv.environment` for `environment`."""

    def __init__(self, environment: object, revision: int) -> None:
        self.environment = environment
        self.revision = revision


class LmdbKvSource:
    """Reads keys for the DNS view of the key-value store (implements `aspen.dns.answer.kv_zone.KvSource`)."""

    def __init__(self, store: TableStore) -> None:
        self._store = store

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

    def changed_keys(
        self, after: HistoryPosition | None, limit: int
    ) -> tuple[HistoryPosition, list[bytes] | None]:
        """Return the current position, and the keys that have changed since an earlier one.

        The keys are None if the history doesn't have them all, or if there are more than `limit` changes.
        """
        store = self._store
        environment = store.environment
        with store.read() as txn:
            state = read_state(store, txn)
            position = HistoryPosition(environment, state.revision)
            if after is None or after.environment is not environment:
                return position, None
            if after.revision == state.revision:
                return position, []
            if not max(state.compacted, state.revision - limit) <= after.revision < state.revision:
                return position, None
            events = pairs_under(txn, store.tables["kv_events"], start=U64.pack(after.revision + 1))
            keys = [event_key[U64.size :] for event_key, _ in islice(events, limit + 1)]
        return position, keys if len(keys) <= limit else None
