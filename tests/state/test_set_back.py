"""A state that was set back gives no revision and no log index a second time, and knows which it lost."""

from itertools import pairwise

import pytest

from aspen.errors import KeyValueStoreError
from aspen.limits import ROLLBACK_GAP, ROLLBACKS_KEPT
from aspen.state.kv.commands import LeaseGrant
from tests.support.state.state_member import Member, packet

NEW = 3 + ROLLBACK_GAP + 1


class State(Member):
    def seen(self, after):
        """The revisions that a watch is told which has seen all up to one."""
        return [revision for revision, _ in self.changes(after).batches]


@pytest.fixture
def state():
    """Set back to its third revision, and written to since."""
    state = State()
    for value in "123":
        state.put(k=value)
    state.set_back()
    state.put(k="new")
    return state


@pytest.mark.parametrize("lost", [4, 1_000, NEW - 2])
def test_who_has_seen_what_was_lost_is_told_from_where_all_is_known(state, lost):
    for ask in (state.seen, lambda revision: state.get(b"k", revision)):
        with pytest.raises(KeyValueStoreError.Compacted, match=f"revision {lost} was lost") as told:
            ask(lost)
        assert told.value.revision == NEW - 1
    assert state.get(b"k", NEW - 1).value == b"3"


def test_only_who_has_seen_no_more_than_there_is_goes_on_also_when_the_history_moves_on(state, monkeypatch):
    assert [state.seen(after) for after in (2, 3, NEW - 1, NEW)] == [[3, NEW], [NEW], [NEW], []]
    monkeypatch.setattr("aspen.limits.format.KV_HISTORY_EVENTS", 1)
    state.put(k="newer")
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
    state.apply(packet(1))
    state.set_back()
    state.apply(packet(2))
    assert [event.log_index for event in state.packet_events(2, 10).events] == [state.index]
    assert state.packet_events(3, 10) is state.packet_events(state.index - 1, 10) is None
    assert state.packet_events(state.index, 10) is not None


def test_each_time_is_remembered_up_to_a_number(state):
    *_, known = (state.set_back() for _ in range(ROLLBACKS_KEPT))
    assert len(known) == ROLLBACKS_KEPT
    assert known[0].revision == NEW
    assert all(one.next_revision == two.revision for one, two in pairwise(known))
