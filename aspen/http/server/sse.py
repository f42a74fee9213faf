"""Server-sent events (HTML Living Standard §9.2): one long answer that consists of events.

A handler gives `event_stream` a source, an asynchronous generator of batches of events. The source is asked
for its next batch when the one before is written, so a slow client slows down its own source and needs no
queue; one that reads nothing for `HttpLimits.send_ms` is disconnected. A stream without events sends
heartbeats, which reveal dead connections and keep proxies from closing others. When the server stops, each
stream ends after a whole event.

After a reconnection, a client continues behind the last event `id` it saw (`resume_point`). `Waker` wakes the
sources when there is news.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog
from aiohttp import web

from aspen.base.tasks import Pace
from aspen.errors import AspenError, HttpError, InvariantViolation
from aspen.http.server.connection import Exchange, exchange_of, streaming
from aspen.http.server.errors import answer_to
from aspen.http.server.service import Request, StreamSignal
from aspen.limits import HTTP_PROBE_MS, HTTP_STREAM_RETRY_MS, WATCHERS_WOKEN
from aspen.operations import EVENT_STREAM

log = structlog.get_logger("aspen.http")

_HEARTBEAT: Final = b":\n\n"
_HEADERS: Final = {
    "Content-Type": EVENT_STREAM,
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # nginx would collect events before it passes them on
    "X-Content-Type-Options": "nosniff",
}


class ServerSentEvent(NamedTuple):
    """One event. `data` becomes JSON (bytes in it base64), on one line."""

    data: object
    id: int | None = None
    """A client that reconnects sends the last one it saw as `Last-Event-ID`."""
    name: str | None = None
    """The event's type; browsers take none as `message`."""


Batches = AsyncGenerator[Sequence[ServerSentEvent], None]
"""A source. It is closed when the stream ends, whatever the reason. An `AspenError` that it raises ends the
stream with an event `end`, whose data is the error's JSON."""


def encode_event(event: ServerSentEvent) -> bytes:
    # JSON escapes line breaks, so data is one line.
    lines = b"data: " + msgspec.json.encode(event.data) + b"\n\n"
    if event.name is not None:
        lines = b"event: " + event.name.encode() + b"\n" + lines
    if event.id is not None:
        lines = b"id: %d\n" % event.id + lines
    return lines


def resume_point(request: Request, given: int | None) -> int | None:
    """The first event that the client wants: the one after `Last-Event-ID` if it is sent, else the query's
    `from`.

    `Last-Event-ID` has precedence because a browser that reconnects repeats its first URL. Raises
    `HttpError`.
    """
    last = request.headers.get("Last-Event-ID", "").strip()
    if last and not (last.isascii() and last.isdigit() and len(last) <= 19):
        raise HttpError(400, "bad_query", "Last-Event-ID is a number, as an event's id is")
    return int(last) + 1 if last else given


async def event_stream(
    request: Request, batches: Batches, *, progress: Callable[[], ServerSentEvent | None] = lambda: None
) -> web.StreamResponse:
    """Answer with the source's events until it ends, the client disconnects or the server stops.

    `progress` makes the heartbeat: an event whose id tells how far the client is up to date, or None for a
    mere comment. Raises `HttpError` 503 if there are too many streams.
    """
    exchange = exchange_of(request)
    headers = {**_HEADERS, **exchange.answer_headers}
    if request.method == "HEAD":
        await batches.aclose()
        return web.Response(headers=headers)
    signal = StreamSignal()
    try:
        with streaming(request, signal):
            response = web.StreamResponse(headers=headers)
            try:
                await response.prepare(request)
                await response.write(b"retry: %d\n\n" % HTTP_STREAM_RETRY_MS)
                await _pump(exchange, signal, response, batches, progress)
            except ConnectionError:
                pass  # the client has disconnected
            except Exception:
                log.exception("a stream failed", path=request.path[:200])
                exchange.abort()  # without the last chunk, so that the client sees an error
            return response
    finally:
        await batches.aclose()


async def _pump(
    exchange: Exchange,
    signal: StreamSignal,
    response: web.StreamResponse,
    batches: Batches,
    progress: Callable[[], ServerSentEvent | None],
) -> None:
    heartbeat_ms = exchange.service.limits.heartbeat_ms
    now = asyncio.get_running_loop().time
    line = asyncio.Lock()
    sent_at = now()

    async def send() -> None:
        nonlocal sent_at
        last = False
        while not last:
            batch = await _next(batches)
            if batch is None:
                return
            async with line:
                if batch:
                    await response.write(b"".join(map(encode_event, batch)))
                sent_at = now()
            last = any(event.name == "end" for event in batch)

    # One task for all events: with many clients, one for each event costs more than the event.
    sending = asyncio.create_task(send())
    try:
        while True:
            silence_ms = min(heartbeat_ms, HTTP_PROBE_MS) if signal.half_closed else heartbeat_ms
            left_ms = silence_ms - (now() - sent_at) * 1_000
            if left_ms > 0:
                if not await signal.wait(sending, left_ms) or sending.done():
                    break
            elif line.locked():
                sent_at = now()  # an event is being sent
            else:
                async with line:
                    event = progress()
                    await response.write(_HEARTBEAT if event is None else encode_event(event))
                sent_at = now()
        async with line:  # the last event is sent whole
            sending.cancel()
    finally:
        sending.cancel()
        await asyncio.wait({sending})
    if not sending.cancelled():
        sending.result()


async def _next(batches: Batches) -> Sequence[ServerSentEvent] | None:
    """The next batch; None after the last."""
    try:
        return await anext(batches, None)
    except InvariantViolation:
        raise
    except AspenError as error:
        body = answer_to(error).body
        return (ServerSentEvent(msgspec.Raw(body) if isinstance(body, bytes) else None, None, "end"),)


class Waker:
    """Sets the events that watchers wait for, in order and some at a time: if a thousand watchers woke at
    once, all would write to their clients before the next request is handled."""

    def __init__(self) -> None:
        self._due: deque[asyncio.Event] = deque()
        self._waking: asyncio.Task[None] | None = None

    def wake(self, events: Iterable[asyncio.Event]) -> None:
        self._due.extend(events)
        if self._due and self._waking is None:
            self._waking = asyncio.get_running_loop().create_task(self._wake_all())

    async def _wake_all(self) -> None:
        pace = Pace()
        try:
            while self._due:
                with pace:
                    for _ in range(min(WATCHERS_WOKEN, len(self._due))):
                        self._due.popleft().set()
                    await asyncio.sleep(0)  # they write
                await pace.rest()
        finally:
            self._waking = None
