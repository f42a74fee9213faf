"""The roster: members' keys, whose messages are accepted, and when a node trusts a removal report."""

import pytest

from aspen.raft.core import messages
from aspen.raft.core.messages import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Message
from aspen.raft.core.roster import (
    ChangeContext,
    FormerMember,
    NextKey,
    Roster,
    encode_context,
    has_valid_sender,
)
from tests.support.raft.raft_driven import CLUSTER, Node, member, roster

ALL = ConfState((1, 2, 3))


def changed(before: Roster, kind: str, node_id: int, after: ConfState = ALL, **context: tuple) -> Roster:
    single = ConfChangeSingle(ConfChangeType[f"{kind}_NODE"], node_id)
    return before.changed(ConfChangeV2((single,), context=encode_context(ChangeContext(**context))), after)


def test_the_first_member_names_the_cluster():
    assert Roster().roles == {"voters": ()}
    first = changed(Roster(), "ADD", 1, members=(member(1),))
    assert changed(first, "ADD", 2, members=(member(2, cluster_id=b"other"),)).cluster_id == CLUSTER


def test_announced_key_is_valid_alongside_the_old_key():
    both = changed(roster(), "UPDATE", 2, next_keys=(NextKey(2, b"next"),))
    assert [both.next_key(node_id) for node_id in (1, 2)] == [None, b"next"]
    assert [both.by_endpoint(key) for key in (b"key 2", b"next", b"other")] == [member(2), member(2), None]
    adopted = changed(both, "UPDATE", 2, members=(member(2, b"next"),))
    assert (adopted.member(2), adopted.next_keys) == (member(2, b"next"), ())
    assert changed(both, "REMOVE", 2, ConfState((1, 3))).next_keys == ()


def test_removed_voter_keeps_its_key_while_joint():
    joint = ConfState((1, 2), voters_outgoing=(1, 2, 3))
    leaving = changed(roster(), "REMOVE", 3, joint, members=(member(3, b"other"),))
    assert (leaving.members, leaving.removed) == (roster().members, ())
    left = leaving.changed(ConfChangeV2(), ConfState((1, 2)))
    assert (left.member(3), left.has_removed(b"key 3"), left.has_removed(b"key 2")) == (None, True, False)
    assert changed(left, "ADD", 3, members=(member(3),)).removed == ()


def test_recovered_cluster_contains_only_the_survivor():
    recovered = roster().recovered(2, b"next", b"new")
    assert recovered.members == (member(2, b"next", b"new"),)
    assert FormerMember(3, b"key 3") in recovered.removed


@pytest.mark.parametrize(
    ("voters", "kind", "leader_id", "counts"),
    [
        pytest.param((1, 9), "PROP", 1, True, id="member"),
        pytest.param((), "APP", 2, True, id="no members known"),
        pytest.param((1, 2), "APP", 0, True, id="no leader"),
        pytest.param((1, 2), "APP", 9, True, id="it leads"),
        pytest.param((1, 2), "APP", 2, False, id="another leads"),
        pytest.param((1, 2), "PROP", 0, False, id="proposal"),
    ],
)
def test_which_senders_are_accepted(voters, kind, leader_id, counts):
    assert (
        has_valid_sender(Message(messages.MessageType[kind], sender=9), roster(voters), leader_id) is counts
    )


def test_removal_report_takes_effect_after_an_election_timeout():
    node = Node()
    removal = node.driver.removal
    believed = []
    removal.applied(roster())
    for _ in range(4):
        removal.reported()
        believed.append(not removal.may_tick(leads=False))
        node.time_s += node.driver.election_timeout_s / 2
    assert believed == [False, False, True, True]
    assert removal.removed_ms == node.driver.election_timeout_s * 1_000
    assert node.log["node_removed"] == [{"source": "another member"}]
