"""JSON answers, and the answer to each exception: a status and `{"error": code, "reason": text}`.

Errors of the client are 4xx, what the cluster can't do at the moment is 503 with `Retry-After`, and only bugs
are 500. `reason` is for people; `error` is for programs and doesn't change.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, cast

import msgspec
from aiohttp import web

from aspen import errors
from aspen.operations import JSON

_RETRY: Final = {"Retry-After": "1"}
_HIDDEN_BY_CLIENTS: Final = frozenset({400, 413, 424})


def json_response(
    value: object, *, status: int = 200, headers: Mapping[str, str] | None = None
) -> web.Response:
    """`value` as JSON; bytes in it are base64 (RFC 4648 §4)."""
    headers = {"Content-Type": JSON, **(headers or {})}
    return web.Response(body=msgspec.json.encode(value), status=status, headers=headers)


def problem(
    status: int, code: str, reason: str, headers: Mapping[str, str] | None = None, **details: object
) -> web.Response:
    """An error's answer. One of 503 says when to try again."""
    if status == 503:
        headers = {**_RETRY, **(headers or {})}
    return json_response({"error": code, "reason": reason, **details}, status=status, headers=headers)


def raw_problem(status: int, code: str, reason: str) -> bytes:
    """An error answer as bytes, for a connection that will be closed without a parsed request."""
    body = msgspec.json.encode({"error": code, "reason": reason})
    head = (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: {JSON}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body


def in_powerdns_form(response: web.Response) -> web.Response:
    """An error's answer for clients of PowerDNS: `{"error": text}`. They show the text of a 422 only."""
    told = msgspec.json.decode(cast(bytes, response.body))
    body = {"error": told["reason"]}
    if len(mistakes := told.get("mistakes", ())) > 1:
        body["errors"] = [each["reason"] for each in mistakes]
    response.body = msgspec.json.encode(body)
    if told["error"] == "no_operator":
        response.set_status(401)
    elif told["error"] == "no_right" or response.status in _HIDDEN_BY_CLIENTS:
        response.set_status(422)
    return response


def answer_to(error: errors.AspenError) -> web.Response:
    """The answer to an exception. `InvariantViolation` is a bug, and must not be passed."""
    match error:
        case errors.HttpError():
            response = problem(error.status, error.code, str(error), error.headers, **error.details)
            if error.close:
                response.force_close()
            return response
        case errors.StatusError():
            return problem(error.status, error.code, str(error), **error.details())
        case errors.PacketError():
            return problem(400, error.code, str(error))
        case errors.NetworkError():
            return problem(503, error.code, str(error))
        case errors.StorageError():
            return problem(503, "storage", str(error))
        case errors.InputError():
            return problem(400, "bad_request", str(error))
        case _:
            raise error
