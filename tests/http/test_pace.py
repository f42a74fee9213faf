"""Long work gives the event loop back: how often, and to whom; counted, not timed."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from aiohttp import web
from http_fakes import EventLine

from aspen.dns.primary import importing
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.http.server import sse
from aspen.http.server.listeners import HttpServer
from aspen.http.server.routing import Request
from aspen.http.server.sse import ServerSentEvent, Waker, event_stream
from aspen.http.zones import routes as zones
from aspen.limits import (
    MASTER_PIECE_BYTES,
    PACE_REST_MS,
    WATCHERS_WOKEN,
    ZONE_EXPORT_LINES,
)
from aspen.tasks import Pace


class Counted:
    """Makes paces by whose clock every step takes a millisecond, and counts their rests."""

    def __init__(self) -> None:
        self.now = 0.0
        self.rests: list[float] = []

    def __call__(self) -> Pace:
        return Pace(self.clock, self.sleep)

    def clock(self) -> float:
        self.now += 0.001
        return self.now

    async def sleep(self, seconds: float) -> None:
        self.rests.append(seconds)
        await asyncio.sleep(0)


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


@pytest.mark.parametrize(
    "waste", [b"; a comment that says nothing\n", b"\n", b" \t \n"], ids=["comments", "empty", "blank"]
)
async def test_an_import_rests_though_there_are_no_records(monkeypatch, waste):
    paces = Counted()
    monkeypatch.setattr(importing, "Pace", paces)
    much = waste * (100 * MASTER_PIECE_BYTES // len(waste))

    async def pieces() -> AsyncIterator[bytes]:
        yield much

    class Proposer:
        async def barrier(self, _consistency: Any) -> None: ...

        async def propose(self, _command: Any) -> Any:
            raise AssertionError("nothing to propose before the end")

    class Nothing:
        def get(self, _apex: bytes) -> None: ...

    with pytest.raises(AssertionError):
        await ZoneAuthor(Proposer(), Nothing()).bring_in(b"\0", pieces())  # type: ignore[arg-type]
    assert len(paces.rests) >= 99


async def test_an_export_rests_between_its_pieces(monkeypatch):
    paces = Counted()
    monkeypatch.setattr(zones, "Pace", paces)
    monkeypatch.setattr(zones, "write_master_file", lambda *_: iter(["line\n"] * 20 * ZONE_EXPORT_LINES))
    written: list[bytes] = []

    class Response:
        async def write(self, data: bytes) -> None:
            written.append(data)

    class Zone:
        apex = b"\0"

        def walk(self) -> None: ...

    await zones._write(Response(), Zone())  # type: ignore[arg-type]
    assert len(written) == len(paces.rests) == 20
    assert b"".join(written) == b"line\n" * 20 * ZONE_EXPORT_LINES


# --- watchers -----------------------------------------------------------------------------------


async def test_watchers_are_woken_some_at_a_time_in_order(monkeypatch):
    paces = Counted()
    monkeypatch.setattr(sse, "Pace", paces)
    events = [asyncio.Event() for _ in range(20 * WATCHERS_WOKEN)]
    woken: list[int] = []

    async def watch(number: int) -> None:
        await events[number].wait()
        woken.append(number)

    async with asyncio.TaskGroup() as tasks:
        for number in range(len(events)):
            tasks.create_task(watch(number))
        await asyncio.sleep(0)
        waker = Waker()
        waker.wake(events[: len(events) // 2])
        waker.wake(events[len(events) // 2 :])  # another change, before all have heard of the first
        seen = 0
        while seen < len(events):
            await asyncio.sleep(0)
            assert len(woken) - seen <= WATCHERS_WOKEN
            seen = len(woken)
    assert woken == list(range(len(events)))
    assert len(paces.rests) == 20


async def test_a_watch_that_is_due_keeps_its_place(cluster, monkeypatch):
    """A change that isn't for it must not carry it past one that is, and that it hasn't been told."""
    from aspen.state.kv.reader import KvRange, under

    monkeypatch.setattr(sse, "WATCHERS_WOKEN", 1)
    hub = cluster.kv.hub
    watches = [hub.watch(under(b"a")) for _ in range(10)]
    every = hub.watch(KvRange())
    waiting = [asyncio.create_task(watch.next()) for watch in watches]
    await asyncio.sleep(0)
    cluster.set(a=b"1")
    for n in range(5):
        cluster.set(b=b"%d" % n)
        await every.next()
    for batches in await asyncio.gather(*waiting):
        assert [batch.revision for batch in batches] == [1]


async def test_an_event_makes_neither_a_task_nor_a_timer():
    news: asyncio.Queue[int] = asyncio.Queue()

    async def batches() -> AsyncIterator[tuple[ServerSentEvent, ...]]:
        while True:
            yield (ServerSentEvent(await news.get()),)

    async def handle(request: Request, _rest: str) -> web.StreamResponse:
        return await event_stream(request, batches())  # type: ignore[arg-type]

    server = HttpServer(listen=("127.0.0.1", 0))
    server.public.add("/stream", {"GET": handle})
    await server.start()
    line = await EventLine.open(server.address, "/stream")
    news.put_nowait(0)
    assert (await line.event()) is not None
    loop = asyncio.get_running_loop()
    made: list[str] = []

    def counting(loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> asyncio.Task[Any]:
        made.append(coro.__qualname__)
        return asyncio.Task(coro, loop=loop, **options)

    call_at: Callable[..., Any] = loop.call_at

    def timing(when: float, callback: Any, *args: Any, **options: Any) -> asyncio.TimerHandle:
        made.append(getattr(callback, "__qualname__", repr(callback)))
        return call_at(when, callback, *args, **options)  # type: ignore[no-any-return]

    loop.set_task_factory(counting)
    loop.call_at = timing  # type: ignore[method-assign]
    try:
        for number in range(1, 51):
            news.put_nowait(number)
            data = await line.line.reader.readuntil(b"\n\n")
            assert b"data: %d\n" % number in data
    finally:
        loop.set_task_factory(None)
        loop.call_at = call_at  # type: ignore[method-assign]
    assert not [name for name in made if "_sweep" not in name]
    await line.close()
    await server.close()
