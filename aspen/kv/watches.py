"""Key watches (`/v1/watch`), which deliver every change exactly once and in revision order.

The only state of a watch is its *position*: the revision up to which its client has received all changes. A
slow client therefore needs no queue, and a position is valid on any node.

`WatchHub` reads new changes from the replica's history once on behalf of all watches, and caches the most
recent ones. A watch that needs older changes than the cache has reads them from the history itself. If they
are no longer in the history either, the watch fails with `KeyValueStoreError.Compacted`.

A watch that is up to date is *idle*. It costs nothing until a key in its range changes: its position moves
along with the hub's, and the hub finds it through an index of key prefixes.

Changes are sent as server-sent events of two types. Both have a revision as their `id`, so a client can
resume on any node with `Last-Event-ID`.

- A `changes` event contains the changes of one revision.
- A `progress` event reports the position. It is sent when the stream starts or has been idle for a while.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.errors import AspenError, KeyValueStoreError
from aspen.http.server.sse import FanOut, encode_event
from aspen.operations.kv_responses import ChangesEvent, WatchedChange
from aspen.state.kv.commands import KvChange
from aspen.state.kv.reader import KvEvent, KvRange, LmdbKv

log = structlog.get_logger("aspen.kv")

# Watches are indexed by at most this many bytes of their keys, which bounds the lookups for one change.
KV_WATCH_INDEX_BYTES: Final = 64

# The watches of a node share a cache of recent changes, which is limited to this many revisions and bytes.
KV_WATCH_RECENT: Final = 1_024
_KV_WATCH_RECENT_BYTES: Final = 8 * 1_048_576


class RevisionChanges:
    """The changes of one revision, in key order."""

    __slots__ = ("_changes", "_encoded", "keys", "revision", "size")

    def __init__(self, revision: int, changes: list[KvEvent]) -> None:
        self.revision = revision
        self.keys = [change.entry.key for change in changes]
        self.size = sum(len(change.entry.key) + len(change.entry.value) for change in changes)
        self._changes = changes
        self._encoded: dict[bool, tuple[int, int, bytes]] = {}
        """By `keys_only`, the bounds of the changes that were last encoded, and their event."""

    def encode(self, range_: KvRange, keys_only: bool) -> bytes:
        """Return the event for the changes in `range_`, or nothing. Watches share equal events."""
        start = bisect_left(self.keys, range_.start)
        end = len(self.keys) if range_.end is None else bisect_left(self.keys, range_.end)
        if start >= end:
            return b""
        cached = self._encoded.get(keys_only)
        if cached is not None and cached[0] == start and cached[1] == end:
            return cached[2]
        items = [_describe_change(change, keys_only=keys_only) for change in self._changes[start:end]]
        event = encode_event("changes", ChangesEvent(self.revision, items), self.revision)
        self._encoded[keys_only] = start, end, event
        return event


def _describe_change(event: KvEvent, *, keys_only: bool) -> WatchedChange:
    change, entry = event
    if change is KvChange.DELETE:
        return WatchedChange("delete", entry.key, mod_revision=entry.mod_revision)
    value = msgspec.UNSET if keys_only else entry.value
    return WatchedChange(
        "put", entry.key, value, entry.create_revision, entry.mod_revision, entry.version, entry.lease
    )


class Watch:
    """One client's subscription to the changes in a key range."""

    __slots__ = ("is_idle", "keys_only", "on_change", "position", "range")

    def __init__(self, range_: KvRange, position: int, keys_only: bool) -> None:
        self.range = range_
        self.keys_only = keys_only
        self.position = position
        """The client has received all changes up to this revision. See also `WatchHub.position`."""
        self.is_idle = False
        """Whether the watch has taken all changes that the hub has read."""
        self.on_change: Callable[[], None] = _ignore
        """Called after the watch has stopped being idle. It must not raise."""


class _WatchIndex:
    """Finds watches by key. Each is filed under its stem: a prefix that all keys in its range have."""

    def __init__(self) -> None:
        self._by_stem: dict[bytes, dict[Watch, None]] = {}
        self._stem_lengths: Counter[int] = Counter()

    def add(self, watch: Watch) -> None:
        stem = _stem(watch.range)
        self._by_stem.setdefault(stem, {})[watch] = None
        self._stem_lengths[len(stem)] += 1

    def remove(self, watch: Watch) -> None:
        stem = _stem(watch.range)
        del self._by_stem[stem][watch]
        if not self._by_stem[stem]:
            del self._by_stem[stem]
        self._stem_lengths -= Counter([len(stem)])  # Subtraction drops the lengths that are no longer used.

    def idle_watches_of(self, keys: list[bytes]) -> list[Watch]:
        """Return the idle watches that have any of the sorted `keys` in their range."""
        stems = {key[:length] for length in self._stem_lengths for key in keys}
        return [
            watch
            for stem in stems
            for watch in self._by_stem.get(stem, ())
            if watch.is_idle and _any_within(keys, watch.range)
        ]


class WatchHub:
    """Manages all watches of a node. Call `wake` whenever the replica has applied log entries."""

    def __init__(self, history: LmdbKv) -> None:
        self._history = history
        self._watches: set[Watch] = set()
        self._index = _WatchIndex()
        self._fan_out = FanOut()
        self._revision_waiters: list[tuple[int, asyncio.Future[None]]] = []
        """The revision and future of each pending `wait_past` call."""
        self._recent: deque[RevisionChanges] = deque()
        self._recent_bytes = 0
        self._recent_after = 0
        """`_recent` caches all changes after this revision, up to and including `latest_revision`."""
        self.latest_revision = 0
        """The latest revision whose changes the hub has read."""
        self._is_check_scheduled = False
        self._closed = False

    @contextmanager
    def watch(self, range_: KvRange, after: int | None, *, keys_only: bool) -> Iterator[Watch]:
        """Open a watch for changes after revision `after`, or after the current revision if that is None.

        Raises `KeyValueStoreError.TooMany` if the node has reached its limit of watches.
        """
        if len(self._watches) >= limits.KV_WATCHES or self._closed:
            reason = f"this node has reached its limit of {limits.KV_WATCHES} watches; try another node"
            raise KeyValueStoreError.TooMany(reason)
        if not self._watches:
            self._reset_cache()
        watch = Watch(range_, self.latest_revision if after is None else after, keys_only)
        self._watches.add(watch)
        self._index.add(watch)
        try:
            yield watch
        finally:
            self._watches.discard(watch)
            self._index.remove(watch)
            watch.on_change = _ignore  # Break the reference cycle with its stream.

    async def wait_past(self, revision: int) -> None:
        """Wait until the replica's revision is greater than `revision`."""
        if self._history.revision() > revision:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._revision_waiters.append((revision, future))
        try:
            await future
        finally:
            self._revision_waiters = [waiter for waiter in self._revision_waiters if waiter[1] is not future]

    def close(self) -> None:
        self._closed = True
        for _, future in self._revision_waiters:
            future.cancel()

    # --- Methods used by watches --------------------------------------------------------------

    def position(self, watch: Watch) -> int:
        """Return the revision up to which a watch has taken all its changes."""
        return max(watch.position, self.latest_revision) if watch.is_idle else watch.position

    def take_events(self, watch: Watch) -> bytes:
        """Return the next events of a watch, if any, and advance its position past them.

        A large backlog takes several calls, until the watch is idle. Raises `KeyValueStoreError.Compacted` or
        `StorageError`.
        """
        if watch.is_idle:
            return b""
        events: list[bytes] = []
        if watch.position < self._recent_after:
            page = self._history.events(
                watch.position, watch.range.has, limits.KV_WATCH_EVENTS, limits.KV_WATCH_BYTES
            )
            for revision, changes in page.batches:
                events.append(RevisionChanges(revision, changes).encode(watch.range, watch.keys_only))
            watch.position = page.complete_through
            watch.is_idle = watch.position >= self.latest_revision
        else:
            for batch in reversed(self._recent):
                if batch.revision <= watch.position:
                    break
                events.append(batch.encode(watch.range, watch.keys_only))
            events.reverse()
            watch.is_idle = True
        return b"".join(events)

    async def wait_for_change(self, watch: Watch) -> None:
        """Wait until the watch has an event, and discard it. Raises the same errors as `take_events`."""
        has_news = asyncio.Event()
        watch.on_change = has_news.set
        while not self.take_events(watch):
            has_news.clear()
            await (has_news.wait() if watch.is_idle else asyncio.sleep(0))

    # --- Reading new changes ------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a check for new changes. Calls in the same event loop iteration are coalesced."""
        if not self._is_check_scheduled and (self._watches or self._revision_waiters):
            self._is_check_scheduled = True
            asyncio.get_running_loop().call_soon(self._check_for_changes)

    def _check_for_changes(self) -> None:
        self._is_check_scheduled = False
        try:
            self._read_new_changes()
        except AspenError as error:
            log.error("watch_read_failed", error=str(error))

    def _read_new_changes(self) -> None:
        revision = self._history.revision()
        for waited_for, future in self._revision_waiters:
            if revision > waited_for and not future.done():
                future.set_result(None)
        if not self._watches or revision <= self.latest_revision:
            return
        previous = self.latest_revision
        try:
            events = self._history.events(
                previous, lambda _key: True, limits.KV_WATCH_EVENTS, limits.KV_WATCH_BYTES
            )
        except KeyValueStoreError:
            # Installing a snapshot has discarded the earlier history. Notify the watches, so that each
            # tries to read the history and reports the error to its client.
            self._reset_cache()
            self._notify([watch for watch in self._watches if watch.is_idle], previous)
            return
        batches = [RevisionChanges(revision, changes) for revision, changes in events.batches]
        for batch in batches:
            self._add_to_cache(batch)
        self.latest_revision = events.complete_through
        keys = sorted(key for batch in batches for key in batch.keys)
        self._notify(self._index.idle_watches_of(keys), previous)
        if self.latest_revision < revision:
            self.wake()

    def _notify(self, watches: list[Watch], idle_through: int) -> None:
        """Tell idle watches that they have changes after the revision `idle_through`."""
        for watch in watches:
            watch.is_idle = False
            if watch.position < idle_through:
                watch.position = idle_through
        self._fan_out.notify([watch.on_change for watch in watches])

    def _add_to_cache(self, batch: RevisionChanges) -> None:
        self._recent.append(batch)
        self._recent_bytes += batch.size
        while len(self._recent) > KV_WATCH_RECENT or self._recent_bytes > _KV_WATCH_RECENT_BYTES:
            oldest = self._recent.popleft()
            self._recent_bytes -= oldest.size
            self._recent_after = oldest.revision

    def _reset_cache(self) -> None:
        self.latest_revision = self._history.revision()
        self._recent_after = self.latest_revision
        self._recent.clear()
        self._recent_bytes = 0


def _ignore() -> None:
    pass


def _stem(range_: KvRange) -> bytes:
    """Return the prefix that the bounds of a range share. Every key between them has it too."""
    stem = range_.start[:KV_WATCH_INDEX_BYTES]
    end = range_.end or b""
    while not end.startswith(stem):
        stem = stem[:-1]
    return stem


def _any_within(keys: list[bytes], range_: KvRange) -> bool:
    """Return True if any of the sorted `keys` is in the range."""
    index = bisect_left(keys, range_.start)
    return index < len(keys) and range_.has(keys[index])
