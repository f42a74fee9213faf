"""The transition function of the Raft core. Each message or tick updates the state and may emit messages.

There is no I/O and no clock here. Every event, including a timeout, is handled as a message. Safety depends
on the order of processing: first the message's term is compared with the local term (§5.1), then vote
requests are handled in any role, and finally all other messages are dispatched by role.

- **Followers** accept an append if their log contains the entry that precedes it (§5.3). Otherwise they
  reject it with a hint: the last index at which the logs could match. The hint lets the leader skip whole
  terms.
  A snapshot replaces the log, the commit index and the membership in one step (§7).
- **Leaders** dispatch through two tables of handlers. The handlers in `_MEMBER_HANDLERS` also receive the
  progress of the member concerned. If there is no such member, the message is ignored.
- **A membership change** takes effect when its entry is applied, not when it is appended, so a leader accepts
  no new change until it has applied the previous one. A removed leader steps down if it is configured to.
- **A joint configuration** with `auto_leave` is temporary. As soon as the leader has applied it, the leader
  proposes the entry that ends it (§6; thesis §4.2.2, §4.3).

Raft paper, figure 2 and §8; thesis §3.10 (transfer), §6.2 (CheckQuorum), §6.4 (reads).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from aspen.errors import RaftWireError, invariant
from aspen.raft.core import membership
from aspen.raft.core.elections import (
    Campaign,
    become_follower,
    handle_vote_request,
    handle_vote_response,
    hold_vote,
    ignores_vote_request,
    learn_commit,
    start_election,
)
from aspen.raft.core.log import entries_bytes
from aspen.raft.core.membership import Configuration, ConfigurationRefused, ProgressMap
from aspen.raft.core.messages import (
    NO_NODE,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
    decode_conf_change,
)
from aspen.raft.core.progress import Progress, ReplicationState, VoteResult, joint_vote_result
from aspen.raft.core.replication import (
    append_entries,
    broadcast_append,
    broadcast_heartbeat,
    maybe_commit,
    maybe_send_entries,
    reduce_uncommitted,
    repeat_probe,
    send_append,
)
from aspen.raft.core.state import ProposalDropped, RaftConfig, RaftState, ReadOnlyOption, ReadState, Role

_FORWARDED: Final = frozenset({MessageType.PROP, MessageType.READ_INDEX, MessageType.TRANSFER_LEADER})


def step_follower(raft: RaftState, message: Message) -> None:
    """Handle a message on a follower. The message has the current term or no term."""
    kind = message.type
    if kind in _FROM_LEADER:
        raft.election_elapsed = 0
        raft.leader_id = message.sender
        _FROM_LEADER[kind](raft, message)
    elif kind in _FORWARDED:
        _forward(raft, message)
    elif kind is MessageType.READ_INDEX_RESP:
        raft.read_states.append(ReadState(message.index, message.context))
    elif kind is MessageType.TIMEOUT_NOW:
        # Skip PreVote, because the leader itself requested this election.
        start_election(raft, Campaign.TRANSFER)
    elif kind is MessageType.FORGET_LEADER and not raft.config.keeps_lease:
        # With leases, forgetting the leader would let this node vote during a lease that it has confirmed.
        raft.leader_id = NO_NODE


def step_candidate(raft: RaftState, message: Message) -> None:
    """Handle a message on a candidate or pre-candidate. The message has the current term or no term."""
    kind = message.type
    if kind in _FROM_LEADER:
        # Another node has won this term's election (§5.2).
        become_follower(raft, message.term, message.sender)
        _FROM_LEADER[kind](raft, message)
    elif kind is MessageType.PROP:
        raise ProposalDropped("an election is in progress")
    elif kind is MessageType.PRE_VOTE_RESP:
        # A candidate may still receive delayed pre-vote responses. They don't count.
        if raft.role is Role.PRE_CANDIDATE:
            handle_vote_response(raft, message)
    elif kind is MessageType.VOTE_RESP and raft.role is Role.CANDIDATE:
        handle_vote_response(raft, message)


def _forward(raft: RaftState, message: Message) -> None:
    """Forward a request to the leader, keeping its original sender."""
    if message.type is MessageType.PROP:
        if raft.leader_id == NO_NODE:
            raise ProposalDropped("there is no leader")
        if raft.config.disable_proposal_forwarding:
            raise ProposalDropped("this node is not the leader")
    elif raft.leader_id == NO_NODE:
        return
    # Proposals and reads are forwarded without a term, so that they never change the receiver's term.
    term = raft.term if message.type is MessageType.TRANSFER_LEADER else 0
    raft.emit(
        Message(
            message.type,
            to=raft.leader_id,
            sender=message.sender or raft.node_id,
            term=term,
            log_term=message.log_term,
            entries=message.entries,
            context=message.context,
        )
    )


def _handle_append(raft: RaftState, message: Message) -> None:
    log = raft.log
    entries = message.entries
    if entries and (entries[0].index, entries[-1].index) != (message.index + 1, message.index + len(entries)):
        return  # The append is malformed and would leave a gap in the log.
    if message.index < log.committed:
        # The append is stale. Committed entries always match, so the leader can continue after them.
        raft.reply(MessageType.APP_RESP, message.sender, index=log.committed)
        return
    last_new = log.maybe_append(message.index, message.log_term, entries, message.commit)
    if last_new is not None:
        raft.reply(MessageType.APP_RESP, message.sender, index=last_new)
        return
    hint, hint_term = log.find_conflict_by_term(min(message.index, log.last_index), message.log_term)
    raft.emit(
        Message(
            MessageType.APP_RESP,
            to=message.sender,
            sender=raft.node_id,
            term=raft.term,
            log_term=hint_term,
            index=message.index,
            reject=True,
            reject_hint=hint,
        )
    )


def _handle_heartbeat(raft: RaftState, message: Message) -> None:
    raft.log.commit_to(message.commit)
    raft.reply(MessageType.HEARTBEAT_RESP, message.sender, context=message.context)


def _handle_snapshot(raft: RaftState, message: Message) -> None:
    snapshot = message.snapshot
    if snapshot is not None and _restore(raft, snapshot):
        raft.reply(MessageType.APP_RESP, message.sender, index=raft.log.last_index)
    else:
        raft.reply(MessageType.APP_RESP, message.sender, index=raft.log.committed)


def _restore(raft: RaftState, snapshot: Snapshot) -> bool:
    """Replace the log and the membership with `snapshot`.

    Return False if the log already covers the snapshot, or if this node isn't a member in the snapshot.
    """
    metadata = snapshot.metadata
    if metadata.index <= raft.log.committed or not _includes_node(metadata, raft.node_id):
        return False
    if raft.log.matches(metadata.index, metadata.term):
        # The log already has all the entries, so only the commit index needs to advance (§7).
        raft.log.commit_to(metadata.index)
        return False
    raft.log.restore(snapshot)
    # The snapshot's membership completely replaces the old configuration.
    switch_configuration(raft, *membership.restore(metadata.conf_state, raft.progress_defaults()))
    # This node's own log now matches up to the snapshot.
    own_progress = raft.progress[raft.node_id]
    own_progress.maybe_update(own_progress.next - 1)
    return True


def _includes_node(metadata: SnapshotMetadata, node_id: int) -> bool:
    members = metadata.conf_state
    return node_id in members.voters or node_id in members.learners or node_id in members.voters_outgoing


_FROM_LEADER: Final[dict[MessageType, Callable[[RaftState, Message], None]]] = {
    MessageType.APP: _handle_append,
    MessageType.HEARTBEAT: _handle_heartbeat,
    MessageType.SNAP: _handle_snapshot,
}


def step_leader(raft: RaftState, message: Message) -> None:
    """Handle a message on the leader. The message has the current term or no term."""
    if (member_handler := _MEMBER_HANDLERS.get(message.type)) is not None:
        progress = raft.progress.get(message.sender)
        if progress is not None:
            member_handler(raft, message, progress)
    elif (handler := _HANDLERS.get(message.type)) is not None:
        handler(raft, message)


# --- proposals --------------------------------------------------------------------------------


def _handle_proposal(raft: RaftState, message: Message) -> None:
    invariant(message.entries, "a proposal without entries")
    if raft.node_id not in raft.progress:
        raise ProposalDropped("this leader was removed")
    if raft.lead_transferee != NO_NODE:
        raise ProposalDropped("leadership is being transferred")
    # `admit_conf_changes` may advance `pending_conf_index`, which must be undone if the append fails.
    pending_conf_index = raft.pending_conf_index
    if not append_entries(raft, admit_conf_changes(raft, message.entries)):
        raft.pending_conf_index = pending_conf_index
        raise ProposalDropped("too many uncommitted entries")
    broadcast_append(raft)


# --- replication ------------------------------------------------------------------------------


def _handle_append_response(raft: RaftState, message: Message, progress: Progress) -> None:
    progress.recent_active = True
    if message.reject:
        _step_back(raft, message, progress)
        return
    # In PROBE, even a duplicate acknowledgement is useful, because it shows that the follower is alive.
    answers_probe = progress.state is ReplicationState.PROBE and progress.match == message.index
    if not progress.maybe_update(message.index) and not answers_probe:
        return
    if progress.state is ReplicationState.PROBE:
        progress.become_replicate()
    elif progress.state is ReplicationState.REPLICATE:
        progress.inflights.free_up_to(message.index)
    elif progress.match + 1 >= raft.log.first_index:
        # In SNAPSHOT, resume as soon as the log can continue from `match`, whichever snapshot was installed.
        progress.become_replicate()

    peer = message.sender
    if maybe_commit(raft):
        _release_postponed_reads(raft)
        broadcast_append(raft)
    elif peer != raft.node_id and progress.can_bump_commit(raft.log.committed):
        send_append(raft, peer)
    if peer != raft.node_id:
        while maybe_send_entries(raft, peer):
            pass
    if peer == raft.lead_transferee and progress.match == raft.log.last_index:
        _send_timeout_now(raft, peer)


def _step_back(raft: RaftState, message: Message, progress: Progress) -> None:
    """Handle a rejected append by retrying from the last index at which the two logs could match.

    The follower's hint is the last index at which its own log could match, along with its term there. The
    leader then also skips its own entries with a higher term than that (§5.3, last paragraph).
    """
    hint = message.reject_hint
    if message.log_term:
        hint, _ = raft.log.find_conflict_by_term(hint, message.log_term)
    if progress.maybe_decrease(message.index, hint):
        if progress.state is ReplicationState.REPLICATE:
            progress.become_probe()
        send_append(raft, message.sender)


def _handle_heartbeat_response(raft: RaftState, message: Message, progress: Progress) -> None:
    progress.recent_active = True
    is_probe_unanswered = progress.state is ReplicationState.PROBE and progress.probe_sent
    progress.probe_sent = False
    # If messages were lost, the response to this append resumes replication. In PROBE the append is the next
    # probe, and in REPLICATE with a full window it is empty.
    if is_probe_unanswered and raft.config.empty_repeated_probes:
        repeat_probe(raft, message.sender)
    elif progress.match < raft.log.last_index or progress.state is ReplicationState.PROBE:
        send_append(raft, message.sender)
    if message.context:
        raft.reads.answer(message.sender, message.context)
        _serve_confirmed_reads(raft)


def _handle_snapshot_status(raft: RaftState, message: Message, progress: Progress) -> None:
    """Handle a report that a snapshot was delivered or lost. The follower's next response shows its state."""
    if progress.state is not ReplicationState.SNAPSHOT:
        return
    if message.reject:
        # The snapshot was lost, so probing must not start after it.
        progress.pending_snapshot = 0
    progress.become_probe()
    progress.probe_sent = True  # Pause until the follower's next response.


def _handle_unreachable(_raft: RaftState, _message: Message, progress: Progress) -> None:
    # The unacknowledged appends were probably lost.
    if progress.state is ReplicationState.REPLICATE:
        progress.become_probe()


# --- keeping and giving up leadership ---------------------------------------------------------


def _handle_beat(raft: RaftState, _message: Message) -> None:
    broadcast_heartbeat(raft)
    _serve_confirmed_reads(raft)


def _handle_check_quorum(raft: RaftState, _message: Message) -> None:
    """Step down if no quorum has responded since the last check (thesis §6.2)."""
    active = {
        node_id: node_id == raft.node_id or member.recent_active
        for node_id, member in raft.progress.items()
        if not member.is_learner
    }
    configuration = raft.configuration
    result = joint_vote_result(configuration.voters, configuration.voters_outgoing, active)
    if result is not VoteResult.WON:
        become_follower(raft, raft.term, NO_NODE)
    for node_id, member in raft.progress.items():
        if node_id != raft.node_id:
            member.recent_active = False


def _handle_transfer(raft: RaftState, message: Message, progress: Progress) -> None:
    """Transfer leadership to `message.sender` (thesis §3.10).

    The leader first brings the target's log up to date, and then sends it TIMEOUT_NOW.
    """
    transferee = message.sender
    if progress.is_learner or raft.lead_transferee == transferee:
        return
    raft.lead_transferee = NO_NODE  # Abort any transfer to another node.
    if transferee == raft.node_id:
        return
    # The transfer is aborted if it doesn't complete within an election timeout.
    raft.election_elapsed = 0
    raft.lead_transferee = transferee
    if progress.match == raft.log.last_index:
        _send_timeout_now(raft, transferee)
    else:
        send_append(raft, transferee)


def _send_timeout_now(raft: RaftState, to: int) -> None:
    raft.timeout_now_sent = True
    raft.reply(MessageType.TIMEOUT_NOW, to)


# --- reads ------------------------------------------------------------------------------------


def _handle_read_index(raft: RaftState, message: Message) -> None:
    if raft.reads.full:
        return  # The requesting node will retry.
    if not raft.committed_in_term:
        # An earlier leader may have committed entries beyond the local commit index (thesis §6.4, step 1).
        raft.reads.postponed.append((message.sender, message.context))
    elif raft.config.read_only_option is ReadOnlyOption.LEASE_BASED and raft.holds_lease:
        _answer_read(raft, message.sender, raft.log.committed, message.context)
    else:
        raft.reads.add(raft.log.committed, message.sender, message.context)
        broadcast_heartbeat(raft)
        _serve_confirmed_reads(raft)


def _release_postponed_reads(raft: RaftState) -> None:
    """Once an entry of this term is committed, start one heartbeat round for all postponed reads."""
    postponed = raft.reads.postponed
    if not postponed or not raft.committed_in_term:
        return
    raft.reads.postponed = []
    for sender, context in postponed:
        raft.reads.add(raft.log.committed, sender, context)
    broadcast_heartbeat(raft)
    _serve_confirmed_reads(raft)


def _serve_confirmed_reads(raft: RaftState) -> None:
    configuration = raft.configuration
    for read in raft.reads.confirm(configuration.voters, configuration.voters_outgoing):
        _answer_read(raft, read.sender, read.index, read.context)


def _answer_read(raft: RaftState, sender: int, index: int, context: bytes) -> None:
    if sender in (NO_NODE, raft.node_id):
        raft.read_states.append(ReadState(index, context))
    else:
        raft.reply(MessageType.READ_INDEX_RESP, sender, index=index, context=context)


_HANDLERS: Final[dict[MessageType, Callable[[RaftState, Message], None]]] = {
    MessageType.BEAT: _handle_beat,
    MessageType.CHECK_QUORUM: _handle_check_quorum,
    MessageType.PROP: _handle_proposal,
    MessageType.READ_INDEX: _handle_read_index,
}

_MEMBER_HANDLERS: Final[dict[MessageType, Callable[[RaftState, Message, Progress], None]]] = {
    MessageType.APP_RESP: _handle_append_response,
    MessageType.HEARTBEAT_RESP: _handle_heartbeat_response,
    MessageType.SNAP_STATUS: _handle_snapshot_status,
    MessageType.UNREACHABLE: _handle_unreachable,
    MessageType.TRANSFER_LEADER: _handle_transfer,
}


_VOTE_REQUESTS: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})
_VOTE_RESPONSES: Final = frozenset({MessageType.VOTE_RESP, MessageType.PRE_VOTE_RESP})

_STEP: Final = {
    Role.FOLLOWER: step_follower,
    Role.PRE_CANDIDATE: step_candidate,
    Role.CANDIDATE: step_candidate,
    Role.LEADER: step_leader,
}


def start(config: RaftConfig) -> RaftState:
    """Load the state from the storage, and start as a follower without a leader."""
    raft = RaftState(config)
    hard_state, conf_state = config.storage.initial_state()
    switch_configuration(raft, *membership.restore(conf_state, raft.progress_defaults()))
    # Applied entries are committed, even if the node crashed before it persisted the commit index.
    commit = max(hard_state.commit, config.applied, raft.log.committed)
    raft.log.commit_to(commit)
    raft.term = hard_state.term
    raft.vote = hard_state.vote
    if hard_state.term and config.keeps_lease:
        # Before the restart, this node may have confirmed a lease that is still running.
        raft.vote_hold_ticks = config.election_ticks
    if config.applied:
        raft.log.applied_to(config.applied, size=0)
    become_follower(raft, raft.term, NO_NODE)
    return raft


# --- time -------------------------------------------------------------------------------------


def tick(raft: RaftState, passed: int = 1) -> None:
    """Advance the timeouts by one tick, and the lease's clock by `passed` ticks.

    `passed` is the real elapsed time in ticks, which is more than 1 if ticks were missed.
    """
    raft.ticks += passed
    raft.election_elapsed += 1
    if raft.role is Role.LEADER:
        _tick_leader(raft)
        return
    if raft.vote_hold_ticks:
        raft.vote_hold_ticks -= 1
    if raft.promotable and raft.election_elapsed >= raft.randomized_timeout:
        raft.election_elapsed = 0
        step(raft, Message(MessageType.HUP, sender=raft.node_id))


def _tick_leader(raft: RaftState) -> None:
    raft.heartbeat_elapsed += 1
    if raft.election_elapsed >= raft.config.election_ticks:
        raft.election_elapsed = 0
        if raft.check_quorum:
            step(raft, Message(MessageType.CHECK_QUORUM, sender=raft.node_id))
        # Abort a leadership transfer that has taken a whole election timeout.
        raft.lead_transferee = NO_NODE
    if raft.role is Role.LEADER and raft.heartbeat_elapsed >= raft.config.heartbeat_ticks:
        raft.heartbeat_elapsed = 0
        step(raft, Message(MessageType.BEAT, sender=raft.node_id))


# --- messages ---------------------------------------------------------------------------------


def step(raft: RaftState, message: Message) -> None:
    """Process a message. Raises `ProposalDropped` for a proposal that can't be appended or forwarded."""
    if message.term:
        if message.type in _VOTE_REQUESTS and ignores_vote_request(raft, message):
            return
        if message.term > raft.term:
            _enter_higher_term(raft, message)
        elif message.term < raft.term:
            _answer_lower_term(raft, message)
            return
    kind = message.type
    if kind in _VOTE_REQUESTS:
        handle_vote_request(raft, message)
    elif kind is MessageType.HUP:
        start_election(raft, Campaign.PRE_ELECTION if raft.config.pre_vote else Campaign.ELECTION)
    elif kind is MessageType.STORAGE_APPEND_RESP:
        if message.index:
            raft.log.unstable.stable_to(message.index, message.log_term)
        if message.snapshot is not None:
            _snapshot_stored(raft, message.snapshot)
    elif kind is MessageType.STORAGE_APPLY_RESP:
        if message.entries:
            applied_to(raft, message.entries[-1].index, entries_bytes(message.entries))
            reduce_uncommitted(raft, message.entries)
    else:
        if message.reject and kind in _VOTE_RESPONSES:
            learn_commit(raft, message)
        _STEP[raft.role](raft, message)


def _enter_higher_term(raft: RaftState, message: Message) -> None:
    """Move to the message's term (§5.1), unless it is the future term of a pre-vote (thesis §9.6)."""
    kind = message.type
    if kind is MessageType.PRE_VOTE:
        return
    if kind is MessageType.PRE_VOTE_RESP and not message.reject:
        # The response echoes the term of this node's request. The node enters it once a quorum has agreed.
        return
    if raft.config.keeps_lease and kind not in _VOTE_REQUESTS and kind not in _FROM_LEADER:
        hold_vote(raft)
    become_follower(raft, message.term, message.sender if kind in _FROM_LEADER else NO_NODE)


def _answer_lower_term(raft: RaftState, message: Message) -> None:
    """Ignore a message from an earlier term, unless its sender would otherwise be stuck in that term."""
    kind = message.type
    if kind in (MessageType.HEARTBEAT, MessageType.APP) and (raft.check_quorum or raft.config.pre_vote):
        # The sender is a stale leader. This node may have reached its higher term during a partition. It now
        # can't accept the sender's entries, and the other nodes ignore its vote requests. This response makes
        # the sender step down, so that the next leader has a term that this node accepts.
        raft.reply(MessageType.APP_RESP, message.sender)
    elif kind is MessageType.PRE_VOTE:
        # Without a response, two nodes could deadlock: the node with the higher term and the shorter log
        # can't win, and the other node would never learn of the higher term.
        raft.emit(
            Message(
                MessageType.PRE_VOTE_RESP,
                to=message.sender,
                sender=raft.node_id,
                term=raft.term,
                reject=True,
            )
        )
    elif kind is MessageType.STORAGE_APPEND_RESP and message.snapshot is not None:
        # The entries may have been overwritten since, but a snapshot stays committed in every term.
        _snapshot_stored(raft, message.snapshot)


def _snapshot_stored(raft: RaftState, snapshot: Snapshot) -> None:
    index = snapshot.metadata.index
    raft.log.unstable.stable_snapshot_to(index)
    applied_to(raft, index, size=0)


def apply_conf_change(raft: RaftState, change: ConfChangeV2) -> ConfState:
    """Apply a committed membership change. Raises `ConfigurationRefused` if it is invalid."""
    return switch_configuration(
        raft, *membership.change(raft.configuration, raft.progress, change, raft.progress_defaults())
    )


def switch_configuration(raft: RaftState, configuration: Configuration, progress: ProgressMap) -> ConfState:
    """Make `configuration` the current one, and react to the change if this node is the leader."""
    raft.configuration = configuration
    raft.progress = progress
    # The lease was confirmed by a quorum of the old members, which may not overlap every new quorum.
    raft.reads.confirmed_at = None
    conf_state = configuration.conf_state()
    if raft.role is not Role.LEADER:
        return conf_state
    own_progress = progress.get(raft.node_id)
    if own_progress is None or own_progress.is_learner:
        if raft.config.step_down_on_removal:
            become_follower(raft, raft.term, NO_NODE)
        return conf_state
    if maybe_commit(raft):
        # A smaller quorum may have acknowledged more entries.
        broadcast_append(raft)
    else:
        # Probe new members now rather than at the next heartbeat or proposal.
        for node_id in progress:
            if node_id != raft.node_id:
                maybe_send_entries(raft, node_id)
    if raft.lead_transferee not in configuration.all_voters:
        raft.lead_transferee = NO_NODE
    return conf_state


def admit_conf_changes(raft: RaftState, proposed: Sequence[Entry]) -> Sequence[Entry]:
    """Return a leader's proposals without the membership changes that aren't currently allowed.

    Each such change is replaced by an empty entry, so that the other entries keep their positions.
    """
    if all(entry.kind is EntryKind.NORMAL for entry in proposed):
        return proposed
    admitted = list(proposed)
    for position, entry in enumerate(proposed):
        if entry.kind is EntryKind.NORMAL:
            continue
        if _is_change_allowed(raft, entry):
            raft.pending_conf_index = raft.log.last_index + position + 1
        else:
            admitted[position] = Entry()
    return admitted


def _is_change_allowed(raft: RaftState, entry: Entry) -> bool:
    try:
        change = decode_conf_change(entry)
    except RaftWireError:
        return False
    if raft.config.disable_conf_change_validation:
        return True
    if raft.pending_conf_index > raft.log.applied:
        return False
    # In a joint configuration, the only allowed change is the empty one, which leaves it. Outside a joint
    # configuration, only non-empty changes are allowed.
    if raft.configuration.joint == bool(change.changes):
        return False
    # Every member would have to apply the change, so an invalid one must never be committed.
    try:
        membership.change(raft.configuration, raft.progress, change, raft.progress_defaults())
    except ConfigurationRefused:
        return False
    return True


def applied_to(raft: RaftState, index: int, size: int) -> None:
    """Record that the state machine has applied `index`, and auto-leave a joint configuration when due."""
    applied = max(index, raft.log.applied)
    raft.log.applied_to(applied, size)
    auto_leaves = raft.configuration.auto_leave and raft.role is Role.LEADER
    # Nothing is proposed during a leadership transfer. The next leader will propose the entry instead, or
    # this leader will if the transfer is aborted.
    if auto_leaves and applied >= raft.pending_conf_index and raft.lead_transferee == NO_NODE:
        raft.pending_conf_index = raft.log.last_index + 1
        append_entries(raft, (Entry(kind=EntryKind.CONF_CHANGE_V2),))
        broadcast_append(raft)
