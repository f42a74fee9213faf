"""The recovery phase of a run: the faults end step by step, and the cluster must recover.

1. A minority of the voters is down. The others must serve requests.
2. All nodes that can restart are up. They must remove the others, converge in bounded time, serve requests,
   and have lost nothing.
3. One link, or every link of one node, fails in one direction. The other nodes must keep serving
   (Cloudflare, 2020).
4. The links are healed. All nodes must converge again, and then pass the steady-state checks in `rest`.

The client history of the whole run must be linearizable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aspen.raft.core.messages import EntryKind
from aspen.raft.core.rawnode import Role
from tests.support.sim.history import Kind, Operation, Outcome
from tests.support.sim.kernel import TICK, Violation
from tests.support.sim.linearizability import check_history
from tests.support.sim.rest import Rest

if TYPE_CHECKING:
    from tests.support.sim.world import World

_TIMEOUTS: Final = 100
_STEP_ELECTION_TIMEOUTS: Final = 10
"""The number of election timeouts that each step may take."""

_PROBE_INTERVAL: Final = 2 * TICK


class Ending:
    """Runs the recovery phase for one world. `run` raises `Violation`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.kernel.stream("ending")
        self._probes: dict[int, Operation] = {}
        """The latest write under way, or done, at each member."""
        self._left_out = 0
        """The node that the others must do without."""
        self._tidies = False
        self._probing = True

    def run(self) -> None:
        world = self._world
        world.end_faults()
        down = self._minority()
        world.held_down = frozenset(down)
        for node in world.nodes.values():
            if node.node_id in down:
                node.crash()
            else:
                node.heal()
        self._on_probe(None, None)
        if down:
            self._serve_by_quorum(down)
        self._tidies = True
        self._converge()
        if self._can_lose_a_link():
            self._serve_despite_a_one_way_link()
            self._converge()
        self._probing = False
        Rest(world).run()
        for node in world.members_up():
            world.kernel.note(node.disk.machine.digest)
        if problem := check_history(world.history):
            raise Violation("clients' histories are linearizable", problem)

    def _within(self, invariant: str, finished: Callable[[], bool], detail: Callable[[], str]) -> None:
        """Run until `finished` is true, and raise a violation if that takes too long."""
        patience = _TIMEOUTS * self._world.profile.election_units
        applied = -1
        for _ in range(_STEP_ELECTION_TIMEOUTS):
            if self._world.run_until(finished, patience):
                return
            # Allow for a backlog of a thousand entries, at one entry per message and per sync.
            before = applied
            applied = sum(node.applied for node in self._world.nodes.values())
            if applied <= before:
                break
        raise Violation(invariant, detail())

    # --- probes -------------------------------------------------------------------------------

    def _on_probe(self, _: object, __: object) -> None:
        """Keep a write in flight at each member that accepts writes, until one succeeds there."""
        world = self._world
        if not self._probing:
            return
        world.kernel.schedule(_PROBE_INTERVAL, self._on_probe)
        if self._tidies:
            world.operator.tidy()
        for node in world.members_up():
            node_id = node.node_id
            if not node.leads and (node_id == self._left_out or not world.profile.forwarding):
                continue
            probe = self._probes.get(node_id)
            if probe is None or probe.outcome in (Outcome.REFUSED, Outcome.UNKNOWN):
                self._probes[node_id] = world.clients.write(0, 0, node)

    def _served(self) -> bool:
        return any(probe.outcome is Outcome.OK for probe in self._probes.values())

    def _served_everywhere(self) -> bool:
        """Return True if a write has succeeded at every member that accepts writes."""
        nodes = self._world.members_up()
        if not self._world.profile.forwarding:
            nodes = [node for node in nodes if node.leads]
        served = {node_id for node_id, probe in self._probes.items() if probe.outcome is Outcome.OK}
        return bool(nodes) and all(node.node_id in served for node in nodes)

    # --- a quorum -----------------------------------------------------------------------------

    def _minority(self) -> list[int]:
        """Choose voters that the others can do without.

        No voter can be spared until every member knows the current voters. Elections use the configuration
        that each member has applied, so a lagging member may need the votes of former members.
        """
        world = self._world
        confs = world.invariants.confs
        if not confs or confs[-1][1].voters_outgoing:
            return []
        newest, conf = confs[-1]
        for node_id in world.members():
            disk = world.nodes[node_id].disk
            pending = [e for e in disk.log if e.index > newest and e.kind is not EntryKind.NORMAL]
            if pending or disk.applied < newest:
                return []
        down = self._random.sample(conf.voters, self._random.randrange((len(conf.voters) + 1) // 2))
        retired = [node_id for node_id in conf.voters if world.nodes[node_id].retired]
        return sorted(down) if 2 * len({*down, *retired}) < len(conf.voters) else []

    def _serve_by_quorum(self, down: list[int]) -> None:
        world = self._world
        world.trace("=== {} are down", down)
        before = world.conf_state()
        try:
            self._within("a quorum is enough", self._served, lambda: f"{down} are down; {self._describe()}")
        except Violation:
            # A late configuration change may have made these voters indispensable.
            if world.conf_state() == before:
                raise
        world.held_down = frozenset()
        for node_id in down:
            world.nodes[node_id].heal()

    # --- one asymmetric fault -----------------------------------------------------------------

    def _can_lose_a_link(self) -> bool:
        profile = self._world.profile
        return profile.check_quorum and profile.pre_vote and len(self._world.conf_state().voters) >= 3

    def _serve_despite_a_one_way_link(self) -> None:
        world = self._world
        members = [node.node_id for node in world.members_up()]
        victim = self._random.choice(members)
        others = [i for i in members if i != victim]
        if self._random.random() < 0.3:
            others = [self._random.choice(others)]
        outward = self._random.random() < 0.5
        world.trace("=== {} can't {} {}", victim, "speak to" if outward else "hear", others)
        for other in others:
            world.network.link(*((victim, other) if outward else (other, victim))).cut = True
        self._probes = {}
        self._left_out = victim
        detail = f"node {victim}, {'mute' if outward else 'deaf'} towards {others}"
        self._within("one asymmetric link doesn't stop the cluster", self._served, lambda: detail)
        world.network.heal()
        self._left_out = 0

    # --- convergence --------------------------------------------------------------------------

    def _converge(self) -> None:
        world = self._world
        world.trace("=== everything is healed")
        self._probes = {}
        self._within("the cluster converges", self._converged, self._describe)
        earlier_writes = self._acknowledged_writes()
        keys = range(world.profile.keys)
        reads = [world.clients.read(0, key, node) for node in world.members_up() for key in keys]
        self._within(
            "the cluster serves", lambda: all(read.outcome is Outcome.OK for read in reads), self._describe
        )
        invariant = "no acknowledged write is lost"
        if missing := self._unapplied(earlier_writes):
            raise Violation(invariant, repr(missing[0]))
        # The reads don't wait for a write that was acknowledged after they began.
        if late := self._unapplied(self._acknowledged_writes()):
            self._within(invariant, lambda: not self._unapplied(late), lambda: repr(late))

    def _acknowledged_writes(self) -> list[Operation]:
        operations = self._world.history.operations
        return [each for each in operations if each.outcome is Outcome.OK and each.kind is not Kind.READ]

    def _unapplied(self, writes: list[Operation]) -> list[Operation]:
        """Return the writes that some running member hasn't applied."""
        world = self._world
        applied = min(node.applied for node in world.members_up())
        return [each for each in writes if world.invariants.request_index[each.request_id] > applied]

    def _converged(self) -> bool:
        return self._served_everywhere() and self._membership_is_settled() and self._world.is_caught_up()

    def _membership_is_settled(self) -> bool:
        """Return True if the cluster has left any joint configuration and removed its dead members.

        A dead voter still counts towards the size of a quorum, so one more fault could leave no majority.
        """
        world = self._world
        has_dead_member = any(world.nodes[node_id].unusable for node_id in world.members())
        return not has_dead_member and not world.conf_state().voters_outgoing

    def _describe(self) -> str:
        nodes = "; ".join(
            f"{node.node_id}: {Role(node.raft.role).name} term {node.raft.term} of {node.raft.leader_id}, "
            f"applied {node.applied}, committed {node.raft.log.committed}, last {node.raft.log.last_index}"
            for node in self._world.members_up()
        )
        probes = ", ".join(f"{i}: {probe.outcome.value}" for i, probe in self._probes.items())
        return f"members {self._world.conf_state()}; {nodes}; writes {probes}"
