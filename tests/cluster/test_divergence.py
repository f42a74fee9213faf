"""The periodic state hash check detects a member with corrupt data, and flags no other member."""

import asyncio

import aiohttp
import pytest

from aspen.node import Node
from tests.support.real_node import COOKIE, url_of
from tests.support.waiting import eventually

SETTINGS = {"cookie": COOKIE, "hash_check_interval_secs": 1, "dns": {"workers": 0}}


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("aspen.limits.HASH_RECHECK_MS", 50)
    monkeypatch.setattr("aspen.limits.HASH_CHECK_IDLE_FACTOR", 1)
    monkeypatch.setattr("aspen.cluster.divergence.PeriodicHashCheck.interval_ms", 20)


async def start_cluster(nodes, size: int) -> list[Node]:
    members = [await nodes.start("1", node_id=1, init=True, **SETTINGS)]
    for node_id in range(2, size + 1):
        node = await nodes.start(str(node_id), node_id=node_id, **SETTINGS)
        await members[0].control.add_learner(node_id, node.identity.endpoint_id, (node.quic_address,))
        await members[0].control.promote(node_id)
        members.append(node)
    await eventually(lambda: all(node.health.health().ready for node in members), "all are ready")
    return members


def damage(node: Node) -> None:
    with node.store.write() as txn:
        txn.put(b"stray", b"bits", db=node.store.tables["settings"])


def repair(node: Node) -> None:
    with node.store.write() as txn:
        txn.delete(b"stray", db=node.store.tables["settings"])


def state_check(node: Node):
    return next(check for check in node.health.health().checks if check.name == "state")


async def states_become(members: list[Node], *states: str) -> None:
    await eventually(
        lambda: tuple(state_check(node).status for node in members) == states, f"the states are {states}"
    )


async def test_a_diverged_member_is_not_ready(nodes):
    one, two, three = members = await start_cluster(nodes, 3)
    damage(three)
    await states_become(members, "degraded", "degraded", "unhealthy")
    health = three.health.health()
    assert (health.alive, health.ready, health.answers) == (True, False, False)
    assert two.health.health().ready
    await eventually(lambda: "node 3" in state_check(one).reason, "the leader reports node 3")
    metrics = [metric for part in one.parts.all for metric in part.metrics()]
    [diverged] = [metric for metric in metrics if metric.name == "aspen_state_diverged"]
    assert [sample.labels for sample in diverged.samples if sample.value] == [{"member": "3"}]


async def test_status_names_the_diverged_member(nodes):
    members = await start_cluster(nodes, 3)
    damage(members[2])
    await members[0].check(30_000)
    await states_become(members, "degraded", "degraded", "unhealthy")
    for node in members:
        assert [member.node_id for member in node.status_source.status().members if member.diverged] == [3]


async def test_a_diverged_member_rejects_backups(nodes):
    members = await start_cluster(nodes, 3)
    damage(members[2])
    await members[0].check(30_000)
    await states_become(members, "degraded", "degraded", "unhealthy")
    async with aiohttp.request("GET", url_of(members[2]) + "/v1/cluster/backup") as response:
        assert response.status == 503
        assert "back up another member" in await response.text()


async def test_a_diverged_leader_transfers_leadership(nodes):
    one, two, _ = await start_cluster(nodes, 3)
    damage(one)
    await one.check(30_000)
    await eventually(lambda: two.consensus.leader_id in (2, 3), "another member leads")


async def test_the_verdict_clears_when_hashes_agree(nodes):
    members = await start_cluster(nodes, 3)
    damage(members[2])
    await members[0].check(30_000)
    await states_become(members, "degraded", "degraded", "unhealthy")
    repair(members[2])
    await states_become(members, "healthy", "healthy", "healthy")


async def test_the_verdict_clears_when_the_member_is_removed(nodes):
    one, two, three = await start_cluster(nodes, 3)
    damage(three)
    await one.check(30_000)
    await one.control.remove(3)
    await states_become([one, two], "healthy", "healthy")


async def test_the_verdict_survives_a_restart(nodes):
    members = await start_cluster(nodes, 3)
    damage(members[2])
    await members[2].check(30_000)
    await states_become(members, "degraded", "degraded", "unhealthy")
    for node in members:
        await node.shutdown()
    assert state_check(await nodes.start("3", node_id=3, **SETTINGS)).status == "unhealthy"


async def test_no_member_is_flagged_without_a_majority(nodes):
    members = await start_cluster(nodes, 2)
    damage(members[1])
    await members[0].check(30_000)
    await states_become(members, "degraded", "degraded")
    assert all(node.health.health().ready for node in members)


async def test_check_repeats_for_a_member_that_missed_it(nodes, monkeypatch):
    monkeypatch.setattr("aspen.cluster.hash_check.HASH_CHECK_REPEAT_MS", 50)
    monkeypatch.setitem(SETTINGS, "hash_check_interval_secs", 0)
    one, two = await start_cluster(nodes, 2)
    with monkeypatch.context() as patched:
        patched.setattr(two.hashes.checks, "start_hashing", lambda index: None)
        missed = await one.check(0)
        await two.consensus.read_barrier()
    report = await one.check(30_000, missed.index)
    assert report.alike
    assert report.index > missed.index


async def test_concurrent_checks_reach_every_member(nodes, monkeypatch):
    monkeypatch.setattr("aspen.cluster.hash_check.HASH_CHECK_REPEAT_MS", 50)
    members = await start_cluster(nodes, 3)
    reports = await asyncio.gather(*(node.check(30_000) for node in 2 * members))
    assert all(report.alike for report in reports)
