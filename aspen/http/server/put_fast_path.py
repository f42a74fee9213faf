"""Recognises the usual PUT: a whole HTTP/1.1 request with a small body, all of whose headers leave the answer
as it is. It can do without aiohttp and a task, which take twice as long as all else that the event loop does
for a packet.

Everything else is for aiohttp: incomplete or pipelined requests, queries, conditions, request ids, chunked
bodies, and malformed ones. So this may refuse what is valid, but takes nothing that aiohttp would refuse.
"""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import IPv6Address
from typing import Final, NamedTuple

from multidict import CIMultiDict

from aspen.limits import HTTP_HEADERS, HTTP_USUAL_HEADS, HTTP_USUAL_PUT_BYTES

_START: Final = re.compile(rb"PUT (/[/a-z0-9]*) HTTP/1\.1\r\n")
_FIELD: Final = re.compile(r"([A-Za-z0-9-]+):[ \t]*+([ -~]*)")  # `*+`: or many spaces take quadratic time
_HOST: Final = re.compile(r"(\[[\w.:%~-]+\]|[\w.~%!$&'()*+,;=-]*)(:[0-9]*)?", re.ASCII)  # RFC 9110 §7.2
_ONCE: Final = frozenset({"host", "content-length", "connection"})
_WITHOUT_EFFECT: Final = re.compile(
    r"accept(-encoding|-language)?|authorization|cache-control|content-type|cookie|origin|pragma|priority"
    r"|referer|sec-fetch-(dest|mode|site)|user-agent|via|x-real-ip|forwarded|x-forwarded-(for|host|port|proto)"
)


class UsualPut(NamedTuple):
    path: str
    headers: CIMultiDict[str]
    """Shared with other requests: don't change them."""
    body_untrusted: bytes


def is_valid_host(header_untrusted: str) -> bool:
    host = header_untrusted.strip(" \t")
    return _HOST.fullmatch(host) is not None or _is_unbracketed_ipv6(host)


def _is_unbracketed_ipv6(host: str) -> bool:
    """Some clients leave the brackets out: BIND's `dig +https @::1` sends `::1:443`."""
    address, _, port = host.rpartition(":")
    return _is_ipv6(host) or (_is_ipv6(address) and port.isascii() and port.isdigit())


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True


def read_put(data_untrusted: bytearray) -> UsualPut | None:
    """The request that the data consists of; None if it isn't a usual PUT."""
    if len(data_untrusted) > HTTP_USUAL_PUT_BYTES or not (start := _START.match(data_untrusted)):
        return None
    head, _, body = bytes(data_untrusted[start.end() :]).partition(b"\r\n\r\n")
    headers, length = _read_headers(head)
    return UsualPut(start[1].decode(), headers, body) if length == len(body) > 0 else None


@lru_cache(HTTP_USUAL_HEADS)  # those of one client are all alike
def _read_headers(head_untrusted: bytes) -> tuple[CIMultiDict[str], int]:
    """The headers and the length of the body, which is 0 unless they are usual."""
    headers: CIMultiDict[str] = CIMultiDict()
    for line in head_untrusted.decode("latin-1").split("\r\n"):
        field = _FIELD.fullmatch(line)
        name = field[1].lower() if field else ""
        if field is None or name in headers or not (name in _ONCE or _WITHOUT_EFFECT.fullmatch(name)):
            return headers, 0
        headers[name] = field[2].rstrip()
    length, stays_open = headers.get("content-length", ""), headers.get("connection", "keep-alive").lower()
    has_host = "host" in headers and is_valid_host(headers["host"])
    is_usual = has_host and stays_open == "keep-alive" and len(headers) <= HTTP_HEADERS
    return headers, int(length) if is_usual and length.isdigit() and len(length) <= 4 else 0
