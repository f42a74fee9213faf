"""Damaged members are refilled while all other faults go on, and no invariant is violated."""

from collections import Counter

import pytest

from tests.sim.sim_worlds import followers, stable_world
from tests.support.sim.kernel import TICK, Violation
from tests.support.sim.world import World
from tests.support.tiers import scaled

pytestmark = pytest.mark.source  # the simulator replaces parts of the Raft core


def run_with_damage(seed_count: int) -> Counter[str]:
    seen: Counter[str] = Counter()
    for seed in range(1, seed_count + 1):
        world = World(seed)
        world.nemesis.damage_state_later()
        world.run()
        seen.update(world.seen())
    return seen


def test_all_invariants_hold():
    seen = run_with_damage(scaled(8, large=100))
    for what in ("refills", "refills abandoned", "refills that keep entries", "entries skipped"):
        assert seen[what], what


@pytest.mark.parametrize(
    ("rule", "broken"),
    [("oldest_usable_index", lambda driver: 0), ("can_install", lambda driver, index: True)],
)
def test_the_simulator_notices_a_broken_rule(rule, broken, monkeypatch):
    monkeypatch.setattr(f"aspen.raft.core.refill.{rule}", broken)
    with pytest.raises(Violation, match="refill"):
        run_with_damage(30)


def test_a_damaged_leader_brings_an_intact_member_up_to_date_and_is_refilled_from_it():
    world, leader = stable_world()
    intact, lost = followers(world)
    intact.crash()
    world.clients.write(0, 0, leader)
    assert world.run_until(lambda: leader.applied > intact.applied, 100 * TICK)
    acknowledged = dict(leader.disk.machine.registers)
    lost.crash()
    leader.damage_state()
    assert not world.run_until(lambda: not leader.disk.is_state_damaged, 50 * TICK)

    intact.start()
    assert world.run_until(lambda: not leader.disk.is_state_damaged, 500 * TICK)
    assert leader.disk.machine.registers == intact.disk.machine.registers == acknowledged
