"""Streams changes of packets: each once and in order, even if the client continues at another member.

A change has the number of its log entry, which is the same on all members. A client that has seen number n
continues from n + 1 on any member.

Changes are read from the replica (`state/packets/events.py`), so a slow client needs no queue. If changes
that it hasn't seen may have been deleted, it gets the error `compacted` and must read the packets.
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
from aspen.limits import PKARR_WATCH_BATCH
from aspen.operations import pkarr
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.state.packets.events import LmdbPacketEvents, PacketEvent, PacketEventKind
from aspen.state.ports import Proposer, require_data


class PacketWatch:
    """The handlers. Call `progressed` on the loop when the replica has applied entries."""

    def __init__(
        self,
        events: LmdbPacketEvents,
        proposer: Proposer,
        applied_index: Callable[[], int],
        policy: PublishPolicy,
    ) -> None:
        self._events = events
        self._proposer = proposer
        self._applied_index = applied_index
        self._policy = policy
        self._seen = 0
        """All changes up to this index have been reported to the watchers in `_waiting`."""
        self._waiting: dict[bytes | None, set[asyncio.Event]] = {}
        """Events of watchers that are up to date, by key; None for those of all keys."""
        self._waker = Waker()

    def add_routes(self, router: Router) -> None:
        router.add({pkarr.WATCH_KEY: self.watch_key, pkarr.WATCH_ALL: self.stream})

    def progressed(self) -> None:
        """Wake the watchers of keys that have changed."""
        applied = self._applied_index()
        if applied == self._seen:
            return
        first, self._seen = self._seen + 1, applied
        if not self._waiting:
            return
        page = self._events.page(first, PKARR_WATCH_BATCH)
        # A watcher that is woken without need reads the replica and waits again.
        if page is None or page.more:
            concerned = list(self._waiting)
        else:
            concerned = [key for event in page.events for key in event.keys]
            if page.events:
                concerned.append(None)
        for key in concerned:
            self._waker.wake(self._waiting.pop(key, ()))

    async def watch_key(self, call: Call) -> web.StreamResponse:
        given = call.query.get("key")
        if given is None:
            raise HttpError(400, "bad_query", "which key? `key` is missing")
        key = parse_key(given)
        with self._policy.watching(call.request):
            return await self.stream(call, key)

    async def stream(self, call: Call, key: bytes | None = None) -> web.StreamResponse:
        """The changes of one key, or of all."""
        require_data(self._proposer)
        point = resume_point(call.request, call.query.get("from"))
        start = self._applied_index() + 1 if point is None else point
        if self._events.page(start, 1) is None:
            raise _compacted(start)
        watcher = _Watcher(self, key, start)
        return await event_stream(call.request, watcher.batches(), progress=watcher.progress)

    def seen_by(self, key: bytes | None, waiting: asyncio.Event) -> int:
        """The index up to which a waiting watcher is up to date; 0 if there is news for it."""
        return self._seen if waiting in self._waiting.get(key, ()) else 0

    @contextmanager
    def waiting(self, key: bytes | None) -> Iterator[asyncio.Event]:
        """An event that is set when a key may have changed. Enter this before awaiting anything else."""
        event = asyncio.Event()
        others = self._waiting.setdefault(key, set())
        others.add(event)
        try:
            yield event
        finally:
            others.discard(event)
            if not others and self._waiting.get(key) is others:
                del self._waiting[key]

    def look(self, position: int) -> tuple[Sequence[PacketEvent], int, bool]:
        """Changes from `position` on, the index up to which they are complete, and whether there are more.

        Raises `HttpError` if some may have been deleted.
        """
        applied = self._applied_index()  # read this first, so that the page has everything up to it
        page = self._events.page(position, PKARR_WATCH_BATCH)
        if page is None:
            raise _compacted(position)
        last = page.events[-1].log_index if page.events else 0
        return page.events, max(last, 0 if page.more else applied, position - 1), page.more


class _Watcher:
    """The position of one stream in the log."""

    def __init__(self, watch: PacketWatch, key: bytes | None, start: int) -> None:
        self._watch = watch
        self._key = key
        self._next = start
        self._news: asyncio.Event | None = None

    def progress(self) -> ServerSentEvent:
        """An event with the index up to which this watcher is up to date."""
        if self._news is not None:
            self._next = max(self._next, self._watch.seen_by(self._key, self._news) + 1)
        return ServerSentEvent({"index": self._next - 1}, self._next - 1, "progress")

    async def batches(self) -> AsyncGenerator[Sequence[ServerSentEvent], None]:
        watch = self._watch
        yield (self.progress(),)  # the client learns its position before the first change
        while True:
            found, looked_at, more = watch.look(self._next)
            self._next = looked_at + 1
            entries = [[*entry] for _, entry in groupby(found, attrgetter("log_index"))]
            concerned = [[event for event in entry if self._key in (None, *event.keys)] for entry in entries]
            events = [_told(entry, self._key) for entry in concerned if entry]
            if events:
                yield events
            elif more:
                await asyncio.sleep(0)
            else:
                with watch.waiting(self._key) as self._news:
                    await self._news.wait()
                self._news = None


def _told(changes: Sequence[PacketEvent], key: bytes | None) -> ServerSentEvent:
    """The changes that one log entry has made to this key, or to all."""
    index, kind = changes[-1].log_index, changes[-1].kind
    stamps = {each: change.timestamp_us for change in changes for each in change.keys if key in (None, each)}
    data: dict[str, Any] = {"index": index, "keys": [encode_key(each) for each in stamps]}
    if kind not in (PacketEventKind.EXPIRED, PacketEventKind.EVICTED):
        data["timestamp_us"] = max(stamps.values())
        if len(stamps) > 1:
            data["timestamps_us"] = [*stamps.values()]
    return ServerSentEvent(data, index, kind.name.lower())


def _compacted(index: int) -> HttpError:
    return HttpError(
        410, "compacted", f"changes since {index} may be forgotten: look at the packets, then watch from now"
    )
