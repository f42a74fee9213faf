"""The state that the connections of one listener share, those of HTTP/1.1 and of HTTP/2.

`HttpService` counts connections, requests and streams of events. It checks the deadlines of all connections
in one sweep, without a timer for each request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from aiohttp import web

from aspen import limits as bounds
from aspen.http.server.forwarded import Network, parse_address
from aspen.ratelimit import Guard, peer_of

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


class OpenConnection(Hashable, Protocol):
    def sweep(self, now: float) -> None:
        """Called several times per deadline: end what has exceeded one."""
        ...

    def stop(self) -> None:
        """Take no more requests, and end streams of events, which have no end of their own."""
        ...

    def close(self) -> None: ...


class HttpService:
    def __init__(
        self,
        answer: Callable[..., Awaitable[web.StreamResponse]],
        take_usual_put: Callable[..., bool],
        limits: HttpLimits,
    ) -> None:
        """`answer` gets each request and its `Exchange`, unless `take_usual_put` has taken it."""
        self.answer = answer
        self.take_usual_put = take_usual_put
        self.limits = limits
        self.in_flight = 0
        """Requests being answered. Those whose body is still arriving don't count."""
        self.streams = 0
        """Requests answered by a stream of events; they don't count as in flight."""
        self.open = Guard[OpenConnection](limits.connections, limits.connections_per_client)
        self.tasks: set[asyncio.Future[Any]] = set()
        """Those of all requests."""
        self._sweep_timer: asyncio.TimerHandle | None = None

    def admit(self, connection: OpenConnection, transport: asyncio.BaseTransport) -> bool:
        """Count a new connection. This machine and trusted proxies are not limited as clients."""
        peername = transport.get_extra_info("peername")
        address = parse_address(peername[0]) if isinstance(peername, tuple) else None
        proxies = self.limits.unlimited_clients
        exempt = address is None or address.is_loopback or any(address in network for network in proxies)
        return self.open.admit(connection, None if exempt else peer_of(str(address)))

    def sweep(self) -> None:
        """End what has exceeded a deadline, now and until `close`."""
        loop, limits = asyncio.get_running_loop(), self.limits
        shortest_ms = min(limits.head_ms, limits.send_ms, limits.keepalive_ms)
        self._sweep_timer = loop.call_later(shortest_ms / 1_000 / _SWEEPS_PER_DEADLINE, self.sweep)
        now = loop.time()
        for connection in self.open:
            connection.sweep(now)

    async def close(self) -> None:
        """Wait a limited time for requests, then close all connections."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for connection in self.open:
            connection.stop()
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=bounds.SHUTDOWN_MS / 1_000)
        for task in self.tasks:
            task.cancel()
        for connection in self.open:
            connection.close()
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=bounds.SHUTDOWN_MS / 1_000)
