"""Followers learn the commit index from the next append, or from a separate, slightly delayed notice."""

from unittest.mock import Mock

import pytest

from aspen.raft.core.messages import Entry, Message, MessageType
from aspen.raft.shell.commit_notices import RAFT_COMMIT_NOTICE_BYPASS_MS, RAFT_COMMIT_NOTICE_MS, CommitNotices


class Leader:
    """A leader's commit notices, with a clock that the test controls."""

    def __init__(self):
        self.now_s = 100.0
        self.sent = []
        self.is_changing = False
        self._timers = []

        def now_s():
            return self.now_s

        def is_changing():
            return self.is_changing

        self.notices = CommitNotices(self.sent.extend, self._call_later, now_s, is_changing)

    def _call_later(self, delay_s, act):
        timer = Mock(due_s=self.now_s + delay_s, act=act)
        timer.cancel.return_value = None  # compiled code checks the type of the result
        self._timers.append(timer)
        return timer

    def passes(self, ms):
        self.now_s += ms / 1000
        for timer in [timer for timer in self._timers if timer.due_s <= self.now_s]:
            self._timers.remove(timer)
            if not timer.cancel.called:
                timer.act()

    def took(self):
        """Return the messages sent since the last call."""
        sent = list(self.sent)
        self.sent[:] = []
        return sent


@pytest.fixture
def leader():
    return Leader()


def notice(to, commit):
    return Message(MessageType.APP, to=to, sender=1, term=1, index=commit, commit=commit)


def append(to, commit):
    return Message(MessageType.APP, to=to, sender=1, term=1, commit=commit, entries=(Entry(1, commit + 1),))


def test_notice_is_sent_after_a_short_delay(leader):
    leader.notices.send_or_delay([notice(2, 5), notice(3, 5)])
    leader.passes(RAFT_COMMIT_NOTICE_MS - 1)
    assert leader.took() == []
    leader.passes(2)
    assert leader.took() == [notice(2, 5), notice(3, 5)]
    leader.passes(1_000)
    assert leader.took() == []


def test_next_append_replaces_the_notice(leader):
    leader.notices.send_or_delay([notice(2, 5), notice(3, 5)])
    leader.notices.send_or_delay([append(2, 5)])
    assert leader.took() == [append(2, 5)]
    leader.passes(RAFT_COMMIT_NOTICE_MS + 1)
    assert leader.took() == [notice(3, 5)]


def test_latest_notice_wins_and_gets_the_full_delay(leader):
    for commit in range(5, 9):
        leader.notices.send_or_delay([notice(2, commit)])
        leader.notices.send_or_delay([append(2, commit)])
        leader.passes(RAFT_COMMIT_NOTICE_MS - 1)
    assert leader.took() == [append(2, commit) for commit in range(5, 9)]
    leader.notices.send_or_delay([notice(2, 9)])
    leader.notices.send_or_delay([notice(2, 10)])
    leader.passes(RAFT_COMMIT_NOTICE_MS + 1)
    assert leader.took() == [notice(2, 10)]


def test_other_messages_are_not_delayed(leader):
    others = [Message(kind, to=2, sender=1) for kind in (MessageType.HEARTBEAT, MessageType.APP_RESP)]
    leader.notices.send_or_delay([notice(2, 5), *others])
    assert leader.took() == others


@pytest.mark.parametrize("question", [MessageType.PROP, MessageType.READ_INDEX])
def test_waiting_follower_is_notified_immediately(leader, question):
    leader.notices.send_or_delay([notice(2, 5), notice(3, 5)])
    leader.notices.on_message(Message(question, to=1, sender=2))
    assert leader.took() == [notice(2, 5)]
    leader.notices.send_or_delay([notice(2, 6), notice(3, 6)])
    assert leader.took() == [notice(2, 6)]
    leader.passes(RAFT_COMMIT_NOTICE_BYPASS_MS + 1)
    assert leader.took() == [notice(3, 6)]
    leader.notices.send_or_delay([notice(2, 7)])
    assert leader.took() == []


def test_no_delay_during_membership_change(leader):
    leader.is_changing = True
    leader.notices.send_or_delay([notice(2, 5)])
    assert leader.took() == [notice(2, 5)]


def test_stopped_node_sends_no_notices(leader):
    leader.notices.send_or_delay([notice(2, 5)])
    leader.notices.cancel()
    leader.passes(1_000)
    assert leader.took() == []
