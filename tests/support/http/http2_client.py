"""An HTTP/2 client on `h2`, which checks the server's frames but sends any request it is given."""

import asyncio
import json
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import h2.config
import h2.connection
from h2 import events

from tests.support.http.http_fakes import Connection

TOKEN = "t" * 20
KEY = "/v1/kv/k"
OPERATOR = {"authorization": f"Bearer {TOKEN}", "accept": "application/octet-stream"}
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    range(10)
)
END_STREAM = 0x1
END_HEADERS = 0x4
FRAME_HEADER_BYTES = 9

Fields = Sequence[tuple[str | bytes, str | bytes]]


def frame(frame_type: int, stream_id: int, payload: bytes = b"", flags: int = 0) -> bytes:
    return len(payload).to_bytes(3) + bytes([frame_type, flags]) + stream_id.to_bytes(4) + payload


def pseudo_headers(path: str | bytes, method: str | bytes = "GET") -> Fields:
    return [(":method", method), (":scheme", "https"), (":authority", "localhost"), (":path", path)]


@dataclass
class Stream:
    """The response received so far on one stream."""

    id: int
    interim: list[int] = field(default_factory=list)
    fields: list[tuple[str, str]] = field(default_factory=list)
    body: bytes = b""
    ended: bool = False
    reset: int | None = None

    @property
    def headers(self) -> dict[str, str]:
        return dict(self.fields)

    @property
    def status(self) -> int:
        return int(self.headers[":status"])

    @property
    def error(self) -> tuple[int, str]:
        return self.status, json.loads(self.body)["error"]

    @property
    def closed(self) -> bool:
        return self.ended or self.reset is not None


class Http2:
    """An HTTP/2 client that does I/O only while waiting, so requests made in between arrive together."""

    def __init__(self, conn: Connection) -> None:
        self.conn = conn
        config = h2.config.H2Configuration(
            header_encoding="utf-8", validate_outbound_headers=False, normalize_outbound_headers=False
        )
        self.h2 = h2.connection.H2Connection(config)
        self.h2.initiate_connection()
        self.streams: dict[int, Stream] = {}
        self.goaway: int | None = None
        """The error code of the server's first GOAWAY."""
        self.last_stream_id: int | None = None
        self.opens_windows = True
        self.pings_acknowledged = 0
        self._unsent = b""

    def send_raw(self, data: bytes) -> None:
        """Queue raw bytes after the pending frames, bypassing the `h2` state machine."""
        self._unsent += self.h2.data_to_send() + data

    def send_raw_headers(self, stream_id: int, fields: Fields, flags: int) -> None:
        self.send_raw(frame(HEADERS, stream_id, self.h2.encoder.encode(fields), flags | END_HEADERS))

    def flush(self) -> None:
        self.conn.writer.write(self._unsent + self.h2.data_to_send())
        self._unsent = b""

    def open(self, fields: Fields, *, end: bool = True) -> Stream:
        stream = Stream(self.h2.get_next_available_stream_id())
        self.streams[stream.id] = stream
        self.h2.send_headers(stream.id, fields, end_stream=end)
        return stream

    def start_request(
        self, path: str, method: str = "GET", body: bytes = b"", end: bool = True, **headers
    ) -> Stream:
        """Queue a request without waiting for its response. The body must fit into one frame."""
        fields = [(name.replace("_", "-"), value) for name, value in headers.items()]
        stream = self.open([*pseudo_headers(path, method), *fields], end=end and not body)
        if body:
            self.h2.send_data(stream.id, body, end_stream=end)
        return stream

    async def upload(self, stream: Stream, body: bytes, *, end: bool = True) -> None:
        """Send a body as fast as flow control allows, unless the server resets the stream first."""
        while body:
            await self.read_until(
                lambda: stream.reset is not None or self.h2.local_flow_control_window(stream.id)
            )
            if stream.reset is not None:
                return
            size = min(self.h2.local_flow_control_window(stream.id), self.h2.max_outbound_frame_size)
            self.h2.send_data(stream.id, body[:size])
            body = body[size:]
        if end and stream.reset is None:
            self.h2.end_stream(stream.id)

    async def read_until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                self.flush()
                await self._read_frame()

    async def read_raw(self) -> bytes:
        """Read the next frame. Its fourth byte is the frame type."""
        header = await self.conn.reader.readexactly(FRAME_HEADER_BYTES)
        return header + await self.conn.reader.readexactly(int.from_bytes(header[:3]))

    async def _read_frame(self) -> None:
        data = await self.read_raw()
        payload = data[FRAME_HEADER_BYTES:]
        if data[3] == GOAWAY:  # `h2` would reject all frames after a GOAWAY.
            if self.goaway is None:
                self.last_stream_id = int.from_bytes(payload[:4])
                self.goaway = int.from_bytes(payload[4:8])
            return
        for event in self.h2.receive_data(data):
            self._handle_event(event)

    def _handle_event(self, event: Any) -> None:
        if isinstance(event, events.InformationalResponseReceived):
            self.streams[event.stream_id].interim.append(int(dict(event.headers)[":status"]))
        elif isinstance(event, events.ResponseReceived):
            self.streams[event.stream_id].fields = event.headers
        elif isinstance(event, events.DataReceived):
            self.streams[event.stream_id].body += event.data
            if self.opens_windows:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            self.streams[event.stream_id].ended = True
        elif isinstance(event, events.StreamReset):
            self.streams[event.stream_id].reset = event.error_code
        elif isinstance(event, events.PingAckReceived):
            self.pings_acknowledged += 1

    async def response(self, stream: Stream) -> Stream:
        await self.read_until(lambda: stream.closed)
        return stream

    async def request(self, *arguments: Any, **options: Any) -> Stream:
        return await self.response(self.start_request(*arguments, **options))

    def put(self, body: bytes, path: str = KEY, **options: Any) -> Stream:
        return self.start_request(path, "PUT", body, **OPERATOR, **options)

    async def subscribe(self) -> Stream:
        stream = self.start_request("/v1/watch", **OPERATOR)
        await self.read_until(lambda: b"event: progress" in stream.body)
        return stream

    async def wait_closed(self) -> int | None:
        """Wait until the server closes the connection, and return the error code of its GOAWAY."""
        try:
            await self.read_until(lambda: False)
        except asyncio.IncompleteReadError, ConnectionError, ssl.SSLError:
            pass
        return self.goaway


async def connect_tls(node, data: bytes = b"", *protocols: str, **options) -> Connection:
    context = ssl.create_default_context(cafile=node.node.config.data_path / "tls" / "self-signed.pem")
    context.set_alpn_protocols(protocols)
    conn = await Connection.open(node.https_address, ssl=context, server_hostname="localhost", **options)
    conn.writer.write(data)
    return conn


async def http2(node, **options) -> Http2:
    return Http2(await connect_tls(node, b"", "h2", "http/1.1", **options))
