"""Long work gives the event loop back: how often, and to whom; counted, not timed."""

import asyncio
from unittest.mock import Mock, patch

import pytest

from aspen.limits import MASTER_PIECE_BYTES, PACE_REST_MS, PACE_SLICE_MS, ZONE_CHECK_NAMES, ZONE_EXPORT_LINES
from tests.support.http.http_fakes import within

ZONE = "/v1/zones/example.com"


async def test_work_rests_as_long_as_it_took_within_bounds(nodes):
    node = await nodes.start(ZONE_EXPORT_LINES=1)
    await node.post(ZONE + "/import", b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\na TXT x\nb TXT x\nc TXT x\nd TXT x\n")
    rests = nodes.count_rests(0.0004, 0.0005, 0.0003, 0.005, 0.0001, 7.0, PACE_SLICE_MS / 1_000)
    await node.get(ZONE + "/export")
    assert rests == pytest.approx([0.0012, 0.005, PACE_REST_MS / 1_000, PACE_SLICE_MS / 1_000])


@pytest.mark.parametrize("waste", [b"; a comment that says nothing\n", b"\n", b" \t \n"])
async def test_an_import_rests_though_there_are_no_records(nodes, node, waste):
    rests = nodes.count_rests()
    await node.post(ZONE + "/import", waste * (20 * MASTER_PIECE_BYTES // len(waste)))
    assert len(rests) >= 20


async def test_an_export_and_a_check_rest_between_their_pieces(nodes, node):
    names = 4 * ZONE_EXPORT_LINES - 2  # with $ORIGIN and two records at the apex, four pieces
    file = b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\n" + b"".join(b"h%d TXT x\n" % i for i in range(names - 1))
    await node.post(ZONE + "/import", file)
    rests = nodes.count_rests()
    assert ((await node.get(ZONE + "/export")).body.count(b"\n"), len(rests)) == (4 * ZONE_EXPORT_LINES, 4)
    assert (await node.get(ZONE + "/check")).json["problems"] == 0
    assert len(rests) == 4 + -(-names // ZONE_CHECK_NAMES)


async def watching(node, key: str, count: int):
    watches = [await node.stream(f"/v1/watch?key={key}") for _ in range(count)]
    assert [(await watch.event()).name for watch in watches] == ["progress"] * count
    return watches


async def test_watchers_are_woken_some_at_a_time_in_order_and_keep_their_place(nodes):
    """A change that isn't for a watch must not carry it past one that is, and that it hasn't been told."""
    node, rested = await nodes.start(WATCHERS_WOKEN=3), asyncio.Event()
    watches, heard = await watching(node, "a", 9) + await watching(node, "b", 3), []
    rests = nodes.count_rests(until=rested)

    async def hear(watch) -> None:
        heard.append((await watch.event()).id)

    hearing = asyncio.gather(*map(hear, watches))
    await node.set(a=b"")
    await within(30, lambda: len(heard) >= 3)
    for _ in range(5):  # before all have heard of the first
        await node.set(b=b"")
    assert (heard, len(rests)) == ([1] * 3, 1)
    rested.set()
    await hearing
    await within(30, lambda: len(rests) >= 4)
    assert (heard, len(rests)) == ([1] * 9 + [2] * 3, 4)


async def test_an_event_makes_neither_a_task_nor_a_timer(nodes):
    """A write makes some."""
    node, loop = await nodes.start(WATCHERS_WOKEN=100), asyncio.get_running_loop()
    watches = await watching(node, "k", 100)
    tasks, timers = Mock(wraps=loop.create_task), Mock(wraps=loop.call_at)
    with patch.multiple(loop, create_task=tasks, call_at=timers):
        for revision in range(1, 6):
            await node.set(k=b"")
            for watch in watches:
                assert b"id: %d\n" % revision in await watch.line.reader.readuntil(b"\n\n")
    assert tasks.call_count + timers.call_count < 5 * 100 / 2
