"""The HTTP listeners of a node. They pass each request to `dispatch.py`.

The public listener serves the unauthenticated routes: the pkarr relay, DoH and health checks.

If there is a separate admin listener, only that listener serves the admin routes. Otherwise the public
listener serves them too, provided that all of its addresses are loopback or an admin token is set. The HTTPS
listener is like the public listener, but serves the admin routes only if an admin token is set.

Load balancers send a PROXY header to the public and HTTPS listeners. The admin listener never reads one, so
it stays reachable from a balancer's machine.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, cast

import msgspec
import structlog

from aspen import __version__
from aspen.base.limits import HTTP_CONNECTIONS
from aspen.base.systemd import NO_SOCKETS, ActivatedSockets
from aspen.base.telemetry.slow_log import SlowLog
from aspen.errors import BindError, ConfigError
from aspen.http.server.admin_access import AdminGuard, is_loopback_host
from aspen.http.server.connection import HttpConnection
from aspen.http.server.dispatch import DOCUMENT_PATH, Dispatcher, Tracing
from aspen.http.server.exchange import Request
from aspen.http.server.http2 import Http2Connection
from aspen.http.server.openapi import document
from aspen.http.server.reply import Reply
from aspen.http.server.response_budget import ResponseBudget
from aspen.http.server.routing import Call, Caller, Router
from aspen.http.server.service import (
    HttpLimits,
    HttpService,
    OpenConnection,
    create_pool,
)
from aspen.identity import format_address
from aspen.operations import JSON, Operation, Permission
from aspen.transport.sockets import bind_each, bind_tcp
from aspen.transport.tcp.acceptor import Acceptor
from aspen.transport.tcp.pool import ConnectionPool
from aspen.transport.tcp.proxies import Proxies
from aspen.transport.tls.listener import ChallengeContext, SelectContext, TlsListener

log = structlog.get_logger("aspen.http")

Address = tuple[str, int]

_DOCUMENT_OPERATION: Final = Operation(
    f"GET {DOCUMENT_PATH}",
    "This document",
    "An OpenAPI 3.1 description of the routes that this listener serves.",
    {JSON: {"type": "object"}},
    right=Permission.PUBLIC,
    tag="about",
)
PORT_SETTINGS: Final = {"http": "http_addr", "admin": "admin_addr", "https": "dns_server.https_config.port"}
"""The setting that chooses a listener's port, by the listener's name."""
HTTP_ALPN: Final = ("h2", "http/1.1")


class Https(NamedTuple):
    """Settings of the HTTPS listener. `context` builds a TLS context for the given ALPN protocols."""

    addresses: Sequence[Address]
    context: Callable[..., ssl.SSLContext]
    challenge_context: ChallengeContext | None = None
    """Creates the TLS context for a CA's ACME validation connection, which only inspects the certificate."""
    select_context: SelectContext | None = None


class Listener:
    """Serves a set of routes on one or more addresses. It uses TLS if `context` is given."""

    def __init__(
        self,
        router: Router,
        guard: AdminGuard,
        limits: HttpLimits,
        context: Callable[..., ssl.SSLContext] | None = None,
        tracing: Tracing | None = None,
        challenge_context: ChallengeContext | None = None,
        *,
        admin: bool,
        pool: ConnectionPool[OpenConnection] | None = None,
        proxies: Proxies | None = None,
        response_budget: ResponseBudget | None = None,
    ) -> None:
        """The admin routes of `router` are served only if `admin` is true."""
        self.serves_admin_routes = admin
        self._router = router.only(public=True, admin=admin)
        self._document = b""
        self._document_lock = asyncio.Lock()
        self._router.add({_DOCUMENT_OPERATION: self._get_document})
        self._dispatcher = Dispatcher(self._router, router, guard, tracing or Tracing(SlowLog()))
        self.service = HttpService(
            self._dispatcher.answer, self._dispatcher.find_handling, limits, pool, response_budget
        )
        self.tls: TlsListener | None = None
        if context is not None:
            clients = self.service.clients
            self.tls = TlsListener(
                partial(context, *HTTP_ALPN), self._create_protocol, challenge_context, clients, proxies
            )
        self.acceptor = Acceptor(self._create_protocol, proxies) if self.tls is None else self.tls.acceptor
        self.addresses: list[Address] = []

    def create_service(self) -> HttpService:
        """Return another service for the same routes, which counts its own requests."""
        own = self.service
        return HttpService(own.answer, own.find_handling, own.limits, own.pool, own.response_budget)

    @property
    def address(self) -> Address:
        return self.addresses[0]

    async def start(
        self, addresses: Sequence[Address], inherited: Sequence[socket.socket] = (), *, setting: str
    ) -> None:
        """Listen on the `inherited` sockets, or else at the addresses. Raises `ConfigError` if that fails."""
        failure = "HTTP can't listen on" if self.tls is None else "HTTPS can't listen on"
        sockets = inherited or bind_each(
            failure, addresses, lambda *address: [bind_tcp(*address)], setting=setting
        )
        for sock in sockets:
            try:
                self.addresses.append((self.tls or self.acceptor).start(sock))
            except OSError as error:  # Another program has bound the port too, and was first to listen.
                message = f"{failure} {format_address(sock.getsockname()[:2])}"
                self.acceptor.close()
                for unused in sockets:
                    unused.close()
                raise BindError(message, error, setting=setting) from None
        self.service.sweep()

    async def drain(self) -> None:
        (self.tls or self.acceptor).close()
        await self.service.drain()

    async def close(self) -> None:
        """Stop accepting connections, give running requests time to finish, then close all connections."""
        (self.tls or self.acceptor).close()
        await self.service.close()

    async def _get_document(self, call: Call) -> Reply:
        async with self._document_lock:  # Building takes a third of a second, so do it only once.
            if not self._document:
                openapi = await asyncio.to_thread(document, self._router.handlers, version=__version__)
                self._document = msgspec.json.encode(openapi)
        return Reply(self._document, headers={"Content-Type": JSON})

    def _create_protocol(self, alpn: str | None = None) -> asyncio.Protocol:
        """Create the protocol for a new connection, based on the result of ALPN."""
        if alpn == "h2":
            return cast(asyncio.Protocol, Http2Connection(self.service))
        return cast(asyncio.Protocol, HttpConnection(self.service))


class HttpServer:
    """All HTTP listeners of a node. Add routes to `router`, then call `start`."""

    def __init__(
        self,
        *,
        listen: Sequence[Address],
        admin_listen: Sequence[Address] = (),
        admin_token: str | None = None,
        https: Https | None = None,
        limits: HttpLimits,
        sockets: ActivatedSockets = NO_SOCKETS,
        slow: SlowLog,
        proxies: Proxies | None = None,
    ) -> None:
        """Sockets passed by systemd (`sockets`) override the configured addresses.

        Raises `ConfigError` if a separate admin listener would be exposed to the network without a token.
        """
        listen = sockets.addresses("http") or listen
        admin_listen = sockets.addresses("admin") or admin_listen
        for host, _port in admin_listen:
            if not is_loopback_host(host) and not admin_token:
                raise ConfigError(f"admin_addr {host} is not loopback: set admin_token, or bind 127.0.0.1")
        self.router = Router()
        self._listen = listen
        self._admin_listen = admin_listen
        self.guard = AdminGuard([admin_token] if admin_token else [])
        is_local = all(is_loopback_host(host) for host, _port in listen)
        self._admin_on_public = not admin_listen and (bool(admin_token) or is_local)
        self._https = https
        self.admin_https_listen: Sequence[Address] = ()
        """The addresses of the HTTPS listener, if it serves the admin routes."""
        # A loopback address isn't enough here: HTTPS listeners are meant for other machines.
        if https is not None and not admin_listen and admin_token:
            self.admin_https_listen = sockets.addresses("https") or https.addresses
        self.limits = limits
        self.pool = create_pool(limits)
        """The connections of the public listeners. The admin listener has a separate pool."""
        self.response_budget = ResponseBudget(limits.response_budget_bytes)
        self._sockets = sockets
        self._proxies = proxies
        self.tracing = Tracing(slow)
        self._listeners: list[Listener] = []

    async def start(self) -> None:
        """Start all listeners. If any fails, close the others and raise `ConfigError`."""
        new_listener = partial(
            Listener,
            self.router,
            self.guard,
            self.limits,
            tracing=self.tracing,
            response_budget=self.response_budget,
        )
        new_public_listener = partial(new_listener, pool=self.pool, proxies=self._proxies)
        listeners = [("http", self._listen, new_public_listener(admin=self._admin_on_public))]
        if self._admin_listen:
            admin_pool = create_pool(replace(self.limits, connections=HTTP_CONNECTIONS))
            listeners.append(("admin", self._admin_listen, new_listener(admin=True, pool=admin_pool)))
        if (https := self._https) is not None:
            admin = bool(self.admin_https_listen)
            https_listener = new_public_listener(
                https.context, challenge_context=https.challenge_context, admin=admin
            )
            assert https_listener.tls is not None
            https_listener.tls.select_context = https.select_context
            listeners.append(("https", https.addresses, https_listener))
        try:
            for name, addresses, listener in listeners:
                await listener.start(addresses, self._sockets.take_tcp(name), setting=PORT_SETTINGS[name])
                self._listeners.append(listener)
        except ConfigError:
            await self.close()
            raise
        if self.admin_address is None:
            log.warning("admin_routes_disabled", reason="the listener is not loopback and no token is set")

    def identify(self, request: Request, operation: Operation) -> Caller | None:
        """Authenticate a request to a public route as if it were for `operation`, or return None.

        A listener without the admin routes ignores credentials, so that nobody can guess a token there.
        """
        return self.guard.identify(request, operation) if self._serves_admin_routes(request) else None

    def is_on_admin_listener(self, request: Request) -> bool:
        return bool(self._admin_listen) and self._serves_admin_routes(request)

    def _serves_admin_routes(self, request: Request) -> bool:
        service = request.exchange.service
        return any(each.serves_admin_routes and each.service is service for each in self._listeners)

    @property
    def is_open(self) -> bool:
        return bool(self._listeners)

    @property
    def address(self) -> Address:
        """The first address that the public listener is bound to."""
        return self._listeners[0].address

    @property
    def addresses(self) -> list[Address]:
        return self._listeners[0].addresses

    @property
    def https_addresses(self) -> list[Address]:
        return self._listeners[-1].addresses if self._https is not None else []

    @property
    def admin_address(self) -> Address | None:
        """The first address that serves the admin routes, or None if they are disabled."""
        if self._admin_listen:
            return self._listeners[1].address
        return self._listeners[0].address if self._admin_on_public else None

    @property
    def https_address(self) -> Address | None:
        return self._listeners[-1].address if self._https is not None else None

    @property
    def public_listeners(self) -> dict[str, Listener]:
        https = {} if self._https is None else {"https": self._listeners[-1]}
        return {"http": self._listeners[0], **https}

    @property
    def pools(self) -> set[ConnectionPool[OpenConnection]]:
        return {listener.service.pool for listener in self._listeners}

    @property
    def connections(self) -> int:
        return sum(map(len, self.pools))

    @property
    def tls(self) -> TlsListener | None:
        return self._listeners[-1].tls if self._listeners else None

    def stop_connections(self) -> None:
        for listener in self._listeners:
            listener.service.stop_connections()

    async def drain(self) -> None:
        """Stop accepting connections, and wait for the running requests. The caller limits the wait."""
        await asyncio.gather(*(listener.drain() for listener in self._listeners))

    async def close(self) -> None:
        await asyncio.gather(*(listener.close() for listener in self._listeners))
        self._listeners.clear()
