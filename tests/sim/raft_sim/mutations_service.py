"""Seeded bugs in what Raft is good for: reads, membership, snapshots, flow control."""

from typing import Any

from raft_sim.mutation import Patch, mutation

from aspen.raft.core import elections, state, step
from aspen.raft.core.messages import Message, MessageType, Snapshot
from aspen.raft.core.progress import Progress
from aspen.raft.core.rawnode import Role
from aspen.raft.core.state import RaftState, ReadQueue, ReadState

# --- reads ------------------------------------------------------------------------------------


@mutation("etcd #7331")
def reads_before_the_no_op(patch: Patch) -> None:
    """A new leader serves reads at a commit index that may be older than the last leader's."""
    patch.attribute(state.RaftState, "committed_in_term", property(lambda self: True))


@mutation("thesis §6.4: a round of heartbeats")
def reads_without_a_round(patch: Patch) -> None:
    """A leader answers ReadIndex at once, though it may have been deposed unnoticed."""
    original = step._handle_read_index

    def handle_read_index(raft: RaftState, message: Message) -> None:
        if raft.committed_in_term:
            step._answer_read(raft, message.sender, raft.log.committed, message.context)
        else:
            original(raft, message)

    patch.function(original, handle_read_index)


@mutation("thesis §6.4: only the leader knows")
def follower_answers_reads(patch: Patch) -> None:
    """A follower serves ReadIndex at its own commit index."""
    original = step.step_follower

    def step_follower(raft: RaftState, message: Message) -> None:
        if message.type is MessageType.READ_INDEX and message.sender == raft.node_id:
            raft.read_states.append(ReadState(raft.log.committed, message.context))
        else:
            original(raft, message)

    patch.function(original, step_follower)


@mutation("thesis §6.4: a round after the read")
def round_before_the_read(patch: Patch) -> None:
    """Answers to heartbeats that left before a read was asked confirm it."""

    def add(self: ReadQueue, index: int, sender: int, context: bytes) -> None:
        self._pending.append(state.PendingRead(max(1, self._round - 8), index, sender, context))

    patch.attribute(state.ReadQueue, "add", add)


@mutation("thesis §6.4.1: the lease ends before anyone votes")
def lease_is_too_long(patch: Patch) -> None:
    """A lease lasts two election timeouts."""

    def holds_lease(self: RaftState) -> bool:
        if self.role is not Role.LEADER or not self.config.keeps_lease or self.timeout_now_sent:
            return False
        confirmed_at = self.reads.confirmed_at
        return confirmed_at is not None and self.ticks - confirmed_at < 2 * self.config.election_ticks

    patch.attribute(state.RaftState, "holds_lease", property(holds_lease))


@mutation("thesis §6.4.1: a transfer ends the lease")
def lease_survives_transfer(patch: Patch) -> None:
    """A leader that has told another to campaign at once still trusts its lease."""

    def send_timeout_now(raft: RaftState, to: int) -> None:
        raft.reply(MessageType.TIMEOUT_NOW, to)

    patch.function(step._send_timeout_now, send_timeout_now)


@mutation("thesis §6.4.1: a lease outlives a restart of who gave it")
def restarted_voter_breaks_lease(patch: Patch) -> None:
    """A node that has just started votes at once, although it may have promised not to."""
    original = step.start

    def start(config: Any) -> RaftState:
        raft = original(config)
        raft.vote_hold_ticks = 0
        return raft

    patch.function(original, start)


@mutation("thesis §6.4.1: a late answer of a later term frees no vote")
def late_answer_frees_voter(patch: Patch) -> None:
    """A follower that enters a later term by a late answer forgets that it has confirmed a lease."""
    patch.function(elections.hold_vote, lambda raft: None)


# --- membership and snapshots -----------------------------------------------------------------


@mutation("openraft #1808")
def stale_membership_after_snapshot(patch: Patch) -> None:
    """A node keeps the members it knew when it takes on a snapshot that knows newer ones."""
    original = step._restore

    def restore(raft: RaftState, snapshot: Snapshot) -> bool:
        configuration, members = raft.configuration, raft.progress
        restored = original(raft, snapshot)
        if raft.node_id in members:
            raft.configuration, raft.progress = configuration, members
        return restored

    patch.function(original, restore)


@mutation("thesis §4.1: one change at a time, also across leaders")
def new_leader_forgets_pending_change(patch: Patch) -> None:
    """A new leader doesn't consider that there may be a change in its log already."""
    original = elections.become_leader

    def become_leader(raft: RaftState) -> None:
        original(raft)
        raft.pending_conf_index = 0

    patch.function(original, become_leader)


# --- flow control and liveness ----------------------------------------------------------------


@mutation("heartbeats resume paused peers")
def lost_probe_is_final(patch: Patch) -> None:
    """An append that is lost is never sent again."""

    def handle_heartbeat_response(raft: RaftState, message: Message, member: Progress) -> None:
        member.recent_active = True
        if message.context:
            raft.reads.answer(message.sender, message.context)
            step._serve_confirmed_reads(raft)

    patch.function(step._handle_heartbeat_response, handle_heartbeat_response)


@mutation("thesis §3.10: a transfer times out")
def transfer_never_ends(patch: Patch) -> None:
    """A leader whose successor doesn't take over refuses proposals for good."""
    original = step._tick_leader

    def tick_leader(raft: RaftState) -> None:
        transferee = raft.lead_transferee
        original(raft)
        if raft.role is Role.LEADER:
            raft.lead_transferee = transferee

    patch.function(original, tick_leader)
