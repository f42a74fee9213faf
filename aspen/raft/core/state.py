"""The settings and state of one Raft node. Section and figure numbers refer to the Raft paper.

The other modules of the core are functions that operate on `RaftState`: `elections` changes the role, `step`
processes messages and membership changes, and `replication` sends entries.

The core has no clock, so time is measured in ticks. Election timeouts are drawn from a random generator that
the caller provides, so a seed reproduces the run of a whole cluster (§5.2, §9.3).

Linearizable reads use ReadIndex and need no log entries (thesis §6.4). When a read arrives, the leader
records its commit index. The read can be served once a quorum has acknowledged a heartbeat that was sent
*after* the read arrived, which proves that no newer leader had committed anything by then.

Each broadcast of heartbeats is a numbered *round*. When a quorum has acknowledged a round, all reads that
arrived before that round are confirmed. A read carries a *context*, an opaque label that the caller uses to
match the response.

The same acknowledgements renew the leader lease (thesis §6.4.1). A follower that has acknowledged a round
grants no vote for one election timeout. No other node can become leader during that time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final, NamedTuple, Protocol

import msgspec

from aspen.base import limits
from aspen.errors import AspenError, ConfigError, invariant
from aspen.raft.core.log import LogCompacted, LogStorage, LogUnavailable, RaftLog
from aspen.raft.core.membership import Configuration, ProgressDefaults, ProgressMap
from aspen.raft.core.messages import LOCAL_APPLY_THREAD, NO_NODE, HardState, Message, MessageType
from aspen.raft.core.progress import joint_committed_index

# The leader drops proposals while its uncommitted entries exceed this size.
RAFT_UNCOMMITTED_BYTES: Final = 64 * 1_048_576

_ROUND_BYTES: Final = 8
_ROUNDS_REMEMBERED: Final = 64

# Target size of the entries in one append message. A larger entry is sent alone.
RAFT_MESSAGE_BYTES: Final = 1_048_576

# The flow control window: the unacknowledged appends that the leader may have in flight to one follower.
_RAFT_INFLIGHT_MESSAGES: Final = 256
RAFT_INFLIGHT_BYTES: Final = 16 * 1_048_576


class ReadState(msgspec.Struct, frozen=True, gc=False):
    """A read may be served once this node has applied `index`."""

    index: int
    context: bytes


class PendingRead(msgspec.Struct, frozen=True, gc=False):
    """A read that waits on the leader for a heartbeat round. `sender` is the node that requested it."""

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
        """The latest round that each member has acknowledged, by node ID."""
        self._sent_at: deque[tuple[int, int]] = deque(maxlen=_ROUNDS_REMEMBERED)
        """(round number, tick) for recent rounds. If several start in one tick, only the first is listed."""
        self.confirmed_at: int | None = None
        """The tick at which the newest quorum-acknowledged round started."""
        self.postponed: list[tuple[int, bytes]] = []
        """(sender, context) for reads that arrived before an entry of this term was committed."""

    def renewed(self) -> ReadQueue:
        """Return an empty queue for a new term.

        Round numbers keep increasing, so that a delayed response can't confirm a new round.
        """
        return ReadQueue(self._round)

    def __len__(self) -> int:
        return len(self._pending) + len(self.postponed)

    @property
    def full(self) -> bool:
        return len(self) >= limits.RAFT_PENDING_READS

    def add(self, index: int, sender: int, context: bytes) -> None:
        """Add a read, to be confirmed by the next round."""
        self._pending.append(PendingRead(self._round + 1, index, sender, context))

    def begin_round(self, node_id: int, tick: int) -> bytes:
        """Start a round, count the leader's own acknowledgement, and return the heartbeat context."""
        self._round += 1
        self._answered[node_id] = self._round
        if not self._sent_at or self._sent_at[-1][1] != tick:
            self._sent_at.append((self._round, tick))
        return self._round.to_bytes(_ROUND_BYTES, "big")

    def answer(self, node_id: int, context: bytes) -> None:
        """Record a member's response to the heartbeat that carried `context`."""
        if len(context) != _ROUND_BYTES:
            return
        answered = int.from_bytes(context, "big")
        if self._answered.get(node_id, 0) < answered <= self._round:
            self._answered[node_id] = answered

    def confirm(self, voters: Collection[int], voters_outgoing: Collection[int]) -> list[PendingRead]:
        """Remove and return the reads that a quorum has confirmed, oldest first."""
        # The latest round that a quorum has acknowledged is computed like a commit index.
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
    """How ReadIndex verifies that this node is still the leader (thesis §6.4)."""

    SAFE = "safe"  # Use a round of heartbeats. This doesn't depend on clocks.
    LEASE_BASED = "lease"  # Use the leader lease. Clocks must run at about the same rate (§6.4.1).


class RandomSource(Protocol):
    """The subset of `random.Random` that the core uses."""

    def randrange(self, start: int, stop: int, /) -> int: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """The Raft settings of one node. Raises `ConfigError` if they are inconsistent."""

    node_id: int
    storage: LogStorage
    rng: RandomSource
    election_ticks: int
    heartbeat_ticks: int
    election_ticks_max: int = 0
    """Timeouts are drawn from [election_ticks, election_ticks_max). 0 means twice `election_ticks`."""
    applied: int = 0
    """The index that the state machine has already applied. Only later entries are returned for applying."""
    async_storage_writes: bool = False
    apply_in_order: bool = False
    """Set this if the storage always completes earlier appends before it applies entries. Committed entries
    can then be returned for applying before they are durable on this node."""
    max_message_bytes: int = RAFT_MESSAGE_BYTES
    max_committed_bytes_per_ready: int = limits.RAFT_COMMITTED_BYTES_PER_READY
    max_uncommitted_bytes: int = RAFT_UNCOMMITTED_BYTES
    max_inflight_messages: int = _RAFT_INFLIGHT_MESSAGES
    max_inflight_bytes: int = RAFT_INFLIGHT_BYTES
    check_quorum: bool = False
    """Step down if no quorum has responded within an election timeout, and ignore vote requests while the
    leader is alive (thesis §6.2)."""
    pre_vote: bool = False
    """Check that an election can be won before incrementing the term (thesis §9.6)."""
    read_only_option: ReadOnlyOption = ReadOnlyOption.SAFE
    leader_lease: bool = False
    """Maintain a lease for `RawNode.lease_read_index`. Lease-based reads imply this."""
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False
    step_down_on_removal: bool = False
    empty_repeated_probes: bool = False
    """Repeat an unanswered probe without its entries. etcd-raft sends them again after every heartbeat."""

    def __post_init__(self) -> None:
        if not 0 < self.node_id < LOCAL_APPLY_THREAD:
            raise ConfigError(f"node ID {self.node_id} is not in 1..2^64-3")
        if self.heartbeat_ticks < 1:
            raise ConfigError("the heartbeat interval must be at least one tick")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ConfigError("the election timeout must be longer than the heartbeat interval")
        if self.election_ticks_max and self.election_ticks_max <= self.election_ticks:
            raise ConfigError("the maximum election timeout must exceed the minimum")
        if min(self.max_message_bytes, self.max_committed_bytes_per_ready, self.max_inflight_messages) < 1:
            raise ConfigError("size limits must be at least 1")
        if self.max_inflight_bytes < self.max_message_bytes:
            raise ConfigError("the in-flight window must be large enough for one message")
        if self.keeps_lease and not self.check_quorum:
            raise ConfigError("the leader lease requires check_quorum")

    @property
    def keeps_lease(self) -> bool:
        return self.leader_lease or self.read_only_option is ReadOnlyOption.LEASE_BASED

    @property
    def timeout_bounds(self) -> tuple[int, int]:
        return self.election_ticks, self.election_ticks_max or 2 * self.election_ticks


class ProposalDropped(AspenError):
    """A proposal was dropped: there is no leader, a transfer is in progress, or too much is uncommitted."""


class VoteRefusal(NamedTuple):
    """A vote request that this node denied or ignored."""

    candidate: int
    term: int
    reason: str


_AFTER_APPEND: Final = frozenset(
    {MessageType.APP_RESP, MessageType.VOTE_RESP, MessageType.PRE_VOTE_RESP},
)
"""These messages promise durability, so they are sent only after all earlier writes are on disk (§5.1)."""


class RaftState:
    """The mutable state of one node. Except for `disk_faults`, only the core's modules modify it."""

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
        """The current term. It never decreases."""
        self.vote = NO_NODE
        """The candidate that this node voted for in `term`. Once set, it is fixed for the term."""
        self.leader_id = NO_NODE
        """The leader of `term`, or NO_NODE if unknown. It equals `node_id` exactly when `role` is LEADER."""
        self.role = Role.FOLLOWER
        """The current role. Only `elections` changes it."""
        self.configuration = Configuration()
        """The configuration after the last applied membership change. The log may contain a later one."""
        self.progress: ProgressMap = {}
        """The progress of every member of `configuration`. Only a leader keeps it up to date."""
        self.disk_faults: frozenset[int] = frozenset()
        """The members that report a disk fault. The code around the core sets this. Such members aren't
        promoted, sent snapshots or offered leadership. Safety doesn't depend on this set."""
        self.votes: dict[int, bool] = {}
        """For each voter that has responded in this election, whether it granted its vote."""
        self.vote_refusal: VoteRefusal | None = None
        """The most recent denied vote request, for logging."""
        self.campaigns = 0
        """The number of elections in which this node was a candidate, not counting PreVote rounds."""

        self.ticks = 0
        """The lease's clock: the ticks that have elapsed since startup, including missed ones."""
        self.election_elapsed = 0
        """The ticks since this node last heard from the leader, granted a vote or started an election. On a
        leader, the ticks since it last checked its quorum or started a leadership transfer."""
        self.heartbeat_elapsed = 0
        """On a leader, the ticks since the last heartbeat broadcast."""
        self.randomized_timeout = config.election_ticks
        """The current election timeout in ticks. `elections.reset` draws a new one."""
        self.vote_hold_ticks = 0
        """The remaining ticks during which this node ignores vote requests, because a previous leader may
        still hold a lease that this node confirmed."""

        self.lead_transferee = NO_NODE
        """The target of the leadership transfer in progress. Proposals are dropped during a transfer."""
        self.timeout_now_sent = False
        """True if this leader has asked another node to take over (TIMEOUT_NOW) in this term. Voters
        disregard the lease in the resulting election, so the lease is no longer valid."""
        self.pending_conf_index = 0
        """The leader accepts no membership change until it has applied this index, so that only one change
        is in progress at a time (thesis §4.1)."""
        self.uncommitted_bytes = 0
        """On a leader, the data size of the entries that it has appended but not applied. It exceeds
        `max_uncommitted_bytes` only if a single proposal does."""
        self.reads = ReadQueue()

        self.messages: list[Message] = []
        """The messages to send immediately."""
        self.messages_after_append: list[Message] = []
        """The messages to send once the current entries, term and vote are on disk."""
        self.read_states: list[ReadState] = []
        """The confirmed reads for the next `Ready`."""

    # --- sending ------------------------------------------------------------------------------

    def emit(self, message: Message) -> None:
        """Queue a message in `messages` or `messages_after_append`, depending on its type."""
        if message.type in _AFTER_APPEND:
            self.messages_after_append.append(message)
        else:
            invariant(message.to != self.node_id, "a self-addressed message must wait for the disk")
            self.messages.append(message)

    def reply(
        self,
        kind: MessageType,
        to: int,
        *,
        index: int = 0,
        context: bytes = b"",
    ) -> None:
        """Queue a message for the current term that carries only an index or a context."""
        self.emit(
            Message(kind, to=to, sender=self.node_id, term=self.term, index=index, context=context),
        )

    # --- properties ---------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    @property
    def promotable(self) -> bool:
        """True if this node can become leader: it is a voter and has no snapshot waiting to be installed."""
        member = self.progress.get(self.node_id)
        return member is not None and not member.is_learner and self.log.unstable.snapshot is None

    @property
    def committed_in_term(self) -> bool:
        """True if an entry of the current term is committed.

        Only then does a leader know that its commit index covers everything that earlier leaders committed
        (§5.4.2; thesis §6.4).
        """
        try:
            return self.log.term(self.log.committed) == self.term
        except LogCompacted, LogUnavailable:
            return False

    def progress_defaults(self) -> ProgressDefaults:
        config = self.config
        return ProgressDefaults(self.log.last_index, config.max_inflight_messages, config.max_inflight_bytes)

    @property
    def holds_lease(self) -> bool:
        """True if no other node can be leader yet, provided that clock rates differ by at most 10%.

        A follower that has acknowledged a heartbeat grants no vote for the next `election_ticks`. The lease
        lasts two thirds of that time. The margin covers clock drift and tick granularity: a follower's first
        tick may come right after the heartbeat, and a late tick is immediately followed by the next one.
        """
        if self.role is not Role.LEADER or not self.config.keeps_lease or self.timeout_now_sent:
            return False
        confirmed_at = self.reads.confirmed_at
        lease_ticks = self.config.election_ticks * 2 // 3
        return confirmed_at is not None and self.ticks - confirmed_at < lease_ticks
