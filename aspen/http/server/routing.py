"""Routes a request to its operation, parses it according to the declaration, and calls the handler.

An exact path match wins; otherwise the templates with the longest matching prefix are tried. Paths are
matched in raw form, with percent escapes intact, because a key of the key-value store can contain any bytes
and URL libraries would normalize them.
"""

from __future__ import annotations

import operator
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final, TypeVar

import msgspec
from aiohttp import web

from aspen.base.files import DECODE_ERRORS
from aspen.base.ratelimit import rate_limit_key
from aspen.errors import HttpError, invariant
from aspen.http.server.connection import get_exchange
from aspen.http.server.errors import json_response
from aspen.http.server.presence import Presence
from aspen.http.server.put_fast_path import FastPut
from aspen.http.server.request import (
    Query,
    freshness_headers,
    iter_body,
    parameter_parser,
    parse_query_string,
    read_body,
)
from aspen.http.server.service import Request
from aspen.http.server.sso import User
from aspen.limits import RESPONSE_SMALL_BYTES
from aspen.operations import (
    CONSISTENCY,
    NO_SUCH_ROUTE,
    READ_BY_HANDLER,
    SIZED_BY_HANDLER,
    Body,
    Operation,
    Permission,
    idempotency,
)
from aspen.operations.conditions import IF_UNCHANGED
from aspen.state.audit.actor import acting_as, allow_publishing
from aspen.state.audit.commands import Actor
from aspen.state.ports import Consistency, Proposer, require_data
from aspen.state.zones.commands import ChangeChannel
from aspen.telemetry.tracing import Trace

_T = TypeVar("_T")

_CONSISTENCY: Final = {level.value: level for level in Consistency}
_KEY_PERMISSIONS: Final = frozenset(
    {Permission.KEY, Permission.KEY_RANGE, Permission.ANY_KEYS, Permission.SERVICE}
)

Handler = Callable[..., Awaitable[object]]
"""A route handler. It is called with the `Call`, the path parameters and the request body, and returns a
response object, a value to encode as JSON, or None for an empty response."""
Respond = Callable[[], Awaitable[web.StreamResponse]]
AnswerOnce = Callable[["Call", bytes, Respond], Awaitable[web.StreamResponse]]
"""Answers a write that has an idempotency key, given its raw body and a function that runs its handler."""
AnswerIfUnchanged = Callable[["Call", Respond], Awaitable[web.StreamResponse]]
"""Answers a conditional write, given a function that runs its handler."""
FastPutCallback = Callable[[Exception | None], None]
"""Completes a fast-path PUT: with 204 if given None, otherwise with the error."""


class Caller:
    """The authenticated sender of a request.

    This base class permits everything. The subclass `permissions.ScopedCaller` represents a scoped token, and
    its checks raise `HttpError` 403.
    """

    is_scoped = False
    is_read_only = False

    def __init__(self, name: str, is_valid: Callable[[], bool] | None = None) -> None:
        self.name = name
        """The name of the scoped token or user, `admin_token`, `this machine` or (if public) `anyone`."""
        self.is_valid = is_valid
        """Returns whether the caller's token or grants are still valid. None if neither was used."""
        self.user: User | None = None
        """The person, if a single sign-on proxy has authenticated the request."""

    @property
    def author_name(self) -> str:
        """The caller as recorded in zone history."""
        if self.user is not None:
            return f"user {self.name}"
        return f"token {self.name}" if self.is_scoped else self.name.replace("_", " ")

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

    __slots__ = ("_presence", "caller", "headers", "query", "request", "route", "upload")

    def __init__(self, route: Route, request: Request, query: Query, caller: Caller) -> None:
        self.route = route
        self.request = request
        self.query = query
        self.caller = caller
        self.headers = {"Cache-Control": "no-store"}
        """Response headers, used if the handler returns a value to encode as JSON."""
        self.upload: AsyncIterator[bytes] | None = None
        """The chunks of the request body, if the operation streams it."""
        self._presence: Presence | None = None

    async def wait_for_consistency(self, proposer: Proposer, response_bytes: int | None = None) -> None:
        """Wait for the requested read consistency, and add the freshness headers to `headers`.

        If the operation declares the size of its response, then also wait for that much memory.
        `response_bytes` replaces the declared size for this request.
        """
        consistency = _CONSISTENCY[self.query.get("consistency", "consistent")]
        if consistency is Consistency.STALE:
            require_data(proposer)
        else:
            await proposer.barrier(consistency)
        if self.route.reserves_after_barrier:
            await self.reserve_memory(response_bytes or self.route.operation.response_bytes)
        self.headers = freshness_headers(proposer) | self.headers

    async def reserve_memory(self, size_bytes: int) -> None:
        """Wait until the budget has room for the response, unless it is small or has a reservation.

        Raises `HttpError` 503, or `ConnectionResetError` if the client has given up.
        """
        exchange = get_exchange(self.request)
        if size_bytes <= RESPONSE_SMALL_BYTES or exchange.reservation is not None:
            return
        invariant(self.route.operation.response_bytes != 0, "the operation must declare response_bytes")
        await exchange.reserve_memory(self._budget_client(), size_bytes)
        await self.stop_if_abandoned()

    async def stop_if_abandoned(self) -> None:
        """Raise `ConnectionResetError` if the client of a read has gone. The response must not have started.

        A write makes this check before it is proposed.
        """
        if self.route.operation.method != "GET":
            return
        if self._presence is None:  # A half-closed client can be probed only once.
            self._presence = Presence(get_exchange(self.request))
        if self._presence.has_closed():
            await self._presence.check()

    async def drain_upload(self) -> None:
        """Discard the rest of a streamed body. A client that is still sending would never read a refusal."""
        if self.upload is not None:
            async for _ in self.upload:
                pass

    async def read_within_budget(self, read: Callable[[], tuple[_T, int]]) -> _T:
        """Call `read`, which returns data and the size of the response for it, and reserve that size.

        A request must hold no data while it waits, so `read` is called again after a wait.
        """
        data, size_bytes = read()
        if size_bytes <= RESPONSE_SMALL_BYTES:
            return data
        if get_exchange(self.request).service.response_budget.has_room(self._budget_client()):
            await self.reserve_memory(size_bytes)
            return data
        del data
        await self.reserve_memory(size_bytes)
        data, _ = read()
        return data

    def _budget_client(self) -> tuple[str, str]:
        """Identify the client by its address, and by its token or user in case it is behind a proxy."""
        return rate_limit_key(get_exchange(self.request).host), self.caller.author_name


def resolve_declared(kind: object) -> Any:
    """Return a type or function from an `Operation`, importing it first if it is given as `module:name`."""
    return resolve_name(kind) if isinstance(kind, str) else kind


def _attributed(operation: Operation, handler: Handler) -> Handler:
    """Wrap a handler, so that its changes are attributed to the caller.

    A public handler names the actor itself if it writes. Reads of keys are spared the cost.
    """
    reads_settings = operation.right in _KEY_PERMISSIONS and operation.method == "GET"
    if operation.right is Permission.PUBLIC or reads_settings:
        return handler
    channel = ChangeChannel.POWERDNS if operation.right is Permission.POWERDNS else ChangeChannel.HTTP
    channel_name = channel.value

    async def handle(call: Call, *arguments: Any) -> object:
        with acting_as(Actor(call.caller.author_name, channel_name), call.caller.may_read):
            if call.query.get("publish"):
                allow_publishing()
            return await handler(call, *arguments)

    return handle


class Route:
    """An operation and its handler, with precomputed parsers for the parameters and the body."""

    def __init__(
        self,
        operation: Operation,
        handler: Handler,
        answer_once: AnswerOnce | None,
        answer_if_unchanged: AnswerIfUnchanged | None,
    ) -> None:
        self.operation = operation
        self._answer_if_unchanged = answer_if_unchanged
        self._answer_once = None if operation.idempotency is None else answer_once
        self.answer_type = resolve_declared(operation.answer)
        self._handler = _attributed(operation, handler)
        declares_size = operation.response_bytes not in (0, SIZED_BY_HANDLER)
        has_barrier = CONSISTENCY in operation.parameters or operation.right is Permission.POWERDNS
        self.reserves_after_barrier = declares_size and has_barrier
        self._reserves_on_arrival = declares_size and not has_barrier
        query_parameters = [param for param in operation.parameters if param.where == "query"]
        self._query_parsers = {param.name: parameter_parser(param) for param in query_parameters}
        self._defaults = {
            param.name: param.default for param in query_parameters if param.default is not None
        }
        self._path_parsers = [resolve_declared(param.reader or str) for param in operation.in_path]
        self._body: Body | None = None
        """The declared request body, or None if there is none or the handler reads it."""
        self._decoder: msgspec.json.Decoder[Any] | None = None
        body = operation.body
        if body is not None and body.max_bytes != READ_BY_HANDLER:
            self._body = body
            is_json = not isinstance(body.kind, Mapping)
            if is_json:
                self._decoder = msgspec.json.Decoder(resolve_declared(body.kind))

    def query(self, request: Request) -> Query:
        """Parse the query string and fill in defaults. Raises `HttpError` 400."""
        if "?" not in request.raw_path or self.operation.handler_reads_query:
            return self._defaults.copy()
        query = parse_query_string(
            request, self._query_parsers, ignore_unknown=self.operation.ignores_unknown
        )
        return self._defaults | query if self._defaults else query

    def path_values(self, path_parameters: Sequence[str]) -> list[Any]:
        """Parse the raw path parameters."""
        return [*map(operator.call, self._path_parsers, path_parameters)]

    async def answer(
        self, request: Request, path_parameters: Sequence[str], caller: Caller
    ) -> web.StreamResponse:
        call = Call(self, request, self.query(request), caller)
        arguments = self.path_values(path_parameters)
        body = self._body
        body_untrusted = b""
        if body is not None and body.stream_idle_ms:
            call.upload = iter_body(request, body.max_bytes, body.stream_idle_ms)
        elif body is not None:
            body_untrusted = await read_body(request, body.max_bytes, code=body.too_large)
            arguments.append(self._decode_body(body, body_untrusted))
        if self._reserves_on_arrival:
            await call.reserve_memory(self.operation.response_bytes)
        if self._answer_once is not None and idempotency.KEY.name in request.headers:
            return await self._answer_once(call, body_untrusted, partial(self._respond, call, arguments))
        if IF_UNCHANGED.name in call.query:
            return await self._respond(call, arguments)
        return self._to_response(call, await self._handler(call, *arguments))

    async def _respond(self, call: Call, arguments: Sequence[object]) -> web.StreamResponse:
        if IF_UNCHANGED.name not in call.query:
            return await self._run_handler(call, arguments)
        assert self._answer_if_unchanged is not None  # for the type checker
        return await self._answer_if_unchanged(call, partial(self._run_handler, call, arguments))

    async def _run_handler(self, call: Call, arguments: Sequence[object]) -> web.StreamResponse:
        return self._to_response(call, await self._handler(call, *arguments))

    def _to_response(self, call: Call, result: object) -> web.StreamResponse:
        # `isinstance` is slow for aiohttp's response classes, so test for the most common type first.
        if type(result) is web.Response or isinstance(result, web.StreamResponse):
            return result
        if result is None:
            return web.Response(status=self.operation.status)
        return json_response(result, status=self.operation.status, headers=call.headers)

    def _decode_body(self, body: Body, untrusted: bytes) -> object:
        try:
            return untrusted if self._decoder is None else self._decoder.decode(untrusted or body.empty)
        except DECODE_ERRORS as error:
            reason = body.invalid or f"invalid request body: {error}"
            raise HttpError(400, "bad_json", reason) from None


class Resource:
    """The routes of one path, by method."""

    def __init__(self, first_route: Route) -> None:
        self.first_route = first_route
        """The first route added. Its permission also applies to methods that the path doesn't support."""
        self.public = first_route.operation.right is Permission.PUBLIC
        self.routes: dict[str, Route] = {}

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
        self.handlers: dict[Operation, Handler] = {}
        self.try_fast_put: Callable[[FastPut, str, Trace, FastPutCallback], bool] | None = None
        """The PUT fast path. It is given the request and the peer address, and returns True to accept it."""
        self.answer_once: AnswerOnce | None = None
        """Set this before adding routes that write."""
        self.answer_if_unchanged: AnswerIfUnchanged | None = None
        """Set this before adding routes that write."""
        self.no_route_error: Callable[[], HttpError] = lambda: HttpError(404, "not_found", NO_SUCH_ROUTE)
        """Returns the error for a path that no route matches."""
        self._routes: dict[Operation, Route] = {}
        self._exact: dict[str, Resource] = {}
        self._templates: dict[str, dict[re.Pattern[str], Resource]] = {}
        """Templates grouped by the prefix before their first parameter, longest prefix first."""

    def add(self, handlers: Mapping[Operation, Handler]) -> None:
        self.handlers |= handlers
        self._add_routes(
            Route(operation, handler, self.answer_once, self.answer_if_unchanged)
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
        self._templates = dict(sorted(self._templates.items(), key=lambda item: -len(item[0])))

    def find(self, path: str) -> tuple[Resource, tuple[str, ...]] | None:
        """Return the resource that matches a path, and the raw path parameters."""
        resource = self._exact.get(path)
        if resource is not None:
            return resource, ()
        for prefix in filter(path.startswith, self._templates):
            for pattern, resource in self._templates[prefix].items():
                if match := pattern.fullmatch(path):
                    return resource, match.groups()
            break  # Only the longest matching prefix is tried.
        return None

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
