"""HTTP/1.1 connections (RFC 9112): a layer in front of aiohttp that enforces the limits of a public server.

    socket ──► HttpConnection ──┬── a small, complete request ──────────────┬──► dispatch.py
                                └──► aiohttp's protocol ──► `_handle` ──────┘

A small request that has arrived completely is dispatched at once (see `heads.py`). aiohttp serves the rest:
streams, bodies that are large or late, and everything unusual.

aiohttp is fed one request head (the request line and headers) at a time, and the body only as fast as the
handler reads it. The connection therefore always knows what it is waiting for, and can apply a deadline and a
size limit. It also acts as aiohttp's transport, which lets it replace aiohttp's error pages with JSON.

This module is compiled with mypyc, so its classes implement asyncio's interfaces without inheriting them.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, cast

import structlog
from aiohttp import web

from aspen.base import limits as defaults
from aspen.base.internal_errors import log_internal_error
from aspen.base.progress_timer import ProgressTimer, watch_reader
from aspen.errors import HttpError
from aspen.http.server.aiohttp_setup import ALREADY_SENT, LAST_ALREADY_SENT, create_protocol
from aspen.http.server.errors import problem, serialize_problem
from aspen.http.server.exchange import Exchange, Request
from aspen.http.server.heads import END_OF_HEAD, is_valid_host, read_head
from aspen.http.server.reply import Reply, Response
from aspen.http.server.service import SERVER_NAME, HttpService

log = structlog.get_logger("aspen.http")

# The node hands a connection without TLS to a worker after this many consecutive PUTs of packets.
FRONT_END_HANDOVER_PUTS: Final = 16
# If a client half-closes after incomplete headers, the parser gets this long to report an error.
_HTTP_PARSER_GRACE_MS: Final = 10

_MALFORMED: Final = (400, "bad_request", "the request is not well-formed HTTP/1.1")
_MAX_LINE_BYTES: Final = defaults.HTTP_HEADER_BYTES

# The lines of a chunked body (RFC 9112 §7.1).
_CHUNK_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,16})([ \t]*;[\t -~\x80-\xff]*)?\r\n")
_CHUNK_END: Final = re.compile(rb"\r\n")
_TRAILER: Final = re.compile(rb"([-!#$%&'*+.^`|~\w]+:[\t -~\x80-\xff]*)?\r\n")


class HttpConnection(Exchange):
    """One HTTP/1.1 connection, which serves its requests sequentially."""

    def __init__(self, service: HttpService) -> None:
        super().__init__(service)
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._head_bytes = 0
        """How many bytes at the start of `_received` have been fed to aiohttp as the next request head."""
        self._aiohttp: asyncio.Protocol | None = None
        """Created when the first request needs it: most connections carry only small requests."""
        self._request: web.BaseRequest | None = None
        """The request that aiohttp is serving, if any."""
        self._response_started = False
        self._is_starting_small = False
        self._is_serving_small = False
        self._keeps_alive = True
        """Whether that small request lets the connection stay open."""
        self._data_waiter: asyncio.Future[None] | None = None
        """A handler waits on this future until the client sends more data or closes the connection."""
        self._awaits_head = True
        self._is_first_request = True
        self._deadline: float | None = self._deadline_after(service.limits.head_ms)
        """The deadline for the next request to start, or for its head to be complete."""
        self._unread_bytes = 0
        """Unread bytes of the body, or of the current chunk."""
        self._next_line: re.Pattern[bytes] | None = None
        """In a chunked body, the pattern of the next framing line. Otherwise None."""
        self._waited_for_body = False
        """Whether we have had to wait for any part of the current body."""
        self._reading_paused = False
        self._upgraded = False
        self._stopping = False
        self._send_timer: ProgressTimer | None = None
        self._consecutive_packets = 0
        self._shutdown_done: asyncio.Future[None] | None = None
        """During shutdown, the server waits on this future for the current request."""

    def _deadline_after(self, ms: int) -> float:
        return time.monotonic() + ms / 1_000

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        if not self.service.admit(self, transport):
            self._close_with_error(503, "overloaded", "too many connections")
            self.abort()  # The pool doesn't track this connection, so don't wait for a TLS shutdown.

    def connection_lost(self, exc: Exception | None) -> None:
        self.service.release(self)
        self._finish_shutdown()
        self._stop_send_timer()
        self._wake_reader()
        super().connection_lost(exc)
        if self._aiohttp is not None:
            # Defer this, so that aiohttp first starts any request that it has been fed.
            self._loop.call_soon(self._aiohttp.connection_lost, exc)

    def pause_writing(self) -> None:
        self._start_send_timer()
        super().pause_writing()
        if self._aiohttp is not None:
            self._aiohttp.pause_writing()

    def resume_writing(self) -> None:
        self._stop_send_timer()
        super().resume_writing()
        if self._aiohttp is not None:
            self._aiohttp.resume_writing()

    def _start_send_timer(self) -> None:
        self._send_timer = watch_reader(
            self.get_extra_info("socket"), self.service.limits.send_ms, self.abort
        )

    def _stop_send_timer(self) -> None:
        if self._send_timer is not None:
            self._send_timer.cancel()
            self._send_timer = None

    def data_received(self, data: bytes) -> None:
        if self._upgraded:
            self._feed(data)
            return
        self._received += data
        if self._awaits_head:
            self.service.pool.mark_active(self)
            self._read_head()
        else:
            self._wake_reader()
            if len(self._received) > defaults.HTTP_READ_BUFFER_BYTES:
                self.pause_reading()

    def eof_received(self) -> bool:
        """Handle a half-close. The client may still be waiting for a response."""
        self.received_eof = True
        self._wake_reader()
        if self.signal is not None:
            self.signal.half_close()
        if self._awaits_head:
            self._read_head()
        # Returning True keeps the transport open for writing. TLS doesn't support that.
        return not self._upgraded and self.get_extra_info("sslcontext") is None

    def upgrade(self) -> None:
        """Pass all further data to aiohttp, after a protocol switch (RFC 9110 §7.8)."""
        self._upgraded = True
        self._resume_socket()
        self._feed(self._take_received(len(self._received)))

    def sweep(self, now: float) -> None:
        limits = self.service.limits
        if self._deadline is not None and self._deadline < now:
            if self._head_bytes:
                reason = f"the request's headers did not arrive within {limits.head_ms / 1_000:g} seconds"
                self._close_with_error(408, "timeout", reason)
            self.close()

    def waits_for_client(self) -> bool:
        return self._awaits_head or self._data_waiter is not None or super().waits_for_client()

    def evict(self) -> None:
        self.close()  # with TLS, this sends close_notify
        self.abort()

    def stop(self) -> None:
        if self._stopping:
            return
        self._stopping = True
        if self._request is None and (self._awaits_head or self.is_closing()):
            self.close()
            if not self._has_unsent_data():
                self.abort()  # Don't wait for an idle client to close its side.
        elif self.signal is not None:
            super().stop()
        elif self._request is None:  # This is a small request, or aiohttp is about to start the handler.
            self._shutdown_done = self._loop.create_future()
            self.service.tasks.add(self._shutdown_done)

    def _finish_shutdown(self) -> None:
        if self._shutdown_done is not None:
            self.service.tasks.discard(self._shutdown_done)
            self._shutdown_done.cancel()

    # --- request sequencing -------------------------------------------------------------------

    def _read_head(self) -> None:
        """Start a small request, or else feed aiohttp what has arrived of the next head, but no more."""
        received = self._received
        fed_bytes = self._head_bytes
        limits = self.service.limits
        if not fed_bytes and received.startswith((b"\r", b"\n")):
            received = self._received = received.lstrip(b"\r\n")  # RFC 9112 §2.2
        # The blank line that ends the head may straddle two reads, so search from 3 bytes back.
        blank_line = received.find(END_OF_HEAD, fed_bytes - 3 if fed_bytes > 3 else 0)
        is_complete = blank_line >= 0
        end = blank_line + len(END_OF_HEAD) if is_complete else len(received)
        if end > limits.head_bytes:
            self._reject_long_head()
            return
        if is_complete and not fed_bytes and self._try_small_request(end):
            return
        # The HTTP/2 preface ("PRI * …", RFC 9113 §3.4) continues after its blank line, and aiohttp rejects it
        # only after seeing all of it. Treat it as an incomplete head, so that aiohttp is fed the rest.
        if is_complete and received[:4] != b"PRI ":
            self._awaits_head = False
            self._head_bytes = end
            self._feed(bytes(received[fed_bytes:end]))
            return
        if received and not fed_bytes and not self._is_first_request:
            # The next request has begun, so replace the keep-alive deadline with the deadline for the head.
            self._deadline = self._deadline_after(limits.head_ms)
        self._head_bytes = len(received)
        if received:
            self._feed(bytes(received[fed_bytes:]))
        else:
            self._mark_idle()
        if self.received_eof:
            # Give the parser a moment to report an error in the incomplete head.
            delay_s = _HTTP_PARSER_GRACE_MS / 1_000 if self._head_bytes else 0
            self._loop.call_later(delay_s, self.close)
        else:
            self._resume_socket()

    def _reject_long_head(self) -> None:
        """Reject an oversized head, with the same error no matter how much excess data has arrived."""
        max_bytes = self.service.limits.head_bytes
        self._head_bytes = max_bytes + 1
        if self._head_error() == _MALFORMED:
            self._close_with_error(431, "head_too_large", f"more than {max_bytes} bytes of headers")
        else:
            self._reject(*self._head_error())

    def _head_error(self) -> tuple[int, str, str]:
        """Return the status, error code and reason for a rejected request head."""
        lines = self._received[: self._head_bytes].rstrip().split(b"\r\n")
        if len(lines[0]) > _MAX_LINE_BYTES:
            return 414, "target_too_long", f"the request line is longer than {_MAX_LINE_BYTES} bytes"
        if max(map(len, lines)) > _MAX_LINE_BYTES:
            return 431, "head_too_large", f"a header line is longer than {_MAX_LINE_BYTES} bytes"
        if len(lines) > 1 + defaults.HTTP_HEADERS:
            return 431, "head_too_large", f"more than {defaults.HTTP_HEADERS} headers"
        return _MALFORMED

    def _reject(self, status: int, code: str, reason: str) -> None:
        """Send an error and close. The response is HTTP/1.0, because the client's version may be unknown."""
        headers = {"Connection": "close", "Server": SERVER_NAME}
        self._send(problem(status, code, reason).serialize(headers, "HTTP/1.0"))
        self.close()

    def _close_with_error(self, status: int, code: str, reason: str) -> None:
        """Like `_reject`, but with a minimal HTTP/1.1 response."""
        self._send(serialize_problem(status, code, reason))
        self.close()

    def _await_next_request(self, keep_alive: bool) -> None:
        if keep_alive and not self._stopping and not self.is_closing():
            self._request = None
            self._deadline = self._deadline_after(self.service.limits.keepalive_ms)
            self._awaits_head = True
            if self._received or self.received_eof or self._reading_paused:
                self._read_head()
            else:
                self._mark_idle()
        else:
            self.close()

    def _mark_idle(self) -> None:
        # Idle connections can be evicted, which would truncate a response that is still buffered.
        if not self._is_first_request and not self._has_unsent_data():
            self.service.pool.mark_idle(self)

    def _has_unsent_data(self) -> bool:
        return self._buffered_bytes() > 0

    # --- small requests -----------------------------------------------------------------------

    def _try_small_request(self, head_bytes: int) -> bool:
        """Start the first request in the buffer. Return False if it needs aiohttp."""
        received = self._received
        head = read_head(bytes(received[:head_bytes]))
        # Only aiohttp can hold a response back until the client has read the earlier ones.
        if head is None or self.stalled_since is not None:
            return False
        end = head_bytes + head.body_bytes
        if end > len(received):
            return False
        self._consecutive_packets = 0 if head.packet_key() is None else self._consecutive_packets + 1
        if self._consecutive_packets > FRONT_END_HANDOVER_PUTS and self._try_hand_over():
            return True
        body = bytes(received[head_bytes:end]) if head.body_bytes else b""
        request = Request(head.method, head.target, head.headers, body, self)
        start = self.service.find_handling(request)
        if start is None:
            return False
        del received[:end]
        self._awaits_head = False
        self._is_first_request = False
        self._deadline = None
        self._is_serving_small = True
        self._keeps_alive = head.keeps_alive
        self._is_starting_small = True
        start()
        self._is_starting_small = False
        return True

    def _try_hand_over(self) -> bool:
        """Move the connection to a front-end worker, which takes the signature checks off this process."""
        try_hand_over = self.service.try_hand_over
        if try_hand_over is None or self._has_unsent_data() or self.is_closing():
            return False
        return try_hand_over(self.transport, bytes(self._received))

    def send_reply(self, reply: Reply) -> None:
        keep_alive = self._keeps_alive and not reply.closes
        if not keep_alive:
            self.response_headers["Connection"] = "close"
        self.resize_reservation(len(reply.body))
        response = reply.serialize(self.response_headers)
        # If all requests of one iteration are read before any is answered, a busy client or proxy is woken
        # once instead of for each. The delay also gives other connections a turn between pipelined requests.
        if self._is_starting_small or self._received:
            self._loop.call_soon(self._finish_small_request, response, keep_alive)
        else:
            self._finish_small_request(response, keep_alive)

    def _finish_small_request(self, response: bytes, keep_alive: bool) -> None:
        self._send(response)
        self.end_reservation()
        self._is_serving_small = False
        self._await_next_request(keep_alive)

    # --- requests that aiohttp serves ---------------------------------------------------------

    def _feed(self, data: bytes) -> None:
        try:
            (self._aiohttp or self._start_aiohttp()).data_received(data)
        except Exception:
            # A bug in the parser must not affect more than this connection.
            log_internal_error(log, "http_parser_failed")
            self._close_with_error(*_MALFORMED)

    def _start_aiohttp(self) -> asyncio.Protocol:
        keep_alive = self._serves_many_requests()
        protocol = create_protocol(self._handle, self.service.request_factory, keep_alive=keep_alive)
        self._aiohttp = protocol
        protocol.connection_made(cast(Any, self))
        if self.stalled_since is not None:
            protocol.pause_writing()
        return protocol

    def _serves_many_requests(self) -> bool:
        return True

    async def _handle(self, parsed: web.BaseRequest) -> web.StreamResponse:
        task = asyncio.current_task(self._loop)
        assert task is not None
        self.service.tasks.add(task)
        del self._received[: self._head_bytes]
        self._head_bytes = 0
        self._request = parsed
        self._response_started = False
        request = Request(parsed.method, parsed.raw_path, parsed.headers, None, self)
        request.for_streaming = parsed
        try:
            if not self._start_request(request, parsed):
                self._reject(*_MALFORMED)
            elif not all(map(is_valid_host, request.headers.getall("Host", ()))):  # RFC 9112 §3.2
                self._reject(400, "bad_request", "the Host header is not a valid host name or address")
            else:
                keep_alive = await self._respond(parsed, await self.service.answer(request))
                await self._discard_body()
                self.end_reservation()
                # Reuse the connection only if aiohttp agrees that the request has ended.
                self._await_next_request(keep_alive and parsed.content.is_eof())
        except ConnectionError:
            self.close()
        except Exception:
            log_internal_error(log, "request_failed")
            self._on_internal_error()
        finally:
            self.service.tasks.discard(task)
            if self._request is parsed:  # Otherwise the reservation may be that of the next request.
                self.end_reservation()
        return ALREADY_SENT if self._serves_many_requests() else LAST_ALREADY_SENT

    async def _respond(self, request: web.BaseRequest, answer: Response) -> bool:
        """Send or finish a response, and return True if it leaves the connection open."""
        response: web.StreamResponse
        if isinstance(answer, Reply):
            self.resize_reservation(len(answer.body))
            is_ordinary = request.keep_alive and request.version == (1, 1) and request.method != "HEAD"
            if is_ordinary and not answer.closes and self.stalled_since is None:
                self._send(answer.serialize(self.response_headers))  # aiohttp would take a dozen coroutines.
                return True
            response = answer.for_aiohttp()
        else:
            response = answer
        if "Transfer-Encoding" in request.headers and request.version < (1, 1):
            response.force_close()  # A proxy may disagree on where the request ends (RFC 9112 §6.1).
        if not response.prepared:
            response.headers.update(self.response_headers)
            await response.prepare(request)
        await response.write_eof()
        return bool(response.keep_alive)

    def _start_request(self, request: Request, parsed: web.BaseRequest) -> bool:
        """Prepare to read the body. Return False if its framing is ambiguous."""
        self._consecutive_packets = 0
        self._deadline = None
        self._waited_for_body = False
        self._is_first_request = False
        headers = request.headers
        if "Transfer-Encoding" in headers:
            self._next_line = _CHUNK_SIZE
            # aiohttp has checked that the last coding is `chunked`, except when the header is empty. Require
            # that no such header is empty, and that aiohttp expects a body.
            return all(headers.getall("Transfer-Encoding")) and not parsed.content.is_eof()
        try:
            length = int(headers.get("Content-Length", 0))
        except ValueError:  # `int` rejects a number with thousands of digits, even if they are zeros.
            return False
        if not length:
            request.body = b""
        elif parsed.content.is_eof():
            # aiohttp expects no body, for example after CONNECT, and would parse it as the next request.
            return False
        elif length <= len(self._received) and length <= defaults.HTTP_READ_BUFFER_BYTES:
            request.body = body = self._take_received(length)
            self._feed(body)
        else:
            self._unread_bytes = length
        return True

    def _on_internal_error(self) -> None:
        if self._response_started:
            self.abort()
        else:
            self._reject(500, "internal", "internal error; see the server log")

    async def _discard_body(self) -> None:
        limits = self.service.limits
        if self._unread_bytes or self._next_line:
            # Closing with unread data resets the connection, and the client might lose the response.
            self._waited_for_body = True  # This suppresses `100 Continue` while the body is discarded.
            discard_budget = len(self._received) + limits.discard_bytes
            with suppress(HttpError, TimeoutError):
                async with asyncio.timeout(limits.discard_ms / 1_000):
                    while discard_budget >= 0 and (chunk := await self.read()):
                        discard_budget -= len(chunk)

    # --- the body -----------------------------------------------------------------------------

    async def read(self) -> bytes:
        while self._next_line and not self._unread_bytes:
            await self._read_line(self._next_line)
        while self._unread_bytes and not self._received:
            await self._wait_for_data()
        chunk = self._take_received(min(self._unread_bytes, defaults.HTTP_READ_BUFFER_BYTES))
        self._unread_bytes -= len(chunk)
        if chunk and self._request is not None and not self._next_line:
            self._feed(chunk)  # The parser counts body bytes to find the end of the request.
            self._request.content.read_nowait()  # Discard aiohttp's copy of the chunk.
        return chunk

    def _take_received(self, max_bytes: int) -> bytes:
        taken = bytes(self._received[:max_bytes])
        del self._received[:max_bytes]
        return taken

    def _wake_reader(self) -> None:
        if self._data_waiter is not None and not self._data_waiter.done():
            self._data_waiter.set_result(None)

    async def _read_line(self, pattern: re.Pattern[bytes]) -> None:
        """Parse one framing line of a chunked body.

        Chunks are parsed here because aiohttp wouldn't report malformed ones to a handler.
        """
        await asyncio.sleep(0)  # Thousands of small chunks must not starve other connections.
        while b"\n" not in self._received and len(self._received) < _MAX_LINE_BYTES:
            await self._wait_for_data()
        line = pattern.match(self._received, 0, _MAX_LINE_BYTES)
        if line is None:
            if not self._waited_for_body:  # The malformed line arrived together with the head.
                self._reject(*_MALFORMED)
            raise HttpError(400, "bad_body", "the body's chunks are malformed", close=True)
        if pattern is _CHUNK_SIZE:
            self._unread_bytes = int(line[1], 16)
            self._next_line = _CHUNK_END if self._unread_bytes else _TRAILER
        elif pattern is _CHUNK_END:
            self._next_line = _CHUNK_SIZE
        elif line[1] is None:  # The empty line after the trailers ends the body.
            self._next_line = None
            self._feed(b"0\r\n\r\n")  # aiohttp was fed no chunks, so it sees an empty body.
        del self._received[: line.end()]

    async def _wait_for_data(self) -> None:
        request = cast(web.BaseRequest, self._request)
        is_first_wait = not self._waited_for_body
        self._waited_for_body = True
        if is_first_wait and (expectation := request.headers.get("Expect")) is not None:
            # RFC 9110 §10.1.1: the client waits for this before it sends its body.
            if expectation.strip().lower() != "100-continue":
                raise HttpError(417, "expectation", "only Expect: 100-continue is supported", close=True)
            if request.version >= (1, 1):
                self._send(b"HTTP/1.1 100 Continue\r\n\r\n")
        if self.received_eof:
            reason = "the client closed the connection before the end of the body"
            raise HttpError(400, "bad_body", reason, close=True)
        self._resume_socket()
        if self.transport is None:
            raise ConnectionResetError("the client has disconnected")
        self._data_waiter = self._loop.create_future()
        try:
            await self._data_waiter
        finally:
            self._data_waiter = None

    # --- the socket ---------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._request is None and not self._is_serving_small:
            # No handler is running, so aiohttp is writing its parser's error page. Replace that with JSON.
            self._reject(*self._head_error())
        else:
            self._response_started = True
            self._send(bytes(data))

    def writelines(self, parts: Iterable[bytes]) -> None:
        self.write(b"".join(parts))

    def _send(self, data: bytes) -> None:
        already_sent = self.bytes_sent_early
        self.bytes_sent_early = 0
        if self.transport is not None and not self.transport.is_closing():
            self._written_bytes += len(data)
            self.transport.write(data[already_sent:] if already_sent else data)
            # A chunk of a streamed response may turn out to be larger than the reservation.
            if self.reservation is not None and self._buffered_bytes() > self.reservation.size_bytes:
                self.resize_reservation(self._buffered_bytes())

    def pause_reading(self) -> None:
        if self.transport is not None and not self._reading_paused:
            self._reading_paused = True
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        if self._upgraded:
            self._resume_socket()

    def _resume_socket(self) -> None:
        if self.transport is not None and self._reading_paused:
            self._reading_paused = False
            self.transport.resume_reading()

    def close(self) -> None:
        super().close()
        self._finish_shutdown()


class SingleRequestConnection(HttpConnection):
    """The HTTP/1.1 server behind an HTTP/2 stream that needs aiohttp.

    It doesn't join the connection pool, because its HTTP/2 connection is already counted there.
    """

    def connection_made(self, transport: Any) -> None:
        Exchange.connection_made(self, transport)

    def _serves_many_requests(self) -> bool:
        return False

    def _try_small_request(self, head_bytes: int) -> bool:
        return False

    def _start_send_timer(self) -> None:
        """The HTTP/2 connection enforces the deadlines of its streams."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        # Before the request starts, only aiohttp asks for the socket, to set TCP_NODELAY once more.
        if self.transport is None or (name == "socket" and self._request is None):
            return default
        return self.transport.get_extra_info(name, default)

    def _await_next_request(self, keep_alive: bool) -> None:
        self.close()
        self._request = None  # The request refers to this object, and a cycle would have to be collected.
