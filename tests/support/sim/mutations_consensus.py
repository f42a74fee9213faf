"""Seeded bugs in Raft's safety mechanisms: elections, the log and commitment."""

from msgspec.structs import replace

from aspen.raft.core import elections, log, progress, replication
from aspen.raft.core import step as core
from aspen.raft.core.messages import NO_NODE, Message, MessageType
from aspen.raft.core.rawnode import Role
from aspen.raft.core.state import RaftState
from tests.support.sim.mutation import Patch, mutation, replaces, wraps

# --- elections --------------------------------------------------------------------------------


@wraps(core, "_enter_higher_term", "hashicorp/raft #695")
def heartbeat_bumps_term(original, raft, message):
    """A leader that sees a higher term adopts it and remains the leader."""
    if raft.role is Role.LEADER and message.type in (MessageType.APP_RESP, MessageType.HEARTBEAT_RESP):
        raft.term = message.term
    else:
        original(raft, message)


@wraps(elections, "ignores_vote_request", "hashicorp/raft #606")
def pre_vote_leaves_no_leader(original, raft, message):
    """A follower rejects pre-votes while it remembers a leader, even if that leader is the requester.

    It also treats the request as a sign that the leader is alive.
    """
    if message.type is MessageType.PRE_VOTE and raft.leader_id != NO_NODE:
        raft.election_elapsed = 0
        return True
    return original(raft, message)


@mutation("Cloudflare, 2020")
def deaf_leader_stays(patch: Patch) -> None:
    """A leader keeps sending heartbeats although no quorum responds (no CheckQuorum)."""
    patch.function(core._handle_check_quorum, lambda raft, message: None)


@mutation("§5.4.1: the voter's log is no newer")
def skips_log_check(patch: Patch) -> None:
    """Votes go to candidates whose log lacks entries."""
    patch.attribute(log.RaftLog, "is_up_to_date", lambda self, last_term, last_index: True)


@wraps(elections, "handle_vote_response", "§5.2: votes of a majority")
def counts_a_vote_twice(original, raft, message):
    """A voter's duplicate response is counted as another voter's."""
    if message.sender in raft.votes and not message.reject:
        for voter in sorted(raft.configuration.voters - raft.votes.keys())[:1]:
            raft.votes[voter] = True
    original(raft, message)


@wraps(elections, "handle_vote_response", "§5.1: term and vote are persistent")
def leads_before_own_vote_is_durable(original, raft, message):
    """A candidate becomes the leader before its own term and vote are durable."""
    if raft.role is Role.CANDIDATE:
        raft.votes[raft.node_id] = True
    original(raft, message)


@replaces(progress, "joint_vote_result", "§6: both majorities elect")
def joint_election_by_one_half(incoming, outgoing, votes):
    """In a joint configuration the incoming voters elect alone."""
    return progress.vote_result(incoming, votes)


# --- the log ----------------------------------------------------------------------------------


@wraps(log.RaftLog, "restore", "hashicorp/raft #697")
def log_kept_after_snapshot(original, self, snapshot):
    """Installing a snapshot keeps the entries after it, even if they conflict."""
    low = max(snapshot.metadata.index + 1, self.first_index)
    kept = self.slice(low, self.last_index + 1, 1 << 40)
    original(self, snapshot)
    if kept and kept[0].index == snapshot.metadata.index + 1:
        self.unstable.truncate_and_append(kept)


@replaces(log.RaftLog, "maybe_append", "§5.3: truncate on conflict only")
def truncates_without_conflict(self, index, log_term, entries, commit):
    """A stale append truncates entries that were appended later."""
    if not self.matches(index, log_term):
        return None
    fresh = [entry for entry in entries if entry.index > self.committed]
    if fresh:
        self.append(fresh)
    last_new = index + len(entries)
    self.commit_to(min(commit, last_new))
    return last_new


@wraps(log.RaftLog, "maybe_append", "§5.3: the consistency check")
def skips_consistency_check(original, self, index, log_term, entries, commit):
    """An append is accepted if there is any entry at the preceding index."""
    if self.first_index - 1 <= index <= self.last_index:
        log_term = self.term(index)
    return original(self, index, log_term, entries, commit)


@replaces(log.Unstable, "stable_to", "async storage: an answer names its entry")
def stale_write_confirms_newer(self, index, term):
    """The confirmation of an overwritten entry is applied to the entry that replaced it."""
    if self.offset <= index < self.offset + len(self.entries):
        del self.entries[: index + 1 - self.offset]
        self.offset = index + 1
        self.offset_in_progress = max(self.offset_in_progress, self.offset)


@wraps(core, "_step_back", "CCF #5325")
def reject_hint_is_match(original, raft, message, member):
    """A follower's reject hint is stored as its match index."""
    original(raft, message, member)
    member.maybe_update(message.reject_hint)


@replaces(progress.Progress, "maybe_decrease", "reordered messages never probe below match")
def steps_back_below_match(self, rejected, hint):
    """A delayed rejection makes the leader probe below the match index."""
    self.next = max(min(rejected, hint + 1), 1)
    self.probe_sent = False
    self.sent_commit = min(self.sent_commit, self.next - 1)
    return True


# --- commitment -------------------------------------------------------------------------------


@replaces(progress, "committed_index", "openraft #1802")
def quorum_of_unsorted_progress(voters, acknowledged):
    """The commit index is taken from the middle of an unsorted list."""
    indexes = [acknowledged.get(voter, 0) for voter in sorted(voters)]
    return indexes[(len(indexes) - 1) // 2] if indexes else progress.INFINITE_INDEX


@wraps(replication, "append_entries", "etcd #14370")
def leader_acknowledges_before_persist(original, raft, proposed):
    """A leader counts its own entries before they are durable, so a single node commits too early."""
    if not original(raft, proposed):
        return False
    raft.progress[raft.node_id].maybe_update(raft.log.last_index)
    replication.maybe_commit(raft)
    return True


@replaces(log.RaftLog, "maybe_commit", "§5.4.2: figure 8")
def commits_earlier_terms(self, index, term):
    """A leader commits entries of earlier terms by counting replicas."""
    if self.committed < index <= self.last_index:
        self.commit_to(index)
        return True
    return False


@mutation("heartbeats commit what is known to match")
def heartbeat_commits_unmatched(patch: Patch) -> None:
    """A heartbeat makes a follower commit to the end of its log, whether or not it matches."""
    original = core._handle_heartbeat
    original_broadcast = replication.broadcast_heartbeat

    def broadcast_heartbeat(raft: RaftState) -> None:
        original_broadcast(raft)
        for place, sent in enumerate(raft.messages):
            if sent.type is MessageType.HEARTBEAT:
                raft.messages[place] = replace(sent, commit=raft.log.committed)

    def handle_heartbeat(raft: RaftState, message: Message) -> None:
        raft.log.commit_to(min(message.commit, raft.log.last_index))
        raft.reply(MessageType.HEARTBEAT_RESP, message.sender, context=message.context)

    patch.function(original_broadcast, broadcast_heartbeat)
    patch.function(original, handle_heartbeat)


@replaces(progress, "joint_committed_index", "§6: both majorities commit")
def joint_commit_by_one_half(incoming, outgoing, acknowledged):
    """In a joint configuration the incoming voters commit alone."""
    return progress.committed_index(incoming, acknowledged)


@replaces(replication, "maybe_commit", "thesis §4.2.1: learners don't vote")
def learners_count(raft):
    """Learners count towards the commit quorum."""
    configuration = raft.configuration
    acknowledged = {node_id: member.match for node_id, member in raft.progress.items()}
    voters = configuration.voters | configuration.learners
    index = progress.joint_committed_index(voters, configuration.voters_outgoing, acknowledged)
    return raft.log.maybe_commit(index, raft.term)
