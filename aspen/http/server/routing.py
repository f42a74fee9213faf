"""Finds the operation of a request, parses the request as the operation declares it, and calls the handler.

A path matches exactly, or else a template with the longest matching prefix. It is matched as it was sent,
percent escapes included: it may contain any bytes, as a key of the key-value store may, and URL libraries
would normalise it.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pkgutil import resolve_name
from typing import Any, Final

import msgspec
from aiohttp import web

from aspen.base.files import UNDECODABLE
from aspen.errors import HttpError, invariant
from aspen.http.server.errors import json_response
from aspen.http.server.put_fast_path import UsualPut
from aspen.http.server.request import Query, freshness_headers, query_of, read_body, reader_of
from aspen.http.server.service import Request
from aspen.operations import Body, Operation, Right
from aspen.state.ports import Consistency, Proposer, require_data
from aspen.telemetry.tracing import Trace

_CONSISTENCY: Final = {each.value: each for each in Consistency}

Handler = Callable[..., Awaitable[object]]
"""Its arguments are the `Call`, the parameters in the path, and the body. It returns a response, or the value
of the declared answer: None, or what becomes JSON."""
Answer = Callable[[Exception | None], None]
"""Answers a usual PUT: with 204, or with an error."""


class Caller:
    """Who asks. This one may do everything; `rights.Access` is a token with limited rights, whose checks
    raise `HttpError` 403."""

    is_limited = False

    def __init__(self, name: str, is_valid: Callable[[], bool] | None = None) -> None:
        self.name = name
        """That of a limited token; else `admin_token`, `this machine`, or on public routes `anyone`."""
        self.is_valid = is_valid
        """Whether the token is still valid; None without one."""

    @property
    def who(self) -> str:
        """As the history of zones names it."""
        return f"token {self.name}" if self.is_limited else self.name.replace("_", " ")

    def check(self, route: Route, request: Request, in_path: Sequence[str]) -> None:
        """Check the right that the operation declares."""

    def need(self, resource: str, *, write: bool) -> None:
        """Check a resource that only the handler knows."""

    def may_read(self, resource: str) -> bool:
        try:
            self.need(resource, write=False)
        except HttpError:
            return False
        return True

    def need_keys(self, keys: Iterable[bytes], *, write: bool) -> None:
        """Check keys that only the handler knows."""

    def need_records(self, apex: bytes, changed: Iterable[tuple[bytes, str | None]]) -> None:
        """Check changes in a zone: the owner of each, and its type as text, ALIAS too, or None for all."""


class Call:
    """A request as its handler gets it."""

    __slots__ = ("caller", "headers", "query", "request", "route")

    def __init__(self, route: Route, request: Request, query: Query, caller: Caller) -> None:
        self.route = route
        self.request = request
        self.query = query
        self.caller = caller
        self.headers = {"Cache-Control": "no-store"}
        """Of the answer, if the handler returns a value."""

    async def fresh(self, proposer: Proposer) -> None:
        """Wait for the consistency that the query asks for. `headers` then say how old the data may be."""
        consistency = _CONSISTENCY[self.query.get("consistency", "consistent")]
        if consistency is Consistency.STALE:
            require_data(proposer)
        else:
            await proposer.barrier(consistency)
        self.headers = freshness_headers(proposer) | self.headers


def resolved(kind: object) -> Any:
    """The type or function that a declaration names or gives."""
    return resolve_name(kind) if isinstance(kind, str) else kind


class Route:
    """An operation and its handler, with all that parsing needs prepared."""

    def __init__(self, operation: Operation, handler: Handler) -> None:
        self.operation = operation
        self.answer_type = resolved(operation.answer)
        self._handler = handler
        in_query = [each for each in operation.parameters if each.where == "query"]
        self._readers = {each.name: reader_of(each) for each in in_query}
        self._defaults = {each.name: each.default for each in in_query if each.default is not None}
        self._path_readers = [resolved(each.reader or str) for each in operation.in_path]
        body = self._body = operation.body if operation.body and operation.body.most else None
        is_json = body is not None and not isinstance(body.kind, Mapping)
        self._decoder = msgspec.json.Decoder(resolved(body.kind)) if body and is_json else None

    def query(self, request: Request) -> Query:
        """Raises `HttpError` 400."""
        if "?" not in request.raw_path:
            return self._defaults.copy()
        query = query_of(request, self._readers, ignore_others=self.operation.ignores_unknown)
        return self._defaults | query if self._defaults else query

    def path_values(self, in_path: Sequence[str]) -> list[Any]:
        return [*map(operator.call, self._path_readers, in_path)]

    async def answer(self, request: Request, in_path: Sequence[str], caller: Caller) -> web.StreamResponse:
        call = Call(self, request, self.query(request), caller)
        arguments = self.path_values(in_path)
        if (body := self._body) is not None:
            arguments.append(self._decoded(body, await read_body(request, body.most, code=body.too_large)))
        answer = await self._handler(call, *arguments)
        if type(answer) is web.Response or isinstance(answer, web.StreamResponse):  # the latter is slow
            return answer
        if answer is None:
            return web.Response(status=self.operation.status)
        return json_response(answer, status=self.operation.status, headers=call.headers)

    def _decoded(self, body: Body, untrusted: bytes) -> object:
        try:
            return untrusted if self._decoder is None else self._decoder.decode(untrusted or body.empty)
        except UNDECODABLE as error:
            reason = body.invalid or f"the body isn't valid for this route: {error}"
            raise HttpError(400, "bad_json", reason) from None


class Resource:
    """The routes of one path, by method."""

    def __init__(self, first: Route) -> None:
        self.first = first
        """Its right also applies to methods that the path doesn't have."""
        self.public = first.operation.right is Right.PUBLIC
        self.routes: dict[str, Route] = {}

    @property
    def allow(self) -> str:
        return ", ".join(sorted([*self.routes, *["OPTIONS"] * self.public]))


class Router:
    """A table of routes. Add them all before the server starts."""

    def __init__(self) -> None:
        self.handlers: dict[Operation, Handler] = {}
        self.take_usual_put: Callable[[UsualPut, str, Trace, Answer], bool] | None = None
        """Gets public requests that need no handler, with the client's host; returns whether it answers."""
        self._exact: dict[str, Resource] = {}
        self._templates: dict[str, dict[re.Pattern[str], Resource]] = {}
        """By what comes before their first parameter, the longest first."""

    def add(self, handlers: Mapping[Operation, Handler]) -> None:
        self.handlers |= handlers
        for operation, handler in handlers.items():
            route = Route(operation, handler)
            new = Resource(route)
            if operation.in_path:
                templates = self._templates.setdefault(operation.path.partition("{")[0], {})
                resource = templates.setdefault(_pattern(operation), new)
            else:
                resource = self._exact.setdefault(operation.path, new)
            invariant(resource.public == new.public, f"{operation.path} is public for all methods or none")
            resource.routes[operation.method] = route
            if operation.method == "GET":
                resource.routes["HEAD"] = route
        self._templates = dict(sorted(self._templates.items(), key=lambda item: -len(item[0])))

    def find(self, path: str) -> tuple[Resource, tuple[str, ...]] | None:
        """The routes of a path, and its parameters as they were sent."""
        resource = self._exact.get(path)
        if resource is not None:
            return resource, ()
        for prefix in filter(path.startswith, self._templates):
            for pattern, resource in self._templates[prefix].items():
                if match := pattern.fullmatch(path):
                    return resource, match.groups()
            break
        return None

    def only(self, *, public: bool, admin: bool) -> Router:
        """A new table with the public routes, the admin routes, or both."""
        table = Router()
        for operation, handler in self.handlers.items():
            if public if operation.right is Right.PUBLIC else admin:
                table.add({operation: handler})
        return table


def _pattern(operation: Operation) -> re.Pattern[str]:
    pattern = re.escape(operation.path)
    for each in operation.in_path:
        pattern = pattern.replace(re.escape(f"{{{each.name}}}"), "(.*)" if each.slashes else "([^/]*)")
    return re.compile(pattern + "/?" * operation.path.endswith("}"), re.DOTALL)
