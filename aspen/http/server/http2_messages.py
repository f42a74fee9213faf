"""Translates HTTP/2 requests into HTTP/1.1, and HTTP/1.1 responses back (RFC 9113 §8). It does no I/O.

This module rejects only requests that RFC 9113 calls malformed. That covers everything that could change the
meaning of the translated request, such as a line break in a header value. All other checks and limits are
left to the HTTP/1.1 server, so that both protocols give the same response.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from aspen.http.server.http2_framing import Field
from aspen.limits import HTTP_FAST_PUT_BYTES

_TOKEN: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+")  # RFC 9110 §5.6.2
_HEADER_NAME: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9a-z]+")  # a lower-case token
_FORBIDDEN_IN_VALUE: Final = re.compile(rb"[\0\r\n]")
_WHITESPACE: Final = b" \t"
_SCHEME: Final = re.compile(rb"[A-Za-z][-+.0-9A-Za-z]*")
_PATH: Final = re.compile(rb"/[^ ]*")
_AUTHORITY: Final = re.compile(rb"[^ @/]+")
_PSEUDO_HEADERS: Final = frozenset({b":method", b":scheme", b":authority", b":path"})
_CONNECTION_SPECIFIC: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)
_CRLF: Final = b"\r\n"
_END_OF_HEAD: Final = b"\r\n\r\n"
_STATUSES_WITHOUT_BODY: Final = (204, 304)
_CACHED_RESPONSE_FIELDS: Final = 64  # Most header lines are the same from one response to the next.


class MalformedRequest(Exception):
    """A stream error (RFC 9113 §8.1.1). The message is sent to the client."""


class RequestTranslator:
    """Validates the parts of one request as they arrive, and returns them as HTTP/1.1.

    A handler must not act on a request that turns out to be malformed, so the translation is kept incomplete
    until the client ends the stream. If the request has a `content-length`, its last byte is withheld.
    Otherwise the body is chunked, and the final chunk is withheld.
    """

    def __init__(self, fields_untrusted: list[Field]) -> None:
        """Raises `MalformedRequest`, as do `add_data`, `add_trailers` and `end`."""
        pseudo, fields = _split_fields(fields_untrusted)
        self.method = pseudo.get(b":method", b"")
        self.ended = False
        self.content_length = _content_length(fields)
        self._request_line = b"%b %b HTTP/1.1" % (self.method, _request_target(pseudo))
        self._fields: list[Field] | None = _add_host_header(pseudo.get(b":authority"), fields)
        """The request's headers, or None after `take_head`."""
        self._received_bytes = 0
        self._body = bytearray()
        self._trailers: list[Field] = []
        self._chunked = False

    @property
    def expects_small_body(self) -> bool:
        """Whether the client is about to send the rest of a small request. Valid only before `take_head`."""
        if self.ended or max(self.content_length or 0, self._received_bytes) > HTTP_FAST_PUT_BYTES:
            return False
        # A client that sends `Expect: 100-continue` waits for the server before it sends the body.
        return all(name != b"expect" for name, _ in self._fields or ())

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

    def take_head(self) -> bytes:
        """Return the request line and headers. Call this once, before `take_body`."""
        assert self._fields is not None
        fields = _join_cookies(self._fields)
        self._fields = None
        is_empty = self.method == b"CONNECT" or (self.ended and not self._body and not self._trailers)
        # A request with `content-length: 0` can still have trailers, which only a chunked body can carry.
        needs_chunking = self.content_length is None or self.content_length == 0
        self._chunked = needs_chunking and not is_empty
        if self._chunked:
            fields = [field for field in fields if field[0] != b"content-length"]
            fields.append((b"transfer-encoding", b"chunked"))
        return self._request_line + _CRLF + _serialize_fields(fields)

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


def _request_target(pseudo: dict[bytes, bytes]) -> bytes:
    """Validate the pseudo-headers (§8.3.1, §8.5), and return the request target."""
    method = pseudo.get(b":method", b"")
    if not _TOKEN.fullmatch(method):
        raise MalformedRequest(":method is missing or invalid")
    if b":authority" in pseudo and not _AUTHORITY.fullmatch(pseudo[b":authority"]):
        raise MalformedRequest(":authority is not a host with an optional port")
    if method == b"CONNECT":
        if pseudo.keys() != {b":method", b":authority"}:
            raise MalformedRequest("CONNECT needs :authority, and neither :scheme nor :path")
        return pseudo[b":authority"]
    if not _SCHEME.fullmatch(pseudo.get(b":scheme", b"")):
        raise MalformedRequest(":scheme is missing or invalid")
    path = pseudo.get(b":path", b"")
    if not _PATH.fullmatch(path) and (method, path) != (b"OPTIONS", b"*"):
        raise MalformedRequest(":path is missing or invalid")
    return path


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


@lru_cache(_CACHED_RESPONSE_FIELDS)
def _parse_response_field(line: bytes) -> Field:
    name, _, value = line.partition(b":")
    return name.lower(), value.strip(_WHITESPACE)


class ResponseTranslator:
    """Parses the server's own HTTP/1.1 response to one request.

    A "head" is a status line with its headers. The caller removes items from `heads` and bytes from `body` as
    it sends them.
    """

    def __init__(self, *, is_head_method: bool) -> None:
        """`is_head_method` is true if the request's method was HEAD, so that the response has no body."""
        self.heads: list[tuple[int, list[Field]]] = []
        """The status and fields of any interim responses, followed by the final response."""
        self.body = bytearray()
        self.has_final_head = False
        """Whether the head of the final response has been parsed."""
        self.complete = False
        self._is_head_method = is_head_method
        self._unparsed = b""
        self._chunked = False
        self._bytes_left = 0
        """Remaining bytes of the body, or of the current chunk."""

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
        status_line, *lines = head.split(_CRLF)
        status = int(status_line.split()[1])
        fields = []
        length = 0
        for line in lines:
            name, value = _parse_response_field(line)
            if name == b"content-length":
                length = int(value)
            elif name == b"transfer-encoding":
                self._chunked = True
            if name not in _CONNECTION_SPECIFIC:  # §8.2.2
                fields.append((name, value))
        self.heads.append((status, fields))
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
