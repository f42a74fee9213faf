"""One node's settings and state: the variables of figure 2, the members, waiting reads, and messages to send.

The other modules of the core are functions over `RaftState`: `elections` changes the role, `step` processes
messages and membership changes, and `replication` sends entries.

Times are in ticks, because the core has no clock. Random election timeouts come from a generator that the
caller passes, so that a seed reproduces a whole cluster's run (§5.2, §9.3).

Linearizable reads need no log entries (ReadIndex, thesis §6.4). The leader notes its commit index when a read
arrives. The read may be served once a quorum has answered a heartbeat that was sent *after* that: then no
newer leader had committed anything before the read. Each broadcast of heartbeats is a numbered round, and a
quorum's answers to round n confirm all reads that arrived before it. The caller's contexts are only labels:
two reads with the same context are still two reads.

The same answers renew the lease (thesis §6.4.1): a follower that answered a round grants no vote for an
election timeout, so for a little less than that no other node can become leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final, NamedTuple, Protocol

import msgspec

from aspen import limits
from aspen.errors import AspenError, ConfigError, invariant
from aspen.raft.core.log import LogCompacted, LogStorage, LogUnavailable, RaftLog
from aspen.raft.core.membership import Configuration, ProgressDefaults, ProgressMap
from aspen.raft.core.messages import LOCAL_APPLY_THREAD, NO_NODE, HardState, Message, MessageType
from aspen.raft.core.progress import joint_committed_index

_ROUND_BYTES: Final = 8
_ROUNDS_REMEMBERED: Final = 64


class ReadState(msgspec.Struct, frozen=True, gc=False):
    """A read may be served once this node has applied `index`."""

    index: int
    context: bytes


class PendingRead(msgspec.Struct, frozen=True, gc=False):
    """A read at the leader, of its own or of `sender`."""

    round: int
    index: int
    sender: int
    context: bytes


class ReadQueue:
    """The reads and heartbeat rounds of one leader in one term."""

    __slots__ = ("_answered", "_pending", "_round", "_sent_at", "confirmed_at", "postponed")

    def __init__(self, last_round: int = 0) -> None:
        self._round = last_round
        self._pending: deque[PendingRead] = deque()
        self._answered: dict[int, int] = {}
        self._sent_at: deque[tuple[int, int]] = deque(maxlen=_ROUNDS_REMEMBERED)
        """(round, tick) of the first round in each tick."""
        self.confirmed_at: int | None = None
        """The tick in which the newest round began that a quorum has answered."""
        self.postponed: list[tuple[int, bytes]] = []
        """(sender, context) of reads that arrived before an entry of this term was committed."""

    def renewed(self) -> ReadQueue:
        """An empty queue for a new term. Its numbers continue, so that no late answer confirms a new
        round."""
        return ReadQueue(self._round)

    def __len__(self) -> int:
        return len(self._pending) + len(self.postponed)

    @property
    def full(self) -> bool:
        return len(self) >= limits.RAFT_PENDING_READS

    def add(self, index: int, sender: int, context: bytes) -> None:
        """Add a read; the next round confirms it."""
        self._pending.append(PendingRead(self._round + 1, index, sender, context))

    def begin_round(self, node_id: int, tick: int) -> bytes:
        """Start a round, which the leader itself has answered. Returns the context of its heartbeats."""
        self._round += 1
        self._answered[node_id] = self._round
        if not self._sent_at or self._sent_at[-1][1] != tick:
            self._sent_at.append((self._round, tick))
        return self._round.to_bytes(_ROUND_BYTES, "big")

    def answer(self, node_id: int, context: bytes) -> None:
        """A member answered the heartbeat that carried `context`."""
        if len(context) != _ROUND_BYTES:
            return
        answered = int.from_bytes(context, "big")
        if self._answered.get(node_id, 0) < answered <= self._round:
            self._answered[node_id] = answered

    def confirm(self, voters: Collection[int], voters_outgoing: Collection[int]) -> list[PendingRead]:
        """The reads that the answers so far confirm, in order."""
        confirmed = joint_committed_index(voters, voters_outgoing, self._answered)
        sent_at = self._sent_at
        while sent_at and sent_at[0][0] <= confirmed:
            self.confirmed_at = sent_at.popleft()[1]
        pending = self._pending
        ready: list[PendingRead] = []
        while pending and pending[0].round <= confirmed:
            ready.append(pending.popleft())
        return ready


class Role(IntEnum):
    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


class ReadOnlyOption(Enum):
    """How ReadIndex checks that the leader still leads (thesis §6.4)."""

    SAFE = "safe"  # by a round of heartbeats, which doesn't depend on clocks
    LEASE_BASED = "lease"  # by its lease, without a round; clocks must run at about the same rate (§6.4.1)


class RandomSource(Protocol):
    """What the core needs of `random.Random`."""

    def randrange(self, start: int, stop: int, /) -> int: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """Settings of one node. Raises `ConfigError` if they contradict each other."""

    node_id: int
    storage: LogStorage
    rng: RandomSource
    election_ticks: int
    heartbeat_ticks: int
    election_ticks_max: int = 0
    """Timeouts are drawn from [election_ticks, election_ticks_max); twice the former if 0."""
    applied: int = 0
    """The index that the state machine has applied. Committed entries after it are handed out."""
    async_storage_writes: bool = False
    apply_in_order: bool = False
    """The storage applies entries only after the appends that it was given before. So committed entries are
    handed out before they are known to be durable here."""
    max_message_bytes: int = limits.RAFT_MESSAGE_BYTES
    max_committed_bytes_per_ready: int = limits.RAFT_COMMITTED_BYTES_PER_READY
    max_uncommitted_bytes: int = limits.RAFT_UNCOMMITTED_BYTES
    max_inflight_messages: int = limits.RAFT_INFLIGHT_MESSAGES
    max_inflight_bytes: int = limits.RAFT_INFLIGHT_BYTES
    check_quorum: bool = False
    """Step down if no quorum has answered for an election timeout, and ignore vote requests while a leader is
    alive (thesis §6.2)."""
    pre_vote: bool = False
    """Ask whether an election could be won before starting one in a new term (thesis §9.6)."""
    read_only_option: ReadOnlyOption = ReadOnlyOption.SAFE
    leader_lease: bool = False
    """Keep a lease for `RawNode.lease_read_index`; on in any case when reads are lease-based."""
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False
    step_down_on_removal: bool = False

    def __post_init__(self) -> None:
        if not 0 < self.node_id < LOCAL_APPLY_THREAD:
            raise ConfigError(f"node id {self.node_id} is not in 1..2^64-3")
        if self.heartbeat_ticks < 1:
            raise ConfigError("a heartbeat takes at least one tick")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ConfigError("the election timeout must be longer than the heartbeat interval")
        if self.election_ticks_max and self.election_ticks_max <= self.election_ticks:
            raise ConfigError("the longest election timeout must exceed the shortest")
        if min(self.max_message_bytes, self.max_committed_bytes_per_ready, self.max_inflight_messages) < 1:
            raise ConfigError("size limits are at least 1")
        if self.max_inflight_bytes < self.max_message_bytes:
            raise ConfigError("a window must have room for one message")
        if self.keeps_lease and not self.check_quorum:
            raise ConfigError("a leader's lease needs check_quorum")

    @property
    def keeps_lease(self) -> bool:
        return self.leader_lease or self.read_only_option is ReadOnlyOption.LEASE_BASED

    @property
    def timeout_bounds(self) -> tuple[int, int]:
        return self.election_ticks, self.election_ticks_max or 2 * self.election_ticks


class ProposalDropped(AspenError):
    """A proposal was refused: there is no leader, it is handing over, or too much is uncommitted."""


class VoteRefusal(NamedTuple):
    """A vote request that this node refused or ignored."""

    candidate: int
    term: int
    reason: str


_AFTER_APPEND: Final = frozenset(
    {MessageType.APP_RESP, MessageType.VOTE_RESP, MessageType.PRE_VOTE_RESP},
)
"""They promise something durable, so they are sent once everything before them is on disk (§5.1)."""


class RaftState:
    """Only the modules of the core change it, except for `disk_faults`."""

    __slots__ = (
        "campaigns",
        "check_quorum",
        "config",
        "configuration",
        "disk_faults",
        "election_elapsed",
        "heartbeat_elapsed",
        "lead_transferee",
        "leader_id",
        "log",
        "messages",
        "messages_after_append",
        "node_id",
        "pending_conf_index",
        "progress",
        "randomized_timeout",
        "read_states",
        "reads",
        "role",
        "term",
        "ticks",
        "timeout_now_sent",
        "uncommitted_bytes",
        "vote",
        "vote_hold_ticks",
        "vote_refusal",
        "votes",
    )

    def __init__(self, config: RaftConfig) -> None:
        self.config = config
        self.node_id = config.node_id
        self.check_quorum = config.check_quorum
        self.log = RaftLog(config.storage, config.max_committed_bytes_per_ready)
        self.term = 0
        """Never falls."""
        self.vote = NO_NODE
        """Whom this node voted for in `term`. Changes only with the term, or from NO_NODE."""
        self.leader_id = NO_NODE
        """The leader of `term`, if this node knows it; its own id exactly while `role` is LEADER."""
        self.role = Role.FOLLOWER
        """Only `elections` changes it."""
        self.configuration = Configuration()
        """That of the last applied membership change, not of the last in the log."""
        self.progress: ProgressMap = {}
        """Of all members of `configuration`. Only a leader keeps it up to date."""
        self.disk_faults: frozenset[int] = frozenset()
        """The members that report that they can't persist, although they answer heartbeats. The shell sets
        it. It decides who is offered leadership, a vote or a snapshot; safety doesn't depend on it."""
        self.votes: dict[int, bool] = {}
        """Answers in the current election: whether each voter granted its vote. Empty on a follower."""
        self.vote_refusal: VoteRefusal | None = None
        """The last one, for the log."""
        self.campaigns = 0
        """Elections in which this node was a candidate; rounds of PreVote don't count."""

        self.ticks = 0
        self.election_elapsed = 0
        """Ticks since the last message of the leader, the last vote granted or the last election started; on
        a leader, since the last CheckQuorum or the start of a transfer."""
        self.heartbeat_elapsed = 0
        """On a leader, ticks since the last heartbeats."""
        self.randomized_timeout = config.election_ticks
        """A follower starts an election after so many ticks. `elections.reset` draws it anew."""
        self.vote_hold_ticks = 0
        """This node ignores vote requests for so many ticks: it may have confirmed the lease of a leader that
        it no longer knows."""

        self.lead_transferee = NO_NODE
        """The member that this leader is handing over to. Proposals are refused meanwhile."""
        self.timeout_now_sent = False
        """Whether this node told another one in this term to start an election at once. Voters don't wait for
        the lease then, so it is void."""
        self.pending_conf_index = 0
        """A leader accepts no membership change until it has applied this index (thesis §4.1: one at a
        time)."""
        self.uncommitted_bytes = 0
        """On a leader, data of entries that it appended and has not applied, at most `max_uncommitted_bytes`
        unless one proposal is larger."""
        self.reads = ReadQueue()

        self.messages: list[Message] = []
        """To be sent at once."""
        self.messages_after_append: list[Message] = []
        """To be sent once all entries, the term and the vote as they are now are on disk."""
        self.read_states: list[ReadState] = []
        """Confirmed reads, to be handed out."""

    # --- sending ------------------------------------------------------------------------------

    def emit(self, message: Message) -> None:
        """Queue a message in `messages` or `messages_after_append`, by its type."""
        if message.type in _AFTER_APPEND:
            self.messages_after_append.append(message)
        else:
            invariant(message.to != self.node_id, "a message to itself would never be durable")
            self.messages.append(message)

    def reply(
        self,
        kind: MessageType,
        to: int,
        *,
        index: int = 0,
        context: bytes = b"",
    ) -> None:
        """Queue a message of this term that has only an index or a context."""
        self.emit(
            Message(kind, to=to, sender=self.node_id, term=self.term, index=index, context=context),
        )

    # --- properties ---------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    @property
    def promotable(self) -> bool:
        """Whether this node may become leader: it is a voter, and no snapshot is about to replace its log."""
        member = self.progress.get(self.node_id)
        return member is not None and not member.is_learner and self.log.unstable.snapshot is None

    @property
    def committed_in_term(self) -> bool:
        """Whether an entry of this term is committed. Only then does a leader know that its commit index
        covers everything that earlier leaders committed (§5.4.2; thesis §6.4)."""
        try:
            return self.log.term(self.log.committed) == self.term
        except (LogCompacted, LogUnavailable):
            return False

    def progress_defaults(self) -> ProgressDefaults:
        config = self.config
        return ProgressDefaults(self.log.last_index, config.max_inflight_messages, config.max_inflight_bytes)

    @property
    def holds_lease(self) -> bool:
        """Whether no other node can be leader yet, if the clocks' rates are within 0.9 and 1.1 of each other.

        A follower that answered a heartbeat grants no vote for `election_ticks` after it. The lease lasts two
        thirds of them. The rest is for the drift, and because ticks are whole: a follower's first tick may
        come right after the heartbeat, and a late tick is followed by the next one at once.
        """
        if self.role is not Role.LEADER or not self.config.keeps_lease or self.timeout_now_sent:
            return False
        confirmed_at = self.reads.confirmed_at
        lease_ticks = self.config.election_ticks * 2 // 3
        return confirmed_at is not None and self.ticks - confirmed_at < lease_ticks
