"""A deterministic cluster: its members, the network between them, crashes, partitions and simulated time.

A member is the driver that real nodes have, over a log and a state in memory. Writing takes no time, but
happens after what this member is doing now. What is written survives `crash` and `start`; what is not yet
written is lost.
"""

from __future__ import annotations

import asyncio
import heapq
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

import blake3

from aspen.errors import ControlPlaneError, InvariantViolation, NoLeader, NotLeader, invariant
from aspen.identity import Identity
from aspen.kv.lease_expiry import LeaseClock
from aspen.limits import LEASE_CHECK_MS, RAFT_MEMBERS
from aspen.raft.core.admission import Founder
from aspen.raft.core.driver import Driver, member_config
from aspen.raft.core.log import LogUnavailable, limit_bytes
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState, Message, Snapshot
from aspen.raft.core.ports import MARKER, NO_LOG, AppendJob, ApplyJob, WriteJob, open_envelope
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.core.roster import CLUSTER_ID_BYTES, Roster
from aspen.raft.node.control import MembershipControl
from aspen.raft.node.member import ClusterMember
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.kv.leases import LmdbLeases
from aspen.state.kv.reader import LmdbKv
from aspen.state.machine import Machine
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Consistency, Freshness
from aspen.state.store.memory import MemoryStore
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.proposing import PlainChanges

START_MS: Final = 1_700_000_000_000
"""The time of day at which a simulation begins."""


@dataclass(eq=False, slots=True)
class TimedCall:
    """A call at some time, unless it is cancelled."""

    act: Callable[..., None] | None
    arguments: tuple[Any, ...]

    def cancel(self) -> None:
        self.act = None


class SimulatedTime:
    def __init__(self) -> None:
        self._now_us = 0
        self._numbers = count()
        self._events: list[tuple[int, int, TimedCall]] = []

    def time(self) -> float:
        """Seconds since the simulation began."""
        return self._now_us / 1_000_000

    def now_ms(self) -> int:
        return self._now_us // 1_000

    def wall_ms(self) -> int:
        return START_MS + self.now_ms()

    def call_later(self, delay: float, callback: Callable[..., None], *arguments: Any) -> TimedCall:
        event = TimedCall(callback, arguments)
        due_us = self._now_us + max(0, round(delay * 1_000_000))
        heapq.heappush(self._events, (due_us, next(self._numbers), event))
        return event

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.get_running_loop().create_future()

    def run_until(self, condition: Callable[[], bool], deadline_ms: int | None = None) -> bool:
        """Let time pass until `condition` holds, or until `deadline_ms`. Whether it holds."""
        while not condition():
            if not self._events or (deadline_ms is not None and self._events[0][0] > deadline_ms * 1_000):
                if deadline_ms is not None:
                    self._now_us = max(self._now_us, deadline_ms * 1_000)
                return False
            self._now_us, _, event = heapq.heappop(self._events)
            if event.act is not None:
                event.act(*event.arguments)
        return True

    def run_for(self, duration_ms: int) -> None:
        self.run_until(lambda: False, self.now_ms() + duration_ms)


TICK_MS: Final = 10
HEARTBEAT_TICKS: Final = 5
ELECTION_TICKS: Final = 15
ELECTION_TICKS_MAX: Final = 30


class Disk:
    """What a member has stored: log, hard state, applied index and the membership there. Implements
    `aspen.raft.core.log.LogStorage`. The log is never cut, so no member needs a snapshot."""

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
        raise LogUnavailable(0)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append, replacing the entries at these indexes and after."""
        if entries:
            self._log[entries[0].index - 1 :] = entries


class DeterministicMember(ClusterMember):
    """A handle like `Node`: `control`, `proposer`, `kv` and `packets` are what programs use.

    For its driver it is the `aspen.raft.core.ports.Shell`.
    """

    log = NO_LOG

    def __init__(
        self,
        node_id: int,
        identity: Identity,
        time: SimulatedTime,
        rng: random.Random,
        send: Callable[[DeterministicMember, Sequence[Message]], None],
    ) -> None:
        super().__init__(node_id, identity.endpoint_id)
        self.identity = identity
        self.host, self.port = f"node-{node_id}", 7_300
        """The address in the membership. Nothing listens there."""
        self.time = time
        self.is_up = False
        self._rng = rng
        self._send = send
        self._incarnation = 0
        self._disk = Disk()
        self._jobs: list[WriteJob] = []
        """Not written yet."""
        self._awake = False
        """Whether `_run` is called soon."""
        self.replica = MemoryStore()
        self._machine = Machine(self.replica)
        self.kv = LmdbKv(self.replica)
        self.leases = LmdbLeases(self.replica)
        self.clock_ahead_ms = 0
        """How far the member's wall clock is ahead. Set it to make the clock step."""
        self._lease_clock = LeaseClock(self.leases)
        self._leading: tuple[int, int] | None = None
        """(term, since when), while it leads."""
        self._leases_due_ms = 0
        self.packets = LmdbPackets(self.replica)
        self.zones = LmdbZones(self.replica)
        self.control = MembershipControl(self)
        self.proposer = DeterministicProposer(self)
        self.zone_changes = PlainChanges(self.proposer, self.zones)
        self.now_s = self.boot_s = time.time
        self.refuses = self._machine.refuses
        self.start()

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def role(self) -> Role:
        return self.driver.role

    @property
    def applied_index(self) -> int:
        return self.driver.applied_index

    # --- life ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Start with what is on disk."""
        invariant(not self.is_up, "the member is up already")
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
        self._jobs = []
        self._awake = False
        self.driver = Driver(
            RawNode(config),
            self,
            endpoint_id=self.endpoint_id,
            roster=disk.roster,
            tick_s=TICK_MS / 1_000,
            incarnation=self.node_id.to_bytes(4, "big") + self._incarnation.to_bytes(4, "big"),
        )
        self.is_up = True
        self._at(self.now_s() + self._rng.random() * TICK_MS / 1_000, self._tick)

    def crash(self) -> None:
        """Stop at once. Requests that wait here end; what is on disk stays."""
        self.is_up = False
        self.driver.stopped = True
        self.driver.fail_requests()

    def _at(self, due_s: float, act: Callable[[float], None]) -> None:
        """Call `act` then, unless the member has crashed."""
        self.time.call_later(due_s - self.now_s(), self._act, self._incarnation, act, due_s)

    def _act(self, incarnation: int, act: Callable[[float], None], due_s: float) -> None:
        if self.is_up and incarnation == self._incarnation:
            act(due_s)

    def _tick(self, due_s: float) -> None:
        self._at(self.driver.tick(due_s), self._tick)
        self._expire_leases()

    def _expire_leases(self) -> None:
        """Expire leases while this member leads, as `LeaseExpiry` does on a real node."""
        now_ms = self.time.now_ms()
        if self.role is not Role.LEADER or self.removed:
            self._leading = None
            return
        if self._leading is None or self._leading[0] != self.term:
            self._leading, self._leases_due_ms = (self.term, now_ms), now_ms
        if now_ms >= self._leases_due_ms:
            self._leases_due_ms = now_ms + LEASE_CHECK_MS
            command, _ = self._lease_clock.due(now_ms - self._leading[1])
            if command is not None:
                outcome = self.time.create_future()
                outcome.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
                self.driver.propose(encode_command(command), outcome)

    # --- the driver's shell -------------------------------------------------------------------

    def wall_ms(self) -> int:
        return self.time.wall_ms() + self.clock_ahead_ms

    def wake(self) -> None:
        if not self._awake:
            self._awake = True
            self._at(self.now_s(), self._run)

    def _run(self, _: float) -> None:
        self._awake = False
        self.driver.run()

    def send(self, messages: Sequence[Message]) -> None:
        self._send(self, messages)

    def store(self, job: WriteJob) -> None:
        if not self._jobs:
            self._at(self.now_s(), self._write)
        self._jobs.append(job)

    def _write(self, _: float) -> None:
        jobs, self._jobs = self._jobs, []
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
                    if not command.startswith(MARKER):
                        result = self._machine.apply(txn, entry.index, proposed_at_ms, command)
                    job.results.append((request_id, result))
            self._machine.end(txn)
        self._disk.applied_index = job.committed[-1].index
        if job.rosters:
            self._disk.roster = job.rosters[-1][1]

    def fetch(self, message: Message) -> None:
        raise InvariantViolation("a log that is never cut needs no snapshot")

    def progressed(self) -> None:
        """Does nothing: those who wait look again as time passes."""

    # --- requests -----------------------------------------------------------------------------

    def initialise(self, members: Sequence[Founder]) -> None:
        self.driver.found(members, self._rng.randbytes(CLUSTER_ID_BYTES))

    def _pass_time(self, until: asyncio.Future[Any]) -> None:
        self.time.run_until(until.done)

    async def sleep_ms(self, duration_ms: int) -> None:
        self.time.run_for(duration_ms)

    async def kv_beyond(self, revision: int) -> None:
        """Let time pass until this member has applied a change of a key after `revision`. Other tasks run
        meanwhile: one of them has to write."""
        while self.kv.revision() <= revision:
            if not self.is_up:
                raise NoLeader("this node is down")
            self.time.run_for(TICK_MS)
            await asyncio.sleep(0)


class DeterministicProposer:
    """`aspen.state.ports.Proposer` over one member."""

    def __init__(self, member: DeterministicMember) -> None:
        self._member = member

    async def propose(self, command: Command) -> Result:
        validate_command(command)
        result: Result = await self._member.propose(encode_command(command))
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
"""Between which a message arrives. Messages from one member to another keep their order."""


class DeterministicCluster:
    """See the package's docstring. Only one asyncio task at a time may wait in it."""

    def __init__(self, node_ids: Iterable[int] = (1,), *, seed: int = 0) -> None:
        """The members belong to no cluster yet: call `control.found` or `RaftControlClient.init` next."""
        self.time = SimulatedTime()
        self._seed = seed
        self._rng = random.Random(seed)  # noqa: S311  determinism, not secrecy
        self._members: dict[int, DeterministicMember] = {}
        self._cut: set[tuple[int, int]] = set()
        self._arrives_at: dict[tuple[int, int], float] = {}
        for node_id in node_ids:
            self.add(node_id)

    def __getitem__(self, node_id: int) -> DeterministicMember:
        return self._members[node_id]

    def __iter__(self) -> Iterator[DeterministicMember]:
        return iter(list(self._members.values()))

    @property
    def leader(self) -> DeterministicMember | None:
        """The leader of the latest term that has one; None if no member leads."""
        leaders = [member for member in self if member.is_up and member.role is Role.LEADER]
        return max(leaders, key=lambda member: member.term, default=None)

    def founders(self, *node_ids: int) -> list[Founder]:
        """These members, or all, as arguments for `control.found`."""
        members = [self[node_id] for node_id in node_ids or sorted(self._members)]
        return [(m.node_id, m.endpoint_id, ((m.host, m.port),)) for m in members]

    def add(self, node_id: int) -> DeterministicMember:
        """Add a node that belongs to no cluster. It replaces one with the same id, and has another key."""
        if node_id <= 0 or (node_id not in self._members and len(self._members) >= 2 * RAFT_MEMBERS):
            raise ControlPlaneError.InvalidRequest(f"no room for a node {node_id}")
        old = self._members.get(node_id)
        if old is not None and old.is_up:
            old.crash()
        seed = blake3.blake3(b"%d %d %d" % (self._seed, node_id, self._rng.getrandbits(64))).digest()
        rng = random.Random(self._rng.getrandbits(64))  # noqa: S311
        member = DeterministicMember(node_id, Identity.from_seed(seed), self.time, rng, self._send)
        self._members[node_id] = member
        return member

    # --- time and faults ----------------------------------------------------------------------

    def run_for(self, duration_ms: int) -> None:
        self.time.run_for(duration_ms)

    def crash(self, node_id: int) -> None:
        self[node_id].crash()

    def restart(self, node_id: int) -> None:
        """Start a member again, with the data that it had on disk."""
        self[node_id].start()

    def partition(self, *groups: Iterable[int]) -> None:
        """Only members of the same group receive each other's messages."""
        together = {(a, b) for group in map(frozenset, groups) for a in group for b in group}
        self._cut = {(a, b) for a in self._members for b in self._members if (a, b) not in together}

    def heal(self) -> None:
        self._cut = set()

    # --- the network --------------------------------------------------------------------------

    def _send(self, sender: DeterministicMember, messages: Sequence[Message]) -> None:
        for message in messages:
            link = (sender.node_id, message.to)
            delay = self._rng.uniform(*_DELAY_MS) / 1_000
            arrives_at = max(self.time.time() + delay, self._arrives_at.get(link, 0.0))
            self._arrives_at[link] = arrives_at
            self.time.call_later(arrives_at - self.time.time(), self._deliver, sender, message)

    def _deliver(self, sender: DeterministicMember, message: Message) -> None:
        receiver = self._members.get(message.to)
        if receiver is None or not receiver.is_up or (sender.node_id, message.to) in self._cut:
            return
        if self._members.get(sender.node_id) is not sender:
            return  # replaced since
        roster = receiver.roster
        bound = roster.member(sender.node_id)
        if bound is not None and bound.endpoint_id != sender.endpoint_id:
            return  # its node id is bound to another key
        if roster.has_removed(sender.endpoint_id) and receiver.leader_id:
            sender.driver.removal.reported()  # the receiver refuses its messages
        else:
            receiver.driver.receive(message)
