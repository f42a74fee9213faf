"""A simulated node: a persistent disk, a clock, and a process that may or may not be running.

A crash can be armed for the n-th *crash point* from now. There is a crash point before and after each send,
each submission to the writer, each commit and each commit report.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aspen.raft.core.messages import Message
from aspen.raft.core.rawnode import Role
from aspen.raft.core.state import RaftState
from tests.support.sim.disk import Disk, DiskError
from tests.support.sim.kernel import TICK, TICK_S
from tests.support.sim.process import Process

if TYPE_CHECKING:
    from tests.support.sim.world import World


class Crashed(Exception):
    """Raised to end the process of `node` immediately."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.node_id)
        self.node = node


class Node:
    """A current, future or former member. `up` is true while its process is running."""

    process: Process
    """The running process, or the most recent one."""
    raft: RaftState

    def __init__(self, world: World, node_id: int) -> None:
        self.world = world
        self.node_id = node_id
        self.key = node_id.to_bytes(2, "big") if world.profile.keyed else b""
        self.disk = Disk(node_id)
        self.random = world.kernel.stream(f"node {node_id}")
        self.up = False
        self.incarnation = 0
        """How many processes it has had."""
        self.was_member = False
        self.retired = False
        """It was removed and is wiped: it never starts again."""

        self._tick_length = TICK
        self._clock_set = (0, 0.0)
        """When its clock last changed its rate, and what it showed then."""
        self.crash_in = 0
        """How many crash points from now the process ends; 0 for never."""
        self.eio_next = False
        self.disk_full = False
        self.fsync_slowness = 1

        # State that the invariant checks keep about this node.
        self.durable_term = self.durable_commit = self.durable_applied = 0
        self.seen_term = self.seen_vote = self.seen_commit = self.led_term = self.applied_seen = 0
        self.leading_incarnation: dict[int, int] = {}
        """Term → which of its processes led in it."""
        self.batch_size = 0
        """How many entries the last proposal had."""
        self.inherited_bytes = 0
        """Of entries that a leader found uncommitted; the core counts them only as they are applied."""

    @property
    def leads(self) -> bool:
        return self.raft.role is Role.LEADER

    @property
    def applied(self) -> int:
        return self.process.driver.applied_index

    @property
    def paused(self) -> bool:
        return self.up and self.process.paused

    @property
    def unusable(self) -> bool:
        """True if the node can't restart with its current disk."""
        return self.retired or (not self.up and self.disk.damaged)

    # --- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start a process from the state on disk, unless that state is corrupt."""
        world = self.world
        disk = self.disk
        self.incarnation += 1
        world.trace("{} starts", self.node_id)
        try:
            disk.restart()
            world.invariants.restarted(self)
            self.process = Process(self)
        except DiskError as error:
            world.trace("{} can't start: {}", self.node_id, error)
            return
        self.up = True
        self.crash_in = 0
        self.raft = raft = self.process.raft
        self.applied_seen = disk.applied
        self.seen_term = raft.term
        self.seen_vote = raft.vote
        self.seen_commit = raft.log.first_index - 1
        self.led_term = 0
        world.invariants.commit_moved(self)
        self.process.begin()

    def crash(self) -> None:
        """End the process without warning."""
        if self.up:
            self.world.count("crashes")
            self.world.trace("{} crashes", self.node_id)
            self._end()
            self.process.writer.abandon()

    def stop(self) -> None:
        """Shut the process down cleanly."""
        self._end()
        self.process.writer.finish()

    def _end(self) -> None:
        self.up = False
        self.incarnation += 1
        self.process.end()

    def crash_point(self) -> None:
        """Called wherever a crash may matter."""
        if self.crash_in:
            self.crash_in -= 1
            if not self.crash_in:
                raise Crashed(self)

    # --- the network's side -------------------------------------------------------------------

    def receive(self, message: Message, peer: int) -> None:
        if self.up:
            self.process.receive(message, peer)

    def peer_unreachable(self, peer: int, _: object = None) -> None:
        if self.up and not self.paused:
            self.process.driver.unreachable(peer)

    # --- its clock ----------------------------------------------------------------------------

    def _set_tick_length(self, length: int) -> None:
        """Set the length of this node's future ticks."""
        self._clock_set = self.world.kernel.now, self.clock_s()
        self._tick_length = length

    def clock_s(self) -> float:
        """Return the node's clock reading, which advances by `TICK_S` per tick."""
        since, showed_s = self._clock_set
        return showed_s + (self.world.kernel.now - since) * TICK_S / self._tick_length

    def units_until(self, time_s: float) -> int:
        """Return the number of kernel time units until the node's clock shows the given time."""
        return max(0, round((time_s - self.clock_s()) * self._tick_length / TICK_S))

    # --- faults -------------------------------------------------------------------------------

    def draw_clock_rate(self) -> None:
        """Pick a clock rate between 0.9 and 1.1 times the true rate."""
        self._set_tick_length(int(TICK / (0.9 + 0.2 * self.random.random())))

    def pause(self, duration: int) -> None:
        """Pause the process, as SIGSTOP would, while time continues."""
        if self.up and not self.process.paused:
            self.process.paused = True
            self.world.kernel.schedule(duration, self.process.resume)

    def damage_state(self) -> None:
        if self.up and not self.disk.is_state_damaged:
            self.world.trace("{}: the state is damaged", self.node_id)
            self.disk.is_state_damaged = True
            self.process.refill.step_later()

    def heal_disk(self) -> None:
        self.fsync_slowness = 1
        self.disk_full = False

    def heal(self) -> None:
        """Heal all of the node's faults and make sure that it is running."""
        self.heal_disk()
        self.eio_next = False
        self.crash_in = 0
        self._set_tick_length(TICK)
        if self.retired:
            return
        self.disk.repair()
        self.disk.is_state_damaged = False  # there may be no good copy, so the operator accepts the data
        if not self.up:
            self.start()
        self.process.heal()
