"""What `ClusterController` promises, held to by every backend alike."""

from typing import Any

import pytest

from aspen import api
from aspen.api import AddLearnerRequest, ChangeMembershipRequest, ClusterNode, KvClient, RaftControlClient
from aspen.errors import ControlPlaneError, KeyValueStoreError
from aspen.identity import Identity

WRITE = api.WriteCommand.Set("k", "v")
NOWHERE, STRANGER = "127.0.0.1:1", Identity.generate().z32


def give_up_soon(patch: pytest.MonkeyPatch) -> None:
    """Don't wait long for a quorum that isn't there."""
    patch.setattr("aspen.limits.RAFT_PROPOSE_MS", 200)
    patch.setattr("aspen.limits.RAFT_READ_MS", 200)


async def all_raise(error: Any, *attempts: Any, match: str | None = None) -> None:
    for attempt in attempts:
        with pytest.raises(error, match=match):
            await attempt


async def joined(backend: Any, through: RaftControlClient) -> RaftControlClient:
    """A learner more, that has heard of the cluster."""
    node = await backend.start()
    await through.add_learner(AddLearnerRequest(backend.named(node)))
    await backend.until(lambda: bool(node.control.member.roster.members))
    return RaftControlClient(node)


async def test_before_init_there_is_nothing(backend, monkeypatch):
    give_up_soon(monkeypatch)
    node = await backend.start()
    control, kv = RaftControlClient(node), KvClient(node)
    await all_raise(
        ControlPlaneError.NotInitialized,
        control.current_state(),
        control.add_learner(AddLearnerRequest(backend.named(node))),
        control.change_membership(ChangeMembershipRequest([1])),
        *(change(1) for change in (control.promote, control.remove, control.transfer_leader)),
    )
    await all_raise(KeyValueStoreError.Timeout, kv.write(WRITE), kv.read("k"))


async def test_init_founds_a_cluster_once_and_only_of_what_makes_one(backend):
    node, other = await backend.start(), backend.named(await backend.start())
    control, named = RaftControlClient(node), backend.named(node)
    nameless = ClusterNode(2, named.address), ClusterNode(2, named.address, "not a key")
    seconds = named, ClusterNode(0, named.address, other.endpoint_id), *nameless
    wrong = [], [other], [ClusterNode(1, "no port", named.endpoint_id)], *([named, one] for one in seconds)
    await all_raise(
        ControlPlaneError.InvalidRequest, *(control.init(api.InitRequest(each)) for each in wrong)
    )
    state = await control.init(api.InitRequest([ClusterNode(1, named.address)]))
    assert state == await control.current_state()
    assert (state.node_id, state.leader_id, state.members, state.learners) == (1, 1, (1,), ())
    assert (state.nodes, state.term > 0) == ((named,), True)
    await all_raise(ControlPlaneError.InvalidRequest, control.init(api.InitRequest([named])))


async def test_three_members_agree_and_one_may_be_missing(backend, found):
    nodes = await found(3)
    for node in nodes:
        await KvClient(node).write(WRITE)
        state = await RaftControlClient(node).current_state()
        assert (state.members, state.nodes) == ((1, 2, 3), tuple(map(backend.named, nodes)))
        read = KvClient(node).read("k", api.Consistency.LEADER)
        if node.node_id == state.leader_id:
            assert (await read).value == b"v"
        else:
            await all_raise(KeyValueStoreError.NotLeader, read)
    control = RaftControlClient(nodes[0])
    before = await control.current_state()
    await control.add_learner(AddLearnerRequest(backend.named(nodes[1])))
    await control.promote(2)
    await control.change_membership(ChangeMembershipRequest([3, 2, 1]))
    await control.transfer_leader(before.leader_id)
    assert await control.current_state() == before, "what is so already is done"
    await backend.crash(nodes[0])
    await backend.until(lambda: all(node.control.member.leader_id in (2, 3) for node in nodes[1:]))
    for node in nodes[1:]:
        await KvClient(node).write(WRITE)
    assert (await RaftControlClient(nodes[1]).remove(1)).members == (2, 3)
    anew = ClusterNode(1, NOWHERE, STRANGER)  # a removed id can be given to another
    assert anew in (await RaftControlClient(nodes[1]).add_learner(AddLearnerRequest(anew))).nodes


async def test_growing_and_shrinking(backend, found):
    (first,) = await found(1)
    one, kv = RaftControlClient(first), KvClient(first)
    await kv.write(WRITE)
    two, three = await joined(backend, one), await joined(backend, one)
    state = await one.current_state()
    assert (state.members, state.learners) == ((1,), (2, 3))
    state = await three.change_membership(ChangeMembershipRequest([1, 2, 3]))
    assert (state.members, state.learners) == ((1, 2, 3), ())
    assert (await KvClient(backend.nodes[2]).read("k")).value == b"v"
    state = await two.change_membership(ChangeMembershipRequest([2, 3]))
    assert state.members == tuple(member.node_id for member in state.nodes) == (2, 3)
    assert state.leader_id in (2, 3), "the leader is among those that go: another leads at once"
    await KvClient(backend.nodes[1]).write(WRITE)
    await backend.until(lambda: bool(first.control.member.removed))
    await all_raise(KeyValueStoreError.Timeout, kv.read("k"), match="removed")
    await all_raise(ControlPlaneError.Failed, one.promote(1), match="removed")
    assert (await kv.read("k", api.Consistency.STALE)).value == b"v"


async def test_promote_transfer_remove_and_move(backend, found):
    one, two = await found(2, RaftControlClient)
    three = await joined(backend, two)
    assert (await three.promote(3)).members == (1, 2, 3)
    assert [(await one.transfer_leader(n)).leader_id for n in (3, 2, 3)] == [3, 2, 3]
    assert (await one.remove(3)).members == (1, 2)
    await KvClient(backend.nodes[0]).write(WRITE)
    moved = ClusterNode(2, "127.0.0.7:1,[::1]:1", backend.nodes[1].identity.z32)
    state = await one.add_learner(AddLearnerRequest(moved))
    assert (state.nodes[1], state.members) == (moved, (1, 2))


async def test_membership_refuses_what_makes_no_sense(backend, found):
    control, _ = await found(2, RaftControlClient)
    taken = (2, NOWHERE, STRANGER), (9, NOWHERE, backend.nodes[1].identity.z32)
    learners = *taken, (0, NOWHERE, STRANGER), (9, NOWHERE), (9, "127.0.0.1", STRANGER)
    await all_raise(
        ControlPlaneError.InvalidRequest,
        *(control.add_learner(AddLearnerRequest(ClusterNode(*learner))) for learner in learners),
        *(control.change_membership(ChangeMembershipRequest(voters)) for voters in ([], [1, 9])),
        *(change(9) for change in (control.promote, control.remove, control.transfer_leader)),
    )
    assert (await control.current_state()).members == (1, 2)


async def test_the_last_voter_stays_and_a_learner_that_is_not_there_never_gets_a_vote(backend, found):
    (node,) = await found(1)
    control = RaftControlClient(node)
    await all_raise(ControlPlaneError.InvalidRequest, control.remove(1), match="last voter")
    assert (await control.add_learner(AddLearnerRequest(ClusterNode(2, NOWHERE, STRANGER)))).learners == (2,)
    with pytest.raises(ControlPlaneError.Timeout, match="caught up"):
        await control.change_membership(ChangeMembershipRequest([1, 2], timeout_ms=200))
    assert (await control.current_state()).members == (1,)
    await KvClient(node).write(WRITE)
    assert (await control.remove(2)).nodes == (backend.named(node),)


async def test_without_a_quorum_the_outcome_is_unknown_or_nothing_happened(backend, found, monkeypatch):
    nodes = await found(3)
    leader = nodes.pop((await RaftControlClient(nodes[0]).current_state()).leader_id - 1)
    control, kv = RaftControlClient(leader), KvClient(leader)
    await kv.write(api.WriteCommand.Set("k", "1"))
    for node in nodes:
        await backend.crash(node)
    give_up_soon(monkeypatch)
    await all_raise((KeyValueStoreError.OutcomeUnknown, KeyValueStoreError.Timeout), kv.write(WRITE))
    await all_raise(KeyValueStoreError.Timeout, kv.read("k"))
    with pytest.raises(ControlPlaneError.Timeout, match="nothing was changed"):
        await control.change_membership(ChangeMembershipRequest([leader.node_id], timeout_ms=0))
    assert (await kv.read("k", api.Consistency.STALE)).value == b"1"
