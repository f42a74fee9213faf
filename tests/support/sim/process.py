"""One process of a simulated node: the production driver, running in the simulated world.

The process is the driver's `aspen.raft.core.ports.Shell`, and provides the simulated clock, network, disk and
state machine. It checks the invariants after every call into the core, and before any output leaves the
driver.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from aspen.errors import OutcomeUnknown, ProposalError
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import ConfChange, ConfChangeV2, Entry, EntryKind, Message, MessageType
from aspen.raft.core.ports import NO_LOG, AppendJob, WriteJob
from aspen.raft.core.rawnode import ProposalDropped, RaftConfig, RawNode, Role
from tests.support.sim.conduct import Before, check_step
from tests.support.sim.config import raft_config
from tests.support.sim.disk import Compaction
from tests.support.sim.history import Kind, Operation, Outcome, ReadMode
from tests.support.sim.invariants import PROMISES
from tests.support.sim.kernel import TICK, TICK_S, Handler
from tests.support.sim.profile import Lease
from tests.support.sim.refills import Refill
from tests.support.sim.snapshots import Snapshots
from tests.support.sim.trace import TraceLog, describe_message
from tests.support.sim.writer import Writer

if TYPE_CHECKING:
    from tests.support.sim.node import Node

APPENDS_IN_FLIGHT: Final = 8
_TICK: Final = Message(MessageType.HUP)
CLUSTER_ID: Final = b"a simulated one."


class ObservedNode(RawNode):
    """A Raft core that checks the invariants after every call."""

    def __init__(self, config: RaftConfig, process: Process) -> None:
        super().__init__(config)
        self._process = process

    def step(self, message: Message) -> None:
        before = Before.of(self.raft, message.sender)
        super().step(message)
        check_step(self._process.world.profile, self.raft, message, before)
        self._process.observe()
        if message.type is MessageType.PROP:
            if message.sender == self.node_id:
                self._process.world.invariants.proposed(message.entries)
            self._process.took_proposal(len(message.entries))

    def tick(self, passed: int = 1) -> None:
        before = Before.of(self.raft, 0)
        super().tick(passed)
        check_step(self._process.world.profile, self.raft, _TICK, before)
        self._process.observe()

    def _propose(self, entries: tuple[Entry, ...], bound_term: int = 0) -> None:
        super()._propose(entries, bound_term or self.term)  # The operator's changes bypass the driver.
        self._process.world.invariants.proposed(entries)
        self._process.observe()
        self._process.took_proposal(len(entries))


def _observed(name: str) -> Callable[..., Any]:
    def method(self: ObservedNode, *arguments: Any, **named: Any) -> Any:
        result = getattr(RawNode, name)(self, *arguments, **named)
        self._process.observe()
        return result

    return method


for _name in ("apply_conf_change", "bootstrap", "campaign", "forget_leader", "read_index", "step_down"):
    setattr(ObservedNode, _name, _observed(_name))
for _name in ("report_snapshot", "report_unreachable", "transfer_leader"):
    setattr(ObservedNode, _name, _observed(_name))


class Answer:
    """Stands in for the `asyncio.Future` that the driver expects, and delivers the outcome to a client."""

    def __init__(self, process: Process, operation: Operation) -> None:
        self._process = process
        self._operation = operation
        self._done = False

    def done(self) -> bool:
        return self._done

    def cancelled(self) -> bool:
        return False

    def set_result(self, result: Any) -> None:
        """Complete the operation. A write gets the register's previous value, and a read gets None."""
        self._done = True
        if self._operation.kind is Kind.READ:
            self._process.serve(self._operation)
        else:
            self._process.world.ended(self._operation, Outcome.OK, result)

    def set_exception(self, error: Exception) -> None:
        self._done = True
        outcome = Outcome.UNKNOWN if isinstance(error, OutcomeUnknown) else Outcome.REFUSED
        self._process.world.ended(self._operation, outcome, 0)


class Process:
    """A node's process, from its start until it crashes or stops. Raises `DiskError` if it can't start."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.world = world = node.world
        self.log = TraceLog(node) if world.tracing else NO_LOG
        self.raw = ObservedNode(raft_config(node), self)
        self.raft = self.raw.raft
        self.alive = True
        self.paused = False
        self.writer = Writer(self)
        self.snapshots = Snapshots(self)
        self.refill = Refill(self)
        self.now_s = self.boot_s = node.clock_s
        incarnation = node.node_id.to_bytes(4, "big") + node.incarnation.to_bytes(4, "big")
        self.driver = Driver(
            self.raw,
            self,
            endpoint_id=node.key,
            roster=world.roster_at(node.disk.applied, node.disk.conf_state),
            tick_s=TICK_S,
            incarnation=incarnation,
        )
        self.driver.appends_in_flight_max = APPENDS_IN_FLIGHT
        self._backlog: list[tuple[Handler, Any, Any]] = []
        """What came in while the process was paused."""
        self._wake_scheduled = False
        self._missed_tick_s: float | None = None
        """When the tick was due that the pause has delayed."""
        self._ticks_to_skip = 0

    def begin(self) -> None:
        """Start ticking, and bootstrap the cluster or campaign immediately if this node is meant to."""
        node = self.node
        world = self.world
        raft = self.raft
        self._schedule_tick(self.now_s() + node.random.random() * TICK_S)
        if node.disk.is_state_damaged:
            self.refill.step_later()
        blank = not raft.term and not raft.log.last_index
        if blank and node.node_id in world.bootstrapping and world.profile.keyed:
            self.driver.bootstrap(
                [(each, each.to_bytes(2, "big"), ()) for each in world.founders], CLUSTER_ID
            )
        elif blank and node.node_id in world.bootstrapping:
            self.raw.bootstrap([(node_id, b"") for node_id in world.founders])
            self.driver.campaign_once_applied(len(world.founders))
            self.wake()
        elif node.disk.conf_state.voters == (node.node_id,):
            self.driver.campaign_once_applied(raft.log.committed)

    def end(self) -> None:
        """Fail the requests that are waiting for this process."""
        self.alive = False
        for _, item, _ in self._backlog:
            if isinstance(item, Operation):
                self.world.ended(item, Outcome.UNKNOWN, 0)
        self.driver.fail_requests()

    # --- time ---------------------------------------------------------------------------------

    def defers(self, handler: Handler, first: object = None, second: object = None) -> bool:
        """Return True if the process is paused, in which case the event has to wait."""
        if self.paused:
            self._backlog.append((handler, first, second))
        return self.paused

    def resume(self, _: object = None, __: object = None) -> None:
        """Handle the events queued during the pause, mixing client requests and peer messages."""
        if not self.alive or not self.paused:
            return
        self.world.trace("{} resumes", self.node.node_id)
        self.paused = False
        if self.world.profile.lease is Lease.LEASE_BASED:  # the core relies on its lease implicitly
            self.raw.skip_ticks(self.driver.lease.ticks_passed())
        if self.node.random.random() < 0.5:
            self._late_tick()
        if self.node.random.random() < 0.5:
            self._backlog.sort(key=lambda item: not isinstance(item[1], Operation))
        while self._backlog:
            handler, first, second = self._backlog.pop(0)
            handler(first, second)
        self._late_tick()

    def _late_tick(self) -> None:
        if (due_s := self._missed_tick_s) is not None:
            self._missed_tick_s = None
            self.on_tick(due_s)

    def step_clock(self, ticks: int) -> None:
        """Jump the clock forward, or freeze it until real time catches up."""
        if ticks < 0:
            self._ticks_to_skip = -ticks
            return
        for _ in range(ticks):
            self.raw.tick()
        self.wake()

    def heal(self) -> None:
        """Correct the clock and unpause the process."""
        self._ticks_to_skip = 0
        self.resume()

    def _schedule_tick(self, due_s: float) -> None:
        self.world.kernel.schedule(self.node.units_until(due_s), self.on_tick, due_s)

    def on_tick(self, due_s: float, _: object = None) -> None:
        if not self.alive:
            return
        if self.paused:
            self._missed_tick_s = due_s
        elif self._ticks_to_skip:
            self._ticks_to_skip -= 1
            self.driver.lease.ticks_passed()  # the clock was frozen, so the missed ticks go unnoticed
            self._schedule_tick(due_s + TICK_S)
        else:
            self._schedule_tick(self.driver.tick(due_s))

    # --- messages -----------------------------------------------------------------------------

    def receive(self, message: Message, peer: int) -> None:
        if self.defers(self.receive, message, peer) or not self.alive:
            return
        if message.sender != peer and message.type is not MessageType.TRANSFER_LEADER:
            return  # forwarded for another node, which the transport rejects
        if self.world.tracing:
            self.world.trace("{} <- {}", self.node.node_id, describe_message(message))
        is_change = not message.term and any(entry.kind is not EntryKind.NORMAL for entry in message.entries)
        if is_change and not self.world.profile.keyed:
            self._propose_to_core(self.raw.step, message)
        else:
            self.driver.receive(message)

    # --- requests -----------------------------------------------------------------------------

    def propose(self, operation: Operation, data: bytes) -> None:
        if not self.defers(self.propose, operation, data):
            is_decision = operation.request_id in self.world.invariants.decisions
            try:
                self.driver.propose(data, Answer(self, operation), repeat_if_lost=not is_decision)
            except ProposalError:
                self.world.ended(operation, Outcome.REFUSED, 0)

    def read(self, operation: Operation, _: object = None) -> None:
        if self.defers(self.read, operation):
            return
        try:
            if operation.mode is ReadMode.LEADER and self.driver.may_read_now():
                self.serve(operation)
            else:
                self.driver.read(Answer(self, operation))
        except ProposalError:
            self.world.ended(operation, Outcome.REFUSED, 0)

    def serve(self, operation: Operation) -> None:
        self.world.ended(operation, Outcome.OK, self.node.disk.machine.registers.get(operation.key, 0))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        self._propose_to_core(self.raw.propose_conf_change, change)

    def _propose_to_core(self, propose: Callable[[Any], None], proposal: Any) -> None:
        """Propose the operator's membership change directly to the core.

        This bypasses the driver, which would reject many such changes. The core must be safe on its own.
        """
        try:
            propose(proposal)
        except ProposalDropped:
            return
        self.wake()

    def transfer_leader(self, to: int) -> None:
        self.raw.transfer_leader(to)
        self.wake()

    def campaign(self) -> None:
        self.raw.campaign()
        self.wake()

    def forget_leader(self) -> None:
        self.raw.forget_leader()
        self.wake()

    def compact(self, index: int) -> None:
        """Drop the log up to `index`, except for entries that are yet to be skipped after a refill."""
        self.writer.submit(Compaction(min(index, self.node.applied_seen)))

    # --- the invariants -----------------------------------------------------------------------

    def observe(self) -> None:
        """Check the invariants after a call into the core."""
        raft = self.raft
        node = self.node
        if raft.log.committed != node.seen_commit:
            self.world.invariants.commit_moved(node)
        if raft.term != node.seen_term or raft.vote != node.seen_vote:
            self.world.invariants.term_moved(node)
        if raft.role is Role.LEADER and node.led_term != raft.term:
            self.world.invariants.elected(node)

    def took_proposal(self, count: int) -> None:
        if self.raft.role is Role.LEADER:
            self.node.batch_size = count
            self.world.invariants.uncommitted(self.node)

    # --- the driver's shell -------------------------------------------------------------------

    def wall_ms(self) -> int:
        return self.world.kernel.now // TICK

    def wake(self) -> None:
        turn = self.world.profile.turn
        if not turn:
            self.driver.run()
        elif not self._wake_scheduled:
            self._wake_scheduled = True
            self.world.kernel.schedule(self.node.random.randrange(turn), self._on_wake)

    def _on_wake(self, _: object = None, __: object = None) -> None:
        if self.alive and not self.defers(self._on_wake):
            self._wake_scheduled = False
            self.driver.run()

    def send(self, messages: Sequence[Message]) -> None:
        world = self.world
        node = self.node
        if self.raft.role is Role.LEADER:
            world.invariants.limits(node)
        for message in messages:
            if message.type in PROMISES:
                world.invariants.promised(node, message)
            node.crash_point()
            if message.type is MessageType.SNAP:
                self.snapshots.offered(message)
            elif message.type is MessageType.PROP_REJECTED:
                world.count("proposals rejected")
            world.network.send(node.node_id, message)
        node.crash_point()

    def store(self, job: WriteJob) -> None:
        invariants = self.world.invariants
        if isinstance(job, AppendJob):
            if job.entries:
                invariants.appended(self.node, job.entries)
            if job.snapshot is not None:
                invariants.restored(self.node, job.snapshot.metadata)
        else:
            for index, roster in job.rosters:
                invariants.conf_applied(self.node, index, roster.conf_state)
                if self.world.profile.keyed:
                    invariants.roster_applied(self.node, index, roster)
        self.refill.submit(job)

    def fetch(self, message: Message) -> None:
        self.snapshots.fetch(message)

    def refuses(self, command: bytes) -> str | None:
        """Reject nothing, since the registers accept every command."""

    def progressed(self) -> None:
        """Do nothing, since nobody waits for progress."""
