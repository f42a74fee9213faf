"""Server-sent event streams, tested with key watches: ordering, heartbeats, limits and termination."""

import asyncio
from unittest.mock import DEFAULT, Mock, PropertyMock, patch

import pytest
import structlog

from aspen.errors import CommandError, HttpError
from aspen.http.server.sse import EventStream, encode_event
from tests.support.http.http_fakes import get
from tests.support.http.node_helpers import set_keys, write_keys
from tests.support.state.signed_packets import ALICE
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

PUBLIC = f"/v1/packets/watch?key={ALICE.z32}"
FIRST_EVENT = b'id: 0\nevent: progress\ndata: {"revision":0,"last_contact_ms":0}'


async def open_stalled_stream(node) -> None:
    """Open a stream with more data than the socket buffers hold, and never read it."""
    for _ in range(12):
        await set_keys(node, k=bytes(2**20))
    (await node.stream("/v1/watch?from=1")).conn.writer.transport.pause_reading()


async def test_events_are_ordered_and_pipelined_requests_wait_for_the_stream(nodes, empty_node):
    head = (await empty_node.stream(PUBLIC)).head
    names = "content-type", "access-control-allow-origin", "cache-control"
    assert [head.status, *map(head.headers.get, names)] == [200, "text/event-stream", "*", "no-store"]
    watch = await empty_node.stream()
    await watch.conn.send(get("/nothing") * 100)
    assert [await watch.block(), await watch.block()] == [b"retry: 1000", FIRST_EVENT]
    await asyncio.gather(set_keys(empty_node, a=b""), set_keys(empty_node, b=b""))
    assert [(await watch.event())[::2] for _ in range(2)] == [("changes", 1), ("changes", 2)]
    nodes.limit(KV_HISTORY_EVENTS=1)
    await write_keys(empty_node, *((b"%d" % n, b"") for n in range(10)))
    # More concurrent writes than the history holds.
    await asyncio.gather(*(set_keys(empty_node, a=b"") for _ in range(10)))
    while (event := await watch.event()).name == "changes":
        pass
    assert (event.name, event.id, event.data["error"], await watch.event()) == (
        "end",
        None,
        "compacted",
        None,
    )
    for _ in range(100):
        assert (await watch.conn.response()).error == (404, "not_found")


async def test_head_has_no_stream_and_http_1_0_no_chunks(empty_node):
    for _ in range(2):  # The connection stays usable.
        response = await empty_node.request("HEAD", "/v1/watch")
        assert (response.status, response.headers["content-type"]) == (200, "text/event-stream")
    conn = await empty_node.connect(b"GET /v1/watch HTTP/1.0\r\nHost: localhost\r\n\r\n")
    start = await conn.reader.readuntil(b"}\n\n")
    await empty_node.stop()
    assert (start + await conn.reader.read()).endswith(b"\r\n\r\nretry: 1000\n\n" + FIRST_EVENT + b"\n\n")


async def test_http_1_0_gets_later_events_without_chunks(empty_node):
    conn = await empty_node.connect(b"GET /v1/watch HTTP/1.0\r\nHost: localhost\r\n\r\n")
    await conn.reader.readuntil(b"}\n\n")
    for revision in (1, 2):
        await set_keys(empty_node, k=b"")
        assert (await conn.reader.readuntil(b"}\n\n")).startswith(b"id: %d\nevent: changes\n" % revision)


async def test_a_client_that_pauses_gets_no_queue_and_misses_nothing(nodes):
    node = await nodes.start(KV_WATCH_RECENT=4)
    slow, quick = await node.stream(), await node.stream()
    slow.conn.writer.transport.pause_reading()
    revisions = range(1, 401)
    with patch.object(EventStream, "_write", autospec=True, side_effect=EventStream._write) as write:
        for revision in revisions:
            await set_keys(node, k=bytes(30_000))
            assert (await quick.next_change()).id == revision
    streams = {call.args[0] for call in write.call_args_list}
    assert 0 < max(stream._exchange.transport.get_write_buffer_size() for stream in streams) < 2**20
    slow.conn.writer.transport.resume_reading()
    assert [(await slow.next_change()).id for _ in revisions] == list(revisions)
    await set_keys(node, k=b"")
    assert (await slow.next_change()).id == 401


async def test_a_bug_in_one_delivery_aborts_only_that_stream(empty_node):
    broken, healthy = await empty_node.stream("/v1/watch?keys_only=true"), await empty_node.stream()
    assert [(await watch.event()).name for watch in (broken, healthy)] == ["progress"] * 2
    with (
        patch("aspen.kv.watches.encode_event", wraps=encode_event, side_effect=[ZeroDivisionError, DEFAULT]),
        structlog.testing.capture_logs() as logs,
    ):
        await set_keys(empty_node, k=b"")
        assert ((await healthy.event()).id, await broken.conn.reader.read()) == (1, b"")
    assert "event_stream_failed" in [entry["event"] for entry in logs]


async def test_idle_stream_gets_heartbeats(nodes):
    watch = await (await nodes.start(HTTP_HEARTBEAT_MS=20)).stream()
    assert [await watch.block() for _ in range(4)] == [b"retry: 1000", *3 * [FIRST_EVENT]]


async def test_source_error_is_reported_and_a_bug_aborts_the_stream(empty_node):
    freshness = Mock(has_data=True)
    type(freshness).last_contact_ms = failing = PropertyMock(side_effect=ZeroDivisionError("a secret"))
    empty_node.node.proposer.freshness = lambda: freshness
    with structlog.testing.capture_logs() as logs:
        rest = await (await empty_node.stream("/v1/watch?from=1")).conn.reader.read()
    assert "event_stream_failed" in [entry["event"] for entry in logs]
    assert (rest.endswith(b"0\r\n\r\n"), b"secret" in rest) == (False, False)
    await eventually(lambda: empty_node.connections == 0)
    for code, error in (("gone", HttpError(410, "gone", "o\nd\r")), ("bad_request", CommandError("o\nd\r"))):
        failing.side_effect = error
        watch = await empty_node.stream("/v1/watch?from=1")
        name, data, _ = await watch.event()
        assert (name, data["error"], data["reason"], await watch.event()) == ("end", code, "o\nd\r", None)


async def test_half_close_keeps_the_stream_and_disconnect_ends_it(nodes):
    node = await nodes.start(HTTP_HEARTBEAT_MS=60_000, KV_WATCHES=2)
    watch = await node.stream()
    await (await node.stream()).close()
    watch.conn.writer.write_eof()
    assert [await watch.block() for _ in range(3)] == [b"retry: 1000", FIRST_EVENT, FIRST_EVENT]
    await eventually(lambda: node.connections == 1)
    await node.wait_for_admission(get("/v1/watch"))
    await set_keys(node, k=b"")
    event = await watch.next_change()
    assert (event.name, event.id) == ("changes", 1)


async def test_a_slow_client_is_cut_off(turn_clock, nodes):
    node = await nodes.start(KV_WATCHES=1)
    await open_stalled_stream(node)
    await eventually(lambda: turn_clock(10) or node.connections == 0)
    await node.wait_for_admission(get("/v1/watch"))


async def test_shutdown_ends_streams_without_waiting_for_stalled_ones(nodes):
    node = await nodes.start(SHUTDOWN_MS=60_000)
    await open_stalled_stream(node)
    watches = [await node.stream("/v1/watch?key=other") for _ in range(3)]
    assert [(await watch.event()).name for watch in watches] == ["progress"] * 3
    for _ in range(30):  # Give the stalled stream time to fill its buffers.
        await node.get("/")
    await asyncio.wait_for(node.stop(), 30)  # Less than the shutdown grace period.
    assert [await watch.event() for watch in watches] == [None] * 3


async def test_streams_have_a_separate_limit(nodes):
    node = await nodes.start(HTTP_STREAMS=2, HTTP_IN_FLIGHT=1)
    watches = [await node.stream(PUBLIC), await node.stream()]
    assert [watch.head.status for watch in watches] == [200, 200]
    refused = (await node.stream(PUBLIC)).head
    assert refused.error == (503, "overloaded")
    assert (refused.headers["retry-after"], refused.headers["access-control-allow-origin"]) == ("1", "*")
    await watches[0].close()
    await node.wait_for_admission(get(PUBLIC))


async def test_resume_position(empty_node):
    for _ in range(7):
        await set_keys(empty_node, k=b"")
    for query, last, point in (("?from=7", None, 7), ("?from=7", "3", 4), ("", "3", 4), ("?from=7", "", 7)):
        watch = await empty_node.stream(
            f"/v1/watch{query}", **({} if last is None else {"Last-Event-ID": last})
        )
        assert (await watch.event())[::2] == ("changes", point)
    for wrong in ("", "-1", "1e3", "9" * 20):
        assert (await empty_node.stream(f"/v1/watch?from={wrong}")).head.error == (400, "bad_query")
    assert (await empty_node.stream(Last_Event_ID="x")).head.error == (400, "bad_query")
