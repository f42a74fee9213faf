"""Feature levels in a mixed-version cluster: a command is proposed only if every member can apply it."""

import asyncio

import msgspec
import pytest

from aspen.errors import ProposalError, StorageError
from aspen.state.kv.commands import KvSet
from aspen.state.level import BOUND_PROPOSALS_LEVEL, LEVEL, LEVELS, MEMBER_LEVELS, cluster_level, member_level
from tests.support.driver.in_process import put
from tests.support.real_node import real_node


async def test_cluster_level_is_the_minimum_of_its_members(members):
    leader, old, new = members.values()
    for member in (new, leader, new, leader):
        await member.announce(2)
    assert [member_level(leader.settings, node_id) for node_id in members] == [2, 1, 2]
    assert cluster_level(leader.settings) == 1
    await old.announce(2)
    await old.announce(2)
    await leader.consensus.read_barrier()
    assert cluster_level(leader.settings) == 1  # only the leader raises it
    await leader.announce(2)
    assert cluster_level(leader.settings) == 2


@pytest.mark.parametrize("incarnation", [None, "another"], ids=["stopped", "restarted"])
async def test_level_waits_for_a_member_that_may_have_been_rolled_back(members, leader, incarnation):
    for node_id in (2, 3):
        await members[node_id].announce(2)
    await leader.consensus.read_barrier()
    await leader.announce(2, incarnations={3: incarnation})
    assert cluster_level(leader.settings) == 1
    await members[3].announce(2, incarnation="another")
    await leader.consensus.read_barrier()
    await leader.announce(2, incarnations={3: "another"})
    assert cluster_level(leader.settings) == 2


async def test_level_1_members_need_no_announcement(members, leader):
    before = leader.driver.raw.commit_index
    for member in members.values():
        await member.announce(1)
    assert leader.driver.raw.commit_index == before


async def test_unsupported_command_is_not_proposed(monkeypatch, lone):
    monkeypatch.setitem(LEVELS, KvSet, 2)
    with pytest.raises(ProposalError, match="needs feature level 2, but the cluster is at level 1"):
        await put(lone, b"k", b"v")
    await lone.announce(2)
    await put(lone, b"k", b"v")


async def test_member_halts_on_newer_command(lone):
    """If the member skipped the command, its state would diverge from that of newer members."""
    await put(lone, b"before", b"yes")
    doomed = asyncio.ensure_future(lone.consensus.propose(msgspec.msgpack.encode([79, b"x"])))
    await lone.until(lambda: bool(lone.failures))
    (failure,) = lone.failures
    assert isinstance(failure, StorageError)
    assert "that this version of Aspen doesn't know" in str(failure)
    assert lone.kv.get(b"before") is not None
    with pytest.raises(ProposalError):
        await doomed


async def test_members_announce_themselves_until_removed(members, leader):
    other = members[2]
    await other.announce(LEVEL, b"0.0.0.0:8080", name="db-1", version="0.2.0")
    index = other.driver.raw.commit_index
    await other.announce(LEVEL, b"0.0.0.0:8080", name="db-1", version="0.2.0")
    assert other.driver.raw.commit_index == index  # it is stored once
    await leader.until(lambda: leader.knows_of(2) == ("db-1", "0.2.0"))
    assert leader.settings.get("dashboard/2") == b"0.0.0.0:8080"
    await leader.control.remove(2)
    await leader.announce(LEVEL)
    assert {name.rpartition("/")[2] for name in leader.settings.under("")} == {"1"}


async def test_proposals_are_not_bound_while_a_voter_is_older_than_the_cluster(tmp_path):
    async with real_node(tmp_path) as node:
        assert node.consensus.driver.binds_proposals
        await node.proposer.propose(MEMBER_LEVELS.put(node.node_id, BOUND_PROPOSALS_LEVEL - 1))
        assert not node.consensus.driver.binds_proposals
