"""HTTP/2 (RFC 9113) on TLS connections that negotiate it.

iroh endpoints and browsers prefer HTTP/2, and DoH clients such as kdig and dig require it (RFC 8484 §5.2).

    socket ──► Http2Connection ──► Http2Stream ──┬── a small, complete request ──┬──► dispatch.py
                                                 └──► HttpConnection ────────────┘

For a stream or a large body, the `Http2Stream` acts as the transport of a separate HTTP/1.1 connection, which
serves that one request. Both protocols therefore share the limits and every error message.

A connection ends gracefully when the client sends GOAWAY, the node stops, or the client cancels too many
requests: the server sends GOAWAY, refuses new streams, completes the open ones, and then closes.

This module is compiled with mypyc, so its classes implement asyncio's interfaces without inheriting them.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final, cast

import structlog

from aspen.base import limits as defaults
from aspen.base.internal_errors import log_internal_error
from aspen.base.progress_timer import ProgressTimer, watch_reader
from aspen.http.server.connection import SingleRequestConnection
from aspen.http.server.errors import problem
from aspen.http.server.exchange import Exchange
from aspen.http.server.http2_framing import Data, ErrorCode, Event, Framer, FramingError, Headers, Reset
from aspen.http.server.http2_messages import MalformedRequest, RequestTranslator, ResponseTranslator
from aspen.http.server.reply import Reply
from aspen.http.server.service import SERVER_NAME, HttpService

log = structlog.get_logger("aspen.http")

# A request waits this long for a small body before its handler starts.
_HTTP2_BODY_WAIT_MS: Final = 50
# A handler is paused while more than this much of its response is unsent.
_HTTP2_SEND_BUFFER_BYTES: Final = 65_536
# A response of at most this size takes less memory than its stream, and is left out of that count.
_HTTP2_UNCHARGED_BYTES: Final = 1_024

_SERVER_HEADER: Final = {"Server": SERVER_NAME}


class Http2Connection:
    transport: asyncio.Transport

    def __init__(self, service: HttpService) -> None:
        self.service = service
        self.loop = asyncio.get_running_loop()
        self.framer = Framer()
        self.local_address: object = None
        """aiohttp asks every stream for this, and the transport would make a system call each time."""
        self._streams: dict[int, Http2Stream] = {}
        self._sending_streams: dict[int, Http2Stream] = {}
        """The streams that have data to send, in round-robin order."""
        self._flush_scheduled = False
        self._idle_since = time.monotonic()
        """When the last stream ended."""
        self._awaiting_head_since: float | None = self._idle_since
        """When we started waiting for the rest of the preface or a header block, or None if we aren't."""
        self._send_timer: ProgressTimer | None = None
        """Runs while the write buffer is full."""
        self._reset_credit = float(defaults.HTTP2_RESETS)
        """The token bucket that limits stream resets (see `_cancel`)."""
        self._last_reset_at = self._idle_since
        self._shutdown_done: asyncio.Future[None] | None = None
        """During shutdown, the server waits on this future for the connection to close."""

    # --- lifecycle ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.local_address = transport.get_extra_info("sockname")
        if not self.service.admit(self, transport):
            self.evict()  # GOAWAY tells the client that it can retry all its requests

    def eof_received(self) -> bool:
        return False  # The transport closes itself.

    def connection_lost(self, exc: Exception | None) -> None:
        self.service.release(self)
        self._stop_send_timer()
        for stream in list(self._streams.values()):
            self._drop_stream(stream)
        self._finish_shutdown()

    def sweep(self, now: float) -> None:
        limits = self.service.limits
        idle_too_long = not self._streams and _is_overdue(self._idle_since, limits.keepalive_ms, now)
        if idle_too_long or _is_overdue(self._awaiting_head_since, limits.head_ms, now):
            self.close()
        else:
            for stream in list(self._sending_streams.values()):
                # A stream with an open window only waits for its turn on a slow connection.
                if stream.waits_for_client() and _is_overdue(stream.stalled_since, limits.send_ms, now):
                    stream.abort()
            self._mark_if_idle()  # the last response may have left the write buffer by now

    def _mark_if_idle(self) -> None:
        """Mark the connection idle if no data is pending. The pool may evict idle connections at any time."""
        is_busy = self._streams or self.framer.awaits_head or self.transport.get_write_buffer_size()
        if not is_busy:
            self.service.pool.mark_idle(self)

    def waits_for_client(self) -> bool:
        if self._send_timer is not None:
            return True
        return all(stream.waits_for_client() for stream in self._streams.values())

    def evict(self) -> None:
        self.close()
        self.transport.abort()

    def stop(self) -> None:
        if self._shutdown_done is not None:
            return
        if not self._streams:
            self.close()
            if not self.transport.get_write_buffer_size():
                self.transport.abort()  # Don't wait for an idle client to close its side.
            return
        self._shutdown_done = self.loop.create_future()
        self.service.tasks.add(self._shutdown_done)
        self.framer.go_away(ErrorCode.NO_ERROR)
        for stream in list(self._streams.values()):
            stream.stop()
        self.flush()

    def close(self, code: ErrorCode = ErrorCode.NO_ERROR) -> None:
        """Send GOAWAY (RFC 9113 §6.8) and close, without waiting for open streams."""
        self.framer.go_away(code)
        self._write()
        self.transport.close()
        self._finish_shutdown()

    def _finish_shutdown(self) -> None:
        if self._shutdown_done is not None:
            self.service.tasks.discard(self._shutdown_done)
            self._shutdown_done.cancel()

    # --- receiving ----------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        # Deliver data to streams only after all frames of this read are processed. That way, a request that
        # is cancelled in the same read never starts a handler, and a small request arrives in one piece.
        updated: dict[int, Http2Stream] = {}
        try:
            for event in self.framer.receive(data):
                # Control frames yield no events, so they leave a connection idle.
                self.service.pool.mark_active(self)
                if (stream := self._apply(event)) is not None:
                    updated[stream.id] = stream
            for stream in updated.values():
                stream.deliver()
        except FramingError as error:
            self.close(error.code)
            return
        except Exception:
            # A bug must not affect more than this connection.
            log_internal_error(log, "http2_parser_failed")
            self.transport.abort()
            return
        if not self.framer.awaits_head:
            self._awaiting_head_since = None
        elif self._awaiting_head_since is None or updated:
            self._awaiting_head_since = time.monotonic()
            self.service.pool.mark_active(self)
        self.flush()

    def _apply(self, event: Event) -> Http2Stream | None:
        """Apply a framing event. Return its stream if that may now have data to deliver."""
        stream = self._streams.get(event.stream_id)
        if isinstance(event, Reset):
            assert stream is not None
            self._cancel(stream)
            return None
        if stream is not None and stream.is_discarding_request:
            if event.end_stream:
                self._drop_stream(stream)
            return stream
        try:
            if isinstance(event, Data):
                assert stream is not None
                stream.request.add_data(event.data)
            elif stream is not None:
                stream.request.add_trailers(event.fields, end_stream=event.end_stream)
            else:
                stream = Http2Stream(self, event.stream_id, RequestTranslator(event.fields))
                self._streams[stream.id] = stream
            if event.end_stream:
                stream.request.end()
        except MalformedRequest as error:
            self._reject(event, stream, str(error))
            return None
        return stream

    def _reject(self, event: Headers | Data, stream: Http2Stream | None, reason: str) -> None:
        """Answer a malformed request with a 400, and reset its stream (RFC 9113 §8.1.1, §8.2.1)."""
        stream_id = event.stream_id
        if stream is None or not stream.response.has_final_head:
            if stream is None:
                is_head = isinstance(event, Headers) and (b":method", b"HEAD") in event.fields
            else:
                is_head = stream.request.method == b"HEAD"
            response = ResponseTranslator(is_head_method=is_head)
            response.set_reply(problem(400, "bad_request", reason), _SERVER_HEADER)
            status, texts = response.heads[0]
            self.framer.send_headers(stream_id, status, texts, end_stream=False)
            if 0 < len(response.body) <= self.framer.sendable_bytes(stream_id):
                self.framer.send_data(stream_id, bytes(response.body), end_stream=False)
        self.framer.reset(stream_id, ErrorCode.PROTOCOL_ERROR)
        if stream is not None and stream.started:
            self._cancel(stream)
        elif stream is not None:
            self._drop_stream(stream)

    def _cancel(self, stream: Http2Stream) -> None:
        """Drop a stream that the client has reset, or has provoked the server into resetting.

        The stream's handler may keep running. By resetting streams, a client could therefore run more
        handlers than the limit on concurrent streams allows ("rapid reset", RFC 9113 §10.5). To prevent this,
        resets are rate-limited by a token bucket, which refills over time and with each completed response.
        """
        self._drop_stream(stream)
        now = time.monotonic()
        self._add_reset_credit((now - self._last_reset_at) * defaults.HTTP2_RESETS_PER_S)
        self._last_reset_at = now
        self._reset_credit -= 1
        if self._reset_credit < 0 and not self.framer.going_away:
            self.framer.go_away(ErrorCode.ENHANCE_YOUR_CALM)

    def _add_reset_credit(self, tokens: float) -> None:
        self._reset_credit = min(self._reset_credit + tokens, float(defaults.HTTP2_RESETS))

    def _drop_stream(self, stream: Http2Stream) -> None:
        del self._streams[stream.id]
        self._sending_streams.pop(stream.id, None)
        stream.detach()
        if not self._streams:
            self._idle_since = time.monotonic()

    # --- sending ------------------------------------------------------------------------------

    def pause_writing(self) -> None:
        sock = self.transport.get_extra_info("socket")
        self._send_timer = watch_reader(sock, self.service.limits.send_ms, self.transport.abort)
        self.service.pool.mark_active(self)  # Only active connections are swept.
        self.transport.pause_reading()  # Accept no more requests until the client reads its responses.

    def resume_writing(self) -> None:
        self._stop_send_timer()
        self.transport.resume_reading()
        self.flush_soon()

    def _stop_send_timer(self) -> None:
        if self._send_timer is not None:
            self._send_timer.cancel()
            self._send_timer = None

    def reset(self, stream: Http2Stream, code: ErrorCode) -> None:
        self.framer.reset(stream.id, code)
        self._drop_stream(stream)
        self.flush_soon()

    def send_soon(self, stream: Http2Stream) -> None:
        self._sending_streams[stream.id] = stream
        self.flush_soon()

    def flush_soon(self) -> None:
        """Flush in the next iteration of the event loop, so that responses share a TLS record."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self.loop.call_soon(self._scheduled_flush)

    def _scheduled_flush(self) -> None:
        self._flush_scheduled = False
        self.flush()

    def flush(self) -> None:
        """Send what the flow-control windows allow, round-robin, one frame per stream at a time."""
        ready = list(self._sending_streams.values())
        while ready:
            ready = [stream for stream in ready if self._send_one_frame(stream)]
        self._write()
        if self.framer.going_away and not self._streams:
            self.close()
        else:
            self._mark_if_idle()

    def _send_one_frame(self, stream: Http2Stream) -> bool:
        """Send one frame of a stream. Return True if the stream may be able to send more."""
        if self._send_timer is not None or self.transport.is_closing():
            return False
        if not stream.send_frame():
            return False
        # A stream that has more to send moves to the back of the queue.
        del self._sending_streams[stream.id]
        if stream.response.body:
            self._sending_streams[stream.id] = stream
        elif stream.response.complete:
            self._add_reset_credit(1)
            if stream.request.ended:
                self._drop_stream(stream)
            else:
                stream.discard_request()
        if len(self.framer.output) >= _HTTP2_SEND_BUFFER_BYTES:
            self._write()
        return stream.id in self._sending_streams

    def _write(self) -> None:
        data = bytes(self.framer.output)
        self.framer.output.clear()
        if data and not self.transport.is_closing():
            self.transport.write(data)


class Http2Stream:
    """One request and its response."""

    def __init__(self, connection: Http2Connection, stream_id: int, request: RequestTranslator) -> None:
        self.id = stream_id
        self.request = request
        self.response = ResponseTranslator(is_head_method=request.method == b"HEAD")
        self.stalled_since: float | None = None
        """When the response last made progress, or None if nothing is waiting to be sent."""
        self.is_discarding_request = False
        """Whether the rest of the request is being discarded, because the response is already complete."""
        self._connection = connection
        self._protocol: Exchange | None = None
        self._timer: asyncio.TimerHandle | None = None
        """Ends the wait for a small body, or for the remainder of a request that is being discarded."""
        self._reading_paused = False
        self._writing_paused = False
        self._detached = False
        self._is_charged = False

    @property
    def started(self) -> bool:
        """Whether the request has been passed on."""
        return self._protocol is not None

    # --- called by Http2Connection ------------------------------------------------------------

    def deliver(self) -> None:
        """Start the request, or pass on more of its body.

        If a small body is still to come, wait briefly for it. Many clients send it separately from the
        headers, and only a complete request can do without aiohttp.
        """
        if self._detached:
            return
        if isinstance(self._protocol, SingleRequestConnection):
            body = self.request.take_body()
            if body and not self.response.complete:
                self._protocol.data_received(body)
            self._open_window()
        elif not self.request.expects_small_body:
            self._start()
        elif self._timer is None:
            self._timer = self._connection.loop.call_later(_HTTP2_BODY_WAIT_MS / 1_000, self._start)

    def _start(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        service = self._connection.service
        exchange = _SmallExchange(service, self)
        request = self.request.as_small(exchange)
        if request is not None and (start := service.find_handling(request)) is not None:
            self._protocol = exchange
            start()
            return
        protocol = self._protocol = SingleRequestConnection(service)
        protocol.connection_made(self)
        head = self.request.take_head()
        if len(head) > service.limits.head_bytes:
            # HPACK can inflate a few bytes into a huge head. Pass on just enough to get it rejected.
            protocol.data_received(head[: service.limits.head_bytes + 1])
        else:
            protocol.data_received(head + self.request.take_body())
        self._open_window()

    def _open_window(self) -> None:
        if not (self._reading_paused or self._detached or self.request.ended):
            self._connection.framer.open_window(self.id)
            self._connection.flush_soon()

    def send_frame(self) -> bool:
        """Send any pending headers and one DATA frame. Return False if flow control blocks the frame."""
        framer = self._connection.framer
        response = self.response
        while response.heads:
            status, texts = response.heads.pop(0)
            is_last = response.complete and not response.heads and not response.body
            framer.send_headers(self.id, status, texts, end_stream=is_last)
            if is_last:
                return True
        data = bytes(response.body[: framer.sendable_bytes(self.id)])
        if response.body and not data:
            return False
        del response.body[: len(data)]
        self._charge(len(response.body))
        if data or response.complete:
            framer.send_data(self.id, data, end_stream=response.complete and not response.body)
        self.stalled_since = time.monotonic() if response.body else None
        if self._writing_paused and not response.body:
            self._writing_paused = False
            cast(Exchange, self._protocol).resume_writing()
        return True

    def _charge(self, unsent_bytes: int) -> None:
        """Count the unsent data against the listener's budget, unless it is negligible."""
        if self._is_charged or unsent_bytes > _HTTP2_UNCHARGED_BYTES:
            self._is_charged = unsent_bytes > 0
            self._connection.service.send_budget.charge(self, unsent_bytes)

    def discard_request(self) -> None:
        """Give the client a moment to read an early response and stop sending, then reset the stream.

        RFC 9113 §8.1 allows an immediate reset, but some clients, such as curl 7.88, then drop the response.
        """
        connection = self._connection
        self.is_discarding_request = True
        delay_s = connection.service.limits.discard_ms / 1_000
        self._timer = connection.loop.call_later(delay_s, connection.reset, self, ErrorCode.NO_ERROR)
        self.resume_reading()

    def waits_for_client(self) -> bool:
        if self.response.body:
            return self._connection.framer.sendable_bytes(self.id) == 0
        return self._protocol is not None and self._protocol.waits_for_client()

    def stop(self) -> None:
        """Handle shutdown: end an event stream, but let any other request complete."""
        if self._protocol is not None and self._protocol.signal is not None:
            self._protocol.stop()

    def detach(self) -> None:
        """Release the stream's resources after it has been closed."""
        self._detached = True
        self.response.body.clear()
        self._charge(0)
        if self._timer is not None:
            self._timer.cancel()
        if self._protocol is not None:
            self._protocol.connection_lost(None)
            self._protocol = None

    # --- the transport of the exchange --------------------------------------------------------

    def send_reply(self, reply: Reply, common_headers: dict[str, str]) -> None:
        if not self.is_closing():
            self.response.set_reply(reply, common_headers)
            self._queue_response()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.is_closing():
            self.response.feed(bytes(data))
            self._queue_response()

    def _queue_response(self) -> None:
        self._charge(len(self.response.body))
        if self.stalled_since is None:
            self.stalled_since = time.monotonic()
        self._connection.send_soon(self)
        if len(self.response.body) > _HTTP2_SEND_BUFFER_BYTES and not self._writing_paused:
            self._writing_paused = True
            cast(Exchange, self._protocol).pause_writing()

    def get_write_buffer_size(self) -> int:
        return len(self.response.body)

    def pause_reading(self) -> None:
        """Stop extending the receive window. Data that the window already allows is still delivered."""
        self._reading_paused = True

    def resume_reading(self) -> None:
        self._reading_paused = False
        self._open_window()

    def is_closing(self) -> bool:
        return self._detached or self.response.complete or self._connection.transport.is_closing()

    def close(self) -> None:
        """Reset the stream if the response is incomplete. A complete response is still sent."""
        if not self._detached and not self.response.complete:
            self._connection.reset(self, ErrorCode.INTERNAL_ERROR)

    def abort(self) -> None:
        if not self._detached and not self.is_discarding_request:
            self._connection.reset(self, ErrorCode.CANCEL)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "sockname":
            return self._connection.local_address
        return self._connection.transport.get_extra_info(name, default)


class _SmallExchange(Exchange):
    def __init__(self, service: HttpService, stream: Http2Stream) -> None:
        super().__init__(service)
        self.connection_made(stream)

    def send_reply(self, reply: Reply) -> None:
        self.resize_reservation(len(reply.body))
        if self.transport is not None:
            self._written_bytes = len(reply.body)
            cast(Http2Stream, self.transport).send_reply(reply, self.response_headers)
        self.end_reservation()


def _is_overdue(since: float | None, limit_ms: int, now: float) -> bool:
    return since is not None and now - since > limit_ms / 1_000
