"""The relay's HTTP route, `GET /relay`, upgraded to WebSocket (RFC 6455; shell), and `aspen relay`: a relay
without a node.

For each client one task reads, and another writes what the hub has queued, so that a slow client delays no
other. A silent client is pinged, and disconnected if it doesn't answer. A client that reads nothing is
disconnected after `HttpLimits.send_ms`.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import structlog
from aiohttp import WSMsgType, web
from prometheus_client.metrics_core import Metric

from aspen import __version__, limits
from aspen.base.ratelimit import Guard, client_of
from aspen.base.tasks import running
from aspen.base.z32 import encode_key
from aspen.errors import ConfigError, HttpError, RelayError
from aspen.http.admin.health import add_metrics
from aspen.http.server.admin_access import AdminGuard, names_loopback
from aspen.http.server.connection import HttpConnection, exchange_of, streaming
from aspen.http.server.errors import json_response
from aspen.http.server.listeners import Listener
from aspen.http.server.routing import Call, Router
from aspen.http.server.service import HttpLimits, Request, StreamSignal
from aspen.identity import Address
from aspen.nat_relay import core
from aspen.net.refusals import Refusals
from aspen.operations import JSON, Operation, Right
from aspen.telemetry.metrics import Page, counter, counters, gauge, gauges
from aspen.tls.certificates import Certificates, certificate_metrics

log = structlog.get_logger("aspen.relay")

_Context = Callable[..., ssl.SSLContext] | None
_CLOSE_S: Final = 1.0  # for a client to answer the close
_OPERATION: Final = Operation(
    f"GET {core.PATH}",
    "Carry QUIC datagrams between nodes (WebSocket)",
    "The connection is a relay's from here on.",
    None,
    {426: "Not a WebSocket handshake over HTTP/1.1.", 503: "Too many clients."},
    right=Right.PUBLIC,
    status=101,
    tag="relay",
    ignores_unknown=True,
)


class Observer(asyncio.DatagramProtocol):
    """Receives probes by UDP, and tells the client with that token the address that it came from.

    Behind a NAT, others can reach a client at that address once it has sent datagrams to theirs. The relay
    answers over the WebSocket only, so it can't be used to send traffic to a forged address.
    """

    def __init__(self, hub: core.Hub, tokens: Mapping[bytes, core.RelaySession]) -> None:
        self._hub = hub
        self._tokens = tokens

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if data.startswith(core.PROBE_MAGIC) and (session := self._tokens.get(data[len(core.PROBE_MAGIC) :])):
            observed = core.Observed(str(addr[0]).removeprefix("::ffff:"), int(addr[1]))
            self._hub.give(session, core.encode_frame(observed))


class RelayServer:
    """The relay of one process, on any number of listeners."""

    def __init__(
        self,
        access: core.RelayAccess,
        bounds: core.RelayLimits | None = None,
        certified: Callable[[], Collection[str]] = lambda: (),
    ) -> None:
        """`certified` returns the names in the current certificate."""
        self.hub = core.Hub(bounds or core.RelayLimits())
        self.refusals = Refusals()
        self._probes: asyncio.DatagramTransport | None = None
        self._access = access
        self._certified = certified
        self._tokens: dict[bytes, core.RelaySession] = {}
        self.handshakes = Guard[object](limits.RELAY_UNPROVEN, limits.RELAY_UNPROVEN_PER_ADDRESS)
        self._handlers: set[asyncio.Task[Any]] = set()

    @property
    def names(self) -> list[str]:
        """The relay's configured names, or those in its certificate."""
        return [*(self._access.names or self._certified())]

    def add_routes(self, router: Router) -> None:
        router.add({_OPERATION: self.connect})

    async def observe(self, host: str, port: int) -> None:
        """Tell clients their public addresses, too, if the UDP port can be bound."""
        bind = asyncio.get_running_loop().create_datagram_endpoint
        try:
            self._probes, _ = await bind(lambda: Observer(self.hub, self._tokens), local_addr=(host, port))
        except OSError as error:
            log.warning(
                "nodes behind NATs learn no public address here", host=host, port=port, reason=str(error)
            )

    def stop_observing(self) -> None:
        if self._probes is not None:
            self._probes.close()
            self._probes = None

    def recheck(self) -> None:
        """Disconnect clients that may not use the relay any more."""
        for session in self.hub.sessions:
            if self._access.refuses(session.endpoint_id):
                session.end(RelayError("not_allowed", core.REMOVED))

    async def close(self) -> None:
        self.stop_observing()
        for session in self.hub.sessions:
            session.end(RelayError("stopping", "the relay is stopping"))
        if self._handlers:
            await asyncio.wait(self._handlers, timeout=2 * _CLOSE_S)

    async def connect(self, call: Call) -> web.StreamResponse:
        request = call.request
        socket = web.WebSocketResponse(
            timeout=_CLOSE_S,
            heartbeat=limits.RELAY_HEARTBEAT_MS / 1000,
            max_msg_size=limits.RELAY_FRAME_BYTES,
            compress=False,
        )
        connection = exchange_of(request)
        if not isinstance(connection, HttpConnection) or not socket.can_prepare(request).ok:
            raise HttpError(
                426, "upgrade_required", "a relay speaks WebSocket here", headers={"Upgrade": "websocket"}
            )
        if not self.handshakes.admit(socket, client_of((request.remote,))):
            raise HttpError(503, "overloaded", "too many clients are in the handshake")
        task = asyncio.current_task()
        assert task is not None
        try:
            with streaming(request, _ClientStream(request)):
                await socket.prepare(request)
                connection.upgrade()
                self._handlers.add(task)
                try:
                    await self._serve(socket, request)
                except RelayError as error:
                    self.refusals.note(error.code, str(error), peer=request.remote, relay=True)
                    await _refuse(socket, error)
                except ConnectionError:
                    pass  # gone
        finally:
            self.handshakes.release(socket)
            self._handlers.discard(task)
        return socket

    async def _serve(self, socket: web.WebSocketResponse, request: Request) -> None:
        try:
            async with asyncio.timeout(limits.RELAY_HANDSHAKE_MS / 1000):
                endpoint_id = await self._prove(socket, request)
        except TimeoutError:
            raise RelayError("timeout", "the client did not authenticate in time") from None
        finally:
            self.handshakes.release(socket)
        woken = asyncio.Event()
        session = self.hub.enter(endpoint_id, woken.set)
        token = os.urandom(core.TOKEN_BYTES)
        self._tokens[token] = session
        z32 = encode_key(endpoint_id)
        log.info("relay client connected", endpoint_id=z32, clients=len(self.hub))
        stop_writing = running(_write(socket, session, woken), "relay writer")
        try:
            udp_port = 0 if self._probes is None else self._probes.get_extra_info("sockname")[1]
            await socket.send_bytes(core.encode_frame(core.Welcome(udp_port, token)))
            while isinstance(frame := await _next(socket), core.Datagram):
                self.hub.forward(session, frame, time.monotonic())
            raise RelayError("malformed", "the client sent a frame that isn't a datagram")
        finally:
            self.hub.leave(session)
            del self._tokens[token]
            await stop_writing()
            log.info("relay client disconnected", endpoint_id=z32, clients=len(self.hub))

    async def _prove(self, socket: web.WebSocketResponse, request: Request) -> bytes:
        """Authenticate the client. Returns its endpoint id."""
        nonce = os.urandom(core.NONCE_BYTES)
        await socket.send_bytes(core.encode_frame(core.RelayChallenge(nonce, self._access.wants_key)))
        frame = await _next(socket)
        if not isinstance(frame, core.Proof):
            raise RelayError("malformed", "a client's first frame is its proof")
        return self._access.check(frame, nonce, (*self._certified(), *_reached_at(request)))


def _reached_at(request: Request) -> tuple[str, ...]:
    """This machine's address that the client has connected to, whatever the Host header says."""
    name = None if request.transport is None else request.transport.get_extra_info("sockname")
    if not isinstance(name, tuple):
        return ()
    host = str(name[0])
    return (host, "localhost") if names_loopback(host) else (host,)


class _ClientStream(StreamSignal):
    """Closes the connection when the client has closed its side."""

    def __init__(self, request: Request) -> None:
        super().__init__()
        self._request = request

    def _tell(self) -> None:
        if self._request.transport is not None:
            self._request.transport.close()


async def _next(socket: web.WebSocketResponse) -> core.Frame:
    """The client's next frame. Raises `RelayError`, and `ConnectionError` at the end."""
    message = await socket.receive()
    if message.type is WSMsgType.BINARY:
        return core.decode_frame(message.data)
    if message.type is WSMsgType.TEXT:
        raise RelayError("malformed", "frames are binary messages")
    raise ConnectionError("the client closed the connection")


async def _write(socket: web.WebSocketResponse, session: core.RelaySession, woken: asyncio.Event) -> None:
    """Send queued frames until the session ends."""
    with suppress(ConnectionError):  # the reader notices it, too
        while session.ended is None:
            if (frame := session.queue.pop()) is not None:
                await socket.send_bytes(frame)
            else:
                woken.clear()
                await woken.wait()
        await _refuse(socket, session.ended)


async def _refuse(socket: web.WebSocketResponse, error: RelayError) -> None:
    with suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(_CLOSE_S):
            await socket.send_bytes(core.encode_frame(core.Refused(error.code, str(error))))
            await socket.close(code=4_000, message=error.code.encode())


def relay_metrics(server: RelayServer | None) -> Iterator[Metric]:
    """All metrics of a relay. They are zero on a node that isn't one."""
    server = server or RelayServer(core.RelayAccess())
    hub = server.hub
    yield gauge("aspen_relay_clients", "Nodes connected to this relay.", len(hub))
    yield gauge("aspen_relay_max_clients", "How many it takes at one time.", hub.limits.clients)
    handshakes = len(server.handshakes)
    yield gauge("aspen_relay_handshakes", "Clients that have not proven themselves yet.", handshakes)
    yield counter("aspen_relay_connections", "Clients let in.", hub.entered)
    yield gauge("aspen_relay_queued_bytes", "What waits for clients to take it.", hub.queued_bytes)
    yield counter("aspen_relay_forwarded_datagrams", "Datagrams passed on.", hub.forwarded)
    yield counter("aspen_relay_forwarded_bytes", "Bytes of those.", hub.forwarded_bytes)
    yield counters("aspen_relay_dropped_datagrams", "Datagrams dropped.", "reason", hub.dropped, core.DROPS)
    yield counters("aspen_relay_refused", "Clients refused.", "reason", server.refusals.counts)


_HEALTH: Final = Operation(
    "GET /healthz",
    "Whether the relay serves",
    "It does.",
    {JSON: {"type": "object"}},
    right=Right.PUBLIC,
    tag="about",
    ignores_unknown=True,
)


class StandaloneRelay(Page):
    """A listener with the relay and its health, and one for metrics.

    As on a node, metrics need a loopback address or a token. They have a listener of their own, or share the
    relay's.
    """

    def __init__(
        self,
        access: core.RelayAccess,
        bounds: core.RelayLimits,
        certificates: Certificates | None,
        tokens: Sequence[str],
    ) -> None:
        """With `certificates` it serves TLS. Each of the `tokens` gives access to the metrics."""
        super().__init__()
        self.server = RelayServer(access, bounds, lambda: certificates.bundle.names if certificates else ())
        self._guard = AdminGuard(tokens)
        self._limits = HttpLimits(streams=bounds.clients + limits.RELAY_UNPROVEN)
        self._certificates = certificates
        self._router = Router()
        self.server.add_routes(self._router)
        self._router.add({_HEALTH: self._health})
        add_metrics(self._router, self.render)
        self._listeners: list[Listener] = []
        self.metrics_address: Address | None = None
        """The bound address, if metrics are served."""

    @property
    def address(self) -> Address:
        return self._listeners[0].address

    async def start(self, address: Address, admin: Address | None = None) -> None:
        """`admin` is the address of a separate listener for metrics. Raises `ConfigError`."""
        guarded = self._guard.asks_for_token
        if admin is not None and not guarded and not names_loopback(admin[0]):
            raise ConfigError(f"--admin-addr {admin[0]} is not loopback: set a token, or bind 127.0.0.1")
        here = admin is None and (guarded or names_loopback(address[0]))
        context = None if self._certificates is None else self._certificates.context
        await self._listen(address, self._router, context, admin=here)
        if admin is not None:
            try:
                await self._listen(admin, self._router.only(public=False, admin=True), None, admin=True)
            except ConfigError:
                await self._listeners[0].close()
                raise
        self.metrics_address = self._listeners[-1].address if here or admin is not None else None
        await self.server.observe(*address)
        metrics = "nowhere" if self.metrics_address is None else "{}:{}".format(*self.metrics_address)
        called = self.server.names or "by the address it is reached at"
        log.info("relay started", address="{}:{}".format(*self.address), called=called, metrics=metrics)

    async def _listen(self, address: Address, router: Router, context: _Context, *, admin: bool) -> None:
        listener = Listener(router, self._guard, self._limits, context, admin=admin)
        await listener.start(address)
        self._listeners.append(listener)

    async def close(self) -> None:
        await self.server.close()
        await asyncio.gather(*(listener.close() for listener in self._listeners))
        log.info("relay stopped")

    def collect(self) -> Iterator[Metric]:
        yield gauges("aspen_relay_info", "This relay's version; always 1.", "version", {__version__: 1})
        yield from self._process.collect()
        yield from relay_metrics(self.server)
        if self._certificates is not None:
            yield from certificate_metrics(self._certificates)

    async def _health(self, call: Call) -> web.StreamResponse:
        hub = self.server.hub
        told = {
            "status": "healthy",
            "clients": len(hub),
            "forwarded": hub.forwarded,
            "forwarded_bytes": hub.forwarded_bytes,
            "dropped": dict(hub.dropped),
            "refused": dict(self.server.refusals.counts),
        }
        return json_response(told, headers={"Cache-Control": "no-store"})
