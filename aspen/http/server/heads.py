"""Recognizes the heads of small requests, which are served without aiohttp's request and response objects.

aiohttp still parses their headers. A client mostly repeats its header lines, so the result is cached.

Declining a head is always safe, because aiohttp then serves the request or rejects it. That is the way of
everything unusual: other methods and versions, chunked or encoded bodies, and malformed requests.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import IPv6Address
from typing import Any, Final

from aiohttp.http import HttpProcessingError, HttpRequestParser
from multidict import MultiMapping

from aspen.base import limits
from aspen.base.limits import HTTP_HEAD_CACHE_SIZE, HTTP_SMALL_HEAD_BYTES

PARSER_OPTIONS: Final[Mapping[str, Any]] = {
    "max_line_size": limits.HTTP_HEADER_BYTES,
    "max_field_size": limits.HTTP_HEADER_BYTES,
    "max_headers": limits.HTTP_HEADERS,
    "auto_decompress": False,
}
END_OF_HEAD: Final = b"\r\n\r\n"
SMALL_METHODS: Final = ("GET", "PUT", "POST", "DELETE")
SMALL_TARGET: Final = r"/[-\w.~%!$&'()*+,;=:@/?]*"  # RFC 3986 §3.3 and §3.4
_REQUEST_LINE: Final = re.compile(rf"({'|'.join(SMALL_METHODS)}) ({SMALL_TARGET}) HTTP/1\.1\r\n".encode())
_HOST: Final = re.compile(r"(\[[\w.:%~-]+\]|[\w.~%!$&'()*+,;=-]*)(:[0-9]*)?", re.ASCII)  # RFC 9110 §7.2
_NEED_AIOHTTP: Final = ("Transfer-Encoding", "Content-Encoding", "Expect", "Upgrade", "Sec-WebSocket-Key1")
"""aiohttp rejects the last one, which an obsolete draft of WebSocket has followed with an undeclared body."""


class Head:
    """The head of a small HTTP/1.1 request."""

    def __init__(self, method: str, target: str, lines: _HeaderLines) -> None:
        self.method = method
        self.target = target
        self.headers = lines.headers
        self.body_bytes = lines.body_bytes
        self.keeps_alive = lines.keeps_alive

    def packet_key(self) -> str | None:
        """Return the key if the request is a PUT of the pkarr relay, which a worker can verify."""
        if self.method != "PUT" or not self.keeps_alive:
            return None
        directory, _, key_untrusted = self.target.rpartition("/")
        if directory in ("/pkarr", "", "/"):
            return key_untrusted
        # The node checks the token, if that is what precedes the key.
        return key_untrusted if directory.startswith("/pkarr/") and "?" not in directory else None


class _HeaderLines:
    def __init__(self, headers: MultiMapping[str], keeps_alive: bool) -> None:
        self.headers = headers
        self.body_bytes = int(headers.get("Content-Length", 0))
        self.keeps_alive = keeps_alive


def read_head(head_untrusted: bytes) -> Head | None:
    """Parse a head, including its blank line. Return None if it isn't that of a small request."""
    request_line = _REQUEST_LINE.match(head_untrusted)
    if request_line is None or len(head_untrusted) > HTTP_SMALL_HEAD_BYTES:
        return None
    start: int = request_line.end()
    lines = _read_header_lines(head_untrusted[start:])
    if lines is None:
        return None
    method: bytes = request_line[1]
    target: bytes = request_line[2]
    return Head(method.decode(), target.decode(), lines)


@lru_cache(HTTP_HEAD_CACHE_SIZE)
def _read_header_lines(lines_untrusted: bytes) -> _HeaderLines | None:
    no_protocol: Any = None  # Only a body would need one.
    loop = asyncio.get_running_loop()
    parser = HttpRequestParser(no_protocol, loop, limits.HTTP_READ_BUFFER_BYTES, **PARSER_OPTIONS)
    try:
        messages, _, _ = parser.feed_data(b"PUT / HTTP/1.1\r\n" + lines_untrusted)
    except HttpProcessingError:
        return None
    if len(messages) != 1:
        return None
    message = messages[0][0]
    has_header_per_line = len(message.headers) + 1 == lines_untrusted.count(b"\n")
    if not has_header_per_line or not suit_small_request(message.headers):
        return None
    return _HeaderLines(message.headers, not message.should_close)


def suit_small_request(headers: MultiMapping[str]) -> bool:
    """Return True if a request with these headers can do without aiohttp, in either version of HTTP."""
    needs_aiohttp = any(name in headers for name in _NEED_AIOHTTP)
    return not needs_aiohttp and "Host" in headers and is_valid_host(headers["Host"])


def is_valid_host(header_untrusted: str) -> bool:
    host = header_untrusted.strip(" \t")
    return _HOST.fullmatch(host) is not None or _is_unbracketed_ipv6(host)


def _is_unbracketed_ipv6(host: str) -> bool:
    """Some clients omit the brackets. For example, BIND's `dig +https @::1` sends `::1:443`."""
    address, _, port = host.rpartition(":")
    return _is_ipv6(host) or (_is_ipv6(address) and port.isascii() and port.isdigit())


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True
