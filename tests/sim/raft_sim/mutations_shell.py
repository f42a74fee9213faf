"""Seeded bugs in what runs the core: the writer, the disk, the driver's bookkeeping."""

import dataclasses
from collections.abc import Sequence

from raft_sim import config
from raft_sim.disk import Compaction, Disk, OnApplied
from raft_sim.mutation import Patch, mutation
from raft_sim.node import Node
from raft_sim.process import Process
from raft_sim.writer import Job, Writer

from aspen.errors import NoLeader, ProposalError
from aspen.raft.core.driver import Lease
from aspen.raft.core.messages import Entry, EntryKind, HardState
from aspen.raft.core.pending import Batch, PendingProposals, PendingReads
from aspen.raft.core.ports import AppendJob, ApplyJob, WriteJob
from aspen.raft.core.rawnode import RaftConfig, RawNode
from aspen.raft.node import log_files as production


def _answer_early(process: Process, job: Job) -> None:
    """What a job's storing allows to say is said before."""
    if isinstance(job, Compaction):
        return
    responses, job.responses = job.responses, ()
    for message in responses:
        if message.to == process.node.node_id:
            process.raw.step(message)
    process.send([message for message in responses if message.to != process.node.node_id])


@mutation("openraft #1964")
def fsyncs_complete_out_of_order(patch: Patch) -> None:
    """Of two transactions under way, the later one is reported first."""
    original = Writer.on_commit

    def on_commit(self: Writer, _: object = None, __: object = None) -> None:
        process = self._process
        if process.alive and not process.paused and self.committing > 1:
            _answer_early(process, self.in_flight[self.committing - 1])
        original(self)

    patch.attribute(Writer, "on_commit", on_commit)


@mutation("etcd #20418")
def read_context_is_reused(patch: Patch) -> None:
    """All rounds of ReadIndex of a node have the same context."""
    patch.attribute(PendingReads, "_next_context", lambda self: b"context!")


@mutation("etcd #22442")
def replay_resurrects_truncated_entries(patch: Patch) -> None:
    """Entries that were overwritten by a shorter log come back with a restart."""
    original_append, original_restart = Disk.append, Disk.restart
    tails: dict[int, list[Entry]] = {}

    def append(self: Disk, entries: Sequence[Entry]) -> None:
        old = list(self.log)
        original_append(self, entries)
        if old and old[-1].index > self.last_index():
            tails[id(self)] = old

    def restart(self: Disk) -> None:
        self.log += [entry for entry in tails.pop(id(self), []) if entry.index > self.last_index()]
        original_restart(self)

    patch.attribute(Disk, "append", append)
    patch.attribute(Disk, "restart", restart)


@mutation("etcd #11038")
def removed_leader_goes_on(patch: Patch) -> None:
    """A leader that was removed goes on sending heartbeats."""
    original = config.raft_config

    def raft_config(node: Node) -> RaftConfig:
        return dataclasses.replace(original(node), step_down_on_removal=False)

    patch.function(original, raft_config)


@mutation("TiKV #8381")
def uninitialised_peer_forgets_vote(patch: Patch) -> None:
    """A node without a log doesn't write down whom it votes for."""
    original = Process.store

    def store(self: Process, job: WriteJob) -> None:
        disk = self.node.disk
        if isinstance(job, AppendJob) and not (disk.log or disk.before[0] or job.entries or job.snapshot):
            job.hard_state = None
        original(self, job)

    patch.attribute(Process, "store", store)


@mutation("redisraft #23")
def unknown_outcome_is_failure(patch: Patch) -> None:
    """A client is told that its write failed when nobody knows."""
    original = PendingProposals._fail

    def fail(self: PendingProposals, request_id: bytes, error: ProposalError) -> None:
        original(self, request_id, NoLeader("it failed"))

    patch.attribute(PendingProposals, "_fail", fail)


@mutation("never retried silently")
def lost_write_is_retried(patch: Patch) -> None:
    """A write whose leader is gone is proposed again, as if it could not have happened."""
    original = PendingProposals.proposed
    commands: dict[bytes, bytes] = {}

    def proposed(self: PendingProposals, batch: Batch, term: int, now_s: float) -> None:
        commands.update(batch)
        original(self, batch, term, now_s)

    def term_applied(self: PendingProposals, term: int) -> None:
        if term <= self._newest_term:
            return
        self._newest_term = term
        for request_id, proposal in self._pending.items():
            if 0 < proposal.term < term:
                proposal.term = 0
                self.waiting[request_id] = commands[request_id]

    patch.attribute(PendingProposals, "proposed", proposed)
    patch.attribute(PendingProposals, "term_applied", term_applied)


@mutation("figure 2: persistent state")
def forgets_vote(patch: Patch) -> None:
    """The hard state is written without the vote."""
    original = Process.store

    def store(self: Process, job: WriteJob) -> None:
        if isinstance(job, AppendJob) and job.hard_state is not None:
            job.hard_state = HardState(job.hard_state.term, 0, job.hard_state.commit)
        original(self, job)

    patch.attribute(Process, "store", store)


@mutation("figure 2: persist, then answer")
def answers_before_persist(patch: Patch) -> None:
    """Responses leave when the work is handed to the disk, not when it is done."""
    original = Writer.submit

    def submit(self: Writer, job: Job) -> None:
        _answer_early(self._process, job)
        original(self, job)

    patch.attribute(Writer, "submit", submit)


@mutation("one transaction for log and state")
def applied_index_lags_state(patch: Patch) -> None:
    """The state is durable before the index that says how far it has come."""
    original = Disk._apply

    def apply(self: Disk, job: ApplyJob, on_applied: OnApplied) -> None:
        before = self.applied, self.applied_term
        original(self, job, on_applied)
        if len(job.committed) > 1:
            self.applied, self.applied_term = before

    patch.attribute(Disk, "_apply", apply)


@mutation("a flipped bit is found")
def serves_damaged_entries(patch: Patch) -> None:
    """Log entries are read without a look at their checksum."""

    def decode_entry(index: int, value: bytes) -> Entry:
        term, kind, _ = production.ENTRY_HEAD.unpack_from(value)
        return Entry(term, index, EntryKind(kind % 3), value[production.ENTRY_HEAD.size :])

    patch.attribute(production, "decode_entry", decode_entry)


@mutation("a failed fsync halts the node")
def ignores_failed_fsync(patch: Patch) -> None:
    """After EIO the transaction counts as done."""

    def commit_failed(self: Writer) -> None:
        self._node.eio_next = False
        jobs = [self.in_flight.popleft() for _ in range(self.committing)]
        self.committing = 0
        self._report(jobs)

    patch.attribute(Writer, "_commit_failed", commit_failed)


@mutation("the configuration is part of the state")
def configuration_is_not_stored(patch: Patch) -> None:
    """A changed configuration takes effect, but is not written down."""
    original = Disk._apply

    def apply(self: Disk, job: ApplyJob, on_applied: OnApplied) -> None:
        conf_state = self.conf_state
        original(self, job, on_applied)
        self.conf_state = conf_state

    patch.attribute(Disk, "_apply", apply)


@mutation("thesis §6.4.1: clocks go on while a process sleeps")
def missed_ticks_are_not_told(patch: Patch) -> None:
    """A tick after a pause counts as one, however many were missed."""
    original = RawNode.tick
    patch.attribute(RawNode, "tick", lambda self, passed=1: original(self))


@mutation("thesis §6.4.1: a read may be the first thing after a pause")
def reads_before_the_time_is_told(patch: Patch) -> None:
    """The lease is looked at as it was at the last tick."""
    patch.attribute(Lease, "read_index", lambda self: self._raw.lease_read_index())


@mutation("reads wait until the index is applied")
def reads_before_applied(patch: Patch) -> None:
    """A read is served as soon as its index is confirmed, applied here or not."""
    original = PendingReads.confirmed

    def confirmed(self: PendingReads, context: bytes, index: int, applied_index: int) -> None:
        original(self, context, 0, applied_index)

    patch.attribute(PendingReads, "confirmed", confirmed)


@mutation("an offered snapshot expires")
def lost_snapshot_is_final(patch: Patch) -> None:
    """A leader whose snapshot was not fetched waits for it for good."""
    patch.attribute(RawNode, "report_snapshot", lambda self, node_id, failed: None)
