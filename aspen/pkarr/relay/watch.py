"""Streams packet changes as server-sent events, exactly once and in order.

Each event's ID is the index of the log entry that caused it, which is the same on all members. A client that
has seen index n can therefore resume from n + 1 on any member.

Events are read from the replica (`state/packets/events.py`), so a slow client needs no queue. If events that
the client hasn't seen may have been deleted, it gets the error `compacted` and must fetch the packets again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from operator import attrgetter
from typing import Any

from aiohttp import web

from aspen.base.z32 import encode_key
from aspen.errors import HttpError
from aspen.http.server.routing import Call, Router
from aspen.http.server.sse import ServerSentEvent, Waker, event_stream, resume_point
from aspen.http.server.stall_guard import StallGuard
from aspen.limits import PKARR_WATCH_BATCH
from aspen.operations import pkarr
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.state.packets.events import LmdbPacketEvents, PacketEvent, PacketEventKind
from aspen.state.ports import Proposer, require_data


class PacketWatch:
    """The HTTP handlers of packet watches.

    Call `on_entries_applied` on the event loop whenever the replica has applied log entries.
    """

    def __init__(
        self,
        events: LmdbPacketEvents,
        proposer: Proposer,
        applied_index: Callable[[], int],
        policy: PublishPolicy,
        stall_guard: StallGuard,
    ) -> None:
        self._events = events
        self._proposer = proposer
        self._applied_index = applied_index
        self._policy = policy
        self.stall_guard = stall_guard
        self._notified_index = 0
        """The watchers in `_idle_watchers` have received all changes up to this index."""
        self._idle_watchers: dict[bytes | None, set[asyncio.Event]] = {}
        """The wake-up events of idle watchers, by public key. Watchers of all keys are under None."""
        self._waker = Waker()

    def add_routes(self, router: Router) -> None:
        router.add({pkarr.WATCH_KEY: self.watch_key, pkarr.WATCH_ALL: self.stream})

    def on_entries_applied(self) -> None:
        """Wake the watchers of keys that have changed."""
        applied = self._applied_index()
        if applied == self._notified_index:
            return
        first_index = self._notified_index + 1
        self._notified_index = applied
        if not self._idle_watchers:
            return
        page = self._events.page(first_index, PKARR_WATCH_BATCH)
        # If the changes were deleted or don't fit into one page, wake all watchers. A spurious wake-up only
        # makes a watcher read the replica again.
        if page is None or page.more:
            affected = list(self._idle_watchers)
        else:
            affected = [key for event in page.events for key in event.keys]
            if page.events:
                affected.append(None)  # the watchers of all keys
        for key in affected:
            self._waker.wake(self._idle_watchers.pop(key, ()))

    async def watch_key(self, call: Call) -> web.StreamResponse:
        key_text = call.query.get("key")
        if key_text is None:
            raise HttpError(400, "bad_query", "the query parameter `key` is required")
        key = parse_key(key_text)
        with self._policy.watching(call.request):
            return await self.stream(call, key)

    async def stream(self, call: Call, key: bytes | None = None) -> web.StreamResponse:
        """Stream the changes of one key, or of all keys if `key` is None."""
        require_data(self._proposer)
        resume_index = resume_point(call.request, call.query.get("from"))
        start = self._applied_index() + 1 if resume_index is None else resume_index
        if self._events.page(start, 1) is None:  # Changes since `start` may have been deleted.
            raise _compacted_error(start)
        watcher = _Watcher(self, key, start)
        return await event_stream(call, watcher.batches(), self.stall_guard, watcher.progress)

    def idle_position(self, key: bytes | None, wakeup: asyncio.Event) -> int:
        """Return the index up to which an idle watcher is up to date, or 0 if it has been woken."""
        return self._notified_index if wakeup in self._idle_watchers.get(key, ()) else 0

    @contextmanager
    def register_wakeup(self, key: bytes | None) -> Iterator[asyncio.Event]:
        """Register an event that is set when `key` may have changed.

        To avoid missing a change, enter this context right after reading, without awaiting anything.
        """
        event = asyncio.Event()
        events = self._idle_watchers.setdefault(key, set())
        events.add(event)
        try:
            yield event
        finally:
            events.discard(event)
            # `on_entries_applied` may have removed this set, and another watcher may have added a new one.
            if not events and self._idle_watchers.get(key) is events:
                del self._idle_watchers[key]

    def read_page(self, position: int) -> tuple[Sequence[PacketEvent], int, bool]:
        """Read a page of changes, starting at `position`.

        Return the changes, the index up to which they are complete, and whether there are more. Raises
        `HttpError` 410 if some changes may have been deleted.
        """
        applied = self._applied_index()  # Read this first, so that the page covers everything up to it.
        page = self._events.page(position, PKARR_WATCH_BATCH)
        if page is None:
            raise _compacted_error(position)
        last_index = page.events[-1].log_index if page.events else 0
        complete_through = max(last_index, position - 1)
        if not page.more:
            complete_through = max(complete_through, applied)
        return page.events, complete_through, page.more


class _Watcher:
    """Tracks the position of one stream in the log."""

    def __init__(self, watch: PacketWatch, key: bytes | None, start: int) -> None:
        self._watch = watch
        self._key = key
        self._next_index = start
        self._wakeup: asyncio.Event | None = None

    def progress(self, stalled: str) -> ServerSentEvent:
        """Return a `progress` event with the index up to which this watcher is up to date."""
        if self._wakeup is not None:
            self._next_index = max(self._next_index, self._watch.idle_position(self._key, self._wakeup) + 1)
        index = self._next_index - 1
        data = {"index": index, "stalled": stalled} if stalled else {"index": index}
        return ServerSentEvent(data, id=index, name="progress")

    async def batches(self) -> AsyncGenerator[Sequence[ServerSentEvent], None]:
        watch = self._watch
        # Send the starting position before the first change.
        yield (self.progress(watch.stall_guard.reason),)
        while True:
            changes, complete_through, has_more = watch.read_page(self._next_index)
            self._next_index = complete_through + 1
            events = []
            for _, entry in groupby(changes, attrgetter("log_index")):
                matching = [change for change in entry if self._key is None or self._key in change.keys]
                if matching:
                    events.append(_build_event(matching, self._key))
            if events:
                yield events
            elif has_more:
                await asyncio.sleep(0)
            else:
                with watch.register_wakeup(self._key) as self._wakeup:
                    await self._wakeup.wait()
                self._wakeup = None


def _build_event(changes: Sequence[PacketEvent], key: bytes | None) -> ServerSentEvent:
    """Combine the changes that one log entry made to `key`, or to all keys, into a single event."""
    index = changes[-1].log_index
    kind = changes[-1].kind
    timestamps: dict[bytes, int] = {}
    for change in changes:
        for changed_key in change.keys:
            if key is None or changed_key == key:
                timestamps[changed_key] = change.timestamp_us
    data: dict[str, Any] = {"index": index, "keys": [encode_key(changed_key) for changed_key in timestamps]}
    if kind not in (PacketEventKind.EXPIRED, PacketEventKind.EVICTED):
        data["timestamp_us"] = max(timestamps.values())
        if len(timestamps) > 1:
            data["timestamps_us"] = [*timestamps.values()]
    return ServerSentEvent(data, id=index, name=kind.name.lower())


def _compacted_error(index: int) -> HttpError:
    return HttpError(
        410,
        "compacted",
        f"changes since index {index} were compacted; fetch the packets and start a new watch",
    )
