"""Server-sent events (HTML Living Standard §9.2).

A handler passes `event_stream` a source: an asynchronous generator of event batches. The next batch is
requested only after the previous one has been written, so a slow client applies backpressure to its own
source and no queue is needed. A client that reads nothing for `HttpLimits.send_ms` is disconnected.

An idle stream sends heartbeats, which detect dead connections and stop proxies from closing live ones. On
shutdown, each stream ends at an event boundary. A client that reconnects resumes after the last event ID that
it received (see `resume_point`). `Waker` wakes the sources when there are new events.

While the node isn't current, `StallGuard` ends each stream after a last heartbeat with the reason. Unless the
client is known to resume, the response is then left incomplete, so that `curl` doesn't report a success.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog
from aiohttp import web

from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Pace
from aspen.errors import AspenError, HttpError, InvariantViolation
from aspen.http.server.connection import Exchange, get_exchange, streaming
from aspen.http.server.errors import error_response
from aspen.http.server.routing import Call
from aspen.http.server.service import Request, StreamSignal
from aspen.http.server.stall_guard import StallGuard, resumes_after_stall
from aspen.limits import HTTP_HALF_CLOSED_HEARTBEAT_MS, HTTP_STREAM_RETRY_MS, WATCHER_WAKE_BATCH
from aspen.operations import EVENT_STREAM

log = structlog.get_logger("aspen.http")

_MAX_EVENT_ID_DIGITS: Final = 19
_HEADERS: Final = {
    "Content-Type": EVENT_STREAM,
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # Otherwise nginx would buffer the events.
    "X-Content-Type-Options": "nosniff",
}


class ServerSentEvent(NamedTuple):
    """One event. `data` is encoded as a single line of JSON, with bytes in base64."""

    data: object
    id: int | None = None
    """A reconnecting client sends the last ID that it received as `Last-Event-ID`."""
    name: str | None = None
    """The event type. Browsers default to `message`."""


Batches = AsyncGenerator[Sequence[ServerSentEvent], None]
"""A source of events. It is always closed when the stream ends. If it raises an `AspenError`, the stream ends
with an `end` event whose data is the JSON error body."""


def encode_event(event: ServerSentEvent) -> bytes:
    # JSON escapes line breaks, so data is one line.
    lines = b"data: " + msgspec.json.encode(event.data) + b"\n\n"
    if event.name is not None:
        lines = b"event: " + event.name.encode() + b"\n" + lines
    if event.id is not None:
        lines = b"id: %d\n" % event.id + lines
    return lines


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


async def event_stream(
    call: Call, batches: Batches, stall_guard: StallGuard, progress: Callable[[str], ServerSentEvent]
) -> web.StreamResponse:
    """Stream events until the source ends, the client disconnects, or the node stops or stalls.

    `progress` is called for each heartbeat, with the reason why the node isn't current, if any. It returns an
    event whose ID shows how far the client has caught up. Raises `HttpError` 503 if too many streams are
    open.
    """
    request = call.request
    exchange = get_exchange(request)
    headers = {**_HEADERS, **exchange.response_headers}
    if request.method == "HEAD":
        await batches.aclose()
        return web.Response(headers=headers)
    signal = StreamSignal()
    try:
        with streaming(request, signal), stall_guard.waiting(call, signal.stall):
            response = web.StreamResponse(headers=headers)
            try:
                await response.prepare(request)
                await response.write(b"retry: %d\n\n" % HTTP_STREAM_RETRY_MS)
                await _send_events_and_heartbeats(
                    exchange,
                    signal,
                    response,
                    batches,
                    lambda: progress(signal.stalled or stall_guard.reason),
                )
                if signal.stalled and not resumes_after_stall(call):
                    exchange.close()
            except ConnectionError:
                pass  # the client has disconnected
            except Exception:
                log_internal_error(log, "event_stream_failed", path=request.path[:200])
                exchange.abort()  # Omit the final chunk, so that the client sees an error.
            return response
    finally:
        await batches.aclose()


async def _send_events_and_heartbeats(
    exchange: Exchange,
    signal: StreamSignal,
    response: web.StreamResponse,
    batches: Batches,
    progress: Callable[[], ServerSentEvent],
) -> None:
    heartbeat_ms = exchange.service.limits.heartbeat_ms
    now = asyncio.get_running_loop().time
    write_lock = asyncio.Lock()
    sent_at = now()
    unsent: Sequence[ServerSentEvent] = ()

    async def send() -> None:
        nonlocal sent_at, unsent
        has_ended = False
        while not has_ended:
            batch = await _next_batch(batches)
            if batch is None:
                return
            unsent = batch
            async with write_lock:
                unsent = ()
                if batch:
                    await response.write(b"".join(map(encode_event, batch)))
                sent_at = now()
            has_ended = any(event.name == "end" for event in batch)

    # One task sends all events. With many clients, a task per event would cost more than the event itself.
    sender = asyncio.create_task(send())
    try:
        while True:
            interval_ms = (
                min(heartbeat_ms, HTTP_HALF_CLOSED_HEARTBEAT_MS) if signal.half_closed else heartbeat_ms
            )
            until_heartbeat_ms = interval_ms - (now() - sent_at) * 1_000
            if until_heartbeat_ms > 0:
                should_continue = await signal.wait(sender, until_heartbeat_ms)
                if not should_continue or sender.done():
                    break
            elif write_lock.locked():
                sent_at = now()  # An event is being sent right now, so no heartbeat is needed.
            else:
                async with write_lock:
                    await response.write(encode_event(progress()))
                sent_at = now()
        async with write_lock:  # Let the event in progress finish.
            was_running = sender.cancel()
            if was_running and signal.stalled:
                # The source's position is already past a batch that was waiting for the lock.
                await response.write(b"".join(map(encode_event, (*unsent, progress()))))
    finally:
        sender.cancel()
        await asyncio.wait({sender})
    if not sender.cancelled():
        sender.result()


async def _next_batch(batches: Batches) -> Sequence[ServerSentEvent] | None:
    """Return the next batch, or None when the source is exhausted."""
    try:
        return await anext(batches, None)
    except InvariantViolation:
        raise
    except AspenError as error:
        body = error_response(error).body
        data = msgspec.Raw(body) if isinstance(body, bytes) else None
        return (ServerSentEvent(data, name="end"),)


class Waker:
    """Wakes watchers in order, in small batches.

    If a thousand watchers woke together, they would all write to their clients before the next request could
    be handled.
    """

    def __init__(self) -> None:
        self._pending: deque[asyncio.Event] = deque()
        self._waking: asyncio.Task[None] | None = None

    def wake(self, events: Iterable[asyncio.Event]) -> None:
        self._pending.extend(events)
        if self._pending and self._waking is None:
            self._waking = asyncio.get_running_loop().create_task(self._wake_all())

    async def _wake_all(self) -> None:
        pace = Pace()
        try:
            while self._pending:
                with pace:
                    for _ in range(min(WATCHER_WAKE_BATCH, len(self._pending))):
                        self._pending.popleft().set()
                    await asyncio.sleep(0)  # Let the woken watchers write.
                await pace.throttle()
        finally:
            self._waking = None
