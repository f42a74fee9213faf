"""The NAT relay server, which is a WebSocket route (`GET /relay`, RFC 6455) on a node or in `aspen relay`.

Each client has two tasks. One reads the client's frames and passes them to the router (`core.Hub`). The other
writes the frames that are queued for the client, so a slow client does not delay the others. An idle client
is pinged, and disconnected if it does not respond. A client that stops reading is disconnected after
`HttpLimits.send_ms`.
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

from aspen import __version__
from aspen.base import limits
from aspen.base.addresses import includes_host
from aspen.base.ratelimit import ConcurrencyLimiter, client_key
from aspen.base.tasks import start_task
from aspen.base.telemetry.metrics import MetricsPage, counter, counters, gauge, gauges
from aspen.base.z32 import encode_key
from aspen.errors import ConfigError, HttpError, RelayError
from aspen.http.metrics import add_metrics
from aspen.http.server.admin_access import AdminGuard, is_loopback_host
from aspen.http.server.connection import HttpConnection
from aspen.http.server.errors import json_response
from aspen.http.server.exchange import Request
from aspen.http.server.listeners import Listener
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Caller, Router
from aspen.http.server.service import HttpLimits, StreamSignal
from aspen.http.server.streams import streaming
from aspen.identity import Address
from aspen.operations import JSON, Operation, Permission
from aspen.peers.nat_relay import core
from aspen.peers.refusals import Refusals
from aspen.transport.tls.certificates import Certificates, certificate_metrics

log = structlog.get_logger("aspen.relay")

# At most this many clients may be in the handshake at once, in total and from one address.
_RELAY_HANDSHAKES: Final = 64
RELAY_HANDSHAKES_PER_ADDRESS: Final = 8
assert RELAY_HANDSHAKES_PER_ADDRESS < _RELAY_HANDSHAKES  # A single address must not lock out new clients.


_ContextFactory = Callable[..., ssl.SSLContext] | None
_CLOSE_TIMEOUT_S: Final = 1.0  # How long to wait for a client to acknowledge a close.
_CLOSE_REFUSED: Final = 4_000  # A WebSocket close code for private use (RFC 6455 §7.4.2).
_OPERATION: Final = Operation(
    f"GET {core.PATH}",
    "Relay QUIC datagrams between nodes (WebSocket)",
    "The connection has switched to the NAT relay protocol.",
    None,
    {426: "The request is not a WebSocket handshake over HTTP/1.1.", 503: "There are too many clients."},
    right=Permission.PUBLIC,
    status=101,
    tag="relay",
    ignores_unknown=True,
    streams=True,
)


class ProbeListener(asyncio.DatagramProtocol):
    """Receives UDP probes and reports each one's source address to the client that owns its token.

    A client behind a NAT can be reached at that address by any peer that the client has sent datagrams to.
    The relay replies only over the WebSocket, never over UDP. A probe with a spoofed source address therefore
    cannot make the relay send traffic to a victim.
    """

    def __init__(self, hub: core.Hub, sessions_by_token: Mapping[bytes, core.RelaySession]) -> None:
        self._hub = hub
        self._sessions_by_token = sessions_by_token

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if not data.startswith(core.PROBE_MAGIC):
            return
        token = data.removeprefix(core.PROBE_MAGIC)
        if session := self._sessions_by_token.get(token):
            observed = core.Observed(str(addr[0]).removeprefix("::ffff:"), int(addr[1]))
            self._hub.enqueue(session, core.encode_frame(observed))


class RelayServer:
    """A NAT relay, which can be served on any number of HTTP listeners."""

    def __init__(
        self,
        access: core.RelayAccess,
        relay_limits: core.RelayLimits | None = None,
        certificate_names: Callable[[], Collection[str]] = lambda: (),
    ) -> None:
        """Create a relay. `certificate_names` returns the names in the current TLS certificate."""
        self.hub = core.Hub(relay_limits or core.RelayLimits())
        self.refusals = Refusals()
        self._probe_transports: list[asyncio.DatagramTransport] = []
        self._access = access
        self._certificate_names = certificate_names
        self._sessions_by_token: dict[bytes, core.RelaySession] = {}
        self.handshakes = ConcurrencyLimiter[object](_RELAY_HANDSHAKES, RELAY_HANDSHAKES_PER_ADDRESS)
        self._handlers: set[asyncio.Task[Any]] = set()

    @property
    def names(self) -> list[str]:
        """The relay's configured names or, if there are none, the names in its certificate."""
        return [*(self._access.names or self._certificate_names())]

    def add_routes(self, router: Router) -> None:
        router.add({_OPERATION: self.connect})

    async def listen_for_probes(self, host: str, port: int) -> None:
        """Listen for UDP probes, so that clients can learn their public addresses. Failure is only logged."""
        bind = asyncio.get_running_loop().create_datagram_endpoint
        try:
            transport, _ = await bind(
                lambda: ProbeListener(self.hub, self._sessions_by_token), local_addr=(host, port)
            )
            self._probe_transports.append(transport)
        except OSError as error:
            log.warning(
                "relay_probe_port_unavailable",
                host=host,
                port=port,
                reason=str(error),
                hint="nodes behind NATs cannot learn their public address from this relay",
            )

    def stop_listening_for_probes(self) -> None:
        while self._probe_transports:
            self._probe_transports.pop().close()

    def _probe_port(self, request: Request) -> int:
        """Return the UDP port at the address that a client has connected to. 0 tells it not to probe."""
        bound: list[Address] = [each.get_extra_info("sockname")[:2] for each in self._probe_transports]
        local = request.exchange.get_extra_info("sockname")
        matching = [(host, port) for host, port in bound if local and includes_host(host, local[0])]
        return next((port for _host, port in matching or bound), 0)

    def recheck(self) -> None:
        """Disconnect the clients that are no longer allowed to use the relay."""
        for session in self.hub.sessions:
            if self._access.refuses(session.endpoint_id):
                session.end(RelayError("not_allowed", core.REMOVED_REASON))

    async def close(self) -> None:
        self.stop_listening_for_probes()
        for session in self.hub.sessions:
            session.end(RelayError("stopping", "the relay is stopping"))
        if self._handlers:
            await asyncio.wait(self._handlers, timeout=2 * _CLOSE_TIMEOUT_S)

    async def connect(self, call: Call) -> Response:
        request = call.request
        socket = web.WebSocketResponse(
            timeout=_CLOSE_TIMEOUT_S,
            heartbeat=limits.RELAY_HEARTBEAT_MS / 1000,
            max_msg_size=limits.RELAY_FRAME_BYTES,
            compress=False,
        )
        connection = request.exchange
        if not isinstance(connection, HttpConnection) or not socket.can_prepare(request.for_streaming).ok:
            raise HttpError(
                426, "upgrade_required", "this route requires WebSocket", headers={"Upgrade": "websocket"}
            )
        if not self.handshakes.admit(socket, client_key((request.exchange.host,))):
            raise HttpError(503, "overloaded", "too many handshakes are in progress")
        task = asyncio.current_task()
        assert task is not None
        try:
            with streaming(request, _ClientStream(request)):
                await socket.prepare(request.for_streaming)
                connection.upgrade()
                self._handlers.add(task)
                try:
                    await self._serve(socket, request)
                except RelayError as error:
                    self.refusals.record(error.code, str(error), peer=request.exchange.host, relay=True)
                    await _refuse(socket, error)
                except ConnectionError:
                    pass  # The client disconnected.
        finally:
            self.handshakes.release(socket)
            self._handlers.discard(task)
        return socket

    async def _serve(self, socket: web.WebSocketResponse, request: Request) -> None:
        try:
            async with asyncio.timeout(limits.RELAY_HANDSHAKE_MS / 1000):
                endpoint_id = await self._authenticate(socket, request)
        except TimeoutError:
            raise RelayError("timeout", "the client did not authenticate in time") from None
        finally:
            self.handshakes.release(socket)
        wakeup = asyncio.Event()
        session = self.hub.enter(endpoint_id, wakeup.set)
        token = os.urandom(core.TOKEN_BYTES)
        self._sessions_by_token[token] = session
        encoded_id = encode_key(endpoint_id)
        log.info("relay_client_connected", endpoint_id=encoded_id, clients=len(self.hub))
        stop_writing = start_task(_write(socket, session, wakeup), "relay writer")
        try:
            await socket.send_bytes(core.encode_frame(core.Welcome(self._probe_port(request), token)))
            while isinstance(frame := await _receive_frame(socket), core.Datagram):
                self.hub.forward(session, frame, time.monotonic())
            raise RelayError("malformed", "the client sent a frame that isn't a datagram")
        finally:
            self.hub.leave(session)
            del self._sessions_by_token[token]
            await stop_writing()
            log.info("relay_client_disconnected", endpoint_id=encoded_id, clients=len(self.hub))

    async def _authenticate(self, socket: web.WebSocketResponse, request: Request) -> bytes:
        """Authenticate the client and return its endpoint ID."""
        nonce = os.urandom(core.NONCE_BYTES)
        await socket.send_bytes(core.encode_frame(core.RelayChallenge(nonce, self._access.wants_secret)))
        frame = await _receive_frame(socket)
        if not isinstance(frame, core.Proof):
            raise RelayError("malformed", "the client's first frame must be its proof")
        return self._access.check(frame, nonce, (*self._certificate_names(), *_local_names(request)))


def _local_names(request: Request) -> tuple[str, ...]:
    """Return the relay's names based on the local address that the client connected to.

    The Host header is not used, because the client controls it.
    """
    local_address = request.exchange.get_extra_info("sockname")
    if not isinstance(local_address, tuple):
        return ()
    host = str(local_address[0])
    return (host, "localhost") if is_loopback_host(host) else (host,)


class _ClientStream(StreamSignal):
    """Closes the connection when the client has closed its side."""

    def __init__(self, request: Request) -> None:
        super().__init__()
        self._request = request

    def _notify(self) -> None:
        self._request.exchange.close()


async def _receive_frame(socket: web.WebSocketResponse) -> core.Frame:
    """Return the client's next frame. Raises `RelayError`, or `ConnectionError` if the connection closes."""
    message = await socket.receive()
    if message.type is WSMsgType.BINARY:
        return core.decode_frame(message.data)
    if message.type is WSMsgType.TEXT:
        raise RelayError("malformed", "frames must be binary WebSocket messages")
    raise ConnectionError("the client closed the connection")


async def _write(socket: web.WebSocketResponse, session: core.RelaySession, wakeup: asyncio.Event) -> None:
    """Send queued frames until the session ends."""
    with suppress(ConnectionError):  # The reading task detects this too.
        while session.ended is None:
            if (frame := session.queue.pop()) is not None:
                await socket.send_bytes(frame)
            else:
                wakeup.clear()
                await wakeup.wait()
        await _refuse(socket, session.ended)


async def _refuse(socket: web.WebSocketResponse, error: RelayError) -> None:
    with suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await socket.send_bytes(core.encode_frame(core.Refused(error.code, str(error))))
            await socket.close(code=_CLOSE_REFUSED, message=error.code.encode())


def relay_metrics(server: RelayServer | None) -> Iterator[Metric]:
    """Yield the NAT relay's metrics. The counts are zero on a node that does not run a relay."""
    server = server or RelayServer(core.RelayAccess())
    hub = server.hub
    yield gauge("aspen_relay_clients", "Clients connected to this NAT relay.", len(hub))
    yield gauge("aspen_relay_max_clients", "Maximum number of NAT relay clients.", hub.limits.clients)
    handshakes = len(server.handshakes)
    yield gauge("aspen_relay_handshakes", "NAT relay clients that have not yet authenticated.", handshakes)
    yield counter("aspen_relay_connections", "Client connections accepted by the NAT relay.", hub.accepted)
    yield gauge("aspen_relay_queued_bytes", "Bytes queued for NAT relay clients.", hub.queued_bytes)
    yield counter("aspen_relay_forwarded_datagrams", "Datagrams forwarded by the NAT relay.", hub.forwarded)
    yield counter("aspen_relay_forwarded_bytes", "Bytes forwarded by the NAT relay.", hub.forwarded_bytes)
    yield counters(
        "aspen_relay_dropped_datagrams",
        "Datagrams dropped by the NAT relay.",
        "reason",
        hub.dropped,
        core.DROP_REASONS,
    )
    help_text = "Clients rejected by the NAT relay."
    common_reasons = ("not_allowed", "full")
    yield counters("aspen_relay_refused", help_text, "reason", server.refusals.counts, common_reasons)


_HEALTH: Final = Operation(
    "GET /healthz",
    "Check the NAT relay's health",
    "The relay is running.",
    {JSON: {"type": "object"}},
    right=Permission.PUBLIC,
    tag="about",
    ignores_unknown=True,
)


class StandaloneRelay(MetricsPage):
    """A NAT relay that runs without a node, with routes for health checks and metrics.

    As on a node, metrics are served only if their listener is on a loopback address or requires a token.
    Metrics can have a separate listener, or share the relay's listener.
    """

    def __init__(
        self,
        access: core.RelayAccess,
        relay_limits: core.RelayLimits,
        certificates: Certificates | None,
        tokens: Sequence[str],
    ) -> None:
        """Create a relay that serves TLS if `certificates` is given. Any of `tokens` can read the metrics."""
        super().__init__()
        self.server = RelayServer(
            access, relay_limits, lambda: certificates.bundle.names if certificates else ()
        )
        self._guard = AdminGuard(tokens)
        self._limits = HttpLimits(streams=relay_limits.clients + _RELAY_HANDSHAKES)
        self._certificates = certificates
        self._router = Router()
        self.server.add_routes(self._router)
        self._router.add({_HEALTH: self._health})
        add_metrics(self._router, self._render_for)
        self._listeners: list[Listener] = []
        self.metrics_address: Address | None = None
        """The address at which metrics are served, or None if they are not served."""

    async def _render_for(self, _caller: Caller) -> bytes:
        return self.render()

    @property
    def address(self) -> Address:
        return self._listeners[0].address

    async def start(self, address: Address, admin: Address | None = None) -> None:
        """Start listening, with a separate listener for metrics if `admin` is given. Raises `ConfigError`."""
        has_token = self._guard.requires_token
        if admin is not None and not has_token and not is_loopback_host(admin[0]):
            raise ConfigError(
                f"--admin-addr {admin[0]} is not a loopback address; set a token or bind to 127.0.0.1"
            )
        shares_listener = admin is None and (has_token or is_loopback_host(address[0]))
        context = None if self._certificates is None else self._certificates.context
        await self._listen("--listen", address, self._router, context, admin=shares_listener)
        if admin is not None:
            try:
                admin_router = self._router.only(public=False, admin=True)
                await self._listen("--admin-addr", admin, admin_router, context=None, admin=True)
            except ConfigError:
                await self._listeners[0].close()
                raise
        self.metrics_address = self._listeners[-1].address if shares_listener or admin is not None else None
        await self.server.listen_for_probes(*address)
        metrics = "nowhere" if self.metrics_address is None else "{}:{}".format(*self.metrics_address)
        names = self.server.names or "by the address it is reached at"
        log.info("relay_started", address="{}:{}".format(*self.address), called=names, metrics=metrics)

    async def _listen(
        self, option: str, address: Address, router: Router, context: _ContextFactory, *, admin: bool
    ) -> None:
        listener = Listener(router, self._guard, self._limits, context, admin=admin)
        await listener.start([address], setting=option)
        self._listeners.append(listener)

    async def close(self) -> None:
        await self.server.close()
        await asyncio.gather(*(listener.close() for listener in self._listeners))
        log.info("relay_stopped")

    def collect(self) -> Iterator[Metric]:
        yield gauges(
            "aspen_relay_info", "The NAT relay's version. The value is always 1.", "version", {__version__: 1}
        )
        yield from self._process_collector.collect()
        yield from relay_metrics(self.server)
        if self._certificates is not None:
            yield from certificate_metrics(self._certificates)

    async def _health(self, call: Call) -> Response:
        hub = self.server.hub
        status = {
            "status": "healthy",
            "clients": len(hub),
            "forwarded": hub.forwarded,
            "forwarded_bytes": hub.forwarded_bytes,
            "dropped": dict(hub.dropped),
            "refused": dict(self.server.refusals.counts),
        }
        return json_response(status, headers={"Cache-Control": "no-store"})
