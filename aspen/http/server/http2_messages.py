"""HTTP/2 requests and responses (RFC 9113 §8). This module does no I/O.

The fields of a small request go straight to its handler. Any other request is translated into HTTP/1.1 for
aiohttp, and its response back.

This module rejects only requests that RFC 9113 calls malformed. That covers everything that could change the
meaning of the translated request, such as a line break in a header value. All other checks and limits are
left to the HTTP/1.1 server, so that both protocols give the same response. A request therefore counts as
small only if that server would have no objection to it.
"""

from __future__ import annotations

import re
from typing import Final

from multidict import CIMultiDict, CIMultiDictProxy, MultiMapping

from aspen.base.limits import HTTP_HEAD_CACHE_SIZE, HTTP_HEADERS, HTTP_SMALL_BODY_BYTES, HTTP_SMALL_HEAD_BYTES
from aspen.base.ratelimit import keep_latest
from aspen.http.server.exchange import Exchange, Request
from aspen.http.server.heads import SMALL_METHODS, SMALL_TARGET, suit_small_request
from aspen.http.server.hpack_cache import Field
from aspen.http.server.reply import Reply

_TOKEN: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+")  # RFC 9110 §5.6.2
_HEADER_NAME: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9a-z]+")  # a lower-case token
_FORBIDDEN_IN_VALUE: Final = re.compile(rb"[\0\r\n]")
_WHITESPACE: Final = b" \t"
_SCHEME: Final = re.compile(rb"[A-Za-z][-+.0-9A-Za-z]*")
_PATH: Final = re.compile(rb"/[^ ]*")
_SMALL_PATH: Final = re.compile(SMALL_TARGET.encode())
_PRINTABLE: Final = re.compile(rb"[ -~]*")
_AUTHORITY: Final = re.compile(rb"[^ @/]+")
_PSEUDO_HEADERS: Final = frozenset({b":method", b":scheme", b":authority", b":path"})
_CONNECTION_SPECIFIC: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)
_CRLF: Final = b"\r\n"
_END_OF_HEAD: Final = b"\r\n\r\n"
_STATUSES_WITHOUT_BODY: Final = (204, 304)


class MalformedRequest(Exception):
    """A stream error (RFC 9113 §8.1.1). The message is sent to the client."""


class _Head:
    """The validated fields of a request, apart from its path. Requests that repeat them share this object."""

    def __init__(self, fields_untrusted: list[Field]) -> None:
        pseudo, fields = _split_fields(fields_untrusted)
        self.method = pseudo.get(b":method", b"")
        self.content_length = _content_length(fields)
        _validate_pseudo_headers(pseudo)
        self.authority = pseudo.get(b":authority")
        self.fields = _join_cookies(_add_host_header(self.authority, fields))
        size_bytes = sum([len(name) + len(value) for name, value in fields_untrusted])
        may_be_small = size_bytes <= HTTP_SMALL_HEAD_BYTES and self.method.decode() in SMALL_METHODS
        self.small_headers = _small_headers(self.fields) if may_be_small else None
        """The headers for a handler, or None if the request isn't small."""


_SMALL_HEADS: Final[dict[tuple[bytes, ...], _Head]] = {}


def _read_head(fields_untrusted: list[Field]) -> tuple[_Head, bytes, bool]:
    """Return a request's head and target, and whether both are those of a small request."""
    path = b""
    others: list[bytes] = []
    for name, value in fields_untrusted:
        others.append(name)
        if name == b":path":
            path = value
        else:
            others.append(value)
    is_small_path = len(path) <= HTTP_SMALL_HEAD_BYTES and _SMALL_PATH.fullmatch(path) is not None
    key = tuple(others)
    head = _SMALL_HEADS.get(key) if is_small_path else None
    if head is None:
        head = _Head(fields_untrusted)
        if head.small_headers is not None:
            keep_latest(_SMALL_HEADS, key, head, HTTP_HEAD_CACHE_SIZE)
    return head, path or head.authority or b"", is_small_path and head.small_headers is not None


def _small_headers(fields: list[Field]) -> MultiMapping[str] | None:
    if len(fields) >= HTTP_HEADERS or len(dict(fields)) < len(fields):
        return None
    if not all([_PRINTABLE.fullmatch(value) for _, value in fields]):
        return None
    headers = CIMultiDictProxy(CIMultiDict([(name.decode(), value.decode()) for name, value in fields]))
    return headers if suit_small_request(headers) else None


class RequestTranslator:
    """Validates the parts of one request as they arrive, and returns them as HTTP/1.1.

    A handler must not act on a request that turns out to be malformed, so the translation is kept incomplete
    until the client ends the stream. If the request has a `content-length`, its last byte is withheld.
    Otherwise the body is chunked, and the final chunk is withheld.
    """

    def __init__(self, fields_untrusted: list[Field]) -> None:
        """Raises `MalformedRequest`, as do `add_data`, `add_trailers` and `end`."""
        self._head, self._target, self._is_small = _read_head(fields_untrusted)
        self.method = self._head.method
        self.ended = False
        self.content_length = self._head.content_length
        self._received_bytes = 0
        self._body = bytearray()
        self._trailers: list[Field] = []
        self._chunked = False

    @property
    def expects_small_body(self) -> bool:
        """Whether the client is about to send the rest of a small request."""
        if self.ended or max(self.content_length or 0, self._received_bytes) > HTTP_SMALL_BODY_BYTES:
            return False
        # A client that sends `Expect: 100-continue` waits for the server before it sends the body.
        return all(name != b"expect" for name, _ in self._head.fields)

    def add_data(self, data: bytes) -> None:
        self._received_bytes += len(data)
        if self.content_length is not None and self._received_bytes > self.content_length:
            raise MalformedRequest("the body is longer than content-length")
        if self.method != b"CONNECT":  # Drop tunnel data (§8.5), because the server never opens a tunnel.
            self._body += data

    def add_trailers(self, fields_untrusted: list[Field], *, end_stream: bool) -> None:
        pseudo, self._trailers = _split_fields(fields_untrusted)
        if pseudo or not end_stream:
            raise MalformedRequest("trailers must end the stream and can't have pseudo-headers")

    def end(self) -> None:
        if self.content_length is not None and self._received_bytes < self.content_length:
            raise MalformedRequest("the body is shorter than content-length")
        self.ended = True

    def as_small(self, exchange: Exchange) -> Request | None:
        """Return the request for a handler, if it is small and complete."""
        headers = self._head.small_headers
        if headers is None or not self._is_small or not self.ended or self._trailers:
            return None
        body = bytes(self._body) if self._received_bytes else b""
        return Request(self.method.decode(), self._target.decode(), headers, body, exchange)

    def take_head(self) -> bytes:
        """Return the request line and headers. Call this once, before `take_body`."""
        fields = self._head.fields
        is_empty = self.method == b"CONNECT" or (self.ended and not self._body and not self._trailers)
        # A request with `content-length: 0` can still have trailers, which only a chunked body can carry.
        needs_chunking = self.content_length is None or self.content_length == 0
        self._chunked = needs_chunking and not is_empty
        if self._chunked:
            fields = [field for field in fields if field[0] != b"content-length"]
            fields.append((b"transfer-encoding", b"chunked"))
        return b"%b %b HTTP/1.1\r\n" % (self.method, self._target) + _serialize_fields(fields)

    def take_body(self) -> bytes:
        """Return the body data that has arrived since the last call."""
        size = len(self._body)
        if size and self._received_bytes == self.content_length and not self.ended:
            size -= 1  # Withhold the last byte until the client ends the stream.
        body = bytes(self._body[:size])
        del self._body[:size]
        if self._chunked and body:
            body = b"%x\r\n%b\r\n" % (size, body)
        if self._chunked and self.ended:
            self._chunked = False
            body += b"0\r\n" + _serialize_fields(self._trailers)
        return body


def _split_fields(fields_untrusted: list[Field]) -> tuple[dict[bytes, bytes], list[Field]]:
    """Validate fields (§8.2, §8.3), and separate the pseudo-headers from the others."""
    pseudo: dict[bytes, bytes] = {}
    fields: list[Field] = []
    # With HPACK, a single byte can repeat a 4 KB field, so validate each distinct field only once.
    for name, value in dict.fromkeys(fields_untrusted):
        _validate_field(name, value)
    for name, value in fields_untrusted:
        if name not in _PSEUDO_HEADERS:
            fields.append((name, value))
        elif fields or name in pseudo:
            raise MalformedRequest(f"{name.decode()} is repeated or follows a regular header")
        else:
            pseudo[name] = value
    return pseudo, fields


def _validate_field(name: bytes, value: bytes) -> None:
    if _FORBIDDEN_IN_VALUE.search(value) or value.strip(_WHITESPACE) != value:
        raise MalformedRequest("a header value contains NUL, CR or LF, or begins or ends with whitespace")
    if name not in _PSEUDO_HEADERS and not _HEADER_NAME.fullmatch(name):
        raise MalformedRequest("a header name is neither a lower-case token nor a request pseudo-header")
    if name in _CONNECTION_SPECIFIC or (name == b"te" and value.lower() != b"trailers"):
        raise MalformedRequest(f"the header {name.decode()} is connection-specific")


def _validate_pseudo_headers(pseudo: dict[bytes, bytes]) -> None:
    """Validate the pseudo-headers (§8.3.1, §8.5)."""
    method = pseudo.get(b":method", b"")
    if not _TOKEN.fullmatch(method):
        raise MalformedRequest(":method is missing or invalid")
    if b":authority" in pseudo and not _AUTHORITY.fullmatch(pseudo[b":authority"]):
        raise MalformedRequest(":authority is not a host with an optional port")
    if method == b"CONNECT":
        if pseudo.keys() != {b":method", b":authority"}:
            raise MalformedRequest("CONNECT needs :authority, and neither :scheme nor :path")
        return
    if not _SCHEME.fullmatch(pseudo.get(b":scheme", b"")):
        raise MalformedRequest(":scheme is missing or invalid")
    path = pseudo.get(b":path", b"")
    if not _PATH.fullmatch(path) and (method, path) != (b"OPTIONS", b"*"):
        raise MalformedRequest(":path is missing or invalid")


def _content_length(fields: list[Field]) -> int | None:
    values = [value for name, value in fields if name == b"content-length"]
    if not values:
        return None
    if len(values) > 1 or not values[0].isdigit():
        raise MalformedRequest("content-length is not a single number")
    try:
        return int(values[0])
    except ValueError:
        raise MalformedRequest("content-length has too many digits") from None


def _join_cookies(fields: list[Field]) -> list[Field]:
    """Join multiple `cookie` fields into one, as HTTP/1.1 requires (§8.2.3)."""
    cookies = [value for name, value in fields if name == b"cookie"]
    if len(cookies) < 2:
        return fields
    others = [field for field in fields if field[0] != b"cookie"]
    return [*others, (b"cookie", b"; ".join(cookies))]


def _add_host_header(authority: bytes | None, fields: list[Field]) -> list[Field]:
    """Turn `:authority` into `host`. A request may have both if they agree (§8.3.1)."""
    if authority is None:
        return fields
    hosts = [value for name, value in fields if name == b"host"]
    if not hosts:
        return [(b"host", authority), *fields]
    if _normalize_authority(hosts[0]) != _normalize_authority(authority):
        raise MalformedRequest("host differs from :authority")
    return fields


def _normalize_authority(authority: bytes) -> bytes:
    return authority.lower().removesuffix(b":443")


def _serialize_fields(fields: list[Field]) -> bytes:
    return b"".join([b"%b: %b\r\n" % field for field in fields]) + _CRLF


class ResponseTranslator:
    """Holds the response to one request: a `Reply`, or what the HTTP/1.1 server has written.

    A "head" is a status line with its headers. The caller removes items from `heads` and bytes from `body` as
    it sends them.
    """

    def __init__(self, *, is_head_method: bool) -> None:
        """`is_head_method` is true if the request's method was HEAD, so that the response has no body."""
        self.heads: list[tuple[int, list[str]]] = []
        """The status and header texts of any interim responses, followed by the final response."""
        self.body = bytearray()
        self.has_final_head = False
        """Whether the head of the final response has been parsed."""
        self.complete = False
        self._is_head_method = is_head_method
        self._unparsed = b""
        self._chunked = False
        self._bytes_left = 0
        """Remaining bytes of the body, or of the current chunk."""

    def set_reply(self, reply: Reply, common_headers: dict[str, str]) -> None:
        self.heads.append((reply.status, reply.header_texts(common_headers)))
        if reply.has_body() and not self._is_head_method:
            self.body += reply.body
        self.has_final_head = self.complete = True

    def feed(self, data: bytes) -> None:
        data = self._unparsed + data
        self._unparsed = b""
        while data and not self.complete:
            if self._bytes_left:
                data = self._read_content(data)
                continue
            line, separator, rest = data.partition(_CRLF if self.has_final_head else _END_OF_HEAD)
            if not separator:
                self._unparsed = data
                return
            if not self.has_final_head:
                self._read_head(line)
            elif line:  # otherwise it is the line break after a chunk
                self._bytes_left = int(line, 16)
                self.complete = self._bytes_left == 0
            data = rest

    def _read_head(self, head: bytes) -> None:
        status_line, *lines = head.decode().split("\r\n")
        status = int(status_line.split()[1])
        texts: list[str] = []
        length = 0
        for line in lines:
            name, _, value = line.partition(":")
            name = name.lower()
            if name == "content-length":
                length = int(value)
            elif name == "transfer-encoding":
                self._chunked = True
            if name.encode() not in _CONNECTION_SPECIFIC:  # §8.2.2
                texts += [name, value.strip(" \t")]
        self.heads.append((status, texts))
        if status >= 200:
            self.has_final_head = True
            self._bytes_left = length
            may_have_body = not self._is_head_method and status not in _STATUSES_WITHOUT_BODY
            has_body = may_have_body and (length != 0 or self._chunked)
            self.complete = not has_body

    def _read_content(self, data: bytes) -> bytes:
        """Consume body bytes, and return the data that follows the body or chunk."""
        content = data[: self._bytes_left]
        self.body += content
        self._bytes_left -= len(content)
        self.complete = not self._bytes_left and not self._chunked
        return data[len(content) :]
