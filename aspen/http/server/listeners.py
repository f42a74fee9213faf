"""The HTTP listeners of a node. `Listener._answer` is the entry point for each request.

The public listener serves the unauthenticated routes: the pkarr relay, DoH and health checks.

If there is a separate admin listener, only that listener serves the admin routes. Otherwise the public
listener serves them too, provided that all of its addresses are loopback or an admin token is set. The HTTPS
listener is like the public listener, but serves the admin routes only if an admin token is set.

Load balancers send a PROXY header to the public and HTTPS listeners. The admin listener never reads one, so
it stays reachable from a balancer's machine.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final, NamedTuple, cast

import msgspec
import structlog
from aiohttp import web

from aspen import __version__
from aspen.base.internal_errors import log_internal_error
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.base.systemd import NO_SOCKETS, ActivatedSockets
from aspen.errors import AspenError, BindError, ConfigError, HttpError, InvariantViolation
from aspen.http.server.admin_access import AdminGuard, is_loopback_host
from aspen.http.server.connection import Exchange, HttpConnection, get_exchange, serialize_response
from aspen.http.server.errors import DYNDNS_PATH, error_response, problem, to_dyndns_error, to_powerdns_error
from aspen.http.server.http2 import Http2Connection
from aspen.http.server.openapi import document
from aspen.http.server.presence import Presence
from aspen.http.server.put_fast_path import FastPut
from aspen.http.server.request import split_request_target
from aspen.http.server.response_budget import ResponseBudget
from aspen.http.server.routing import Call, Caller, Resource, Router
from aspen.http.server.service import (
    SERVER_NAME,
    HttpLimits,
    HttpService,
    OpenConnection,
    Request,
    create_pool,
)
from aspen.identity import format_address
from aspen.limits import HTTP_CONNECTIONS, TRACES_BURST, TRACES_PER_S
from aspen.nameserver.sockets import bind_each, bind_tcp
from aspen.operations import JSON, NO_ADMIN_ROUTES, Operation, Permission
from aspen.operations.pkarr import INVALID_ITEM_SEQUENCE, STORED_NODES
from aspen.tcp.acceptor import Acceptor
from aspen.tcp.pool import ConnectionPool
from aspen.tcp.proxies import Proxies
from aspen.telemetry.slow_log import SlowLog
from aspen.telemetry.tracing import CURRENT, HEADER, RequestClient, RequestIds, Trace
from aspen.tls.listener import ChallengeContext, TlsListener

log = structlog.get_logger("aspen.http")

Address = tuple[str, int]

_CORS_EXPOSED_HEADERS: Final = ", ".join(
    (
        "ETag",
        "Retry-After",
        "Aspen-Applied-Index",
        "Aspen-Known-Leader",
        "Aspen-Last-Contact-Ms",
        "Aspen-Revision",
        "Aspen-Source",
        STORED_NODES,
        INVALID_ITEM_SEQUENCE,
        HEADER,
    )
)
_PREFLIGHT_MAX_AGE_S: Final = "86400"
DOCUMENT_PATH: Final = "/openapi.json"
DASHBOARD_PATH: Final = "/ui"
_POWERDNS_PATH: Final = re.compile(r"/api(/|$)")
_ROOT_TEXT: Final = f"This is Aspen, a DNS and pkarr server. See {DOCUMENT_PATH} for the available routes.\n"
_ADMIN_WRONG_LISTENER: Final = (
    f"{NO_ADMIN_ROUTES}: use the node's admin_addr, or to serve them here, "
    "give the node an admin token and no admin_addr (see docs/how-to/production.md)"
)
_DOCUMENT_OPERATION: Final = Operation(
    f"GET {DOCUMENT_PATH}",
    "This document",
    "An OpenAPI 3.1 description of the routes that this listener serves.",
    {JSON: {"type": "object"}},
    right=Permission.PUBLIC,
    tag="about",
)
_READ_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_HEALTH_PROBE_PATHS: Final = frozenset({"/healthz", "/healthcheck", "/readyz"})
"""These paths are answered even under overload. If a probe failed, a load balancer would shift the load to
the other nodes and overload them too."""
_HEADERS: Final = {"Server": SERVER_NAME}
_PUBLIC_HEADERS: Final = {
    **_HEADERS,
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Expose-Headers": _CORS_EXPOSED_HEADERS,
}
PORT_SETTINGS: Final = {"http": "http_addr", "admin": "admin_addr", "https": "dns_server.https_config.port"}
"""The setting that chooses a listener's port, by the listener's name."""
HTTP_ALPN: Final = ("h2", "http/1.1")
_PATH_CHARS: Final = 200  # Paths are truncated to this length in the log.


class Https(NamedTuple):
    """Settings of the HTTPS listener. `context` builds a TLS context for the given ALPN protocols."""

    addresses: Sequence[Address]
    context: Callable[..., ssl.SSLContext]
    challenge_context: ChallengeContext | None = None
    """Creates the TLS context for a CA's ACME validation connection, which only inspects the certificate."""


class Tracing:
    """Assigns request IDs and logs slow requests, for all listeners of a node.

    The response carries the client's `X-Request-Id` if that is valid, and otherwise a generated ID.

    A request with a client-supplied ID is logged, and the ID is propagated to all members through the Raft
    log (see `telemetry/tracing.py`). Any client can send an ID, so logging and propagation are rate-limited.
    """

    def __init__(self, slow: SlowLog) -> None:
        self.slow = slow
        self.ids = RequestIds(os.urandom(4).hex())
        self._propagation_limiter = RateLimiter(Rate(TRACES_PER_S, TRACES_BURST), peers=1)

    def begin(self, request_id_untrusted: str | None) -> Trace:
        """Start tracing a request, given the value of its `X-Request-Id` header."""
        request_id, is_from_client = self.ids.assign(request_id_untrusted)
        # `take` returns the time to wait, which is 0 if the rate limit allows the request.
        is_propagated = is_from_client and self._propagation_limiter.take(None, time.monotonic()) == 0
        trace = Trace(request_id, is_propagated, time.monotonic())
        CURRENT.set(trace)
        return trace

    def log_if_notable(self, trace: Trace, method: str, path: str, status: int) -> None:
        """Log the request if it was slow or has a client-supplied ID. This is not called for streams."""
        now_s = time.monotonic()
        elapsed_s = now_s - trace.began_s
        is_slow = elapsed_s - trace.streamed_s >= self.slow.threshold_s
        # `trace.carried` is true if the client supplied the ID and the ID was propagated.
        if not (is_slow or trace.carried):
            return
        details = {
            "request_id": trace.request_id,
            "method": method,
            "path": path[:_PATH_CHARS],
            "status": status,
            "stages_ms": trace.stages_ms(now_s),
        }
        if trace.carried:
            log.info("request_answered", ms=round(elapsed_s * 1000, 1), **details)
        if is_slow:
            self.slow.record("http", elapsed_s, **details)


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
        self._all_routes = router
        self._router = router.only(public=True, admin=admin)
        self._tracing = tracing or Tracing(SlowLog())
        self._document = b""
        self._document_lock = asyncio.Lock()
        self._router.add({_DOCUMENT_OPERATION: self._get_document})
        self._guard = guard
        self.service = HttpService(self._answer, self._try_fast_put, limits, pool, response_budget)
        self.tls: TlsListener | None = None
        if context is not None:
            clients = self.service.clients
            self.tls = TlsListener(
                partial(context, *HTTP_ALPN), self._create_protocol, challenge_context, clients, proxies
            )
        self.acceptor = Acceptor(self._create_protocol, proxies) if self.tls is None else self.tls.acceptor
        self.addresses: list[Address] = []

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

    async def _get_document(self, call: Call) -> web.StreamResponse:
        async with self._document_lock:  # Building takes a third of a second, so do it only once.
            if not self._document:
                openapi = await asyncio.to_thread(document, self._router.handlers, version=__version__)
                self._document = msgspec.json.encode(openapi)
        return web.Response(body=self._document, content_type=JSON)

    def _create_protocol(self, alpn: str | None = None) -> asyncio.Protocol:
        """Create the protocol for a new connection, based on the result of ALPN."""
        if alpn == "h2":
            return cast(asyncio.Protocol, Http2Connection(self.service))
        return HttpConnection(self.service)

    # --- request handling ---------------------------------------------------------------------

    def _try_fast_put(self, connection: HttpConnection, put: FastPut) -> bool:
        """Offer a PUT to the fast path. If this returns True, `connection.answer_put` is called later."""
        in_flight = self.service.in_flight
        client = Presence(connection)
        return self.start_fast_put(
            put, connection.host, time.monotonic(), in_flight, client, connection.answer_put
        )

    def start_fast_put(
        self,
        put: FastPut,
        host: str,
        began_s: float,
        in_flight: int,
        client: RequestClient,
        send: Callable[[bytes], None],
    ) -> bool:
        """Start a PUT, and call `send` with the response later. Return False if it needs a regular handler.

        `in_flight` counts the other requests of the listener or front-end worker that has received it.
        """
        fast_path = self._all_routes.try_fast_put
        if fast_path is None:
            return False
        is_propagated = False  # A request with a client-supplied ID never takes the fast path.
        trace = Trace(self._tracing.ids.new(), is_propagated, began_s, client=client)
        answer = partial(self._answer_put, client, send, put.path, trace)
        if in_flight >= self.service.limits.in_flight:
            # Under overload, rejecting a PUT must be cheaper than handling it.
            asyncio.get_running_loop().call_soon(answer, _overloaded(self.service))
            return True
        return fast_path(put, host, trace, answer)

    def _answer_put(
        self,
        client: RequestClient,
        send: Callable[[bytes], None],
        path: str,
        trace: Trace,
        error: Exception | None,
    ) -> None:
        if error is None:
            status = 204
            template = _fast_put_response(time.time() // 1, path.startswith("/pkarr/"))
            serialized = template % trace.request_id.encode()
        else:
            if isinstance(error, AspenError) and not isinstance(error, InvariantViolation):
                response = error_response(error)
            else:
                response = _internal_error_response("PUT", client.is_gone(), error, path, trace.request_id)
            headers = {**_PUBLIC_HEADERS, HEADER: trace.request_id}
            status = response.status
            serialized = serialize_response(response, "HTTP/1.1", headers)
        self._tracing.log_if_notable(trace, "PUT", path, status)
        send(serialized)

    async def _answer(self, request: Request, exchange: Exchange) -> web.StreamResponse:
        path, _, _ = split_request_target(request)
        resource, path_parameters = self._router.find(path) or (None, ())
        is_powerdns = _POWERDNS_PATH.match(path) is not None
        if is_powerdns and resource is not None and resource.public:
            resource = None  # Only the pkarr relay's catch-all `/{key}` matched.
        trace = self._tracing.begin(request.headers.get(HEADER))
        headers = _PUBLIC_HEADERS if resource is not None and resource.public else _HEADERS
        exchange.response_headers = {**headers, HEADER: trace.request_id}
        if request.method not in _READ_METHODS:
            trace.client = Presence(exchange)
        try:
            if resource is None:
                raise self._all_routes.no_route_error()
            response = await self._handle(request, exchange, resource, path_parameters)
        except InvariantViolation:
            raise
        except AspenError as error:
            response = error_response(error)
        except Exception as error:
            # After a reset, the transport may not have noticed yet that the client is gone.
            is_reset = isinstance(error, ConnectionResetError)
            is_disconnected = Presence(exchange).is_gone() if is_reset else exchange.is_closing()
            response = _internal_error_response(
                request.method, is_disconnected, error, path, trace.request_id
            )
        if response.status in (404, 405) and (resource is None or path_parameters == (path[1:],)):
            # Either no route matched, or only the catch-all `/{key}` did.
            response = self._explain_not_found(request, path) or response
        if is_powerdns and response.status >= 400 and isinstance(response, web.Response):
            response = to_powerdns_error(response)
        elif response.status >= 400 and path == DYNDNS_PATH and isinstance(response, web.Response):
            response = to_dyndns_error(response)
        trace.client = None
        if not response.prepared:
            self._tracing.log_if_notable(trace, request.method, path, response.status)
        return response

    def _explain_not_found(self, request: Request, path: str) -> web.Response | None:
        """Return something more helpful than a plain 404 for `/` and for admin routes served elsewhere."""
        if path == "/":
            serves_dashboard = _is_admin_path(self._router, DASHBOARD_PATH)
            is_browser = "text/html" in request.headers.get("Accept", "")
            if serves_dashboard and is_browser and self._guard.is_host_allowed(request):
                return web.Response(status=302, headers={"Location": DASHBOARD_PATH.removeprefix("/") + "/"})
            return web.Response(text=_ROOT_TEXT)
        if _is_admin_path(self._all_routes, path):
            return problem(404, "no_admin_routes", _ADMIN_WRONG_LISTENER)
        return None

    async def _handle(
        self, request: Request, exchange: Exchange, resource: Resource, path_parameters: tuple[str, ...]
    ) -> web.StreamResponse:
        service = self.service
        if resource.first_route.operation.path in _HEALTH_PROBE_PATHS:
            service.clients.record_health_check(exchange.host)
        elif service.in_flight >= service.limits.in_flight:
            raise _overloaded(service)
        service.in_flight += 1
        try:
            method = request.method
            # For an unsupported method, authenticate as for the path's first route before answering 405.
            route = resource.routes.get(method, resource.first_route)
            caller = self._guard.check(request, route.operation)
            caller.check(route, request, path_parameters)
            if method in resource.routes:
                response = route.answer(request, path_parameters, caller)
                if caller.is_valid is None:  # The caller used no token.
                    return await response
                return await self._guard.run_with_token(caller, exchange, response)
        finally:
            service.in_flight -= 1
        allow = resource.allow
        if method == "OPTIONS" and resource.public:
            cors = {
                "Allow": allow,
                "Access-Control-Allow-Methods": allow,
                "Access-Control-Allow-Headers": "*",
                "Access-Control-Max-Age": _PREFLIGHT_MAX_AGE_S,
            }
            return web.Response(status=204, headers=cors)
        raise HttpError(
            405, "method_not_allowed", f"{method} is not allowed for this path", headers={"Allow": allow}
        )


def _is_admin_path(router: Router, path: str) -> bool:
    resource, _ = router.find(path) or (None, ())
    return resource is not None and not resource.public


def _overloaded(service: HttpService) -> HttpError:
    return HttpError(503, "overloaded", f"{service.limits.in_flight} requests are in progress; try again")


@lru_cache(2)
def _fast_put_response(_second: float, is_iroh_path: bool) -> bytes:
    """Return the 204 response to a fast-path PUT, with `%s` for the request ID.

    `_second` is the current time. It only serves as a cache key, which keeps the `Date` header current.

    `is_iroh_path` is true for `PUT /pkarr/{key}`. The response to the other path, `PUT /{key}`, also reports
    how many DHT nodes stored the packet. That number is always 0 here, because such a PUT takes the fast path
    only if the relay doesn't publish to the DHT.
    """
    dht_header = {} if is_iroh_path else {STORED_NODES: "0"}
    return serialize_response(
        web.Response(status=204), "HTTP/1.1", {**_PUBLIC_HEADERS, **dht_header, HEADER: "%s"}
    )


def _internal_error_response(
    method: str, is_disconnected: bool, error: Exception, path: str, request_id: str
) -> web.Response:
    if isinstance(error, OSError) and is_disconnected:
        return problem(400, "bad_request", "the connection was closed")  # Not a bug; no client reads this.
    log_internal_error(
        log,
        "request_failed",
        method=method,
        path=path[:_PATH_CHARS],
        request_id=request_id,
        exc_info=error,
    )
    return problem(500, "internal", "internal error; see the server log")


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
        service = get_exchange(request).service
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
