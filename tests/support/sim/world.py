"""One simulated world: its nodes, network, clients, nemesis and operator.

In the first phase of a run, everything that the profile allows happens, and the invariants are checked
continuously. `ending` implements the second phase, in which the cluster must recover.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import msgspec

from aspen.errors import AspenError
from aspen.raft.core.messages import ConfState
from aspen.raft.core.roster import Roster
from tests.support.sim.administrator import Administrator
from tests.support.sim.clients import Clients
from tests.support.sim.disk import DiskError
from tests.support.sim.ending import Ending
from tests.support.sim.history import History, Kind, Operation, Outcome, ReadMode
from tests.support.sim.invariants import Invariants
from tests.support.sim.kernel import TICK, Kernel, Violation
from tests.support.sim.nemesis import Nemesis
from tests.support.sim.network import Network
from tests.support.sim.node import Crashed, Node
from tests.support.sim.operator import Operator
from tests.support.sim.profile import Profile, draw_profile, perhaps_keyed

EVENTS: Final = 10_000
_TROUBLED_SHARE: Final = 0.88
_NO_LIMIT: Final = 2**62

Trace = Callable[[str], None]


class World:
    """The whole simulation for one seed. `run` raises `Violation`."""

    def __init__(self, seed: int, *, profile: Profile | None = None, trace: Trace | None = None) -> None:
        self.seed = seed
        self.kernel = Kernel(seed)
        stream = self.kernel.stream
        self.profile = profile or perhaps_keyed(draw_profile(stream("profile")), stream("keys of members"))
        self.tracing = trace is not None
        self._trace = trace
        self.history = History()
        self.invariants = Invariants(self.profile.size)
        self.founders = range(1, self.profile.size + 1)
        self.bootstrapping = self.founders if self.profile.all_bootstrap else self.founders[:1]
        """Which of them write the first entries of the log; the others get them by replication."""
        self.network = Network(self.kernel, self.profile)
        self.nodes: dict[int, Node] = {}
        self.clients = Clients(self)
        self.nemesis = Nemesis(self)
        self.operator = Administrator(self) if self.profile.keyed else Operator(self)
        self._random = self.kernel.stream("world")
        self._seen: Counter[str] = Counter()
        self.held_down: frozenset[int] = frozenset()
        """Nodes that don't start for now, although they could."""

    def count(self, what: str) -> None:
        self._seen[what] += 1

    def seen(self) -> dict[str, int]:
        """Return how often each type of event occurred."""
        operations = self.history.operations
        outcomes = Counter(each.outcome for each in operations)
        reads = [each for each in operations if each.outcome is Outcome.OK and each.kind is Kind.READ]
        return {
            **self._seen,
            "messages": self.network.sent,
            "nodes": len(self.nodes),
            "committed": len(self.invariants.committed) - 1,
            "terms with a leader": len(self.invariants.leaders),
            "configurations": len(self.invariants.confs),
            "operations": len(operations),
            "operations ok": outcomes[Outcome.OK],
            "operations refused": outcomes[Outcome.REFUSED],
            "operations of unknown outcome": outcomes[Outcome.UNKNOWN],
            "writes proposed again": sum(times > 1 for times in self.invariants.times_proposed.values()),
            "reads ok": len(reads),
            "leader reads ok": sum(read.mode is ReadMode.LEADER for read in reads),
        }

    def trace(self, text: str, *values: Any) -> None:
        if self._trace is not None:
            self._trace(f"{self.kernel.now / TICK:10.3f}  {text.format(*values)}")

    # --- nodes --------------------------------------------------------------------------------

    def add_node(self) -> Node:
        node = Node(self, len(self.nodes) + 1)
        self.nodes[node.node_id] = self.network.nodes[node.node_id] = node
        node.draw_clock_rate()
        node.start()
        return node

    def spare(self) -> Node:
        """Return a node that has never been a member."""
        members = self.members()
        for node in self.nodes.values():
            if node.node_id not in members and not node.was_member and not node.retired:
                return node
        return self.add_node()

    def conf_state(self) -> ConfState:
        """The newest configuration that any node has applied."""
        confs = self.invariants.confs
        return confs[-1][1] if confs else ConfState()

    def members(self) -> list[int]:
        conf = self.conf_state()
        return sorted({*conf.voters, *conf.learners, *conf.voters_outgoing, *conf.learners_next})

    def configuration_changed(self, conf_state: ConfState) -> None:
        """Record a configuration when it is applied for the first time."""
        for node_id in (*conf_state.voters, *conf_state.learners):
            self.nodes[node_id].was_member = True

    def members_up(self) -> list[Node]:
        return [self.nodes[i] for i in self.members() if self.nodes[i].up]

    def leader(self) -> Node | None:
        """Return the leader with the highest term, if any."""
        leaders = [node for node in self.nodes.values() if node.up and node.leads]
        return max(leaders, key=lambda node: node.raft.term) if leaders else None

    def is_caught_up(self) -> bool:
        """Return True if all running members follow one leader and have applied its whole log."""
        leader = self.leader()
        last = len(self.invariants.committed) - 1
        return leader is not None and all(
            node.applied == node.raft.log.last_index == last
            and (node.raft.term, node.raft.leader_id) == (leader.raft.term, leader.node_id)
            for node in self.members_up()
        )

    def roster_at(self, index: int, conf_state: ConfState) -> Roster:
        """Return the roster as of `index`. The simulated disks store only its `conf_state`."""
        known = [at for at in self.invariants.rosters if at <= index] if self.profile.keyed else ()
        roster = self.invariants.rosters[max(known)] if known else Roster()
        return msgspec.structs.replace(roster, conf_state=conf_state)

    def has_durably(self, node_id: int, index: int, term: int) -> bool:
        disk = self.nodes[node_id].disk
        if index <= disk.before[0]:
            return True  # compacted: it was applied there
        position = index - disk.before[0] - 1
        return position < len(disk.log) and disk.log[position].term == term

    def crash(self, node: Node) -> None:
        node.crash()
        quickly = self._random.random() < 0.4
        longest = 2 * (TICK if quickly else self.profile.fault_duration)
        self.restart_later(node, self._random.randrange(longest))

    def restart_later(self, node: Node, delay: int) -> None:
        self.kernel.schedule(delay, self._on_restart, node.node_id)

    def _on_restart(self, node_id: int, _: object) -> None:
        node = self.nodes[node_id]
        if not node.up and not node.retired and node_id not in self.held_down:
            node.start()

    def retire(self, node_id: int) -> None:
        node = self.nodes[node_id]
        self.trace("{} is gone for good", node_id)
        node.crash()
        node.retired = True

    # --- clients ------------------------------------------------------------------------------

    def ended(self, operation: Operation, outcome: Outcome, found: int) -> None:
        """Handle an operation that a node has completed, or that ended with the node's process."""
        if operation.kind is not Kind.READ:
            if outcome is Outcome.OK:
                self.invariants.acknowledged(operation.request_id)
            elif outcome is Outcome.REFUSED:
                self.invariants.write_refused(operation.request_id)
        if operation.outcome is Outcome.PENDING:
            self.answered(operation, outcome, found)

    def answered(self, operation: Operation, outcome: Outcome, found: int) -> None:
        """Record that a client received an operation's outcome or gave up waiting."""
        self.history.end(operation, outcome, found)
        if self.tracing:
            self.trace("answer: {}", operation)
        self.clients.ended(operation)

    # --- the run ------------------------------------------------------------------------------

    def run(self, events: int = EVENTS) -> None:
        self.found()
        self.clients.start()
        self.nemesis.strike_later()
        self.operator.start()
        self._run(int(events * _TROUBLED_SHARE), _NO_LIMIT)
        Ending(self).run()

    def found(self) -> None:
        """Start the initial members."""
        for _ in self.founders:
            self.add_node()

    def _run(self, until_event: int, until_time: int, finished: Callable[[], bool] | None = None) -> None:
        while True:
            try:
                self.kernel.run(until_event, until_time, finished)
            except Crashed as crashed:
                self.crash(crashed.node)
            except DiskError as error:
                if not self.nodes[error.node_id].disk.damaged:
                    raise Violation("disks hold what was written", str(error)) from error
                self.count("disk errors found")
                self.trace("disk error: {}", error)
                self.crash(self.nodes[error.node_id])
            except AspenError as error:
                raise Violation("the core's own invariants", f"{type(error).__name__}: {error}") from error
            else:
                return

    def end_faults(self) -> None:
        """Stop injecting faults. Anything that is down stays down until it is healed or started."""
        self.trace("=== all troubles end")
        self.clients.stop()
        self.nemesis.stop()
        self.operator.stop()
        self.operator.retire_removed()
        self.network.calm()

    def run_until(self, finished: Callable[[], bool], limit: int) -> bool:
        """Run until `finished` is true or `limit` has passed, and return whether it finished."""
        if not finished():
            self._run(_NO_LIMIT, self.kernel.now + limit, finished)
        return finished()
