"""Watching packets: every change, none twice, none lost, at whichever member one goes on."""

import asyncio

import pytest
from http_fakes import EventLine, Told, within
from one_member import OneMember
from signed_packets import ALICE, BOB, KEY, A, put

from aspen.http.server.forwarded import parse_networks
from aspen.http.server.service import HttpLimits
from aspen.limits import PKARR_WATCHES_PER_CLIENT
from aspen.pkarr.relay.publish_policy import PublishPolicy, PublishRules
from aspen.pkarr.relay.watch import PacketWatch
from aspen.state.kv.commands import KvSet
from aspen.state.packets.commands import PacketDelete, PacketsExpire, PacketsPut
from aspen.state.packets.events import LmdbPacketEvents

ONE = f"/v1/packets/watch?key={ALICE.z32}"
ALL = "/v1/packets/watch/all"
NOTHING = KvSet(((b"key", b"value"),))
LOG = [put(number, A) for number in range(1, 31)]


class Member(OneMember):
    """With a server that streams the changes of its packets."""

    def __init__(self) -> None:
        super().__init__()
        rules = PublishRules(limit_loopback=True, trusted_proxies=parse_networks(["127.0.0.0/8"], ""))
        self.watch = PacketWatch(LmdbPacketEvents(self.store), lambda: self.index, PublishPolicy(rules))

    def apply(self, *commands) -> None:
        super().apply(*commands)
        self.watch.progressed()

    async def open(self, target: str, **headers: str) -> EventLine:
        return await EventLine.open(self.server.address, target, **headers)


@pytest.fixture
def begin(serve):
    async def start(**limits: int) -> Member:
        member = Member()
        add_routes = member.watch.add_routes
        member.server = await serve(lambda at: add_routes(at.public, at.admin), limits=HttpLimits(**limits))
        return member

    return start


def progress(index: int) -> Told:
    return Told("progress", {"index": index}, index)


async def told(line: EventLine) -> Told:
    """The next event that isn't mere progress."""
    while (event := await line.event()).name == "progress":
        pass
    return event


async def indexes(line: EventLine, count: int) -> list[int]:
    events = [await told(line) for _ in range(count)]
    assert all(event.id == event.data["index"] for event in events)
    return [event.id for event in events]


async def test_each_kind_of_change_is_told(begin):
    member = await begin()
    line, every = await member.open(ONE), await member.open(ALL)
    assert await line.event() == progress(0)
    changes = [put(5, A), put(5, A), put(6), put(7, A), PacketDelete(KEY), put(1, A, by=BOB), put(9, A)]
    for command in (*changes, PacketsExpire(2**60, 0)):
        member.apply(command)
        await asyncio.sleep(0)
    expected = [
        (1, "stored", 5),
        (3, "unpublished", 6),
        (4, "stored", 7),
        (5, "deleted", 7),
        (7, "stored", 9),
    ]
    for index, kind, at_us in expected:
        assert await told(line) == (kind, {"index": index, "keys": [ALICE.z32], "timestamp_us": at_us}, index)
    assert await told(line) == ("expired", {"index": 8, "keys": [ALICE.z32]}, 8)
    assert await indexes(every, 7) == [1, 3, 4, 5, 6, 7, 8]


async def test_a_watcher_begins_now_or_earlier_and_goes_on_at_another_member_even_one_that_lags(begin):
    one, other = await begin(), await begin()
    one.apply(*LOG[:5])
    other.apply(*LOG[:2])
    assert await indexes(await one.open(ONE + "&from=1"), 5) == [1, 2, 3, 4, 5]
    line = await other.open(ONE + "&from=1", Last_Event_ID="5")  # as a browser reconnects
    from_now = await other.open(ONE)
    assert (await line.event(), await from_now.event()) == (progress(5), progress(2))
    other.apply(*LOG[2:5])
    other.apply(*LOG[5:7])
    assert (await indexes(line, 2), await indexes(from_now, 1)) == ([6, 7], [3])
    other.apply(LOG[7])
    assert await indexes(line, 1) == [8]


async def test_other_keys_and_other_commands_are_passed_over_and_progress_tells(begin):
    member = await begin(heartbeat_ms=20)
    line, every = await member.open(ONE), await member.open(ALL)
    assert await line.event() == await every.event() == progress(0)
    member.apply(put(1, A, by=BOB), NOTHING, NOTHING)
    for one in (line, every):
        while (event := await one.event()) != progress(3):
            assert event.name == "progress" or one is every
    member.apply(put(1, A))
    assert await indexes(line, 1) == [4]


async def test_progress_stops_before_news_that_waits_for_its_turn(begin, monkeypatch):
    member = await begin(heartbeat_ms=20)
    line = await member.open(ONE)
    assert [await line.event() for _ in range(2)] == [progress(0)] * 2
    due: list[asyncio.Event] = []
    monkeypatch.setattr(member.watch._waker, "wake", due.extend)
    member.apply(put(1, A), NOTHING)
    assert [await line.event() for _ in range(3)] == [progress(0)] * 3
    for event in due:
        event.set()
    assert await indexes(line, 1) == [1]


async def test_packets_that_are_stored_together_are_one_event(begin):
    member = await begin()
    both = tuple((each.public_key, each.payload) for each in (put(5, A), put(7, A, by=BOB)))
    member.apply(put(1, A), PacketsPut(both), put(6, A))
    line, alone = await member.open(ALL + "?from=0"), await member.open(ONE + "&from=2")
    together = {"index": 2, "keys": [ALICE.z32, BOB.z32], "timestamp_us": 7, "timestamps_us": [5, 7]}
    assert await indexes(line, 1) == [1]
    assert await told(line) == ("stored", together, 2)
    assert await told(line) == ("stored", {"index": 3, "keys": [ALICE.z32], "timestamp_us": 6}, 3)
    assert (await told(alone)).data == {"index": 2, "keys": [ALICE.z32], "timestamp_us": 5}


async def test_many_changes_come_in_order_past_the_size_of_a_batch(begin, monkeypatch):
    monkeypatch.setattr("aspen.pkarr.relay.watch.PKARR_WATCH_BATCH", 10)
    member = await begin()
    log = [put(n // 3 + 1, A, by=(ALICE, BOB, BOB)[n % 3]) for n in range(300)]  # Bob's second is no change
    member.apply(*log[:150])
    every, early, late = [
        await member.open(at) for at in (ALL + "?from=0", ONE + "&from=0", ONE + "&from=140")
    ]
    member.apply(*log[150:])
    assert await indexes(every, 200) == [n + 1 for n in range(300) if n % 3 != 2]
    assert await indexes(early, 100) == list(range(1, 300, 3))
    assert await indexes(late, 53) == list(range(142, 300, 3))


async def test_what_may_be_forgotten_is_refused_or_ends_the_stream(begin, monkeypatch):
    monkeypatch.setattr("aspen.state.packets.events.PKARR_EVENTS", 5)
    member = await begin()
    member.apply(*LOG[:10])
    for target in (ONE + "&from=5", ALL + "?from=5"):
        assert (await member.open(target)).head.error == (410, "compacted")
    line = await member.open(ONE + "&from=6")
    assert await indexes(line, 5) == [6, 7, 8, 9, 10]
    member.apply(*LOG[10:])  # all at once, as after a snapshot: 11 to 25 are gone
    event = await told(line)
    assert (event.name, event.data["error"], await line.event()) == ("end", "compacted", None)


async def test_bad_requests_are_refused(begin):
    member = await begin()
    assert (await member.open("/v1/packets/watch?key=x")).head.error == (400, "key")
    for target in ("/v1/packets/watch", ONE + "&from=x", ONE + "&since=1", ALL + f"?key={ALICE.z32}"):
        assert (await member.open(target)).head.error == (400, "bad_query")


async def test_an_address_has_so_many_streams_and_who_leaves_leaves_nothing_behind(begin):
    member, one = await begin(), {"X_Forwarded_For": "192.0.2.1"}
    lines = [await member.open(ONE, **one) for _ in range(PKARR_WATCHES_PER_CLIENT)]
    assert (await member.open(ONE, **one)).head.error == (429, "rate_limited")
    lines.append(await member.open(ONE, X_Forwarded_For="192.0.2.2"))
    assert {await line.event() == progress(0) for line in lines} == {True}
    await within(30, lambda: sum(map(len, member.watch._waiting.values())) == len(lines))
    await lines[0].close()
    async with asyncio.timeout(30):  # the stream ends a moment after its connection
        while (again := await member.open(ONE, **one)).head.status != 200:
            await again.close()
    for line in (*lines, again):
        await line.close()
    await within(30, lambda: not member.watch._waiting)
