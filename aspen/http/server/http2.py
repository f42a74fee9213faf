"""HTTP/2 (RFC 9113) on TLS connections that negotiate it, with the sans-IO library `h2`.

DNS clients need it (kdig, dig; RFC 8484 §5.2 recommends it as the minimum), and browsers prefer it. The
library handles frames, HPACK and the states of streams. `Http2Connection` adds limits: streams at one time,
resets (opening and resetting streams makes the server work for nothing), frames without content, time without
a request, time without reading an answer.

`Http2Stream` gives aiohttp the head of its request as one of HTTP/1.0, and turns the answer into frames. In
that version an answer has no chunks, and its end needs no mark.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from string import punctuation
from typing import Final, cast
from urllib.parse import quote_from_bytes

import structlog
from aiohttp import web
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, ProtocolError
from h2.settings import SettingCodes, Settings

from aspen import limits as bounds
from aspen.http.server.connection import Exchange
from aspen.http.server.service import HttpService, Request

log = structlog.get_logger("aspen.http")

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEAD_BYTES: Final = 9
_FRAME_BYTES: Final = 16_384  # what a peer may send without being told of more (RFC 9113 §6.5.2)
_HEADERS: Final = 1
_CONTINUATION: Final = 9
_END_HEADERS: Final = 0x4
_OF_HTTP1: Final = (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
"""Headers that concern one connection of HTTP/1.1 only (RFC 9113 §8.2.2)."""
_PARSED_METHODS: Final = (b"GET", b"HEAD", b"POST", b"PUT", b"PATCH", b"DELETE", b"OPTIONS")


class FrameSizes:
    """Checks the lengths of frames as they arrive (RFC 9113 §4.1). `h2` refuses a frame that is too long only
    when it has arrived whole, and would keep up to 16 MiB until then."""

    def __init__(self) -> None:
        self._skip = len(_PREFACE)
        self._head = b""
        self._block = 0

    def are_right(self, data: bytes) -> bool:
        """Whether no frame exceeds the size announced, and no header block its limit."""
        position = 0
        while position < len(data):
            step = min(self._skip, len(data) - position)
            self._skip -= step
            position += step
            missing = _FRAME_HEAD_BYTES - len(self._head)
            self._head += data[position : position + missing]
            position += missing
            if len(self._head) < _FRAME_HEAD_BYTES:
                return True
            self._skip = int.from_bytes(self._head[:3], "big")
            kind, flags = self._head[3], self._head[4]
            self._head = b""
            if kind in (_HEADERS, _CONTINUATION):
                self._block += self._skip
            if self._skip > _FRAME_BYTES or self._block > bounds.HTTP_HEAD_BYTES:
                return False
            if flags & _END_HEADERS:
                self._block = 0
        return True


class Http2Connection(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self, service: HttpService) -> None:
        self.service = service
        self._loop = asyncio.get_running_loop()
        self.h2 = H2Connection(H2Configuration(client_side=False, header_encoding=False))
        self._frames = FrameSizes()
        self.streams: dict[int, Http2Stream] = {}
        self._resets = 0
        self.idle_frames = 0
        self._idle_since: float | None = None
        """Since when no request is being answered."""
        self.blocked_since: float | None = None
        """Since when the client has read nothing."""
        self._ending = False

    # --- beginning and end --------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if not self.service.admit(self, transport):
            self.transport.abort()
            return
        self._idle_since = self._loop.time()
        self.h2.local_settings = Settings(
            client=False,
            initial_values={
                SettingCodes.MAX_CONCURRENT_STREAMS: bounds.HTTP2_STREAMS,
                SettingCodes.MAX_HEADER_LIST_SIZE: bounds.HTTP_HEAD_BYTES,
            },
        )
        self.h2.initiate_connection()
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.service.open.release(self)
        for stream_id in list(self.streams):
            self._forget(stream_id)

    def pause_writing(self) -> None:
        self.blocked_since = self._loop.time()
        self.transport.pause_reading()  # no more requests until the client reads its answers

    def resume_writing(self) -> None:
        self.blocked_since = None
        self.transport.resume_reading()
        self._send_waiting()

    def sweep(self, now: float) -> None:
        limits = self.service.limits
        send_due = now - limits.send_ms / 1_000
        if self.blocked_since is not None and self.blocked_since < send_due:
            self.transport.abort()
        elif self._idle_since is not None and self._idle_since < now - limits.keepalive_ms / 1_000:
            self.close()
        else:
            for stream in list(self.streams.values()):
                if stream.stalled_since is not None and stream.stalled_since < send_due:
                    stream.abort()

    def stop(self) -> None:
        self._ending = True
        for stream in list(self.streams.values()):
            if stream.signal is not None:
                stream.signal.end()

    def close(self, error: ErrorCodes = ErrorCodes.NO_ERROR) -> None:
        """Send GOAWAY (RFC 9113 §6.8) and close."""
        with suppress(H2Error):  # it is closed already
            self.h2.close_connection(error)
        self.flush()
        self.transport.close()

    # --- receiving ----------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if not self._frames.are_right(data):
            self.close(ErrorCodes.FRAME_SIZE_ERROR)
            return
        try:
            received = self.h2.receive_data(data)
        except ProtocolError:
            self.flush()  # GOAWAY, with the reason
            self.transport.close()
            return
        except Exception:
            # A bug in h2 must not cost more than this connection.
            log.exception("the HTTP/2 parser failed")
            self.transport.abort()
            return
        for event in received:
            self._event(event)
        self.flush()
        if self._resets > bounds.HTTP2_RESETS or self.idle_frames > bounds.HTTP2_IDLE_FRAMES:
            self.close(ErrorCodes.ENHANCE_YOUR_CALM)

    def _event(self, event: events.Event) -> None:
        if isinstance(event, events.RequestReceived):
            self.idle_frames = 0
            if self._ending:
                self.reset(event.stream_id, ErrorCodes.REFUSED_STREAM)
            else:
                self._idle_since = None
                self.streams[event.stream_id] = Http2Stream(self, event.stream_id)
                self.streams[event.stream_id].head_received(event.headers)
        elif isinstance(event, events.DataReceived):
            self.idle_frames += not event.data
            if event.stream_id in self.streams:
                self.streams[event.stream_id].body_received(event.data, event.flow_controlled_length)
            else:  # answered already, or reset
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            if event.stream_id in self.streams:
                self.streams[event.stream_id].end_received()
        elif isinstance(event, events.StreamReset):
            self._resets += 1
            self._forget(event.stream_id)
        else:
            self.idle_frames += not isinstance(event, events.TrailersReceived)
            if isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
                self._send_waiting()

    # --- sending ------------------------------------------------------------------------------

    def _send_waiting(self) -> None:
        for stream in list(self.streams.values()):
            if stream.stalled_since is not None:
                stream.send_frames()

    def reset(self, stream_id: int, error: ErrorCodes) -> None:
        """End a stream. Nothing is sent for one that both sides have ended."""
        with suppress(H2Error):
            self.h2.reset_stream(stream_id, error)
        self._forget(stream_id)
        self.flush()

    def _forget(self, stream_id: int) -> None:
        if (stream := self.streams.pop(stream_id, None)) is not None:
            stream.open_window()
            stream.connection_lost(None)
            if not self.streams:
                self._idle_since = self._loop.time()

    def flush(self) -> None:
        data = self.h2.data_to_send()
        if data and not self.transport.is_closing():
            self.transport.write(data)


class Http2Stream(Exchange):
    def __init__(self, connection: Http2Connection, stream_id: int) -> None:
        super().__init__(connection.service, bounds.HTTP_HEAD_BYTES)
        self.transport = connection.transport
        self._connection = connection
        self._id = stream_id
        self._unread = 0
        """What the body has taken from the window and not given back."""
        self._head_sent = self._closed = False
        self._unsent = bytearray()
        self._other_method: str | None = None
        """The parser refuses methods that it doesn't know, so it gets GET instead of this one."""
        self._aiohttp.connection_made(self)

    def head_received(self, headers: Sequence[tuple[bytes, bytes]]) -> None:
        """RFC 9113 §8.3.1. `h2` has refused line breaks in names and values."""
        named = dict(headers)
        target = quote_from_bytes(named.get(b":path", b""), safe=punctuation).encode()
        if (method := named[b":method"]) not in _PARSED_METHODS:
            method, self._other_method = b"GET", method.decode("ascii", "replace")
        lines = [b"%b %b HTTP/1.0" % (method, target)]
        lines.append(b"Host: " + named.get(b":authority", named.get(b"host", b"")))
        lines += [b"%b: %b" % field for field in headers if field[0][:1] != b":" and field[0] != b"host"]
        self._received += b"\r\n".join(lines) + b"\r\n\r\n"
        self._head_bytes = len(self._received)
        self._feed(bytes(self._received))

    async def _handle(self, request: Request) -> web.StreamResponse:
        if self._other_method is not None:
            request = request.clone(method=self._other_method)
        return await super()._handle(request)

    def body_received(self, data: bytes, counted: int) -> None:
        """`counted` includes padding. The window stays closed while the handler reads too slowly."""
        self._received += data
        self._unread += counted
        self._news.set()
        if len(self._received) <= 2 * bounds.HTTP_READ_BUFFER_BYTES:
            self.open_window()

    def end_received(self) -> None:
        self.sends_no_more = True
        self._news.set()

    def open_window(self) -> None:
        unread, self._unread = self._unread, 0
        if unread:
            self._connection.h2.acknowledge_received_data(unread, self._id)
            self._connection.flush()

    async def read(self) -> bytes:
        while not (self._received or self.sends_no_more):
            await self._more()
        self.open_window()
        return self._take(len(self._received))

    def _send(self, data: bytes) -> None:
        if not self.is_closing():
            self._unsent += data
            self._loop.call_soon(self.send_frames)  # if `close` comes first, the last frame ends the stream
            if len(self._unsent) > _FRAME_BYTES:
                self.send_frames()

    def send_frames(self) -> None:
        """Send what the client's flow-control window has room for (RFC 9113 §5.2)."""
        if self.transport is None:
            return
        try:
            ended = self._send_what_fits()
        except H2Error:  # `h2` refuses the answer; or the stream is closed, and nothing is sent
            self._fail()
            return
        self._connection.flush()
        if ended:  # RFC 9113 §8.1: the rest of the request isn't needed
            self._connection.reset(self._id, ErrorCodes.NO_ERROR)
        elif (self._unsent or self._closed) and self.stalled_since is None:
            self.pause_writing()
        elif not (self._unsent or self._closed) and self.stalled_since is not None:
            self.resume_writing()

    def _send_what_fits(self) -> bool:
        """Returns whether the answer has ended."""
        connection, h2 = self._connection, self._connection.h2
        if not self._head_sent:
            head, _, self._unsent = self._unsent.partition(b"\r\n\r\n")
            status, *lines = bytes(head).split(b"\r\n")
            fields = [(name.lower(), value) for name, _, value in (line.partition(b": ") for line in lines)]
            kept = [field for field in fields if field[0] not in _OF_HTTP1]
            h2.send_headers(self._id, [(b":status", status.split()[1]), *kept])
            self._head_sent = True
        while connection.blocked_since is None:
            room = min(h2.local_flow_control_window(self._id), h2.max_outbound_frame_size)
            ends = self._closed and len(self._unsent) <= room
            if not ends and (room <= 0 or not self._unsent):
                break
            h2.send_data(self._id, bytes(self._unsent[:room]), end_stream=ends)
            del self._unsent[:room]
            connection.idle_frames = 0  # the client will send WINDOW_UPDATE for this
            if self.stalled_since is not None:
                self.stalled_since = self._loop.time()
            if ends:
                return True
            connection.flush()
        return False

    def is_closing(self) -> bool:
        return self._closed or super().is_closing()

    def close(self) -> None:
        """aiohttp calls this, too, after a handler that was cancelled: its answer must not seem whole."""
        if not self._closed:
            self.abort()

    def _finish(self) -> None:
        self._closed = True
        self.send_frames()

    def _fail(self) -> None:
        if self.transport is not None:
            self._connection.reset(self._id, ErrorCodes.INTERNAL_ERROR)

    def abort(self) -> None:
        if self.transport is not None:
            self._connection.reset(self._id, ErrorCodes.CANCEL)
