"""The last part of a run: a cluster without troubles does everything at the first try, and nothing in vain.

1. A member's write and read takes no longer than its messages and syncs.
2. Without requests only heartbeats are sent, nothing is stored, and the leader stays.
3. A voter that is asked to can take over.
4. Where members have keys: a node joins as a learner and takes a voter's place.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raft_sim.administrator import Administrator
from raft_sim.history import Outcome
from raft_sim.kernel import TICK, Violation
from raft_sim.profile import Lease

from aspen.raft.core.admission import AddLearner, ChangeVoters, Plan, RefusalCode
from aspen.raft.core.messages import MessageType

if TYPE_CHECKING:
    from raft_sim.node import Node
    from raft_sim.world import World

_AT_REST: Final = frozenset({MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP})


class Rest:
    """For a world that has converged. `run` raises `Violation`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._profile = profile = world.profile
        self._random = world.kernel.stream("rest")
        self._step = profile.delay_min + profile.delay_spread + profile.fsync_min + profile.fsync_spread
        self._step += 2 * profile.turn
        """The longest that a message takes, with the sync that follows it."""

    def run(self) -> None:
        world = self._world
        world.trace("=== at rest")
        for node in world.nodes.values():
            if node.node_id not in world.members() and not node.retired:
                world.retire(node.node_id)
        self._settle()
        self._serves_at_once(self._leader())
        self._serves_at_once(self._random.choice(world.members_up()))
        self._has_a_lease()
        self._is_quiet()
        self._hands_over()
        if isinstance(world.operator, Administrator) and len(world.conf_state().voters) > 1:
            self._replaces_a_voter(world.operator)

    def _expect(self, invariant: str, finished: Callable[[], bool], limit: int) -> None:
        if not self._world.run_until(finished, limit):
            raise Violation(invariant, f"not within {limit / TICK:.1f} ticks")

    def _leader(self) -> Node:
        self._expect("the cluster converges", self._world.is_level, 50 * self._profile.election_units)
        leader = self._world.leader()
        assert leader is not None
        return leader

    def _settle(self) -> None:
        """What was sent during the troubles arrives or is forgotten, and all are level."""
        self._world.network.disconnect(*self._world.nodes)
        self._leader()
        self._world.run_until(lambda: False, self._profile.election_units)

    def _serves_at_once(self, node: Node) -> None:
        clients = self._world.clients
        if node is self._leader() or self._profile.forwarding:
            write = clients.write(0, 0, node)
            self._expect("a write waits for no tick", lambda: write.outcome is Outcome.OK, 6 * self._step)
        self._leader()
        read = clients.read(0, 0, node)
        self._expect("a read waits for no tick", lambda: read.outcome is Outcome.OK, 4 * self._step)

    def _has_a_lease(self) -> None:
        """Unless a round of heartbeats takes most of it, or the leader has asked another to take over."""
        profile, leader = self._profile, self._leader()
        is_quick = 2 * self._step < profile.election_units // 3
        if profile.lease is Lease.LEADER and is_quick and not leader.raft.timeout_now_sent:
            self._expect("a leader has a lease", leader.process.driver.may_read_now, profile.election_units)

    def _is_quiet(self) -> None:
        world, leader = self._world, self._leader()
        world.run_until(lambda: False, 4 * self._step)
        world.network.kinds.clear()
        term, syncs = leader.raft.term, world.seen().get("syncs")
        world.run_until(lambda: False, self._profile.election_units + TICK)
        if not leader.leads or any(node.raft.term != term for node in world.members_up()):
            raise Violation("a leader stays while nothing fails", f"that of term {term} hasn't")
        if (others := world.network.kinds - _AT_REST) or world.seen().get("syncs") != syncs:
            raise Violation("a cluster at rest only sends heartbeats", f"{sorted(others)}, or it stores")

    def _hands_over(self) -> None:
        world, leader = self._world, self._leader()
        if others := [
            each for each in world.conf_state().voters if world.nodes[each].up and each != leader.node_id
        ]:
            heir = world.nodes[self._random.choice(others)]
            world.trace("=== {} is to hand over to {}", leader.node_id, heir.node_id)
            self._expect(
                "a voter can take over",
                lambda: leader.process.driver.transfer_leader(heir.node_id),
                20 * TICK,
            )
            self._expect("a voter can take over", lambda: heir.leads, 5 * self._step)

    def _replaces_a_voter(self, administrator: Administrator) -> None:
        world = self._world
        self._leader()
        new, voters = world.spare(), world.conf_state().voters
        old = world.nodes[self._random.choice(voters)]
        self._carry_out(administrator, AddLearner(new.node_id, new.key, ()))
        self._carry_out(administrator, ChangeVoters({*voters, new.node_id} - {old.node_id}))
        self._expect(
            "a joint configuration is left", lambda: old.node_id not in world.members(), 50 * self._step
        )
        self._leader()

    def _carry_out(self, administrator: Administrator, plan: Plan) -> None:
        """A leader may not have heard all voters yet, nor a learner have caught up: then ask again."""
        outcome = None
        for _ in range(20):
            self._leader()
            node = self._world.nodes[self._random.choice(self._world.conf_state().voters)]
            if node.up and (change := administrator.ask(node, plan)) is not None:
                self._expect("a change is answered", change.done, 10 * self._step)
                if (outcome := change.outcome) is True:
                    return
                if getattr(outcome, "code", None) not in (RefusalCode.BEHIND, RefusalCode.UNSAFE):
                    break
            self._world.run_until(lambda: False, 3 * TICK)
        raise Violation("a cluster at rest takes a change", repr(outcome))
