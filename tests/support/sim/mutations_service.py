"""Seeded bugs in Raft's features: reads, membership, snapshots and flow control."""

from aspen.raft.core import elections, state, step
from aspen.raft.core.messages import MessageType
from aspen.raft.core.rawnode import Role
from aspen.raft.core.state import RaftState, ReadState
from tests.support.sim.mutation import Patch, mutation, replaces, wraps

# --- reads ------------------------------------------------------------------------------------


@mutation("etcd #7331")
def reads_before_the_no_op(patch: Patch) -> None:
    """A new leader serves reads at a commit index that may be older than the last leader's."""
    patch.attribute(state.RaftState, "committed_in_term", property(lambda self: True))


@wraps(step, "_handle_read_index", "thesis §6.4: a round of heartbeats")
def reads_without_a_round(original, raft, message):
    """A leader answers ReadIndex immediately, although it may have been deposed."""
    if raft.committed_in_term:
        step._answer_read(raft, message.sender, raft.log.committed, message.context)
    else:
        original(raft, message)


@wraps(step, "step_follower", "thesis §6.4: only the leader knows")
def follower_answers_reads(original, raft, message):
    """A follower serves ReadIndex at its own commit index."""
    if message.type is MessageType.READ_INDEX and message.sender == raft.node_id:
        raft.read_states.append(ReadState(raft.log.committed, message.context))
    else:
        original(raft, message)


@replaces(state.ReadQueue, "add", "thesis §6.4: a round after the read")
def round_before_the_read(self, index, sender, context):
    """A read is confirmed by responses to heartbeats that were sent before it arrived."""
    self._pending.append(state.PendingRead(max(1, self._round - 8), index, sender, context))


@mutation("thesis §6.4.1: the lease ends before anyone votes")
def lease_is_too_long(patch: Patch) -> None:
    """A lease lasts two election timeouts."""

    def holds_lease(self: RaftState) -> bool:
        if self.role is not Role.LEADER or not self.config.keeps_lease or self.timeout_now_sent:
            return False
        confirmed_at = self.reads.confirmed_at
        return confirmed_at is not None and self.ticks - confirmed_at < 2 * self.config.election_ticks

    patch.attribute(state.RaftState, "holds_lease", property(holds_lease))


@replaces(step, "_send_timeout_now", "thesis §6.4.1: a transfer ends the lease")
def lease_survives_transfer(raft, to):
    """A leader still trusts its lease after sending TIMEOUT_NOW."""
    raft.reply(MessageType.TIMEOUT_NOW, to)


@wraps(step, "start", "thesis §6.4.1: a lease outlives a restart of who gave it")
def restarted_voter_breaks_lease(original, config):
    """A restarted node votes immediately, although it may have confirmed a lease."""
    raft = original(config)
    raft.vote_hold_ticks = 0
    return raft


@mutation("thesis §6.4.1: a late answer of a later term frees no vote")
def late_answer_frees_voter(patch: Patch) -> None:
    """A follower that learns a later term from a delayed response forgets that it confirmed a lease."""
    patch.function(elections.hold_vote, lambda raft: None)


# --- membership and snapshots -----------------------------------------------------------------


@wraps(step, "_restore", "openraft #1808")
def stale_membership_after_snapshot(original, raft, snapshot):
    """A node keeps its old membership when it installs a snapshot with a newer one."""
    configuration = raft.configuration
    members = raft.progress
    restored = original(raft, snapshot)
    if raft.node_id in members:
        raft.configuration = configuration
        raft.progress = members
    return restored


@wraps(elections, "become_leader", "thesis §4.1: one change at a time, also across leaders")
def new_leader_forgets_pending_change(original, raft):
    """A new leader ignores a pending configuration change in its log."""
    original(raft)
    raft.pending_conf_index = 0


# --- flow control and liveness ----------------------------------------------------------------


@replaces(step, "_handle_heartbeat_response", "heartbeats resume paused peers")
def lost_probe_is_final(raft, message, member):
    """An append that is lost is never sent again."""
    member.recent_active = True
    if message.context:
        raft.reads.answer(message.sender, message.context)
        step._serve_confirmed_reads(raft)


@wraps(step, "_tick_leader", "thesis §3.10: a transfer times out")
def transfer_never_ends(original, raft):
    """A leader rejects proposals forever if its successor doesn't take over."""
    transferee = raft.lead_transferee
    original(raft)
    if raft.role is Role.LEADER:
        raft.lead_transferee = transferee
