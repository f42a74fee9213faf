"""Connections of HTTP/1.1 (RFC 9112): the bounds that a public server needs, in front of aiohttp.

    socket ──► HttpConnection ──► aiohttp's protocol ──► Exchange._handle ──► handler

aiohttp gets the head of one request at a time, and the body as the handler reads it. So the connection always
knows what it waits for, and can give that a deadline and a size. It is also aiohttp's transport, and replaces
the parser's errors by JSON. Only a usual PUT (`usual_put.py`) passes aiohttp by. `Exchange` is the part that
handlers see. Each stream of HTTP/2 is served by an `HttpConnection` of its own (`http2.py`).

Only aiohttp's documented interface is used.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from email.utils import formatdate
from functools import lru_cache
from typing import Any, Final, cast

import structlog
from aiohttp import web

from aspen import limits as bounds
from aspen.errors import HttpError
from aspen.http.server.errors import problem, raw_problem
from aspen.http.server.put_fast_path import is_valid_host, read_put
from aspen.http.server.service import SERVER_NAME, HttpService, Request, StreamSignal
from aspen.telemetry.tracing import CURRENT

log = structlog.get_logger("aspen.http")

_EXCHANGE: Final[web.RequestKey[Exchange]] = web.RequestKey("exchange")
_OPTIONS: Final[Mapping[str, Any]] = {
    "keepalive_timeout": 1e8,  # seconds: `sweep` ends idle connections
    "lingering_time": 0,  # `_answered` drops unread bodies
    "tcp_keepalive": False,  # connections inherit it from the listening socket
    "max_headers": bounds.HTTP_HEADERS,
    "read_bufsize": bounds.HTTP_READ_BUFFER_BYTES,
    "auto_decompress": False,
    "access_log": None,
    "logger": logging.Logger("aiohttp", logging.CRITICAL),
}
_MALFORMED: Final = (400, "bad_request", "the request is not well-formed HTTP/1.1")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")  # RFC 9110 §5.5 allows a tab in a value

# The lines of a chunked body (RFC 9112 §7.1).
_CHUNK_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,16})([ \t]*;[\t -~\x80-\xff]*)?\r\n")
_CHUNK_END: Final = re.compile(rb"\r\n")
_TRAILER: Final = re.compile(rb"([-!#-'*+.^`|~\w]+:[\t -~\x80-\xff]*)?\r\n")


class _Sent(web.StreamResponse):
    """The response that aiohttp gets when the answer has been sent."""

    @property
    def keep_alive(self) -> bool:
        return True

    async def prepare(self, request: Request) -> None:
        pass

    async def write_eof(self, data: bytes = b"") -> None:
        pass


_SENT: Final = _Sent()


class Exchange(asyncio.Transport, ABC):
    """A request and its answer, as handlers see them."""

    def __init__(self, service: HttpService, line_bytes: int) -> None:
        self.service = service
        self.transport: asyncio.Transport | None = None
        """None if the client has disconnected."""
        self.host = ""
        """The address of the connection's peer."""
        self.answer_headers: Mapping[str, str] = {}
        """Headers of every answer. A handler that sends its answer itself adds them."""
        self.signal: StreamSignal | None = None
        """Of the long answer that is being sent, if any."""
        self.client_uid: int | None = None
        """The client's user on this machine, once a request has needed it (`operators.client_uid`)."""
        self.body: bytes | None = None
        """The whole body if it has arrived with the head, as small ones do. Otherwise `read` returns it."""
        self.sent_ahead = 0
        """Bytes of the next write that `Presence` has sent already."""
        self.stalled_since: float | None = None
        """Since when the client has read nothing of its answer."""
        self._loop = asyncio.get_running_loop()
        self._line_bytes = line_bytes
        self._aiohttp: asyncio.Protocol | None = None
        """Created when the first request needs it: most connections carry only a fast-path PUT."""
        self._received = bytearray()
        self._head_bytes = 0
        """Of `_received`, those that aiohttp has got as the head of a request that hasn't begun."""
        self.sends_no_more = False
        self._news: asyncio.Future[None] | None = None
        """While a handler waits for the client, resolved when that sends more or ends."""
        self._request: Request | None = None
        self._has_put = False
        """Whether a PUT is being answered on the fast path, which has no `_request`."""
        self._answer_begun = False

    @abstractmethod
    async def read(self) -> bytes:
        """The next piece of the body; empty at its end. Raises `HttpError`, `ConnectionError`."""

    @abstractmethod
    def _send(self, data: bytes) -> None:
        """Send a part of an answer, which is in the form of HTTP/1."""

    def _begin(self, request: Request) -> bool:
        """The head is parsed, and the body may follow. Returns whether it is certain where that ends."""
        return True

    async def _answered(self, request: Request, keep_alive: bool) -> None:
        self._finish()

    def _finish(self) -> None:
        """Close after a complete answer."""
        self.close()

    @abstractmethod
    def _fail(self) -> None:
        """End after a bug that no handler has answered."""

    async def _handle(self, request: Request) -> web.StreamResponse:
        service, task = self.service, asyncio.current_task(self._loop)
        assert task is not None
        service.tasks.add(task)
        del self._received[: self._head_bytes]
        self._head_bytes, self._request, self._answer_begun = 0, request, False
        request[_EXCHANGE] = self
        try:
            if not self._begin(request):
                self._refuse(*_MALFORMED)
                return _SENT
            if not all(map(is_valid_host, request.headers.getall("Host", ()))):  # RFC 9112 §3.2
                self._refuse(400, "bad_request", "the Host header is not a host name or address with a port")
                return _SENT
            response = await service.answer(request, self)
            if "Transfer-Encoding" in request.headers and request.version < (1, 1):
                response.force_close()  # A proxy may disagree on where the request ends (RFC 9112 §6.1).
            # aiohttp passes each answer through a dozen coroutines. Most answers are complete and keep the
            # connection open; to write only these here saves a seventh of the time that a GET takes.
            if (
                type(response) is web.Response
                and response.keep_alive is None
                and request.keep_alive
                and request.version == (1, 1)
                and request.method != "HEAD"
                and self.stalled_since is None
            ):
                self._send(octets_of(response, "HTTP/1.1", self.answer_headers))
                await self._answered(request, keep_alive=True)
            else:
                if not response.prepared:
                    response.headers.update(self.answer_headers)
                    await response.prepare(request)
                await response.write_eof()
                await self._answered(request, bool(response.keep_alive))
        except ConnectionError:
            self.close()
        except Exception:
            log.exception("a request failed")
            self._fail()
        finally:
            service.tasks.discard(task)
        return _SENT

    def _feed(self, data: bytes) -> None:
        try:
            (self._aiohttp or self._start_aiohttp()).data_received(data)
        except Exception:
            # A bug in the parser must not cost more than this connection.
            log.exception("the HTTP parser failed")
            self._end_with(*_MALFORMED)

    def _start_aiohttp(self) -> asyncio.Protocol:
        most = self._line_bytes
        server = web.Server(self._handle, max_line_size=most, max_field_size=most, **_OPTIONS)
        self._aiohttp = protocol = server()
        protocol.connection_made(self)
        if self.stalled_since is not None:
            protocol.pause_writing()
        return protocol

    def _take(self, most: int) -> bytes:
        taken = bytes(self._received[:most])
        del self._received[:most]
        return taken

    async def _more(self) -> None:
        """Wait until the client sends more, or ends."""
        if self.transport is None:
            raise ConnectionResetError("the client has disconnected")
        self._news = self._loop.create_future()
        try:
            await self._news
        finally:
            self._news = None

    def _wake(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    def _flaw(self) -> tuple[int, str, str]:
        """The error for a head that isn't accepted."""
        lines = self._received[: self._head_bytes].rstrip().split(b"\r\n")
        if len(lines[0]) > self._line_bytes:
            return 414, "target_too_long", f"the request line is longer than {self._line_bytes} bytes"
        if max(map(len, lines)) > self._line_bytes:
            return 431, "head_too_large", f"a line of headers over {self._line_bytes} bytes"
        if len(lines) > 1 + bounds.HTTP_HEADERS:
            return 431, "head_too_large", f"more than {bounds.HTTP_HEADERS} headers"
        return _MALFORMED

    def _refuse(self, status: int, code: str, reason: str) -> None:
        """Answer as HTTP/1.0, because the client's version may be unknown, and close."""
        headers = {"Connection": "close", "Server": SERVER_NAME}
        self._send(octets_of(problem(status, code, reason), "HTTP/1.0", headers))
        self._finish()

    def _end_with(self, status: int, code: str, reason: str) -> None:
        self._send(raw_problem(status, code, reason))
        self._finish()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._wake()
        if self.signal is not None:
            self.signal.end()
        if self._aiohttp is not None:
            self._loop.call_soon(self._aiohttp.connection_lost, exc)  # after it has begun what it was fed

    def pause_writing(self) -> None:
        self.stalled_since = self._loop.time()
        if self._aiohttp is not None:
            self._aiohttp.pause_writing()

    def resume_writing(self) -> None:
        self.stalled_since = None
        if self._aiohttp is not None:
            self._aiohttp.resume_writing()

    # --- aiohttp's transport ------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._request is None and not self._has_put:  # no handler writes, so this is the parser's error
            self._refuse(*self._flaw())
        else:
            self._answer_begun = True
            self._send(bytes(data))

    def is_closing(self) -> bool:
        return self.transport is None or self.transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if self.transport is None else self.transport.get_extra_info(name, default)


class HttpConnection(Exchange, asyncio.Protocol):
    def __init__(self, service: HttpService) -> None:
        super().__init__(service, bounds.HTTP_HEADER_BYTES)
        self._awaits_head = self._is_new = True
        self._due: float | None = self._after(service.limits.head_ms)
        """When the next request must have begun, or its head must be complete."""
        self._left = 0
        """Bytes of the body, or of its chunk."""
        self._next_line: re.Pattern[bytes] | None = None
        """What follows them in a chunked body."""
        self._has_waited = False
        """For a part of this body."""
        self._paused = self._upgraded = self._stopping = False
        self._put_answered: asyncio.Future[None] | None = None
        """A server that stops waits for this, if a PUT is being answered on the fast path."""

    def _after(self, ms: int) -> float:
        return self._loop.time() + ms / 1_000

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.host = transport.get_extra_info("peername")[0]
        if not self.service.admit(self, transport):
            self._end_with(503, "overloaded", "too many connections")
            self.abort()  # Outside the pool, it must not wait for a TLS client to close its side.

    def connection_lost(self, exc: Exception | None) -> None:
        self.service.release(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self._upgraded:
            self._feed(data)
            return
        self._received += data
        if self._awaits_head:
            self.service.pool.mark_active(self)
            self._read_head()
        else:
            self._wake()
            if len(self._received) > bounds.HTTP_READ_BUFFER_BYTES:
                self.pause_reading()

    def eof_received(self) -> bool:
        """The client sends no more. It may still wait for the answer to what it sent."""
        self.sends_no_more = True
        self._wake()
        if self.signal is not None:
            self.signal.half_close()
        if self._awaits_head:
            self._read_head()
        return not self._upgraded and self.get_extra_info("sslcontext") is None  # TLS can't be half-closed

    def upgrade(self) -> None:
        """The answer has switched to another protocol (RFC 9110 §7.8): aiohttp gets all that follows."""
        self._upgraded = True
        self._go_on_reading()
        self._feed(self._take(len(self._received)))

    def sweep(self, now: float) -> None:
        limits = self.service.limits
        if self.stalled_since is not None and self.stalled_since < now - limits.send_ms / 1_000:
            self.abort()
        elif self._due is not None and self._due < now:
            if self._head_bytes:
                reason = f"the request's headers did not arrive within {limits.head_ms / 1_000:g} seconds"
                self._end_with(408, "timeout", reason)
            self.close()

    def waits_for_client(self) -> bool:
        return self._awaits_head or self._news is not None or self.stalled_since is not None

    def evict(self) -> None:
        self.close()  # with TLS, this sends close_notify
        self.abort()

    def stop(self) -> None:
        self._stopping = True
        if self._request is None and not self._has_put:
            self.close()
            if not self._has_unsent_data():
                self.abort()  # Don't wait for an idle client to close its side.
        elif self._has_put and self._put_answered is None:
            self._put_answered = self._loop.create_future()
            self.service.tasks.add(self._put_answered)
        elif self.signal is not None:
            self.signal.end()
            if self.stalled_since is not None:
                self.abort()

    # --- one request after the other ----------------------------------------------------------

    def _read_head(self) -> None:
        """Give aiohttp what has arrived of the next head, and nothing behind it."""
        received, fed, limits = self._received, self._head_bytes, self.service.limits
        if not fed and received.startswith((b"\r", b"\n")):
            received = self._received = received.lstrip(b"\r\n")  # RFC 9112 §2.2
        if not fed and received.startswith(b"PUT ") and self._takes_put():
            return
        end = received.find(b"\r\n\r\n", fed - 3 if fed > 3 else 0) + 4
        if (end if end >= 4 else len(received)) > limits.head_bytes:
            self._refuse_long_head()
            return
        # The parser would wait for the rest of HTTP/2's preface (RFC 9113 §3.4) before it refuses that.
        if end >= 4 and received[:4] != b"PRI ":
            self._awaits_head, self._head_bytes = False, end
            self._feed(bytes(received[fed:end]))
            return
        if received and not fed and not self._is_new:
            self._due = self._after(limits.head_ms)
        self._head_bytes = len(received)
        if received:
            self._feed(bytes(received[fed:]))
        else:
            self._mark_idle()
        if self.sends_no_more:
            self._loop.call_later(bounds.HTTP_REFUSAL_MS / 1_000 if self._head_bytes else 0, self.close)
        else:
            self._go_on_reading()

    def _refuse_long_head(self) -> None:
        """The answer doesn't depend on how much of the head has arrived beyond the limit."""
        most = self.service.limits.head_bytes
        self._head_bytes = most + 1
        if self._flaw() is _MALFORMED:
            self._end_with(431, "head_too_large", f"more than {most} bytes of headers")
        else:
            self._refuse(*self._flaw())

    def _takes_put(self) -> bool:
        put, service = read_put(self._received), self.service
        if put is None or self.stalled_since is not None or not service.take_usual_put(self, put):
            return False
        self._received.clear()
        self._awaits_head = self._is_new = False
        self._due = None
        self._has_put = True
        service.in_flight += 1
        return True

    def answer_put(self, octets: bytes) -> None:
        self._has_put = False
        if self._put_answered is not None:
            self._put_answered.cancel()
            self.service.tasks.discard(self._put_answered)
        self.service.in_flight -= 1
        self._send(octets)
        self._await_next(keep_alive=True)

    def _begin(self, request: Request) -> bool:
        self._due = self.body = None
        self._has_waited = self._is_new = False
        headers = request.headers
        if "Transfer-Encoding" in headers:
            self._next_line = _CHUNK_SIZE
            # The parser has checked that the last one is chunked, but it ignores an empty one.
            return all(headers.getall("Transfer-Encoding")) and not request.content.is_eof()
        try:
            length = int(headers.get("Content-Length", 0))
        except ValueError:  # thousands of leading zeros
            return False
        if not length:
            self.body = b""
        elif request.content.is_eof():  # as for CONNECT: the parser would take the body for a request
            return False
        elif length <= len(self._received) and length <= bounds.HTTP_READ_BUFFER_BYTES:
            self.body = self._take(length)
            self._feed(self.body)
        else:
            self._left = length
        return True

    def _fail(self) -> None:
        if self._answer_begun:
            self.abort()
        else:
            self._refuse(500, "internal", "an internal error; it is in the log")

    async def _answered(self, request: Request, keep_alive: bool) -> None:
        limits = self.service.limits
        if self._left or self._next_line:
            # A close with unread data resets the connection, and the client may lose the answer.
            self._has_waited, room = True, len(self._received) + limits.discard_bytes
            with suppress(HttpError, TimeoutError):
                async with asyncio.timeout(limits.discard_ms / 1_000):
                    while room >= 0 and (piece := await self.read()):
                        room -= len(piece)
        # The next request begins only where aiohttp, too, has seen the end of this one.
        self._await_next(keep_alive=keep_alive and request.content.is_eof())

    def _await_next(self, *, keep_alive: bool) -> None:
        if keep_alive and not self._stopping and not self.is_closing():
            self._request, self.body, self._due = None, None, self._after(self.service.limits.keepalive_ms)
            self._awaits_head = True
            if self._received or self.sends_no_more or self._paused:
                self._read_head()
            else:
                self._mark_idle()
        else:
            self.close()

    def _mark_idle(self) -> None:
        # Evicting a connection whose answer is still buffered would cut the answer off.
        if not self._is_new and not self._has_unsent_data():
            self.service.pool.mark_idle(self)

    def _has_unsent_data(self) -> bool:
        return self.transport is not None and self.transport.get_write_buffer_size() > 0

    # --- the body -----------------------------------------------------------------------------

    async def read(self) -> bytes:
        while self._next_line and not self._left:
            await self._read_line(self._next_line)
        while self._left and not self._received:
            await self._more()
        piece = self._take(min(self._left, bounds.HTTP_READ_BUFFER_BYTES))
        self._left -= len(piece)
        if piece and self._request is not None and not self._next_line:
            self._feed(piece)  # the parser counts them
            self._request.content.read_nowait()
        return piece

    async def _read_line(self, form: re.Pattern[bytes]) -> None:
        """Chunks are read here, because aiohttp doesn't tell a handler when they are malformed."""
        await asyncio.sleep(0)  # thousands of small chunks must not hold up other connections
        while b"\n" not in self._received and len(self._received) < self._line_bytes:
            await self._more()
        line = form.match(self._received, 0, self._line_bytes)
        if line is None:
            if not self._has_waited:  # it has come with the head
                self._refuse(*_MALFORMED)
            raise HttpError(400, "bad_body", "the body's chunks are malformed", close=True)
        if form is _CHUNK_SIZE:
            self._left = int(line[1], 16)
            self._next_line = _CHUNK_END if self._left else _TRAILER
        elif form is _CHUNK_END:
            self._next_line = _CHUNK_SIZE
        elif line[1] is None:
            self._next_line = None
            self._feed(b"0\r\n\r\n")
        del self._received[: line.end()]

    async def _more(self) -> None:
        request = cast(Request, self._request)
        first, self._has_waited = not self._has_waited, True
        if first and (expectation := request.headers.get("Expect")) is not None:
            # RFC 9110 §10.1.1: the client waits for this before it sends its body.
            if expectation.strip().lower() != "100-continue":
                raise HttpError(417, "expectation", "the only expectation known is 100-continue", close=True)
            if request.version >= (1, 1):
                self._send(b"HTTP/1.1 100 Continue\r\n\r\n")
        if self.sends_no_more:
            reason = "the client closed the connection before the end of the body"
            raise HttpError(400, "bad_body", reason, close=True)
        self._go_on_reading()
        await super()._more()

    # --- the socket ---------------------------------------------------------------------------

    def _send(self, data: bytes) -> None:
        ahead, self.sent_ahead = self.sent_ahead, 0
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(data[ahead:])

    def pause_reading(self) -> None:
        if self.transport is not None and not self._paused:
            self._paused = True
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        if self._upgraded:
            self._go_on_reading()

    def _go_on_reading(self) -> None:
        if self.transport is not None and self._paused:
            self._paused = False
            self.transport.resume_reading()

    def close(self) -> None:
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Close the connection at once; unsent data is lost."""
        if self.transport is not None:
            self.transport.abort()


def octets_of(response: web.Response, version: str, more: Mapping[str, str]) -> bytes:
    """A whole answer, with `more` headers."""
    headers, status = response.headers, response.status
    lines = [f"{version} {status} {response.reason}"]
    if headers:
        lines += map(": ".join, headers.items())
        if not (text := "".join(lines)).isprintable() and _CONTROL.search(text):
            raise ValueError("a header of the answer has a control character")
    lines += map(": ".join, more.items())
    body = b""
    if status not in (204, 304):
        body = cast(bytes, response.body or b"")
        lines.append(f"Content-Length: {len(body)}")
        if body and "Content-Type" not in headers:
            lines.append("Content-Type: application/octet-stream")
    lines.append(_last_line(time.time() // 1))
    return "\r\n".join(lines).encode() + body


@lru_cache(1)
def _last_line(seconds: float) -> str:
    return f"Date: {formatdate(seconds, usegmt=True)}\r\n\r\n"


def exchange_of(request: Request) -> Exchange:
    return request[_EXCHANGE]


@contextmanager
def streaming(request: Request, signal: StreamSignal) -> Iterator[None]:
    """Inside, the request counts as a stream: neither as in flight nor as slow, because it lasts as long as
    the client has asked for. Raises `HttpError` if there are too many streams."""
    exchange = exchange_of(request)
    service = exchange.service
    if service.streams >= service.limits.streams:
        raise HttpError(503, "overloaded", f"{service.limits.streams} streams are open; try again")
    service.streams += 1
    service.in_flight -= 1
    exchange.signal = signal
    trace, began_s = CURRENT.get(), time.monotonic()
    try:
        yield
    finally:
        if trace is not None:
            trace.streamed_s = time.monotonic() - began_s
        exchange.signal = None
        service.in_flight += 1
        service.streams -= 1
