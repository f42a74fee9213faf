"""The HTTPS listener, with HTTP/1.1 and HTTP/2 (RFC 9113): its routes, and connections with bounds."""

import asyncio
import json
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import h2.config
import h2.connection
import pytest
from h2 import events
from h2.errors import ErrorCodes
from http_fakes import Line, within
from served_node import get
from signed_packets import PATH

from aspen.errors import ConfigError
from aspen.limits import HTTP2_IDLE_FRAMES, HTTP2_RESETS, HTTP2_STREAMS, KV_VALUE_BYTES

LARGE = bytes(range(256)) * 2_000
TOKEN = "t" * 20
STATUS, KEY = "/v1/cluster/status", "/v1/kv/k"
OPERATOR = {"authorization": f"Bearer {TOKEN}", "accept": "application/octet-stream"}


@dataclass
class Stream:
    """What came back on it."""

    id: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    ended: bool = False
    reset: int | None = None

    @property
    def status(self) -> int:
        return int(self.headers[":status"])

    @property
    def error(self) -> tuple[int, str]:
        return self.status, json.loads(self.body)["error"]


class Http2:
    """A client that keeps to the protocol only as far as it is told to, and reads only while it waits."""

    def __init__(self, line: Line) -> None:
        self.line = line
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.streams: dict[int, Stream] = {}
        self.goodbye: int | None = None
        self.takes = True  # whether windows move on as answers arrive

    def flush(self) -> None:
        self.line.writer.write(self.h2.data_to_send())

    def ask(self, path: str, method: str = "GET", body: bytes = b"", end: bool = True, **headers) -> Stream:
        stream = Stream(self.h2.get_next_available_stream_id())
        self.streams[stream.id] = stream
        fields = [(":method", method), (":scheme", "https"), (":authority", "localhost"), (":path", path)]
        fields += [(name.replace("_", "-"), value) for name, value in headers.items()]
        self.h2.send_headers(stream.id, fields, end_stream=not body)
        for at in range(0, len(body), 16_384):
            self.h2.send_data(stream.id, body[at : at + 16_384], end_stream=end and at + 16_384 >= len(body))
        self.flush()
        return stream

    async def until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                self.flush()
                data = await self.line.reader.read(65_536)
                assert data, "the connection ended"
                for event in self.h2.receive_data(data):
                    self._note(event)

    def _note(self, event: Any) -> None:
        if isinstance(event, events.ResponseReceived):
            self.streams[event.stream_id].headers = dict(event.headers)
        elif isinstance(event, events.DataReceived):
            self.streams[event.stream_id].body += event.data
            if self.takes:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            self.streams[event.stream_id].ended = True
        elif isinstance(event, events.StreamReset):
            self.streams[event.stream_id].reset = event.error_code
        elif isinstance(event, events.ConnectionTerminated):
            self.goodbye = event.error_code

    async def answer(self, stream: Stream) -> Stream:
        await self.until(lambda: stream.ended or stream.reset is not None)
        return stream

    async def request(self, *arguments: Any, **options: Any) -> Stream:
        return await self.answer(self.ask(*arguments, **options))

    def put(self, body: bytes, path: str = KEY, **options: Any) -> Stream:
        return self.ask(path, "PUT", body, **OPERATOR, **options)

    async def subscribe(self) -> Stream:
        stream = self.ask("/v1/watch", **OPERATOR)
        await self.until(lambda: b"event: progress" in stream.body)
        return stream

    async def ended(self) -> int | None:
        """The error code with which the server has closed the connection."""
        await self.until(lambda: self.goodbye is not None)
        await asyncio.wait_for(self.line.ended(), 30)
        return self.goodbye


async def secured(node, data: bytes = b"", *protocols: str) -> Line:
    context = ssl.create_default_context(cafile=node.inside.config.data_path / "tls" / "self-signed.pem")
    context.set_alpn_protocols(protocols)
    line = await Line.open(node.https_address, ssl=context, server_hostname="localhost")
    line.writer.write(data)
    return line


async def http2(node) -> Http2:
    return Http2(await secured(node, b"", "h2", "http/1.1"))


@pytest.fixture
async def node(nodes):
    return await nodes.start_https(admin_token=TOKEN)


@pytest.fixture
async def peer(node):
    return await http2(node)


@pytest.mark.parametrize(
    ("options", "without_token", "with_token"),
    [
        ({"host": "::1"}, (404, "not_found"), 404),
        ({"admin_token": TOKEN}, (401, "unauthorized"), 200),
        ({"admin_token": TOKEN, "admin_addr": "127.0.0.1:0"}, (404, "not_found"), 404),
    ],
)
async def test_admin_routes_are_on_it_only_behind_a_token(nodes, options, without_token, with_token):
    node = await nodes.start_https(**options)
    as_operator = get(STATUS, f"Authorization: Bearer {TOKEN}\r\n")
    line = await secured(node, get("/healthz") + get(STATUS) + as_operator)
    public, stranger, operator = [await line.answer() for _ in range(3)]
    assert (public.status, stranger.error, operator.status) == (200, without_token, with_token)
    peer = await http2(node)
    assert (await peer.request(STATUS)).error == without_token
    assert (await peer.request(STATUS, authorization=f"Bearer {TOKEN}")).status == with_token
    assert (node.admin_address == node.address) is ("admin_addr" not in options)
    assert node.admin_address != node.https_address


async def test_http_in_the_clear_is_no_handshake_and_a_taken_port_is_a_configuration_error(nodes, node):
    line = await Line.open(node.https_address)
    await line.send(get("/healthz"))
    await line.ended()
    with pytest.raises(ConfigError, match="HTTPS can't listen"):
        await nodes.start_https(*node.https_address)


async def test_who_sends_an_octet_now_and_then_is_cut_off(nodes):
    line = await secured(await nodes.start_https(HTTP_HEAD_MS=300), b"GET /healthz HTTP/1.1\r\nX: ")
    answer = asyncio.create_task(line.answer())
    async with asyncio.timeout(30):
        while not answer.done():
            with suppress(OSError):
                await line.send(b"y")
            await asyncio.wait({answer}, timeout=0.03)
        with suppress(OSError):  # an octet that crosses the answer may reset the connection
            assert (answer.result().error, await line.ended()) == ((408, "timeout"), True)


async def test_all_public_connections_share_one_bound(nodes):
    node = await nodes.start_https(HTTP_CONNECTIONS=2)
    plain = await node.admitted()
    secure = await secured(node, get("/healthz"))
    assert (await secure.answer()).status == 200
    for evicted in (plain, secure):
        assert (await (await http2(node)).request("/healthz")).status == 200
        assert await evicted.ended()
    assert node.connections == 2


# --- HTTP/2 -----------------------------------------------------------------------------------


async def test_requests_share_a_connection_which_outlives_their_errors_and_unknown_methods(peer, node):
    assert (await peer.request("/nothing")).error == (404, "not_found")
    node.failure = RuntimeError("a bug")
    assert (await peer.request(KEY, **OPERATOR)).error == (500, "internal")
    many = {f"x_{number}": "y" for number in range(150)}
    assert (await peer.request("/healthz", **many)).error == (431, "head_too_large")
    for stream in [peer.ask("/healthz") for _ in range(50)]:
        await peer.answer(stream)
        assert (stream.status, json.loads(stream.body)["ready"]) == (200, True)
        assert (stream.headers["server"], stream.headers["access-control-allow-origin"]) == ("aspen", "*")
    for method in ("BREW", "get", "TRACE"):
        stream = await peer.request("/healthz", method)
        assert (stream.error, "GET" in stream.headers["allow"]) == ((405, "method_not_allowed"), True)


async def test_a_bug_while_an_answer_is_written_resets_its_stream(peer, monkeypatch):
    for headers in ({"X": "a\nb"}, {"TE": "gzip"}):  # aiohttp refuses the first, and h2 the second
        monkeypatch.setattr("aspen.pkarr.relay.routes.freshness_headers", lambda _, given=headers: given)
        assert (await peer.request(PATH)).reset == ErrorCodes.INTERNAL_ERROR


async def test_rfc9113_8_2_2_nothing_of_http_1_1_is_said(peer):
    for stream in (await peer.request("/healthz"), await peer.subscribe()):
        assert not {"connection", "transfer-encoding", "keep-alive"} & stream.headers.keys()
        assert all(name == name.lower() for name in stream.headers)


async def test_bodies_come_and_go_whole_with_others_in_between(peer):
    halting = peer.put(b"one ", end=False)
    assert (await peer.answer(peer.put(LARGE[:60_000]))).status == 200
    assert (await peer.request(KEY, **OPERATOR)).body == LARGE[:60_000]
    head = await peer.request(KEY, "HEAD", **OPERATOR)
    assert (head.status, head.headers["content-length"], head.body) == (200, "60000", b"")
    peer.h2.send_data(halting.id, b"two", end_stream=True)
    await peer.answer(halting)
    assert (await peer.request(KEY, **OPERATOR)).body == b"one two"


async def test_rfc9113_5_2_an_answer_larger_than_its_window_waits(peer, node):
    await node.set(k=LARGE)
    assert (await peer.request(KEY, **OPERATOR)).body == LARGE  # the client takes as it comes
    peer.takes = False
    stream = peer.ask(KEY, **OPERATOR)
    await peer.until(lambda: len(stream.body) >= 16_384)
    assert (await peer.request("/healthz", "HEAD")).ended  # others aren't held up
    assert len(stream.body) <= 65_535
    peer.h2.increment_flow_control_window(2_000_000)
    peer.h2.increment_flow_control_window(2_000_000, stream.id)
    assert (await peer.answer(stream)).body == LARGE


async def test_who_sends_no_body_takes_no_answer_or_asks_nothing_more_runs_out_of_time(nodes):
    times = {"HTTP_SEND_MS": 200, "HTTP_BODY_MS": 100, "HTTP_KEEPALIVE_MS": 500}
    node = await nodes.start_https(admin_token=TOKEN, **times)
    await node.set(k=LARGE)
    peer = await http2(node)
    assert (await peer.answer(peer.put(b"x", end=False))).error == (408, "timeout")
    peer.takes = False
    assert (await peer.request(KEY, **OPERATOR)).reset == ErrorCodes.CANCEL
    assert await peer.ended() == ErrorCodes.NO_ERROR


async def test_rfc9113_8_1_a_refused_body_is_not_waited_for(peer):
    stream = peer.put(b"x", end=False, content_length=str(KV_VALUE_BYTES + 1))
    await peer.until(lambda: stream.reset is not None)
    assert (stream.error, stream.reset) == ((413, "value_too_large"), ErrorCodes.NO_ERROR)
    assert (await peer.request("/healthz")).status == 200


async def test_a_request_that_was_taken_back_begins_no_write(peer, node):
    node.held = asyncio.Event()
    gone, there = peer.put(b"gone", "/v1/kv/gone"), peer.put(b"there")
    await within(30, lambda: len(node.commands) == 2)
    peer.h2.reset_stream(gone.id, ErrorCodes.CANCEL)
    assert (await peer.request("/healthz")).status == 200  # behind the reset
    node.held.set()
    assert (await peer.answer(there)).status == 200
    assert (await peer.request("/v1/kv/gone", **OPERATOR)).status == 404


async def test_events_stream_and_end_with_their_client(peer, node, nodes):
    nodes.limit(KV_WATCHES=1)
    peer.h2.reset_stream((await peer.subscribe()).id, ErrorCodes.CANCEL)
    async with asyncio.timeout(30):
        while (await peer.request("/v1/watch", "HEAD", **OPERATOR)).status != 200:
            pass
    await peer.subscribe()
    await peer.line.close()
    await node.admitted(get("/v1/watch", f"Authorization: Bearer {TOKEN}\r\n"))


async def test_stopping_ends_events_and_lets_requests_finish(peer, node):
    node.held = asyncio.Event()
    held, subscribed = peer.put(b"held"), await peer.subscribe()
    closing = asyncio.create_task(node.stop())
    assert (await peer.answer(subscribed)).ended
    node.held.set()
    assert ((await peer.answer(held)).status, await peer.ended()) == (200, ErrorCodes.NO_ERROR)
    await closing


async def test_rapid_resets_and_frames_that_carry_nothing_end_the_connection(peer, node):
    for _ in range(HTTP2_RESETS + 10):
        peer.h2.reset_stream(peer.ask("/v1/services/web?after=0", **OPERATOR).id, ErrorCodes.CANCEL)
    assert await peer.ended() == ErrorCodes.ENHANCE_YOUR_CALM
    peer = await http2(node)
    for _ in range(HTTP2_IDLE_FRAMES + 10):
        peer.h2.ping(b"12345678")
    assert await peer.ended() == ErrorCodes.ENHANCE_YOUR_CALM


async def test_more_streams_than_allowed_break_the_protocol(peer):
    for _ in range(HTTP2_STREAMS + 1):  # before it has read the server's settings
        peer.ask("/v1/services/web?after=0", **OPERATOR)
    assert await peer.ended() == ErrorCodes.PROTOCOL_ERROR
    assert peer.h2.remote_settings.max_concurrent_streams == HTTP2_STREAMS


async def test_garbage_ends_the_connection(node):
    headers, continuation = (b"\0\x40\0%c\0\0\0\0\1" % kind + bytes(16_384) for kind in (1, 9))
    too_large = b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 9, headers + continuation * 4
    for garbage in (*too_large, bytes(100)):
        peer = await http2(node)
        peer.flush()
        peer.line.writer.write(garbage)
        error = ErrorCodes.FRAME_SIZE_ERROR if garbage in too_large else ErrorCodes.PROTOCOL_ERROR
        assert await peer.ended() == error, garbage[:9]
    assert (await (await http2(node)).request("/healthz")).status == 200
