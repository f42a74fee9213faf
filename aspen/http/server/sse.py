"""Server-sent events (HTML Living Standard §9.2).

A handler subclasses `EventStream`, and returns the result of `serve`. The stream takes further events from
its source only while its client keeps up, so a slow client needs no queue. A client that reads nothing for
`HttpLimits.send_ms` is disconnected.

When a source has news, `FanOut` calls `deliver` for each stream that they concern. That writes straight to
the connection: with many clients, waking a task for each would cost more than the event itself. The task of a
stream sleeps until a heartbeat is due or the client falls behind. Events are taken and written in one step,
without waiting, so a heartbeat can never report a position ahead of what was written.

An idle stream sends heartbeats, which detect dead connections and stop proxies from closing live ones. On
shutdown, each stream ends at an event boundary. A client that reconnects resumes after the last event ID that
it received (see `resume_point`).

While the node isn't current, `StallGuard` ends each stream after a last heartbeat with the reason. Unless the
client is known to resume, the response is then left incomplete, so that `curl` doesn't report a success.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
import structlog
from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

from aspen.base.internal_errors import log_internal_error
from aspen.base.limits import HTTP_STREAM_RETRY_MS
from aspen.base.tasks import Pace
from aspen.errors import AspenError, HttpError, InvariantViolation
from aspen.http.server.errors import error_response
from aspen.http.server.exchange import Request
from aspen.http.server.reply import Reply, Response
from aspen.http.server.routing import Call
from aspen.http.server.service import StreamSignal
from aspen.http.server.stall_guard import StallGuard, resumes_after_stall
from aspen.http.server.streams import streaming
from aspen.operations import EVENT_STREAM

log = structlog.get_logger("aspen.http")

# Heartbeat interval for a half-closed client, to detect quickly whether it has disconnected.
_HTTP_HALF_CLOSED_HEARTBEAT_MS: Final = 250

# After a change, watchers are notified in batches of this size, yielding to the event loop in between.
WATCHER_WAKE_BATCH: Final = 32


_MAX_EVENT_ID_DIGITS: Final = 19
_HEADERS: Final = {
    "Content-Type": EVENT_STREAM,
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # Otherwise nginx would buffer the events.
    "X-Content-Type-Options": "nosniff",
}


def encode_event(name: str, data: object, event_id: int | None = None) -> bytes:
    """Encode an event. `data` becomes a single line of JSON, with bytes in base64.

    A reconnecting client sends the last ID that it received as `Last-Event-ID`.
    """
    id_line = b"" if event_id is None else b"id: %d\n" % event_id
    return b"%bevent: %b\ndata: %b\n\n" % (id_line, name.encode(), msgspec.json.encode(data))


def resume_point(request: Request, requested_id: int | None) -> int | None:
    """Return the ID of the first event to send: the one after `Last-Event-ID`, or else `requested_id`.

    `requested_id` is the query's `from` parameter. The header takes precedence because a reconnecting browser
    repeats its original URL. Raises `HttpError` 400.
    """
    last_id = request.headers.get("Last-Event-ID", "").strip()
    if not last_id:
        return requested_id
    if not (last_id.isascii() and last_id.isdigit() and len(last_id) <= _MAX_EVENT_ID_DIGITS):
        raise HttpError(400, "bad_query", "Last-Event-ID must be a number")
    return int(last_id) + 1


class EventStream(ABC):
    """The response to one request for events.

    If a subclass raises an `AspenError`, the stream ends with an `end` event whose data is the error's body.
    """

    def __init__(self, call: Call, stall_guard: StallGuard) -> None:
        self._call = call
        self._stall_guard = stall_guard
        self._exchange = call.request.exchange
        self._signal = StreamSignal()
        self._loop = asyncio.get_running_loop()
        self._is_chunked = False
        self._sent_at = 0.0
        self._is_behind = True
        """Whether the source may have events for which it won't call `deliver`."""
        self._wakeup: asyncio.Future[None] | None = None
        """What the task waits for while the stream is idle."""

    @abstractmethod
    def take_events(self) -> tuple[bytes, bool]:
        """Return the next encoded events, if any, and whether to ask again.

        After returning False, the source must arrange for a call of `deliver` when it has news.
        """

    @abstractmethod
    def progress(self, stalled: str) -> bytes:
        """Return a heartbeat with the client's position. `stalled` says why the node isn't current."""

    def first_events(self) -> bytes:
        return self._heartbeat()

    def deliver(self) -> None:
        """Write the source's new events. Leave them to the task unless it is idle and the client keeps up."""
        self._is_behind = True
        wakeup = self._wakeup
        if wakeup is None or wakeup.done() or self._signal.ended:
            return
        try:
            if self._exchange.stalled_since is None:
                self._write_next_events()
        except Exception as error:
            wakeup.set_exception(error)
        else:
            if self._is_behind:
                wakeup.set_result(None)

    async def serve(self) -> Response:
        """Stream events until the source fails, the client disconnects, or the node stops or stalls.

        Raises `HttpError` 503 if too many streams are open.
        """
        request = self._call.request
        headers = {**_HEADERS, **self._exchange.response_headers}
        if request.method == "HEAD":
            return Reply(headers=headers)
        with streaming(request, self._signal), self._stall_guard.waiting(self._call, self._signal.stall):
            response = web.StreamResponse(headers=headers)
            try:
                writer = await response.prepare(request.for_streaming)
                assert writer is not None
                await response.write(b"retry: %d\n\n" % HTTP_STREAM_RETRY_MS)  # This also sends the head.
                self._is_chunked = "Transfer-Encoding" in response.headers
                await self._write_until_end(writer)
            except ConnectionError:
                pass  # the client has disconnected
            except Exception:
                log_internal_error(log, "event_stream_failed", path=request.path[:200])
                self._exchange.abort()  # Omit the final chunk, so that the client sees an error.
            return response

    async def _write_until_end(self, writer: AbstractStreamWriter) -> None:
        try:
            self._sent_at = self._loop.time()
            self._write(self.first_events())
            while not (self._signal.ended or self._exchange.is_closing()):
                await self._write_or_wait(writer)
        except InvariantViolation:
            raise
        except AspenError as error:
            self._write(encode_event("end", msgspec.Raw(error_response(error).body)))
            return
        if self._signal.stalled:
            self._write(self._heartbeat())
            if not resumes_after_stall(self._call):
                self._exchange.close()

    async def _write_or_wait(self, writer: AbstractStreamWriter) -> None:
        interval_ms = self._exchange.service.limits.heartbeat_ms
        if self._signal.half_closed:
            interval_ms = min(interval_ms, _HTTP_HALF_CLOSED_HEARTBEAT_MS)
        until_heartbeat_ms = interval_ms - (self._loop.time() - self._sent_at) * 1_000
        if self._exchange.stalled_since is not None:
            await writer.drain()
            self._sent_at = self._loop.time()
        elif until_heartbeat_ms <= 0:
            self._write(self._heartbeat())
        elif self._is_behind:
            self._write_next_events()
            await asyncio.sleep(0)  # A long backlog must not starve other connections.
        else:
            wakeup = self._wakeup = self._loop.create_future()
            try:
                await self._signal.wait(wakeup, until_heartbeat_ms)
            finally:
                self._wakeup = None
            if wakeup.done():
                wakeup.result()  # Raise what `deliver` has caught.

    def _heartbeat(self) -> bytes:
        return self.progress(self._signal.stalled or self._stall_guard.reason)

    def _write_next_events(self) -> None:
        events, self._is_behind = self.take_events()
        self._write(events)

    def _write(self, events: bytes) -> None:
        if events:  # An empty chunk would end the response.
            self._exchange.write(b"%x\r\n%b\r\n" % (len(events), events) if self._is_chunked else events)
            self._sent_at = self._loop.time()


class FanOut:
    """Notifies watchers in order and in slices, so that a thousand of them don't delay Raft or a request."""

    def __init__(self) -> None:
        self._pending: deque[Callable[[], None]] = deque()
        self._task: asyncio.Task[None] | None = None

    def notify(self, watchers: Iterable[Callable[[], None]]) -> None:
        """Call each of `watchers`. Unless others are still waiting, call the first slice immediately."""
        self._pending.extend(watchers)
        if self._task is None:
            self._notify_slice()
            if self._pending:
                self._task = asyncio.get_running_loop().create_task(self._notify_rest())

    def _notify_slice(self) -> None:
        for _ in range(min(WATCHER_WAKE_BATCH, len(self._pending))):
            self._pending.popleft()()

    async def _notify_rest(self) -> None:
        pace = Pace()
        try:
            while self._pending:
                with pace:
                    self._notify_slice()
                    await asyncio.sleep(0)  # uvloop sends the data at the end of the iteration.
                await pace.throttle()
        finally:
            self._task = None
