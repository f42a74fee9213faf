"""Builds the OpenAPI document (OpenAPI 3.1) from the declarations of operations.

This module adds what the server provides for all of them: HEAD, OPTIONS, and the errors of the parser and of
access control. The JSON Schema of a body is derived from the msgspec type that decodes or encodes it. All
errors have the same body, `Problem`, but for those of the PowerDNS API.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import fields

from aspen.http.server.routing import resolved
from aspen.operations import API_KEY, JSON, NUMBER_MAX, TEXT, Operation, Parameter, Right

_COMPONENTS: Final = "#/components/schemas/{name}"
_FLAG: Final = {"anyOf": [{"type": "boolean"}, {"type": "string", "enum": ["true", "false"]}]}
"""In a query both are the same text. Released documents had either."""


class Problem(msgspec.Struct):
    """Every error: `error` for programs, `reason` for people."""

    error: str
    reason: str


class PowerDnsProblem(msgspec.Struct):
    """Every error below `/api`."""

    error: str


_COMMON: Final = {
    400: "The request is malformed.",
    414: "The request's target is too long.",
    431: "The request's head is too large.",
    503: "The node or the cluster can't now; try again.",
}
_READS_BODY: Final = {
    408: "The body did not arrive in time.",
    413: "The body is too large.",
    415: "Bodies are taken as they are, without a Content-Encoding.",
}
_GUARDED: Final = {
    401: "The bearer token is missing or wrong.",
    403: "Only for administrators, and not for pages of other origins.",
}


def document(operations: Iterable[Operation], *, version: str) -> dict[str, Any]:
    """The whole document, to be encoded as JSON."""
    paths: dict[str, dict[str, Any]] = {}
    types: list[object] = [Problem, PowerDnsProblem]
    for operation in sorted(operations, key=lambda each: each.path):
        paths.setdefault(operation.path, {}).update(_path_item(operation))
        for media in _media(operation.answer), _media(operation.body and operation.body.kind):
            types += [kind for kind in media.values() if not isinstance(kind, Mapping)]
    _, components = msgspec.json.schema_components(list(dict.fromkeys(types)), ref_template=_COMPONENTS)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Aspen", "version": version, "license": {"name": "Apache-2.0"}},
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "key": {"type": "apiKey", "in": "header", "name": API_KEY},
            },
        },
    }


def _path_item(operation: Operation) -> dict[str, Any]:
    item: dict[str, Any] = {operation.method.lower(): _operation(operation)}
    if operation.method == "GET":
        item["head"] = _without_bodies(item["get"])
    if operation.right is Right.PUBLIC:
        answers = {"204": {"description": "In `Allow` and `Access-Control-Allow-*`."}, **_problems(_COMMON)}
        item["options"] = {"summary": "What is allowed here (CORS)", "responses": answers}
    if operation.in_path:
        item["parameters"] = [
            _parameter(
                Parameter(each.name, each.description, where="path", required=True, schema=each.schema)
            )
            for each in operation.in_path
        ]
    return item


def _operation(operation: Operation) -> dict[str, Any]:
    errors = dict(_COMMON)
    if operation.body is not None:
        errors |= _READS_BODY
    if operation.right is not Right.PUBLIC:
        errors |= _GUARDED
    answers = {str(operation.status): _answer(operation.says, operation.answer, operation.headers)}
    errors |= operation.errors
    if 304 in errors:  # not an error: it has the headers of the answer, and no body
        answers["304"] = _answer(errors.pop(304), None, operation.headers)
    if operation.right is Right.PUBLIC and 401 in errors:  # it checks a token itself, by its own protocol
        answers["401"] = _answer(errors.pop(401), operation.answer, {})
    powerdns = operation.right is Right.POWERDNS
    answers |= _problems(errors, PowerDnsProblem if powerdns else Problem)
    shown: dict[str, Any] = {"summary": operation.summary, "responses": answers}
    if operation.description:
        shown["description"] = operation.description
    if operation.tag:
        shown["tags"] = [operation.tag]
    if operation.parameters:
        shown["parameters"] = [_parameter(parameter) for parameter in operation.parameters]
    if (body := operation.body) is not None:
        required, kind = body.required, resolved(body.kind)
        if required is None:
            required = isinstance(kind, Mapping) or any(each.required for each in fields(kind))
        shown["requestBody"] = {"required": required, "content": _content(body.kind)}
    if operation.right is not Right.PUBLIC:
        shown["security"] = [{}, {"token": []}, *[{"key": []}] * powerdns]  # on loopback, no token is needed
    return shown


def _without_bodies(get: Mapping[str, Any]) -> dict[str, Any]:
    responses = {
        status: {name: part for name, part in answer.items() if name != "content"}
        for status, answer in get["responses"].items()
    }
    return {**get, "summary": get["summary"] + ": the headers only", "responses": responses}


def _problems(errors: Mapping[int, str], kind: type = Problem) -> dict[str, Any]:
    return {
        str(status): {"description": when, "content": _content(kind)}
        for status, when in sorted(errors.items())
    }


def _answer(says: str, kind: object, headers: Mapping[str, str]) -> dict[str, Any]:
    shown: dict[str, Any] = {"description": says}
    if kind is not None:
        shown["content"] = _content(kind)
    if headers:
        shown["headers"] = {name: {"description": text, "schema": TEXT} for name, text in headers.items()}
    return shown


def _media(kind: object) -> dict[str, object]:
    """Media type → msgspec type or JSON Schema."""
    media = kind if isinstance(kind, Mapping) else {} if kind is None else {JSON: kind}
    return {media_type: resolved(each) for media_type, each in media.items()}


def _content(kind: object) -> dict[str, Any]:
    return {media_type: {"schema": _schema(each)} for media_type, each in _media(kind).items()}


def _schema(kind: object) -> object:
    if isinstance(kind, Mapping):
        return kind
    (schema,), _ = msgspec.json.schema_components([kind], ref_template=_COMPONENTS)
    return schema


def _parameter(parameter: Parameter) -> dict[str, Any]:
    schema: dict[str, object] = {**TEXT}
    if parameter.kind is bool:
        schema = {**_FLAG}
    elif parameter.kind is int:
        schema = {"type": "integer", "minimum": parameter.least, "maximum": parameter.most}
    elif isinstance(parameter.kind, tuple):
        schema["enum"] = parameter.kind
    elif parameter.most != NUMBER_MAX:
        schema["maxLength"] = parameter.most
    if parameter.default is not None:
        schema["default"] = parameter.default
    return {
        "name": parameter.name,
        "in": parameter.where,
        "required": parameter.required,
        "description": parameter.description,
        "schema": parameter.schema or schema,
    }
