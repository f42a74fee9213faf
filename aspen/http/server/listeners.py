"""The HTTP listeners of a node, and the way of a request through one: `Listener._answer`.

The public listener serves the routes that are open to anyone (the pkarr relay, DoH, health). It also serves
the admin routes if it listens on loopback or a token protects them; otherwise they have a listener of their
own. The HTTPS listener serves the public routes, and the admin routes if a token protects them.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgspec
import structlog
from aiohttp import web

from aspen import __version__
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.base.systemd import NO_SOCKETS, GivenSockets
from aspen.dns.server.sockets import bind_tcp
from aspen.errors import AspenError, ConfigError, HttpError, InvariantViolation
from aspen.http.server.admin_access import AdminGuard, names_loopback
from aspen.http.server.connection import Exchange, HttpConnection, octets_of
from aspen.http.server.errors import answer_to, in_powerdns_form, problem
from aspen.http.server.http2 import Http2Connection
from aspen.http.server.openapi import document
from aspen.http.server.presence import Presence
from aspen.http.server.put_fast_path import UsualPut
from aspen.http.server.request import target_of
from aspen.http.server.routing import Call, Resource, Router
from aspen.http.server.service import SERVER_NAME, HttpLimits, HttpService, OpenConnection, Request, new_pool
from aspen.limits import HTTP_CONNECTIONS, TRACES, TRACES_PER_S
from aspen.operations import JSON, Operation, Right
from aspen.operations.pkarr import INVALID_ITEM_SEQUENCE, STORED_NODES
from aspen.tcp.acceptor import Acceptor
from aspen.tcp.pool import ConnectionPool
from aspen.telemetry.slow_log import SlowLog
from aspen.telemetry.tracing import CURRENT, HEADER, RequestIds, Trace
from aspen.tls.listener import Choose, TlsListener

log = structlog.get_logger("aspen.http")

Address = tuple[str, int]

_EXPOSED: Final = ", ".join(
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
_PREFLIGHT_SECONDS: Final = "86400"
DOCUMENT_PATH: Final = "/openapi.json"
DASHBOARD_PATH: Final = "/ui"
_POWERDNS_PATH: Final = re.compile(r"/api(/|$)")
_ROOT_TEXT: Final = f"This is Aspen, a DNS and pkarr server. {DOCUMENT_PATH} tells what it serves here.\n"
_ELSEWHERE: Final = "admin routes aren't served at this address: ask the node at its admin_addr, or set one"
_DOCUMENT_OPERATION: Final = Operation(
    f"GET {DOCUMENT_PATH}",
    "This document",
    "OpenAPI 3.1, of the routes that this listener serves.",
    {JSON: {"type": "object"}},
    right=Right.PUBLIC,
    tag="about",
)
_READING: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_PROBES: Final = frozenset({"/healthz", "/healthcheck", "/readyz"})
"""They are answered even under overload. Otherwise a load balancer would move the load to the other nodes."""
_HEADERS: Final = {"Server": SERVER_NAME}
_PUBLIC_HEADERS: Final = {
    **_HEADERS,
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Expose-Headers": _EXPOSED,
}
_ALPN: Final = ("h2", "http/1.1")
_PATH_CHARS: Final = 200  # in the log


class Https(NamedTuple):
    """Where HTTPS listens; `context` makes a TLS context that offers the application protocols given."""

    address: Address
    context: Callable[..., ssl.SSLContext]
    choose: Choose | None = None
    """Contexts for ACME authorities, which only look at the certificate."""


class Tracing:
    """Gives each request an id and logs slow requests, for all listeners of a node.

    The answer's `X-Request-Id` is the client's if it has sent a valid one, and otherwise generated. A
    client's id is also sent through the Raft log to all members (`telemetry/tracing.py`), and its request is
    logged. Any client can send ids, so there is a limit per second.
    """

    def __init__(self, slow: SlowLog) -> None:
        self.slow = slow
        self.ids = RequestIds(os.urandom(4).hex())
        self._carried = RateLimiter(Rate(TRACES_PER_S, TRACES), peers=1)

    def begin(self, given_untrusted: str | None) -> Trace:
        """Begin the trace of a request, which may have an id."""
        request_id, given = self.ids.of(given_untrusted)
        carried = given and self._carried.take(None, time.monotonic()) == 0
        trace = Trace(request_id, carried, time.monotonic())
        CURRENT.set(trace)
        return trace

    def answered(self, trace: Trace, method: str, path: str, status: int) -> None:
        """Log the request if it was slow or the client has sent an id. Not called for streams."""
        now_s = time.monotonic()
        elapsed_s = now_s - trace.began_s
        slow = elapsed_s - trace.streamed_s >= self.slow.threshold_s
        if not (slow or trace.carried):
            return
        details = {
            "request_id": trace.request_id,
            "method": method,
            "path": path[:_PATH_CHARS],
            "status": status,
            "stages_ms": trace.stages_ms(now_s),
        }
        if trace.carried:
            log.info("request answered", ms=round(elapsed_s * 1000, 1), **details)
        if slow:
            self.slow.note("http", elapsed_s, **details)


class Listener:
    """One listening socket and the routes it serves, by TLS if it is given `context`."""

    def __init__(
        self,
        router: Router,
        guard: AdminGuard,
        limits: HttpLimits,
        context: Callable[..., ssl.SSLContext] | None = None,
        tracing: Tracing | None = None,
        choose: Choose | None = None,
        *,
        admin: bool,
        pool: ConnectionPool[OpenConnection] | None = None,
    ) -> None:
        """Only with `admin` does it serve the admin routes."""
        self._all = router
        self._router = router.only(public=True, admin=admin)
        self._tracing = tracing or Tracing(SlowLog())
        self._document = b""
        self._document_lock = asyncio.Lock()
        self._router.add({_DOCUMENT_OPERATION: self._get_document})
        self._guard = guard
        self.service = HttpService(self._answer, self._take_usual_put, limits, pool)
        self._acceptor = Acceptor(self._protocol)
        self.tls: TlsListener | None = None
        if context is not None:
            self.tls = TlsListener(partial(context, *_ALPN), self._protocol, choose, self.service.clients)
        self.address: Address = ("", 0)

    async def start(self, address: Address, bound: socket.socket | None = None) -> None:
        """Listen on `bound`, or on a new socket at the address. Raises `ConfigError` if that fails."""
        host, port = address
        try:
            self.address = (self.tls or self._acceptor).start(bound or bind_tcp(host, port))
        except OSError as error:
            kind = "HTTP" if self.tls is None else "HTTPS"
            raise ConfigError(f"{kind} can't listen on {host}:{port}: {error}") from None
        self.service.sweep()

    async def close(self) -> None:
        """Accept no more connections, wait a limited time for requests, then close all connections."""
        self._acceptor.close()
        if self.tls is not None:
            await self.tls.close()
        await self.service.close()

    async def _get_document(self, call: Call) -> web.StreamResponse:
        async with self._document_lock:  # Building it takes a third of a second, so requests share that.
            if not self._document:
                made = await asyncio.to_thread(document, self._router.handlers, version=__version__)
                self._document = msgspec.json.encode(made)
        return web.Response(body=self._document, content_type=JSON)

    def _protocol(self, alpn: str | None = None) -> asyncio.Protocol:
        """For a new connection, by its negotiated application protocol."""
        return Http2Connection(self.service) if alpn == "h2" else HttpConnection(self.service)

    # --- one request --------------------------------------------------------------------------

    def _take_usual_put(self, connection: HttpConnection, put: UsualPut) -> bool:
        """As `_answer`, without a handler. Returns whether `connection.answer_put` will be called."""
        take, service = self._all.take_usual_put, self.service
        if take is None:
            return False
        trace = Trace(self._tracing.ids.new(), False, time.monotonic(), client=Presence(connection))
        answer = partial(self._answer_put, connection, put.path, trace)
        if service.in_flight >= service.limits.in_flight:
            # Under overload, a refusal must cost less than the PUT would.
            asyncio.get_running_loop().call_soon(answer, _overloaded(service))
            return True
        return take(put, connection.host, trace, answer)

    def _answer_put(
        self, connection: HttpConnection, path: str, trace: Trace, error: Exception | None
    ) -> None:
        if error is None:
            status = 204
            octets = _done(time.time() // 1, path.startswith("/pkarr/")) % trace.request_id.encode()
        else:
            if isinstance(error, AspenError) and not isinstance(error, InvariantViolation):
                response = answer_to(error)
            else:
                response = _answer_to_bug("PUT", connection, error, path, trace.request_id)
            headers = {**_PUBLIC_HEADERS, HEADER: trace.request_id}
            status, octets = response.status, octets_of(response, "HTTP/1.1", headers)
        self._tracing.answered(trace, "PUT", path, status)
        connection.answer_put(octets)

    async def _answer(self, request: Request, exchange: Exchange) -> web.StreamResponse:
        path = target_of(request)[0]
        found, powerdns = self._router.find(path), _POWERDNS_PATH.match(path)
        if powerdns and found is not None and found[0].public:
            found = None  # only `/{key}` has matched
        trace = self._tracing.begin(request.headers.get(HEADER))
        headers = _PUBLIC_HEADERS if found is not None and found[0].public else _HEADERS
        exchange.answer_headers = {**headers, HEADER: trace.request_id}
        if request.method not in _READING:
            trace.client = Presence(exchange)
        try:
            if found is None:
                raise HttpError(404, "not_found", "there is nothing at this path")
            response = await self._handle(request, exchange, *found)
        except InvariantViolation:
            raise
        except AspenError as error:
            response = answer_to(error)
        except Exception as error:
            response = _answer_to_bug(request.method, exchange, error, path, trace.request_id)
        if response.status == 404 and (found is None or found[1] == (path[1:],)):  # at most `/{key}` matched
            response = self._instead_of_nothing(request, path) or response
        if response.status >= 400 and powerdns and isinstance(response, web.Response):
            response = in_powerdns_form(response)
        trace.client = None
        if not response.prepared:
            self._tracing.answered(trace, request.method, path, response.status)
        return response

    def _instead_of_nothing(self, request: Request, path: str) -> web.Response | None:
        """For those who only know the address, and those who look for admin routes."""
        if path == "/":
            dashboard = self._router.find(DASHBOARD_PATH)
            has_page = dashboard is not None and not dashboard[0].public and self._guard.shows_pages(request)
            if has_page and "text/html" in request.headers.get("Accept", ""):
                return web.Response(status=302, headers={"Location": DASHBOARD_PATH[1:] + "/"})
            return web.Response(text=_ROOT_TEXT)
        found = self._all.find(path)
        return None if found is None or found[0].public else problem(404, "not_found", _ELSEWHERE)

    async def _handle(
        self, request: Request, exchange: Exchange, resource: Resource, in_path: tuple[str, ...]
    ) -> web.StreamResponse:
        service = self.service
        if resource.first.operation.path in _PROBES:
            service.clients.note_health_check(exchange.host)
        elif service.in_flight >= service.limits.in_flight:
            raise _overloaded(service)
        service.in_flight += 1
        try:
            method = request.method
            route = resource.routes.get(method, resource.first)
            caller = self._guard.check(request, route.operation)
            caller.check(route, request, in_path)
            if method in resource.routes:
                answering = route.answer(request, in_path, caller)
                return await (
                    self._guard.using(caller, exchange, answering) if caller.is_valid else answering
                )
        finally:
            service.in_flight -= 1
        allow = resource.allow
        if method == "OPTIONS" and resource.public:
            cors = {
                "Allow": allow,
                "Access-Control-Allow-Methods": allow,
                "Access-Control-Allow-Headers": "*",
                "Access-Control-Max-Age": _PREFLIGHT_SECONDS,
            }
            return web.Response(status=204, headers=cors)
        raise HttpError(405, "method_not_allowed", f"{method} is not for this path", headers={"Allow": allow})


def _overloaded(service: HttpService) -> HttpError:
    return HttpError(503, "overloaded", f"{service.limits.in_flight} requests are being answered; try again")


@lru_cache(2)
def _done(_second: float, is_iroh_path: bool) -> bytes:
    """The answer to a fast-path PUT in this second, with `%s` for the request id.

    `PUT /{key}` takes the fast path only if the relay doesn't publish to the DHT, so its count is 0.
    """
    count = {} if is_iroh_path else {STORED_NODES: "0"}
    return octets_of(web.Response(status=204), "HTTP/1.1", {**_PUBLIC_HEADERS, **count, HEADER: "%s"})


def _answer_to_bug(
    method: str, exchange: Exchange, error: Exception, path: str, request_id: str
) -> web.Response:
    ended = exchange.is_closing()
    if isinstance(error, ConnectionResetError):
        ended = Presence(exchange).is_gone()  # the transport may not have noticed yet
    if isinstance(error, OSError) and ended:
        return problem(400, "bad_request", "the connection ended")  # not a bug, and no client reads it
    log.error(
        "a request failed",
        method=method,
        path=path[:_PATH_CHARS],
        request_id=request_id,
        exc_info=error,
    )
    return problem(500, "internal", "an internal error; it is in the log")


class HttpServer:
    """All listeners of a node. Add routes to `router`, then `start` it."""

    def __init__(
        self,
        *,
        listen: Address,
        admin_listen: Address | None = None,
        admin_token: str | None = None,
        https: Https | None = None,
        limits: HttpLimits,
        sockets: GivenSockets = NO_SOCKETS,
        slow: SlowLog,
    ) -> None:
        """`sockets` from systemd replace the addresses given.

        Raises `ConfigError` for a separate admin listener that is open to the network and has no token.
        """
        listen = sockets.address("http") or listen
        admin_listen = sockets.address("admin") or admin_listen
        if admin_listen is not None and not names_loopback(admin_listen[0]) and not admin_token:
            raise ConfigError(
                f"admin_addr {admin_listen[0]} is not loopback: set admin_token, or bind 127.0.0.1"
            )
        self.router = Router()
        self._listen = listen
        self._admin_listen = admin_listen
        self.guard = AdminGuard([admin_token] if admin_token else [])
        self._admin_on_public = admin_listen is None and (bool(admin_token) or names_loopback(listen[0]))
        self._https = https
        self._limits = limits
        self.pool = new_pool(limits)
        """The connections of the public listeners. The admin listener has a pool of its own."""
        self._sockets = sockets
        self.tracing = Tracing(slow)
        self._listeners: list[Listener] = []

    async def start(self) -> None:
        """Start all listeners, or none. Raises `ConfigError`."""
        make = partial(Listener, self.router, self.guard, self._limits, tracing=self.tracing)
        plan = [("http", self._listen, make(admin=self._admin_on_public, pool=self.pool))]
        if self._admin_listen is not None:
            admin_pool = new_pool(replace(self._limits, connections=HTTP_CONNECTIONS))
            plan.append(("admin", self._admin_listen, make(admin=True, pool=admin_pool)))
        if (https := self._https) is not None:
            # A loopback address isn't enough here: HTTPS listeners are meant for other machines.
            admin = self._admin_listen is None and self.guard.asks_for_token
            secure = make(https.context, choose=https.choose, admin=admin, pool=self.pool)
            plan.append(("https", https.address, secure))
        try:
            for name, address, listener in plan:
                await listener.start(address, self._sockets.stream(name))
                self._listeners.append(listener)
        except ConfigError:
            await self.close()
            raise
        if self.admin_address is None:
            log.warning("admin routes are not served: the listener is not loopback and no token is set")

    @property
    def is_open(self) -> bool:
        return bool(self._listeners)

    @property
    def address(self) -> Address:
        """The public listener's address as bound."""
        return self._listeners[0].address

    @property
    def admin_address(self) -> Address | None:
        """The address that serves the admin routes, if any does."""
        if self._admin_listen is not None:
            return self._listeners[1].address
        return self._listeners[0].address if self._admin_on_public else None

    @property
    def https_address(self) -> Address | None:
        return self._listeners[-1].address if self._https is not None else None

    @property
    def pools(self) -> set[ConnectionPool[OpenConnection]]:
        return {listener.service.pool for listener in self._listeners}

    @property
    def connections(self) -> int:
        return sum(map(len, self.pools))

    @property
    def tls(self) -> TlsListener | None:
        return self._listeners[-1].tls if self._listeners else None

    async def close(self) -> None:
        await asyncio.gather(*(listener.close() for listener in self._listeners))
        self._listeners.clear()
