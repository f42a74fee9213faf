"""Scripted scenarios for bugs that need too many coincidences for a random seed to find them.

Each scenario returns the rule that was violated. Without the bug, no rule is violated.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

import pytest

from aspen.raft.core.messages import Message, MessageType
from tests.sim.sim_worlds import followers, stable_world
from tests.support.sim.history import Outcome
from tests.support.sim.kernel import TICK, Violation
from tests.support.sim.node import Node
from tests.support.sim.profile import Lease
from tests.support.sim.world import World

pytestmark = pytest.mark.source  # the simulator replaces parts of the Raft core


def _leased() -> tuple[World, Node, Node, Node]:
    """Return a world, its leader and two followers, just before the leader renews its lease."""
    world, leader = stable_world(lease=Lease.LEADER, election_ticks=15, heartbeat_ticks=5)
    return world, leader, *followers(world)


def _isolate_once_renewed(world: World, leader: Node) -> None:
    """Let a quorum renew the lease, then isolate the leader."""
    confirmed = leader.raft.reads.confirmed_at
    assert world.run_until(lambda: leader.raft.reads.confirmed_at != confirmed, 20 * TICK)
    world.network.partition(((leader.node_id,), [node.node_id for node in followers(world)]))


def _lease_of(leader: Node, *others: Node) -> str:
    """Check whether the old leader still relies on its lease after another node was elected."""
    assert any(node.leads for node in others)
    held = leader.process.driver.lease.read_index() is not None
    return "a lease ends before another node leads" if held else ""


def a_leader_is_isolated() -> str:
    """The other nodes elect a new leader as early as they are allowed to."""
    world, leader, *others = _leased()
    _isolate_once_renewed(world, leader)
    assert world.run_until(lambda: any(node.leads for node in others), 200 * TICK)
    return _lease_of(leader, *others)


def a_voter_restarts() -> str:
    """A voter confirms the lease, then restarts and forgets that it did."""
    world, leader, candidate, voter = _leased()
    _isolate_once_renewed(world, leader)
    voter.stop()
    voter.start()
    candidate.process.campaign()
    assert world.run_until(lambda: candidate.leads or voter.leads, 200 * TICK)
    return _lease_of(leader, candidate, voter)


def a_leader_sleeps() -> str:
    """The leader resumes from a pause, and gets a tick before its first read."""
    world, leader, *others = _leased()
    _isolate_once_renewed(world, leader)
    leader.pause(60 * TICK)
    assert world.run_until(lambda: any(node.leads for node in others), 60 * TICK)
    assert world.run_until(lambda: not leader.paused, 60 * TICK)
    return _lease_of(leader, *others)


def a_leader_wakes_for_a_read() -> str:
    """The leader resumes from a pause, and gets a read before its first tick."""
    world, leader, *others = _leased()
    _isolate_once_renewed(world, leader)
    leader.pause(100 * TICK)
    assert world.run_until(lambda: any(node.leads for node in others), 60 * TICK)
    assert leader.paused
    return _lease_of(leader, *others)


def a_late_answer_arrives() -> str:
    """A follower learns of a later term from a delayed response.

    The first follower has lost the leader and has a later term. The second has just answered a heartbeat. It
    then loses the leader too, and receives the delayed response.
    """
    world, leader, heard, lost = _leased()
    world.network.partition(((leader.node_id,), (lost.node_id,)))
    assert world.run_until(lambda: not lost.raft.leader_id, 100 * TICK)
    _isolate_once_renewed(world, leader)
    term = leader.raft.term + 3
    for node, sender in ((lost, heard), (heard, lost)):
        late = Message(MessageType.PRE_VOTE_RESP, node.node_id, sender.node_id, term, reject=True)
        node.receive(late, sender.node_id)
        assert node.raft.term == term
    lost.process.campaign()
    assert world.run_until(lambda: lost.leads or heard.leads, 200 * TICK)
    return _lease_of(leader, lost, heard)


def a_slow_disk_confirms_what_was_overwritten() -> str:
    """A slow disk confirms an entry that has since been overwritten.

    While a follower writes an old leader's entry, it learns of the next term. While it persists that term, it
    receives a different entry for the same index.
    """
    world, old = stable_world(size=5)
    slow, *others = followers(world)
    ids = [node.node_id for node in others]
    world.network.partition(((old.node_id, slow.node_id), ids))
    slow.fsync_slowness = 400
    slow.process.driver.appends_in_flight_max = 64
    world.clients.write(0, 0, old)
    assert world.run_until(lambda: any(node.leads for node in others), 100 * TICK)
    new = next(node for node in others if node.leads)
    # The first probe is lost, and the entry must arrive before the slow disk can answer an empty one.
    new.raft.config = replace(new.raft.config, empty_repeated_probes=False)
    index = slow.raft.log.last_index
    assert slow.disk.last_index() < index
    world.network.heal()
    world.network.partition(((old.node_id,), (slow.node_id, *ids)))
    assert world.run_until(lambda: slow.raft.term == new.raft.term, 20 * TICK)
    world.network.partition(((slow.node_id,), ids))
    assert world.run_until(lambda: slow.disk.last_index() == index, 100 * TICK)
    world.network.heal()
    world.network.partition(((old.node_id,), (slow.node_id, *ids)))
    try:
        assert world.run_until(lambda: slow.applied >= index, 300 * TICK)
    except Violation as violation:
        return violation.invariant
    return ""


def _transfer(world: World, to: Node) -> None:
    """Transfer leadership, and wait until the new leader has applied its whole log."""
    world.leader().process.transfer_leader(to.node_id)
    assert world.run_until(lambda: to.leads and to.applied == to.raft.log.last_index, 10 * TICK)


def _violation_within(world: World, ticks: int) -> str:
    try:
        world.run_until(lambda: False, ticks * TICK)
    except Violation as violation:
        return violation.invariant
    return ""


def a_proposal_arrives_two_terms_late() -> str:
    """A forwarded write is delayed until its leader has lost leadership and regained it."""
    world, leader = stable_world()
    asked, other = followers(world)
    world.network.clog(asked.node_id, leader.node_id, world.kernel.now + 20 * TICK)
    write = world.clients.write(0, 0, asked)
    _transfer(world, other)
    assert world.run_until(lambda: write.outcome is not Outcome.PENDING, 10 * TICK)
    _transfer(world, leader)
    return _violation_within(world, 30)


def a_snapshot_contains_a_pending_write() -> str:
    """A follower misses the commit of its write, and catches up from the next leader's snapshot."""
    world, leader = stable_world()
    asked, other = followers(world)
    write = world.clients.write(0, 0, asked)
    world.network.partition(((asked.node_id,), (leader.node_id, other.node_id)))
    assert world.run_until(lambda: write.request_id in world.invariants.request_index, 5 * TICK)
    _transfer(world, other)
    other.process.compact(other.applied)
    assert world.run_until(lambda: other.disk.before[0] == other.applied, 10 * TICK)
    world.network.heal()
    assert world.run_until(lambda: asked.applied == other.applied, 15 * TICK)
    return _violation_within(world, 10)


STORIES: Final[dict[str, Callable[[], str]]] = {
    "late_answer_frees_voter": a_late_answer_arrives,
    "later_leader_appends_proposal": a_proposal_arrives_two_terms_late,
    "lease_is_too_long": a_leader_is_isolated,
    "missed_ticks_are_not_told": a_leader_sleeps,
    "reads_before_the_time_is_told": a_leader_wakes_for_a_read,
    "restarted_voter_breaks_lease": a_voter_restarts,
    "stale_write_confirms_newer": a_slow_disk_confirms_what_was_overwritten,
    "write_in_snapshot_is_repeated": a_snapshot_contains_a_pending_write,
}
"""The scenarios, keyed by the name of the mutation that they detect."""


@pytest.mark.parametrize("bug", STORIES)
def test_scenario_detects_its_bug(bug):
    assert not STORIES[bug]()
