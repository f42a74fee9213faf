"""Streams packet changes as server-sent events, exactly once and in order.

Each event's ID is the index of the log entry that caused it, which is the same on all members. A client that
has seen index n can therefore resume from n + 1 on any member.

Events are read from the replica (`state/packets/events.py`), so a slow client needs no queue. If events that
the client hasn't seen may have been deleted, it gets the error `compacted` and must fetch the packets again.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from aspen.base.z32 import encode_key
from aspen.errors import HttpError
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Router
from aspen.http.server.sse import EventStream, FanOut, encode_event, resume_point
from aspen.http.server.stall_guard import StallGuard
from aspen.operations import pkarr
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.relay.access import RelayAccess
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.state.packets.events import LmdbPacketEvents, PacketEvent, PacketEventKind
from aspen.state.ports import Proposer, require_data

# A watch reads this many events before it yields to the event loop.
PKARR_WATCH_BATCH: Final = 1_000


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
        self._idle_watchers: dict[bytes | None, set[_Watcher]] = {}
        """The watchers that wait for a change, by public key. Watchers of all keys are under None."""
        self._fan_out = FanOut()

    def add_routes(self, router: Router, access: RelayAccess) -> None:
        router.add({pkarr.WATCH_KEY: partial(self._admit_and_watch, access), pkarr.WATCH_ALL: self.stream})

    def on_entries_applied(self) -> None:
        """Notify the watchers of keys that have changed."""
        applied = self._applied_index()
        if applied == self._notified_index:
            return
        first_index = self._notified_index + 1
        self._notified_index = applied
        if not self._idle_watchers:
            return
        page = self._events.page(first_index, PKARR_WATCH_BATCH)
        # If the changes were deleted or don't fit into one page, notify all watchers. At worst, a
        # watcher reads the replica in vain.
        if page is None or page.more:
            affected = list(self._idle_watchers)
        else:
            affected = [key for event in page.events for key in event.keys]
            if page.events:
                affected.append(None)  # the watchers of all keys
        watchers = [watcher for key in affected for watcher in self._idle_watchers.pop(key, ())]
        for watcher in watchers:
            watcher.next_index = max(watcher.next_index, first_index)
        self._fan_out.notify(watcher.deliver for watcher in watchers)

    def _admit_and_watch(self, access: RelayAccess, call: Call) -> Coroutine[Any, Any, Response]:
        # The dispatcher ends the stream with the caller's token, if it knows the caller from the start.
        call.caller = access.admit_watcher(call.request) or call.caller
        return self.watch_key(call)

    async def watch_key(self, call: Call) -> Response:
        key = parse_key(call.query["key"])
        with self._policy.watching(call.request):
            return await self.stream(call, key)

    async def stream(self, call: Call, key: bytes | None = None) -> Response:
        """Stream the changes of one key, or of all keys if `key` is None."""
        require_data(self._proposer)
        resume_index = resume_point(call.request, call.query.get("from"))
        start = self._applied_index() + 1 if resume_index is None else resume_index
        if self._events.page(start, 1) is None:  # Changes since `start` may have been deleted.
            raise _compacted_error(start)
        watcher = _Watcher(call, self, key, start)
        try:
            return await watcher.serve()
        finally:
            idle = self._idle_watchers.get(key, set())
            idle.discard(watcher)
            if not idle:
                self._idle_watchers.pop(key, None)

    def position(self, watcher: _Watcher) -> int:
        """Return the index up to which a watcher is up to date."""
        is_idle = watcher in self._idle_watchers.get(watcher.key, ())
        return max(watcher.next_index - 1, self._notified_index if is_idle else 0)

    def mark_idle(self, watcher: _Watcher) -> None:
        """Notify a watcher of the next change. To miss none, call this right after reading the last page."""
        self._idle_watchers.setdefault(watcher.key, set()).add(watcher)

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


class _Watcher(EventStream):
    """Tracks the position of one stream in the log."""

    def __init__(self, call: Call, watch: PacketWatch, key: bytes | None, start: int) -> None:
        super().__init__(call, watch.stall_guard)
        self._watch = watch
        self.key = key
        self.next_index = start

    def progress(self, stalled: str) -> bytes:
        index = self._watch.position(self)
        data = {"index": index, "stalled": stalled} if stalled else {"index": index}
        return encode_event("progress", data, index)

    def take_events(self) -> tuple[bytes, bool]:
        changes, complete_through, has_more = self._watch.read_page(self.next_index)
        self.next_index = complete_through + 1
        if not has_more:
            self._watch.mark_idle(self)
        events = []
        for _, entry in groupby(changes, attrgetter("log_index")):
            matching = [change for change in entry if self.key is None or self.key in change.keys]
            if matching:
                events.append(_build_event(matching, self.key))
        return b"".join(events), has_more


def _build_event(changes: Sequence[PacketEvent], key: bytes | None) -> bytes:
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
    return encode_event(kind.name.lower(), data, index)


def _compacted_error(index: int) -> HttpError:
    return HttpError(
        410,
        "compacted",
        f"changes since index {index} were compacted; fetch the packets and start a new watch",
    )
