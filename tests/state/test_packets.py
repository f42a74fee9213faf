"""Packets in the state machine: unpublishing, deletion, expiry, serving lifetime and change events."""

from contextlib import nullcontext

import pytest

from aspen.base import limits
from aspen.errors import CommandError
from aspen.state.commands import validate_command
from aspen.state.packets import commands
from aspen.state.packets.commands import ExpireResult, PacketPut, PacketsExpire, PacketsPut
from tests.support.state.packet_state import State
from tests.support.state.signed_packets import BOB, KEY, A, put, somebody
from tests.support.state.stores import opened

CAROL = somebody(3)
ALL = 2**62
WEEK_MS = 7 * 86_400_000
DELETE = commands.PacketDelete(KEY)


@pytest.fixture(params=["lmdb", "memory"])
def state(request, tmp_path):
    with opened(tmp_path) if request.param == "lmdb" else nullcontext() as store:
        yield State(store)


# --- unpublishing, deleting and replacing -----------------------------------------------------


def test_empty_packet_is_a_tombstone_that_blocks_older_ones(state):
    state.expect(put(5, A), "STORED", 5)
    state.expect(put(6), "STORED", 6, seen=True)
    stored = state.packets.get(KEY)
    assert (stored.tombstone, stored.timestamp_us, state.answers()) == (True, 6, None)
    state.expect(put(5, A), "OLDER", 6)
    state.expect(put(6), "IDENTICAL", 6, seen=False)
    state.expect(put(7, A), "STORED", 7)
    assert (bool(state.answers()), state.count()) == (True, 1)


def test_deleted_packet_cannot_be_replayed(state):
    state.expect(DELETE, "ABSENT", 0)
    assert (state.count(), state.events()) == (0, [])
    state.do(put(5, A))
    state.expect(DELETE, "DELETED", 5, seen=True)
    stored = state.packets.get(KEY)
    assert (stored.tombstone, stored.timestamp_us, stored.payload, stored.answers) == (True, 5, b"", b"")
    assert state.answers() is None
    for again in (put(4, A), put(5, A), put(5, "@ A 255.255.255.255", "zz A 192.0.2.1"), put(5)):
        state.expect(again, "OLDER", 5)
    state.expect(DELETE, "ABSENT", 5)
    state.expect(put(6, A), "STORED", 6)
    assert state.count() == 1
    state.do(put(7))
    state.expect(DELETE, "DELETED", 7, seen=False)  # an unpublished packet can be deleted too


def test_compare_and_swap_is_decided_in_log_order(state):
    steps = [(5, 0, "STORED", 5), (7, 5, "STORED", 7), (8, 5, "MODIFIED", 7), (7, 5, "IDENTICAL", 7)]
    for timestamp_us, unless_after_us, *result in (*steps, (8, 7, "STORED", 8)):
        state.expect(PacketPut(KEY, put(timestamp_us, A).payload, unless_after_us), *result)


def test_replace_requires_the_expected_packet(state):
    def replace(timestamp_us: int, replaced: int | None, *records: str) -> commands.PacketReplace:
        payload = timestamp_us.to_bytes(64) + put(timestamp_us, *records).payload[64:]
        return commands.PacketReplace(KEY, payload, b"" if replaced is None else replaced.to_bytes(64))

    state.expect(replace(5, 4, A), "MODIFIED", 0)
    state.expect(replace(5, None, A), "STORED", 5)
    state.expect(replace(7, None, A), "MODIFIED", 5)
    state.expect(replace(6, 5, A), "STORED", 6)
    state.expect(replace(7, 5, A), "MODIFIED", 6)
    state.expect(replace(6, 5, A), "IDENTICAL", 6)  # a retry
    state.expect(replace(5, 6, A), "OLDER", 6)
    state.expect(replace(8, 6), "STORED", 8)  # unpublished
    state.expect(replace(9, 8, A), "STORED", 9)
    state.do(DELETE)
    state.expect(replace(10, 9, A), "MODIFIED", 9)
    state.expect(replace(9, None, A), "OLDER", 9)
    state.expect(replace(10, None, A), "STORED", 10)
    assert len(state.events()) == 6


def test_commands_are_bounded():
    batches = [(), ((KEY, bytes(80)),) * (limits.PKARR_PUT_BATCH + 1), ((KEY, b"short"),)]
    expiries = [PacketsExpire(1, 1, limit) for limit in (0, limits.PKARR_EXPIRE_BATCH + 1)]
    for command in (commands.PacketDelete(b"short"), *map(PacketsPut, batches), *expiries):
        with pytest.raises(CommandError):
            validate_command(command)


def test_scan_pages_through_live_packets_in_key_order(state):
    owners = sorted(map(somebody, range(7)), key=lambda owner: owner.endpoint_id)
    puts = [put(1, *[A] * (number != 3), by=owner) for number, owner in enumerate(owners)]
    state.apply(*puts)
    live = [(each.public_key, each.payload) for each in puts[:3] + puts[4:]]
    assert (state.packets.payloads(b"", 100), state.packets.payloads(b"", 2)) == (live, live[:2])
    assert (state.packets.payloads(live[1][0], 2), state.packets.payloads(live[-1][0], 2)) == (live[2:4], [])


# --- expiring ---------------------------------------------------------------------------------


def test_stale_packets_expire_oldest_first(state):
    state.do(put(1, A, by=CAROL), 50)
    for command, seen_ms in ((put(1, A), 100), (put(1, A, by=BOB), 200), (put(1, A, by=CAROL), 300)):
        state.do(command, seen_ms)
    assert state.do(PacketsExpire(300, 0, limit=1), 400) == ExpireResult(1, True)
    assert (state.packets.get(KEY), bool(state.dns_changed)) == (None, True)
    assert state.do(PacketsExpire(300, 0, limit=9), 400) == ExpireResult(1, False)
    assert state.do(PacketsExpire(300, 0, limit=9), 400) == ExpireResult(0, False)
    assert (bool(state.dns_changed), state.count()) == (False, 1)
    assert state.packets.get(CAROL.endpoint_id) is not None  # last seen exactly at the cutoff


def test_tombstone_expires_separately_and_outlives_its_timestamp(state):
    state.do(put(900_000, A), 100)  # signed at 900 ms, by a clock that is ahead
    state.do(DELETE, 200)
    state.do(put(1_000, by=BOB), 200)
    assert state.do(PacketsExpire(ALL, 200), 300) == ExpireResult(0, False)
    assert state.do(PacketsExpire(0, 900), 300) == ExpireResult(1, False)  # Bob's: signed before it was seen
    state.expect(put(800_000, A), "OLDER", 900_000)
    assert state.do(PacketsExpire(0, 901), 300) == ExpireResult(1, False)
    assert (bool(state.dns_changed), state.count()) == (False, 0)
    assert state.events()[-1][1] != "EXPIRED"  # no event is emitted


def test_packets_and_tombstones_have_separate_retention(state):
    assert state.packets.has_expired(ALL, ALL) is False
    state.do(put(1, A), 100)
    assert (state.packets.has_expired(100, ALL), state.packets.has_expired(101, 0)) == (False, True)
    state.do(put(2), 100)
    assert (state.packets.has_expired(ALL, 100), state.packets.has_expired(0, 101)) == (False, True)


async def test_leader_expires_due_packets_in_batches():
    state = State()
    duty = state.expiry(packets_ms=1_000, tombstones_ms=5_000)
    for state.time_ms in (10, 11):
        state.apply(*(put(1, A, by=somebody(state.time_ms * 300 + number)) for number in range(300)))
    for state.now_ms, expected in ((1_010, []), (1_011, [256, 44]), (1_012, [256, 44])):
        before = state.index
        while await duty.run(state.now_ms, 0):
            pass
        assert [len(keys) for _, _, *keys in state.events(before + 1)] == expected
        assert state.index == before + len(expected)
    assert state.count() == 0
    for packets_ms, interval_ms in ((100, 100), (10_000, 1_000), (WEEK_MS, 60_000)):
        assert state.expiry(packets_ms, WEEK_MS).interval_ms == interval_ms


async def test_leader_keeps_a_tombstone_as_long_as_a_packet():
    state = State()
    duty = state.expiry(packets_ms=5_000, tombstones_ms=1_000)
    state.do(put(1, A), 10)
    state.do(DELETE, 10)
    for state.now_ms, is_kept in ((5_010, True), (5_011, False)):
        await duty.run(state.now_ms, 0)
        assert (state.packets.get(KEY) is not None) is is_kept


# --- how long a packet is served --------------------------------------------------------------


def test_dns_hides_expired_packets_by_its_own_clock(state):
    state.do(put(1, A), 5_000)
    for state.now_ms, there in ((4_000, True), (6_000, True), (6_001, False)):
        assert (state.answers(retention_ms=1_000) is not None) is there


@pytest.mark.parametrize("state", ["lmdb"], indirect=True)
def test_read_snapshot_lasts_until_released(state):
    records = state.moment(retention_ms=1_000)

    def see() -> bytes | None:
        records.release()
        assert records.packet_answers(KEY) == state.answers(retention_ms=1_000)
        return records.packet_answers(KEY)

    before = see()
    for command, time_ms in ((put(1, A), 5_000), (put(2, A, "more A 192.0.2.9"), 5_500)):
        state.do(command, time_ms)
        assert records.packet_answers(KEY) == before != see()
        before = see()
    for state.now_ms, there in ((6_500, True), (6_501, False), (0, True)):
        assert (see() is not None) is there
    state.do(DELETE)
    assert see() is None


def test_strict_ttl_serves_each_record_for_its_own_ttl(state):
    state.do(put(1, "@ 10 A 192.0.2.1", "long 20 A 192.0.2.2", "never 0 A 192.0.2.3"))
    names = ["never", "", "long"]
    for state.now_ms, over in ((0, 0), (1, 1), (10_000, 1), (10_001, 2), (20_000, 2), (20_001, 3)):
        assert (state.answers(strict_ttl=True) is None) is (over == 3)
        assert [name for name in names if state.has_address(name, strict_ttl=True)] == names[over:]
    assert (state.renewed_after_ms(strict_ttl=True), state.renewed_after_ms(retention_ms=1_000)) == (0, 100)
    assert state.renewed_after_ms() == WEEK_MS // 10  # 30,000 clients cost half a log entry a second


@pytest.mark.parametrize(
    ("ttls", "ttl_ms"),
    [([1], 30_000), ([60], 60_000), ([1_800, 7_200], 1_800_000), ([604_800], 3_600_000)],
)
def test_served_packet_is_refreshed_once_per_ttl(ttls, ttl_ms):
    state = State()
    due_ms = []
    state.do(put(1, *(f"a{ttl} {ttl} A 192.0.2.1" for ttl in ttls)), WEEK_MS)
    for state.now_ms in range(WEEK_MS, WEEK_MS + 3 * ttl_ms + 2, ttl_ms // 10):
        due_ms += [state.now_ms - WEEK_MS] * state.is_overdue(KEY)
    assert (due_ms, state.reads) == ([ttl_ms, 2 * ttl_ms, 3 * ttl_ms], 4)


def test_unserved_packet_is_never_due_and_tracking_is_bounded():
    state = State()
    state.now_ms = WEEK_MS
    assert not state.is_overdue(KEY)
    state.do(put(1))
    assert not state.is_overdue(KEY)
    state.do(put(2, A), WEEK_MS)
    for number in (*range(limits.DHT_CACHE_ENTRIES + 1), 1, 0):
        state.is_overdue(number.to_bytes(32))
    assert state.reads == 2 + limits.DHT_CACHE_ENTRIES + 2, "only the oldest is read again"


# --- change events ----------------------------------------------------------------------------


def test_each_change_emits_exactly_one_event(state):
    state.apply(put(5, A), put(5, A), put(4, A), put(6, A), put(7), put(8, A), DELETE)
    state.apply(put(1, A, by=BOB), put(1, A, by=CAROL), PacketsExpire(ALL, 0))
    bob = BOB.endpoint_id
    carol = CAROL.endpoint_id
    stored = "STORED"
    alices = {1: stored, 4: stored, 5: "UNPUBLISHED", 6: stored, 7: "DELETED"}
    others = [(8, stored, bob), (9, stored, carol), (10, "EXPIRED", *sorted((bob, carol)))]
    assert (state.events(), state.events(8)) == ([(*each, KEY) for each in alices.items()] + others, others)
    assert state.page(4, 2) == ([(4, stored, 6, KEY), (5, "UNPUBLISHED", 7, KEY)], True)
    assert state.page(99, 2) == ([], False)


def test_batched_puts_equal_sequential_puts(state):
    apart = State()
    puts = [put(5, A), put(1, A, by=BOB), put(5, A), put(4, A), put(6), put(1, A, by=CAROL)]
    together = tuple((each.public_key, each.payload) for each in puts)
    assert state.do(PacketsPut(together)) == commands.PacketsResult(tuple(map(apart.do, puts)))
    assert all(state.packets.get(key) == apart.packets.get(key) for key, _ in together)
    assert state.events() == [(1, *each) for _, *each in apart.events()]
    state.do(put(9, A))
    changes, more = state.page(1, 2)
    assert (len(changes), more) == (4, True)  # one entry's changes are never split
    assert state.page(2, 2) == ([(2, "STORED", 9, KEY)], False)
    state.do(PacketsPut(together[:1]))  # nothing changes
    assert len(state.events()) == 5


def test_compacted_events_are_reported_as_lost(state, monkeypatch):
    monkeypatch.setattr("aspen.state.packets.events.PKARR_EVENTS", 3)
    for timestamp_us in range(1, 4):
        state.do(put(timestamp_us, A))
    assert len(state.events(1)) == 3
    state.do(put(4, A))
    assert state.page(1, 10) is None
    assert [index for index, _, _ in state.events(2)] == [2, 3, 4]
