"""Packet watches deliver every change exactly once, and can resume on any member."""

import asyncio
import gc

import pytest

from aspen.base.limits import PKARR_WATCHES_PER_CLIENT
from aspen.http.server.service import HTTP_HEARTBEAT_MS
from aspen.state.commands import encode_command
from aspen.state.kv.commands import KvSet
from aspen.state.packets.commands import PacketDelete, PacketsExpire, PacketsPut
from tests.support.http.http_fakes import EventStream, ServerSentEvent
from tests.support.real_node import set_limit
from tests.support.state.signed_packets import ALICE, BOB, KEY, A, put, somebody
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

ONE = f"/v1/packets/watch?key={ALICE.z32}"
ALL = "/v1/packets/watch/all"
UNRELATED = KvSet(((b"key", b"value"),))
LOG = [put(number, A) for number in range(1, 31)]


class Member:
    """A node whose log indexes are counted from the end of its startup."""

    def __init__(self, relay) -> None:
        self.relay = relay
        self.base = relay.node.proposer.freshness().applied_index

    async def apply(self, *commands) -> None:
        """Apply each command in a separate log entry."""
        await asyncio.gather(*map(self.relay.node.consensus.propose, map(encode_command, commands)))

    async def open(self, target: str, first: int | None = None, **headers: str) -> EventStream:
        if first is not None:
            target += f"{'&' if '?' in target else '?'}from={self.base + first}"
        watch = await EventStream.open(self.relay.address, target, **headers)

        async def event(read=watch.event) -> ServerSentEvent | None:
            if (event := await read()) is None or event.id is None:
                return event
            assert event.id == event.data["index"]
            return ServerSentEvent(
                event.name, event.data | {"index": event.id - self.base}, event.id - self.base
            )

        watch.event = event
        return watch


@pytest.fixture
async def member(start):
    return Member(await start(proxies=["127.0.0.1"]))


def progress(index: int) -> ServerSentEvent:
    return ServerSentEvent("progress", {"index": index}, index)


async def indexes(watch: EventStream, count: int) -> list[int]:
    return [(await watch.next_change()).id for _ in range(count)]


async def test_each_type_of_change_is_reported(member):
    watch = await member.open(ONE)
    all_keys = await member.open(ALL)
    assert await watch.event() == progress(0)
    changes = [put(5, A), put(5, A), put(6), put(7, A), PacketDelete(KEY), put(1, A, by=BOB), put(9, A)]
    for command in (*changes, PacketsExpire(2**60, 0)):
        await member.apply(command)
    expected = (1, "stored", 5), (3, "unpublished", 6), (4, "stored", 7), (5, "deleted", 7), (7, "stored", 9)
    for index, kind, at_us in expected:
        data = {"index": index, "keys": [ALICE.z32], "timestamp_us": at_us}
        assert await watch.next_change() == (kind, data, index)
    assert await watch.next_change() == ("expired", {"index": 8, "keys": [ALICE.z32]}, 8)
    assert await indexes(all_keys, 7) == [1, 3, 4, 5, 6, 7, 8]


async def test_watch_starts_at_any_index_and_resumes_on_a_lagging_member(member):
    await member.apply(*LOG[:2])
    # As a browser does when it reconnects.
    watch = await member.open(ONE, 1, Last_Event_ID=f"{member.base + 5}")
    from_now = await member.open(ONE)
    assert (await watch.event(), await from_now.event()) == (progress(5), progress(2))
    await member.apply(*LOG[2:5])
    assert await indexes(await member.open(ONE, 1), 5) == [1, 2, 3, 4, 5]
    await member.apply(*LOG[5:7])
    assert (await indexes(watch, 2), await indexes(from_now, 1)) == ([6, 7], [3])
    await member.apply(LOG[7])
    assert await indexes(watch, 1) == [8]


async def test_unrelated_entries_only_advance_progress(turn_clock, member):
    watch = await member.open(ONE)
    all_keys = await member.open(ALL)
    assert await watch.event() == await all_keys.event() == progress(0)
    await member.apply(put(1, A, by=BOB))
    assert await indexes(all_keys, 1) == [1]
    await member.apply(UNRELATED, UNRELATED)
    turn_clock(HTTP_HEARTBEAT_MS / 1_000)
    assert await watch.event() == await all_keys.event() == progress(3)
    await member.apply(put(1, A))
    assert await indexes(watch, 1) == [4]


async def test_progress_does_not_skip_a_pending_event(turn_clock, member, monkeypatch):
    watch = await member.open(ONE)
    assert await watch.event() == progress(0)
    with monkeypatch.context() as patched:
        set_limit(patched, "WATCHER_WAKE_BATCH", 0)
        await member.apply(put(1, A), UNRELATED)
        for _ in range(2):
            turn_clock(HTTP_HEARTBEAT_MS / 1_000)
            assert await watch.event() == progress(0)
    assert await indexes(watch, 1) == [1]


async def test_batched_packets_are_one_event(member):
    both = tuple((item.public_key, item.payload) for item in (put(5, A), put(7, A, by=BOB)))
    await member.apply(put(1, A), PacketsPut(both), put(6, A))
    watch = await member.open(ALL, 0)
    single_key = await member.open(ONE, 2)
    together = {"index": 2, "keys": [ALICE.z32, BOB.z32], "timestamp_us": 7, "timestamps_us": [5, 7]}
    assert await indexes(watch, 1) == [1]
    assert await watch.next_change() == ("stored", together, 2)
    assert await watch.next_change() == ("stored", {"index": 3, "keys": [ALICE.z32], "timestamp_us": 6}, 3)
    assert (await single_key.next_change()).data == {"index": 2, "keys": [ALICE.z32], "timestamp_us": 5}


async def test_order_is_kept_across_batches(member, monkeypatch):
    set_limit(monkeypatch, "PKARR_WATCH_BATCH", 10)
    # Every second PUT by Bob changes nothing.
    log = [put(n // 3 + 1, A, by=(ALICE, BOB, BOB)[n % 3]) for n in range(300)]
    await member.apply(*log[:150])
    all_keys, early, late = [await member.open(*at) for at in ((ALL, 0), (ONE, 0), (ONE, 140))]
    await member.apply(*log[150:])
    assert await indexes(all_keys, 200) == [n + 1 for n in range(300) if n % 3 != 2]
    assert await indexes(early, 100) == list(range(1, 300, 3))
    assert await indexes(late, 53) == list(range(142, 300, 3))


async def test_compacted_history_rejects_or_ends_the_watch(member, monkeypatch):
    set_limit(monkeypatch, "PKARR_EVENTS", 5)
    await member.apply(*LOG[:10])
    for target in (ONE, ALL):
        assert (await member.open(target, 5)).head.error == (410, "compacted")
    watch = await member.open(ONE, 6)
    assert await indexes(watch, 5) == [6, 7, 8, 9, 10]
    with monkeypatch.context() as patched:
        set_limit(patched, "WATCHER_WAKE_BATCH", 0)
        await member.apply(*LOG[10:])  # Events 11 to 25 are compacted before the watcher wakes.
    event = await watch.next_change()
    assert (event.name, event.data["error"], await watch.event()) == ("end", "compacted", None)


async def test_bad_requests_are_refused(member):
    assert (await member.open("/v1/packets/watch?key=x")).head.error == (400, "key")
    for target in ("/v1/packets/watch", ONE + "&from=x", ONE + "&since=1", ALL + f"?key={ALICE.z32}"):
        assert (await member.open(target)).head.error == (400, "bad_query")


async def test_watches_are_limited_per_address_and_cleaned_up(member):
    def is_remembered() -> bool:
        return any(type(item) is dict and owner.endpoint_id in item for item in gc.get_objects())

    owner = somebody(4_711)
    same_client = {"X_Forwarded_For": "192.0.2.1"}
    target = f"/v1/packets/watch?key={owner.z32}"
    watches = [await member.open(target, **same_client) for _ in range(PKARR_WATCHES_PER_CLIENT)]
    assert (await member.open(target, **same_client)).head.error == (429, "rate_limited")
    watches.append(await member.open(target, X_Forwarded_For="192.0.2.2"))
    assert {await watch.event() == progress(0) for watch in watches} == {True}
    await eventually(is_remembered)
    await watches[0].close()
    async with asyncio.timeout(30):  # The watch ends shortly after its connection.
        while (retried := await member.open(target, **same_client)).head.status != 200:
            await retried.close()
    for watch in (*watches, retried):
        await watch.close()
    await eventually(lambda: not is_remembered())
