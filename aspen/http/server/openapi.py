"""Builds the OpenAPI 3.1 document from the declared operations.

It adds what the server provides for every operation: HEAD, OPTIONS, and the errors raised by request parsing
and access control. The JSON Schema of a body is derived from its msgspec type. All errors have a `Problem`
body, except in the PowerDNS API.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

import msgspec
from msgspec.structs import fields

from aspen.operations import (
    API_KEY,
    JSON,
    NUMBER_MAX,
    TEXT,
    Idempotency,
    Operation,
    Parameter,
    Permission,
    idempotency,
)

_COMPONENTS: Final = "#/components/schemas/{name}"
_FLAG_SCHEMA: Final = {"anyOf": [{"type": "boolean"}, {"type": "string", "enum": ["true", "false"]}]}
"""A boolean query parameter. Released versions have declared it both as a boolean and as a string."""


class Problem(msgspec.Struct):
    """An error response: `error` is a stable code, and `reason` is a human-readable message."""

    error: str
    reason: str
    summary: str = ""
    """`reason` without the advice for the command line, and without the place that other fields give."""


class PowerDnsProblem(msgspec.Struct):
    """An error response of the PowerDNS API under `/api`."""

    error: str


_COMMON_ERRORS: Final = {
    400: "The request is malformed.",
    414: "The request target is too long.",
    431: "The request headers are too large.",
    503: "The node or the cluster is temporarily unavailable; try again.",
}
_ERRORS_BEFORE_ROUTING: Final = frozenset({414, 431})
_BODY_ERRORS: Final = {
    408: "The body did not arrive in time.",
    413: "The body is too large.",
    415: "Content-Encoding is not supported in requests.",
}
_AUTH_ERRORS: Final = {
    401: "The bearer token is missing or wrong.",
    403: "The caller lacks permission, or the request is cross-origin.",
}
_NAME_ERRORS: Final = {422: "The domain name in the path is invalid."}
GENERIC_ERRORS: Final = _COMMON_ERRORS | _BODY_ERRORS | _AUTH_ERRORS | _NAME_ERRORS
"""The errors that are not specific to an operation. The manual lists them only once."""

KEY_CONFLICTS: Final = "With a key: `request_reused`, `already_applied` or `possibly_incomplete`."
"""What an idempotency key adds to the description of status 409."""


def document(operations: Iterable[Operation], *, version: str) -> dict[str, Any]:
    """Return the OpenAPI document, ready to be encoded as JSON."""
    paths: dict[str, dict[str, Any]] = {}
    types: list[object] = [Problem, PowerDnsProblem]
    for operation in sorted(operations, key=lambda item: item.path):
        paths.setdefault(operation.path, {}).update(_path_item(operation))
        request_type = operation.body.kind if operation.body else None
        for body_type in (operation.answer, request_type):
            # A mapping is already a JSON Schema. Any other value is a msgspec type, which needs a component.
            types += [
                kind for kind in _types_by_media_type(body_type).values() if not isinstance(kind, Mapping)
            ]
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
    item: dict[str, Any] = {operation.method.lower(): _operation_spec(operation)}
    if operation.method == "GET":
        item["head"] = _head_spec(item["get"])
    if operation.right is Permission.PUBLIC:
        description = "See the `Allow` and `Access-Control-Allow-*` headers."
        responses = {"204": {"description": description}, **_error_specs(_COMMON_ERRORS)}
        item["options"] = {"summary": "List the allowed methods (CORS preflight)", "responses": responses}
    if operation.in_path:
        item["parameters"] = [
            _parameter_spec(
                Parameter(param.name, param.description, where="path", required=True, schema=param.schema)
            )
            for param in operation.in_path
        ]
    return item


def _with_idempotency_key(operation: Operation) -> Operation:
    conflicts = f"{operation.errors.get(409, '')} {KEY_CONFLICTS}"
    return msgspec.structs.replace(
        operation,
        parameters=(*operation.parameters, idempotency.KEY),
        headers={**operation.headers, **idempotency.REPLAYED_HEADERS},
        errors={**operation.errors, 409: conflicts.strip()},
    )


def _operation_spec(operation: Operation) -> dict[str, Any]:
    if operation.idempotency in (Idempotency.ONE_CHANGE, Idempotency.SEVERAL_CHANGES):
        operation = _with_idempotency_key(operation)
    errors = dict(_COMMON_ERRORS)
    if operation.body is not None:
        errors |= _BODY_ERRORS
    if operation.right is not Permission.PUBLIC:
        errors |= _AUTH_ERRORS
    if any(param.is_domain_name for param in operation.in_path):
        errors |= _NAME_ERRORS
    responses = {
        str(operation.status): _response_spec(
            operation.response_description, operation.answer, operation.headers
        )
    }
    errors |= operation.errors
    if 304 in errors:  # This isn't an error: it has the normal response headers and no body.
        responses["304"] = _response_spec(errors.pop(304), None, operation.headers)
    # A public route that can return 401 has its own protocol, with its own format for errors.
    if operation.right is Permission.PUBLIC and 401 in errors:
        for status in sorted(errors.keys() - _ERRORS_BEFORE_ROUTING):
            responses[str(status)] = _response_spec(errors.pop(status), operation.answer, {})
    is_powerdns = operation.right is Permission.POWERDNS
    responses |= _error_specs(errors, PowerDnsProblem if is_powerdns else Problem)
    spec: dict[str, Any] = {"summary": operation.summary, "responses": responses}
    if operation.description:
        spec["description"] = operation.description
    if operation.tag:
        spec["tags"] = [operation.tag]
    if operation.parameters:
        spec["parameters"] = [_parameter_spec(parameter) for parameter in operation.parameters]
    if (body := operation.body) is not None:
        required = body.required
        kind: Any = body.kind
        if required is None:
            required = isinstance(kind, Mapping) or any(field.required for field in fields(kind))
        spec["requestBody"] = {"required": required, "content": _content_spec(body.kind)}
    if operation.right is not Permission.PUBLIC:
        # The empty requirement means that no token is needed on loopback.
        spec["security"] = [{}, {"token": []}]
        if is_powerdns:
            spec["security"].append({"key": []})
    return spec


def _head_spec(get: Mapping[str, Any]) -> dict[str, Any]:
    responses = {
        status: {name: part for name, part in response.items() if name != "content"}
        for status, response in get["responses"].items()
    }
    return {**get, "summary": get["summary"] + " (headers only)", "responses": responses}


def _error_specs(errors: Mapping[int, str], kind: type = Problem) -> dict[str, Any]:
    return {
        str(status): {"description": description, "content": _content_spec(kind)}
        for status, description in sorted(errors.items())
    }


def _response_spec(description: str, kind: object, headers: Mapping[str, str]) -> dict[str, Any]:
    spec: dict[str, Any] = {"description": description}
    if kind is not None:
        spec["content"] = _content_spec(kind)
    if headers:
        spec["headers"] = {name: {"description": text, "schema": TEXT} for name, text in headers.items()}
    return spec


def _types_by_media_type(kind: object) -> Mapping[str, object]:
    """Map each media type of a declared body to its msgspec type or JSON Schema."""
    if kind is None:
        return {}
    return kind if isinstance(kind, Mapping) else {JSON: kind}


def _content_spec(kind: object) -> dict[str, Any]:
    return {
        media_type: {"schema": _schema(declared)}
        for media_type, declared in _types_by_media_type(kind).items()
    }


def _schema(kind: object) -> object:
    return kind if isinstance(kind, Mapping) else _schema_of_type(kind)


@cache
def _schema_of_type(kind: object) -> object:
    """Inspecting a type is slow, and most operations share their error types."""
    (schema,), _ = msgspec.json.schema_components([kind], ref_template=_COMPONENTS)
    return schema


def _parameter_spec(parameter: Parameter) -> dict[str, Any]:
    schema: dict[str, object] = {**TEXT}
    if parameter.kind is bool:
        schema = {**_FLAG_SCHEMA}
    elif parameter.kind is int:
        schema = {"type": "integer", "minimum": parameter.minimum, "maximum": parameter.maximum}
    elif isinstance(parameter.kind, tuple):
        schema["enum"] = parameter.kind
    elif parameter.maximum != NUMBER_MAX:
        schema["maxLength"] = parameter.maximum
    if parameter.default is not None:
        schema["default"] = parameter.default
    return {
        "name": parameter.name,
        "in": parameter.where,
        "required": parameter.required,
        "description": parameter.description,
        "schema": parameter.schema or schema,
    }
