"""Simulated worlds for tests. They have no faults except those that the test injects."""

import dataclasses
from random import Random
from typing import Any

from tests.support.sim.kernel import TICK
from tests.support.sim.node import Node
from tests.support.sim.profile import Lease, Profile, draw_profile
from tests.support.sim.world import World

LARGE = 1 << 20
SIZES = ("max_message_bytes", "max_committed_bytes", "max_uncommitted_bytes", "max_inflight_bytes")
CHANCES = ("drop", "duplicate", "straggle", "remember", "unreachable_told", "damage")


def calm_profile(**changes: Any) -> Profile:
    calm = dataclasses.replace(
        draw_profile(Random(1)),
        size=3,
        all_bootstrap=True,
        election_ticks=10,
        heartbeat_ticks=2,
        pre_vote=True,
        check_quorum=True,
        lease=Lease.NONE,
        forwarding=True,
        turn=0,
        max_inflight_messages=64,
        padding=0,
        delay_min=50,
        delay_spread=100,
        reorder=False,
        streamed_snapshots=False,
        fsync_min=50,
        fsync_spread=100,
        faults=(),
        **dict.fromkeys(SIZES, LARGE),
        **dict.fromkeys(CHANCES, 0.0),
    )
    return dataclasses.replace(calm, **changes)


def stable_world(**changes: Any) -> tuple[World, Node]:
    """Return an idle, fault-free world whose nodes follow one leader and are caught up."""
    world = World(1, profile=calm_profile(**changes))
    world.found()
    assert world.run_until(lambda: _level(world), 100 * TICK)
    return world, world.leader()


def _level(world: World) -> bool:
    last = len(world.invariants.committed) - 1
    return world.leader() is not None and all(
        node.raft.leader_id and node.applied == last > world.profile.size for node in world.nodes.values()
    )


def followers(world: World) -> list[Node]:
    return [node for node in world.nodes.values() if not node.leads]
