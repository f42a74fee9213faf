"""The deterministic cluster, and lease expiry in simulated time. Clock skew must never expire a lease
early."""

import os
import random
import subprocess
import sys

import pytest

from aspen.api import ClusterNode, Consistency, InitRequest, KvClient, RaftControlClient, WriteCommand
from aspen.config import ClusterBootstrapConfig, ControlBackend
from aspen.deterministic import DeterministicCluster
from aspen.errors import ControlPlaneError, KeyValueStoreError
from aspen.node import bootstrap_node
from tests.support.tiers import seeds

TTL_MS = 3_000
LATE_MS = 1_000
SCRIPT = """
import asyncio
from aspen.deterministic import DeterministicCluster

async def story(seed):
    cluster = DeterministicCluster([1, 2, 3], seed=seed)
    await cluster[1].control.bootstrap(cluster.founders())
    cluster.crash(cluster.leader.node_id)
    cluster.run_for(2_000)
    four = cluster.add(4)
    await cluster.leader.control.add_learner(4, four.endpoint_id, ())
    cluster.restart(1)
    cluster.run_for(777)
    return [
        (m.term, m.leader_id, m.applied_index, m.identity.z32, m.driver.raw.raft.randomized_timeout)
        for m in cluster
    ]

print(asyncio.run(story(1)), asyncio.run(story(2)), sep="|", end="")
"""


async def new_cluster(seed: int = 0, size: int = 3) -> DeterministicCluster:
    cluster = DeterministicCluster(range(1, size + 1), seed=seed)
    await cluster[1].control.bootstrap(cluster.founders())
    await KvClient(cluster[1]).write(WriteCommand.Set("first", "before"))
    return cluster


def has_key(cluster: DeterministicCluster) -> bool:
    """Return True if any running member still has the key `k`."""
    return any(member.is_up and member.kv.get(b"k") is not None for member in cluster)


def restore(cluster: DeterministicCluster) -> None:
    cluster.heal()
    for member in cluster:
        if not member.is_up:
            cluster.restart(member.node_id)


def test_seed_gives_the_same_run_in_every_process():
    command = [sys.executable, "-c", SCRIPT]
    (output,) = {subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": n}) for n in "12"}
    assert len(set(output.split(b"|"))) == 2


async def test_minority_cannot_write_or_read_consistently():
    cluster = await new_cluster(size=5)
    cluster.partition({1, 2}, {3, 4, 5})
    cluster.run_for(1_000)
    for kv in (KvClient(cluster[1]), KvClient(cluster[2])):
        for attempt in (kv.write(WriteCommand.Set("first", "in vain")), kv.read("first")):
            began_ms = cluster.time.now_ms()
            with pytest.raises(KeyValueStoreError.Timeout):
                await attempt
            assert cluster.time.now_ms() - began_ms <= 5_000
        assert (await kv.read("first", Consistency.STALE)).value == b"before"
    await KvClient(cluster[4]).write(WriteCommand.Set("first", "after"))
    cluster.heal()
    assert (await KvClient(cluster[1]).read("first")).value == b"after"


@pytest.mark.parametrize("node_id", [1, 2])
async def test_write_fails_within_five_seconds_of_quorum_loss(node_id):
    cluster = await new_cluster()
    for other in {1, 2, 3} - {node_id}:
        cluster.crash(other)
    began_ms = cluster.time.now_ms()
    with pytest.raises((KeyValueStoreError.OutcomeUnknown, KeyValueStoreError.Timeout)):
        await KvClient(cluster[node_id]).write(WriteCommand.Set("k", "v"))
    assert cluster.time.now_ms() - began_ms <= 5_000


async def test_acknowledged_writes_survive_crash_of_all_members():
    cluster = await new_cluster()
    for member in cluster:
        cluster.crash(member.node_id)
    with pytest.raises(KeyValueStoreError.Timeout, match="down"):
        await KvClient(cluster[1]).read("first")
    restore(cluster)
    assert (await KvClient(cluster[2]).read("first")).value == b"before"


async def test_node_id_can_be_reused_with_another_key():
    cluster = await new_cluster()
    control = cluster[1].control
    old = cluster[3]
    await control.remove(3)
    new = cluster.add(3)
    assert new.endpoint_id != old.endpoint_id
    await control.add_learner(3, new.endpoint_id, ())
    await control.promote(3)
    await KvClient(new).write(WriteCommand.Set("k", "v"))
    with pytest.raises(ControlPlaneError.InvalidRequest):
        cluster.add(0)


async def test_bootstrap_node_supports_the_deterministic_backend(tmp_path):
    """With `ControlBackend.DETERMINISTIC`, the same program runs without disk or network."""
    backend = ControlBackend.DETERMINISTIC
    config = ClusterBootstrapConfig(node_id=7, data_dir=tmp_path / "none", control_backend=backend)
    async with await bootstrap_node(config) as node:
        state = await RaftControlClient(node).init(InitRequest([ClusterNode(7, "anywhere:1")]))
        assert (state.members, state.leader_id) == ((7,), 7)
        await KvClient(node).write(WriteCommand.Set("k", "v"))
        assert (await KvClient(node).read("k")).value == b"v"
    assert not list(tmp_path.iterdir())


async def test_key_expires_with_its_lease():
    cluster = await new_cluster(1)
    kv = KvClient(cluster[2])
    lease = (await kv.grant(TTL_MS)).lease
    await kv.write(WriteCommand.Set("k", "v", lease=lease))
    cluster.run_for(TTL_MS - 50)
    assert has_key(cluster)
    await kv.keep_alive(lease)
    renewed = cluster.time.now_ms()
    cluster.run_for(TTL_MS - 50)
    assert has_key(cluster)
    assert cluster.time.run_until(lambda: not has_key(cluster), renewed + TTL_MS + LATE_MS)
    assert cluster.time.now_ms() >= renewed + TTL_MS


async def test_new_leader_restarts_lease_ttl():
    cluster = await new_cluster(2)
    await KvClient(cluster[1]).write(WriteCommand.Set("k", "v", ttl_ms=TTL_MS))
    cluster.run_for(TTL_MS - 300)
    cluster.crash(cluster.leader.node_id)
    assert cluster.time.run_until(lambda: cluster.leader is not None, cluster.time.now_ms() + 5_000)
    elected = cluster.time.now_ms()
    cluster.run_for(TTL_MS - 50)
    assert has_key(cluster), "the TTL must restart at the election"
    assert cluster.time.run_until(lambda: not has_key(cluster), elected + TTL_MS + LATE_MS)


@pytest.mark.parametrize("step_ms", [-86_400_000, -1_000, 1_000, 86_400_000])
async def test_clock_step_does_not_expire_a_lease_early(step_ms):
    cluster = await new_cluster(3)
    leader = cluster.leader
    followers = [member for member in cluster if member is not leader]
    for member in followers:
        member.clock_ahead_ms = step_ms
    kv = KvClient(followers[0])
    await kv.write(WriteCommand.Set("k", "v", ttl_ms=TTL_MS))
    written = cluster.time.now_ms()
    cluster.run_for(1_000)
    await kv.write(WriteCommand.Set("other", "v"))
    leader.clock_ahead_ms = -step_ms
    cluster.run_for(1_000)
    await kv.write(WriteCommand.Set("other", "w"))
    assert cluster.time.run_until(lambda: not has_key(cluster), written + TTL_MS + LATE_MS)
    assert cluster.time.now_ms() >= written + TTL_MS - 10


@pytest.mark.parametrize("seed", seeds(20))
async def test_lease_expiry_under_faults(seed):
    """Renew a lease while members crash, are partitioned and restart, and while their clocks step.

    The key must exist for one TTL after the last successful renewal, and must expire once renewals stop.
    """
    rng = random.Random(seed)
    cluster = await new_cluster(100 + seed)
    lease = (await KvClient(cluster[1]).grant(TTL_MS)).lease
    await KvClient(cluster[1]).write(WriteCommand.Set("k", "v", lease=lease))
    safe_until = cluster.time.now_ms() + TTL_MS - 20
    for _ in range(12):
        cluster.run_for(rng.randrange(200, 900))
        for member in cluster:
            member.clock_ahead_ms = rng.choice([0, 0, -10_000_000, 10_000_000])
        fault = rng.random()
        if fault < 0.25 and all(member.is_up for member in cluster):
            cluster.crash(rng.choice([1, 2, 3]))
        elif fault < 0.5:
            alone = rng.choice([1, 2, 3])
            cluster.partition([alone], {1, 2, 3} - {alone})
        else:
            restore(cluster)
        started_ms = cluster.time.now_ms()
        through = rng.choice([member for member in cluster if member.is_up])
        try:
            await KvClient(through).keep_alive(lease)
            safe_until = max(safe_until, started_ms + TTL_MS)
        except KeyValueStoreError.LeaseNotFound:
            assert cluster.time.now_ms() >= safe_until
            break
        except KeyValueStoreError:
            pass
        assert has_key(cluster) or cluster.time.now_ms() >= safe_until
    restore(cluster)
    # Let a partitioned leader step down. Until it does, writes to it have an unknown outcome.
    cluster.run_for(1_000)
    await KvClient(cluster[1]).write(WriteCommand.Set("last", ""))
    cluster.run_for(2 * TTL_MS + LATE_MS)
    with pytest.raises(KeyValueStoreError.NotFound):
        await KvClient(cluster[2]).read("k", Consistency.CONSISTENT)
