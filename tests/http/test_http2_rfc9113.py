"""HTTP/2 (RFC 9113): flow control, isolation of stream errors, and connection shutdown."""

import asyncio
import gc
import json
import random

import hpack
import pytest
from aiohttp import web
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from structlog.testing import capture_logs

from aspen.base.limits import (
    HTTP2_HEADER_BLOCK_BYTES,
    HTTP2_IDLE_FRAMES,
    HTTP2_RESETS,
    HTTP2_STREAMS,
    HTTP_HEAD_BYTES,
    KV_VALUE_BYTES,
)
from aspen.errors import HttpError
from aspen.http.server.exchange import Request
from tests.support.http.http2_client import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    KEY,
    OPERATOR,
    PING,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    TOKEN,
    WINDOW_UPDATE,
    frame,
    http2,
    pseudo_headers,
)
from tests.support.http.http_fakes import get
from tests.support.http.node_factory import shorten_http_timeout
from tests.support.http.node_helpers import set_keys
from tests.support.state.signed_packets import PATH, PAYLOAD
from tests.support.tiers import seeded
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

LARGE = bytes(range(256)) * 2_000
METHOD, SCHEME, AUTHORITY, TARGET = HEALTH = pseudo_headers("/healthz")
MALFORMED_HEADS = {
    "trailing space": [*HEALTH, ("x", "a ")],
    "leading tab": [*HEALTH, ("x", "\ta")],
    "line break": [*HEALTH, ("x", "a\r\ny: b")],
    "NUL": [*HEALTH, ("x", "a\0")],
    "upper-case name": [*HEALTH, ("X", "a")],
    "empty name": [*HEALTH, ("", "a")],
    "colon in a name": [*HEALTH, ("x:y", "a")],
    "te": [*HEALTH, ("te", "gzip")],
    "connection": [*HEALTH, ("connection", "close")],
    "transfer-encoding": [*HEALTH, ("transfer-encoding", "chunked")],
    "negative length": [*HEALTH, ("content-length", "-1")],
    "two lengths": [*HEALTH, ("content-length", "0"), ("content-length", "1")],
    "endless length": [*HEALTH, ("content-length", "9" * 5_000)],
    "length without a body": [*HEALTH, ("content-length", "1")],
    "other host": [*HEALTH, ("host", "other.test")],
    "response pseudo-header": [*HEALTH, (":status", "200")],
    "repeated pseudo-header": [*HEALTH, TARGET],
    "late pseudo-header": [METHOD, SCHEME, AUTHORITY, ("x", "a"), TARGET],
    "no method": [SCHEME, AUTHORITY, TARGET],
    "no scheme": [METHOD, AUTHORITY, TARGET],
    "no path": [METHOD, SCHEME, AUTHORITY],
    "userinfo": [METHOD, SCHEME, (":authority", "me@localhost"), TARGET],
    "empty path": pseudo_headers(""),
    "absolute path": pseudo_headers("https://localhost/healthz"),
    "space in the path": pseudo_headers("/healthz HTTP/1.1"),
    "space in the method": pseudo_headers("/", "GET /healthz"),
    "CONNECT with a path": pseudo_headers("/", "CONNECT"),
}


@pytest.fixture
async def https_node(nodes):
    return await nodes.start_https(admin_token=TOKEN)


@pytest.fixture
async def peer(https_node):
    return await http2(https_node)


async def finish(peer, upload) -> int:
    """Finish the body of an open PUT and return the response status."""
    peer.h2.end_stream(upload.id)
    return (await peer.response(upload)).status


# --- Requests and responses -------------------------------------------------------------------------


async def test_requests_share_a_connection(peer, https_node):
    https_node.failure = RuntimeError("a bug")
    assert (await peer.request(KEY, **OPERATOR)).error == (500, "internal")
    for stream in [peer.start_request("/healthz") for _ in range(50)]:
        await peer.response(stream)
        assert json.loads(stream.body)["ready"]
    assert https_node.connections == 1


async def test_bodies_interleave(peer):
    paused = peer.put(b"one ", end=False)
    large = peer.put(b"", end=False)
    await peer.upload(large, LARGE)
    assert (await peer.response(large)).status == 200
    assert (await peer.request(KEY, **OPERATOR)).body == LARGE
    peer.h2.send_data(paused.id, b"two", end_stream=True, pad_length=7)
    await peer.response(paused)
    assert (await peer.request(KEY, **OPERATOR)).body == b"one two"


async def test_packet_may_arrive_after_its_headers(peer):
    stream = peer.start_request(PATH, "PUT", end=False, content_length=str(len(PAYLOAD)))
    await peer.request("/healthz")
    await peer.upload(stream, PAYLOAD)
    assert (await peer.response(stream)).status == 204


async def test_expect_gets_100_continue(peer):
    stream = peer.put(b"", end=False, expect="100-continue", content_length="1")
    await peer.read_until(lambda: stream.interim)
    await peer.upload(stream, b"x")
    await peer.response(stream)
    assert (stream.interim, stream.status) == ([100], 200)


async def test_frames_may_be_split_anywhere(peer):
    stream = peer.start_request("/healthz")
    for byte in peer.h2.data_to_send():
        await peer.conn.send(bytes([byte]))
        await asyncio.sleep(0)
    assert (await peer.response(stream)).status == 200


async def test_long_response_headers_use_continuation(peer, https_node):
    https_node.failure = HttpError(404, "not_found", "an error with a header", headers={"X": "y" * 20_000})
    assert (await peer.request("/v1/kv/key", **OPERATOR)).headers["x"] == "y" * 20_000


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("HEAD", "/healthz"),
        ("GET", "/healthz"),
        ("PUT", "/v1/kv/key"),
        ("GET", "/v1/kv/key"),
        ("GET", "/v1/kv?prefix=key"),
        ("PUT", PATH),
        ("GET", PATH),
        ("GET", "/dns-query?name=example.com"),
    ],
)
async def test_finished_request_is_freed_without_the_garbage_collector(peer, method, path):
    """In compiled code, a nested function is a reference cycle, which would keep the request's body."""

    def count_requests() -> int:
        return sum(type(each) in (Request, web.BaseRequest) for each in gc.get_objects())

    body = [PAYLOAD] if method == "PUT" else []
    headers = OPERATOR if path.startswith("/v1/") else {}
    await peer.request("/v1/kv/key", "PUT", b"value", **OPERATOR)
    await peer.request(PATH, "PUT", PAYLOAD)
    gc.collect()
    gc.disable()
    try:
        before = count_requests()
        for _ in range(5):
            assert (await peer.request(path, method, *body, **headers)).status in (200, 204)
        await eventually(lambda: count_requests() <= before)
    finally:
        gc.enable()


async def test_client_may_shrink_its_hpack_table(peer):
    peer.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
    assert (await peer.request("/healthz")).status == 200


async def test_5_2_response_waits_for_its_window(peer, https_node):
    await set_keys(https_node, k=LARGE)
    peer.opens_windows = False
    stream = peer.start_request(KEY, **OPERATOR)
    await peer.read_until(lambda: len(stream.body) == 65_535)
    assert (await peer.request("/healthz", "HEAD")).ended
    peer.h2.increment_flow_control_window(2_000_000)
    peer.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2_000_000})
    assert (await peer.response(stream)).body == LARGE


async def test_unsent_responses_are_bounded(nodes, peer, https_node):
    nodes.limit(HTTP2_UNSENT_BYTES=8 * len(LARGE))
    await set_keys(https_node, k=LARGE)
    peer.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    stalled = [peer.start_request(KEY, **OPERATOR) for _ in range(8)]
    await peer.read_until(lambda: all(stream.fields for stream in stalled))
    reader = await http2(https_node)
    assert (await reader.request(KEY, **OPERATOR)).body == LARGE
    await peer.request("/healthz", "HEAD")  # This response arrives after the reset.
    assert [stream.reset for stream in stalled if stream.closed] == [ErrorCodes.CANCEL]


async def test_download_shares_the_connection_window(peer, https_node):
    await set_keys(https_node, k=LARGE)
    peer.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2_000_000})
    first = peer.start_request(KEY, **OPERATOR)
    second = peer.start_request(KEY, **OPERATOR)
    await peer.read_until(lambda: first.ended or second.ended)
    assert min(len(first.body), len(second.body)) > len(LARGE) // 2


async def test_8_1_refused_body_is_not_awaited(nodes):
    peer = await http2(await nodes.start_https(admin_token=TOKEN, HTTP_DISCARD_MS=50))
    stream = peer.put(b"x", end=False, content_length=str(KV_VALUE_BYTES + 1))
    await peer.read_until(lambda: stream.reset is not None)
    assert (stream.error, stream.reset) == ((413, "value_too_large"), ErrorCodes.NO_ERROR)


async def test_refused_body_may_still_be_sent(nodes):
    peer = await http2(await nodes.start_https(admin_token=TOKEN, HTTP_DISCARD_MS=60_000))
    stream = await peer.response(peer.start_request(KEY, "PUT", end=False, content_length=str(len(LARGE))))
    assert stream.status == 401
    await peer.upload(stream, LARGE)
    peer.send_raw(frame(GOAWAY, 0, bytes(8)))
    assert (await peer.wait_closed(), stream.reset) == (ErrorCodes.NO_ERROR, None)


async def test_deadlines(nodes):
    node = await nodes.start_https(admin_token=TOKEN, HTTP_SEND_MS=200, HTTP_BODY_MS=100)
    await set_keys(node, k=LARGE)
    peer = await http2(node)
    assert (await peer.response(peer.put(b"x", end=False))).error == (408, "timeout")
    peer.opens_windows = False
    assert (await peer.request(KEY, **OPERATOR)).reset == ErrorCodes.CANCEL
    shorten_http_timeout(node, "keepalive_ms", 100)
    assert await peer.wait_closed() == ErrorCodes.NO_ERROR


async def test_incomplete_header_block_times_out(nodes):
    node = await nodes.start_https()
    peer = await http2(node)
    await peer.request("/healthz")
    shorten_http_timeout(node, "head_ms", 300)
    peer.send_raw(frame(HEADERS, 3, b"\x82"))
    assert await peer.wait_closed() == ErrorCodes.NO_ERROR


# --- Stream errors ----------------------------------------------------------------------------------


async def test_8_1_1_malformed_head_is_a_stream_error(peer):
    bystander = peer.put(b"x", end=False)
    for case, fields in MALFORMED_HEADS.items():
        stream = await peer.response(peer.open(fields))
        assert (stream.error, stream.reset) == ((400, "bad_request"), ErrorCodes.PROTOCOL_ERROR), case
    assert await finish(peer, bystander) == 200


@pytest.mark.parametrize(("length", "rest"), [("0", b"x"), ("3", b"x"), ("4", b"")])
async def test_8_1_1_wrong_content_length_writes_nothing(peer, https_node, length, rest):
    stream = peer.put(b"", end=False, content_length=length, expect="100-continue")
    await peer.read_until(lambda: stream.interim)
    await peer.upload(stream, b"abc"[: int(length)], end=False)
    await peer.request("/healthz")
    await peer.upload(stream, rest)
    assert (await peer.response(stream)).reset == ErrorCodes.PROTOCOL_ERROR
    assert (await peer.request(KEY, **OPERATOR)).status == 404
    assert not https_node.commands


async def test_8_1_malformed_trailers_are_a_stream_error(peer, https_node):
    for fields, flags in (([("x", "a")], 0), ([TARGET], END_STREAM), ([("X", "a")], END_STREAM)):
        stream = peer.put(b"x", end=False)
        peer.send_raw_headers(stream.id, fields, flags)
        assert (await peer.response(stream)).reset == ErrorCodes.PROTOCOL_ERROR
    assert not https_node.commands


async def test_bad_frame_on_a_stream_is_a_stream_error(peer):
    bystander = peer.put(b"x", end=False)
    for frame_type, payload, code in (
        (WINDOW_UPDATE, bytes(4), ErrorCodes.PROTOCOL_ERROR),
        (WINDOW_UPDATE, b"\x7f\xff\xff\xff", ErrorCodes.FLOW_CONTROL_ERROR),
        (PRIORITY, bytes(4), ErrorCodes.FRAME_SIZE_ERROR),
        (DATA, b"after the end", ErrorCodes.STREAM_CLOSED),
        (HEADERS, b"", ErrorCodes.STREAM_CLOSED),
    ):
        stream = await peer.subscribe()
        peer.send_raw(frame(frame_type, stream.id, payload, END_HEADERS))
        assert (await peer.response(stream)).reset == code
    assert await finish(peer, bystander) == 200


async def test_rejected_streams_keep_hpack_in_sync(peer):
    rejected = peer.start_request("/healthz", end=False, te="gzip", x_request_id="from-headers")
    peer.h2.send_headers(rejected.id, [("x-request-id", "from-trailers")], end_stream=True)
    for request_id in ("from-headers", "from-trailers"):  # Both values are now sent as table indexes.
        assert (await peer.request("/healthz", x_request_id=request_id)).headers["x-request-id"] == request_id


async def test_rejected_bodies_return_to_the_connection_window(peer):
    for _ in range(10):
        await peer.response(peer.put(bytes(16_000), te="gzip"))
    assert (await peer.response(peer.put(bytes(16_000)))).status == 200


async def test_oversized_head_gets_431(peer):
    bystander = peer.put(b"x", end=False)
    assert (await peer.request("/healthz", x="y" * (HTTP_HEAD_BYTES + 5_000))).status == 431
    assert (await peer.response(peer.open([*HEALTH, *[("x", "y" * 3_000)] * 90]))).status == 431
    assert await finish(peer, bystander) == 200


async def test_5_1_2_streams_beyond_the_limit_are_refused(peer):
    streams = [peer.start_request("/healthz") for _ in range(HTTP2_STREAMS + 2 * HTTP2_RESETS)]
    await peer.read_until(lambda: all(stream.closed for stream in streams))
    assert {stream.status for stream in streams[:HTTP2_STREAMS]} == {200}
    assert {stream.reset for stream in streams[HTTP2_STREAMS:]} == {ErrorCodes.REFUSED_STREAM}
    assert (await peer.request("/healthz")).status == 200


# --- Cancellation -----------------------------------------------------------------------------------


def cancel_requests(peer, count: int) -> None:
    for _ in range(count):
        peer.h2.reset_stream(peer.start_request("/healthz").id, ErrorCodes.CANCEL)


async def test_cancelled_request_starts_no_write(peer, https_node):
    https_node.held = asyncio.Event()
    cancelled = peer.put(b"gone", "/v1/kv/gone")
    peer.flush()
    await eventually(lambda: https_node.commands)  # Otherwise the two would share an entry.
    kept = peer.put(b"there")
    peer.flush()
    await eventually(lambda: len(https_node.commands) == 2)
    peer.h2.reset_stream(cancelled.id, ErrorCodes.CANCEL)
    await peer.request("/healthz")  # This request is processed after the reset.
    https_node.held.set()
    assert (await peer.response(kept)).status == 200
    assert (await peer.request("/v1/kv/gone", **OPERATOR)).status == 404


async def test_event_stream_ends_with_its_client(peer, https_node, nodes):
    nodes.limit(KV_WATCHES=1)
    peer.h2.reset_stream((await peer.subscribe()).id, ErrorCodes.CANCEL)
    await eventually(
        lambda: peer.request("/v1/watch", "HEAD", **OPERATOR),
        "the watch ends",
        until=lambda response: response.status == 200,
    )
    await peer.subscribe()
    await peer.conn.close()
    await https_node.wait_for_admission(get("/v1/watch", f"Authorization: Bearer {TOKEN}\r\n"))


async def test_completed_requests_refill_the_reset_budget(nodes, https_node):
    nodes.limit(HTTP2_RESETS=5, HTTP2_RESETS_PER_S=0)
    peer = await http2(https_node)
    for _ in range(30):
        cancel_requests(peer, 1)
        assert (await peer.request("/healthz")).status == 200


async def test_reset_budget_refills_over_time(turn_clock, peer):
    for _ in range(2):
        cancel_requests(peer, HTTP2_RESETS)
        assert (await peer.request("/healthz")).status == 200
        turn_clock(5)


async def test_rapid_reset_ends_the_connection_gracefully(peer):
    bystander = peer.put(b"x", end=False)
    cancel_requests(peer, 2 * HTTP2_RESETS)
    await peer.read_until(lambda: peer.goaway is not None)
    assert await finish(peer, bystander) == 200
    assert await peer.wait_closed() == ErrorCodes.ENHANCE_YOUR_CALM


async def test_provoked_resets_count_as_cancellations(peer):
    for _ in range(2 * HTTP2_RESETS):
        peer.send_raw(frame(WINDOW_UPDATE, peer.start_request("/healthz").id, bytes(4)))
    assert await peer.wait_closed() == ErrorCodes.ENHANCE_YOUR_CALM


# --- Connection shutdown ----------------------------------------------------------------------------


async def test_6_8_open_streams_outlive_the_clients_goaway(peer, https_node):
    await set_keys(https_node, large=LARGE)
    upload = peer.put(b"x", end=False)
    download = peer.start_request("/v1/kv/large", **OPERATOR)
    peer.send_raw(frame(GOAWAY, 0, bytes(8)))
    assert await finish(peer, upload) == 200
    assert (await peer.response(download)).body == LARGE
    assert await peer.wait_closed() == ErrorCodes.NO_ERROR


async def test_6_8_stopping_node_sends_goaway_first(https_node):
    # The reader must never pause, because uvloop's TLS client then drops its buffered data at EOF.
    peer = await http2(https_node, limit=len(LARGE))
    await set_keys(https_node, large=LARGE)
    upload = peer.put(b"x", end=False)
    events = await peer.subscribe()
    peer.opens_windows = False
    download = peer.start_request("/v1/kv/large", **OPERATOR)
    await peer.read_until(lambda: download.body)
    stopping = asyncio.create_task(https_node.stop())
    await peer.read_until(lambda: peer.goaway is not None)
    assert (peer.goaway, peer.last_stream_id) == (ErrorCodes.NO_ERROR, download.id)
    assert (await peer.request("/healthz")).reset == ErrorCodes.REFUSED_STREAM
    peer.h2.increment_flow_control_window(len(LARGE))
    assert await finish(peer, upload) == 200
    assert (await peer.response(events)).ended
    peer.h2.increment_flow_control_window(len(LARGE), download.id)
    assert (await peer.response(download)).body == LARGE
    await peer.wait_closed()
    await stopping


async def test_longest_idle_connection_is_evicted_with_goaway(nodes):
    node = await nodes.start_https(admin_token=TOKEN, HTTP_CONNECTIONS=3)
    busy = await http2(node)
    await busy.subscribe()
    oldest = await http2(node)
    await oldest.request("/healthz")
    newer = await http2(node)
    await newer.request("/healthz")
    oldest.h2.ping(b"not busy")
    await oldest.read_until(lambda: oldest.pings_acknowledged)
    assert (await (await http2(node)).request("/healthz")).status == 200
    assert (await oldest.wait_closed(), oldest.last_stream_id) == (ErrorCodes.NO_ERROR, 1)
    assert (await busy.request("/healthz")).status == 200
    assert (await newer.request("/healthz")).status == 200


async def test_refused_connection_gets_goaway(nodes):
    node = await nodes.start_https(admin_token=TOKEN, HTTP_CONNECTIONS=1)
    await (await http2(node)).subscribe()
    refused = await http2(node)
    refused.start_request("/healthz")
    assert (await refused.wait_closed(), refused.last_stream_id) == (ErrorCodes.NO_ERROR, 0)


async def test_broken_framing_is_a_connection_error(https_node):
    fragments = frame(CONTINUATION, 1, bytes(16_384)) * (HTTP2_HEADER_BLOCK_BYTES // 16_384)
    for garbage, code in (
        (b"GET / HTTP/1.1\r\n\r\n", ErrorCodes.FRAME_SIZE_ERROR),
        (frame(SETTINGS, 0, b"x"), ErrorCodes.FRAME_SIZE_ERROR),
        (frame(DATA, 0), ErrorCodes.PROTOCOL_ERROR),
        (frame(DATA, 1), ErrorCodes.PROTOCOL_ERROR),
        (frame(HEADERS, 2, flags=END_HEADERS), ErrorCodes.PROTOCOL_ERROR),
        (frame(PUSH_PROMISE, 1, bytes(4)), ErrorCodes.PROTOCOL_ERROR),
        (frame(HEADERS, 1) + frame(PING, 0, bytes(8)), ErrorCodes.PROTOCOL_ERROR),
        (frame(HEADERS, 1, b"\xff\x7f", END_HEADERS), ErrorCodes.COMPRESSION_ERROR),
        (frame(HEADERS, 1, b"\x82" * 16_384, END_HEADERS), ErrorCodes.ENHANCE_YOUR_CALM),
        (frame(WINDOW_UPDATE, 0, b"\x7f\xff\xff\xff"), ErrorCodes.FLOW_CONTROL_ERROR),
        (frame(HEADERS, 1, b"\x82") + fragments, ErrorCodes.ENHANCE_YOUR_CALM),
        (frame(HEADERS, 1) + frame(CONTINUATION, 1) * HTTP2_IDLE_FRAMES, ErrorCodes.ENHANCE_YOUR_CALM),
        (frame(SETTINGS, 0, flags=1) * HTTP2_IDLE_FRAMES, ErrorCodes.ENHANCE_YOUR_CALM),
    ):
        peer = await http2(https_node)
        peer.send_raw(garbage)
        assert await peer.wait_closed() == code, garbage[:20]


def random_frames(rng: random.Random, stream_ids: list[int]) -> bytes:
    """Return a new request or a random frame for a recent stream, but never a connection error."""
    encode = hpack.Encoder().encode
    stream_id = rng.choice(stream_ids[-4:])
    end = rng.choice([0, END_STREAM])
    match rng.randrange(8):
        case 0 | 1 | 2:
            stream_ids.append(stream_ids[-1] + 2)
            method = rng.choice(["GET", "HEAD", "PUT", "PUT", "BREW"])
            fields = [*pseudo_headers(rng.choice([PATH, "/v1/kv/large", KEY, "/v1/watch"]), method)]
            extras = [("content-length", rng.choice("013")), ("expect", "100-continue"), ("te", "gzip")]
            fields += [*OPERATOR.items(), *rng.sample(extras, rng.choice([0, 0, 1, 2]))]
            never_indexed = [hpack.NeverIndexedHeaderTuple(*field) for field in fields]
            return frame(HEADERS, stream_ids[-1], encode(never_indexed), END_HEADERS | end)
        case 3 | 4:
            return frame(DATA, stream_id, rng.choice([b"", b"x", b"abc", PAYLOAD, bytes(16_384)]), end)
        case 5:
            return frame(RST_STREAM, stream_id, bytes(4))
        case 6:
            return frame(WINDOW_UPDATE, stream_id, rng.choice([0, 1, 100_000]).to_bytes(4))
        case _:
            window = rng.choice([0, 10, 65_535])
            setting = SettingCodes.INITIAL_WINDOW_SIZE.to_bytes(2) + window.to_bytes(4)
            return frame(SETTINGS, 0, setting) + frame(WINDOW_UPDATE, 0, (100_000).to_bytes(4))


async def test_random_frames_do_not_break_the_connection(nodes, https_node, peer, caplog):
    nodes.limit(HTTP2_RESETS_PER_S=10**9)
    await set_keys(https_node, large=LARGE[:100_000])
    await peer.request("/healthz")
    peer.flush()
    rng = random.Random(seeded(9113))
    stream_ids = [1]
    with capture_logs() as logs:
        for _ in range(600):
            frames = [random_frames(rng, stream_ids) for _ in range(rng.randint(1, 4))]
            await peer.conn.send(b"".join(frames) + frame(PING, 0, bytes(8)))
            frame_type = None
            while frame_type != PING:
                frame_type = (await peer.read_raw())[3]
                assert frame_type != GOAWAY
        await peer.conn.close()
        await eventually(lambda: https_node.connections == 0)
    assert not [entry for entry in logs if entry["log_level"] == "error"]
    assert not caplog.records  # The event loop would log exceptions raised in callbacks.
