"""Leader election: when a node becomes a candidate, how nodes vote, and when a candidate has won.

A node starts an election when it has received nothing from a leader for its randomized election timeout. With
PreVote, it first checks whether it could win the next term, without incrementing its own term. A node grants
at most one vote per term, and only to a candidate whose log is at least as up-to-date as its own. A vote
counts only once it is on disk. That includes the candidate's vote for itself.

    FOLLOWER ──timeout──► PRE_CANDIDATE ──quorum would vote──► CANDIDATE ──quorum voted──► LEADER
        ▲                      │                                  │                           │
        └──────────────────────┴── a leader, a higher term, or the election lost ─────────────┘

Without PreVote, a follower becomes a candidate directly. This is the only module that changes the role, the
term and the per-term state.

**Debugging a denied vote.** The functions `ignores_vote_request` and `_refusal` contain all the reasons. The
latest one is stored in `RaftState.vote_refusal`, and the driver logs it as `vote_refused`. Some requests
never reach this module. `Driver._is_ignored` drops requests from non-members, and it drops all requests while
the disk is full.

Raft paper §5.2, §5.4.1; thesis §9.6 (PreVote), §3.10 (transfer), §6.2 (leader stickiness).
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from aspen.errors import invariant
from aspen.raft.core.messages import NO_NODE, Entry, EntryKind, Message, MessageType
from aspen.raft.core.progress import Inflights, Progress, VoteResult, joint_vote_result
from aspen.raft.core.replication import append_entries, broadcast_append
from aspen.raft.core.state import RaftState, Role, VoteRefusal

# --- roles ------------------------------------------------------------------------------------


def reset(raft: RaftState, term: int) -> None:
    """Reset all state that is specific to a term or a role."""
    if raft.term != term:
        invariant(term > raft.term, "the term must not decrease")
        raft.term = term
        raft.vote = NO_NODE
        raft.timeout_now_sent = False
    raft.leader_id = NO_NODE
    raft.election_elapsed = 0
    raft.heartbeat_elapsed = 0
    low, high = raft.config.timeout_bounds
    raft.randomized_timeout = raft.config.rng.randrange(low, high)
    raft.lead_transferee = NO_NODE
    raft.votes.clear()
    last_index = raft.log.last_index
    for node_id, member in raft.progress.items():
        raft.progress[node_id] = Progress(
            last_index + 1,
            Inflights(raft.config.max_inflight_messages, raft.config.max_inflight_bytes),
            is_learner=member.is_learner,
            match=last_index if node_id == raft.node_id else 0,
        )
    raft.pending_conf_index = 0
    raft.uncommitted_bytes = 0
    raft.reads = raft.reads.renewed()


def become_follower(raft: RaftState, term: int, leader_id: int) -> None:
    reset(raft, term)
    raft.leader_id = leader_id
    raft.role = Role.FOLLOWER


def become_pre_candidate(raft: RaftState) -> None:
    """Start a PreVote round (thesis §9.6).

    The term and the vote stay unchanged, so that a node that can't win doesn't disrupt the cluster.
    """
    invariant(raft.role is not Role.LEADER, "a leader can't become pre-candidate")
    raft.votes.clear()
    raft.leader_id = NO_NODE
    raft.role = Role.PRE_CANDIDATE


def become_candidate(raft: RaftState) -> None:
    invariant(raft.role is not Role.LEADER, "a leader can't become candidate")
    reset(raft, raft.term + 1)
    raft.vote = raft.node_id
    raft.role = Role.CANDIDATE


def become_leader(raft: RaftState) -> None:
    """Become leader and append a no-op entry. Committing it commits all earlier entries too (§8)."""
    invariant(raft.role is Role.CANDIDATE, "only a candidate can become leader")
    reset(raft, raft.term)
    raft.leader_id = raft.node_id
    raft.role = Role.LEADER
    own_progress = raft.progress[raft.node_id]
    own_progress.become_replicate()
    own_progress.recent_active = True
    # The uncommitted entries may contain a membership change, so accept no new change until they are applied.
    raft.pending_conf_index = raft.log.last_index
    # The append is a side effect of this check. It always succeeds, because an empty entry has no size.
    invariant(append_entries(raft, (Entry(),)), "the first entry of a term was rejected")


TRANSFER_CONTEXT: Final = b"CampaignTransfer"
"""Marks a vote request that the leader itself initiated, so that voters disregard the leader's lease."""

_SCAN_BYTES: Final = 1_048_576
"""The log is searched for membership changes in pages of this size."""


class Campaign(Enum):
    PRE_ELECTION = "pre"
    ELECTION = "election"
    TRANSFER = "transfer"


# --- the candidate ----------------------------------------------------------------------------


def start_election(raft: RaftState, campaign: Campaign) -> None:
    """Start a campaign, if this node is eligible to become leader."""
    if raft.role is Role.LEADER or not raft.promotable or _has_unapplied_change(raft):
        return
    _campaign(raft, campaign)


def _has_unapplied_change(raft: RaftState) -> bool:
    """Return True if a committed membership change isn't applied yet. The set of voters is then outdated."""
    low = raft.log.applied + 1
    end = raft.log.committed + 1
    while low < end:
        page = raft.log.slice(low, end, _SCAN_BYTES)
        if any(entry.kind is not EntryKind.NORMAL for entry in page):
            return True
        low += len(page)
    return False


def _campaign(raft: RaftState, campaign: Campaign) -> None:
    if campaign is Campaign.PRE_ELECTION:
        become_pre_candidate(raft)
        request = MessageType.PRE_VOTE
        response = MessageType.PRE_VOTE_RESP
        term = raft.term + 1
    else:
        become_candidate(raft)
        raft.campaigns += 1
        request = MessageType.VOTE
        response = MessageType.VOTE_RESP
        term = raft.term
    last_index = raft.log.last_index
    last_term = raft.log.last_term
    context = TRANSFER_CONTEXT if campaign is Campaign.TRANSFER else b""
    for node_id in sorted(raft.configuration.all_voters):
        if node_id == raft.node_id:
            # The candidate's own vote is sent as a message too, because it counts only once it is on disk.
            raft.emit(Message(response, to=node_id, sender=raft.node_id, term=term))
        else:
            raft.emit(
                Message(
                    request,
                    to=node_id,
                    sender=raft.node_id,
                    term=term,
                    log_term=last_term,
                    index=last_index,
                    context=context,
                )
            )


def handle_vote_response(raft: RaftState, message: Message) -> None:
    """Tally a response to a vote or pre-vote request. Only the first response from each voter counts."""
    raft.votes.setdefault(message.sender, not message.reject)
    configuration = raft.configuration
    result = joint_vote_result(configuration.voters, configuration.voters_outgoing, raft.votes)
    if result is VoteResult.WON:
        if raft.role is Role.PRE_CANDIDATE:
            _campaign(raft, Campaign.ELECTION)
        elif raft.node_id in raft.votes:
            # The votes of the other nodes aren't enough. A leader whose own vote isn't on disk could crash,
            # win the same term again, and write different entries at the same indexes.
            become_leader(raft)
            broadcast_append(raft)
    elif result is VoteResult.LOST:
        # A rejection with a higher term doesn't get here, because `step` has already moved to that term.
        become_follower(raft, raft.term, NO_NODE)


def learn_commit(raft: RaftState, refusal: Message) -> None:
    """Adopt the commit index from a vote rejection, if this log has the same entry (Log Matching, §5.3)."""
    if refusal.commit and refusal.log_term:
        raft.log.maybe_commit(refusal.commit, refusal.log_term)


# --- the voter --------------------------------------------------------------------------------


def ignores_vote_request(raft: RaftState, message: Message) -> bool:
    """Return True if a vote request must be ignored because the leader may still be alive (thesis §6.2).

    Otherwise a node that was removed, or that can't receive the leader's messages, could depose a healthy
    leader. The leader lease also relies on this rule (`RaftState.holds_lease`).
    """
    if message.term < raft.term:
        # `step` handles messages from earlier terms, so only record the reason here.
        _record_refusal(raft, message, f"this node is already in term {raft.term}")
        return False
    if message.context == TRANSFER_CONTEXT:
        return False
    if raft.vote_hold_ticks:
        return _record_refusal(
            raft, message, "a previous leader may still hold a lease that this node confirmed"
        )
    if message.term > raft.term and raft.check_quorum and _follows_live_leader(raft):
        return _record_refusal(raft, message, f"node {raft.leader_id} is the leader")
    return False


def _record_refusal(raft: RaftState, message: Message, reason: str) -> bool:
    """Store the reason for logging. Always return True, for `ignores_vote_request` to pass on."""
    raft.vote_refusal = VoteRefusal(message.sender, message.term, reason)
    return True


def _follows_live_leader(raft: RaftState) -> bool:
    return raft.leader_id != NO_NODE and raft.election_elapsed < raft.config.election_ticks


def hold_vote(raft: RaftState) -> None:
    """Keep ignoring vote requests for the rest of the current leader's lease.

    A delayed response can move a follower to a higher term, which makes it forget its leader. That leader may
    still rely on the follower's promise not to vote, so this is called before the term changes.
    """
    if raft.role is Role.FOLLOWER and _follows_live_leader(raft):
        remaining_ticks = raft.config.election_ticks - raft.election_elapsed
        raft.vote_hold_ticks = max(raft.vote_hold_ticks, remaining_ticks)


def handle_vote_request(raft: RaftState, message: Message) -> None:
    """Respond to a VOTE or PRE_VOTE request for the current or a higher term, in any role.

    Learners vote too, because a learner may have been promoted without knowing it. For example, voters A and
    B can commit the promotion of learner C without C. If A then fails, B needs C's vote to win, but C can
    learn of its promotion only from a leader. The vote of a node that really is a learner isn't counted.
    """
    pre_vote = message.type is MessageType.PRE_VOTE
    response = MessageType.PRE_VOTE_RESP if pre_vote else MessageType.VOTE_RESP
    if (reason := _refusal(raft, message)) is not None:
        _record_refusal(raft, message, reason)
        _refuse_vote(raft, response, message.sender)
        return
    # Respond with the request's term rather than the local one, because a pre-vote is for a future term.
    raft.emit(Message(response, to=message.sender, sender=raft.node_id, term=message.term))
    if not pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.sender


def _refusal(raft: RaftState, message: Message) -> str | None:
    """Return the reason for denying the vote, or None if it is granted."""
    # A pre-vote for a higher term skips the next two checks. They concern this node's vote and leader in its
    # current term, which don't restrict its vote in a later term.
    if not (message.type is MessageType.PRE_VOTE and message.term > raft.term):
        if raft.vote not in (NO_NODE, message.sender):
            return f"this node voted for node {raft.vote} in term {raft.term}"
        if raft.vote == NO_NODE and raft.leader_id != NO_NODE:
            return f"node {raft.leader_id} is the leader in term {raft.term}"
    if not raft.log.is_up_to_date(message.log_term, message.index):
        local = f"index {raft.log.last_index}, term {raft.log.last_term}"
        remote = f"index {message.index}, term {message.log_term}"
        return f"the candidate's log ({remote}) is behind this node's log ({local})"
    return None


def _refuse_vote(raft: RaftState, response: MessageType, to: int) -> None:
    """Deny the vote. A node that is no longer a member includes its commit index in the response.

    A removed leader may be the only node that knows that its removal is committed. The other nodes then still
    need its vote, but it denies the vote if its log is longer than theirs. It can't campaign either, because
    it is no longer a member. The commit index ends this deadlock, because it lets the other nodes apply the
    removal.
    """
    commit = raft.log.committed if raft.node_id not in raft.progress else 0
    raft.emit(
        Message(
            response,
            to=to,
            sender=raft.node_id,
            term=raft.term,
            log_term=raft.log.term(commit) if commit else 0,
            commit=commit,
            reject=True,
        )
    )
