"""Clients that send any bytes over HTTP/1.1 and HTTP/2, and return everything that the server sends back.

Requests are Latin-1 text, so that each character stands for one byte.
"""

import socket
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

import hpack
from h2.errors import ErrorCodes

from tests.support.e2e.clients import HOST
from tests.support.http.http2_client import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER_BYTES,
    GOAWAY,
    HEADERS,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)

TIMEOUT_S = 10
PAUSE_S = 0.02
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HUFFMAN_BYTES = 2_000
"""Longer header lists aren't Huffman-coded, because `hpack` takes quadratic time for that."""
FRAME_BYTES = 16_384
DEFAULT_WINDOW = 65_535
LARGE_WINDOW = 2**30
INITIAL_WINDOW_SIZE = (4).to_bytes(2)
ACK = 0x1

Fill = Callable[[str], bytes]
"""Encodes a part of a request, and replaces its placeholders."""


class Wait(Enum):
    """What a client waits for before it sends the rest of a request."""

    PAUSE = "a pause"
    RESPONSE = "a response"


class Frame(NamedTuple):
    """A frame on the request's stream. A list holds header lines, which are encoded with HPACK."""

    type: int
    payload: str | list[str] = ""
    flags: int = 0


@dataclass
class Response:
    status: str
    """The status line of HTTP/1.1, the status of HTTP/2, or what happened instead of a response."""
    fields: list[tuple[str, str]] = field(default_factory=list)
    body: bytes = b""
    is_last: bool = False
    """Whether the server has closed the connection, or has announced that it will."""


class Client:
    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        self._socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname="localhost")
        self._file = self._socket.makefile("rb")
        self._unsent = b""
        self._responses: list[Response] = []

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def exchange(self, steps: Sequence, fill: Fill, methods: Sequence[str]) -> list[Response]:
        """Take the steps, which send a request with each of the `methods`, and return the responses."""
        self._responses = []
        try:
            self._exchange(steps, fill, methods)
        except TimeoutError:
            self._responses.append(Response("no response", is_last=True))
        except EOFError, OSError:
            self._responses.append(Response("closed", is_last=True))
        return self._responses

    def _exchange(self, steps: Sequence, fill: Fill, methods: Sequence[str]) -> None:
        raise NotImplementedError

    def _flush(self) -> None:
        with suppress(OSError):  # The response may be readable nonetheless.
            self._socket.sendall(self._unsent)
        self._unsent = b""

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        if len(data) < size:
            raise EOFError
        return data


class Http1(Client):
    def _exchange(self, steps: Sequence[str | Wait], fill: Fill, methods: Sequence[str]) -> None:
        unanswered = list(methods)
        for step in steps:
            if isinstance(step, str):
                self._unsent += fill(step)
                continue
            self._flush()
            if step is Wait.PAUSE:
                time.sleep(PAUSE_S)
            else:
                self._read_response(unanswered)
        self._flush()
        while unanswered:
            self._read_response(unanswered)

    def _read_response(self, unanswered: list[str]) -> None:
        response = Response(self._read_line())
        self._responses.append(response)
        while line := self._read_line():
            name, _, value = line.partition(":")
            response.fields.append((name.lower(), value.strip()))
        version, status, _ = response.status.split(" ", 2)
        if status == "100":
            return
        headers = dict(response.fields)
        default = "close" if version == "HTTP/1.0" else "keep-alive"
        response.is_last = headers.get("connection", default) == "close"
        if unanswered.pop(0) == "HEAD" or status in ("204", "304"):
            return
        if "transfer-encoding" in headers:
            while size := int(self._read_line(), 16):
                response.body += self._read(size)
                self._read_line()
            self._read_line()
        elif "content-length" in headers:
            response.body = self._read(int(headers["content-length"]))
        else:
            response.body = self._file.read()

    def _read_line(self) -> str:
        line = self._file.readline()
        if not line:
            raise EOFError
        return line.decode("latin-1").removesuffix("\r\n")


class Http2(Client):
    """Sends one request at a time."""

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        super().__init__(port, tls)
        self._encoder = hpack.Encoder()
        self._decoder = hpack.Decoder()
        self._stream = -1
        self._is_answered = False
        self._initial_window = DEFAULT_WINDOW
        self._credit = {0: DEFAULT_WINDOW}
        """The connection's send window, and how far the stream's differs from its initial size."""
        self._unsent = PREFACE + frame(SETTINGS, 0, INITIAL_WINDOW_SIZE + LARGE_WINDOW.to_bytes(4))
        self._unsent += frame(WINDOW_UPDATE, 0, LARGE_WINDOW.to_bytes(4))

    def _exchange(self, steps: Sequence[Frame | Wait], fill: Fill, methods: Sequence[str]) -> None:
        self._stream += 2
        self._credit[self._stream] = 0
        self._is_answered = False
        for step in steps:
            if step is Wait.PAUSE:
                self._flush()
                time.sleep(PAUSE_S)
            elif step is Wait.RESPONSE:
                self._read_until(lambda: self._responses)
            elif isinstance(step.payload, list):
                fields = [(fill(name), fill(value)) for name, value in map(split_header, step.payload)]
                is_short = sum(map(len, step.payload)) < HUFFMAN_BYTES
                self._send_block(self._encoder.encode(fields, huffman=is_short), step.flags)
            elif step.type == DATA:
                self._send_data(fill(step.payload), step.flags)
            else:
                self._unsent += frame(step.type, self._stream, fill(step.payload), step.flags)
        self._read_until(lambda: False)

    def _send_block(self, block: bytes, flags: int) -> None:
        kind = HEADERS
        while len(block) > FRAME_BYTES:
            self._unsent += frame(kind, self._stream, block[:FRAME_BYTES], flags)
            kind, block, flags = CONTINUATION, block[FRAME_BYTES:], 0
        self._unsent += frame(kind, self._stream, block, flags | END_HEADERS)

    def _send_data(self, data: bytes, flags: int) -> None:
        while True:
            self._read_until(lambda: self._window() > 0)
            if self._is_answered:
                return
            size = min(self._window(), FRAME_BYTES, len(data))
            part, data = data[:size], data[size:]
            self._unsent += frame(DATA, self._stream, part, 0 if data else flags)
            self._credit[0] -= size
            self._credit[self._stream] -= size
            if not data:
                return

    def _window(self) -> int:
        return min(self._credit[0], self._initial_window + self._credit[self._stream])

    def _read_until(self, condition: Callable[[], object]) -> None:
        while not self._is_answered and not condition():
            self._flush()
            self._read_frame()

    def _read_frame(self) -> None:
        header = self._read(FRAME_HEADER_BYTES)
        kind, flags, stream = header[3], header[4], int.from_bytes(header[5:])
        payload = self._read(int.from_bytes(header[:3]))
        if kind == SETTINGS and not flags & ACK:
            for start in range(0, len(payload), 6):
                if payload[start : start + 2] == INITIAL_WINDOW_SIZE:
                    self._initial_window = int.from_bytes(payload[start + 2 : start + 6])
            self._unsent += frame(SETTINGS, 0, flags=ACK)
        elif kind == WINDOW_UPDATE:
            self._credit[stream] += int.from_bytes(payload)
        elif kind == GOAWAY:
            code = ErrorCodes(int.from_bytes(payload[4:8]))
            self._responses.append(Response(f"GOAWAY {code.name}", is_last=True))
            self._is_answered = True
        elif kind == RST_STREAM and stream == self._stream:
            self._responses.append(Response(f"RST_STREAM {ErrorCodes(int.from_bytes(payload)).name}"))
            self._is_answered = True
        elif kind in (HEADERS, DATA):
            assert stream == self._stream, f"stream {stream} has continued after its end"
            if kind == HEADERS:
                (_, status), *fields = self._decoder.decode(payload)
                self._responses.append(Response(f"HTTP/2 {status}", fields))
            else:
                self._responses[-1].body += payload
            self._is_answered = bool(flags & END_STREAM)


def split_header(line: str) -> tuple[str, str]:
    name, _, value = line.partition(": ")
    return name, value
