"""Watches of keys (`/v1/watch`): every change once, in the order of revisions, as server-sent events.

A watch is only a position: the revision up to which its client has been told everything. No queue grows for a
slow client. The hub reads new changes from the replica's history once for all watches and keeps the newest; a
watch that falls behind these reads the history itself, and one that falls behind the history ends with
`KeyValueStoreError.Compacted`. A position is valid on any node.

An event `changes` has the changes of one revision, and that revision as its `id`, so a client that reconnects
to any node continues after it (`Last-Event-ID`). An event `progress` comes first, and whenever nothing
has happened for a while: the client has been told everything up to its `id`.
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
from aspen.kv.responses import without_value
from aspen.operations.kv_types import Change
from aspen.state.kv.reader import KvEvent, KvRange, LmdbKv
from aspen.state.kv.revisions import KvChange

log = structlog.get_logger("aspen.kv")


class RevisionChanges:
    """The changes of one revision, or those of them that a watch is for."""

    __slots__ = ("changes", "encoded", "revision")

    def __init__(self, revision: int, changes: list[KvEvent]) -> None:
        self.revision = revision
        self.changes = changes
        self.encoded: bytes | None = None
        """As JSON: encoded once for all clients that receive the same changes."""

    @property
    def size(self) -> int:
        return sum(len(change.entry.key) + len(change.entry.value) for change in self.changes)

    def within(self, range_: KvRange) -> RevisionChanges | None:
        changes = [change for change in self.changes if range_.has(change.entry.key)]
        if not changes:
            return None
        return self if len(changes) == len(self.changes) else RevisionChanges(self.revision, changes)

    def event(self, *, keys_only: bool) -> ServerSentEvent:
        if keys_only:
            shown = [_change(event, keys_only=True) for event in self.changes]
            return ServerSentEvent({"revision": self.revision, "changes": shown}, self.revision, "changes")
        if self.encoded is None:
            shown = [_change(event, keys_only=False) for event in self.changes]
            self.encoded = msgspec.json.encode({"revision": self.revision, "changes": shown})
        return ServerSentEvent(msgspec.Raw(self.encoded), self.revision, "changes")


def _change(event: KvEvent, *, keys_only: bool) -> object:
    change, entry = event
    if change is KvChange.DELETE:
        return {"type": "delete", "key": entry.key, "mod_revision": entry.mod_revision}
    if keys_only:
        return {"type": "put", **without_value(entry)}
    return Change("put", *msgspec.structs.astuple(entry))


class Watch:
    def __init__(self, hub: WatchHub, range_: KvRange, position: int) -> None:
        self.range = range_
        self.position = position
        """The client has been told everything up to this revision."""
        self.wake = asyncio.Event()
        self._hub = hub

    async def next(self) -> list[RevisionChanges]:
        """Wait for the next changes, oldest first, in parts if there are many. Raises
        `KeyValueStoreError.Compacted` or `StorageError`, or is cancelled when the hub closes."""
        while True:
            if batches := self._hub.since(self):
                return batches
            if self.position >= self._hub.through:
                self.wake.clear()
                await self._hub.idle(self)
            else:
                await asyncio.sleep(0)  # many changes in a row, none for this watch


class WatchHub:
    """All watches of a node. Call `wake` when the replica has applied something."""

    def __init__(self, history: LmdbKv) -> None:
        self._history = history
        self._watches: set[Watch] = set()
        self._idle: set[Watch] = set()
        """Watches that wait for their next change."""
        self._waker = Waker()
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._recent: deque[RevisionChanges] = deque()
        self._recent_bytes = 0
        self._recent_after = 0
        """`_recent` has all changes after this revision, up to `through`."""
        self.through = 0
        self._scheduled = False
        self._closed = False

    @contextmanager
    def watch(self, range_: KvRange, after: int | None) -> Iterator[Watch]:
        """Watch keys after a revision, or from now on. Raises `KeyValueStoreError.TooMany`."""
        if len(self._watches) >= limits.KV_WATCHES or self._closed:
            raise KeyValueStoreError.TooMany(f"{limits.KV_WATCHES} watches on this node; try another")
        if not self._watches:
            self._restart()
        watch = Watch(self, range_, self.through if after is None else after)
        self._watches.add(watch)
        try:
            yield watch
        finally:
            self._watches.discard(watch)
            self._idle.discard(watch)

    async def beyond(self, revision: int) -> None:
        """Return once the replica has a change after `revision`."""
        if self._history.revision() > revision:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((revision, future))
        try:
            await future
        finally:
            self._waiting = [waiting for waiting in self._waiting if waiting[1] is not future]

    def close(self) -> None:
        self._closed = True
        for watch in self._watches:
            watch.wake.set()
        for _, future in self._waiting:
            future.cancel()

    # --- for the watches ----------------------------------------------------------------------

    def since(self, watch: Watch) -> list[RevisionChanges]:
        """The next changes of a watch, or the first part of them. Moves its position."""
        if watch.position >= self.through:
            return []
        if watch.position < self._recent_after:
            events = self._history.events(
                watch.position, watch.range.has, limits.KV_WATCH_EVENTS, limits.KV_WATCH_BYTES
            )
            watch.position = events.through
            return [RevisionChanges(revision, changes) for revision, changes in events.batches]
        found: list[RevisionChanges] = []
        for batch in reversed(self._recent):
            if batch.revision <= watch.position:
                break
            if (part := batch.within(watch.range)) is not None:
                found.append(part)
        watch.position = self.through
        found.reverse()
        return found

    async def idle(self, watch: Watch) -> None:
        """Wait until there is a change for this watch. Raises `CancelledError` when the hub closes."""
        self._idle.add(watch)
        try:
            if not self._closed:
                await watch.wake.wait()
        finally:
            self._idle.discard(watch)
        if self._closed:
            raise asyncio.CancelledError

    # --- new changes --------------------------------------------------------------------------

    def wake(self) -> None:
        """The replica may have new changes. Several calls in one turn of the event loop do the work once."""
        if not self._scheduled and (self._watches or self._waiting):
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        self._scheduled = False
        try:
            self._read_on()
        except AspenError as error:
            log.error("watches can't be told what has changed", error=str(error))

    def _read_on(self) -> None:
        revision = self._history.revision()
        for waited_for, future in self._waiting:
            if revision > waited_for and not future.done():
                future.set_result(None)
        if not self._watches or revision <= self.through:
            return
        try:
            events = self._history.events(
                self.through, lambda _key: True, limits.KV_WATCH_EVENTS, limits.KV_WATCH_BYTES
            )
        except KeyValueStoreError:
            # After a snapshot the history lacks the changes before it. Each watch finds that out when it
            # reads.
            self._restart()
            self._wake(list(self._idle))
            return
        new = [RevisionChanges(at, changes) for at, changes in events.batches]
        for batch in new:
            self._keep(batch)
        self.through = events.through
        keys = sorted(change.entry.key for batch in new for change in batch.changes)
        concerned: list[Watch] = []
        for watch in self._idle:
            if _any_within(keys, watch.range) and new[-1].revision > watch.position:
                concerned.append(watch)
            else:
                watch.position = max(watch.position, self.through)
        self._wake(concerned)
        if self.through < revision:
            self.wake()

    def _wake(self, watches: list[Watch]) -> None:
        self._idle.difference_update(watches)
        self._waker.wake(watch.wake for watch in watches)

    def _keep(self, batch: RevisionChanges) -> None:
        self._recent.append(batch)
        self._recent_bytes += batch.size
        while len(self._recent) > limits.KV_WATCH_RECENT or self._recent_bytes > limits.KV_WATCH_RECENT_BYTES:
            oldest = self._recent.popleft()
            self._recent_bytes -= oldest.size
            self._recent_after = oldest.revision

    def _restart(self) -> None:
        self.through = self._recent_after = self._history.revision()
        self._recent.clear()
        self._recent_bytes = 0


def _any_within(keys: list[bytes], range_: KvRange) -> bool:
    """Whether one of the sorted keys is in the range."""
    at = bisect_left(keys, range_.start)
    return at < len(keys) and range_.has(keys[at])
