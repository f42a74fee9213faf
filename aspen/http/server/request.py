"""Parses a request's query string, conditions and body, enforcing size and time limits.

If `Content-Length` is too large, the request is rejected before any of its body is read. A chunked body is
rejected as soon as it exceeds the limit.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from email.utils import parsedate
from functools import partial
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from aspen.base.eventual import Eventual
from aspen.base.limits import HTTP_BODY_BYTES_PER_S, HTTP_QUERY_PARAMETERS
from aspen.errors import HttpError
from aspen.http.server.exchange import Exchange, Request
from aspen.operations import NUMBER_MAX, UNKNOWN_PARAMETER, Parameter
from aspen.state.ports import Proposer

Query = dict[str, Any]
"""Query parameters by name, each converted to its declared type."""

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_ENTITY_TAG: Final = re.compile(r'(?:W/)?"[^"]*"|[^\s,]+')
"""Matches one entity tag in a list: either quoted, with an optional weak prefix `W/`, or a bare word."""
_MAX_DIGITS: Final = len(str(NUMBER_MAX))


def unquote(text_untrusted: str) -> bytes:
    """Decode the percent escapes in part of a request target (RFC 3986 §2.1)."""
    raw = text_untrusted.encode("utf-8", "surrogateescape")
    if "%" not in text_untrusted:
        return raw
    if _BAD_ESCAPE.search(raw):
        raise HttpError(400, "bad_escape", "a percent sign in the URL is not followed by two hex digits")
    return unquote_to_bytes(raw)


def unquote_text(text_untrusted: str) -> str:
    """Decode a name in a path, so that an error message can quote it as the user typed it."""
    return unquote(text_untrusted).decode("utf-8", "replace")


def parse_query_string(
    request: Request, parsers: Mapping[str, Callable[[bytes], object]], *, ignore_unknown: bool
) -> Query:
    """Parse the query string. `parsers` maps each known parameter to the function that converts its value.

    An unknown parameter is an error unless `ignore_unknown` is set.
    """
    query = request.query_string
    parameters: Query = {}
    if not query or (ignore_unknown and not parsers):
        return parameters
    parts = query.split("&", HTTP_QUERY_PARAMETERS)
    if len(parts) > HTTP_QUERY_PARAMETERS:
        raise bad_query(f"more than {HTTP_QUERY_PARAMETERS} parameters in the query")
    for part in parts:
        if not part:
            continue
        raw_name, _, raw_value = part.partition("=")
        name = unquote(raw_name).decode("utf-8", "replace")
        if name not in parsers:
            if ignore_unknown:
                continue
            known = ", ".join(sorted(parsers)) or "none"
            raise bad_query(f"{UNKNOWN_PARAMETER} {name[:40]!r} (known: {known})")
        if name in parameters:
            raise bad_query(f"the parameter {name!r} is given twice")
        parameters[name] = unquote(raw_value.replace("+", " "))  # `+` is a space in forms
    for name, value in parameters.items():
        parameters[name] = parsers[name](value)
    return parameters


def bad_query(reason: str) -> HttpError:
    return HttpError(400, "bad_query", reason)


def parameter_parser(parameter: Parameter) -> Callable[[bytes], object]:
    """Return a function that parses the parameter's value, raising `HttpError` 400 if it is invalid."""
    name = parameter.name
    kind = parameter.kind
    if kind is int:
        return partial(read_number, name, parameter.minimum, parameter.maximum)
    if kind is bytes:
        return partial(_read_bytes, name, parameter.maximum)
    if isinstance(kind, tuple):
        return partial(_read_choice, name, {choice.encode(): choice for choice in kind})
    if kind is bool:
        return partial(_read_choice, name, {b"true": True, b"false": False})
    return lambda value: value.decode("utf-8", "replace")


def read_number(name: str, minimum: int, maximum: int, value: bytes) -> int:
    if not value.isdigit() or len(value) > _MAX_DIGITS or not minimum <= int(value) <= maximum:
        raise bad_query(f"{name} must be a number from {minimum} to {maximum}")
    return int(value)


def _read_bytes(name: str, maximum: int, value: bytes) -> bytes:
    if len(value) > maximum:
        raise bad_query(f"{name} must be at most {maximum} bytes")
    return value


def _read_choice(name: str, choices: Mapping[bytes, object], value: bytes) -> object:
    if value not in choices:
        expected = b" or ".join(choices) if len(choices) == 2 else b"one of " + b", ".join(choices)
        raise bad_query(f"{name} must be {expected.decode()}")
    return choices[value]


def entity_tags(request: Request, name: str, *, allow_weak: bool = False) -> frozenset[str] | None:
    """Return the quoted and unquoted entity tags in a header, or None if the header is absent."""
    if name not in request.headers:
        return None
    tags = _ENTITY_TAG.findall(",".join(request.headers.getall(name)))
    return frozenset([tag.removeprefix("W/") if allow_weak else tag for tag in tags])


def has_cached(request: Request, tag: str) -> bool:
    """Return True if `If-None-Match` covers a quoted entity tag."""
    cached = _ENTITY_TAG.findall(request.headers.get("If-None-Match", ""))
    return any(each.removeprefix("W/") in (tag, "*") for each in cached)


def header_date_s(request: Request, name: str) -> int | None:
    """Return the date in a header as a Unix time, or None if it is absent or invalid (RFC 9110 §13.1.3)."""
    fields = parsedate(request.headers[name]) if name in request.headers else None
    try:
        return None if fields is None else int(datetime(*fields[:6]).replace(tzinfo=UTC).timestamp())
    except ValueError, OverflowError:
        return None


def read_body(request: Request, max_bytes: int, *, code: str = "too_large") -> Eventual[bytes]:
    """Read the whole body.

    Raises `HttpError` with status 413 and error `code` if the body is too large, 400 if it is truncated, 408
    on a timeout, and 415, 417 or 501 for unsupported headers.
    """
    _check_head(request, max_bytes, code)
    return _receive_body(request.exchange, max_bytes, code) if request.body is None else request.body


class Upload:
    """A body in chunks, with backpressure on the client while each one is processed.

    It raises the same errors as `read_body`. The timeout applies to each chunk.
    """

    def __init__(self, request: Request, max_bytes: int, chunk_timeout_ms: int) -> None:
        self._request = request
        self._max_bytes = max_bytes
        self._chunk_timeout_s = chunk_timeout_ms / 1_000
        self._size_bytes = 0
        self._has_ended = False

    def __aiter__(self) -> Upload:
        return self

    async def __anext__(self) -> bytes:
        if self._has_ended:
            raise StopAsyncIteration
        self._has_ended = True  # An error ends the upload too.
        _check_head(self._request, self._max_bytes, "too_large")
        if self._request.body:
            return self._request.body
        try:
            async with asyncio.timeout(self._chunk_timeout_s):
                chunk = await self._request.exchange.read()
        except TimeoutError:
            reason = f"no body data arrived for {self._chunk_timeout_s:g} seconds"
            raise HttpError(408, "timeout", reason, close=True) from None
        self._size_bytes += len(chunk)
        if self._size_bytes > self._max_bytes:
            raise _too_large(self._max_bytes, "too_large")
        if not chunk:
            raise StopAsyncIteration
        self._has_ended = False
        return chunk


def _check_head(request: Request, max_bytes: int, code: str) -> None:
    headers = request.headers
    size_bytes = int(headers.get("Content-Length", 0)) if request.body is None else len(request.body)
    if size_bytes > max_bytes:
        raise _too_large(max_bytes, code)
    if "Transfer-Encoding" in headers and headers["Transfer-Encoding"].strip().lower() != "chunked":
        raise HttpError(501, "transfer_coding", "only Transfer-Encoding: chunked is supported", close=True)
    if "Content-Encoding" in headers and headers["Content-Encoding"].strip().lower() != "identity":
        reason = "Content-Encoding is not supported in requests"
        raise HttpError(415, "content_encoding", reason, close=True)


async def _receive_body(exchange: Exchange, max_bytes: int, code: str) -> bytes:
    body = bytearray()
    loop = asyncio.get_running_loop()
    started = loop.time()
    limit_s = exchange.service.limits.body_ms / 1_000
    exchange.service.in_flight -= 1  # While it waits for its body, the request occupies only its connection.
    try:
        async with asyncio.timeout(limit_s) as timeout:
            while chunk := await exchange.read():
                body += chunk
                # Extend the deadline as data arrives, so that a large body only needs a minimum rate.
                timeout.reschedule(started + limit_s + len(body) / HTTP_BODY_BYTES_PER_S)
                if len(body) > max_bytes:
                    raise _too_large(max_bytes, code)
    except TimeoutError:
        reason = f"only {len(body)} bytes of the body arrived within {loop.time() - started:.0f} seconds"
        raise HttpError(408, "timeout", reason, close=True) from None
    finally:
        exchange.service.in_flight += 1
    return bytes(body)


def _too_large(max_bytes: int, code: str) -> HttpError:
    return HttpError(413, code, f"the body is larger than {max_bytes} bytes", close=True)


def freshness_headers(proposer: Proposer) -> dict[str, str]:
    """Return headers that describe how up to date the local replica is.

    Call this before reading the replica, so that the data is at least as new as the headers claim.
    """
    freshness = proposer.freshness()
    return {
        "Aspen-Applied-Index": str(freshness.applied_index),
        "Aspen-Last-Contact-Ms": str(freshness.last_contact_ms),
        "Aspen-Known-Leader": str(freshness.leader_id),
    }
