"""In-process nodes with a full or stalled disk: leadership, status reporting and replacement."""

import asyncio

import aiohttp
import pytest

from aspen.errors import ControlPlaneError
from aspen.state.settings import SettingPut
from tests.support.discovery.whole_nodes import voters
from tests.support.real_node import COOKIE, settled, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough


async def three_voters(nodes, **settings) -> list:
    """Start three voters and return them, the leader first."""
    first = await nodes.bootstrap("1")
    for name in "23":
        await nodes.start(name, cookie=COOKIE, ticket=first.discovery.ticket(), **settings)
    await eventually(lambda: all(len(voters(node)) == 3 for node in nodes.started))
    await settled(*nodes.started)
    return sorted(nodes.started, key=lambda node: not node.consensus.is_leader)


async def get(node, path: str) -> tuple[int, str]:
    async with aiohttp.request("GET", url_of(node) + path) as response:
        return response.status, await response.text()


def faults_seen_by(node) -> dict[int, str]:
    return {
        member.node_id: member.disk_fault
        for member in node.status_source.status().members
        if member.disk_fault
    }


@pytest.mark.parametrize("fault", ["full", "stalled"])
async def test_every_member_shows_a_disk_fault_in_a_quiet_cluster(nodes, disks, fault):
    leader, failed, other = members = await three_voters(nodes)
    disks.fail(failed, fault)
    await eventually(lambda: all(faults_seen_by(node) == {failed.node_id: fault} for node in members))
    assert [node.status_source.status().failure_tolerance for node in members] == [0, 0, 0]
    assert (await get(failed, "/readyz"))[0] == 503
    assert f"has a {fault} disk: 2 of 3 voters can write" in (await get(other, "/health"))[1]
    metrics = (await get(other, "/metrics"))[1]
    assert f'aspen_raft_member_disk_fault{{peer="{failed.node_id}"}} 1.0' in metrics
    assert "aspen_raft_failure_tolerance 0.0" in metrics
    with pytest.raises(ControlPlaneError.Failed, match="unable to write to disk"):
        await leader.control.transfer_leader(failed.node_id)
    disks.heal()
    await eventually(lambda: all(node.status_source.status().failure_tolerance == 1 for node in members))


async def test_dns_answers_go_stale_during_a_disk_fault(nodes, disks):
    await three_voters(nodes, dns={"workers": 0, "max_stale_ms": 500, "stale_answers": "refuse"})
    follower = next(node for node in nodes.started[1:] if not node.consensus.is_leader)
    await eventually(lambda: follower.health.health().answers)
    disks.fail(follower, "full")
    await eventually(lambda: not follower.health.health().answers)
    disks.heal()
    await eventually(lambda: follower.health.health().answers)


async def test_leader_with_a_stalled_disk_steps_down(nodes, disks):
    leader, *others = await three_voters(nodes)
    disks.fail(leader, "stalled")
    await eventually(lambda: any(node.consensus.is_leader for node in others))
    await eventually(lambda: not leader.consensus.is_leader)


async def test_a_single_node_accepts_writes_during_a_stall(nodes, disks):
    node = await nodes.bootstrap("1")
    disks.fail(node, "stalled")
    await eventually(lambda: faults_seen_by(node))
    write = asyncio.ensure_future(node.proposer.propose(SettingPut("during", b"the stall")))
    await asyncio.sleep(0)
    disks.heal()
    await write
    assert node.consensus.driver.leaders.changes == 1


async def test_a_voter_with_a_full_disk_is_replaced(nodes, disks, fast_replacement):
    settings = {"cookie": COOKIE, "auto_cluster": 3, "replace_after_secs": 2}
    first = await nodes.start("1", **settings | {"auto_cluster": 1})
    await eventually(lambda: first.consensus.is_leader)
    for name in "234":
        await nodes.start(name, ticket=first.discovery.ticket(), **settings)
    await eventually(lambda: len(voters(first)) == 3)
    full = next(n for n in nodes.started[1:] if n.node_id in voters(first) and not n.consensus.is_leader)
    disks.fail(full, "full")
    await eventually(lambda: "has a full disk" in str(first.status_source.status().replacement))
    await eventually(lambda: set(voters(first)) == {1, 2, 3, 4} - {full.node_id})
