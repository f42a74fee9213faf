"""HTTP/1.1 connections (RFC 9112): a layer in front of aiohttp that enforces the limits of a public server.

    socket ──► HttpConnection ──► aiohttp's protocol ──► Exchange._handle ──► handler

aiohttp is fed one request head (the request line and headers) at a time, and the body only as fast as the
handler reads it. The connection therefore always knows what it is waiting for, and can apply a deadline and a
size limit.

The connection also acts as aiohttp's transport. That lets it replace aiohttp's error pages with JSON.

Only the PUT fast path (`put_fast_path.py`) bypasses aiohttp. Handlers see an `HttpConnection` through its
base class, `Exchange`. Each HTTP/2 stream is served by a separate `HttpConnection` (see `http2.py`).

This module uses only aiohttp's public interface.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from email.utils import formatdate
from functools import lru_cache
from typing import Any, Final, cast

import structlog
from aiohttp import web

from aspen import limits as defaults
from aspen.base.internal_errors import log_internal_error
from aspen.base.linux import TCP_NOTSENT_LOWAT
from aspen.base.progress_timer import ProgressTimer, watch_reader
from aspen.errors import HttpError
from aspen.http.server.errors import problem, serialize_problem
from aspen.http.server.put_fast_path import is_valid_host, read_put
from aspen.http.server.response_budget import Reservation
from aspen.http.server.service import SERVER_NAME, HttpService, Request, StreamSignal
from aspen.telemetry.tracing import CURRENT

log = structlog.get_logger("aspen.http")

_EXCHANGE: Final[web.RequestKey[Exchange]] = web.RequestKey("exchange")
_OPTIONS: Final[Mapping[str, Any]] = {
    "lingering_time": 0,  # `_finish_request` drains unread bodies.
    "tcp_keepalive": False,  # Connections inherit this option from the listening socket.
    "max_headers": defaults.HTTP_HEADERS,
    "read_bufsize": defaults.HTTP_READ_BUFFER_BYTES,
    "auto_decompress": False,
    "access_log": None,
    "logger": logging.Logger("aiohttp", logging.CRITICAL),
}
_MALFORMED: Final = (400, "bad_request", "the request is not well-formed HTTP/1.1")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")  # RFC 9110 §5.5 allows a tab in a value
_END_OF_HEAD: Final = b"\r\n\r\n"

# The lines of a chunked body (RFC 9112 §7.1).
_CHUNK_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,16})([ \t]*;[\t -~\x80-\xff]*)?\r\n")
_CHUNK_END: Final = re.compile(rb"\r\n")
_TRAILER: Final = re.compile(rb"([-!#$%&'*+.^`|~\w]+:[\t -~\x80-\xff]*)?\r\n")


class _AlreadySent(web.StreamResponse):
    """A no-op response, returned to aiohttp after we have sent the real one ourselves."""

    def __init__(self, *, keep_alive: bool) -> None:
        super().__init__()
        self._expects_next_request = keep_alive

    @property
    def keep_alive(self) -> bool:
        return self._expects_next_request

    async def prepare(self, request: Request) -> None:
        pass

    async def write_eof(self, data: bytes = b"") -> None:
        pass


class Exchange(asyncio.Transport, ABC):
    """The current request and response of a connection, as seen by handlers."""

    _ALREADY_SENT = _AlreadySent(keep_alive=True)
    _AIOHTTP_KEEPALIVE_S = 1e8  # In effect never: `sweep` closes idle connections.

    def __init__(self, service: HttpService, max_line_bytes: int) -> None:
        self.service = service
        self.transport: asyncio.Transport | None = None
        """None if the client has disconnected."""
        self.host = ""
        """The address of the connection's peer."""
        self.response_headers: Mapping[str, str] = {}
        """Headers to add to the response. A handler that streams its response must add them itself."""
        self.signal: StreamSignal | None = None
        """The signal of the streaming response in progress, if any."""
        self.client_uid: int | None = None
        """The local user ID of the client, cached after the first lookup (`operators.client_uid`)."""
        self.body: bytes | None = None
        """The whole body if it arrived with the head, as small bodies do. Otherwise use `read`."""
        self.bytes_sent_early = 0
        """How many bytes of the response were sent early, to probe for the client (see `presence.py`)."""
        self.stalled_since: float | None = None
        """The time at which the write buffer filled up, or None if the client is keeping up."""
        self.reservation: Reservation | None = None
        """The memory that the current request has reserved for its response, or is waiting for."""
        self._unflushed: tuple[Reservation, ...] = ()
        """The reservations of finished requests whose responses are still in the write buffer."""
        self._written_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._max_line_bytes = max_line_bytes
        self._aiohttp: asyncio.Protocol | None = None
        """Created when the first request needs it: most connections carry only a fast-path PUT."""
        self._received = bytearray()
        self._head_bytes = 0
        """How many bytes at the start of `_received` have been fed to aiohttp as the next request head."""
        self.received_eof = False
        self._data_waiter: asyncio.Future[None] | None = None
        """A handler waits on this future until the client sends more data or closes the connection."""
        self._request: Request | None = None
        self._in_fast_put = False
        """Whether a PUT is being answered on the fast path, which has no `_request`."""
        self._response_started = False

    @abstractmethod
    async def read(self) -> bytes:
        """Return the next chunk of the body, or b"" at its end. Raises `HttpError` or `ConnectionError`."""

    @abstractmethod
    def _send(self, data: bytes) -> None:
        """Send part of a response, in HTTP/1 format."""

    def _start_request(self, request: Request) -> bool:
        """Prepare to read the body of a parsed request. Return False if the body's framing is ambiguous."""
        return True

    async def _finish_request(self, request: Request, keep_alive: bool) -> None:
        self._close_after_response()

    def _close_after_response(self) -> None:
        """Close the connection after a complete response."""
        self.close()

    @abstractmethod
    def _on_internal_error(self) -> None:
        """End the exchange after an unexpected exception."""

    async def _handle(self, request: Request) -> web.StreamResponse:
        service = self.service
        task = asyncio.current_task(self._loop)
        assert task is not None
        service.tasks.add(task)
        del self._received[: self._head_bytes]
        self._head_bytes = 0
        self._request = request
        self._response_started = False
        request[_EXCHANGE] = self
        try:
            if not self._start_request(request):
                self._reject(*_MALFORMED)
                return self._ALREADY_SENT
            if not all(map(is_valid_host, request.headers.getall("Host", ()))):  # RFC 9112 §3.2
                self._reject(400, "bad_request", "the Host header is not a valid host name or address")
                return self._ALREADY_SENT
            response = await service.answer(request, self)
            if self.reservation is not None and isinstance(response, web.Response):
                service.response_budget.resize(self.reservation, response.content_length or 0)
            if "Transfer-Encoding" in request.headers and request.version < (1, 1):
                response.force_close()  # A proxy may disagree on where the request ends (RFC 9112 §6.1).
            # aiohttp passes every response through a dozen coroutines. The common case is a complete response
            # on a keep-alive connection, so write that directly. This saves a seventh of the time of a GET.
            if (
                type(response) is web.Response
                and response.keep_alive is None
                and request.keep_alive
                and request.version == (1, 1)
                and request.method != "HEAD"
                and self.stalled_since is None
            ):
                self._send(serialize_response(response, "HTTP/1.1", self.response_headers))
                await self._finish_request(request, keep_alive=True)
            else:
                if not response.prepared:
                    response.headers.update(self.response_headers)
                    await response.prepare(request)
                await response.write_eof()
                await self._finish_request(request, bool(response.keep_alive))
        except ConnectionError:
            self.close()
        except Exception:
            log_internal_error(log, "request_failed")
            self._on_internal_error()
        finally:
            service.tasks.discard(task)
            if self.reservation is not None:
                self._unflushed += (self.reservation,)
                self.reservation = None
                self._release_if_flushed()
        return self._ALREADY_SENT

    def _feed(self, data: bytes) -> None:
        try:
            (self._aiohttp or self._start_aiohttp()).data_received(data)
        except Exception:
            # A bug in the parser must not affect more than this connection.
            log_internal_error(log, "http_parser_failed")
            self._close_with_error(*_MALFORMED)

    def _start_aiohttp(self) -> asyncio.Protocol:
        server = web.Server(
            self._handle,
            request_factory=self.service.request_factory,
            keepalive_timeout=self._AIOHTTP_KEEPALIVE_S,
            max_line_size=self._max_line_bytes,
            max_field_size=self._max_line_bytes,
            **_OPTIONS,
        )
        self._aiohttp = protocol = server()
        protocol.connection_made(self)
        if self.stalled_since is not None:
            protocol.pause_writing()
        return protocol

    def _take_received(self, max_bytes: int) -> bytes:
        taken = bytes(self._received[:max_bytes])
        del self._received[:max_bytes]
        return taken

    async def _wait_for_data(self) -> None:
        """Wait until the client sends more data or closes the connection."""
        if self.transport is None:
            raise ConnectionResetError("the client has disconnected")
        self._data_waiter = self._loop.create_future()
        try:
            await self._data_waiter
        finally:
            self._data_waiter = None

    def _wake_reader(self) -> None:
        if self._data_waiter is not None and not self._data_waiter.done():
            self._data_waiter.set_result(None)

    def _head_error(self) -> tuple[int, str, str]:
        """Return the status, error code and reason for a rejected request head."""
        lines = self._received[: self._head_bytes].rstrip().split(b"\r\n")
        if len(lines[0]) > self._max_line_bytes:
            return 414, "target_too_long", f"the request line is longer than {self._max_line_bytes} bytes"
        if max(map(len, lines)) > self._max_line_bytes:
            return 431, "head_too_large", f"a header line is longer than {self._max_line_bytes} bytes"
        if len(lines) > 1 + defaults.HTTP_HEADERS:
            return 431, "head_too_large", f"more than {defaults.HTTP_HEADERS} headers"
        return _MALFORMED

    def _reject(self, status: int, code: str, reason: str) -> None:
        """Send an error and close. The response is HTTP/1.0, because the client's version may be unknown."""
        headers = {"Connection": "close", "Server": SERVER_NAME}
        self._send(serialize_response(problem(status, code, reason), "HTTP/1.0", headers))
        self._close_after_response()

    def _close_with_error(self, status: int, code: str, reason: str) -> None:
        """Like `_reject`, but with a minimal HTTP/1.1 response."""
        self._send(serialize_problem(status, code, reason))
        self._close_after_response()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.stalled_since = None
        self._wake_reader()
        if self.reservation is not None:
            self.service.response_budget.withdraw(self.reservation)
        self._release_if_flushed()
        if self.signal is not None:
            self.signal.end()
        if self._aiohttp is not None:
            # Defer this, so that aiohttp first starts any request that it has been fed.
            self._loop.call_soon(self._aiohttp.connection_lost, exc)

    def pause_writing(self) -> None:
        self.stalled_since = self._loop.time()
        if self._aiohttp is not None:
            self._aiohttp.pause_writing()

    def resume_writing(self) -> None:
        self.stalled_since = None
        self._release_if_flushed()
        if self._aiohttp is not None:
            self._aiohttp.resume_writing()

    # --- the budget for large responses -------------------------------------------------------

    async def reserve_memory(self, client: Hashable, size_bytes: int) -> None:
        """Reserve memory until the response has been sent. Raises `HttpError` or `ConnectionError`."""
        if self.is_closing():
            raise ConnectionResetError("the client has disconnected")
        # Otherwise the kernel would buffer megabytes for each slow reader. The budget wouldn't count them,
        # but a container's memory limit does.
        self.get_extra_info("socket").setsockopt(
            socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, defaults.RESPONSE_KERNEL_UNSENT_BYTES
        )
        self.reservation = Reservation(client, self, size_bytes)
        self.service.in_flight -= 1  # Waiters have their own limit, so that they can't crowd out the rest.
        try:
            await self.service.response_budget.acquire(self.reservation)
        finally:
            self.service.in_flight += 1

    @property
    def flushed_bytes(self) -> int:
        """The number of bytes that have left the write buffer so far."""
        return self._written_bytes - self._buffered_bytes()

    def _buffered_bytes(self) -> int:
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def _cover_write_buffer(self, reservation: Reservation) -> None:
        """Enlarge the reservation if a chunk of a streamed response has turned out to be larger."""
        if self._buffered_bytes() > reservation.size_bytes:
            self.service.response_budget.resize(reservation, self._buffered_bytes())

    def _release_if_flushed(self) -> None:
        if self.stalled_since is None:
            for reservation in self._unflushed:
                self.service.response_budget.release(reservation)
            self._unflushed = ()

    # --- aiohttp's transport ------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._request is None and not self._in_fast_put:
            # No handler is running, so aiohttp is writing its parser's error page. Replace that with JSON.
            self._reject(*self._head_error())
        else:
            self._response_started = True
            self._send(bytes(data))

    def is_closing(self) -> bool:
        return self.transport is None or self.transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if self.transport is None else self.transport.get_extra_info(name, default)


class HttpConnection(Exchange, asyncio.Protocol):
    """One HTTP/1.1 connection, which serves its requests sequentially."""

    def __init__(self, service: HttpService) -> None:
        super().__init__(service, defaults.HTTP_HEADER_BYTES)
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
        self._consecutive_fast_puts = 0
        self._shutdown_done: asyncio.Future[None] | None = None
        """During shutdown, the server waits on this future for a request that has no task."""

    def _deadline_after(self, ms: int) -> float:
        return self._loop.time() + ms / 1_000

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.host = transport.get_extra_info("peername")[0]
        if not self.service.admit(self, transport):
            self._close_with_error(503, "overloaded", "too many connections")
            self.abort()  # The pool doesn't track this connection, so don't wait for a TLS shutdown.

    def connection_lost(self, exc: Exception | None) -> None:
        self.service.release(self)
        self._finish_shutdown()
        self._stop_send_timer()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        self._start_send_timer()
        super().pause_writing()

    def resume_writing(self) -> None:
        self._stop_send_timer()
        super().resume_writing()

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
        return self._awaits_head or self._data_waiter is not None or self.stalled_since is not None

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
        elif self._request is None:  # This is a fast-path PUT, or aiohttp is about to start the handler.
            self._shutdown_done = self._loop.create_future()
            self.service.tasks.add(self._shutdown_done)
        elif self.signal is not None:
            self.signal.end()
            if self.stalled_since is not None:
                self.abort()

    def _finish_shutdown(self) -> None:
        if self._shutdown_done is not None:
            self.service.tasks.discard(self._shutdown_done)
            self._shutdown_done.cancel()

    # --- request sequencing -------------------------------------------------------------------

    def _read_head(self) -> None:
        """Feed aiohttp what has arrived of the next request head, but nothing beyond its end."""
        received = self._received
        fed_bytes = self._head_bytes
        limits = self.service.limits
        if not fed_bytes and received.startswith((b"\r", b"\n")):
            received = self._received = received.lstrip(b"\r\n")  # RFC 9112 §2.2
        if not fed_bytes and received.startswith(b"PUT ") and self._try_fast_put():
            return
        # The blank line that ends the head may straddle two reads, so search from 3 bytes back.
        blank_line = received.find(_END_OF_HEAD, fed_bytes - 3 if fed_bytes > 3 else 0)
        is_complete = blank_line >= 0
        end = blank_line + len(_END_OF_HEAD) if is_complete else len(received)
        if end > limits.head_bytes:
            self._reject_long_head()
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
            delay_s = defaults.HTTP_PARSER_GRACE_MS / 1_000 if self._head_bytes else 0
            self._loop.call_later(delay_s, self.close)
        else:
            self._resume_socket()

    def _reject_long_head(self) -> None:
        """Reject an oversized head, with the same error no matter how much excess data has arrived."""
        max_bytes = self.service.limits.head_bytes
        self._head_bytes = max_bytes + 1
        if self._head_error() is _MALFORMED:
            self._close_with_error(431, "head_too_large", f"more than {max_bytes} bytes of headers")
        else:
            self._reject(*self._head_error())

    def _try_fast_put(self) -> bool:
        """Hand the received data to the PUT fast path. Return True if the fast path accepts it."""
        put = read_put(self._received)
        service = self.service
        if put is None or self.stalled_since is not None:
            return False
        if self._consecutive_fast_puts >= defaults.FRONT_END_HANDOVER_PUTS and self._try_hand_over():
            return True
        if not service.try_fast_put(self, put):
            return False
        self._consecutive_fast_puts += 1
        self._received.clear()
        self._awaits_head = False
        self._is_first_request = False
        self._deadline = None
        self._in_fast_put = True
        service.in_flight += 1
        return True

    def _try_hand_over(self) -> bool:
        """Move the connection to a front-end worker, which takes the signature checks off this process."""
        try_hand_over = self.service.try_hand_over
        if try_hand_over is None or self._has_unsent_data() or self.is_closing():
            return False
        return try_hand_over(self.transport, bytes(self._received))

    def answer_put(self, data: bytes) -> None:
        """Send the serialized response to a fast-path PUT."""
        self._in_fast_put = False
        self.service.in_flight -= 1
        self._send(data)
        self._await_next_request(keep_alive=True)

    def _start_request(self, request: Request) -> bool:
        self._consecutive_fast_puts = 0
        self._deadline = None
        self.body = None
        self._waited_for_body = False
        self._is_first_request = False
        headers = request.headers
        if "Transfer-Encoding" in headers:
            self._next_line = _CHUNK_SIZE
            # aiohttp has checked that the last coding is `chunked`, except when the header is empty. Require
            # that no such header is empty, and that aiohttp expects a body.
            return all(headers.getall("Transfer-Encoding")) and not request.content.is_eof()
        try:
            length = int(headers.get("Content-Length", 0))
        except ValueError:  # `int` rejects a number with thousands of digits, even if they are zeros.
            return False
        if not length:
            self.body = b""
        elif request.content.is_eof():
            # aiohttp expects no body, for example after CONNECT, and would parse it as the next request.
            return False
        elif length <= len(self._received) and length <= defaults.HTTP_READ_BUFFER_BYTES:
            self.body = self._take_received(length)
            self._feed(self.body)
        else:
            self._unread_bytes = length
        return True

    def _on_internal_error(self) -> None:
        if self._response_started:
            self.abort()
        else:
            self._reject(500, "internal", "internal error; see the server log")

    async def _finish_request(self, request: Request, keep_alive: bool) -> None:
        limits = self.service.limits
        if self._unread_bytes or self._next_line:
            # Closing with unread data resets the connection, and the client might lose the response.
            self._waited_for_body = True  # This suppresses `100 Continue` while the body is discarded.
            discard_budget = len(self._received) + limits.discard_bytes
            with suppress(HttpError, TimeoutError):
                async with asyncio.timeout(limits.discard_ms / 1_000):
                    while discard_budget >= 0 and (chunk := await self.read()):
                        discard_budget -= len(chunk)
        # Reuse the connection only if aiohttp agrees that the request has ended.
        self._await_next_request(keep_alive=keep_alive and request.content.is_eof())

    def _await_next_request(self, *, keep_alive: bool) -> None:
        if keep_alive and not self._stopping and not self.is_closing():
            self._request = None
            self.body = None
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

    async def _read_line(self, pattern: re.Pattern[bytes]) -> None:
        """Parse one framing line of a chunked body.

        Chunks are parsed here because aiohttp wouldn't report malformed ones to a handler.
        """
        await asyncio.sleep(0)  # Thousands of small chunks must not starve other connections.
        while b"\n" not in self._received and len(self._received) < self._max_line_bytes:
            await self._wait_for_data()
        line = pattern.match(self._received, 0, self._max_line_bytes)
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
        request = cast(Request, self._request)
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
        await super()._wait_for_data()

    # --- the socket ---------------------------------------------------------------------------

    def _send(self, data: bytes) -> None:
        already_sent = self.bytes_sent_early
        self.bytes_sent_early = 0
        if self.transport is not None and not self.transport.is_closing():
            self._written_bytes += len(data)
            self.transport.write(data[already_sent:])
            if self.reservation is not None:
                self._cover_write_buffer(self.reservation)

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
        if self.transport is not None:
            self.transport.close()
        self._finish_shutdown()

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        if self.transport is not None:
            self.transport.abort()


class SingleRequestConnection(HttpConnection):
    """The HTTP/1.1 server behind one HTTP/2 stream.

    It doesn't join the connection pool, because its HTTP/2 connection is already counted there.
    """

    # aiohttp's task ends with the response, so it needs neither a timer nor a cancellation.
    _ALREADY_SENT = _AlreadySent(keep_alive=False)
    _AIOHTTP_KEEPALIVE_S = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.host = transport.get_extra_info("peername")[0]

    def _start_send_timer(self) -> None:
        """The HTTP/2 connection enforces the deadlines of its streams."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        # Before the request starts, only aiohttp asks for the socket, to set TCP_NODELAY once more.
        if self.transport is None or (name == "socket" and self._request is None):
            return default
        return self.transport.get_extra_info(name, default)

    def _await_next_request(self, *, keep_alive: bool) -> None:
        self.close()
        self._request = None  # The request refers to this object, and a cycle would have to be collected.


def serialize_response(response: web.Response, version: str, extra_headers: Mapping[str, str]) -> bytes:
    """Serialize a complete response, adding the headers in `extra_headers`."""
    headers = response.headers
    status = response.status
    lines = [f"{version} {status} {response.reason}"]
    if headers:
        lines += map(": ".join, headers.items())
        text = "".join(lines)
        if not text.isprintable() and _CONTROL_CHARACTER.search(text):  # The first test is much faster.
            raise ValueError("a response header contains a control character")
    lines += map(": ".join, extra_headers.items())
    body = b""
    if status not in (204, 304):
        body = cast(bytes, response.body or b"")
        lines.append(f"Content-Length: {len(body)}")
        if body and "Content-Type" not in headers:
            lines.append("Content-Type: application/octet-stream")
    lines.append(_date_header_and_blank_line(time.time() // 1))
    return "\r\n".join(lines).encode() + body


@lru_cache(1)
def _date_header_and_blank_line(seconds: float) -> str:
    return f"Date: {formatdate(seconds, usegmt=True)}\r\n\r\n"


def get_exchange(request: Request) -> Exchange:
    return request[_EXCHANGE]


@contextmanager
def streaming(request: Request, signal: StreamSignal) -> Iterator[None]:
    """Count the request as a stream for the duration of the block.

    A stream lasts as long as the client wants, so it isn't counted as in flight or logged as slow. Raises
    `HttpError` 503 if too many streams are open.
    """
    exchange = get_exchange(request)
    service = exchange.service
    if service.streams >= service.limits.streams:
        raise HttpError(503, "overloaded", f"{service.limits.streams} streams are open; try again")
    service.streams += 1
    service.in_flight -= 1
    exchange.signal = signal
    if service.is_stopping:
        signal.end()
    trace = CURRENT.get()
    started_s = time.monotonic()
    try:
        yield
    finally:
        if trace is not None:
            trace.streamed_s = time.monotonic() - started_s
        exchange.signal = None
        service.in_flight += 1
        service.streams -= 1
