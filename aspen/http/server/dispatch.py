"""Takes a request from its route to its response. Every request passes through here, whatever has carried it.

    find the route → limit → authenticate → check permission → handler → error mapping → trace

A handler returns an `Eventual`. A small request is therefore answered in the callback that has read it, or
in the one that completes its write. It gets a task only if a coroutine has to run, and only coroutines see
the trace and the actor in context variables.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable
from contextvars import copy_context
from typing import Final, cast

import structlog

from aspen.base.eventual import Eventual, Promise, is_coroutine
from aspen.base.internal_errors import log_internal_error
from aspen.base.limits import TRACES_BURST, TRACES_PER_S
from aspen.base.ratelimit import Rate, RateLimiter
from aspen.base.telemetry.slow_log import SlowLog
from aspen.base.telemetry.tracing import CURRENT, HEADER, Trace
from aspen.base.token_secrets import hide_url_tokens
from aspen.errors import AspenError, HttpError
from aspen.http.server.admin_access import AdminGuard
from aspen.http.server.errors import DYNDNS_PATH, error_response, problem, to_dyndns_error, to_powerdns_error
from aspen.http.server.exchange import Request
from aspen.http.server.presence import Presence
from aspen.http.server.reply import Reply, Response, text_reply
from aspen.http.server.routing import Call, Resource, Router
from aspen.http.server.service import SERVER_NAME
from aspen.operations import NO_ADMIN_ROUTES
from aspen.operations.pkarr import INVALID_ITEM_SEQUENCE, STORED_NODES

log = structlog.get_logger("aspen.http")

# A client's request ID is ignored if it is longer than this.
_REQUEST_ID_CHARS: Final = 64

DOCUMENT_PATH: Final = "/openapi.json"
DASHBOARD_PATH: Final = "/ui"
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
_HEADERS: Final = {"Server": SERVER_NAME}
_PUBLIC_HEADERS: Final = {
    **_HEADERS,
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Expose-Headers": _CORS_EXPOSED_HEADERS,
}
_PREFLIGHT_MAX_AGE_S: Final = "86400"
_ROOT_TEXT: Final = f"This is Aspen, a DNS and pkarr server. See {DOCUMENT_PATH} for the available routes.\n"
_ADMIN_WRONG_LISTENER: Final = (
    f"{NO_ADMIN_ROUTES}: use the node's admin_addr, or to serve them here, "
    "give the node an admin token and no admin_addr (see docs/how-to/production.md)"
)
_READ_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_HEALTH_PROBE_PATHS: Final = frozenset({"/healthz", "/healthcheck", "/readyz"})
"""These paths are answered even under overload. If a probe failed, a load balancer would shift the load to
the other nodes and overload them too."""
_REQUEST_ID: Final = re.compile(rf"[A-Za-z0-9._:/+=@-]{{1,{_REQUEST_ID_CHARS}}}")
_PATH_CHARS: Final = 200  # Paths are truncated to this length in the log.


class Tracing:
    """Assigns request IDs and logs slow requests, for all listeners of a node.

    The response carries the client's `X-Request-Id` if that is valid, and otherwise a generated ID.

    A request with a client-supplied ID is logged, and the ID is propagated to all members through the Raft
    log (see `base/telemetry/tracing.py`). Any client can send an ID, so logging and propagation are
    rate-limited.
    """

    def __init__(self, slow: SlowLog) -> None:
        self.slow = slow
        self._id_prefix = os.urandom(4).hex() + "-"
        """Distinguishes the IDs of this process from those of others."""
        self._last_number = 0
        self._propagation_limiter = RateLimiter(Rate(TRACES_PER_S, TRACES_BURST), peers=1)

    def begin(self, request: Request) -> Trace:
        id_untrusted = request.headers.get(HEADER)
        if id_untrusted is not None and _REQUEST_ID.fullmatch(id_untrusted):
            # `take` returns the time to wait, which is 0 if the rate limit allows the request.
            is_propagated = self._propagation_limiter.take(None, time.monotonic()) == 0
            return Trace(id_untrusted, is_propagated, request.received_s)
        self._last_number += 1
        return Trace(self._id_prefix + hex(self._last_number)[2:], False, request.received_s)

    def log_if_notable(self, trace: Trace, request: Request, resource: Resource | None, status: int) -> None:
        """Log the request if it was slow or has a client-supplied ID."""
        now_s = time.monotonic()
        elapsed_s = now_s - trace.began_s
        is_slow = elapsed_s - trace.streamed_s >= self.slow.threshold_s
        if not (is_slow or trace.carried):
            return
        details = {
            "request_id": trace.request_id,
            "method": request.method,
            "path": _logged_path(request, resource),
            "status": status,
            "stages_ms": trace.stages_ms(now_s),
        }
        if trace.carried:
            log.info("request_answered", ms=round(elapsed_s * 1000, 1), **details)
        if is_slow:
            self.slow.record("http", elapsed_s, **details)


class Dispatcher:
    """Answers the requests of one listener, which serves the routes in `served`."""

    def __init__(self, served: Router, all_routes: Router, guard: AdminGuard, tracing: Tracing) -> None:
        self.served = served
        self.all_routes = all_routes
        self.guard = guard
        self.tracing = tracing
        self.context = copy_context()
        """The context for tasks. The callback that starts one may be running for another request."""

    def find_handling(self, request: Request) -> Callable[[], None] | None:
        """Return a function that starts a complete request, or None if the request needs aiohttp.

        The response goes to `exchange.send_reply`, possibly before that function returns.
        """
        resource, path_parameters = self._find(request.path)
        if resource is not None and resource.route_for(request.method).streams:
            return None
        return _Handling(self, request, resource, path_parameters).start

    async def answer(self, request: Request) -> Response:
        """Answer a request that aiohttp has read, in aiohttp's task."""
        resource, path_parameters = self._find(request.path)
        handling = _Handling(self, request, resource, path_parameters)
        return handling.end(await handling.wait(handling.begin()))

    def _find(self, path: str) -> tuple[Resource | None, tuple[str, ...]]:
        resource, path_parameters = self.served.find(path)
        if resource is not None and resource.public and _is_powerdns(path):
            return None, ()  # Only the pkarr relay's catch-all `/{key}` matched.
        return resource, path_parameters

    def explain_not_found(self, request: Request) -> Reply | None:
        """Return something more helpful than a plain 404 for `/` and for admin routes served elsewhere."""
        if request.path == "/":
            serves_dashboard = _is_admin_path(self.served, DASHBOARD_PATH)
            is_browser = "text/html" in request.headers.get("Accept", "")
            if serves_dashboard and is_browser and self.guard.is_host_allowed(request):
                return Reply(status=302, headers={"Location": DASHBOARD_PATH.removeprefix("/") + "/"})
            return text_reply(_ROOT_TEXT)
        if _is_admin_path(self.all_routes, request.path):
            return problem(404, "no_admin_routes", _ADMIN_WRONG_LISTENER)
        return None


class _Handling:
    """One request in progress. An *outcome* is an `Eventual` of its response, or an exception."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        request: Request,
        resource: Resource | None,
        path_parameters: tuple[str, ...],
    ) -> None:
        self._dispatcher = dispatcher
        self._request = request
        self._resource = resource
        self._path_parameters = path_parameters
        self._trace = dispatcher.tracing.begin(request)
        self._call: Call | None = None
        self._is_in_flight = False

    def begin(self) -> object:
        """Run the checks and the handler as far as they go without waiting, and return the outcome."""
        request = self._request
        resource = self._resource
        headers = (_PUBLIC_HEADERS if resource is not None and resource.public else _HEADERS).copy()
        headers[HEADER] = self._trace.request_id
        request.exchange.response_headers = headers
        if request.method not in _READ_METHODS:
            self._trace.client = request.client or Presence(request.exchange)
        try:
            if resource is None:
                raise self._dispatcher.all_routes.no_route_error()
            self._admit(resource)
            return self._handle(resource)
        except Exception as error:
            return error

    def _admit(self, resource: Resource) -> None:
        exchange = self._request.exchange
        service = exchange.service
        if resource.path in _HEALTH_PROBE_PATHS:
            service.clients.record_health_check(exchange.host)
        elif service.in_flight >= service.limits.in_flight:
            reason = f"{service.limits.in_flight} requests are in progress; try again"
            raise HttpError(503, "overloaded", reason)
        service.in_flight += 1
        self._is_in_flight = True

    def _handle(self, resource: Resource) -> Eventual[Response]:
        request = self._request
        route = resource.route_for(request.method)
        caller = self._dispatcher.guard.check(request, route.operation)
        caller.check(route, request, self._path_parameters)
        if request.method in resource.routes:
            self._call = Call(route, request, route.query(request), caller, self._trace)
            return route.answer(self._call, self._path_parameters)
        allow = resource.allow
        if request.method == "OPTIONS" and resource.public:
            cors = {
                "Allow": allow,
                "Access-Control-Allow-Methods": allow,
                "Access-Control-Allow-Headers": "*",
                "Access-Control-Max-Age": _PREFLIGHT_MAX_AGE_S,
            }
            return Reply(status=204, headers=cors)
        reason = f"{request.method} is not allowed for this path"
        raise HttpError(405, "method_not_allowed", reason, headers={"Allow": allow})

    def start(self) -> None:
        self._advance(self.begin())

    def _advance(self, outcome: object) -> None:
        """Send the response of a small request, now or as soon as there is one."""
        if isinstance(outcome, Promise):
            self._watch_token()
            outcome.listen(self._advance)
        elif is_coroutine(outcome):
            tasks = self._request.exchange.service.tasks
            context = self._dispatcher.context.copy()
            task = asyncio.get_running_loop().create_task(self._advance_later(outcome), context=context)
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        else:
            self._send(outcome)

    async def _advance_later(self, outcome: object) -> None:
        self._send(await self.wait(outcome))

    def _send(self, outcome: object) -> None:
        exchange = self._request.exchange
        try:
            exchange.send_reply(cast(Reply, self.end(outcome)))
        except Exception as error:
            reply = self._internal_error_response(error)
            reply.closes = True
            exchange.send_reply(reply)

    async def wait(self, outcome: object) -> object:
        """Wait in the current task, and return the response or the exception."""
        call = self._call
        if call is None:
            return outcome
        CURRENT.set(self._trace)
        self._watch_token()
        try:
            return await call.run(outcome)
        except Exception as error:
            return error
        except asyncio.CancelledError:
            self._leave()
            self._request.exchange.end_reservation()
            self._request.exchange.close()  # No response will come.
            raise

    def _watch_token(self) -> None:
        if self._call is not None and self._call.caller.is_valid is not None:
            self._dispatcher.guard.watch(self._request.exchange, self._call.caller)

    def _leave(self) -> None:
        if self._is_in_flight:
            self._is_in_flight = False
            self._request.exchange.service.in_flight -= 1
            self._dispatcher.guard.unwatch(self._request.exchange)
        self._trace.client = None

    def end(self, outcome: object) -> Response:
        """Turn the final outcome into the response. Raises `InvariantViolation`."""
        self._leave()
        response = self._error_response(outcome) if isinstance(outcome, Exception) else outcome
        if not isinstance(response, Reply):  # It has been streamed.
            return cast(Response, response)
        if response.status >= 400:
            response = self._adapt_error(response)
        self._dispatcher.tracing.log_if_notable(self._trace, self._request, self._resource, response.status)
        return response

    def _error_response(self, error: Exception) -> Reply:
        if isinstance(error, AspenError):
            return error_response(error)
        exchange = self._request.exchange
        # After a reset, the transport may not have noticed yet that the client is gone.
        is_reset = isinstance(error, ConnectionResetError)
        is_disconnected = Presence(exchange).is_gone() if is_reset else exchange.is_closing()
        if isinstance(error, OSError) and is_disconnected:
            return problem(400, "bad_request", "the connection was closed")  # No client reads this.
        return self._internal_error_response(error)

    def _internal_error_response(self, error: Exception) -> Reply:
        log_internal_error(
            log,
            "request_failed",
            method=self._request.method,
            path=_logged_path(self._request, self._resource),
            request_id=self._trace.request_id,
            exc_info=error,
        )
        return problem(500, "internal", "internal error; see the server log")

    def _adapt_error(self, reply: Reply) -> Reply:
        path = self._request.path
        # Either no route matched, or only the catch-all `/{key}` did.
        if reply.status in (404, 405) and (self._resource is None or self._path_parameters == (path[1:],)):
            reply = self._dispatcher.explain_not_found(self._request) or reply
        if _is_powerdns(path):
            return to_powerdns_error(reply)
        return to_dyndns_error(reply) if path == DYNDNS_PATH else reply


def _logged_path(request: Request, resource: Resource | None) -> str:
    path = request.path
    may_have_token = resource is None or resource.public or "/pkarr/" in path
    return (hide_url_tokens(path) if may_have_token else path)[:_PATH_CHARS]


def _is_powerdns(path: str) -> bool:
    return path == "/api" or path.startswith("/api/")


def _is_admin_path(router: Router, path: str) -> bool:
    resource, _ = router.find(path)
    return resource is not None and not resource.public
