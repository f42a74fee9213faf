"""The state that the connections of one listener share, those of HTTP/1.1 and of HTTP/2.

`HttpService` counts requests and streams of events, and has a pool of connections. It checks their deadlines
in one sweep, without a timer for each request.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias

from aiohttp import web

from aspen import limits as bounds
from aspen.http.server.forwarded import Network
from aspen.tcp.clients import Clients
from aspen.tcp.pool import ConnectionPool, Evictable

Request: TypeAlias = web.BaseRequest
SERVER_NAME: Final = "aspen"
_SWEEPS_PER_DEADLINE: Final = 5


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The bounds of one listener; tests shorten them."""

    connections: int = bounds.HTTP_CONNECTIONS
    """The public HTTP and HTTPS listeners share this bound."""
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


class OpenConnection(Evictable, Protocol):
    service: HttpService

    def sweep(self, now: float) -> None:
        """End what has exceeded a deadline. Called several times per deadline, unless it is idle."""
        ...

    def stop(self) -> None:
        """Take no more requests, and end streams of events, which have no end of their own."""
        ...

    def close(self) -> None: ...


def new_pool(limits: HttpLimits) -> ConnectionPool[OpenConnection]:
    return ConnectionPool(limits.connections, limits.connections_per_client)


class SendBudget:
    """Bounds the response bytes that wait in all HTTP/2 streams of a listener.

    A client that keeps its flow-control window closed could otherwise hold a hundred whole responses on each
    of its connections (RFC 9113 §10.5).
    """

    def __init__(self) -> None:
        self._charges: OrderedDict[asyncio.WriteTransport, int] = OrderedDict()
        """The stream that has gone longest without progress is first."""
        self._total = 0

    def charge(self, stream: asyncio.WriteTransport, unsent_bytes: int) -> None:
        """Record what a stream holds now. If that exceeds the budget, other streams are aborted."""
        self._total -= self._charges.pop(stream, 0)
        if not unsent_bytes:
            return
        charge = min(unsent_bytes, int(bounds.HTTP2_UNSENT_BYTES * bounds.HTTP2_UNSENT_STREAM_SHARE))
        self._charges[stream] = charge
        self._total += charge
        while self._total > bounds.HTTP2_UNSENT_BYTES:
            stalled, freed = self._charges.popitem(last=False)
            self._total -= freed
            stalled.abort()


class HttpService:
    def __init__(
        self,
        answer: Callable[..., Awaitable[web.StreamResponse]],
        take_usual_put: Callable[..., bool],
        limits: HttpLimits,
        pool: ConnectionPool[OpenConnection] | None = None,
    ) -> None:
        """`answer` gets each request and its `Exchange`, unless `take_usual_put` has taken it. Several
        listeners can share a `pool`."""
        self.answer = answer
        self.take_usual_put = take_usual_put
        self.limits = limits
        self.in_flight = 0
        """Requests being answered. Those whose body is still arriving don't count."""
        self.streams = 0
        """Requests answered by a stream of events; they don't count as in flight."""
        self.pool = new_pool(limits) if pool is None else pool
        self.send_budget = SendBudget()
        self.clients = Clients(limits.unlimited_clients)
        self.tasks: set[asyncio.Future[Any]] = set()
        """Those of all requests."""
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._closing: dict[OpenConnection, asyncio.Future[None]] = {}
        """The connections that `close` is waiting for."""

    def admit(self, connection: OpenConnection, transport: asyncio.BaseTransport) -> bool:
        """Add a new connection to the pool. Returns whether there is room for it."""
        host = transport.get_extra_info("peername")[0]
        return self.pool.admit(connection, self.clients.limited_as(host))

    def release(self, connection: OpenConnection) -> None:
        """Call this when a connection has been closed."""
        self.pool.release(connection)
        if connection in self._closing:
            self._closing.pop(connection).set_result(None)

    def sweep(self) -> None:
        """End what has exceeded a deadline, now and until `close`."""
        loop, limits = asyncio.get_running_loop(), self.limits
        shortest_ms = min(limits.head_ms, limits.send_ms, limits.keepalive_ms)
        self._sweep_timer = loop.call_later(shortest_ms / 1_000 / _SWEEPS_PER_DEADLINE, self.sweep)
        now = loop.time()
        for connection in self._own(self.pool.not_idle()):
            connection.sweep(now)
        for connection in self._own(self.pool.idle_before(time.monotonic() - limits.keepalive_ms / 1_000)):
            connection.close()

    def _own(self, connections: Iterable[OpenConnection]) -> list[OpenConnection]:
        return [connection for connection in connections if connection.service is self]

    async def close(self) -> None:
        """Wait a limited time for requests, then close all connections."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for connection in self._own(self.pool):
            connection.stop()
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=bounds.SHUTDOWN_MS / 1_000)
        for task in self.tasks:
            task.cancel()
        await self._close_connections()
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=bounds.SHUTDOWN_MS / 1_000)

    async def _close_connections(self) -> None:
        """Give clients a moment to read their last answers."""
        for connection in self._own(self.pool.idle_before(math.inf)):
            connection.evict()
        for connection in self._own(self.pool):
            self._closing[connection] = asyncio.get_running_loop().create_future()
            connection.close()
        if self._closing:
            await asyncio.wait(self._closing.values(), timeout=bounds.TLS_CLOSE_MS / 1_000)
        for connection in self._own(self.pool):
            connection.evict()
