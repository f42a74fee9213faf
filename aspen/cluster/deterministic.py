"""Implements the deterministic cluster: its members, their network, fault injection and simulated time.

Each member runs the Raft driver of a real node on top of an in-memory log and state. A disk write takes no
simulated time, but it runs as a separate event after the current one. Completed writes survive `crash` and
`start`, and pending writes are lost.
"""

from __future__ import annotations

import asyncio
import heapq
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final

import blake3

from aspen.base.limits import LEASE_CHECK_MS, RAFT_MEMBERS
from aspen.errors import ControlPlaneError, InvariantViolation, NoLeader, NotLeader, invariant
from aspen.identity import Identity
from aspen.kv.lease_keeper import LeaseKeeper
from aspen.raft.core.admission import InitialMember
from aspen.raft.core.driver import Driver, member_config
from aspen.raft.core.log import LogUnavailable, limit_bytes
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState, Message, Snapshot
from aspen.raft.core.ports import MARKER, NO_LOG, AppendJob, ApplyJob, WriteJob, open_envelope
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.core.roster import CLUSTER_ID_BYTES, Roster
from aspen.raft.shell.control import MembershipControl
from aspen.raft.shell.member import ClusterMember
from aspen.state.audit.actor import is_requested
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.kv.leases import LmdbLeases
from aspen.state.kv.reader import LmdbKv
from aspen.state.machine import Machine
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Consistency, Freshness
from aspen.state.store.memory import MemoryStore
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.variants.intermediaries import Intermediaries

START_MS: Final = 1_700_000_000_000
"""The wall-clock time, in Unix milliseconds, at which a simulation starts."""


@dataclass(eq=False, slots=True)
class TimedCall:
    """A scheduled callback that can be cancelled, like `asyncio.TimerHandle`."""

    callback: Callable[..., None] | None
    arguments: tuple[Any, ...]

    def cancel(self) -> None:
        self.callback = None


class SimulatedTime:
    """A simulated clock with an event queue. Time jumps straight to the next scheduled event."""

    def __init__(self) -> None:
        self._now_us = 0
        self._sequence = count()  # keeps events that are due at the same time in order
        self._events: list[tuple[int, int, TimedCall]] = []
        """A heap of (due time in microseconds, sequence number, callback)."""

    def time(self) -> float:
        """Return the number of seconds since the simulation started."""
        return self._now_us / 1_000_000

    def now_ms(self) -> int:
        return self._now_us // 1_000

    def wall_ms(self) -> int:
        return START_MS + self.now_ms()

    def call_later(self, delay: float, callback: Callable[..., None], *arguments: Any) -> TimedCall:
        event = TimedCall(callback, arguments)
        due_us = self._now_us + max(0, round(delay * 1_000_000))
        heapq.heappush(self._events, (due_us, next(self._sequence), event))
        return event

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.get_running_loop().create_future()

    def run_until(self, condition: Callable[[], bool], deadline_ms: int | None = None) -> bool:
        """Run events until `condition` is true, and return True. Return False on reaching `deadline_ms`."""
        while not condition():
            if not self._has_event_due_by(deadline_ms):
                if deadline_ms is not None:
                    self._now_us = max(self._now_us, deadline_ms * 1_000)
                return False
            self._now_us, _, event = heapq.heappop(self._events)
            if event.callback is not None:
                event.callback(*event.arguments)
        return True

    def _has_event_due_by(self, deadline_ms: int | None) -> bool:
        if not self._events:
            return False
        next_due_us = self._events[0][0]
        return deadline_ms is None or next_due_us <= deadline_ms * 1_000

    def run_for(self, duration_ms: int) -> None:
        self.run_until(lambda: False, self.now_ms() + duration_ms)


TICK_MS: Final = 10
HEARTBEAT_TICKS: Final = 5
ELECTION_TICKS: Final = 15
ELECTION_TICKS_MAX: Final = 30


class Disk:
    """A member's durable state: its log, hard state, applied index and the membership at that index.

    Implements `aspen.raft.core.log.LogStorage`. The log is never compacted, so no member needs a snapshot.
    """

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.roster = Roster()
        self.applied_index = 0
        self._log: list[Entry] = []

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.roster.conf_state

    def first_index(self) -> int:
        return 1

    def last_index(self) -> int:
        return len(self._log)

    def term(self, index: int) -> int:
        if index > len(self._log):
            raise LogUnavailable(index)
        return self._log[index - 1].term if index else 0

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        return limit_bytes(self._log[low - 1 : high - 1], max_bytes)

    def snapshot(self) -> Snapshot:
        raise LogUnavailable(index=0)  # There is never a snapshot, so there is no real index to report.

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, discarding any existing entries from the first new index onwards."""
        if entries:
            self._log[entries[0].index - 1 :] = entries


# A member also provides I/O and the clock to its Raft driver, as its `aspen.raft.core.ports.Shell`.
class DeterministicMember(ClusterMember):
    """A simulated node. Like a `Node`, it works with `KvClient`, `RaftControlClient` and `ZoneClient`."""

    log = NO_LOG

    def __init__(
        self,
        node_id: int,
        identity: Identity,
        time: SimulatedTime,
        rng: random.Random,
        send: Callable[[DeterministicMember, Sequence[Message]], None],
        send_lease_frame: Callable[[DeterministicMember, int, bytes], None],
    ) -> None:
        super().__init__(node_id, identity.endpoint_id)
        self.identity = identity
        # This address only appears in the membership. Nothing listens on it.
        self.host = f"node-{node_id}"
        self.port = 7_300
        self.time = time
        self.is_up = False
        self._rng = rng
        self._send = send
        self._send_lease_frame = send_lease_frame
        self._incarnation = 0
        self._disk = Disk()
        self._pending_writes: list[WriteJob] = []
        """The jobs that the driver has handed to `store`, and that haven't reached the disk yet."""
        self._is_run_scheduled = False
        self.replica = MemoryStore()
        self._machine = Machine(self.replica)
        self.kv = LmdbKv(self.replica)
        self.leases = LmdbLeases(self.replica)
        self.clock_ahead_ms = 0
        """The offset of this member's wall clock. Change it to simulate a clock jump."""
        self._next_lease_check_ms = 0
        self.packets = LmdbPackets(self.replica)
        self.zones = LmdbZones(self.replica)
        self.intermediaries: Intermediaries = {}
        self.control = MembershipControl(self)
        self.proposer = DeterministicProposer(self)
        self.zone_changes = ZoneCommitter(self.proposer, self.zones)
        # Three methods of the `Shell` protocol. Both of its clocks read the simulated time.
        self.now_s = self.time.time
        self.boot_s = self.time.time
        self.refuses = self._machine.refuses
        """A function that returns the reason why a command must not be proposed, or None if it may be."""
        self.start()

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def role(self) -> Role:
        return self.driver.role

    # --- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the member from its durable state."""
        invariant(not self.is_up, "the member is already running")
        disk = self._disk
        config = member_config(
            node_id=self.node_id,
            election_ticks=ELECTION_TICKS,
            election_ticks_max=ELECTION_TICKS_MAX,
            heartbeat_ticks=HEARTBEAT_TICKS,
            storage=disk,
            rng=self._rng,
            applied=disk.applied_index,
        )
        self._incarnation += 1
        self._pending_writes = []
        self._is_run_scheduled = False
        incarnation = self.node_id.to_bytes(4, "big") + self._incarnation.to_bytes(4, "big")
        self.lease_keeper = LeaseKeeper(
            self,
            self.replica,
            self.proposer,
            monotonic_ms=self.time.now_ms,
            wall_ms=self.wall_ms,
            incarnation=incarnation,
            send=partial(self._send_lease_frame, self),
        )
        self.driver = Driver(
            RawNode(config),
            self,
            endpoint_id=self.endpoint_id,
            roster=disk.roster,
            tick_s=TICK_MS / 1_000,
            incarnation=incarnation,
        )
        self.is_up = True
        self._schedule(self.now_s() + self._rng.random() * TICK_MS / 1_000, self._tick)

    def crash(self) -> None:
        """Stop immediately. Pending requests fail, and the durable state is kept."""
        self.is_up = False
        self.driver.stopped = True
        self.driver.fail_requests()
        self.lease_keeper.abandon_requests()

    def _schedule(self, due_s: float, callback: Callable[[float], None]) -> None:
        """Schedule `callback` for the time `due_s`. It is skipped if the member crashes before then."""
        self.time.call_later(due_s - self.now_s(), self._run_if_alive, self._incarnation, callback, due_s)

    def _run_if_alive(self, incarnation: int, callback: Callable[[float], None], due_s: float) -> None:
        if self.is_up and incarnation == self._incarnation:
            callback(due_s)

    def _tick(self, due_s: float) -> None:
        next_tick_s = self.driver.tick(due_s)
        self._schedule(next_tick_s, self._tick)
        if self.time.now_ms() >= self._next_lease_check_ms:
            self._next_lease_check_ms = self.time.now_ms() + LEASE_CHECK_MS
            self.lease_keeper.tick()
            self._expire_leases()

    def _expire_leases(self) -> None:
        """Expire leases while this member is the leader, as `LeaseExpiry` does on a real node."""
        if self.removed:
            return
        commands, _ = self.lease_keeper.collect_due()
        for command in commands:
            outcome = self.time.create_future()
            # Retrieve any exception, so that asyncio doesn't log it as unhandled.
            outcome.add_done_callback(lambda future: future.cancelled() or future.exception())
            self.propose_in_term(encode_command(command), self.term, outcome)

    # --- the `Shell` protocol -----------------------------------------------------------------

    def wall_ms(self) -> int:
        return self.time.wall_ms() + self.clock_ahead_ms

    def wake(self) -> None:
        if not self._is_run_scheduled:
            self._is_run_scheduled = True
            self._schedule(self.now_s(), self._run)

    def _run(self, _: float) -> None:
        self._is_run_scheduled = False
        self.driver.run()

    def send(self, messages: Sequence[Message]) -> None:
        self._send(self, messages)

    def store(self, job: WriteJob) -> None:
        if not self._pending_writes:
            self._schedule(self.now_s(), self._write)
        self._pending_writes.append(job)

    def _write(self, _: float) -> None:
        jobs = self._pending_writes
        self._pending_writes = []
        for job in jobs:
            if isinstance(job, AppendJob):
                self._disk.append(job.entries)
                self._disk.hard_state = job.hard_state or self._disk.hard_state
            else:
                self._apply(job)
        self.driver.stored(jobs)

    def _apply(self, job: ApplyJob) -> None:
        with self.replica.write() as txn:
            self._machine.begin(txn)
            for entry in job.committed:
                if entry.kind is EntryKind.NORMAL and entry.data:
                    request_id, proposed_at_ms, command = open_envelope(entry.data)
                    result: Any = command
                    # A marker isn't for the state machine. The proposer gets the marker itself as the result.
                    if not command.startswith(MARKER):
                        result = self._machine.apply(txn, entry.index, proposed_at_ms, command)
                    job.results.append((request_id, result))
            self._machine.end(txn)
        self._disk.applied_index = job.committed[-1].index
        if job.rosters:
            _, latest_roster = job.rosters[-1]
            self._disk.roster = latest_roster

    def fetch(self, message: Message) -> None:
        raise InvariantViolation("a log that is never compacted needs no snapshot")

    def progressed(self) -> None:
        """Notify the lease keeper. Other waiters poll their condition as simulated time advances."""
        self.lease_keeper.follow_leadership()

    # --- requests -----------------------------------------------------------------------------

    def initialise(self, members: Sequence[InitialMember]) -> None:
        self.driver.bootstrap(members, self._rng.randbytes(CLUSTER_ID_BYTES))

    def _pass_time(self, until: asyncio.Future[Any]) -> None:
        self.time.run_until(until.done)

    async def sleep_ms(self, duration_ms: int) -> None:
        self.time.run_for(duration_ms)

    async def kv_beyond(self, revision: int) -> None:
        """Advance time until this member has applied a key-value change later than `revision`.

        This yields to the event loop between ticks, so that another task can make that change.
        """
        while self.kv.revision() <= revision:
            if not self.is_up:
                raise NoLeader("this node is down")
            self.time.run_for(TICK_MS)
            await asyncio.sleep(0)


class DeterministicProposer:
    """Implements `aspen.state.ports.Proposer` for a simulated member."""

    def __init__(self, member: DeterministicMember) -> None:
        self._member = member

    async def propose(self, command: Command) -> Result:
        validate_command(command)
        result: Result = await self._member.propose(encode_command(command), repeat_if_lost=is_requested())
        return result

    async def barrier(self, consistency: Consistency) -> None:
        member = self._member
        if consistency is Consistency.STALE:
            return
        if consistency is Consistency.LEADER and member.role is not Role.LEADER:
            raise NotLeader(member.leader_id)
        await member.read_barrier()

    def freshness(self) -> Freshness:
        member = self._member
        return Freshness(member.applied_index, member.leader_id, member.since_contact_ms())


_DELAY_MS: Final = (0.5, 3.0)
"""The range of message delays. Messages between the same two members are delivered in order."""


class DeterministicCluster:
    """A simulated cluster, indexed by node ID. See `aspen.deterministic` for an example.

    Only one asyncio task at a time may wait for the cluster.
    """

    def __init__(self, node_ids: Iterable[int] = (1,), *, seed: int = 0) -> None:
        """Create the nodes. Call `RaftControlClient.init` next to bootstrap a cluster from them."""
        self.time = SimulatedTime()
        self._seed = seed
        self._rng = random.Random(seed)  # noqa: S311  determinism, not secrecy
        self._members: dict[int, DeterministicMember] = {}
        self._blocked_links: set[tuple[int, int]] = set()
        self._last_arrival_s: dict[tuple[int, int], float] = {}
        for node_id in node_ids:
            self.add(node_id)

    def __getitem__(self, node_id: int) -> DeterministicMember:
        return self._members[node_id]

    def __iter__(self) -> Iterator[DeterministicMember]:
        return iter(list(self._members.values()))

    @property
    def leader(self) -> DeterministicMember | None:
        """The running leader with the highest term, or None if there is no leader."""
        leaders = [member for member in self if member.is_up and member.role is Role.LEADER]
        return max(leaders, key=lambda member: member.term, default=None)

    def founders(self, *node_ids: int) -> list[InitialMember]:
        """Return the given nodes (by default, all) as the initial members of a new cluster."""
        members = [self[node_id] for node_id in node_ids or sorted(self._members)]
        return [(member.node_id, member.endpoint_id, ((member.host, member.port),)) for member in members]

    def add(self, node_id: int) -> DeterministicMember:
        """Create a node that is not a member yet, with a new key. It replaces any node with the same ID."""
        # Leave room for nodes that aren't members, in addition to a cluster of the maximum size.
        is_over_limit = node_id not in self._members and len(self._members) >= 2 * RAFT_MEMBERS
        if node_id <= 0 or is_over_limit:
            raise ControlPlaneError.InvalidRequest(f"can't add node {node_id}: invalid ID, or too many nodes")
        replaced = self._members.get(node_id)
        if replaced is not None and replaced.is_up:
            replaced.crash()
        seed = blake3.blake3(b"%d %d %d" % (self._seed, node_id, self._rng.getrandbits(64))).digest()
        rng = random.Random(self._rng.getrandbits(64))  # noqa: S311
        member = DeterministicMember(
            node_id, Identity.from_seed(seed), self.time, rng, self._send, self._transmit
        )
        self._members[node_id] = member
        return member

    # --- time and faults ----------------------------------------------------------------------

    def run_for(self, duration_ms: int) -> None:
        """Advance simulated time, running all events that become due."""
        self.time.run_for(duration_ms)

    def crash(self, node_id: int) -> None:
        """Stop a member immediately, losing its pending writes."""
        self[node_id].crash()

    def restart(self, node_id: int) -> None:
        """Restart a crashed member from its durable state."""
        self[node_id].start()

    def partition(self, *groups: Iterable[int]) -> None:
        """Partition the network so that members can only communicate within their own group."""
        open_links = {(a, b) for group in map(frozenset, groups) for a in group for b in group}
        self._blocked_links = {
            (a, b) for a in self._members for b in self._members if (a, b) not in open_links
        }

    def heal(self) -> None:
        """Remove all network partitions."""
        self._blocked_links = set()

    # --- the network --------------------------------------------------------------------------

    def _send(self, sender: DeterministicMember, messages: Sequence[Message]) -> None:
        for message in messages:
            self._transmit(sender, message.to, message)

    def _transmit(self, sender: DeterministicMember, to: int, message: Message | bytes) -> None:
        """Send a Raft message, or a frame for the receiver's `LeaseKeeper`."""
        link = (sender.node_id, to)
        delay = self._rng.uniform(*_DELAY_MS) / 1_000
        arrives_at = max(self.time.time() + delay, self._last_arrival_s.get(link, 0.0))
        self._last_arrival_s[link] = arrives_at
        self.time.call_later(arrives_at - self.time.time(), self._deliver, sender, to, message)

    def _deliver(self, sender: DeterministicMember, to: int, message: Message | bytes) -> None:
        receiver = self._members.get(to)
        if receiver is None or not receiver.is_up or (sender.node_id, to) in self._blocked_links:
            return
        if self._members.get(sender.node_id) is not sender:
            return  # the sender has been replaced since it sent the message
        roster = receiver.roster
        registered = roster.member(sender.node_id)
        if registered is not None and registered.endpoint_id != sender.endpoint_id:
            return  # the sender's node ID belongs to a different key
        if roster.has_removed(sender.endpoint_id) and receiver.leader_id:
            sender.driver.removal.reported()  # as if the receiver had rejected the removed node's connection
        elif isinstance(message, bytes):
            receiver.lease_keeper.receive(sender.node_id, message)
        else:
            receiver.driver.receive(message)
