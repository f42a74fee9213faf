"""Seeded bugs in the code around the core: the writer, the disk and the driver's bookkeeping."""

import dataclasses
from collections.abc import Sequence

from aspen.errors import NoLeader
from aspen.raft.core.driver import Driver, Lease
from aspen.raft.core.messages import Entry, EntryKind, HardState
from aspen.raft.core.pending import PendingProposals, PendingReads
from aspen.raft.core.ports import AppendJob
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.shell import log_files as production
from tests.support.sim import config
from tests.support.sim.disk import Compaction, Disk
from tests.support.sim.mutation import Patch, mutation, replaces, wraps
from tests.support.sim.process import Process
from tests.support.sim.writer import Job, Writer


def _answer_early(process: Process, job: Job) -> None:
    """Send a job's responses before the job is durable."""
    if isinstance(job, Compaction):
        return
    responses = job.responses
    job.responses = ()
    for message in responses:
        if message.to == process.node.node_id:
            process.raw.step(message)
    process.send([message for message in responses if message.to != process.node.node_id])


@wraps(Writer, "on_commit", "openraft #1964")
def fsyncs_complete_out_of_order(original, self, _=None, __=None):
    """Two concurrent transactions are confirmed in reverse order."""
    process = self._process
    if process.alive and not process.paused and self.committing > 1:
        _answer_early(process, self.in_flight[self.committing - 1])
    original(self)


@mutation("etcd #20418")
def read_context_is_reused(patch: Patch) -> None:
    """All of a node's ReadIndex rounds use the same context."""
    patch.attribute(PendingReads, "_next_context", lambda self: b"context!")


@mutation("etcd #22442")
def replay_resurrects_truncated_entries(patch: Patch) -> None:
    """Entries that were overwritten by a shorter log come back with a restart."""
    original_append = Disk.append
    original_restart = Disk.restart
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


@wraps(config, "raft_config", "etcd #11038")
def removed_leader_goes_on(original, node):
    """A leader that was removed goes on sending heartbeats."""
    return dataclasses.replace(original(node), step_down_on_removal=False)


@wraps(Process, "store", "TiKV #8381")
def uninitialised_peer_forgets_vote(original, self, job):
    """A node without a log doesn't persist its vote."""
    disk = self.node.disk
    if isinstance(job, AppendJob) and not (disk.log or disk.before[0] or job.entries or job.snapshot):
        job.hard_state = None
    original(self, job)


@wraps(PendingProposals, "_fail", "redisraft #23")
def unknown_outcome_is_failure(original, self, request_id, error):
    """A write with an unknown outcome is reported as failed."""
    original(self, request_id, NoLeader("it failed"))


@wraps(Process, "store", "figure 2: persistent state")
def forgets_vote(original, self, job):
    """The hard state is written without the vote."""
    if isinstance(job, AppendJob) and job.hard_state is not None:
        job.hard_state = HardState(job.hard_state.term, 0, job.hard_state.commit)
    original(self, job)


@wraps(Writer, "submit", "figure 2: persist, then answer")
def answers_before_persist(original, self, job):
    """Responses are sent when a write is submitted, instead of when it is durable."""
    _answer_early(self._process, job)
    original(self, job)


@wraps(Disk, "_apply", "one transaction for log and state")
def applied_index_lags_state(original, self, job, on_applied):
    """The state becomes durable before its applied index does."""
    before = self.applied, self.applied_term
    original(self, job, on_applied)
    if len(job.committed) > 1:
        self.applied, self.applied_term = before


@replaces(production, "decode_entry", "a flipped bit is found")
def serves_damaged_entries(index, value):
    """Log entries are read without verifying their checksum."""
    term, kind, _ = production.ENTRY_HEAD.unpack_from(value)
    return Entry(term, index, EntryKind(kind % 3), value[production.ENTRY_HEAD.size :])


@replaces(Writer, "_commit_failed", "a failed fsync halts the node")
def ignores_failed_fsync(self):
    """After EIO the transaction counts as done."""
    self._node.eio_next = False
    jobs = [self.in_flight.popleft() for _ in range(self.committing)]
    self.committing = 0
    self._report(jobs)


@wraps(Disk, "_apply", "the configuration is part of the state")
def configuration_is_not_stored(original, self, job, on_applied):
    """A new configuration takes effect but isn't persisted."""
    conf_state = self.conf_state
    original(self, job, on_applied)
    self.conf_state = conf_state


@wraps(RawNode, "tick", "thesis §6.4.1: clocks go on while a process sleeps")
def missed_ticks_are_not_told(original, self, passed=1):
    """A tick after a pause counts as one, however many were missed."""
    original(self)


@mutation("thesis §6.4.1: a read may be the first thing after a pause")
def reads_before_the_time_is_told(patch: Patch) -> None:
    """The lease is checked against the time of the last tick."""
    patch.attribute(Lease, "read_index", lambda self: self._raw.lease_read_index())


@wraps(PendingReads, "confirmed", "reads wait until the index is applied")
def reads_before_applied(original, self, context, index, applied_index):
    """A read is served as soon as its index is confirmed, even if that index isn't applied locally."""
    original(self, context, 0, applied_index)


@mutation("an offered snapshot expires")
def lost_snapshot_is_final(patch: Patch) -> None:
    """A leader waits forever for a snapshot that was never fetched."""
    patch.attribute(RawNode, "report_snapshot", lambda self, node_id, failed: None)


@replaces(Driver, "_leads_in", "only the leader of a proposal's term appends it")
def later_leader_appends_proposal(self, term):
    """A node that was elected again appends a delayed proposal for its earlier term."""
    return self.raw.role is Role.LEADER


@replaces(PendingProposals, "snapshot_installed", "a snapshot may contain a pending write")
def write_in_snapshot_is_repeated(self, term):
    """A write counts as lost although the node has skipped entries."""


@wraps(Driver, "_role_changed", "a write is lost only once a later term is applied")
def write_is_repeated_on_election(original, self, leader_id, role):
    """A write counts as lost as soon as there is a new leader, which may have inherited it."""
    original(self, leader_id, role)
    self.proposals.term_applied(self.raw.term)


@wraps(Driver, "propose", "a new leader decides afresh")
def leaders_own_command_is_repeated(original, self, command, waiter, **options):
    """Every lost command is proposed again, including the decisions of a deposed leader."""
    original(self, command, waiter, **options | {"repeat_if_lost": "change" not in options})


@wraps(Driver, "_reject", "a rejected proposal is never appended")
def rejected_proposal_is_held(original, self, proposal):
    """The leader rejects a proposal, but appends it once there is room."""
    original(self, proposal)
    if proposal.log_term:
        self._held.add(proposal)
