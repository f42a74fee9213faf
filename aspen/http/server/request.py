"""Reads a request's target, query and body, each within bounds.

Targets are read as sent (RFC 9112 §3.2), so that paths and queries can contain any bytes in percent escapes;
`aiohttp` would normalise the URL. A body is refused by its `Content-Length` before a byte is read, or if it
is chunked at the first byte over the limit.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from aspen.errors import HttpError
from aspen.http.server.connection import Exchange, exchange_of
from aspen.http.server.service import Request
from aspen.limits import HTTP_BODY_BYTES_PER_S, HTTP_QUERY_PARAMETERS
from aspen.operations import NUMBER_MAX, Parameter
from aspen.state.ports import Proposer

Query = dict[str, Any]
"""Parameters by name, each of its declared kind."""

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_DIGITS: Final = len(str(NUMBER_MAX))


def target_of(request: Request) -> tuple[str, str, str | None]:
    """The path as sent, the query as sent, and the authority if the target names one."""
    target = request.raw_path
    if target.startswith("/") and "?" not in target and "#" not in target:
        return target, "", None
    authority = None
    if not target.startswith("/"):  # absolute-form, or `*`
        _, separator, rest = target.partition("://")
        if separator:
            authority, slash, path = rest.partition("/")
            target = (slash or "/") + path
            if "?" in authority:
                authority, _, query = authority.partition("?")
                target = "/?" + query
    path, _, query = target.partition("#")[0].partition("?")
    return path, query, authority


def unquote(text_untrusted: str) -> bytes:
    """The bytes that a percent-escaped part of a target stands for (RFC 3986 §2.1)."""
    raw = text_untrusted.encode("utf-8", "surrogateescape")
    if "%" not in text_untrusted:
        return raw
    if _BAD_ESCAPE.search(raw):
        raise HttpError(400, "bad_escape", "a percent sign in the URL lacks its two hexadecimal digits")
    return unquote_to_bytes(raw)


def query_of(
    request: Request, readers: Mapping[str, Callable[[bytes], object]], *, ignore_others: bool
) -> Query:
    """The query's parameters. One without a reader is an error, unless others are ignored."""
    query = target_of(request)[1]
    parameters: Query = {}
    if not query or (ignore_others and not readers):
        return parameters
    parts = query.split("&", HTTP_QUERY_PARAMETERS)
    if len(parts) > HTTP_QUERY_PARAMETERS:
        raise bad_query(f"more than {HTTP_QUERY_PARAMETERS} parameters in the query")
    for part in parts:
        if not part:
            continue
        raw_name, _, raw_value = part.partition("=")
        name = unquote(raw_name).decode("utf-8", "replace")
        if name not in readers:
            if ignore_others:
                continue
            known = ", ".join(sorted(readers)) or "none"
            raise bad_query(f"unknown parameter {name[:40]!r} (known: {known})")
        if name in parameters:
            raise bad_query(f"the parameter {name!r} is given twice")
        parameters[name] = unquote(raw_value.replace("+", " "))  # `+` is a space in forms
    for name, given in parameters.items():
        parameters[name] = readers[name](given)
    return parameters


def bad_query(reason: str) -> HttpError:
    return HttpError(400, "bad_query", reason)


def reader_of(parameter: Parameter) -> Callable[[bytes], object]:
    """The function that reads a parameter's value. It raises `HttpError` 400."""
    name, kind = parameter.name, parameter.kind
    if kind is int:
        return partial(read_number, name, parameter.least, parameter.most)
    if kind is bytes:
        return partial(_read_bytes, name, parameter.most)
    if isinstance(kind, tuple):
        return partial(_read_choice, name, {each.encode(): each for each in kind})
    if kind is bool:
        return partial(_read_choice, name, {b"true": True, b"false": False})
    return lambda given: given.decode("utf-8", "replace")


def read_number(name: str, least: int, most: int, given: bytes) -> int:
    if not given.isdigit() or len(given) > _DIGITS or not least <= int(given) <= most:
        raise bad_query(f"{name} is a number from {least} to {most}")
    return int(given)


def _read_bytes(name: str, most: int, given: bytes) -> bytes:
    if len(given) > most:
        raise bad_query(f"{name} is at most {most} bytes")
    return given


def _read_choice(name: str, choices: Mapping[bytes, object], given: bytes) -> object:
    if given not in choices:
        told = b" or ".join(choices) if len(choices) == 2 else b"one of " + b", ".join(choices)
        raise bad_query(f"{name} is {told.decode()}")
    return choices[given]


async def read_body(request: Request, max_bytes: int, *, code: str = "too_large") -> bytes:
    """The whole body. Raises `HttpError`: 413 with `code`, 408, 415, 417, 501, or 400 if it is cut short."""
    _check_head(request, max_bytes, code)
    exchange = exchange_of(request)
    return await _read_slowly(exchange, max_bytes, code) if exchange.body is None else exchange.body


async def body_pieces(request: Request, max_bytes: int, piece_ms: int) -> AsyncIterator[bytes]:
    """The body piece by piece; the client can't send the next ones until one is processed. Raises as
    `read_body` does, and 408 if none arrives for `piece_ms`."""
    _check_head(request, max_bytes, "too_large")
    exchange = exchange_of(request)
    if exchange.body:
        yield exchange.body
    size = 0
    while True:
        try:
            async with asyncio.timeout(piece_ms / 1_000):
                piece = await exchange.read()
        except TimeoutError:
            reason = f"nothing of the body arrived for {piece_ms / 1_000:g} seconds"
            raise HttpError(408, "timeout", reason, close=True) from None
        size += len(piece)
        if size > max_bytes:
            raise _too_large(max_bytes, "too_large")
        if not piece:
            break
        yield piece


def _check_head(request: Request, max_bytes: int, code: str) -> None:
    headers = request.headers
    if int(headers.get("Content-Length", 0)) > max_bytes:
        raise _too_large(max_bytes, code)
    if "Transfer-Encoding" in headers and headers["Transfer-Encoding"].strip().lower() != "chunked":
        raise HttpError(501, "transfer_coding", "the only Transfer-Encoding known is chunked", close=True)
    if "Content-Encoding" in headers and headers["Content-Encoding"].strip().lower() != "identity":
        reason = "bodies are taken as they are, without a Content-Encoding"
        raise HttpError(415, "content_encoding", reason, close=True)


async def _read_slowly(exchange: Exchange, max_bytes: int, code: str) -> bytes:
    body = bytearray()
    loop = asyncio.get_running_loop()
    began, limit_s = loop.time(), exchange.service.limits.body_ms / 1_000
    exchange.service.in_flight -= 1  # meanwhile the request uses nothing but its connection
    try:
        async with asyncio.timeout(limit_s) as patience:
            while chunk := await exchange.read():
                body += chunk
                patience.reschedule(began + limit_s + len(body) / HTTP_BODY_BYTES_PER_S)
                if len(body) > max_bytes:
                    raise _too_large(max_bytes, code)
    except TimeoutError:
        reason = f"only {len(body)} bytes of the body arrived within {loop.time() - began:.0f} seconds"
        raise HttpError(408, "timeout", reason, close=True) from None
    finally:
        exchange.service.in_flight += 1
    return bytes(body)


def _too_large(max_bytes: int, code: str) -> HttpError:
    return HttpError(413, code, f"the body is larger than {max_bytes} bytes", close=True)


def freshness_headers(proposer: Proposer) -> dict[str, str]:
    """Call this before reading the replica, so that the data is at least as new as the headers tell."""
    freshness = proposer.freshness()
    return {
        "Aspen-Applied-Index": str(freshness.applied_index),
        "Aspen-Last-Contact-Ms": str(freshness.last_contact_ms),
        "Aspen-Known-Leader": str(freshness.leader_id),
    }
