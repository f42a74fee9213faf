"""The operator for simulations in which members have keys, and changes take the production path.

Any member plans a change (`aspen.raft.core.admission`) and proposes it through its driver. The leader accepts
or rejects it, and the reported outcome must be true. Learners lose their logs and catch up again. Voters lose
their disks and are replaced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aspen.errors import ControlPlaneError, OutcomeUnknown, ProposalError
from aspen.raft.core import admission
from aspen.raft.core.admission import AddLearner, ChangeRefusal, ChangeVoters, Plan, Promote, Remove
from aspen.raft.core.ports import MARKER
from tests.support.sim.disk import Disk
from tests.support.sim.kernel import TICK, Violation
from tests.support.sim.operator import FEWEST_VOTERS, MOST_MEMBERS, Operator

if TYPE_CHECKING:
    from tests.support.sim.node import Node
    from tests.support.sim.world import World


class Change:
    """A proposed membership change. It stands in for the `asyncio.Future` that the driver expects."""

    def __init__(self, node: Node, plan: Plan) -> None:
        """Raises `ControlPlaneError` if the member's roster doesn't allow the plan."""
        self._world = node.world
        self._plan = plan
        self._version = node.process.driver.roster.version
        self.change = plan.change(node.process.driver.roster)
        self.outcome: bool | ChangeRefusal | Exception | None = None if self.change else True
        """True if it was made; None while it is under way."""
        if self.change is not None:
            node.world.count("configuration changes proposed")
            node.world.trace("--- {} is to propose {}", node.node_id, self.change)
            try:
                node.process.driver.propose(MARKER, self, change=self.change)
            except ProposalError as error:
                self.outcome = error

    def done(self) -> bool:
        return self.outcome is not None

    def cancelled(self) -> bool:
        return False

    def set_result(self, result: Any) -> None:
        self.outcome = True if result is True else admission.read_marker(result)
        self._world.count("changes made" if result is True else f"changes refused: {self.outcome.code.name}")
        later = [each for each in self._world.invariants.rosters.values() if each.version > self._version]
        if result is True and not any(map(self._is_reached, later)):
            raise Violation("a change that is reported was made", repr(self.change))

    def _is_reached(self, roster: Any) -> bool:
        try:
            return self._plan.change(roster) is None
        except ControlPlaneError:
            return False

    def set_exception(self, error: Exception) -> None:
        self.outcome = error
        is_unknown = isinstance(error, OutcomeUnknown)
        self._world.count("changes of unknown outcome" if is_unknown else "changes failed")


class Administrator(Operator):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._given_votes = set(world.founders)
        """Who is, was, or may become a voter. These must never come back without their logs (§5.1)."""
        self._asked: list[Change] = []

    def _hand_over(self, asked: Node, to: int) -> None:
        asked.process.driver.transfer_leader(to)

    def _change_members(self, leader: Node) -> None:
        world = self._world
        chance = self._random.random()
        learners = sorted(leader.raft.configuration.learners - self._given_votes)
        if chance < 0.2 and learners:
            self._take_away(world.nodes[self._random.choice(learners)])
        elif chance > 0.8 and self._can_do_without_one(leader):
            world.count("voters' disks lost")
            world.retire(self._random.choice(sorted(leader.raft.configuration.voters)))
        else:
            up = [node for node in world.members_up() if not node.paused]
            self.ask(leader if self._random.random() < 0.6 or not up else self._random.choice(up), None)

    def ask(self, node: Node, plan: Plan | None) -> Change | None:
        """Propose a change. Return None if the plan doesn't fit the node's view of the membership."""
        roster = node.process.driver.roster
        if roster.version < self._profile.size:  # it hasn't applied all initial members yet
            return None
        try:
            asked = Change(node, plan or self._next_plan(node))
        except ControlPlaneError:
            return None
        if asked.change is not None:
            self._asked.append(asked)
            self._given_votes |= admission.voters_after(roster, asked.change)
        return asked

    def _next_plan(self, node: Node) -> Plan:
        world = self._world
        pick = self._random.choice
        conf = node.process.driver.roster.conf_state
        voters = sorted(conf.voters)
        learners = sorted(conf.learners)
        lost = [node_id for node_id in voters if world.nodes[node_id].unusable]
        spare = world.spare()
        plans: list[Plan] = []
        if len(voters) + len(learners) < MOST_MEMBERS:
            plans += [AddLearner(spare.node_id, spare.key, ())] * (1 if learners else 3)
        if learners:
            stay = set(voters) - {pick(lost or voters)}
            plans += [Promote(pick(learners)), ChangeVoters({*stay, pick(learners)}), Remove(pick(learners))]
        if len(voters) > FEWEST_VOTERS:
            plans.append(Remove(pick(lost or voters)))
        return pick(plans)

    def _can_do_without_one(self, leader: Node) -> bool:
        """Check that a voter can be spared. A change that is pending or unknown to a member may need it."""
        world = self._world
        return (
            super()._can_do_without_one(leader)
            and all(world.nodes[each].disk.conf_state == world.conf_state() for each in world.members())
            and not any(world.nodes[voter].retired for voter in leader.raft.configuration.voters)
            and all(each.done() for each in self._asked)
        )

    # --- a learner loses its log --------------------------------------------------------------

    def _take_away(self, learner: Node) -> None:
        """Break the node's connections, notify the other members, and drop the messages in flight."""
        world = self._world
        if learner.up and not any(node.paused for node in world.nodes.values()):
            world.held_down |= {learner.node_id}
            learner.crash()
            world.network.disconnect(learner.node_id)
            world.kernel.schedule(self._random.randrange(2 * TICK, 10 * TICK), self._bring_back, learner)

    def _bring_back(self, learner: Node, _: object) -> None:
        world = self._world
        node_id = learner.node_id
        if not self._active:
            return
        world.held_down -= {node_id}
        up = [node for node in world.nodes.values() if node.up]
        unsent = any(each.to == node_id for node in up for each in node.raft.messages)
        if not (unsent or learner.up or learner.retired or node_id in self._given_votes):
            world.count("learners' logs lost")
            world.trace("--- {} has lost its log", node_id)
            world.network.disconnect(node_id)
            learner.disk = Disk(node_id)
            learner.durable_term = learner.durable_commit = learner.durable_applied = 0
        world.restart_later(learner, 0)
