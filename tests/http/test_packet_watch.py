"""Watching packets: every change, none twice, none lost, at whichever member one goes on."""

import asyncio
import gc

import pytest

from aspen.limits import HTTP_HEARTBEAT_MS, PKARR_WATCHES_PER_CLIENT
from aspen.state.commands import encode_command
from aspen.state.kv.commands import KvSet
from aspen.state.packets.commands import PacketDelete, PacketsExpire, PacketsPut
from tests.support.http.http_fakes import EventLine, Told, within
from tests.support.state.real_node import set_limit
from tests.support.state.signed_packets import ALICE, BOB, KEY, A, put, somebody

ONE = f"/v1/packets/watch?key={ALICE.z32}"
ALL = "/v1/packets/watch/all"
NOTHING = KvSet(((b"key", b"value"),))
LOG = [put(number, A) for number in range(1, 31)]


class Member:
    """A node whose log entries are counted from the end of its start."""

    def __init__(self, relay) -> None:
        self.relay, self.base = relay, relay.node.proposer.freshness().applied_index

    async def apply(self, *commands) -> None:
        """Each in an entry of its own."""
        await asyncio.gather(*map(self.relay.node.consensus.propose, map(encode_command, commands)))

    async def open(self, target: str, first: int | None = None, **headers: str) -> EventLine:
        if first is not None:
            target += f"{'&' if '?' in target else '?'}from={self.base + first}"
        line = await EventLine.open(self.relay.address, target, **headers)

        async def event(read=line.event) -> Told | None:
            if (event := await read()) is None or event.id is None:
                return event
            assert event.id == event.data["index"]
            return Told(event.name, event.data | {"index": event.id - self.base}, event.id - self.base)

        line.event = event
        return line


@pytest.fixture
async def member(start):
    return Member(await start(proxies=["127.0.0.1"]))


def progress(index: int) -> Told:
    return Told("progress", {"index": index}, index)


async def indexes(line: EventLine, count: int) -> list[int]:
    return [(await line.news()).id for _ in range(count)]


async def test_each_kind_of_change_is_told(member):
    line, every = await member.open(ONE), await member.open(ALL)
    assert await line.event() == progress(0)
    changes = [put(5, A), put(5, A), put(6), put(7, A), PacketDelete(KEY), put(1, A, by=BOB), put(9, A)]
    for command in (*changes, PacketsExpire(2**60, 0)):
        await member.apply(command)
    expected = (1, "stored", 5), (3, "unpublished", 6), (4, "stored", 7), (5, "deleted", 7), (7, "stored", 9)
    for index, kind, at_us in expected:
        data = {"index": index, "keys": [ALICE.z32], "timestamp_us": at_us}
        assert await line.news() == (kind, data, index)
    assert await line.news() == ("expired", {"index": 8, "keys": [ALICE.z32]}, 8)
    assert await indexes(every, 7) == [1, 3, 4, 5, 6, 7, 8]


async def test_a_watcher_begins_now_or_earlier_and_goes_on_even_at_a_member_that_lags(member):
    await member.apply(*LOG[:2])
    line = await member.open(ONE, 1, Last_Event_ID=f"{member.base + 5}")  # as a browser reconnects
    from_now = await member.open(ONE)
    assert (await line.event(), await from_now.event()) == (progress(5), progress(2))
    await member.apply(*LOG[2:5])
    assert await indexes(await member.open(ONE, 1), 5) == [1, 2, 3, 4, 5]
    await member.apply(*LOG[5:7])
    assert (await indexes(line, 2), await indexes(from_now, 1)) == ([6, 7], [3])
    await member.apply(LOG[7])
    assert await indexes(line, 1) == [8]


async def test_other_keys_and_other_commands_are_passed_over_and_progress_tells(turn_clock, member):
    line, every = await member.open(ONE), await member.open(ALL)
    assert await line.event() == await every.event() == progress(0)
    await member.apply(put(1, A, by=BOB))
    assert await indexes(every, 1) == [1]
    await member.apply(NOTHING, NOTHING)
    turn_clock(HTTP_HEARTBEAT_MS / 1_000)
    assert await line.event() == await every.event() == progress(3)
    await member.apply(put(1, A))
    assert await indexes(line, 1) == [4]


async def test_progress_stops_before_news_that_waits_for_its_turn(turn_clock, member, monkeypatch):
    line = await member.open(ONE)
    assert await line.event() == progress(0)
    with monkeypatch.context() as meanwhile:
        set_limit(meanwhile, "WATCHERS_WOKEN", 0)
        await member.apply(put(1, A), NOTHING)
        for _ in range(2):
            turn_clock(HTTP_HEARTBEAT_MS / 1_000)
            assert await line.event() == progress(0)
    assert await indexes(line, 1) == [1]


async def test_packets_that_are_stored_together_are_one_event(member):
    both = tuple((each.public_key, each.payload) for each in (put(5, A), put(7, A, by=BOB)))
    await member.apply(put(1, A), PacketsPut(both), put(6, A))
    line, alone = await member.open(ALL, 0), await member.open(ONE, 2)
    together = {"index": 2, "keys": [ALICE.z32, BOB.z32], "timestamp_us": 7, "timestamps_us": [5, 7]}
    assert await indexes(line, 1) == [1]
    assert await line.news() == ("stored", together, 2)
    assert await line.news() == ("stored", {"index": 3, "keys": [ALICE.z32], "timestamp_us": 6}, 3)
    assert (await alone.news()).data == {"index": 2, "keys": [ALICE.z32], "timestamp_us": 5}


async def test_many_changes_come_in_order_past_the_size_of_a_batch(member, monkeypatch):
    set_limit(monkeypatch, "PKARR_WATCH_BATCH", 10)
    log = [put(n // 3 + 1, A, by=(ALICE, BOB, BOB)[n % 3]) for n in range(300)]  # Bob's second is no change
    await member.apply(*log[:150])
    every, early, late = [await member.open(*at) for at in ((ALL, 0), (ONE, 0), (ONE, 140))]
    await member.apply(*log[150:])
    assert await indexes(every, 200) == [n + 1 for n in range(300) if n % 3 != 2]
    assert await indexes(early, 100) == list(range(1, 300, 3))
    assert await indexes(late, 53) == list(range(142, 300, 3))


async def test_what_may_be_forgotten_is_refused_or_ends_the_stream(member, monkeypatch):
    set_limit(monkeypatch, "PKARR_EVENTS", 5)
    await member.apply(*LOG[:10])
    for target in (ONE, ALL):
        assert (await member.open(target, 5)).head.error == (410, "compacted")
    line = await member.open(ONE, 6)
    assert await indexes(line, 5) == [6, 7, 8, 9, 10]
    with monkeypatch.context() as meanwhile:
        set_limit(meanwhile, "WATCHERS_WOKEN", 0)
        await member.apply(*LOG[10:])  # 11 to 25 are gone before the watcher has its turn
    event = await line.news()
    assert (event.name, event.data["error"], await line.event()) == ("end", "compacted", None)


async def test_bad_requests_are_refused(member):
    assert (await member.open("/v1/packets/watch?key=x")).head.error == (400, "key")
    for target in ("/v1/packets/watch", ONE + "&from=x", ONE + "&since=1", ALL + f"?key={ALICE.z32}"):
        assert (await member.open(target)).head.error == (400, "bad_query")


async def test_an_address_has_so_many_streams_and_who_leaves_leaves_nothing_behind(member):
    def is_remembered() -> bool:
        return any(type(each) is dict and owner.endpoint_id in each for each in gc.get_objects())

    owner, one = somebody(4_711), {"X_Forwarded_For": "192.0.2.1"}
    target = f"/v1/packets/watch?key={owner.z32}"
    lines = [await member.open(target, **one) for _ in range(PKARR_WATCHES_PER_CLIENT)]
    assert (await member.open(target, **one)).head.error == (429, "rate_limited")
    lines.append(await member.open(target, X_Forwarded_For="192.0.2.2"))
    assert {await line.event() == progress(0) for line in lines} == {True}
    await within(30, is_remembered)
    await lines[0].close()
    async with asyncio.timeout(30):  # the stream ends a moment after its connection
        while (again := await member.open(target, **one)).head.status != 200:
            await again.close()
    for line in (*lines, again):
        await line.close()
    await within(30, lambda: not is_remembered())
