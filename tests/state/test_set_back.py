"""A state that was set back gives no revision and no log index a second time, and knows which it lost."""

from itertools import pairwise

import pytest
from one_member import OneMember

from aspen.errors import KeyValueStoreError
from aspen.limits import SET_BACK_GAP, SET_BACKS
from aspen.pkarr.core.records import build_message
from aspen.state.kv.commands import KvSet, LeaseGrant
from aspen.state.kv.reader import LmdbKv, gaps, move_on
from aspen.state.packets.commands import PacketPut
from aspen.state.packets.events import LmdbPacketEvents

NEW = 3 + SET_BACK_GAP + 1


class State(OneMember):
    @property
    def kv(self):
        return LmdbKv(self.store)

    def put(self, value):
        self.apply(KvSet(((b"k", value),)))

    def publish(self, timestamp_us):
        message = build_message(bytes(32), ["@ TXT x"])
        self.apply(PacketPut(bytes(32), bytes(64) + timestamp_us.to_bytes(8, "big") + message))
        return self.index

    def set_back(self):
        with self.store.write() as txn:
            self.index = move_on(txn, self.store.tables, self.index)

    def seen(self, after):
        """The revisions that a watch is told which has seen all up to one."""
        events = self.kv.events(after, lambda _: True, 1_000, 1 << 20)
        return [revision for revision, _ in events.batches]


@pytest.fixture
def state():
    """Set back to its third revision, and written to since."""
    state = State()
    for value in (b"1", b"2", b"3"):
        state.put(value)
    state.set_back()
    state.put(b"new")
    return state


def test_who_has_seen_no_more_than_there_is_goes_on(state):
    assert [state.seen(after) for after in (2, 3, NEW - 1, NEW)] == [[3, NEW], [NEW], [NEW], []]


@pytest.mark.parametrize("lost", [4, 1_000, NEW - 2])
def test_who_has_seen_what_was_lost_is_told_from_where_all_is_known(state, lost):
    for ask in (state.seen, lambda revision: state.kv.get(b"k", revision)):
        with pytest.raises(KeyValueStoreError.Compacted, match=f"revision {lost} was lost") as told:
            ask(lost)
        assert told.value.revision == NEW - 1
    assert state.kv.get(b"k", NEW - 1).value == b"3"


def test_it_is_told_too_when_the_history_has_moved_on(state, monkeypatch):
    monkeypatch.setattr("aspen.limits.KV_HISTORY_EVENTS", 1)
    state.put(b"newer")
    for lost in (4, NEW - 2):
        with pytest.raises(KeyValueStoreError.Compacted):
            state.seen(lost)
    assert state.seen(NEW) == [NEW + 1]


def test_leases_grow_on(state):
    seen = state.apply(LeaseGrant(1_000)).lease
    state.set_back()
    assert state.apply(LeaseGrant(1_000)).lease > seen + 1_000_000


def test_who_watched_packets_is_told():
    state = State()
    last = state.publish(1)
    state.set_back()
    new, events = state.publish(2), LmdbPacketEvents(state.store)
    assert [event.log_index for event in events.page(last + 1, 10).events] == [new]
    assert events.page(last + 2, 10) is None
    assert events.page(new - 1, 10) is None
    assert events.page(new, 10) is not None


def test_each_time_is_remembered_up_to_a_number(state):
    for _ in range(SET_BACKS):
        state.set_back()
    with state.store.read() as txn:
        known = gaps(state.store, txn)
    assert len(known) == SET_BACKS
    assert known[0].revision == NEW
    assert all(one.next_revision == two.revision for one, two in pairwise(known))
