"""Streams of server-sent events, shown by watches of keys: order, heartbeats, bounds, and how they end."""

import asyncio
from unittest.mock import Mock, PropertyMock

import structlog

from aspen.errors import CommandError, HttpError
from tests.support.http.http_fakes import within
from tests.support.http.served_node import get
from tests.support.state.signed_packets import ALICE

PUBLIC = f"/v1/packets/watch?key={ALICE.z32}"
BEGINS = b'id: 0\nevent: progress\ndata: {"revision":0,"last_contact_ms":0}'


async def stalled(node) -> None:
    """Open a stream that has more to say than sockets buffer, and read nothing of it."""
    for _ in range(12):
        await node.set(k=bytes(2**20))
    (await node.stream("/v1/watch?from=1")).line.writer.transport.pause_reading()


async def test_events_come_in_order_and_requests_behind_the_stream_are_answered_after_it(nodes, node):
    head = (await node.stream(PUBLIC)).head
    names = "content-type", "access-control-allow-origin", "cache-control"
    assert [head.status, *map(head.headers.get, names)] == [200, "text/event-stream", "*", "no-store"]
    watch = await node.stream()
    await watch.line.send(get("/nothing") * 100)
    assert [await watch.block(), await watch.block()] == [b"retry: 1000", BEGINS]
    await asyncio.gather(node.set(a=b""), node.set(b=b""))
    assert [(await watch.event())[::2] for _ in range(2)] == [("changes", 1), ("changes", 2)]
    nodes.limit(KV_HISTORY_EVENTS=1)
    await node.write(*((b"%d" % n, b"") for n in range(10)))
    await asyncio.gather(*(node.set(a=b"") for _ in range(10)))  # at once more than the history has
    while (told := await watch.event()).name == "changes":
        pass
    assert (told.name, told.id, told.data["error"], await watch.event()) == ("end", None, "compacted", None)
    for _ in range(100):
        assert (await watch.line.answer()).error == (404, "not_found")


async def test_head_has_no_stream_and_http_1_0_no_chunks(node):
    for _ in range(2):  # the connection goes on
        answer = await node.request("HEAD", "/v1/watch")
        assert (answer.status, answer.headers["content-type"]) == (200, "text/event-stream")
    line = await node.sent(b"GET /v1/watch HTTP/1.0\r\nHost: localhost\r\n\r\n")
    begun = await line.reader.readuntil(b"}\n\n")
    await node.stop()
    assert (begun + await line.reader.read()).endswith(b"\r\n\r\nretry: 1000\n\n" + BEGINS + b"\n\n")


async def test_a_silent_line_has_heartbeats(nodes):
    watch = await (await nodes.start(HTTP_HEARTBEAT_MS=20)).stream()
    assert [await watch.block() for _ in range(4)] == [b"retry: 1000", *3 * [BEGINS]]


async def test_an_error_of_the_source_is_told_and_a_bug_breaks_the_stream_off(node):
    freshness = Mock(has_data=True)
    type(freshness).last_contact_ms = failing = PropertyMock(side_effect=ZeroDivisionError("a secret"))
    node.inside.proposer.freshness = lambda: freshness
    with structlog.testing.capture_logs() as told:
        rest = await (await node.stream("/v1/watch?from=1")).line.reader.read()
    assert "event_stream_failed" in [line["event"] for line in told]
    assert (rest.endswith(b"0\r\n\r\n"), b"secret" in rest) == (False, False)
    await within(30, lambda: node.connections == 0)
    for code, error in (("gone", HttpError(410, "gone", "o\nd\r")), ("bad_request", CommandError("o\nd\r"))):
        failing.side_effect = error
        watch = await node.stream("/v1/watch?from=1")
        name, data, _ = await watch.event()
        assert (name, data["error"], data["reason"], await watch.event()) == ("end", code, "o\nd\r", None)


async def test_a_half_closed_client_goes_on_listening_and_one_that_leaves_is_noticed(nodes):
    node = await nodes.start(HTTP_HEARTBEAT_MS=60_000, KV_WATCHES=2)
    watch = await node.stream()
    await (await node.stream()).close()
    watch.line.writer.write_eof()
    assert [await watch.block() for _ in range(3)] == [b"retry: 1000", BEGINS, BEGINS]
    await within(30, lambda: node.connections == 1)
    await node.admitted(get("/v1/watch"))
    await node.set(k=b"")
    told = await watch.news()
    assert (told.name, told.id) == ("changes", 1)


async def test_a_slow_client_is_cut_off(nodes):
    node = await nodes.start(HTTP_SEND_MS=150, KV_WATCHES=1)
    await stalled(node)
    await within(30, lambda: node.connections == 0)
    await node.admitted(get("/v1/watch"))


async def test_streams_end_with_the_server_and_a_stalled_one_does_not_hold_it_up(nodes):
    node = await nodes.start(SHUTDOWN_MS=60_000)
    await stalled(node)
    watches = [await node.stream("/v1/watch?key=other") for _ in range(3)]
    assert [(await watch.event()).name for watch in watches] == ["progress"] * 3
    for _ in range(30):  # meanwhile the other has filled the buffers
        await node.get("/")
    await asyncio.wait_for(node.stop(), 30)  # less than what requests are given to finish
    assert [await watch.event() for watch in watches] == [None] * 3


async def test_streams_have_a_bound_of_their_own(nodes):
    node = await nodes.start(HTTP_STREAMS=2, HTTP_IN_FLIGHT=1)
    watches = [await node.stream(PUBLIC), await node.stream()]
    assert [watch.head.status for watch in watches] == [200, 200]
    refused = (await node.stream(PUBLIC)).head
    assert refused.error == (503, "overloaded")
    assert (refused.headers["retry-after"], refused.headers["access-control-allow-origin"]) == ("1", "*")
    await watches[0].close()
    await node.admitted(get(PUBLIC))


async def test_where_to_go_on(node):
    for _ in range(7):
        await node.set(k=b"")
    for query, last, point in (("?from=7", None, 7), ("?from=7", "3", 4), ("", "3", 4), ("?from=7", "", 7)):
        watch = await node.stream(f"/v1/watch{query}", **({} if last is None else {"Last-Event-ID": last}))
        assert (await watch.event())[::2] == ("changes", point)
    for wrong in ("", "-1", "1e3", "9" * 20):
        assert (await node.stream(f"/v1/watch?from={wrong}")).head.error == (400, "bad_query")
    assert (await node.stream(Last_Event_ID="x")).head.error == (400, "bad_query")
