"""Routes a request to its operation, parses it according to the declaration, and calls the handler.

An exact path match wins; otherwise the templates with the longest matching prefix are tried. Paths are
matched in raw form, with percent escapes intact, because a key of the key-value store can contain any bytes
and URL libraries would normalize them.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web
from structlog.contextvars import bound_contextvars

from aspen.base.eventual import Eventual, resolve, then
from aspen.base.files import DECODE_ERRORS
from aspen.base.limits import RESPONSE_SMALL_BYTES
from aspen.base.ratelimit import rate_limit_key
from aspen.base.telemetry.tracing import Trace
from aspen.errors import HttpError, invariant
from aspen.http.server.errors import json_response
from aspen.http.server.exchange import Request
from aspen.http.server.presence import Presence
from aspen.http.server.reply import Reply, Response
from aspen.http.server.request import (
    Query,
    Upload,
    bad_query,
    freshness_headers,
    parameter_parser,
    parse_query_string,
    read_body,
)
from aspen.http.server.sso import User
from aspen.http.submitter import Submitter
from aspen.operations import (
    CONSISTENCY,
    NO_SUCH_ROUTE,
    READ_BY_HANDLER,
    SIZED_BY_HANDLER,
    Body,
    Operation,
    PathParameter,
    Permission,
    idempotency,
)
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.zone_data import ChangeChannel
from aspen.state.audit.actor import acting_as, allow_publishing
from aspen.state.audit.commands import Actor
from aspen.state.ports import Consistency, Proposer

_IDEMPOTENCY_KEY: Final = idempotency.KEY.name
_IF_UNCHANGED: Final = IF_UNCHANGED.name
_CONSISTENCY: Final = {level.value: level for level in Consistency}

AnyHandler = Callable[..., Eventual[object]]
"""A route handler. It is called with the `Call`, the path parameters and the request body. Its result is a
`Response`, a value to encode as JSON, or None for an empty response."""
Handler = Callable[..., Awaitable[object]]
"""The usual kind of handler, a coroutine function. It costs a task."""
Respond = Callable[[], Eventual[Response]]
PathReaders = Mapping[PathParameter, Callable[[str], object]]
"""The functions that parse placeholders, given their text with percent escapes. `str` keeps that text."""
AnswerOnce = Callable[["Call", bytes, Respond], Eventual[Response]]
"""Answers a write that has an idempotency key, given its raw body and a function that runs its handler."""
AnswerIfUnchanged = Callable[["Call", Respond], Eventual[Response]]
"""Answers a conditional write, given a function that runs its handler."""


class Caller:
    """The authenticated sender of a request.

    This base class permits everything. The subclass `permissions.ScopedCaller` represents a scoped token, and
    its checks raise `HttpError` 403.
    """

    def __init__(self, name: str, is_valid: Callable[[], bool] | None = None) -> None:
        self.name = name
        """The name of the scoped token or user, `admin_token`, `this machine` or (if public) `anyone`."""
        self.is_valid = is_valid
        """Returns whether the caller's token or grants are still valid. None if neither was used."""
        self.is_scoped = False
        self.is_read_only = False
        self.user: User | None = None
        """The person, if a single sign-on proxy has authenticated the request."""

    @property
    def author_name(self) -> str:
        """The caller as recorded in zone history."""
        if self.user is not None:
            return f"user {self.name}"
        return f"token {self.name}" if self.is_scoped else self.name.replace("_", " ")

    @property
    def logged_name(self) -> str:
        return self.name if self.user is None else self.author_name

    def check(self, route: Route, request: Request, path_parameters: Sequence[str]) -> None:
        """Require the permission that the operation declares."""

    def require_access(self, resource: str, *, write: bool) -> None:
        """Require access to a resource that the handler has determined."""

    def may_read(self, resource: str) -> bool:
        try:
            self.require_access(resource, write=False)
        except HttpError:
            return False
        return True

    def may_write(self, resource: str) -> bool:
        try:
            self.require_access(resource, write=True)
        except HttpError:
            return False
        return True

    def require_key_access(self, keys: Iterable[bytes], *, write: bool) -> None:
        """Require access to keys that the handler has determined."""

    def require_record_access(
        self, apex: bytes, changed: Iterable[tuple[bytes, str | None]], view: str = ""
    ) -> None:
        """Require permission to change records, given as (owner, type name) pairs.

        The type name may be ALIAS, or None for all types. With a `view`, the records are in that variant.
        """


class Call:
    """A parsed and authenticated request, as passed to a handler."""

    def __init__(self, route: Route, request: Request, query: Query, caller: Caller, trace: Trace) -> None:
        self.route = route
        self.request = request
        self.query = query
        self.trace = trace
        self.caller = caller
        self.headers = {"Cache-Control": "no-store"}
        """Response headers, used if the handler returns a value to encode as JSON."""
        self.upload: AsyncIterator[bytes] | None = None
        """The chunks of the request body, if the operation streams it."""
        self._presence: Presence | None = None

    async def run[T](self, eventual: Eventual[T]) -> T:
        """Run the request's coroutines in the current task, and attribute what they do to the caller.

        A public handler names the actor itself if it writes.
        """
        right = self.route.operation.right
        if right is Permission.PUBLIC:
            return await resolve(eventual)
        caller = self.caller
        channel = ChangeChannel.POWERDNS if right is Permission.POWERDNS else ChangeChannel.HTTP
        is_named = caller.is_scoped or caller.user is not None
        # A field named `token` would be redacted.
        logged: Any = bound_contextvars(access=caller.logged_name) if is_named else nullcontext()
        with logged, acting_as(Actor(caller.author_name, channel.value), caller.may_read):
            if self.query.get("publish"):
                allow_publishing()
            return await resolve(eventual)

    async def wait_for_consistency(self, proposer: Proposer, response_bytes: int | None = None) -> None:
        """Wait for the requested read consistency, and add the freshness headers to `headers`.

        If the operation declares the size of its response, then also wait for that much memory.
        `response_bytes` replaces the declared size for this request.
        """
        await proposer.barrier(self._consistency())
        await resolve(self._prepare_to_read(proposer, response_bytes))

    def when_consistent(self, proposer: Submitter) -> Eventual[None]:
        """Like `wait_for_consistency`, for a handler that does without a task."""
        return then(proposer.when_readable(self._consistency()), lambda _: self._prepare_to_read(proposer))

    def _consistency(self) -> Consistency:
        return _CONSISTENCY[self.query.get("consistency", "consistent")]

    def _prepare_to_read(self, proposer: Proposer, response_bytes: int | None = None) -> Eventual[None]:
        size_bytes = response_bytes or self.route.operation.response_bytes
        reserved = self.reserve_memory(size_bytes) if self.route.reserves_after_barrier else None
        return then(reserved, lambda _: self._add_freshness(proposer))

    def _add_freshness(self, proposer: Proposer) -> None:
        headers = freshness_headers(proposer)
        headers.update(self.headers)
        self.headers = headers

    def reserve_memory(self, size_bytes: int) -> Eventual[None]:
        """Wait until the budget has room for the response, unless it is small or has a reservation.

        Raises `HttpError` 503, or `ConnectionResetError` if the client has given up.
        """
        exchange = self.request.exchange
        if size_bytes <= RESPONSE_SMALL_BYTES or exchange.reservation is not None:
            return None
        invariant(self.route.operation.response_bytes != 0, "the operation must declare response_bytes")
        # The client is identified by its address, and by its token or user in case it is behind a proxy.
        client = rate_limit_key(exchange.host), self.caller.author_name
        wait = exchange.reserve_memory(client, size_bytes)
        if wait is None and not exchange.received_eof:
            return None
        return then(wait, lambda _: self.stop_if_abandoned())

    async def stop_if_abandoned(self) -> None:
        """Raise `ConnectionResetError` if the client of a read has gone. The response must not have started.

        A write makes this check before it is proposed.
        """
        if self.route.operation.method != "GET":
            return
        if self._presence is None:  # A half-closed client can be probed only once.
            self._presence = Presence(self.request.exchange)
        if self._presence.has_closed():
            await self._presence.check()

    async def drain_upload(self) -> None:
        """Discard the rest of a streamed body. A client that is still sending would never read a refusal."""
        if self.upload is not None:
            async for _ in self.upload:
                pass

    def to_response(self, result: object) -> Response:
        """Convert the result of a handler."""
        if isinstance(result, Reply):
            return result
        if self.route.streams and isinstance(result, web.StreamResponse):
            return result
        status = self.route.operation.status
        if result is None:
            return Reply(status=status)
        return json_response(result, status=status, headers=self.headers)

    def read_within_budget[T](self, read: Callable[[], tuple[T, int]]) -> Eventual[T]:
        """Call `read`, which returns data and the size of the response for it, and reserve that size.

        A request must hold no data while it waits, so `read` is called again after a wait.
        """
        data, size_bytes = read()
        wait = self.reserve_memory(size_bytes)
        return data if wait is None else then(wait, lambda _: read()[0])


class Route:
    """An operation and its handler, with precomputed parsers for the parameters and the body."""

    def __init__(
        self,
        operation: Operation,
        handler: AnyHandler,
        readers: PathReaders,
        answer_once: AnswerOnce | None,
        answer_if_unchanged: AnswerIfUnchanged | None,
    ) -> None:
        self.operation = operation
        self._answer_if_unchanged = answer_if_unchanged
        self._answer_once = None if operation.idempotency is None else answer_once
        self.streams = operation.streams
        self._handler = handler
        declares_size = operation.response_bytes not in (0, SIZED_BY_HANDLER)
        has_barrier = CONSISTENCY in operation.parameters or operation.right is Permission.POWERDNS
        self.reserves_after_barrier = declares_size and has_barrier
        self._reserves_on_arrival = declares_size and not has_barrier
        query_parameters = [param for param in operation.parameters if param.where == "query"]
        self._query_parsers = {param.name: parameter_parser(param) for param in query_parameters}
        self._defaults = {
            param.name: param.default for param in query_parameters if param.default is not None
        }
        self._required = [param.name for param in query_parameters if param.required]
        self.parameter_rights = {param.name: param.right for param in operation.parameters if param.right}
        """Some query parameters declare their own permission, which replaces that of the operation."""
        self._path_parsers = [readers[param] for param in operation.in_path]
        self._body: Body | None = None
        """The declared request body, or None if there is none or the handler reads it."""
        self._decoder: msgspec.json.Decoder[Any] | None = None
        body = operation.body
        if body is not None and body.max_bytes != READ_BY_HANDLER:
            self._body = body
            is_json = not isinstance(body.kind, Mapping)
            if is_json:
                self._decoder = msgspec.json.Decoder(body.kind)

    def query(self, request: Request) -> Query:
        """Parse the query string and fill in defaults. Raises `HttpError` 400."""
        if not (request.query_string or self._required) or self.operation.handler_reads_query:
            return self._defaults.copy()
        query = parse_query_string(
            request, self._query_parsers, ignore_unknown=self.operation.ignores_unknown
        )
        for name in self._required:
            if name not in query:
                raise bad_query(f"the parameter {name} is required")
        return self._defaults | query if self._defaults else query

    def path_values(self, path_parameters: Sequence[str]) -> list[Any]:
        """Parse the raw path parameters."""
        return [self._path_parsers[index](text) for index, text in enumerate(path_parameters)]

    def answer(self, call: Call, path_parameters: Sequence[str]) -> Eventual[Response]:
        arguments: list[Any] = [call, *self.path_values(path_parameters)]
        body = self._body
        if body is None:
            return self._reserve_and_answer(call, arguments, b"")
        if body.stream_idle_ms:
            call.upload = Upload(call.request, body.max_bytes, body.stream_idle_ms)
            return self._reserve_and_answer(call, arguments, b"")
        received = read_body(call.request, body.max_bytes, code=body.too_large)
        return then(received, lambda untrusted: self._reserve_and_answer(call, arguments, untrusted))

    def _reserve_and_answer(self, call: Call, arguments: list[Any], body: bytes) -> Eventual[Response]:
        if self._body is not None and call.upload is None:
            arguments.append(self._decode_body(self._body, body))
        wait = call.reserve_memory(self.operation.response_bytes) if self._reserves_on_arrival else None
        if wait is None:
            return self._answer(call, arguments, body)
        return then(wait, lambda _: self._answer(call, arguments, body))

    def _answer(self, call: Call, arguments: list[Any], body: bytes) -> Eventual[Response]:
        if self._answer_once is not None and _IDEMPOTENCY_KEY in call.request.headers:
            return self._answer_once(call, body, partial(self._respond, call, arguments))
        return self._respond(call, arguments)

    def _respond(self, call: Call, arguments: list[Any]) -> Eventual[Response]:
        if _IF_UNCHANGED not in call.query:
            return self._run_handler(call, arguments)
        assert self._answer_if_unchanged is not None  # for the type checker
        return self._answer_if_unchanged(call, partial(self._run_handler, call, arguments))

    def _run_handler(self, call: Call, arguments: list[Any]) -> Eventual[Response]:
        result = self._handler(*arguments)
        return result if isinstance(result, Reply) else then(result, call.to_response)

    def _decode_body(self, body: Body, untrusted: bytes) -> object:
        try:
            return untrusted if self._decoder is None else self._decoder.decode(untrusted or body.empty)
        except DECODE_ERRORS as error:
            reason = body.invalid or f"invalid request body: {error}"
            raise HttpError(400, "bad_json", reason) from None


class Resource:
    """The routes of one path, by method."""

    def __init__(self, first_route: Route) -> None:
        self._first_route = first_route
        self.path = first_route.operation.path
        self.public = first_route.operation.right is Permission.PUBLIC
        self.routes: dict[str, Route] = {}

    def route_for(self, method: str) -> Route:
        """An unsupported method needs the permission of the path's first route to get its 405."""
        return self.routes.get(method, self._first_route)

    @property
    def allow(self) -> str:
        """The value of the `Allow` header."""
        methods = list(self.routes)
        if self.public:
            methods.append("OPTIONS")
        return ", ".join(sorted(methods))


class Router:
    """A routing table. All routes must be added before the server starts."""

    def __init__(self) -> None:
        self.handlers: dict[Operation, Callable[..., Any]] = {}
        self.answer_once: AnswerOnce | None = None
        """Set this before adding routes that write."""
        self.answer_if_unchanged: AnswerIfUnchanged | None = None
        """Set this before adding routes that write."""
        self.no_route_error: Callable[[], HttpError] = lambda: HttpError(404, "not_found", NO_SUCH_ROUTE)
        """Returns the error for a path that no route matches."""
        self._routes: dict[Operation, Route] = {}
        self._exact: dict[str, Resource] = {}
        self._templates: dict[str, dict[re.Pattern[str], Resource]] = {}
        """Templates grouped by the prefix before their first parameter."""
        self._prefixes: list[str] = []
        """Those prefixes, longest first."""

    def add(self, handlers: Mapping[Operation, AnyHandler], readers: PathReaders | None = None) -> None:
        """Add routes. `readers` must have a function for each placeholder in their paths."""
        self.handlers |= handlers
        self._add_routes(
            Route(operation, handler, readers or {}, self.answer_once, self.answer_if_unchanged)
            for operation, handler in handlers.items()
        )

    def _add_routes(self, routes: Iterable[Route]) -> None:
        for route in routes:
            operation = route.operation
            self._routes[operation] = route
            candidate = Resource(route)
            if operation.in_path:
                templates = self._templates.setdefault(operation.path.partition("{")[0], {})
                resource = templates.setdefault(_compile_path(operation), candidate)
            else:
                resource = self._exact.setdefault(operation.path, candidate)
            invariant(resource.public == candidate.public, f"{operation.path} mixes public and admin methods")
            resource.routes[operation.method] = route
            if operation.method == "GET":
                resource.routes["HEAD"] = route
        self._prefixes = sorted(self._templates, key=len, reverse=True)

    def find(self, path: str) -> tuple[Resource | None, tuple[str, ...]]:
        """Return the resource that matches a path, if any, and the raw path parameters."""
        resource = self._exact.get(path)
        if resource is not None:
            return resource, ()
        for prefix in self._prefixes:
            if path.startswith(prefix):
                for pattern, resource in self._templates[prefix].items():
                    if match := pattern.fullmatch(path):
                        return resource, match.groups()
                break  # Only the longest matching prefix is tried.
        return None, ()

    def only(self, *, public: bool, admin: bool) -> Router:
        """Return a new router with only the public routes, only the admin routes, or both."""
        router = Router()
        for operation, handler in self.handlers.items():
            is_included = public if operation.right is Permission.PUBLIC else admin
            if is_included:
                router.handlers[operation] = handler
        router._add_routes(self._routes[operation] for operation in router.handlers)
        return router


def _compile_path(operation: Operation) -> re.Pattern[str]:
    pattern = re.escape(operation.path)
    for param in operation.in_path:
        pattern = pattern.replace(re.escape(f"{{{param.name}}}"), "(.*)" if param.slashes else "([^/]*)")
    if operation.path.endswith("}"):
        pattern += "/?"
    return re.compile(pattern, re.DOTALL)
