"""Derives, from one request, the requests that a less careful client might send instead."""

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

REMOVED = object()
CONTENT_TYPES = "", "text/plain", "application/x-www-form-urlencoded", "application/json; charset=UTF-8"
ACCEPTED_TYPES = "*/*", "application/json", "text/html"
ADDRESS_LISTS = {"masters", "primaries", "notify", "parents", "secondaries", "addresses", "backups"}
"""Fields that make a node contact a server. The only one that they ever name is the test's own."""
SAMPLES = {"seconds": 0.01, "timeout_ms": 5_000, "ttl_ms": 600_000, "expires_in_s": 600, "port": "$port"}
"""Values for which the smallest one would make the outcome depend on timing, or name an arbitrary port."""


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: dict[str, Any] = field(default_factory=dict)
    body: Any = None
    """JSON if it is a `dict`."""
    headers: dict[str, str] = field(default_factory=dict)


Variation = tuple[str, Callable[[Request], Request]]
"""A description, and the function that changes the request."""


def toggle_dot(text: str) -> str:
    return text[:-1] if text.endswith(".") else f"{text}."


def variations(request: Request, template: str, document: dict) -> Iterator[Variation]:
    """Vary a request for the path `template`. `document` is today's OpenAPI document.

    That document also has the parameters and fields which the release didn't know, and may have ignored.
    """
    operation = document["paths"][template][request.method.lower()]
    yield "a final slash", lambda sent: replace(sent, path=f"{sent.path}/")
    for place, (declared, segment) in enumerate(
        zip(template.split("/"), request.path.split("/"), strict=False)
    ):
        if "{" in declared:
            for name, change in _changes(segment, optional=False):
                yield f"{declared} {name}", partial(_change_segment, place, change)

    parameters = {
        each["name"]: each["schema"] for each in operation.get("parameters", ()) if each["in"] == "query"
    }
    for path, name, change in _edits(request.query, {"properties": parameters}, document):
        if name != "null":
            yield f"?{path[0]} {name}", partial(_change_part, "query", path, change)

    if isinstance(request.body, dict):
        content = operation["requestBody"]["content"]["application/json"]
        for path, name, change in _edits(request.body, content["schema"], document):
            yield f"{'.'.join(map(str, path))} {name}", partial(_change_part, "body", path, change)
    header, types = ("Accept", ACCEPTED_TYPES) if request.body is None else ("Content-Type", CONTENT_TYPES)
    for media_type in types:
        yield f"{header}: {media_type}", partial(_change_part, "headers", (header,), _to(media_type))


def _edits(
    value: Any, schema: dict, document: dict, path: tuple = ()
) -> Iterator[tuple[tuple, str, Callable]]:
    """Yield a path, a description and a change for each part of a value, and for each field that it lacks."""
    schema = _resolved(schema, document)
    if path:
        yield from ((path, name, change) for name, change in _changes(value))
    if isinstance(value, list) and value:
        yield from _edits(value[0], schema.get("items", {}), document, (*path, 0))
    elif isinstance(value, dict):
        fields = schema.get("properties", {})
        for name, part in value.items():
            yield from _edits(part, fields.get(name, {}), document, (*path, name))
        yield (*path, "unknown"), "= 1", _to(1)
        for name in sorted(fields.keys() - value.keys()):
            yield (*path, name), "null", _to(None)
            for sample in _samples(name, _resolved(fields[name], document)):
                yield (*path, name), f"= {sample!r}", _to(sample)


def _changes(value: Any, *, optional: bool = True) -> Iterator[tuple[str, Callable]]:
    if optional:
        yield "omitted", _to(REMOVED)
        yield "null", _to(None)
        yield "empty", _to(type(value)())
    if isinstance(value, str):
        yield "with or without a final dot", toggle_dot
        if value.swapcase() != value:
            yield "in the other case", str.swapcase
    elif isinstance(value, int):
        yield "as text", lambda number: str(number).lower()


def _samples(name: str, schema: dict) -> list[Any]:
    """Return values of a field that the request lacks: those of an enumeration, or one empty and one not."""
    if name in SAMPLES:
        return [SAMPLES[name]]
    if "enum" in schema:
        return schema["enum"]
    by_type = {
        "boolean": [False, True],
        "integer": [0, 1],
        "array": [[], ["$server" if name in ADDRESS_LISTS else "other.test."]],
        "object": [{}],
    }
    return by_type.get(schema.get("type"), ["", "other.test."])


def _resolved(schema: dict, document: dict) -> dict:
    if "$ref" in schema:
        return document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    choices = [choice for choice in schema.get("anyOf", ()) if choice.get("type") != "null"]
    return _resolved(choices[0], document) if choices else schema


def _to(value: Any) -> Callable[[Any], Any]:
    return lambda _: value


def _change_segment(place: int, change: Callable, request: Request) -> Request:
    segments = request.path.split("/")
    segments[place] = change(segments[place])
    return replace(request, path="/".join(segments))


def _change_part(part: str, path: tuple, change: Callable, request: Request) -> Request:
    parent = changed = copy.deepcopy(getattr(request, part))
    *steps, last = path
    for step in steps:
        parent = parent[step]
    parent[last] = change(parent.get(last) if isinstance(parent, dict) else parent[last])
    if parent[last] is REMOVED:
        del parent[last]
    return replace(request, **{part: changed})
