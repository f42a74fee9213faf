"""A rolled-back state never reuses a revision or log index, and records which ones it lost."""

from itertools import pairwise

import pytest

from aspen.cluster.numbering import ROLLBACK_GAP
from aspen.errors import KeyValueStoreError
from aspen.state.kv.commands import LeaseGrant
from aspen.state.kv.revisions import ROLLBACKS_KEPT
from tests.support.state.state_member import Member, packet

NEW = 3 + ROLLBACK_GAP + 1


class State(Member):
    def seen(self, after):
        """Return the revisions delivered to a watch that resumes after the given revision."""
        return [revision for revision, _ in self.changes(after).batches]


@pytest.fixture
def state():
    """A state that was rolled back to its third revision and then written to."""
    state = State()
    for value in "123":
        state.put(k=value)
    state.set_back()
    state.put(k="new")
    return state


@pytest.mark.parametrize("lost", [4, 1_000, NEW - 2])
def test_watcher_of_lost_revisions_gets_a_resume_point(state, lost):
    for ask in (state.seen, lambda revision: state.get(b"k", revision)):
        with pytest.raises(KeyValueStoreError.Compacted, match=f"revision {lost} was lost") as raised:
            ask(lost)
        assert raised.value.revision == NEW - 1
    assert state.get(b"k", NEW - 1).value == b"3"


def test_only_watchers_of_surviving_revisions_can_resume(state, monkeypatch):
    assert [state.seen(after) for after in (2, 3, NEW - 1, NEW)] == [[3, NEW], [NEW], [NEW], []]
    monkeypatch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", 1)
    state.put(k="newer")
    for lost in (4, NEW - 2):
        with pytest.raises(KeyValueStoreError.Compacted):
            state.seen(lost)
    assert state.seen(NEW) == [NEW + 1]


def test_lease_ids_keep_increasing(state):
    seen = state.apply(LeaseGrant(1_000)).lease
    state.set_back()
    assert state.apply(LeaseGrant(1_000)).lease > seen + 1_000_000


def test_packet_watchers_are_notified():
    state = State()
    state.apply(packet(1))
    state.set_back()
    state.apply(packet(2))
    assert [event.log_index for event in state.packet_events(2, 10).events] == [state.index]
    assert state.packet_events(3, 10) is state.packet_events(state.index - 1, 10) is None
    assert state.packet_events(state.index, 10) is not None


def test_rollbacks_are_recorded_up_to_a_limit(state):
    *_, known = (state.set_back() for _ in range(ROLLBACKS_KEPT))
    assert len(known) == ROLLBACKS_KEPT
    assert known[0].revision == NEW
    assert all(one.next_revision == two.revision for one, two in pairwise(known))
