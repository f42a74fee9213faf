"""Long-running work yields to the event loop. The tests count the yields instead of timing them."""

import asyncio
from unittest.mock import Mock, patch

import pytest

from aspen.base.limits import ZONE_CHECK_NAMES, ZONE_EXPORT_LINES, ZONE_FILE_BATCH_BYTES
from aspen.base.tasks import PACE_MAX_SLEEP_MS, PACE_SLICE_MS
from aspen.http.server.sse import EventStream, encode_event
from tests.support.http.node_helpers import set_keys
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

ZONE = "/v1/zones/example.com"


async def test_pause_matches_work_time_within_limits(nodes):
    node = await nodes.start(ZONE_EXPORT_LINES=1)
    await node.post(ZONE + "/import", b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\na TXT x\nb TXT x\nc TXT x\nd TXT x\n")
    pauses = nodes.record_pauses(0.0004, 0.0005, 0.0003, 0.005, 0.0001, 7.0, PACE_SLICE_MS / 1_000, 0.0)
    await node.get(ZONE + "/export")
    assert pauses == pytest.approx([0.0012, 0.005, PACE_MAX_SLEEP_MS / 1_000, PACE_SLICE_MS / 1_000])


@pytest.mark.parametrize("filler", [b"; a comment that says nothing\n", b"\n", b" \t \n"])
async def test_import_yields_even_without_records(nodes, empty_node, filler):
    pauses = nodes.record_pauses()
    await empty_node.post(ZONE + "/import", filler * (20 * ZONE_FILE_BATCH_BYTES // len(filler)))
    assert len(pauses) >= 20


async def test_export_and_check_yield_between_batches(nodes, empty_node):
    names = 4 * ZONE_EXPORT_LINES - 2  # With $ORIGIN and the two apex records, this makes four batches.
    file = b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\n" + b"".join(b"h%d TXT x\n" % i for i in range(names - 1))
    await empty_node.post(ZONE + "/import", file)
    pauses = nodes.record_pauses()
    assert ((await empty_node.get(ZONE + "/export")).body.count(b"\n"), len(pauses)) == (
        4 * ZONE_EXPORT_LINES,
        5,  # The last pause precedes the final write.
    )
    assert (await empty_node.get(ZONE + "/check")).json["problems"] == 0
    assert len(pauses) == 5 + -(-names // ZONE_CHECK_NAMES)


async def open_watches(node, key: str, count: int):
    watches = [await node.stream(f"/v1/watch?key={key}") for _ in range(count)]
    assert [(await watch.event()).name for watch in watches] == ["progress"] * count
    return watches


async def test_watchers_wake_in_ordered_batches_without_missing_events(nodes):
    """An unrelated change must not advance a watch past a relevant change that it has yet to receive."""
    node = await nodes.start(WATCHER_WAKE_BATCH=3)
    resume = asyncio.Event()
    watches = await open_watches(node, "a", 9) + await open_watches(node, "b", 3)
    received = []
    pauses = nodes.record_pauses(until=resume)

    async def receive(watch) -> None:
        received.append((await watch.event()).id)

    receiving = asyncio.gather(*map(receive, watches))
    await set_keys(node, a=b"")
    await eventually(lambda: len(received) >= 6)  # The first batch needs no task, and isn't paced.
    for _ in range(5):  # These writes happen before all watchers have seen the first.
        await set_keys(node, b=b"")
    assert (received, len(pauses)) == ([1] * 6, 1)
    resume.set()
    await receiving
    await eventually(lambda: len(pauses) >= 3)
    assert (received, len(pauses)) == ([1] * 9 + [2] * 3, 3)


async def test_events_create_no_tasks_or_timers(nodes):
    """The writes themselves create a few."""
    node = await nodes.start(WATCHER_WAKE_BATCH=100)
    loop = asyncio.get_running_loop()
    watches = await open_watches(node, "k", 100)
    tasks = Mock(wraps=loop.create_task)
    timers = Mock(wraps=loop.call_at)
    with patch.multiple(loop, create_task=tasks, call_at=timers):
        for revision in range(1, 6):
            await set_keys(node, k=b"")
            for watch in watches:
                assert b"id: %d\n" % revision in await watch.conn.reader.readuntil(b"\n\n")
    assert tasks.call_count + timers.call_count < 5 * 100 / 2


async def test_events_wake_no_task_and_are_encoded_once(empty_node):
    watches = await open_watches(empty_node, "k", 30)
    with (
        patch.object(
            EventStream, "_write_or_wait", autospec=True, side_effect=EventStream._write_or_wait
        ) as step,
        patch("aspen.kv.watches.encode_event", wraps=encode_event) as encode,
    ):
        await set_keys(empty_node, k=b"")
        assert [(await watch.event()).id for watch in watches] == [1] * 30
    assert (step.call_count, encode.call_count) == (0, 1)
