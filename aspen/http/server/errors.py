"""JSON responses, and the mapping from exceptions to error responses.

An error body is `{"error": code, "reason": text, "summary": text}`. `error` is a stable, machine-readable
code, and the texts are those of an `errors.Message`. Client errors are 4xx, temporary cluster failures are
503 with `Retry-After`, and only bugs are 500.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

import msgspec

from aspen import errors
from aspen.http.server.reply import Reply
from aspen.operations import JSON

DYNDNS_PATH: Final = "/nic/update"
REASON_HEADER: Final = "Aspen-Reason"
"""Explains a dyndns2 response. The body can't, because clients search all of it for words such as `good`."""
_RETRY_AFTER: Final = {"Retry-After": "1"}
_STATUSES_MAPPED_TO_422: Final = frozenset({400, 413, 424})


def json_response(value: object, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Reply:
    """Return `value` as a JSON response. Bytes are encoded as base64 (RFC 4648 §4)."""
    all_headers = {"Content-Type": JSON}
    if headers is not None:
        all_headers.update(headers)
    return Reply(msgspec.json.encode(value), status, all_headers)


def _error_body(code: str, reason: str | errors.Message) -> dict[str, object]:
    message = errors.Message.of(reason)
    return {"error": code, "reason": message.reason, "summary": message.summary}


def problem(
    status: int,
    code: str,
    reason: str | errors.Message,
    headers: Mapping[str, str] | None = None,
    **details: object,
) -> Reply:
    """Return an error response. A 503 includes `Retry-After`."""
    if status == 503:
        headers = {**_RETRY_AFTER, **(headers or {})}
    return json_response(_error_body(code, reason) | details, status=status, headers=headers)


def serialize_problem(status: int, code: str, reason: str) -> bytes:
    """Serialize an error response for a connection that is being closed without a parsed request."""
    body = msgspec.json.encode(_error_body(code, reason))
    head = (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: {JSON}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body


def to_powerdns_error(response: Reply) -> Reply:
    """Convert an error response to the PowerDNS format, `{"error": text}`.

    PowerDNS clients display the text only for status 422, so several other statuses are mapped to it.
    """
    original = msgspec.json.decode(response.body)
    body = {"error": original["reason"]}
    record_errors = original.get("mistakes", ())
    if len(record_errors) > 1:
        body["errors"] = [error["reason"] for error in record_errors]
    response.body = msgspec.json.encode(body)
    if original["error"] == "no_operator":
        response.status = 401
    elif original["error"] == "no_right" or response.status in _STATUSES_MAPPED_TO_422:
        response.status = 422
    return response


def to_dyndns_error(response: Reply) -> Reply:
    """Convert an error response to dyndns2: `911` if the client should try again, and `badagent` if not."""
    if response.headers.get("Content-Type") != JSON:
        return response
    reason: str = msgspec.json.decode(response.body)["reason"]
    response.headers[REASON_HEADER] = reason.encode("unicode_escape").decode()
    response.headers["Content-Type"] = "text/plain"
    response.body = b"911\n" if response.status >= 500 or response.status == 408 else b"badagent\n"
    return response


def error_response(error: errors.AspenError) -> Reply:
    """Return the error response for an exception. An `InvariantViolation` is raised again: it is a bug."""
    match error:
        case errors.HttpError():
            response = problem(error.status, error.code, error.message, error.headers, **error.details)
            response.closes = error.close
            return response
        case errors.StatusError():
            return problem(error.status, error.code, error.message, **error.details())
        case errors.PacketError():
            return problem(400, error.code, error.message)
        case errors.NetworkError():
            return problem(503, error.code, error.message)
        case errors.StorageError():
            return problem(503, "storage", error.message)
        case errors.FieldError():
            return problem(400, "bad_request", error.message, field=error.field)
        case errors.InputError():
            return problem(400, "bad_request", error.message)
        case _:
            raise error
