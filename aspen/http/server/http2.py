"""HTTP/2 (RFC 9113) on TLS connections that negotiate it, with the sans-IO library `h2`.

DNS clients need it (kdig, dig; RFC 8484 §5.2 recommends it as the minimum), and browsers prefer it. The
library handles frames, HPACK and the states of streams. `Http2Connection` adds limits: streams at one time,
resets (opening and resetting streams makes the server work for nothing), frames without content, time without
a request, time without reading an answer.

`Http2Stream` shows each request to the same handlers as aiohttp shows one of HTTP/1.1: a handler reads
`request.content` and returns a response that writes itself, through `Http2Writer`, which turns status,
headers and body into frames.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final, cast

import structlog
from aiohttp import HttpVersion11, web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http_parser import RawRequestMessage
from aiohttp.streams import StreamReader
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, ProtocolError
from h2.settings import SettingCodes, Settings
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from aspen import limits as bounds
from aspen.errors import InvariantViolation
from aspen.http.server.errors import problem
from aspen.http.server.service import HttpService, Request, StreamSignal

log = structlog.get_logger("aspen.http")

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEAD_BYTES: Final = 9
_FRAME_BYTES: Final = 16_384  # what a peer may send without being told of more (RFC 9113 §6.5.2)
_HEADERS: Final = 1
_CONTINUATION: Final = 9
_END_HEADERS: Final = 0x4
_OF_HTTP1: Final = frozenset({"connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"})
"""Headers that concern one connection of HTTP/1.1 only (RFC 9113 §8.2.2)."""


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
        self._h2 = H2Connection(H2Configuration(client_side=False, header_encoding=False))
        self._frames = FrameSizes()
        self._streams: dict[int, Http2Stream] = {}
        self._resets = 0
        self._idle_frames = 0
        self._idle_since: float | None = None
        """Since when no request is being answered."""
        self._blocked_since: float | None = None
        """Since when the client has read nothing."""
        self._writable = asyncio.Event()
        self._writable.set()
        self._ending = False
        self._client: str | None = None
        """The client that the connection counts for; None if it isn't limited."""
        self.client_uid: int | None = None

    # --- beginning and end --------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        service = self.service
        if not service.enter(self, transport):
            self.transport.abort()
            return
        self._client = service.client_of(transport)
        self._idle_since = self._loop.time()
        self._h2.local_settings = Settings(
            client=False,
            initial_values={
                SettingCodes.MAX_CONCURRENT_STREAMS: bounds.HTTP2_STREAMS,
                SettingCodes.MAX_HEADER_LIST_SIZE: bounds.HTTP_HEAD_BYTES,
            },
        )
        self._h2.initiate_connection()
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.service.leave(self, self._client)
        self._ending = True
        self._writable.set()
        for stream in list(self._streams.values()):
            stream.lose("the connection is lost")

    def eof_received(self) -> None:
        """TLS can't be half-closed: the connection ends."""

    def pause_writing(self) -> None:
        self._blocked_since = self._loop.time()
        self._writable.clear()
        self.transport.pause_reading()  # no more requests until the client reads its answers

    def resume_writing(self) -> None:
        self._blocked_since = None
        self._writable.set()
        self.transport.resume_reading()

    def sweep(self, now: float) -> None:
        limits = self.service.limits
        send_due = now - limits.send_ms / 1_000
        if self._blocked_since is not None and self._blocked_since < send_due:
            self.abort()
        elif self._idle_since is not None and self._idle_since < now - limits.keepalive_ms / 1_000:
            self.end()
        else:
            for stream in list(self._streams.values()):
                if stream.stalled_since is not None and stream.stalled_since < send_due:
                    self.reset(stream.stream_id)

    def end(self, error: ErrorCodes = ErrorCodes.NO_ERROR) -> None:
        """Send GOAWAY (RFC 9113 §6.8) and close."""
        self._ending = True
        try:
            self._h2.close_connection(error)
            self._flush()
        except H2Error:
            pass  # it is closed already
        self.transport.close()

    def abort(self) -> None:
        """Close the connection at once; unsent data is lost."""
        self.transport.abort()

    def end_streams(self) -> None:
        for stream in list(self._streams.values()):
            if stream.signal is not None:
                stream.signal.end()

    async def finish(self) -> None:
        """Wait a limited time for the requests being answered, then close."""
        self._ending = True
        tasks = [stream.task for stream in self._streams.values()]
        if tasks:
            await asyncio.wait(tasks, timeout=bounds.SHUTDOWN_MS / 1_000)
        for task in tasks:
            task.cancel()
        self.end()

    # --- receiving ----------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if not self._frames.are_right(data):
            self.end(ErrorCodes.FRAME_SIZE_ERROR)
            return
        try:
            received = self._h2.receive_data(data)
        except ProtocolError:
            self._flush()  # GOAWAY, with the reason
            self.transport.close()
            return
        except Exception:
            # A bug in h2 must not cost more than this connection.
            log.exception("the HTTP/2 parser failed")
            self.abort()
            return
        for event in received:
            self._event(event)
        self._flush()
        if self._resets > bounds.HTTP2_RESETS or self._idle_frames > bounds.HTTP2_IDLE_FRAMES:
            self.end(ErrorCodes.ENHANCE_YOUR_CALM)

    def _event(self, event: events.Event) -> None:
        if isinstance(event, events.RequestReceived):
            self._idle_frames = 0
            self._begin(event.stream_id, cast(Any, event.headers))
        elif isinstance(event, events.DataReceived):
            self._idle_frames += not event.data
            stream = self._streams.get(event.stream_id)
            if stream is None:  # answered already, or reset
                self.taken(event.stream_id, event.flow_controlled_length)
            else:
                stream.body_arrived(event.data, event.flow_controlled_length)
        elif isinstance(event, events.StreamEnded):
            if event.stream_id in self._streams:
                self._streams[event.stream_id].end_body()
        elif isinstance(event, events.StreamReset):
            self._resets += 1
            if event.stream_id in self._streams:
                self._streams[event.stream_id].lose("the client cancelled the request")
        else:
            self._idle_frames += not isinstance(event, events.TrailersReceived)
            if isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
                for stream in self._streams.values():
                    stream.window_open.set()

    def _begin(self, stream_id: int, headers: list[tuple[bytes, bytes]]) -> None:
        if self._ending:
            self._h2.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
            return
        if len(headers) > bounds.HTTP_HEADERS:
            self._refuse(
                stream_id, problem(431, "head_too_large", f"more than {bounds.HTTP_HEADERS} headers")
            )
            return
        decoded = [
            (name.decode("ascii", "replace"), value.decode("utf-8", "surrogateescape"))
            for name, value in headers
        ]
        self._idle_since = None
        self._streams[stream_id] = Http2Stream(self, stream_id, decoded)

    def _refuse(self, stream_id: int, response: web.Response) -> None:
        """Answer a request without handling it."""
        fields = [(name.lower(), value) for name, value in response.headers.items()]
        try:
            self._h2.send_headers(stream_id, [(":status", str(response.status)), *fields])
            self._h2.send_data(stream_id, cast(bytes, response.body), end_stream=True)
        except H2Error:
            pass  # the client's window is too small for it
        self.reset(stream_id, ErrorCodes.NO_ERROR)  # if the client still sends a body

    async def answer(self, stream: Http2Stream) -> None:
        """Handle a request and write the answer: the stream's task."""
        try:
            response = await self.service.request_handler(stream.request)
            await response.prepare(stream.request)
            await response.write_eof()
        except ConnectionError:
            pass  # the client has disconnected, or cancelled its request
        except (Exception, InvariantViolation):
            log.exception("a request failed")
            self.reset(stream.stream_id, ErrorCodes.INTERNAL_ERROR)
        finally:
            self._ended(stream)

    def _ended(self, stream: Http2Stream) -> None:
        del self._streams[stream.stream_id]
        if not stream.body_ended and stream.transport is not None and stream.writer.ended:
            # RFC 9113 §8.1: the answer is complete, and the rest of the request isn't needed.
            self.reset(stream.stream_id, ErrorCodes.NO_ERROR)
        if not self._streams:
            self._idle_since = self._loop.time()

    # --- sending ------------------------------------------------------------------------------

    def taken(self, stream_id: int, count: int) -> None:
        """`count` octets of a stream's body have been processed: open the windows by as many."""
        try:
            if count:
                self._h2.acknowledge_received_data(count, stream_id)
        except H2Error:
            return  # the stream, or the connection, is closed
        self._flush()

    def send_headers(self, stream_id: int, fields: Iterable[tuple[str, str]]) -> None:
        self._sent(lambda: self._h2.send_headers(stream_id, fields))

    def room(self, stream_id: int) -> int:
        """The octets that may be sent on a stream in one frame. Raises `ConnectionError` if it is closed."""
        try:
            window = self._h2.local_flow_control_window(stream_id)
        except H2Error as error:
            raise ConnectionResetError(str(error)) from None
        return min(window, self._h2.max_outbound_frame_size)

    def send_data(self, stream_id: int, data: bytes, *, end: bool) -> None:
        self._idle_frames = 0  # the client will send WINDOW_UPDATE for this
        self._sent(lambda: self._h2.send_data(stream_id, data, end_stream=end))

    def reset(self, stream_id: int, error: ErrorCodes = ErrorCodes.CANCEL) -> None:
        """End a stream, answered or not."""
        if stream_id in self._streams:
            self._streams[stream_id].lose("the stream was reset")
        try:
            self._h2.reset_stream(stream_id, error)
        except H2Error:
            return  # it is closed already
        self._flush()

    def _sent(self, send: Any) -> None:
        try:
            send()
        except H2Error as error:
            raise ConnectionResetError(str(error)) from None
        self._flush()

    async def drain(self) -> None:
        await self._writable.wait()
        if self.transport.is_closing():
            raise ConnectionResetError("the connection is closed")

    def _flush(self) -> None:
        data = self._h2.data_to_send()
        if data and not self.transport.is_closing():
            self.transport.write(data)


class Http2Stream:
    """One stream and its request, whose `protocol` is this: an `aspen.http.server.service.Exchange`."""

    ssl_context = None
    connected = True

    def __init__(
        self, connection: Http2Connection, stream_id: int, headers: Iterable[tuple[str, str]]
    ) -> None:
        self.connection = connection
        self.stream_id = stream_id
        self.service: HttpService = connection.service
        self.answer_headers: Mapping[str, str] = {}
        self.signal: StreamSignal | None = None
        self.window_open = asyncio.Event()
        self.stalled_since: float | None = None
        """Since when the client has no room for the answer."""
        self.body_ended = False
        self._broken = ""
        self._unread = 0
        self._reading_paused = False
        self.transport: asyncio.Transport | None = connection.transport
        """None once the stream is reset or its connection lost."""
        self.peername = connection.transport.get_extra_info("peername")
        self.sockname = connection.transport.get_extra_info("sockname")
        loop = asyncio.get_running_loop()
        self.payload = StreamReader(cast(Any, self), bounds.HTTP_READ_BUFFER_BYTES, loop=loop)
        self.writer = Http2Writer(self)
        self.task = loop.create_task(connection.answer(self))
        self.request = _request(self, headers, loop)

    # --- the body -----------------------------------------------------------------------------

    def body_arrived(self, data: bytes, counted: int) -> None:
        """`counted` is what the data took from the window, padding included."""
        if data and not self.body_ended:
            self.payload.feed_data(data)
        if self._reading_paused:
            self._unread += counted
        else:
            self.connection.taken(self.stream_id, counted)

    def end_body(self, broken: str = "") -> None:
        if not self.body_ended:
            self.body_ended = True
            self._broken = broken
            self.payload.feed_eof()

    def pause_reading(self) -> None:
        """Called while the handler reads slower than the client sends: the window stays closed."""
        self._reading_paused = True

    def resume_reading(self, resume_parser: bool = True) -> None:
        self._reading_paused = False
        if self._unread:
            unread, self._unread = self._unread, 0
            self.connection.taken(self.stream_id, unread)

    def cut_short(self, _payload: StreamReader) -> str | None:
        return self._broken or None

    # --- `Exchange` ---------------------------------------------------------------------------

    @property
    def client_uid(self) -> int | None:
        return self.connection.client_uid

    @client_uid.setter
    def client_uid(self, uid: int) -> None:
        self.connection.client_uid = uid

    def begin(self, answer_headers: Mapping[str, str]) -> None:
        self.answer_headers = answer_headers

    def discard_rest(self) -> None:
        """Nothing to do: the stream is reset after the answer."""

    def abort(self) -> None:
        self.connection.reset(self.stream_id)

    def lose(self, reason: str) -> None:
        """The client has cancelled its request or disconnected."""
        self.transport = None
        self.end_body(reason)
        self.window_open.set()
        if self.signal is not None:
            self.signal.end()


class Http2Writer(AbstractStreamWriter):
    """Writes one answer as frames."""

    def __init__(self, stream: Http2Stream) -> None:
        self._stream = stream
        self.output_size = 0
        self.begun = False
        self.ended = False

    async def write_headers(self, status_line: str, headers: CIMultiDict[str]) -> None:
        self._check()
        fields = [(":status", status_line.split(" ", 2)[1])]
        fields += [(name.lower(), value) for name, value in headers.items() if name.lower() not in _OF_HTTP1]
        self.begun = True
        self._stream.connection.send_headers(self._stream.stream_id, fields)

    async def write(self, chunk: bytes | bytearray | memoryview) -> None:
        await self._send(bytes(chunk), end=False)

    async def write_eof(self, chunk: bytes = b"") -> None:
        if not self.ended:
            self.ended = True
            await self._send(bytes(chunk), end=True)

    async def _send(self, data: bytes, *, end: bool) -> None:
        """Send within the client's flow-control window, and wait whenever it is full (RFC 9113 §5.2)."""
        stream, connection = self._stream, self._stream.connection
        self.output_size += len(data)
        while True:
            self._check()
            room = connection.room(stream.stream_id)
            if len(data) <= room:
                connection.send_data(stream.stream_id, data, end=end)
                await connection.drain()
                return
            if room > 0:
                connection.send_data(stream.stream_id, data[:room], end=False)
                data = data[room:]
                await connection.drain()
                continue
            stream.window_open.clear()
            stream.stalled_since = asyncio.get_running_loop().time()
            await stream.window_open.wait()
            stream.stalled_since = None

    def _check(self) -> None:
        if self._stream.transport is None:
            raise ConnectionResetError("the client has disconnected")

    async def drain(self) -> None:
        await self._stream.connection.drain()

    def enable_compression(self, encoding: str = "deflate", strategy: int | None = None) -> None:
        raise NotImplementedError("answers are sent as they are")

    def enable_chunking(self) -> None:
        """Nothing to do: frames have lengths."""


def _request(
    stream: Http2Stream, fields: Iterable[tuple[str, str]], loop: asyncio.AbstractEventLoop
) -> Request:
    """The stream's request in the form of HTTP/1.1 (RFC 9113 §8.3.1)."""
    pseudo: dict[str, str] = {}
    headers: CIMultiDict[str] = CIMultiDict()
    for name, value in fields:
        if name.startswith(":"):
            pseudo[name] = value
        elif name != "expect":  # the window already lets the client send its body
            headers.add(name, value)
    if ":authority" in pseudo:
        headers["Host"] = pseudo[":authority"]
    target = pseudo.get(":path", "")
    path, _, query = target.partition("?")
    message = RawRequestMessage(
        pseudo[":method"],
        target,
        HttpVersion11,
        CIMultiDictProxy(headers),
        tuple((name.encode("utf-8", "surrogateescape"), b"") for name in headers),
        False,
        None,
        False,
        False,
        URL.build(path=path, query_string=query, encoded=True),
    )
    return Request(message, stream.payload, cast(Any, stream), stream.writer, stream.task, loop)
