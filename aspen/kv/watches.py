"""Key watches (`/v1/watch`), which deliver every change exactly once and in revision order.

The only state of a watch is its *position*: the revision up to which its client has received all changes. A
slow client therefore needs no queue, and a position is valid on any node.

`WatchHub` reads new changes from the replica's history once on behalf of all watches, and caches the most
recent ones. A watch that needs older changes than the cache has reads them from the history itself. If they
are no longer in the history either, the watch fails with `KeyValueStoreError.Compacted`.

Changes are sent as server-sent events of two types. Both have a revision as their `id`, so a client can
resume on any node with `Last-Event-ID`.

- A `changes` event contains the changes of one revision.
- A `progress` event reports the position. It is sent when the stream starts or has been idle for a while.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
import structlog

from aspen import limits
from aspen.errors import AspenError, KeyValueStoreError
from aspen.http.server.sse import ServerSentEvent, Waker
from aspen.kv.responses import ChangesEvent, WatchedChange
from aspen.state.kv.reader import KvEvent, KvRange, LmdbKv
from aspen.state.kv.revisions import KvChange

log = structlog.get_logger("aspen.kv")


class RevisionChanges:
    """The changes of one revision, possibly filtered to the key range of a watch."""

    __slots__ = ("changes", "encoded", "revision")

    def __init__(self, revision: int, changes: list[KvEvent]) -> None:
        self.revision = revision
        self.changes = changes
        self.encoded: bytes | None = None
        """The cached JSON encoding, which is shared by all clients that receive these changes."""

    @property
    def size(self) -> int:
        return sum(len(change.entry.key) + len(change.entry.value) for change in self.changes)

    def within(self, range_: KvRange) -> RevisionChanges | None:
        """Return only the changes to keys in `range_`, or None if there are none."""
        changes = [change for change in self.changes if range_.has(change.entry.key)]
        if not changes:
            return None
        return self if len(changes) == len(self.changes) else RevisionChanges(self.revision, changes)

    def event(self, *, keys_only: bool) -> ServerSentEvent:
        if keys_only:
            items = [_describe_change(event, keys_only=True) for event in self.changes]
            return ServerSentEvent(ChangesEvent(self.revision, items), self.revision, "changes")
        if self.encoded is None:
            items = [_describe_change(event, keys_only=False) for event in self.changes]
            self.encoded = msgspec.json.encode(ChangesEvent(self.revision, items))
        return ServerSentEvent(msgspec.Raw(self.encoded), self.revision, "changes")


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

    def __init__(self, hub: WatchHub, range_: KvRange, position: int) -> None:
        self.range = range_
        self.position = position
        """The client has received all changes up to this revision."""
        self.wakeup = asyncio.Event()
        self._hub = hub

    async def next(self) -> list[RevisionChanges]:
        """Wait for changes and return them, oldest first. A large backlog takes several calls.

        Raises `KeyValueStoreError.Compacted` or `StorageError`, or `CancelledError` when the hub closes.
        """
        while True:
            if batches := self._hub.take_changes(self):
                return batches
            if self.position >= self._hub.latest_revision:
                self.wakeup.clear()
                await self._hub.wait_for_change(self)
            else:
                await asyncio.sleep(0)  # Yield while skipping a long run of changes to other keys.


class WatchHub:
    """Manages all watches of a node. Call `wake` whenever the replica has applied log entries."""

    def __init__(self, history: LmdbKv) -> None:
        self._history = history
        self._watches: set[Watch] = set()
        self._idle_watches: set[Watch] = set()
        """The watches that are up to date and waiting for a change."""
        self._waker = Waker()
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
    def watch(self, range_: KvRange, after: int | None) -> Iterator[Watch]:
        """Open a watch for changes after revision `after`, or after the current revision if that is None.

        Raises `KeyValueStoreError.TooMany` if the node has reached its limit of watches.
        """
        if len(self._watches) >= limits.KV_WATCHES or self._closed:
            reason = f"this node has reached its limit of {limits.KV_WATCHES} watches; try another node"
            raise KeyValueStoreError.TooMany(reason)
        if not self._watches:
            self._reset_cache()
        watch = Watch(self, range_, self.latest_revision if after is None else after)
        self._watches.add(watch)
        try:
            yield watch
        finally:
            self._watches.discard(watch)
            self._idle_watches.discard(watch)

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
        for watch in self._watches:
            watch.wakeup.set()
        for _, future in self._revision_waiters:
            future.cancel()

    # --- Methods used by watches --------------------------------------------------------------

    def take_changes(self, watch: Watch) -> list[RevisionChanges]:
        """Return the next batch of changes for a watch, and advance its position past them."""
        if watch.position >= self.latest_revision:
            return []
        if watch.position < self._recent_after:
            events = self._history.events(
                watch.position, watch.range.has, limits.KV_WATCH_EVENTS, limits.KV_WATCH_BYTES
            )
            watch.position = events.complete_through
            return [RevisionChanges(revision, changes) for revision, changes in events.batches]
        batches: list[RevisionChanges] = []
        for batch in reversed(self._recent):
            if batch.revision <= watch.position:
                break
            if (matching := batch.within(watch.range)) is not None:
                batches.append(matching)
        watch.position = self.latest_revision
        batches.reverse()
        return batches

    async def wait_for_change(self, watch: Watch) -> None:
        """Wait until there is a change for this watch. Raises `CancelledError` when the hub closes."""
        self._idle_watches.add(watch)
        try:
            if not self._closed:
                await watch.wakeup.wait()
        finally:
            self._idle_watches.discard(watch)
        if self._closed:
            raise asyncio.CancelledError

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
        try:
            events = self._history.events(
                self.latest_revision, lambda _key: True, limits.KV_WATCH_EVENTS, limits.KV_WATCH_BYTES
            )
        except KeyValueStoreError:
            # Installing a snapshot has discarded the earlier history. Wake the watches, so that each of them
            # tries to read the history and reports the error to its client.
            self._reset_cache()
            self._wake_watches(list(self._idle_watches))
            return
        batches = [RevisionChanges(revision, changes) for revision, changes in events.batches]
        for batch in batches:
            self._add_to_cache(batch)
        self.latest_revision = events.complete_through
        keys = sorted(change.entry.key for batch in batches for change in batch.changes)
        affected: list[Watch] = []
        for watch in self._idle_watches:
            if _any_within(keys, watch.range) and batches[-1].revision > watch.position:
                affected.append(watch)
            else:
                watch.position = max(watch.position, self.latest_revision)
        self._wake_watches(affected)
        if self.latest_revision < revision:
            self.wake()

    def _wake_watches(self, watches: list[Watch]) -> None:
        self._idle_watches.difference_update(watches)
        self._waker.wake(watch.wakeup for watch in watches)

    def _add_to_cache(self, batch: RevisionChanges) -> None:
        self._recent.append(batch)
        self._recent_bytes += batch.size
        while len(self._recent) > limits.KV_WATCH_RECENT or self._recent_bytes > limits.KV_WATCH_RECENT_BYTES:
            oldest = self._recent.popleft()
            self._recent_bytes -= oldest.size
            self._recent_after = oldest.revision

    def _reset_cache(self) -> None:
        self.latest_revision = self._history.revision()
        self._recent_after = self.latest_revision
        self._recent.clear()
        self._recent_bytes = 0


def _any_within(keys: list[bytes], range_: KvRange) -> bool:
    """Return True if any of the sorted `keys` is in the range."""
    index = bisect_left(keys, range_.start)
    return index < len(keys) and range_.has(keys[index])
