"""The steady-state phase of a run: without faults, operations succeed first time and no work is wasted.

1. Writes and reads take no longer than their messages and syncs, and reach all members.
2. An idle cluster sends only heartbeats, stores nothing, and keeps its leader.
3. The leader is asked to hand over, has a full disk, and is isolated, one at a time.
4. If members have keys, a key is rotated, a new node replaces a voter, and a voter is removed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aspen.raft.core import admission
from aspen.raft.core.admission import AddLearner, AdoptKey, AnnounceKey, ChangeVoters, RefusalCode, Remove
from aspen.raft.core.messages import MessageType
from aspen.raft.core.progress import ReplicationState
from tests.support.sim.administrator import Administrator
from tests.support.sim.history import Outcome
from tests.support.sim.kernel import TICK, Violation
from tests.support.sim.profile import Lease

if TYPE_CHECKING:
    from tests.support.sim.node import Node
    from tests.support.sim.world import World

_AT_REST: Final = frozenset({MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP})


class Rest:
    """Runs the steady-state phase for a converged world. `run` raises `Violation`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._profile = profile = world.profile
        self._random = world.kernel.stream("rest")
        self._timeout = profile.election_units
        self._step = profile.delay_min + profile.delay_spread + profile.fsync_min + profile.fsync_spread
        self._step += 2 * profile.turn
        """The longest that a message takes, with the sync that follows it."""

    def run(self) -> None:
        world = self._world
        world.trace("=== at rest")
        for node in world.nodes.values():
            if node.node_id not in world.members() and not node.retired:
                world.retire(node.node_id)
        world.network.disconnect(*world.nodes)  # drop messages left over from the fault phase
        world.network.encodes = True
        self._leader()
        self._wait(self._timeout)
        self._serves_at_once(self._leader())
        self._serves_at_once(self._random.choice(world.members_up()))
        self._is_quiet()
        if self._other_voters():
            self._hands_over()
        if len(self._other_voters()) == len(world.conf_state().voters) - 1 >= 2:
            self._random.choice((self._loses_room, self._loses_links))()
            if isinstance(world.operator, Administrator):
                self._changes_members(world.operator)

    def _wait(self, time: int) -> None:
        self._world.run_until(lambda: False, time)

    def _expect(self, invariant: str, finished: Callable[[], object], limit: int = 0) -> None:
        if not self._world.run_until(finished, limit):
            raise Violation(invariant, f"not within {limit / TICK:.1f} ticks")

    def _leader(self) -> Node:
        # A new member may get the whole log at one entry per round trip, and reordering repeats some.
        catching_up = 4 * self._step * max(node.applied for node in self._world.nodes.values())
        self._expect("the cluster converges", self._world.is_caught_up, 50 * self._timeout + catching_up)
        leader = self._world.leader()
        assert leader is not None
        return leader

    def _other_voters(self) -> list[Node]:
        leader = self._leader()
        voters = self._world.conf_state().voters
        return [node for node in self._world.members_up() if node.node_id in voters and node is not leader]

    # --- no faults ----------------------------------------------------------------------------

    def _serves_at_once(self, node: Node) -> None:
        world = self._world
        leader = self._leader()
        write = world.clients.write(0, 0, node)
        is_taken = node is leader or self._profile.forwarding
        outcome = Outcome.OK if is_taken else Outcome.REFUSED
        self._expect("a write waits for no tick", lambda: write.outcome is outcome, 6 * self._step)
        self._expect("a commit waits for no tick", world.is_caught_up, 4 * self._step)
        read = world.clients.read(0, 0, node)
        self._expect("a read waits for no tick", lambda: read.outcome is Outcome.OK, 4 * self._step)

    def _is_quiet(self) -> None:
        world = self._world
        profile = self._profile
        leader = self._leader()
        self._wait(4 * self._step)
        world.network.kinds.clear()
        term = leader.raft.term
        syncs = world.seen()["syncs"]
        sent = world.network.kinds
        self._wait(self._timeout + TICK)
        self._expect("a leader stays while nothing fails", lambda: leader.leads and leader.raft.term == term)
        self._expect("a cluster at rest only sends heartbeats", lambda: sent.keys() <= _AT_REST)
        self._expect("a cluster at rest stores nothing", lambda: world.seen()["syncs"] == syncs)
        followers = leader.process.raw.followers
        beats = ((profile.election_ticks + 1) // profile.heartbeat_ticks + 1) * len(followers)
        self._expect("heartbeats keep their interval", lambda: sent[MessageType.HEARTBEAT] <= beats)
        self._expect("nothing is uncommitted at rest", lambda: not leader.raft.uncommitted_bytes)
        for node in world.members_up():
            self._knows_its_place(node, leader)
        is_quick = 2 * self._step < self._timeout // 3 and not leader.raft.timeout_now_sent
        if is_quick and profile.lease is not Lease.NONE:
            self._expect("a leader has a lease", leader.process.driver.may_read_now, self._timeout)

    def _knows_its_place(self, node: Node, leader: Node) -> None:
        driver = node.process.driver
        known = leader.process.raw.followers.get(node.node_id)
        self._expect("members know the leader", lambda: driver.leader_id == leader.node_id)
        self._expect("members know the leader", lambda: driver.leaders.changes > driver.leaders.without_ms)
        self._expect("only a leader has followers", lambda: node is leader or not driver.raw.followers)
        self._expect("no request is left", lambda: not driver.proposals.waiting and not driver.reads.waiting)
        if node is not leader:
            self._expect("a leader knows its followers", lambda: known and known.match == node.applied)
            is_open = known.state is ReplicationState.REPLICATE and not known.inflights
            self._expect("windows are open at rest", lambda: is_open)
            self._expect(
                "followers hear the leader", lambda: driver.now_ms() - driver.last_contact_ms < 1_000
            )

    # --- leader faults ------------------------------------------------------------------------

    def _hands_over(self) -> None:
        heir = self._random.choice(self._other_voters())
        asked = self._random.choice((self._leader(), heir))
        self._world.trace("=== {} asks that {} takes over", asked.node_id, heir.node_id)
        # Just after CheckQuorum, a leader counts nobody as active. The waits differ, so that the requests
        # can't all arrive at that moment.
        for attempt in range(1, 5):
            asked.process.transfer_leader(heir.node_id)
            if self._world.run_until(lambda: heir.leads, 6 * self._step + attempt * TICK):
                return
        raise Violation("a voter can take over", f"node {heir.node_id} hasn't")

    def _loses_room(self) -> None:
        world = self._world
        leader = self._leader()
        others = self._other_voters()
        world.trace("=== the disk of {} is full", leader.node_id)
        leader.disk_full = True
        world.clients.write(0, 0, leader)
        self._expect("a leader without room makes way", lambda: not leader.leads, 3 * self._timeout)
        refused = world.clients.write(0, 0, leader)
        self._expect("a node without room refuses writes", lambda: refused.outcome is Outcome.REFUSED)
        self._expect("a quorum is enough", lambda: any(node.leads for node in others), 50 * self._timeout)
        leader.heal_disk()

    def _loses_links(self) -> None:
        world = self._world
        leader = self._leader()
        others = self._other_voters()
        world.trace("=== {} is cut off", leader.node_id)
        world.network.partition(((leader.node_id,), set(world.nodes) - {leader.node_id}))
        write = world.clients.write(0, 0, leader)
        self._wait(2 * self._timeout + 2 * TICK)
        self._expect("CheckQuorum is a setting", lambda: leader.leads is not self._profile.check_quorum)
        self._expect("a lease ends", lambda: not leader.process.driver.may_read_now())
        read = world.clients.read(0, 0, leader)
        self._expect("a quorum is enough", lambda: any(node.leads for node in others), 50 * self._timeout)
        self._expect("requests end in time", lambda: read.outcome is Outcome.REFUSED, 50 * TICK)
        self._expect("requests end in time", lambda: write.outcome is Outcome.UNKNOWN)
        world.network.heal()

    # --- membership changes -------------------------------------------------------------------

    def _changes_members(self, administrator: Administrator) -> None:
        world = self._world
        self._leader()
        new = world.spare()
        voters = world.conf_state().voters
        old = self._random.choice(voters)
        self._carry_out(administrator, AddLearner(new.node_id, new.key, ()))
        self._carry_out(administrator, AddLearner(new.node_id, new.key, (("elsewhere", 1),)))
        self._carry_out(administrator, AnnounceKey(new.node_id, b"next"))
        self._leader()
        new.stop()
        new.key = b"next"
        new.start()
        self._carry_out(administrator, AdoptKey(new.node_id, b"next"))
        self._carry_out(administrator, ChangeVoters({*voters, new.node_id} - {old}))
        self._expect("a joint configuration is left", lambda: old not in world.members(), 50 * self._step)
        roster = self._leader().process.driver.roster
        member = roster.member(new.node_id)
        self._expect("members are as asked", lambda: member.addresses and member.endpoint_id == b"next")
        if len(voters) == 3:
            self._keeps_a_quorum(administrator)

    def _keeps_a_quorum(self, administrator: Administrator) -> None:
        """Check that while one of three voters is unreachable, only that voter can be removed."""
        leader = self._leader()
        (away, healthy) = self._other_voters()
        self._world.retire(away.node_id)
        self._wait(2 * self._timeout + TICK)
        self._leader()
        unsafe = administrator.ask(healthy, Remove(healthy.node_id))
        self._expect("a change is answered", unsafe.done, 10 * self._step)
        refusal = getattr(unsafe.outcome, "code", 0)
        self._expect("a change keeps a quorum", lambda: refusal is RefusalCode.UNSAFE)
        for driver in (leader.process.driver, healthy.process.driver):
            if not admission.predict_refusal(driver.raw.raft, driver.roster, unsafe.change, [away.node_id]):
                raise Violation("a change keeps a quorum", f"node {driver.node_id} doesn't foresee it")
        hands_over = leader.process.driver.transfer_leader
        self._expect("who is away can't take over", lambda: not hands_over(away.node_id))
        self._carry_out(administrator, Remove(away.node_id))
        self._expect("members are as asked", lambda: away.node_id not in self._world.members())

    def _carry_out(self, administrator: Administrator, plan: admission.Plan) -> None:
        """Make a change, retrying until the leader has heard from the voters and learners caught up."""
        outcome: object = "it is invalid"
        for _ in range(20):
            node = self._random.choice([self._leader(), *self._other_voters()])
            if (change := administrator.ask(node, plan)) is not None:
                self._expect("a change is answered", change.done, 10 * self._step)
                if (outcome := change.outcome) is True:
                    return
            if getattr(outcome, "code", None) not in (RefusalCode.BEHIND, RefusalCode.UNSAFE):
                break
            self._wait(3 * TICK)
        raise Violation("a cluster at rest takes a change", repr(outcome))
