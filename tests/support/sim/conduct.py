"""Rules for individual steps and messages. Breaking them may be safe, but disrupts or slows the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from aspen.raft.core.elections import TRANSFER_CONTEXT
from aspen.raft.core.log import entries_bytes
from aspen.raft.core.messages import EntryKind, Message, MessageType
from aspen.raft.core.progress import ReplicationState
from aspen.raft.core.state import RaftState, Role
from tests.support.sim.kernel import Violation

if TYPE_CHECKING:
    from tests.support.sim.profile import Profile

_VOTE_REQUESTS: Final = (MessageType.VOTE, MessageType.PRE_VOTE)


class Before(NamedTuple):
    """A node's state before a step."""

    term: int
    role: Role
    last_index: int
    sent: int
    hears_leader: bool
    hands_over: bool
    match: int
    """The match index of the message's sender."""
    probed: frozenset[int]
    """The followers that haven't answered a probe yet."""

    @classmethod
    def of(cls, raft: RaftState, sender: int) -> Before:
        progress = raft.progress
        leads = raft.role is Role.LEADER
        return cls(
            raft.term,
            raft.role,
            raft.log.last_index,
            len(raft.messages),
            bool(raft.leader_id) and raft.election_elapsed < raft.config.election_ticks,
            bool(raft.lead_transferee),
            progress[sender].match if sender in progress else 0,
            frozenset([i for i in progress if progress[i].probe_sent and i != sender] if leads else ()),
        )


def check_step(profile: Profile, raft: RaftState, message: Message, before: Before) -> None:
    """Raise `Violation` if the step broke a rule."""

    def rule(holds: object, name: str) -> None:
        if not holds:
            raise Violation(name, f"node {raft.node_id}, after {message.type.name} of {message.sender}")

    kind = message.type
    log = raft.log
    progress = raft.progress
    if kind is MessageType.PRE_VOTE:
        rule(raft.term == before.term, "a pre-vote changes no term")
    if kind is MessageType.VOTE and profile.check_quorum and before.hears_leader:
        rule(raft.term == before.term or message.context == TRANSFER_CONTEXT, "a live leader isn't deposed")
    if raft.role is Role.CANDIDATE and raft.term > before.term:
        is_asked = kind is MessageType.TIMEOUT_NOW
        rule(is_asked or before.role is Role.PRE_CANDIDATE or not profile.pre_vote, "pre-votes come first")
    if raft.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and before.role is Role.FOLLOWER:
        rule(raft.node_id in raft.configuration.all_voters, "only voters are candidates")
        rule(log.unstable.snapshot is None, "a candidate has installed its snapshot")
        unapplied = log.slice(log.applied + 1, log.committed + 1, 1 << 40)
        rule(all(each.kind is EntryKind.NORMAL for each in unapplied), "a candidate knows the voters")
    if before.role is Role.LEADER is raft.role:
        if kind is MessageType.PROP:
            rule(not before.hands_over or log.last_index == before.last_index, "a transfer stops proposals")
        if (sender := progress.get(message.sender)) is not None:
            rule(sender.match >= before.match or sender.is_learner, "a voter's match never falls")
        rule(raft.lead_transferee in {0, *raft.configuration.all_voters}, "only voters take over")
    for sent in raft.messages[before.sent :]:
        is_answer = sent.to == message.sender or sent.type is MessageType.READ_INDEX_RESP
        rule(is_answer or sent.to in progress or sent.to == raft.leader_id, "messages go to members")
        if sent.type is MessageType.APP:
            is_small = len(sent.entries) < 2 or entries_bytes(sent.entries) <= profile.max_message_bytes
            rule(is_small, "messages keep their size")
            rule(sent.to not in before.probed, "a probe is answered before more is sent")
            is_probe = progress[sent.to].state is ReplicationState.PROBE and sent.entries
            rule(not is_probe or progress[sent.to].probe_sent, "a probe is answered before more is sent")
        elif sent.type is MessageType.SNAP:
            rule(progress[sent.to].recent_active, "an unreachable member gets no snapshot")
        elif sent.type is MessageType.TIMEOUT_NOW:
            rule(progress[sent.to].match == log.last_index, "a transfer target has all entries")
        elif sent.type in _VOTE_REQUESTS:
            is_transfer = sent.context == TRANSFER_CONTEXT
            rule(is_transfer == (kind is MessageType.TIMEOUT_NOW), "only a transfer overrides leases")
            rule(profile.pre_vote or sent.type is MessageType.VOTE, "pre-votes are a setting")
