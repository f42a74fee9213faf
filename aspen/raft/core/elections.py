"""Elections: when a node becomes a candidate, whom it votes for, and when a candidate has won.

A node that has received nothing from a leader for its randomized timeout starts an election. With PreVote it
first asks whether it would get the votes, in a term that it doesn't enter yet. A node grants one vote a
term, to a candidate whose log is at least as complete as its own. A vote counts once it is on disk, the
candidate's own included.

    FOLLOWER ──timeout──► PRE_CANDIDATE ──quorum would vote──► CANDIDATE ──quorum voted──► LEADER
        ▲                      │                                  │                           │
        └──────────────────────┴── a leader, a higher term, or the election lost ─────────────┘

Without PreVote a follower becomes a candidate at once. The role, the term and everything that belongs to a
term change only here.

**Why was a vote refused?** `ignores_vote_request` and `_refusal` have all reasons. Each ends in
`RaftState.vote_refusal`, and the driver logs it as "vote refused". Requests that `Driver._is_ignored` drops
never get here: with a full disk, or from a node that is no member.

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
    """Reset everything that belongs to a term or to a role."""
    if raft.term != term:
        invariant(term > raft.term, "a term can't go back")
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
    """Term and vote stay: an election that can't be won must not disturb the others (thesis §9.6)."""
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
    """Append an empty entry of the new term: once it is committed, all entries before it are, too (§8)."""
    invariant(raft.role is Role.CANDIDATE, "only a candidate can become leader")
    reset(raft, raft.term)
    raft.leader_id = raft.node_id
    raft.role = Role.LEADER
    own = raft.progress[raft.node_id]
    own.become_replicate()
    own.recent_active = True
    # Entries that aren't committed yet may contain a membership change. Accept no other one before all of
    # them are applied.
    raft.pending_conf_index = raft.log.last_index
    invariant(append_entries(raft, (Entry(),)), "the first entry of a term was refused")


TRANSFER_CONTEXT: Final = b"CampaignTransfer"
"""In a vote request: the leader asked for this election, so its lease is no reason to refuse."""

_SCAN_BYTES: Final = 1_048_576


class Campaign(Enum):
    PRE_ELECTION = "pre"
    ELECTION = "election"
    TRANSFER = "transfer"


# --- the candidate ----------------------------------------------------------------------------


def start_election(raft: RaftState, campaign: Campaign) -> None:
    """Become a candidate, if this node may lead."""
    if raft.role is Role.LEADER or not raft.promotable or _has_unapplied_change(raft):
        return
    _campaign(raft, campaign)


def _has_unapplied_change(raft: RaftState) -> bool:
    """Whether a membership change is committed and not applied: until it is, this node doesn't know the
    voters."""
    low, end = raft.log.applied + 1, raft.log.committed + 1
    while low < end:
        page = raft.log.slice(low, end, _SCAN_BYTES)
        if any(entry.kind is not EntryKind.NORMAL for entry in page):
            return True
        low += len(page)
    return False


def _campaign(raft: RaftState, campaign: Campaign) -> None:
    if campaign is Campaign.PRE_ELECTION:
        become_pre_candidate(raft)
        request, response, term = MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESP, raft.term + 1
    else:
        become_candidate(raft)
        raft.campaigns += 1
        request, response, term = MessageType.VOTE, MessageType.VOTE_RESP, raft.term
    last_index, last_term = raft.log.last_index, raft.log.last_term
    context = TRANSFER_CONTEXT if campaign is Campaign.TRANSFER else b""
    for node_id in sorted(raft.configuration.all_voters):
        if node_id == raft.node_id:
            # Its own vote is a message too, because it counts only once it is on disk.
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
    """An answer to a candidate or pre-candidate. The first answer of each voter counts."""
    raft.votes.setdefault(message.sender, not message.reject)
    configuration = raft.configuration
    result = joint_vote_result(configuration.voters, configuration.voters_outgoing, raft.votes)
    if result is VoteResult.WON:
        if raft.role is Role.PRE_CANDIDATE:
            _campaign(raft, Campaign.ELECTION)
        elif raft.node_id in raft.votes:
            # The others' votes aren't enough. A leader whose own vote isn't on disk could crash, win the same
            # term again, and put other entries where its first ones are.
            become_leader(raft)
            broadcast_append(raft)
    elif result is VoteResult.LOST:
        # A refusal of a later term was handled before: `step` enters that term.
        become_follower(raft, raft.term, NO_NODE)


def learn_commit(raft: RaftState, refusal: Message) -> None:
    """Commit what a refusal says is committed, if this log has that very entry (Log Matching, §5.3)."""
    if refusal.commit and refusal.log_term:
        raft.log.maybe_commit(refusal.commit, refusal.log_term)


# --- the voter --------------------------------------------------------------------------------


def ignores_vote_request(raft: RaftState, message: Message) -> bool:
    """Whether a leader may still be alive, so that a vote request isn't even answered (thesis §6.2).

    Otherwise a node that was removed, or can't receive the leader's messages, could depose a leader that
    all others follow. Leases depend on it, too (`RaftState.holds_lease`).
    """
    if message.term < raft.term:
        _note(raft, message, f"this node is already in term {raft.term}")
        return False
    if message.context == TRANSFER_CONTEXT:
        return False
    if raft.vote_hold_ticks:
        return _note(raft, message, "this node may have confirmed the lease of a leader it doesn't know")
    if message.term > raft.term and raft.check_quorum and _follows_live_leader(raft):
        return _note(raft, message, f"node {raft.leader_id} leads")
    return False


def _note(raft: RaftState, message: Message, reason: str) -> bool:
    raft.vote_refusal = VoteRefusal(message.sender, message.term, reason)
    return True


def _follows_live_leader(raft: RaftState) -> bool:
    return raft.leader_id != NO_NODE and raft.election_elapsed < raft.config.election_ticks


def hold_vote(raft: RaftState) -> None:
    """Called before a follower enters a later term because of a late answer. It hasn't taken part in that
    term's election, so the leader that it followed may still rely on the lease that it has confirmed."""
    if raft.role is Role.FOLLOWER and _follows_live_leader(raft):
        left = raft.config.election_ticks - raft.election_elapsed
        raft.vote_hold_ticks = max(raft.vote_hold_ticks, left)


def handle_vote_request(raft: RaftState, message: Message) -> None:
    """VOTE and PRE_VOTE, in any role, of this term or a later one.

    Learners vote, too. A learner that is asked may have been promoted without knowing: of voters 2 and 3 and
    learner 1, nodes 2 and 3 alone can commit the promotion of 1. If 2 then fails, 3 needs the vote of 1 to
    win, and 1 receives its promotion only from a leader. If 1 really is a learner, the candidate doesn't
    count its vote.
    """
    pre_vote = message.type is MessageType.PRE_VOTE
    response = MessageType.PRE_VOTE_RESP if pre_vote else MessageType.VOTE_RESP
    if (reason := _refusal(raft, message)) is not None:
        _note(raft, message, reason)
        _refuse_vote(raft, response, message.sender)
        return
    # The answer has the request's term: that of a pre-vote is one that no node is in yet.
    raft.emit(Message(response, to=message.sender, sender=raft.node_id, term=message.term))
    if not pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.sender


def _refusal(raft: RaftState, message: Message) -> str | None:
    """Why the sender doesn't get this node's vote; None if it does."""
    # A pre-vote for a later term costs nothing: it is no vote, and this node's own is for its own term.
    if not (message.type is MessageType.PRE_VOTE and message.term > raft.term):
        if raft.vote not in (NO_NODE, message.sender):
            return f"this node voted for node {raft.vote} in term {raft.term}"
        if raft.vote == NO_NODE and raft.leader_id != NO_NODE:
            return f"node {raft.leader_id} leads in term {raft.term}"
    if not raft.log.is_up_to_date(message.log_term, message.index):
        own = f"{raft.log.last_index} of term {raft.log.last_term}"
        return f"its log ends at {message.index} of term {message.log_term}, this node's at {own}"
    return None


def _refuse_vote(raft: RaftState, response: MessageType, to: int) -> None:
    """Refuse. If this node isn't a member, it also says what it knows to be committed.

    A removed leader may be the only node that knows that its removal is committed, and its log may be longer
    than those of the nodes that still count on its vote. It can't be a candidate and they can't win, unless
    they learn it from this answer.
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
