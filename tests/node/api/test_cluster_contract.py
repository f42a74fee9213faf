"""The `ClusterController` contract, checked against every backend."""

from typing import Any

import pytest

from aspen import api
from aspen.api import AddLearnerRequest, ChangeMembershipRequest, ClusterNode, KvClient, RaftControlClient
from aspen.errors import ControlPlaneError, KeyValueStoreError
from aspen.identity import Identity

pytestmark = pytest.mark.thorough

WRITE = api.WriteCommand.Set("k", "v")
NOWHERE = "127.0.0.1:1"
STRANGER = Identity.generate().z32


def shorten_timeouts(patch: pytest.MonkeyPatch) -> None:
    """Shorten the timeouts, so that requests fail quickly without a quorum."""
    patch.setattr("aspen.base.limits.RAFT_PROPOSE_MS", 200)
    patch.setattr("aspen.base.limits.RAFT_READ_MS", 200)


async def all_raise(error: Any, *attempts: Any, match: str | None = None) -> None:
    for attempt in attempts:
        with pytest.raises(error, match=match):
            await attempt


async def add_learner_node(backend: Any, through: RaftControlClient) -> RaftControlClient:
    """Start a node, add it as a learner, and wait until it has received the membership."""
    node = await backend.start()
    await through.add_learner(AddLearnerRequest(backend.describe(node)))
    await backend.run_until(lambda: bool(node.control.member.roster.members))
    return RaftControlClient(node)


async def test_requests_fail_before_init(backend, monkeypatch):
    shorten_timeouts(monkeypatch)
    node = await backend.start()
    control = RaftControlClient(node)
    kv = KvClient(node)
    await all_raise(
        ControlPlaneError.NotInitialized,
        control.current_state(),
        control.add_learner(AddLearnerRequest(backend.describe(node))),
        control.change_membership(ChangeMembershipRequest([1])),
        *(change(1) for change in (control.promote, control.remove, control.transfer_leader)),
    )
    await all_raise(KeyValueStoreError.Timeout, kv.write(WRITE), kv.read("k"))


async def test_init_validates_members_and_succeeds_once(backend):
    node = await backend.start()
    other = backend.describe(await backend.start())
    control = RaftControlClient(node)
    member = backend.describe(node)
    nameless = ClusterNode(2, member.address), ClusterNode(2, member.address, "not a key")
    seconds = member, ClusterNode(0, member.address, other.endpoint_id), *nameless
    wrong = [], [other], [ClusterNode(1, "no port", member.endpoint_id)], *([member, one] for one in seconds)
    await all_raise(
        ControlPlaneError.InvalidRequest, *(control.init(api.InitRequest(each)) for each in wrong)
    )
    state = await control.init(api.InitRequest([ClusterNode(1, member.address)]))
    assert state == await control.current_state()
    assert (state.node_id, state.leader_id, state.members, state.learners) == (1, 1, (1,), ())
    assert (state.nodes, state.term > 0) == ((member,), True)
    await all_raise(ControlPlaneError.InvalidRequest, control.init(api.InitRequest([member])))


async def test_three_members_tolerate_one_failure(backend, new_cluster):
    nodes = await new_cluster(3)
    for node in nodes:
        await KvClient(node).write(WRITE)
        state = await RaftControlClient(node).current_state()
        assert (state.members, state.nodes) == ((1, 2, 3), tuple(map(backend.describe, nodes)))
        read = KvClient(node).read("k", api.Consistency.LEADER)
        if node.node_id == state.leader_id:
            assert (await read).value == b"v"
        else:
            await all_raise(KeyValueStoreError.NotLeader, read)
    control = RaftControlClient(nodes[0])
    before = await control.current_state()
    await control.add_learner(AddLearnerRequest(backend.describe(nodes[1])))
    await control.promote(2)
    await control.change_membership(ChangeMembershipRequest([3, 2, 1]))
    await control.transfer_leader(before.leader_id)
    assert await control.current_state() == before, "requests for the current state are no-ops"
    await backend.crash(nodes[0])
    await backend.run_until(lambda: all(node.control.member.leader_id in (2, 3) for node in nodes[1:]))
    for node in nodes[1:]:
        await KvClient(node).write(WRITE)
    assert (await RaftControlClient(nodes[1]).remove(1)).members == (2, 3)
    replacement = ClusterNode(1, NOWHERE, STRANGER)  # the ID of a removed member can be reused
    assert (
        replacement in (await RaftControlClient(nodes[1]).add_learner(AddLearnerRequest(replacement))).nodes
    )


async def test_cluster_grows_and_shrinks(backend, new_cluster):
    (first,) = await new_cluster(1)
    one = RaftControlClient(first)
    kv = KvClient(first)
    await kv.write(WRITE)
    two = await add_learner_node(backend, one)
    three = await add_learner_node(backend, one)
    state = await one.current_state()
    assert (state.members, state.learners) == ((1,), (2, 3))
    state = await three.change_membership(ChangeMembershipRequest([1, 2, 3]))
    assert (state.members, state.learners) == ((1, 2, 3), ())
    assert (await KvClient(backend.nodes[2]).read("k")).value == b"v"
    state = await two.change_membership(ChangeMembershipRequest([2, 3]))
    assert state.members == tuple(member.node_id for member in state.nodes) == (2, 3)
    assert state.leader_id in (2, 3), "removing the leader must transfer leadership immediately"
    await KvClient(backend.nodes[1]).write(WRITE)
    await backend.run_until(lambda: bool(first.control.member.removed))
    await all_raise(KeyValueStoreError.Timeout, kv.read("k"), match="removed")
    await all_raise(ControlPlaneError.Failed, one.promote(1), match="removed")
    assert (await kv.read("k", api.Consistency.STALE)).value == b"v"


async def test_promote_transfer_remove_and_move(backend, new_cluster):
    one, two = await new_cluster(2, RaftControlClient)
    three = await add_learner_node(backend, two)
    assert (await three.promote(3)).members == (1, 2, 3)
    assert [(await one.transfer_leader(n)).leader_id for n in (3, 2, 3)] == [3, 2, 3]
    assert (await one.remove(3)).members == (1, 2)
    await KvClient(backend.nodes[0]).write(WRITE)
    moved = ClusterNode(2, "127.0.0.7:1,[::1]:1", backend.nodes[1].identity.z32)
    state = await one.add_learner(AddLearnerRequest(moved))
    assert (state.nodes[1], state.members) == (moved, (1, 2))


async def test_invalid_membership_changes_are_rejected(backend, new_cluster):
    control, _ = await new_cluster(2, RaftControlClient)
    taken = (2, NOWHERE, STRANGER), (9, NOWHERE, backend.nodes[1].identity.z32)
    learners = *taken, (0, NOWHERE, STRANGER), (9, NOWHERE), (9, "127.0.0.1", STRANGER)
    await all_raise(
        ControlPlaneError.InvalidRequest,
        *(control.add_learner(AddLearnerRequest(ClusterNode(*learner))) for learner in learners),
        *(control.change_membership(ChangeMembershipRequest(voters)) for voters in ([], [1, 9])),
        *(change(9) for change in (control.promote, control.remove, control.transfer_leader)),
    )
    assert (await control.current_state()).members == (1, 2)


async def test_last_voter_stays_and_unreachable_learner_is_not_promoted(backend, new_cluster):
    (node,) = await new_cluster(1)
    control = RaftControlClient(node)
    await all_raise(ControlPlaneError.InvalidRequest, control.remove(1), match="last voter")
    assert (await control.add_learner(AddLearnerRequest(ClusterNode(2, NOWHERE, STRANGER)))).learners == (2,)
    with pytest.raises(ControlPlaneError.Timeout, match="caught up"):
        await control.change_membership(ChangeMembershipRequest([1, 2], timeout_ms=200))
    assert (await control.current_state()).members == (1,)
    await KvClient(node).write(WRITE)
    assert (await control.remove(2)).nodes == (backend.describe(node),)


async def test_requests_fail_without_quorum(backend, new_cluster, monkeypatch):
    nodes = await new_cluster(3)
    leader = nodes.pop((await RaftControlClient(nodes[0]).current_state()).leader_id - 1)
    control = RaftControlClient(leader)
    kv = KvClient(leader)
    await kv.write(api.WriteCommand.Set("k", "1"))
    for node in nodes:
        await backend.crash(node)
    shorten_timeouts(monkeypatch)
    await all_raise((KeyValueStoreError.OutcomeUnknown, KeyValueStoreError.Timeout), kv.write(WRITE))
    await all_raise(KeyValueStoreError.Timeout, kv.read("k"))
    with pytest.raises(ControlPlaneError.Timeout, match="nothing was changed"):
        await control.change_membership(ChangeMembershipRequest([leader.node_id], timeout_ms=0))
    assert (await kv.read("k", api.Consistency.STALE)).value == b"1"
