"""Long work gives the event loop back: how often, and to whom; counted, not timed."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest
from http_fakes import EventLine
from zone_server import ZONE, serving

from aspen.http.server import sse
from aspen.http.server.listeners import HttpServer
from aspen.http.server.sse import ServerSentEvent, Waker, event_stream
from aspen.limits import (
    MASTER_PIECE_BYTES,
    PACE_REST_MS,
    PACE_SLICE_MS,
    WATCHERS_WOKEN,
    ZONE_CHECK_NAMES,
    ZONE_EXPORT_LINES,
)
from aspen.state.kv.reader import KvRange, under
from aspen.tasks import Pace


@pytest.fixture
def rests(monkeypatch):
    """The rests of paces by whose clock every step takes two milliseconds."""
    rests, now = [], itertools.count(0, 0.002)

    async def sleep(seconds: float) -> None:
        rests.append(seconds)
        await asyncio.sleep(0)

    for module in ("dns.primary.importing", "http.zones.routes", "http.server.sse"):
        monkeypatch.setattr(f"aspen.{module}.Pace", lambda: Pace(lambda: next(now), sleep))
    return rests


async def test_work_rests_as_long_as_it_took_within_bounds():
    at, rests = [0.0], []

    async def sleep(seconds: float) -> None:
        rests.append(round(seconds, 6))

    pace = Pace(lambda: at[0], sleep)
    for took in (0.0004, 0.0005, 0.0003, 0.005, 0.0001, 7.0):
        with pace:
            at[0] += took
        at[0] += 1  # what is awaited between two steps is nobody's work
        await pace.rest()
    assert rests == [0.0012, 0.005, PACE_REST_MS / 1_000]
    with (pace := Pace(iter((0, PACE_SLICE_MS / 1_000)).__next__, sleep)):
        rests.clear()
    await pace.rest()
    assert rests == [PACE_SLICE_MS / 1_000]


@pytest.mark.parametrize("waste", [b"; a comment that says nothing\n", b"\n", b" \t \n"])
async def test_an_import_rests_though_there_are_no_records(rests, waste):
    async with serving() as node:
        await node.send("POST", ZONE + "/import", waste * (20 * MASTER_PIECE_BYTES // len(waste)))
    assert len(rests) >= 20


async def test_an_export_and_a_check_rest_between_their_pieces(rests):
    names = 4 * ZONE_EXPORT_LINES - 2  # with $ORIGIN and two records at the apex, four pieces
    file = b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\n" + b"".join(b"h%d TXT x\n" % i for i in range(names - 1))
    async with serving() as node:
        await node.send("POST", ZONE + "/import", file)
        rests.clear()
        assert (await node.send("GET", ZONE + "/export")).body.count(b"\n") == 4 * ZONE_EXPORT_LINES
        assert len(rests) == 4
        assert (await node.get(ZONE + "/check"))["problems"] == 0
        assert len(rests) == 4 + -(-names // ZONE_CHECK_NAMES)


async def test_watchers_are_woken_some_at_a_time_in_order(rests):
    events, woken, waker = [asyncio.Event() for _ in range(20 * WATCHERS_WOKEN)], [], Waker()

    async def watch(event: asyncio.Event) -> None:
        await event.wait()
        woken.append(event)

    async with asyncio.TaskGroup() as tasks:
        for event in events:
            tasks.create_task(watch(event))
        await asyncio.sleep(0)
        waker.wake(events[: len(events) // 2])
        waker.wake(events[len(events) // 2 :])  # another change, before all have heard of the first
        while (seen := len(woken)) < len(events):
            await asyncio.sleep(0)
            assert len(woken) - seen <= WATCHERS_WOKEN
    assert (woken, len(rests)) == (events, 20)


async def test_a_watch_that_is_due_keeps_its_place(cluster, monkeypatch):
    """A change that isn't for it must not carry it past one that is, and that it hasn't been told."""
    monkeypatch.setattr(sse, "WATCHERS_WOKEN", 1)
    waiting = [asyncio.create_task(cluster.kv.hub.watch(under(b"a")).next()) for _ in range(10)]
    every = cluster.kv.hub.watch(KvRange())
    await asyncio.sleep(0)
    cluster.set(a=b"1")
    for n in range(5):
        cluster.set(b=b"%d" % n)
        await every.next()
    for batches in await asyncio.gather(*waiting):
        assert [batch.revision for batch in batches] == [1]


async def test_an_event_makes_neither_a_task_nor_a_timer():
    news, loop, server = asyncio.Queue(), asyncio.get_running_loop(), HttpServer(listen=("127.0.0.1", 0))

    async def batches() -> AsyncIterator[tuple[ServerSentEvent, ...]]:
        while True:
            yield (ServerSentEvent(await news.get()),)

    server.public.add("/stream", {"GET": lambda request, _rest: event_stream(request, batches())})
    await server.start()
    line = await EventLine.open(server.address, "/stream")
    news.put_nowait(0)
    assert (await line.event()) is not None
    with (
        patch.object(loop, "create_task", wraps=loop.create_task) as tasks,
        patch.object(loop, "call_at", wraps=loop.call_at) as timers,
    ):
        for number in range(1, 51):
            news.put_nowait(number)
            assert b"data: %d\n" % number in await line.line.reader.readuntil(b"\n\n")
    assert not [call for call in tasks.call_args_list + timers.call_args_list if "_sweep" not in str(call)]
    await line.close()
    await server.close()
