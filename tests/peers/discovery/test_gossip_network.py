"""Gossip convergence in simulated networks."""

from statistics import mean

import pytest

from aspen.base.limits import GOSSIP_ANNOUNCE_MS, GOSSIP_PEERS, RAFT_MEMBERS
from aspen.peers.discovery.core.gossip import GOSSIP_OFFER_MS
from tests.support.discovery.gossip_world import GossipSimulation

pytestmark = pytest.mark.thorough

SECOND = 1_000


def make_world(size: int, seed: int = 1, loss: float = 0.0, for_s: int = 0) -> GossipSimulation:
    sim = GossipSimulation(seed, loss)
    for _ in range(size):
        sim.add()
    if for_s:
        sim.run(for_s * SECOND)
    return sim


@pytest.mark.parametrize("size", [2, 3, 5, RAFT_MEMBERS])
def test_cluster_forms_a_full_mesh_in_seconds(size):
    sim = make_world(size, for_s=6)
    assert sim.knowledge() == 1
    sim.run(14 * SECOND)
    assert all(len(node.core.peers) == size - 1 for node in sim.alive)


def test_gossip_converges_beyond_the_peer_limit():
    sim = make_world(GOSSIP_PEERS + 6, for_s=20)
    assert all(len(node.core.peers) <= GOSSIP_PEERS for node in sim.alive)
    assert sim.knowledge() == 1


def test_gossip_converges_with_loss_and_churn():
    sim = make_world(20, seed=2, loss=0.1)
    for _ in range(12):
        sim.run(10 * SECOND)
        for _ in range(2):
            sim.rng.choice(sim.alive).alive = False
            sim.add()
    assert sim.knowledge(settled_ms=60 * SECOND) == 1
    # Dead nodes are eventually forgotten.
    dead = {node.endpoint_id for node in sim.nodes.values() if not node.alive}
    sim.run(60 * SECOND)
    assert not any(node.knows & dead for node in sim.alive)


def test_gossip_converges_after_half_the_nodes_fail():
    sim = make_world(20, seed=3, for_s=30)
    for node in sim.alive[::2]:
        node.alive = False
    sim.run(60 * SECOND)
    assert sim.knowledge() == 1


def test_gossip_converges_after_a_partition_heals():
    half = 10
    sim = make_world(2 * half, seed=4, for_s=40)
    sim.partition(sim.alive[:half], sim.alive[half:])
    sim.run(180 * SECOND)
    assert all(len(node.knows) == half - 1 for node in sim.alive)
    sim.cut = set()
    sim.run(30 * SECOND)
    assert sim.knowledge() == 1


def test_announcements_are_forwarded_around_a_broken_link():
    sim = make_world(3)
    left, middle, right = sim.alive
    sim.partition([left], [right])
    sim.run(10 * SECOND)
    for _ in range(20):
        sim.run(3 * SECOND)
        assert sim.knowledge() == 1
    assert set(left.core.peers) == set(right.core.peers) == {middle.endpoint_id}


def test_message_rate_is_bounded():
    sim = make_world(RAFT_MEMBERS, seed=5, for_s=60)
    for node in sim.alive:
        node.sent.clear()
    sim.run(60 * SECOND)
    others = RAFT_MEMBERS - 1
    announcements = others * 60 * SECOND / GOSSIP_ANNOUNCE_MS
    assert announcements * 0.9 < mean(node.sent["Gossip"] for node in sim.alive) < announcements * 1.2
    offers = others * 60 * SECOND / GOSSIP_OFFER_MS
    assert mean(sum(node.sent.values()) - node.sent["Gossip"] for node in sim.alive) < offers * 1.1


def test_address_change_propagates():
    sim = make_world(10, seed=6, for_s=30)
    mover = sim.alive[0]
    mover.addresses = (("192.0.2.9", 9_999),)
    mover.core.announce_soon()
    sim.run(6 * SECOND)
    for node in sim.alive[1:]:
        assert node.core.known[mover.endpoint_id].announcement.addresses == (("192.0.2.9", 9_999),)


def test_simulation_is_deterministic():
    def message_counts() -> list[dict[str, int]]:
        sim = make_world(8, seed=7, loss=0.1, for_s=30)
        return [dict(node.sent) for node in sim.alive]

    assert message_counts() == message_counts()
