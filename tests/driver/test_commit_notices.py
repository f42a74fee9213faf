"""Followers hear of the commit index by the next append, or a little later by a message of its own."""

from unittest.mock import Mock

import pytest

from aspen.limits import RAFT_COMMIT_ASKED_MS, RAFT_COMMIT_NOTICE_MS
from aspen.raft.core.messages import Entry, Message, MessageType
from aspen.raft.node.commit_notices import CommitNotices


class Leader:
    """Its notices, with a clock that the test moves."""

    def __init__(self):
        self.now_s = 100.0
        self.sent = []
        self.is_changing = False
        self._timers = []
        now_s, is_changing = lambda: self.now_s, lambda: self.is_changing
        self.notices = CommitNotices(self.sent.extend, self._call_later, now_s, is_changing)

    def _call_later(self, delay_s, act):
        timer = Mock(due_s=self.now_s + delay_s, act=act)
        self._timers.append(timer)
        return timer

    def passes(self, ms):
        self.now_s += ms / 1000
        for timer in [timer for timer in self._timers if timer.due_s <= self.now_s]:
            self._timers.remove(timer)
            if not timer.cancel.called:
                timer.act()

    def took(self):
        """What was sent since the last call."""
        sent, self.sent[:] = list(self.sent), []
        return sent


@pytest.fixture
def leader():
    return Leader()


def notice(to, commit):
    return Message(MessageType.APP, to=to, sender=1, term=1, index=commit, commit=commit)


def append(to, commit):
    return Message(MessageType.APP, to=to, sender=1, term=1, commit=commit, entries=(Entry(1, commit + 1),))


def test_a_notice_leaves_after_a_few_milliseconds(leader):
    leader.notices.pass_on([notice(2, 5), notice(3, 5)])
    leader.passes(RAFT_COMMIT_NOTICE_MS - 1)
    assert leader.took() == []
    leader.passes(2)
    assert leader.took() == [notice(2, 5), notice(3, 5)]
    leader.passes(1_000)
    assert leader.took() == []


def test_the_next_append_takes_its_place(leader):
    leader.notices.pass_on([notice(2, 5), notice(3, 5)])
    leader.notices.pass_on([append(2, 5)])
    assert leader.took() == [append(2, 5)]
    leader.passes(RAFT_COMMIT_NOTICE_MS + 1)
    assert leader.took() == [notice(3, 5)]


def test_each_notice_has_its_whole_time_and_the_last_one_counts(leader):
    for commit in range(5, 9):
        leader.notices.pass_on([notice(2, commit)])
        leader.notices.pass_on([append(2, commit)])
        leader.passes(RAFT_COMMIT_NOTICE_MS - 1)
    assert leader.took() == [append(2, commit) for commit in range(5, 9)]
    leader.notices.pass_on([notice(2, 9)])
    leader.notices.pass_on([notice(2, 10)])
    leader.passes(RAFT_COMMIT_NOTICE_MS + 1)
    assert leader.took() == [notice(2, 10)]


def test_all_other_messages_leave_at_once(leader):
    others = [Message(kind, to=2, sender=1) for kind in (MessageType.HEARTBEAT, MessageType.APP_RESP)]
    leader.notices.pass_on([notice(2, 5), *others])
    assert leader.took() == others


@pytest.mark.parametrize("question", [MessageType.PROP, MessageType.READ_INDEX])
def test_a_follower_that_has_asked_is_told_at_once(leader, question):
    leader.notices.pass_on([notice(2, 5), notice(3, 5)])
    leader.notices.received(Message(question, to=1, sender=2))
    assert leader.took() == [notice(2, 5)]
    leader.notices.pass_on([notice(2, 6), notice(3, 6)])
    assert leader.took() == [notice(2, 6)]
    leader.passes(RAFT_COMMIT_ASKED_MS + 1)
    assert leader.took() == [notice(3, 6)]
    leader.notices.pass_on([notice(2, 7)])
    assert leader.took() == []


def test_nothing_waits_while_members_change(leader):
    leader.is_changing = True
    leader.notices.pass_on([notice(2, 5)])
    assert leader.took() == [notice(2, 5)]


def test_a_node_that_stops_sends_nothing_more(leader):
    leader.notices.pass_on([notice(2, 5)])
    leader.notices.cancel()
    leader.passes(1_000)
    assert leader.took() == []
