"""`ClockRewind` rewinds the state machine's clock, and clamps the timestamps that expiry is based on."""

from aspen.base.limits.format import CLOCK_REWIND_BATCH, KV_REQUEST_MS
from aspen.state.commands import ClockRewind
from aspen.state.kv.commands import KvOnce, KvReplayed, KvSet
from aspen.state.packets.commands import PacketsExpire
from tests.support.state.packet_state import State
from tests.support.state.signed_packets import KEY, A, put, somebody

NOW_MS = 1_000_000
FUTURE_MS = 9_000_000_000


def test_later_commands_get_the_right_time():
    state = State()
    state.do(put(1, A), FUTURE_MS)
    state.do(ClockRewind(), NOW_MS)
    state.do(put(2, A), NOW_MS + 1)
    assert state.packets.get(KEY).received_at_ms == NOW_MS + 1


def test_older_timestamps_stay():
    state = State()
    state.do(put(1, A), NOW_MS - 5)
    state.do(put(1, A, by=somebody(1)), FUTURE_MS)
    state.do(ClockRewind(), NOW_MS)
    assert state.packets.get(KEY).received_at_ms == NOW_MS - 5


def test_postdated_packets_are_clamped_in_batches():
    state = State()
    state.time_ms = FUTURE_MS
    state.apply(*(put(1, A, by=somebody(number)) for number in range(CLOCK_REWIND_BATCH + 1)))
    assert [state.do(ClockRewind(), NOW_MS).more for _ in range(2)] == [True, False]
    while state.do(PacketsExpire(NOW_MS + 1, 0)).more:
        pass
    assert state.count() == 0


def test_postdated_idempotency_keys_last_their_usual_time():
    state = State()
    once = KvOnce(b"request", KvSet(((b"key", b"value"),)))
    state.do(once, FUTURE_MS)
    state.do(ClockRewind(), NOW_MS)
    assert isinstance(state.do(once, NOW_MS + KV_REQUEST_MS - 1), KvReplayed)
    assert not isinstance(state.do(once, NOW_MS + KV_REQUEST_MS), KvReplayed)
