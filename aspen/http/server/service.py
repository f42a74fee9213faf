"""State shared by the HTTP/1.1 and HTTP/2 connections of one listener.

`HttpService` counts requests and event streams and owns the connection pool. It enforces deadlines with one
periodic sweep instead of a timer per request.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Protocol, cast

from aiohttp import web

from aspen.base import limits as defaults
from aspen.base.networks import NO_ADDRESS, Networks
from aspen.base.tasks import wait_at_most
from aspen.http.server.reply import Response
from aspen.http.server.response_budget import ResponseBudget
from aspen.transport.tcp.clients import Clients
from aspen.transport.tcp.pool import ConnectionPool, Evictable

# A single stream counts for at most this share of HTTP2_UNSENT_BYTES. Otherwise one large response, such as
# an export, could exceed the limit by itself and be reset.
_HTTP2_UNSENT_STREAM_SHARE: Final = 1 / 8

SERVER_NAME: Final = "aspen"
_SWEEPS_PER_DEADLINE: Final = 5

# The body of a rejected request is drained within these limits, so that the client receives the response.
_HTTP_DISCARD_BYTES: Final = 262_144
HTTP_DISCARD_MS: Final = 1_000

# A stream sends a heartbeat after this long without an event.
HTTP_HEARTBEAT_MS: Final = 15_000


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The limits of one listener. Tests override them with smaller values."""

    connections: int = defaults.HTTP_CONNECTIONS
    """The public HTTP and HTTPS listeners share this limit."""
    connections_per_client: int = defaults.HTTP_CONNECTIONS_PER_CLIENT
    unlimited_clients: Networks = NO_ADDRESS
    """Networks of proxies, which are exempt from `connections_per_client`."""
    in_flight: int = defaults.HTTP_IN_FLIGHT
    head_ms: int = defaults.HTTP_HEAD_MS
    head_bytes: int = defaults.HTTP_HEAD_BYTES
    body_ms: int = defaults.HTTP_BODY_MS
    send_ms: int = defaults.HTTP_SEND_MS
    keepalive_ms: int = defaults.HTTP_KEEPALIVE_MS
    discard_ms: int = HTTP_DISCARD_MS
    discard_bytes: int = _HTTP_DISCARD_BYTES
    streams: int = defaults.HTTP_STREAMS
    heartbeat_ms: int = HTTP_HEARTBEAT_MS
    response_budget_bytes: int = defaults.RESPONSE_BUDGET_MIN_BYTES
    """All listeners of a node share this limit."""


class StreamSignal:
    """Notifies a streaming handler that the client or the server wants the response to end."""

    __slots__ = ("_signal", "ended", "half_closed", "stalled")

    def __init__(self) -> None:
        self.ended = False
        self.half_closed = False
        self.stalled = ""
        self._signal: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end(self) -> None:
        """Signal that the client has disconnected or the server is stopping."""
        self.ended = True
        self._notify()

    def stall(self, reason: str) -> None:
        """Signal that the response must end because the node isn't current."""
        self.stalled = reason
        self.end()

    def half_close(self) -> None:
        """Signal an EOF from the client.

        The client may have closed only its sending side and still be reading, or it may be gone. Only writing
        to it reveals which. Even then, the first write succeeds in both cases, and a later write fails.
        """
        self.half_closed = True
        self._notify()

    def _notify(self) -> None:
        if not self._signal.done():
            self._signal.set_result(None)

    async def wait(self, pending: asyncio.Future[Any], timeout_ms: float) -> bool:
        """Wait until `pending` is done, a signal arrives or the timeout expires.

        Return True if the response should continue, or False if it must end.
        """
        futures: set[asyncio.Future[Any]] = {pending, self._signal}
        await asyncio.wait(futures, timeout=timeout_ms / 1_000, return_when=asyncio.FIRST_COMPLETED)
        if self._signal.done():
            self._signal = asyncio.get_running_loop().create_future()
        return not self.ended


class OpenConnection(Evictable, Protocol):
    service: HttpService

    def sweep(self, now: float) -> None:
        """Enforce deadlines. Unless the connection is idle, this is called several times per timeout."""
        ...

    def stop(self) -> None:
        """Stop accepting requests and end event streams, which would otherwise run forever."""
        ...

    def close(self) -> None: ...


def create_pool(limits: HttpLimits) -> ConnectionPool[OpenConnection]:
    return ConnectionPool(limits.connections, limits.connections_per_client)


class Abortable(Protocol):
    def abort(self) -> None: ...


class SendBudget:
    """Limits the unsent response data across all HTTP/2 streams of a listener.

    A client that keeps its flow-control window closed could otherwise hold a hundred whole responses on each
    of its connections (RFC 9113 §10.5).
    """

    def __init__(self) -> None:
        self._charges: OrderedDict[Abortable, int] = OrderedDict()
        """Bytes charged per stream, starting with the stream that has been stalled longest."""
        self._total = 0

    def charge(self, stream: Abortable, unsent_bytes: int) -> None:
        """Record a stream's unsent bytes, and abort other streams if the budget is exceeded."""
        self._total -= self._charges.pop(stream, 0)
        if not unsent_bytes:
            return
        # Cap the charge, so that a single large response, such as an export, can't exceed the budget alone.
        charge = min(unsent_bytes, int(defaults.HTTP2_UNSENT_BYTES * _HTTP2_UNSENT_STREAM_SHARE))
        self._charges[stream] = charge
        self._total += charge
        while self._total > defaults.HTTP2_UNSENT_BYTES:
            stalled, freed = self._charges.popitem(last=False)
            self._total -= freed
            stalled.abort()


class HttpService:
    def __init__(
        self,
        answer: Callable[[Any], Awaitable[Response]],
        find_handling: Callable[[Any], Callable[[], None] | None],
        limits: HttpLimits,
        pool: ConnectionPool[OpenConnection] | None = None,
        response_budget: ResponseBudget | None = None,
    ) -> None:
        """`answer` and `find_handling` are the methods of a `Dispatcher`.

        Several listeners can share a `pool` and a `response_budget`.
        """
        self.answer = answer
        self.find_handling = find_handling
        self.try_hand_over: Callable[..., bool] | None = None
        """Offers a connection's transport and unprocessed data to a front-end worker."""
        self.limits = limits
        self.in_flight = 0
        """The number of requests being handled, excluding those that wait for their body or for memory."""
        self.streams = 0
        """The number of open event streams. They don't count as in flight."""
        self.pool = create_pool(limits) if pool is None else pool
        self.response_budget = response_budget or ResponseBudget(limits.response_budget_bytes)
        self.send_budget = SendBudget()
        self.clients = Clients(limits.unlimited_clients)
        self.tasks: set[asyncio.Future[Any]] = set()
        """The tasks of all running requests."""
        self._sweep_timer: asyncio.TimerHandle | None = None
        self.is_stopping = False
        self._closing: dict[OpenConnection, asyncio.Future[None]] = {}
        """The connections that `close` is waiting for."""

    @cached_property
    def request_factory(self) -> Callable[..., web.BaseRequest]:
        """aiohttp's default factory, to be shared by the `web.Server` objects of all connections.

        A server that uses its own factory is a reference cycle. It would keep each HTTP/2 request in memory
        until the next garbage collection.
        """
        return web.Server(cast(Any, None)).request_factory

    def admit(self, connection: OpenConnection, transport: asyncio.BaseTransport) -> bool:
        """Add a new connection to the pool. Return False if there is no room for it."""
        host = transport.get_extra_info("peername")[0]
        return self.pool.admit(connection, self.clients.limit_key(host))

    def release(self, connection: OpenConnection) -> None:
        """Remove a closed connection from the pool."""
        self.pool.release(connection)
        if connection in self._closing:
            self._closing.pop(connection).set_result(None)

    def sweep(self) -> None:
        """Enforce deadlines now, and keep doing so periodically until `close` is called."""
        loop = asyncio.get_running_loop()
        limits = self.limits
        shortest_ms = min(limits.head_ms, limits.send_ms, limits.keepalive_ms)
        self._sweep_timer = loop.call_later(shortest_ms / 1_000 / _SWEEPS_PER_DEADLINE, self.sweep)
        now = time.monotonic()
        for connection in self._own_connections(self.pool.not_idle()):
            connection.sweep(now)
        idle_cutoff = now - limits.keepalive_ms / 1_000
        for connection in self._own_connections(self.pool.idle_before(idle_cutoff)):
            connection.close()

    def _own_connections(self, connections: Iterable[OpenConnection]) -> list[OpenConnection]:
        """Select the connections of this listener. The pool may be shared with other listeners."""
        return [connection for connection in connections if connection.service is self]

    def stop_connections(self) -> None:
        """Begin the grace period: each open connection closes once its running requests are answered."""
        self.is_stopping = True
        for connection in self._own_connections(self.pool):
            connection.stop()

    async def drain(self) -> None:
        self.stop_connections()
        if self.tasks:
            await asyncio.wait(self.tasks)

    async def close(self) -> None:
        """Close all connections. Running requests first get a grace period, unless they have had one."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        if not self.is_stopping:
            await wait_at_most(self.drain(), defaults.SHUTDOWN_MS)
        for task in self.tasks:
            task.cancel()
        await self._close_connections()
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=defaults.SHUTDOWN_MS / 1_000)

    async def _close_connections(self) -> None:
        """Close all connections, giving clients a moment to read their last responses."""
        for connection in self._own_connections(self.pool.idle_before(math.inf)):  # all idle connections
            connection.evict()
        for connection in self._own_connections(self.pool):
            self._closing[connection] = asyncio.get_running_loop().create_future()
            connection.close()
        if self._closing:
            await asyncio.wait(self._closing.values(), timeout=defaults.TLS_CLOSE_MS / 1_000)
        for connection in self._own_connections(self.pool):
            connection.evict()
