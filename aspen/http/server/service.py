"""The state that the connections of one listener share, and the interface to the connection of a request.

`HttpService` counts connections, requests and streams of events, and keeps each below its limit. HTTP/1.1
(`connection.py`) and HTTP/2 (`http2.py`) build on it. Both give handlers the same `Exchange`.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, Protocol, cast

from aiohttp import web
from aiohttp.streams import StreamReader

from aspen import limits as bounds
from aspen.errors import HttpError
from aspen.http.server.forwarded import Network, parse_address
from aspen.ratelimit import peer_of
from aspen.tracing import CURRENT

Request = web.BaseRequest
SERVER_NAME: Final = "aspen"
_SWEEPS_PER_DEADLINE: Final = 5


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The bounds of one listener; tests shorten them."""

    connections: int = bounds.HTTP_CONNECTIONS
    connections_per_client: int = bounds.HTTP_CONNECTIONS_PER_CLIENT
    unlimited_clients: tuple[Network, ...] = ()
    """Networks of proxies, whose connections are not limited by client."""
    in_flight: int = bounds.HTTP_IN_FLIGHT
    head_ms: int = bounds.HTTP_HEAD_MS
    head_bytes: int = bounds.HTTP_HEAD_BYTES
    body_ms: int = bounds.HTTP_BODY_MS
    send_ms: int = bounds.HTTP_SEND_MS
    keepalive_ms: int = bounds.HTTP_KEEPALIVE_MS
    discard_ms: int = bounds.HTTP_DISCARD_MS
    discard_bytes: int = bounds.HTTP_DISCARD_BYTES
    streams: int = bounds.HTTP_STREAMS
    heartbeat_ms: int = bounds.HTTP_HEARTBEAT_MS


class StreamSignal:
    """Tells a handler that sends a long answer when the client or the server wants it to end."""

    __slots__ = ("_signal", "ended", "half_closed")

    def __init__(self) -> None:
        self.ended = False
        self.half_closed = False
        self._signal: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end(self) -> None:
        """The client has disconnected, or the server stops."""
        self.ended = True
        self._tell()

    def half_close(self) -> None:
        """The client sends no more. It may still read, or have disconnected: only writes can tell, and not
        the first."""
        self.half_closed = True
        self._tell()

    def _tell(self) -> None:
        if not self._signal.done():
            self._signal.set_result(None)

    async def wait(self, pending: asyncio.Task[Any], timeout_ms: float) -> bool:
        """Return when `pending` is done, at a signal, or after the timeout: whether to go on."""
        both: set[asyncio.Future[Any]] = {pending, self._signal}
        await asyncio.wait(both, timeout=timeout_ms / 1_000, return_when=asyncio.FIRST_COMPLETED)
        if self._signal.done():
            self._signal = asyncio.get_running_loop().create_future()
        return not self.ended


class Exchange(Protocol):
    """A request and its answer, on a connection of HTTP/1.1 or a stream of HTTP/2."""

    service: HttpService
    transport: asyncio.Transport | None
    """None if the client has disconnected."""
    answer_headers: Mapping[str, str]
    """Headers of every answer. A handler that sends its answer itself adds them."""
    signal: StreamSignal | None
    """Of the long answer that is being sent, if any."""
    client_uid: int | None
    """The client's user on this machine, once the connection has needed it (`operators.client_uid`)."""

    @property
    def ssl_context(self) -> ssl.SSLContext | None: ...

    def begin(self, answer_headers: Mapping[str, str]) -> None:
        """The request is about to be handled."""
        ...

    def cut_short(self, payload: StreamReader) -> str | None:
        """Why a body that has ended is incomplete; None if it is complete."""
        ...

    def discard_rest(self) -> None:
        """The request is answered before its body has arrived."""
        ...

    def abort(self) -> None:
        """Break off the answer in a way that the client can tell from its end."""
        ...


def exchange_of(request: Request) -> Exchange:
    return cast(Exchange, request.protocol)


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


class OpenConnection(Protocol):
    def sweep(self, now: float) -> None:
        """Called several times per deadline: end what has exceeded one."""
        ...

    def end_streams(self) -> None:
        """End streams of events, which have no end of their own: the server stops."""
        ...


class HttpService(web.Server):
    """Counts the connections and requests of one listener."""

    def __init__(
        self, handler: Callable[[Request], Awaitable[web.StreamResponse]], limits: HttpLimits
    ) -> None:
        super().__init__(handler)
        self.limits = limits
        self.in_flight = 0
        """Requests being answered."""
        self.streams = 0
        """Requests answered by a stream of events; they don't count as in flight."""
        self.open: set[OpenConnection] = set()
        self.offer: Callable[[Any, bytes], bool] | None = None
        """See `Offer` in `connection.py`."""
        self.refused = 0
        """Connections over a limit, since the start."""
        self._clients: Counter[str] = Counter()
        """Connections of each address that is limited."""
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._event_loop = asyncio.get_running_loop()

    def enter(self, connection: OpenConnection, transport: asyncio.BaseTransport) -> bool:
        """Count a new connection. False if there are too many, in all or from this client."""
        client = self.client_of(transport)
        limits = self.limits
        many = client is not None and self._clients[client] >= limits.connections_per_client
        if many or len(self.open) >= limits.connections:
            self.refused += 1
            return False
        self.open.add(connection)
        if client is not None:
            self._clients[client] += 1
        return True

    def leave(self, connection: OpenConnection, client: str | None) -> None:
        if connection not in self.open:
            return
        self.open.discard(connection)
        if client is not None:
            self._clients[client] -= 1
            if not self._clients[client]:
                del self._clients[client]

    def client_of(self, transport: asyncio.BaseTransport) -> str | None:
        """The client that a connection counts for; None for this machine and trusted proxies, which are not
        limited."""
        peername = transport.get_extra_info("peername")
        address = parse_address(peername[0]) if isinstance(peername, tuple) else None
        if address is None or address.is_loopback:
            return None
        if any(address in network for network in self.limits.unlimited_clients):
            return None
        return peer_of(str(address))

    @contextmanager
    def waiting_for_body(self) -> Iterator[None]:
        """Inside, the request doesn't count as in flight: it uses nothing but its connection."""
        self.in_flight -= 1
        try:
            yield
        finally:
            self.in_flight += 1

    def end_streams(self) -> None:
        for connection in list(self.open):
            connection.end_streams()

    def start_sweeping(self) -> None:
        self._sweep_timer = self._event_loop.call_later(
            min(self.limits.head_ms, self.limits.send_ms) / 1_000 / _SWEEPS_PER_DEADLINE, self._sweep
        )

    def stop_sweeping(self) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()

    def _sweep(self) -> None:
        now = self._event_loop.time()
        for connection in list(self.open):
            connection.sweep(now)
        self.start_sweeping()
