"""Reads as much of an HTTP/1 response as a health probe needs (RFC 9112).

A general HTTP client rejects ambiguous responses, because it reuses its connections and passes the body on. A
probe does neither, and a rejection would take a working server out of DNS. This reader is therefore as
lenient as curl. Its errors never quote the response, which may be private.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections import defaultdict
from contextlib import suppress
from typing import Final, NamedTuple

from aspen.base import limits

# It yields to the event loop after this many lines of a response.
_CHECK_BATCH_LINES: Final = 200

_STATUS_LINE: Final = re.compile(rb"HTTP/\d(?:\.\d)?\s+(\d{3})(?!\d)", re.IGNORECASE)
_CHUNK_SIZE: Final = re.compile(rb"\s*([0-9a-fA-F]+)")
_CONTENT_LENGTH: Final = re.compile(rb"\+?0*(\d{1,19})")
_SWITCHING_PROTOCOLS: Final = 101
_NO_CONTENT: Final = 204
_TLS_ALERT: Final = b"\x15\x03"
_GZIP_OR_ZLIB: Final = 32 + zlib.MAX_WBITS
_RAW_DEFLATE: Final = -zlib.MAX_WBITS

Headers = defaultdict[bytes, list[bytes]]
"""The values of each header, by its lower-cased name."""


class Request(NamedTuple):
    authority: str
    target: str
    headers: dict[str, str]
    method: str = "GET"
    body: bytes = b""


class ProbeFailed(Exception):
    """The server doesn't pass. The message is the reason."""


class TextSearch:
    """Searches the start of a body for a text, both as it was sent and after decompression."""

    def __init__(self, text: bytes, codings: bytes) -> None:
        self.is_found = False
        self._text = text
        self._codings = codings
        self._body = bytearray()
        # Servers disagree on whether `deflate` has a zlib header, so both formats are tried.
        formats = (_GZIP_OR_ZLIB, _RAW_DEFLATE) if b"gzip" in codings or b"deflate" in codings else ()
        self._decoded = {zlib.decompressobj(window_bits): bytearray() for window_bits in formats}

    @property
    def is_finished(self) -> bool:
        return self.is_found or len(self._body) >= limits.CHECK_BODY_BYTES

    def feed(self, data: bytes) -> None:
        self._extend(self._body, data)
        for decoder, decoded in self._decoded.items():
            if room := limits.CHECK_BODY_BYTES - len(decoded):
                with suppress(zlib.error):
                    self._extend(decoded, decoder.decompress(data, room))

    def _extend(self, body: bytearray, data: bytes) -> None:
        start = max(len(body) - len(self._text), 0)
        body.extend(data[: limits.CHECK_BODY_BYTES - len(body)])
        self.is_found |= body.find(self._text, start) >= 0

    def describe_failure(self) -> str:
        for coding in ("br", "zstd"):
            if coding.encode() in self._codings:
                return f"the response can't be searched, because it is compressed with {coding}"
        if any(len(body) >= limits.CHECK_BODY_BYTES for body in (self._body, *self._decoded.values())):
            return f"the expected text isn't in the first {limits.CHECK_BODY_BYTES // 1_024} KiB of the body"
        return "the response doesn't contain the expected text"


class ResponseReader(asyncio.Protocol):
    """Its methods raise `ProbeFailed` or `OSError`.

    Unlike `asyncio.StreamReader`, it still delivers the data that arrived before a connection was reset.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._room_bytes = limits.CHECK_RESPONSE_BYTES
        self._line_count = 0
        self._has_ended = False
        self._error: Exception | None = None
        self._has_news = asyncio.Event()

    def send(self, transport: asyncio.Transport, request: Request) -> None:
        headers = {"Host": request.authority, **request.headers, "Connection": "close"}
        lines = [f"{request.method} {request.target} HTTP/1.1"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        transport.write("\r\n".join([*lines, "", ""]).encode() + request.body)

    def data_received(self, data: bytes) -> None:
        accepted = data[: self._room_bytes]
        self._buffer += accepted
        self._room_bytes -= len(accepted)
        self._has_news.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_ended = True
        self._error = exc
        self._has_news.set()

    async def _receive(self) -> bool:
        """Wait until something happens on the connection. Return False if it has already ended."""
        if not self._room_bytes:
            size_kib = limits.CHECK_RESPONSE_BYTES // 1_024
            raise ProbeFailed(f"the response's headers and framing exceed {size_kib} KiB")
        if self._error is not None:
            raise self._error
        if self._has_ended:
            return False
        self._has_news.clear()
        await self._has_news.wait()
        return True

    def _take(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def _read_line(self) -> bytes:
        """Return a line with its ending. At the end of the response, return whatever is left."""
        self._line_count += 1
        if self._line_count % _CHECK_BATCH_LINES == 0:
            await asyncio.sleep(0)
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            if not await self._receive():
                return self._take(searched)
        return self._take(end + 1)

    async def read_status(self) -> int:
        """Return the final status code, after skipping any interim responses."""
        while line := await self._read_line():
            if line.isspace():
                continue
            if line.startswith(_TLS_ALERT):
                raise ProbeFailed("the server expects TLS: use an https:// URL")
            match = _STATUS_LINE.match(line)
            if match is None:
                raise ProbeFailed("the response doesn't start with an HTTP/1 status line")
            status = int(match[1])
            if status // 100 != 1 or status == _SWITCHING_PROTOCOLS:
                return status
            await self.read_headers()
        raise ProbeFailed("the server closed the connection")

    async def read_headers(self) -> Headers:
        headers: Headers = defaultdict(list)
        values: list[bytes] = []
        while line := (await self._read_line()).rstrip(b"\r\n"):
            if values and line.startswith((b" ", b"\t")):  # A folded line continues the previous header.
                values[-1] = (values[-1] + line).strip()
            else:
                name, _, value = line.partition(b":")
                values = headers[name.lower()]
                values.append(value.strip())
        return headers

    async def require_text(self, status: int, text: bytes) -> None:
        """Read the headers, and then the body until `text` appears in it."""
        headers = await self.read_headers()
        transfer_codings = b",".join(headers[b"transfer-encoding"]).lower()
        search = TextSearch(text, b",".join([*headers[b"content-encoding"], transfer_codings]).lower())
        if status == _NO_CONTENT:
            raise ProbeFailed(search.describe_failure())
        if b"chunked" in transfer_codings:
            await self._search_chunks(search)
        else:
            matches = map(_CONTENT_LENGTH.match, headers[b"content-length"])
            lengths = [int(match[1]) for match in matches if match]
            await self._search_bytes(search, lengths[-1] if lengths else limits.CHECK_BODY_BYTES)
        if not search.is_found:
            raise ProbeFailed(search.describe_failure())

    async def _search_bytes(self, search: TextSearch, size: int) -> None:
        while size and not search.is_finished and (self._buffer or await self._receive()):
            data = self._take(min(size, limits.CHECK_BODY_BYTES))
            search.feed(data)
            size -= len(data)

    async def _search_chunks(self, search: TextSearch) -> None:
        while not search.is_finished and (line := await self._read_line()):
            if line.isspace():  # This ends the previous chunk.
                continue
            match = _CHUNK_SIZE.match(line)
            if match is None:
                raise ProbeFailed("the response has an invalid chunk size")
            size = int(match[1], 16)
            if not size:
                return
            await self._search_bytes(search, size)
