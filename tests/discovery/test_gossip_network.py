"""Who hears of whom, in simulated networks; beside nodes of the released version, too."""

from statistics import mean

import pytest

from aspen.limits import GOSSIP_ANNOUNCE_MS, GOSSIP_KNOWN_MS, GOSSIP_OFFER_MS, GOSSIP_PEERS, RAFT_MEMBERS
from tests.support.discovery.gossip_world import CURRENT, World, released

SECOND = 1_000


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return released(tmp_path_factory.mktemp("released"))


def founded(size: int, seed: int = 1, loss: float = 0.0, versions=(CURRENT,), for_s: int = 0) -> World:
    world = World(seed, loss)
    for number in range(size):
        world.add(version=versions[number % len(versions)])
    if for_s:
        world.run(for_s * SECOND)
    return world


@pytest.mark.parametrize("size", [2, 3, 5, RAFT_MEMBERS])
def test_all_nodes_of_a_cluster_are_peers_and_know_each_other_in_seconds(size):
    world = founded(size, for_s=6)
    assert world.knowledge() == 1
    world.run(14 * SECOND)
    assert all(len(node.core.peers) == size - 1 for node in world.alive)


@pytest.mark.long
def test_more_nodes_than_may_be_peers_know_each_other_too():
    world = founded(GOSSIP_PEERS + 6, for_s=20)
    assert all(len(node.core.peers) <= GOSSIP_PEERS for node in world.alive)
    assert world.knowledge() == 1


def test_everyone_knows_everyone_with_loss_and_churn():
    world = founded(20, seed=2, loss=0.1)
    for _ in range(12):
        world.run(10 * SECOND)
        for _ in range(2):
            world.rng.choice(world.alive).alive = False
            world.add()
    assert world.knowledge(settled_ms=60 * SECOND) == 1
    # Nobody is taken for alive long after its end.
    dead = {node.endpoint_id for node in world.nodes.values() if not node.alive}
    world.run(60 * SECOND)
    assert not any(node.knows & dead for node in world.alive)


def test_half_of_the_nodes_fail_at_once():
    world = founded(20, seed=3, for_s=30)
    for node in world.alive[::2]:
        node.alive = False
    world.run(60 * SECOND)
    assert world.knowledge() == 1


@pytest.mark.parametrize(("half", "is_mixed", "within_s"), [(10, False, 30), (4, True, 60)])
def test_parted_halves_meet_again(request, half, is_mixed, within_s):
    versions = [CURRENT, request.getfixturevalue("old")] if is_mixed else [CURRENT]
    world = founded(2 * half, seed=10 if is_mixed else 4, versions=versions, for_s=40)
    world.part(world.alive[:half], world.alive[half:])
    world.run(180 * SECOND)
    assert all(len(node.knows) == half - 1 for node in world.alive)
    world.cut = set()
    world.run(within_s * SECOND)
    assert world.knowledge() == 1


def test_nodes_that_cannot_reach_each_other_hear_of_each_other_from_a_third():
    world = founded(3)
    left, middle, right = world.alive
    world.part([left], [right])
    world.run(10 * SECOND)
    for _ in range(20):
        world.run(3 * SECOND)
        assert world.knowledge() == 1
    assert set(left.core.peers) == set(right.core.peers) == {middle.endpoint_id}


def test_the_messages_a_node_sends_are_few():
    world = founded(RAFT_MEMBERS, seed=5, for_s=60)
    for node in world.alive:
        node.sent.clear()
    world.run(60 * SECOND)
    others = RAFT_MEMBERS - 1
    own = others * 60 * SECOND / GOSSIP_ANNOUNCE_MS
    assert own * 0.9 < mean(node.sent["Gossip"] for node in world.alive) < own * 1.2
    offers = others * 60 * SECOND / GOSSIP_OFFER_MS
    assert mean(sum(node.sent.values()) - node.sent["Gossip"] for node in world.alive) < offers * 1.1


def test_a_node_that_moves_is_found():
    world = founded(10, seed=6, for_s=30)
    mover = world.alive[0]
    mover.addresses = (("192.0.2.9", 9_999),)
    mover.core.announce_soon()
    world.run(6 * SECOND)
    for node in world.alive[1:]:
        assert node.core.known[mover.endpoint_id].announcement.addresses == (("192.0.2.9", 9_999),)


def test_the_same_seed_is_the_same_story():
    def story() -> list[dict[str, int]]:
        world = founded(8, seed=7, loss=0.1, for_s=30)
        return [dict(node.sent) for node in world.alive]

    assert story() == story()


# --- beside the released version --------------------------------------------------------------


@pytest.mark.parametrize("size", [3, 7, pytest.param(RAFT_MEMBERS, marks=pytest.mark.long)])
def test_in_a_rolling_upgrade_both_versions_always_know_all_nodes(old, size):
    """Each node in turn is stopped and comes back, under its key, as one of this version."""
    world = founded(size, seed=8, versions=[old], for_s=40)
    assert world.knowledge() == 1
    for _ in range(size):
        world.upgrade(next(node for node in world.alive if node.version is old))
        world.run(GOSSIP_KNOWN_MS + 15 * SECOND)  # what was heard before the stop is forgotten
        for _ in range(4):
            world.run(3 * SECOND)
            assert world.knowledge() == 1


@pytest.mark.parametrize("newcomer", ["old", "new"])
def test_a_newcomer_that_knows_one_node_of_the_other_version_is_heard_by_all(old, newcomer):
    joins, there = (old, CURRENT) if newcomer == "old" else (CURRENT, old)
    world = founded(5, seed=9, versions=[there], for_s=40)
    node = world.add(contacts=1, version=joins)
    world.run(15 * SECOND)
    assert len(node.knows) == 5
    assert all(node.endpoint_id in other.knows for other in world.alive if other is not node)
