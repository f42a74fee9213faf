"""Runs the Raft core of one member: passes messages, proposals and ticks to a `RawNode`, and carries out each
`Ready` that it returns. Sans-IO.

Nodes, members of a deterministic cluster and processes of the simulator use the same `Driver`. They differ in
the `Shell`: clock, network, storage and state machine. So the simulator tests the rules that production
follows:

- **One turn.** Messages go to the core at once. `run` then proposes all waiting commands as one message and
  carries out each `Ready`. So commands that arrive together share a write and a message.
- **Order.** Most messages are sent at once, while this node writes to its disk (thesis §10.2.1). Votes and
  acknowledgements must be durable first: they are the `responses` of a job, and are sent when the storage has
  reported it (`stored`).
- **Ticks.** After a delay, missed ticks aren't repeated, so that messages that have arrived are processed
  before an election timeout ends. Only the lease counts them, by a clock.
- **Membership.** A change takes effect when its entry is passed on to be applied. It is committed then, so it
  can't be undone. After a crash it is applied again.
- **Disk faults, removal, lease.** See `DiskGuard`, `removal` and `Lease`.

While its disk is full or stalled, a member *withdraws*: it promises nothing. A leader hands over to the voter
whose log lacks least, and steps down if none takes over within an election timeout. After that the member
starts no election, doesn't vote, and accepts no entries, as if those messages had been lost (§5.5). It still
answers heartbeats, because they promise nothing durable: so it knows the leader and the commit index.

A stalled disk may only be slow. So a leader with a stalled disk withdraws only when a quorum of the other
voters has shown that it does better. A single node, or a cluster whose disks are all slow, keeps its leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from aspen.errors import ControlPlaneError, NoLeader, NoRoom, Overloaded, StorageFull
from aspen.limits import RAFT_BATCHES_IN_FLIGHT, RAFT_PENDING_PROPOSALS
from aspen.raft.core.admission import (
    ChangeRefusal,
    Founder,
    RefusalCode,
    admitted,
    check_founders,
    may_take_over,
    sealed,
)
from aspen.raft.core.messages import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    ConfChangeV2,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    decode_conf_change,
)
from aspen.raft.core.pending import Batch, PendingProposals, PendingReads
from aspen.raft.core.ports import (
    HEAD_BYTES,
    MARKER,
    AppendJob,
    ApplyJob,
    Shell,
    Waiter,
    WriteJob,
    announced,
    open_envelope,
    seal,
)
from aspen.raft.core.progress import joint_committed_index
from aspen.raft.core.rawnode import ProposalDropped, RaftConfig, RawNode, Ready, Role
from aspen.raft.core.roster import (
    ChangeContext,
    Member,
    RemovalStatus,
    Roster,
    decode_context,
    encode_context,
    is_named,
)
from aspen.raft.core.state import VoteRefusal
from aspen.telemetry.histogram import Histogram
from aspen.telemetry.tracing import Trace

_TAKEN: Final = frozenset({MessageType.HEARTBEAT, MessageType.READ_INDEX_RESP})
"""A follower can process these without writing."""


class DiskGuard:
    """Decides what a member does while its disk is full or stalled."""

    def __init__(self, raw: RawNode, election_seconds: float) -> None:
        self.full: StorageFull | None = None
        """Why nothing can be stored; None while there is room."""
        self.stalled = False
        """Whether a write or sync is overdue."""
        self._raw = raw
        self._election_seconds = election_seconds
        self._lead_until = 0.0
        self._last_index_at_stall = 0
        self._is_handing_over = False

    @property
    def withdrawn(self) -> bool:
        """Whether this member accepts no writes, entries or vote requests."""
        if self.full is not None:
            return True
        return self.stalled and (self._is_handing_over or self._raw.role is not Role.LEADER)

    def fill(self, error: StorageFull, now: float) -> None:
        """Nothing can be stored for now. A leader starts to hand over."""
        self.full = error
        self._hand_over(now)

    def stall(self) -> None:
        """The disk doesn't respond. A leader hands over at a later tick, if the others do better."""
        self.stalled = True
        self._last_index_at_stall = self._raw.last_index
        self._is_handing_over = False
        if self._raw.role is Role.LEADER and self._others_do_better():
            # They may have persisted those entries long ago, and be as slow now. An empty entry tests them.
            with suppress(ProposalDropped):
                self._raw.propose(b"")
            self._last_index_at_stall = self._raw.last_index

    def _hand_over(self, now: float) -> None:
        self._is_handing_over = True
        self._lead_until = now
        if able := self._able_voters():
            successor = max((match, node_id) for node_id, match in able.items())[1]
            self._raw.transfer_leader(successor)
            self._lead_until += self._election_seconds

    def _able_voters(self) -> dict[int, int]:
        """On the leader, the match index of each other voter that is active and can persist."""
        disk_faults = self._raw.raft.disk_faults
        return {
            node_id: member.match
            for node_id, member in self._raw.followers.items()
            if member.recent_active and not member.is_learner and node_id not in disk_faults
        }

    def _others_do_better(self) -> bool:
        """Whether a quorum without this node has persisted all entries that existed when the stall began."""
        configuration = self._raw.raft.configuration
        able = self._able_voters()
        persisted = joint_committed_index(configuration.voters, configuration.voters_outgoing, able)
        return persisted >= self._last_index_at_stall

    def may_tick(self, now: float) -> bool:
        """Whether the core gets a tick. A leader whose successor hasn't taken over in time steps down
        here."""
        if not self.withdrawn:
            if self.stalled and self._others_do_better():
                self._hand_over(now)
            return True
        if now >= self._lead_until:
            self._raw.step_down()
        return self._raw.role is Role.LEADER

    def takes(self, message: Message) -> bool:
        """Whether to process this message. A member that has withdrawn drops the others."""
        if not self.withdrawn:
            return True
        if self._raw.role is Role.LEADER:
            return message.type is not MessageType.PROP
        return message.type in _TAKEN


_ELECTION_S: Final[Sequence[float]] = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)


class LeaderTimes:
    """How often this node learned of a new leader, and how long it knew none in between."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._leader_id = 0
        self._lost_s: float | None = None
        self._started_s = now_s()
        self.changes = 0
        self.without_seconds = Histogram(_ELECTION_S)
        """From losing a leader to knowing the next one. The time before the first leader isn't counted."""

    def note(self, leader_id: int) -> None:
        """`leader_id` is the leader that this node knows now; 0 for none."""
        if leader_id == self._leader_id:
            return
        if self._leader_id:
            self._lost_s = self._now_s()
        if leader_id:
            self.changes += 1
            if self._lost_s is not None:
                self.without_seconds.note(self._now_s() - self._lost_s)
        self._leader_id = leader_id

    @property
    def without_ms(self) -> float:
        """For how long this node has known no leader; 0 while it knows one."""
        if self._leader_id:
            return 0.0
        since_s = self._started_s if self._lost_s is None else self._lost_s
        return (self._now_s() - since_s) * 1000


class CommitTimes:
    """On the leader: how long entries take from being appended to being committed."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._open: deque[tuple[int, int, float]] = deque(maxlen=RAFT_PENDING_PROPOSALS)
        """(last index, number of entries, time) of appended batches that aren't committed yet."""
        self.seconds = Histogram()

    def note(self, appended: Sequence[Entry], leads: bool, commit_index: int) -> None:
        """Called for each `Ready` with the entries that it appends."""
        if not leads:
            self._open.clear()
        elif appended:
            self._open.append((appended[-1].index, len(appended), self._now_s()))
        while self._open and self._open[0][0] <= commit_index:
            _, count, since_s = self._open.popleft()
            self.seconds.note(self._now_s() - since_s, count)


_FROM_LEADER: Final = frozenset({MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP})
_VOTE_REQUESTS: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})


def member_config(**settings: Any) -> RaftConfig:
    """The core's settings for a member: those that all have, and its own."""
    return RaftConfig(
        async_storage_writes=True,
        apply_in_order=True,
        check_quorum=True,
        pre_vote=True,
        leader_lease=True,
        step_down_on_removal=True,
        **settings,
    )


class Lease:
    """The leader's lease, by a clock (thesis §6.4.1).

    The core counts a lease in ticks (`RaftState.holds_lease`), but a late event loop drops some, and a
    stopped process has none. So the core is told how many the clock has counted: with each tick, and before
    each read under the lease.
    """

    def __init__(self, raw: RawNode, boot_s: Callable[[], float], tick_s: float) -> None:
        self._raw = raw
        self._boot_s = boot_s
        self._tick_s = tick_s
        self._counted_until_s = boot_s()

    def ticks_passed(self) -> int:
        """How many whole ticks have passed since the last call."""
        count = int((self._boot_s() - self._counted_until_s) // self._tick_s)
        self._counted_until_s += count * self._tick_s
        return count

    def read_index(self) -> int | None:
        """The index that a read has to see; None without a lease."""
        self._raw.skip_ticks(self.ticks_passed())
        return self._raw.lease_read_index()


def _traces(batch: Batch) -> list[str]:
    """The request ids that the batch announces."""
    announcements = [announced(command) for _, command in batch if command.startswith(MARKER)]
    return [trace.request_id for trace in announcements if trace is not None]


class Driver:
    """One node's. All calls come from one thread. Broken invariants raise: then the node must stop."""

    appends_in_flight_max = RAFT_BATCHES_IN_FLIGHT

    def __init__(
        self,
        raw: RawNode,
        shell: Shell,
        *,
        endpoint_id: bytes,
        roster: Roster,
        tick_s: float,
        incarnation: bytes,
    ) -> None:
        """`raw` stores asynchronously. `roster` is the membership at its applied index. `incarnation` is one
        that no other process of any member has had."""
        self.raw = raw
        self.node_id = raw.node_id
        self.endpoint_id = endpoint_id
        self.roster = roster
        self.applied_index = raw.raft.log.applied
        self.role: Role = Role.FOLLOWER
        self.last_contact_ms: int | None = None
        """When this node last led or received a message of the leader, in monotonic time."""
        self.stopped = False
        """Set by the shell when the node begins to stop: it takes and sends nothing more."""
        self.election_timeout_s = raw.raft.config.timeout_bounds[1] * tick_s
        """The longest."""
        self._shell = shell
        self._tick_s = tick_s
        self._leader_id = 0
        self._appends_in_flight = 0
        self._campaign_from: int | None = None
        self._logged_refusal: VoteRefusal | None = None
        self.lease = Lease(raw, shell.boot_s, tick_s)
        self.disk = DiskGuard(raw, raw.raft.config.election_ticks * tick_s)
        self.removal = RemovalStatus(
            endpoint_id, roster, self.election_timeout_s, shell.now_s, shell.log, self._removed
        )
        self.proposals = PendingProposals(incarnation)
        self.reads = PendingReads(incarnation)
        self.commits, self.leaders = CommitTimes(shell.boot_s), LeaderTimes(shell.boot_s)

    @property
    def leader_id(self) -> int:
        """0 if none is known. A removed node has none, though its core remembers one: to forget it would
        free the node's vote, which could break the leader's lease."""
        return 0 if self.removal.removed else self._leader_id

    @property
    def initialised(self) -> bool:
        """Whether this node belongs to a cluster, or has a log of one."""
        return self.raw.term > 0 or self.raw.last_index > 0

    def now_ms(self) -> int:
        """Monotonic time."""
        return int(self._shell.now_s() * 1000)

    # --- time ---------------------------------------------------------------------------------

    def tick(self, due_s: float) -> float:
        """The tick that was due at `due_s`. Returns when the next one is due."""
        now_s = self._shell.now_s()
        # The removal comes first: a member that was replaced for a disk fault must learn of it.
        if self.removal.may_tick(leads=self.role is Role.LEADER) and self.disk.may_tick(now_s):
            self.raw.tick(self.lease.ticks_passed())
        self.proposals.expire(now_s)
        self.reads.expire(now_s)
        self._shell.wake()
        next_s = due_s + self._tick_s
        return next_s if next_s > now_s else now_s + self._tick_s

    # --- messages -----------------------------------------------------------------------------

    def receive(self, message: Message) -> None:
        """A message of the member that it names as its sender."""
        if self._is_ignored(message):
            return
        kind = message.type
        if kind is MessageType.PROP:
            self._take_forwarded(message)
        elif kind is MessageType.SNAP and self._needs(message):
            self._shell.fetch(message)
        else:
            self._step(message)
        if kind in _VOTE_REQUESTS:
            self._log_refusal()
        elif kind in _FROM_LEADER and message.sender == self.raw.leader_id:
            self.last_contact_ms = self.now_ms()
            self.removal.heard_leader()
        self._shell.wake()

    def _log_refusal(self) -> None:
        """Say once why a candidate doesn't get this node's vote. Its request may be repeated often."""
        refusal = self.raw.raft.vote_refusal
        if refusal is not None and refusal != self._logged_refusal:
            self._logged_refusal = refusal
            self._shell.log.info("vote refused", **refusal._asdict())

    def _is_ignored(self, message: Message) -> bool:
        if self.stopped or not is_named(message, self.roster, self._present_leader()):
            return True
        if not self.removal.takes(message) or not self.disk.takes(message):
            return True
        if self.disk.withdrawn and self._appends_in_flight >= self.appends_in_flight_max:
            return True  # no answer could leave before the disk works again
        is_transfer = message.type is MessageType.TRANSFER_LEADER
        return is_transfer and not may_take_over(self.raw.raft, message.sender)

    def _present_leader(self) -> int:
        """The leader, if it has spoken within an election timeout. A learner remembers one that is gone,
        because it starts no election."""
        last_ms = self.last_contact_ms
        is_silent = last_ms is None or self.now_ms() - last_ms > 1_000 * self.election_timeout_s
        return 0 if is_silent and self.role is not Role.LEADER else self.raw.leader_id

    def _needs(self, message: Message) -> bool:
        """Whether the core could use the snapshot. If not, it answers the leader at once, which may not know
        how far this node is, for instance after a restart."""
        if message.term < self.raw.term or message.snapshot is None:
            return False
        return message.snapshot.metadata.index > self.raw.commit_index

    def _step(self, message: Message) -> None:
        try:
            self.raw.step(message)
        except ProposalDropped:
            # The node that forwarded it isn't told: there the outcome becomes unknown.
            self._shell.log.debug("a forwarded proposal was dropped", sender=message.sender)

    def fetched(self, message: Message) -> bool:
        """The state that a SNAP message refers to is here. False if the core doesn't need it any more."""
        raw = self.raw
        if message.term < raw.term and raw.leader_id:
            # The leader has changed. What was fetched is committed, so the new leader has it, too: the core
            # takes it as the new leader's.
            message = msgspec.structs.replace(message, term=raw.term, sender=raw.leader_id)
        self._step(message)
        is_needed = raw.pending_snapshot is not None
        self._shell.wake()
        return is_needed

    def unreachable(self, node_id: int) -> None:
        """Messages to a member were lost."""
        self.raw.report_unreachable(node_id)
        self._shell.wake()

    def snapshot_lost(self, node_id: int) -> None:
        """A member will not fetch the snapshot that it was sent a message about."""
        self.raw.report_snapshot(node_id, failed=True)
        self._shell.wake()

    # --- requests -----------------------------------------------------------------------------

    def propose(
        self,
        command: bytes,
        waiter: Waiter,
        *,
        change: ConfChangeV2 | None = None,
        trace: Trace | None = None,
    ) -> None:
        """Replicate a command, or with the marker as the command, a membership change.

        `waiter` gets the state machine's result once the entry is applied on this node; for a change True,
        or a marker that says why it wasn't made (`admission.read_marker`). It gets, and this raises,
        `NoLeader`, `Overloaded` or `NoRoom` only if the command was certainly not proposed; else the error
        is `OutcomeUnknown`.
        """
        self._check_in_service()
        if self.disk.full is not None:
            raise NoRoom("this node's disk is full; try another node")
        if self.disk.withdrawn:
            raise Overloaded("this node's disk is not responding; try another node")
        self.proposals.add(command, waiter, self._shell.now_s(), change, trace)
        self._shell.wake()

    def may_read_now(self) -> bool:
        """Whether this node leads under a lease, and its state has all acknowledged writes."""
        self._check_in_service()
        index = self.lease.read_index()
        return index is not None and index <= self.applied_index

    def read(self, waiter: Waiter) -> None:
        """`waiter` gets None once this node's state has all writes acknowledged before this call (ReadIndex,
        thesis §6.4). It gets, or this raises, `NoLeader` or `Overloaded`."""
        self._check_in_service()
        self.reads.add(waiter, self._shell.now_s())
        self._shell.wake()

    def _check_in_service(self) -> None:
        if self.stopped:
            raise NoLeader("this node is stopping or down")
        self.removal.check()

    def transfer_leader(self, to: int) -> bool:
        """Ask the leader to hand over to a voter, which may fail. False if that voter is away, is behind or
        can't persist."""
        if not may_take_over(self.raw.raft, to):
            return False
        self.raw.transfer_leader(to)
        self._shell.wake()
        return True

    def found(self, members: Sequence[Founder], cluster_id: bytes) -> None:
        """Found a cluster of these members, this node among them. Their entries are the first of the log; the
        other members receive them by replication. Raises `ControlPlaneError.InvalidRequest`."""
        if self.initialised:
            raise ControlPlaneError.InvalidRequest("this node belongs to a cluster already")
        check_founders(members, self.node_id, self.endpoint_id)
        self.raw.bootstrap(
            [
                (node_id, encode_context(ChangeContext((Member(node_id, key, addresses, cluster_id),))))
                for node_id, key, addresses in sorted(members)
            ]
        )
        self._shell.log.info("cluster founded", members=sorted(member[0] for member in members))
        self.campaign_once_applied(len(members))
        self._shell.wake()

    def campaign_once_applied(self, index: int) -> None:
        """Start an election once `index` is applied, without an election timeout: for a founder, and for a
        cluster's only voter."""
        self._campaign_from = index
        self._campaign_if_due()

    def _campaign_if_due(self) -> None:
        if self._campaign_from is not None and self.applied_index >= self._campaign_from:
            self._campaign_from = None
            if not self.raw.leader_id:
                self.raw.campaign()
                self._shell.wake()

    # --- proposals to the core ----------------------------------------------------------------

    def _propose_waiting(self) -> None:
        """Propose what waits as one message: the core takes all of it or nothing."""
        raw, proposals = self.raw, self.proposals
        if raw.raft.lead_transferee:
            return  # the next leader gets it
        now_s = self._shell.now_s()
        batch = proposals.take(now_s)
        if not batch:
            return
        now_ms = self._shell.wall_ms()
        try:
            if proposals.changes:
                entries = sealed(batch, proposals.changes, now_ms)
                entries = admitted(raw.raft, self.roster, entries, now_ms)
                raw.step(Message(MessageType.PROP, sender=self.node_id, entries=entries))
            else:
                raw.propose_many([seal(request_id, now_ms, command) for request_id, command in batch])
        except ProposalDropped as error:
            proposals.refuse(batch, Overloaded(f"not proposed: {error}; try again"))
            return
        proposals.proposed(batch, raw.term, now_s)
        for trace in _traces(batch):
            self._shell.log.info("write proposed", request_id=trace, leader=raw.leader_id, term=raw.term)

    def _take_forwarded(self, message: Message) -> None:
        """Propose what another node has forwarded. The leader checks it first: a command that the state
        machine can't apply would stop members, or stay in the log for nothing."""
        log = self._shell.log
        if any(e.kind is EntryKind.NORMAL and len(e.data) < HEAD_BYTES for e in message.entries):
            log.warning("a forwarded proposal without its envelope was dropped", sender=message.sender)
            return
        leads = self.raw.role is Role.LEADER
        commands = [(b"", e.data[HEAD_BYTES:]) for e in message.entries if e.kind is EntryKind.NORMAL]
        for trace in _traces(commands):
            log.info("write forwarded", request_id=trace, sender=message.sender, leads=leads)
        if leads:
            now_ms = self._shell.wall_ms()
            entries = tuple(self._checked(entry, message.sender, now_ms) for entry in message.entries)
            entries = admitted(self.raw.raft, self.roster, entries, now_ms)
            message = msgspec.structs.replace(message, entries=entries)
        self._step(message)

    def _checked(self, entry: Entry, sender: int, now_ms: int) -> Entry:
        """The entry with the leader's time. A marker replaces a command that is refused, and tells the node
        that proposed it why."""
        if entry.kind is not EntryKind.NORMAL:
            return entry
        request_id, _, command = open_envelope(entry.data)
        if not command.startswith(MARKER) and (reason := self._shell.refuses(command)) is not None:
            self._shell.log.warning("a forwarded command was refused", sender=sender, reason=reason)
            command = ChangeRefusal(RefusalCode.INVALID, reason).marker()
        return Entry(data=seal(request_id, now_ms, command))

    # --- carrying out -------------------------------------------------------------------------

    def run(self) -> None:
        """Propose the waiting commands, then carry out each `Ready`."""
        if self.stopped:
            return
        raw = self.raw
        if raw.leader_id:
            if self.proposals.waiting and not self.disk.withdrawn:
                self._propose_waiting()
            if self.reads.waiting and (context := self.reads.next_round(self._shell.now_s())) is not None:
                raw.read_index(context)
        # Only appends hold back the next `Ready`. The core itself limits what waits to be applied, and
        # heartbeats and votes must go on meanwhile.
        while self._appends_in_flight < self.appends_in_flight_max and raw.has_ready():
            self._carry_out(raw.ready())
        if self.disk.stalled and self.role is Role.LEADER:
            # The `Ready` that says that this node no longer leads may be held back for as long as the stall.
            self._role_changed(raw.leader_id, raw.role)

    def _carry_out(self, ready: Ready) -> None:
        if ready.soft_state is not None:
            self._role_changed(ready.soft_state.leader_id, ready.soft_state.role)
        for read in ready.read_states:
            self.reads.confirmed(read.context, read.index, self.applied_index)
        outgoing: list[Message] = []
        append, apply = None, None
        for message in ready.messages:
            if message.to == LOCAL_APPEND_THREAD:
                append = message
            elif message.to == LOCAL_APPLY_THREAD:
                apply = message
            else:
                outgoing.append(message)
        if outgoing:
            self._shell.send(outgoing)
        self.commits.note(append.entries if append else (), self.role is Role.LEADER, self.raw.commit_index)
        if append is not None:
            changed = append.term or append.vote or append.commit
            hard_state = HardState(append.term, append.vote, append.commit) if changed else None
            responses = self._without_own(append.responses) if self._commits_alone else append.responses
            self.append(AppendJob(hard_state, append.entries, responses, append.snapshot))
        if apply is not None:
            self._shell.store(self._apply_job(apply))
        self._shell.progressed()

    @property
    def _commits_alone(self) -> bool:
        """Whether entries are committed as soon as this node has them on disk, and no other learns of it."""
        raft = self.raw.raft
        return len(raft.progress) == 1 and raft.pending_conf_index <= raft.log.applied

    def _without_own(self, responses: Sequence[Message]) -> Sequence[Message]:
        """Acknowledge this node's own append at once: the storage applies nothing before it is durable. So a
        write is one job for the disk instead of two."""
        others: list[Message] = []
        for message in responses:
            if message.type is MessageType.APP_RESP and message.to == self.node_id:
                self.raw.step(message)
            else:
                others.append(message)
        return others

    def append(self, job: AppendJob) -> None:
        self._appends_in_flight += 1
        self._shell.store(job)

    def _apply_job(self, apply: Message) -> ApplyJob:
        job = ApplyJob(apply.entries, apply.responses)
        for entry in job.committed:
            if entry.kind is not EntryKind.NORMAL:
                change = decode_conf_change(entry)
                self.roster = self.roster.changed(change, self.raw.apply_conf_change(change))
                job.changes.append((entry.index, decode_context(change.context).request_id))
                job.rosters.append((entry.index, self.roster))
        if job.rosters:
            self._shell.log.info("membership", **self.roster.roles)
            self.removal.applied(self.roster)
        return job

    def _role_changed(self, leader_id: int, role: Role) -> None:
        if (leader_id, role) == (self._leader_id, self.role):
            return
        self.leaders.note(leader_id)
        led = self.role is Role.LEADER
        self._leader_id, self.role = leader_id, role
        self._shell.log.info(
            "leadership", role=role.name.lower(), leader=leader_id or None, term=self.raw.term
        )
        if leader_id:
            self.reads.retry()
        if leader_id or led:  # a leader had contact until now
            self.last_contact_ms = self.now_ms()

    # --- back from the storage ----------------------------------------------------------------

    def stored(self, jobs: Sequence[WriteJob]) -> None:
        """These jobs are durable: send their responses, and answer the requests that waited for them."""
        if self.disk.full is not None:
            self.disk.full = None
            self._shell.log.warning("there is room on disk again")
        outgoing: list[Message] = []
        for job in jobs:
            if isinstance(job, AppendJob):
                self._appends_in_flight -= 1
            else:
                self._applied(job)
            for message in job.responses:
                if message.to == self.node_id:
                    self.raw.step(message)
                else:
                    outgoing.append(message)
        self._campaign_if_due()
        if outgoing and not self.stopped:
            self._shell.send(outgoing)
        if self.removal.removed:
            self._end_service()
        self._shell.progressed()
        self._shell.wake()

    def _applied(self, job: ApplyJob) -> None:
        now_s = self._shell.now_s()
        for _, request_id in job.changes:
            self.proposals.applied(request_id, True, now_s)
        for request_id, result in job.results:
            self.proposals.applied(request_id, result, now_s, job)
        last = job.committed[-1]
        self._applied_to(last.index, last.term)

    def _applied_to(self, index: int, term: int) -> None:
        self.applied_index = index
        self.proposals.term_applied(term)
        self.reads.applied(index)

    def installed(self, index: int, term: int, roster: Roster) -> None:
        """A snapshot is this node's state now; the job that asked for it is yet to be reported."""
        self.roster = roster
        self.removal.applied(roster)
        self._applied_to(index, term)

    def storage_full(self, error: StorageFull) -> None:
        """The storage tries again until there is room: then it calls `stored`."""
        self._shell.log.error("no room on disk: nothing is acknowledged until there is", error=str(error))
        self.disk.fill(error, self._shell.now_s())
        self.proposals.refuse(self.proposals.take_all(), NoRoom("this node's disk is full"))
        self._shell.progressed()
        self._shell.wake()

    def storage_stalled(self) -> None:
        """A write or sync is overdue. `storage_responds` is called when it has returned."""
        self._shell.log.error("disk_stalled")
        self.disk.stall()
        self._shell.wake()

    def storage_responds(self) -> None:
        self._shell.log.warning("disk_recovered")
        self.disk.stalled = False

    # --- the end ------------------------------------------------------------------------------

    def _removed(self) -> None:
        self._end_service()
        self._shell.progressed()

    def _end_service(self) -> None:
        """End all requests of a removed node, once it has applied the entries that it received."""
        if not self._appends_in_flight and self.applied_index >= self.raw.raft.log.applying:
            self.fail_requests()

    def fail_requests(self) -> None:
        """End all requests that wait."""
        self.proposals.close()
        self.reads.close()
