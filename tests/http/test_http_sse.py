"""Streams of server-sent events: order, heartbeats, bounds, and how they end."""

import asyncio

import pytest
from http_fakes import Client, EventLine, Line, Told, within

from aspen.errors import CommandError, HttpError
from aspen.http.server.request import query_of
from aspen.http.server.service import HttpLimits
from aspen.http.server.sse import ServerSentEvent, event_stream, resume_point

BIG = [ServerSentEvent("x" * 2**20)]


class Ticker:
    """A server whose streams say what they are told; None ends one, an error is raised."""

    def __init__(self, serve) -> None:
        self._serve, self._queue = serve, asyncio.Queue()
        self.asked = self.closed = 0
        self.progress: ServerSentEvent | None = None

    async def start(self, **limits: int) -> EventLine:
        """Start it, and open a stream."""
        routes = {"GET": self._handle}
        self.server = await self._serve(lambda one: one.public.add("/s", routes), limits=HttpLimits(**limits))
        return await self.open()

    async def open(self, query: str = "", **headers: str) -> EventLine:
        return await EventLine.open(self.server.address, f"/s{query}", **headers)

    def say(self, *items) -> None:
        for item in items:
            self._queue.put_nowait(item)

    async def _batches(self, point: int | None):
        try:
            if point is not None:
                yield [ServerSentEvent({"from": point})]
            while True:
                self.asked += 1
                if (item := await self._queue.get()) is None:
                    return
                if isinstance(item, Exception):
                    raise item
                yield item
        finally:
            self.closed += 1

    async def _handle(self, request, _rest: str):
        point = resume_point(request, query_of(request, frozenset({"from"})).get("from"))
        return await event_stream(request, self._batches(point), progress=lambda: self.progress)


@pytest.fixture
def ticker(serve):
    return Ticker(serve)


async def test_events_come_in_order_and_requests_behind_the_stream_are_answered_after_it(ticker):
    line = await ticker.start()
    names = "content-type", "access-control-allow-origin", "cache-control"
    assert line.head.status == 200
    assert [line.head.headers[name] for name in names] == ["text/event-stream", "*", "no-store"]
    await line.line.send(b"GET /nothing HTTP/1.1\r\nHost: a\r\n\r\n" * 100)
    ticker.say([ServerSentEvent({"a": "b\nc\r"}), ServerSentEvent(1, 7, "change")])
    blocks = [await line.block() for _ in range(3)]
    assert blocks == [b"retry: 1000", b'data: {"a":"b\\nc\\r"}', b"id: 7\nevent: change\ndata: 1"]
    ticker.say([ServerSentEvent({"n": 3}, 3)], None)
    assert [await line.event(), await line.event(), ticker.closed] == [Told("message", {"n": 3}, 3), None, 1]
    for _ in range(100):
        assert (await line.line.answer()).error == (404, "not_found")


async def test_head_has_no_stream_and_http_1_0_no_chunks(ticker):
    ticker.say(None)
    assert await (await ticker.start()).event() is None
    answer = await Client(ticker.server.address).request("HEAD", "/s")
    assert (answer.status, answer.headers["content-type"]) == (200, "text/event-stream")
    line = await Line.open(ticker.server.address)
    await line.send(b"GET /s HTTP/1.0\r\n\r\n")
    ticker.say([ServerSentEvent(5, 5)], None)
    assert (await line.reader.read()).endswith(b"retry: 1000\n\nid: 5\ndata: 5\n\n")


async def test_a_silent_line_has_heartbeats(ticker):
    line = await ticker.start(heartbeat_ms=20)
    assert [await line.block(), await line.block()] == [b"retry: 1000", b":"]
    ticker.progress = ServerSentEvent({}, 9, "progress")
    assert (await line.event(), ticker.asked) == (Told("progress", {}, 9), 1)


async def test_an_error_of_the_source_is_told_and_a_bug_breaks_the_stream_off(ticker):
    line = await ticker.start()
    ticker.say(ZeroDivisionError("a secret"))
    rest = await line.line.reader.read()
    assert (rest.endswith(b"0\r\n\r\n"), b"secret" in rest) == (False, False)
    await within(30, lambda: ticker.server.connections == 0)
    for code, error in (("gone", HttpError(410, "gone", "odd")), ("bad_request", CommandError("odd"))):
        line = await ticker.open()
        ticker.say(error)
        name, data, _ = await line.event()
        assert (name, data["error"], data["reason"], await line.event()) == ("end", code, "odd", None)


async def test_a_half_closed_client_goes_on_listening_and_one_that_leaves_is_noticed(ticker):
    line = await ticker.start(heartbeat_ms=60_000)
    await (await ticker.open()).close()
    line.line.writer.write_eof()
    assert [await line.block(), await line.block()] == [b"retry: 1000", b":"]
    await within(30, lambda: ticker.closed == 1)
    assert ticker.server.connections == 1
    ticker.say([ServerSentEvent(1)])
    assert await line.event() == Told("message", 1, None)


async def test_a_slow_client_is_cut_off_and_its_source_waits(ticker):
    (await ticker.start(send_ms=150)).line.writer.transport.pause_reading()
    ticker.say(*50 * [BIG])
    await within(30, lambda: ticker.closed == 1)
    assert (ticker.asked < 50, ticker.server.connections) == (True, 0)


async def test_streams_end_with_the_server_and_a_stalled_one_does_not_hold_it_up(ticker, serve, monkeypatch):
    monkeypatch.setattr("aspen.http.server.listeners.SHUTDOWN_MS", 60_000)
    (await ticker.start()).line.writer.transport.pause_reading()
    ticker.say(*50 * [BIG])
    asked = 0
    while asked != ticker.asked:  # until it no longer moves
        asked = ticker.asked
        await asyncio.sleep(0.05)
    others = Ticker(serve)
    lines = [await others.start(), await others.open(), await others.open()]
    async with asyncio.timeout(30):  # less than what requests are given to finish
        await asyncio.gather(ticker.server.close(), others.server.close())
    assert ([await line.event() for line in lines], others.closed) == ([None] * 3, 3)


async def test_streams_have_a_bound_of_their_own(ticker):
    lines = [await ticker.start(streams=2, in_flight=1), await ticker.open()]
    refused = (await ticker.open()).head
    assert refused.error == (503, "overloaded")
    assert (refused.headers["retry-after"], refused.headers["access-control-allow-origin"]) == ("1", "*")
    ticker.say(None, None)
    assert [await line.event() for line in lines] == [None, None]
    assert (await ticker.open()).head.status == 200


async def test_where_to_go_on(ticker):
    await ticker.start()
    for query, last, point in (("?from=7", None, 7), ("?from=7", "3", 4), ("", "3", 4), ("?from=7", "", 7)):
        line = await ticker.open(query, **({} if last is None else {"Last-Event-ID": last}))
        assert await line.event() == Told("message", {"from": point}, None)
    for wrong in ("", "-1", "1e3", "9" * 20):
        assert (await ticker.open(f"?from={wrong}")).head.error == (400, "bad_query")
    assert (await ticker.open(Last_Event_ID="x")).head.error == (400, "bad_query")
