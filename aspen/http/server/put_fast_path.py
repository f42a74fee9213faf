"""Fast path for small, complete HTTP/1.1 PUTs whose headers don't affect the response.

It bypasses aiohttp and needs no asyncio task. Together, aiohttp and a task would cost twice as much as
everything else that the event loop does for a pkarr packet.

All other requests go to aiohttp: those that are incomplete, pipelined, chunked or malformed, or that have a
query string, a conditional header or a request ID. The parser here may decline a valid request, but it must
never accept one that aiohttp would reject.
"""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import IPv6Address
from typing import Final

from multidict import CIMultiDict

from aspen.limits import HTTP_FAST_PUT_BYTES, HTTP_FAST_PUT_CACHE_SIZE, HTTP_HEADERS

_REQUEST_LINE: Final = re.compile(rb"PUT (/[/a-z0-9]*) HTTP/1\.1\r\n")
# The possessive `*+` avoids quadratic backtracking on long runs of spaces.
_FIELD: Final = re.compile(r"([A-Za-z0-9-]+):[ \t]*+([ -~]*)")
_HOST: Final = re.compile(r"(\[[\w.:%~-]+\]|[\w.~%!$&'()*+,;=-]*)(:[0-9]*)?", re.ASCII)  # RFC 9110 §7.2
_MAX_LENGTH_DIGITS: Final = 4
_CHECKED_HEADERS: Final = frozenset({"host", "content-length", "connection"})
"""The headers whose values `_read_headers` validates."""
_HARMLESS_HEADERS: Final = re.compile(
    r"accept(-encoding|-language)?|authorization|cache-control|content-type|cookie|origin|pragma|priority"
    r"|referer|sec-fetch-(dest|mode|site)|user-agent|via|x-real-ip|forwarded|x-forwarded-(for|host|port|proto)"
)
"""The headers that the fast path accepts with any value. Any other header sends the request to aiohttp."""


class FastPut:
    """A request for the fast path. In compiled code, a plain class is much cheaper than a named tuple."""

    def __init__(self, path: str, head: bytes, body_untrusted: bytes) -> None:
        self.path = path
        self.head = head
        """The header lines."""
        self.body_untrusted = body_untrusted
        self.verified_key: bytes | None = None
        """The key in the path, if a front-end worker has found the body to be a valid packet for it."""
        self.expects_more = False
        """Whether that worker is about to receive more PUTs."""

    @property
    def headers(self) -> CIMultiDict[str]:
        """These are cached and shared between requests, so don't modify them."""
        headers, _ = _read_headers(self.head)
        return headers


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


def read_put(data_untrusted: bytes | bytearray) -> FastPut | None:
    """Parse the data as exactly one PUT request. Return None if it doesn't qualify for the fast path."""
    path, head, body = _split_request(data_untrusted)
    _, length = _read_headers(head)
    if length == 0 or length != len(body):
        return None
    return FastPut(path, head, body)


def lacks_only_body(data_untrusted: bytes) -> bool:
    """Return True if the data is a PUT for the fast path whose body hasn't arrived completely."""
    _, head, body = _split_request(data_untrusted)
    _, length = _read_headers(head)
    return len(body) < length


def _split_request(data_untrusted: bytes | bytearray) -> tuple[str, bytes, bytes]:
    """Return the path, the header lines and the body of a small PUT. For other data, all three are empty."""
    request_line = _REQUEST_LINE.match(data_untrusted) if len(data_untrusted) <= HTTP_FAST_PUT_BYTES else None
    if request_line is None:
        return "", b"", b""
    head, _, body = bytes(data_untrusted[request_line.end() :]).partition(b"\r\n\r\n")
    return request_line[1].decode(), head, body


@lru_cache(HTTP_FAST_PUT_CACHE_SIZE)  # A client usually sends identical headers with every request.
def _read_headers(head_untrusted: bytes) -> tuple[CIMultiDict[str], int]:
    """Return the headers and the body length. The length is 0 if the headers rule out the fast path."""
    headers: CIMultiDict[str] = CIMultiDict()
    for line in head_untrusted.decode("latin-1").split("\r\n"):
        name, value = _read_field(line)
        if not name or name in headers:
            return headers, 0
        headers[name] = value
    length = headers.get("content-length", "")
    connection = headers.get("connection", "keep-alive").lower()
    has_host = "host" in headers and is_valid_host(headers["host"])
    is_eligible = has_host and connection == "keep-alive" and len(headers) <= HTTP_HEADERS
    if is_eligible and length.isdigit() and len(length) <= _MAX_LENGTH_DIGITS:
        return headers, int(length)
    return headers, 0


@lru_cache(HTTP_FAST_PUT_CACHE_SIZE)  # A proxy's requests differ only in the line with the client's address.
def _read_field(line_untrusted: str) -> tuple[str, str]:
    """Return a header's lowercase name and its value. The name is empty if it rules out the fast path."""
    field = _FIELD.fullmatch(line_untrusted)
    if field is None:
        return "", ""
    name = field[1].lower()
    is_supported = name in _CHECKED_HEADERS or _HARMLESS_HEADERS.fullmatch(name) is not None
    return (name, field[2].rstrip()) if is_supported else ("", "")
