"""Member key rotation: the roster at each step, invalid requests, and older encodings."""

import msgspec
import pytest

from aspen.errors import ControlPlaneError
from aspen.raft.core.admission import AddLearner, AdoptKey, AnnounceKey, ChangeContext
from aspen.raft.core.messages import ConfState
from aspen.raft.core.roster import Member, NextKey, Roster, decode_context, decode_roster, encode_roster

CLUSTER = b"C" * 16
OLD, NEW, OTHER, STRANGER = (bytes([n]) * 32 for n in (1, 2, 3, 4))
VOTERS = ConfState(voters=(1, 2))
ADDRESS = (("192.0.2.1", 7300),)


def roster(**changes: object) -> Roster:
    members = (Member(1, OLD, ADDRESS, CLUSTER), Member(2, OTHER, (), CLUSTER))
    return msgspec.structs.replace(Roster(CLUSTER, VOTERS, members), **changes)


def announced() -> Roster:
    return roster().changed(AnnounceKey(1, NEW).change(roster()), VOTERS)


def test_adopted_key_replaces_the_old_key():
    found = announced().changed(AdoptKey(1, NEW).change(announced()), VOTERS)
    assert found.member(1) == Member(1, NEW, ADDRESS, CLUSTER)
    assert found.next_keys == ()
    assert found.by_endpoint(OLD) is None
    assert found.has_removed(OLD)
    assert found.conf_state == VOTERS
    assert AdoptKey(1, NEW).change(found) is None
    assert AnnounceKey(1, NEW).change(found) is None


def test_new_announcement_replaces_a_pending_key():
    found = announced().changed(AnnounceKey(1, STRANGER).change(announced()), VOTERS)
    assert found.next_keys == (NextKey(1, STRANGER),)
    assert found.by_endpoint(NEW) is None


@pytest.mark.parametrize(
    ("plan", "before", "says"),
    [
        (AnnounceKey(9, NEW), roster(), "9 is not a member"),
        (AnnounceKey(1, OTHER), roster(), "bound to node 2"),
        (AnnounceKey(2, NEW), announced(), "bound to node 1"),
        (AdoptKey(1, NEW), roster(), "not announced this key"),
        (AdoptKey(1, STRANGER), announced(), "not announced this key"),
        (AddLearner(3, NEW, ()), announced(), "bound to node 1"),
        (AddLearner(1, NEW, ()), announced(), "bound to another key"),
    ],
)
def test_invalid_key_changes_are_rejected(plan, before, says):
    with pytest.raises(ControlPlaneError.InvalidRequest, match=says):
        plan.change(before)


def test_old_rosters_and_contexts_are_decoded():
    """Data written before the trailing field was added decodes without a value for it."""
    older = msgspec.msgpack.encode(msgspec.msgpack.decode(encode_roster(roster()))[:6])
    assert decode_roster(older) == roster()
    context = msgspec.msgpack.encode([[], b"id", [1, 2]])
    assert decode_context(context) == ChangeContext((), b"id", (1, 2))
