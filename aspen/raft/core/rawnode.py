"""The public interface of the Raft core, modelled on etcd-raft's `RawNode`.

The caller feeds in ticks, messages and proposals. It then takes the resulting work as a `Ready` and processes
it. The core never modifies a value that it has returned. There are two modes.

**Asynchronous storage writes** (used by `driver`). All work is in `Ready.messages`. Two message types are
addressed to the local storage: STORAGE_APPEND carries the hard state, entries and a snapshot, and
STORAGE_APPLY carries committed entries. Each has `responses`, some addressed to this node, which must be
delivered once the work is durable. The storage must process messages of the same type in order. The next
`Ready` may be taken while storage work is still in progress. Committed entries are returned only once they
are on the local disk, unless `RaftConfig.apply_in_order` is set.

**Synchronous mode** (used by etcd-raft's test scripts). For each `Ready`:

1. Write `entries`, `hard_state` and `snapshot` to disk. `messages` may be sent at any time.
2. Send `messages_after_persist`.
3. Apply `committed_entries`.
4. Call `advance` before calling `ready` again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from aspen.errors import invariant
from aspen.raft.core import step as core
from aspen.raft.core.elections import become_follower
from aspen.raft.core.log import LogStorage as LogStorage
from aspen.raft.core.log import entries_bytes
from aspen.raft.core.messages import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    LOCAL_TYPES,
    NO_NODE,
    RESPONSE_TYPES,
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    Snapshot,
    conf_change_kind,
    encode_conf_change,
)
from aspen.raft.core.progress import Progress
from aspen.raft.core.state import ProposalDropped as ProposalDropped
from aspen.raft.core.state import RaftConfig as RaftConfig
from aspen.raft.core.state import RaftState, ReadState
from aspen.raft.core.state import ReadOnlyOption as ReadOnlyOption
from aspen.raft.core.state import Role as Role
from aspen.raft.core.step import apply_conf_change

_LOCAL_THREADS = (LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD)
_TYPES_WITHOUT_TERM = frozenset({MessageType.PROP, MessageType.READ_INDEX})
_EMPTY_HARD_STATE = HardState()


class SoftState(NamedTuple):
    """The volatile state that callers observe: the leader and this node's role."""

    leader_id: int
    role: Role


class Ready(NamedTuple):
    """A batch of work for the caller. The module docstring describes the order in which to do it."""

    soft_state: SoftState | None
    hard_state: HardState | None
    read_states: tuple[ReadState, ...]
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None
    committed_entries: tuple[Entry, ...]
    messages: tuple[Message, ...]
    messages_after_persist: tuple[Message, ...]
    must_sync: bool
    """True if the write needs an fsync, because it contains entries or a new term or vote."""


class RawNode:
    """One member of a Raft group. It is not thread-safe."""

    def __init__(self, config: RaftConfig) -> None:
        self.raft: RaftState = core.start(config)
        self._async = config.async_storage_writes
        self._applies_unstable = not self._async or config.apply_in_order
        self._soft_state = self._current_soft_state()
        self._hard_state = self.raft.hard_state
        self._steps_on_advance: list[Message] = []
        self._awaiting_advance = False

    # --- state --------------------------------------------------------------------------------

    @property
    def node_id(self) -> int:
        return self.raft.node_id

    @property
    def term(self) -> int:
        return self.raft.term

    @property
    def leader_id(self) -> int:
        return self.raft.leader_id

    @property
    def role(self) -> Role:
        return self.raft.role

    @property
    def commit_index(self) -> int:
        return self.raft.log.committed

    @property
    def last_index(self) -> int:
        return self.raft.log.last_index

    @property
    def pending_snapshot(self) -> Snapshot | None:
        """The snapshot that the core has accepted but the storage hasn't persisted yet, if any."""
        return self.raft.log.unstable.snapshot

    @property
    def followers(self) -> Mapping[int, Progress]:
        """The progress of the other members. Empty unless this node is the leader."""
        raft = self.raft
        return {
            node_id: progress
            for node_id, progress in raft.progress.items()
            if node_id != raft.node_id and raft.role is Role.LEADER
        }

    def _current_soft_state(self) -> SoftState:
        return SoftState(self.raft.leader_id, self.raft.role)

    # --- input --------------------------------------------------------------------------------

    def tick(self, passed: int = 1) -> None:
        """Advance the timeouts by one tick, and the lease's clock by `passed` ticks.

        `passed` is the real elapsed time in ticks, which is more than 1 if ticks were missed.
        """
        core.tick(self.raft, passed)

    def skip_ticks(self, count: int) -> None:
        """Advance only the lease's clock by `count` ticks. Call this before relying on the lease."""
        self.raft.ticks += count

    def campaign(self) -> None:
        """Start an election immediately, with PreVote if it is enabled."""
        core.step(self.raft, Message(MessageType.HUP, sender=self.node_id))

    def propose(self, data: bytes) -> None:
        """Append `data` to the log, or forward it to the leader. Raises `ProposalDropped`."""
        self._propose((Entry(data=data),))

    def propose_many(self, payloads: Sequence[bytes], bound_term: int = 0) -> None:
        """Propose several entries atomically. If this raises `ProposalDropped`, none was proposed.

        A follower forwards `bound_term` along with them (see `forwarding`).
        """
        if payloads:
            self._propose(tuple([Entry(0, 0, EntryKind.NORMAL, data) for data in payloads]), bound_term)

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a membership change. Raises `ProposalDropped`.

        If the change isn't currently allowed, the leader appends an empty entry in its place.
        """
        self._propose((Entry(kind=conf_change_kind(change), data=encode_conf_change(change)),))

    def _propose(self, entries: tuple[Entry, ...], bound_term: int = 0) -> None:
        proposal = Message(MessageType.PROP, sender=self.node_id, log_term=bound_term, entries=entries)
        core.step(self.raft, proposal)

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Apply a membership change. Raises `ConfigurationRefused` if it is invalid.

        Call this for each committed membership entry, in order, as soon as `ready` returns it. No other input
        may come in between, because a snapshot would replace the configuration.
        """
        return apply_conf_change(self.raft, change.as_v2())

    def knows(self, message: Message) -> bool:
        """Return True if `step` should process the message.

        Local message types must come from the storage, and responses must come from members. A forwarded
        request must have no term, and every other message between members must have one.
        """
        if message.sender in _LOCAL_THREADS:
            return True
        if message.type in LOCAL_TYPES or (message.term == 0) is not (message.type in _TYPES_WITHOUT_TERM):
            return False
        return message.type not in RESPONSE_TYPES or message.sender in self.raft.progress

    def step(self, message: Message) -> None:
        """Process a message from a member or from the storage, unless `knows` rejects it.

        Raises `ProposalDropped` if a forwarded proposal is dropped.
        """
        if self.knows(message):
            core.step(self.raft, message)

    def read_index(self, context: bytes) -> None:
        """Request a read index. It arrives as a `ReadState` with the same context, unless it is lost."""
        core.step(self.raft, Message(MessageType.READ_INDEX, sender=self.node_id, context=context))

    def lease_read_index(self) -> int | None:
        """Return the read index if this node holds the leader lease, otherwise None (thesis §6.4.1)."""
        raft = self.raft
        return raft.log.committed if raft.holds_lease and raft.committed_in_term else None

    def transfer_leader(self, to: int) -> None:
        # In this message type, `sender` is the target of the transfer.
        core.step(self.raft, Message(MessageType.TRANSFER_LEADER, sender=to))

    def forget_leader(self) -> None:
        """Allow a follower to vote for another node even though its leader seems to be alive."""
        core.step(self.raft, Message(MessageType.FORGET_LEADER, sender=self.node_id))

    def step_down(self) -> None:
        """Give up leadership, as a leader does when it loses its quorum (thesis §6.2)."""
        if self.raft.role is Role.LEADER:
            become_follower(self.raft, self.raft.term, NO_NODE)

    def report_unreachable(self, node_id: int) -> None:
        core.step(self.raft, Message(MessageType.UNREACHABLE, sender=node_id))

    def report_snapshot(self, node_id: int, failed: bool) -> None:
        core.step(self.raft, Message(MessageType.SNAP_STATUS, sender=node_id, reject=failed))

    def bootstrap(self, peers: Sequence[tuple[int, bytes]]) -> None:
        """Bootstrap a group from (node ID, context) pairs, with one committed ADD_NODE entry for each.

        The log must be empty. The other initial members can either make the same call or receive the entries
        by replication.
        """
        raft = self.raft
        invariant(peers, "a group needs a member")
        invariant(raft.log.last_index == 0 and raft.term == 0, "only an empty log can be bootstrapped")
        # Make the first Ready include the complete hard state.
        self._hard_state = _EMPTY_HARD_STATE
        become_follower(raft, term=1, leader_id=NO_NODE)
        changes = [ConfChange(ConfChangeType.ADD_NODE, node_id, context) for node_id, context in peers]
        raft.log.append(
            [
                Entry(term=1, index=index, kind=EntryKind.CONF_CHANGE, data=encode_conf_change(change))
                for index, change in enumerate(changes, 1)
            ]
        )
        raft.log.committed = len(changes)
        # The changes take effect immediately, so that the node can campaign. Applying their entries later is
        # a no-op.
        for change in changes:
            single = ConfChangeSingle(change.type, change.node_id)
            apply_conf_change(raft, ConfChangeV2((single,)))

    # --- output -------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        raft = self.raft
        if raft.messages or raft.messages_after_append or raft.read_states:
            return True
        log = raft.log
        unstable = log.unstable
        if unstable.has_next_entries() or log.has_next_committed(self._applies_unstable):
            return True
        if unstable.snapshot is not None and not unstable.snapshot_in_progress:
            return True
        soft = self._soft_state
        hard = self._hard_state
        if raft.leader_id != soft.leader_id or raft.role is not soft.role:
            return True
        return raft.term != hard.term or raft.vote != hard.vote or log.committed != hard.commit

    def ready(self) -> Ready:
        """Return the outstanding work. The caller must do all of it, because it isn't returned again."""
        raft = self.raft
        log = raft.log
        invariant(not self._awaiting_advance, "the previous Ready was not advanced")
        soft_state = self._current_soft_state()
        hard_state = raft.hard_state
        entries = tuple(log.unstable.next_entries())
        new_soft_state = None if soft_state == self._soft_state else soft_state
        new_hard_state = None if hard_state == self._hard_state else hard_state
        committed = tuple(log.next_committed(self._applies_unstable))
        snapshot = log.unstable.next_snapshot()
        must_sync = (
            bool(entries)
            or hard_state.vote != self._hard_state.vote
            or hard_state.term != self._hard_state.term
        )
        append = self._append_message(entries, new_hard_state, snapshot)
        if self._async:
            if append is not None:
                raft.messages.append(append)
            if committed:
                raft.messages.append(self._apply_message(committed))
            after_persist: tuple[Message, ...] = ()
        else:
            after_persist = tuple(m for m in raft.messages_after_append if m.to != raft.node_id)
            self._plan_advance(append, committed)
        ready = Ready(
            new_soft_state,
            new_hard_state,
            tuple(raft.read_states),
            entries,
            snapshot,
            committed,
            tuple(raft.messages),
            after_persist,
            must_sync,
        )
        self._accept(soft_state, hard_state, committed)
        return ready

    def _accept(self, soft_state: SoftState, hard_state: HardState, committed: tuple[Entry, ...]) -> None:
        """Record that the current work has been returned, so that the next `Ready` doesn't repeat it."""
        raft = self.raft
        self._soft_state = soft_state
        self._hard_state = hard_state
        raft.read_states = []
        raft.messages = []
        raft.messages_after_append = []
        raft.log.unstable.accept_in_progress()
        if committed:
            raft.log.accept_applying(committed[-1].index, entries_bytes(committed), self._applies_unstable)

    def _append_message(
        self, entries: tuple[Entry, ...], hard_state: HardState | None, snapshot: Snapshot | None
    ) -> Message | None:
        """Build the STORAGE_APPEND message.

        Return None if there is nothing to write and no message is waiting for a write.
        """
        raft = self.raft
        responses = raft.messages_after_append
        if not (entries or hard_state or snapshot or responses):
            return None
        if raft.log.unstable.entries or snapshot is not None:
            responses = [*responses, self._append_response(snapshot)]
        new_state = hard_state or _EMPTY_HARD_STATE
        return Message(
            MessageType.STORAGE_APPEND,
            to=LOCAL_APPEND_THREAD,
            sender=raft.node_id,
            term=new_state.term,
            vote=new_state.vote,
            commit=new_state.commit,
            entries=entries,
            snapshot=snapshot,
            responses=tuple(responses),
        )

    def _append_response(self, snapshot: Snapshot | None) -> Message:
        """Build the response with which the storage will confirm that the current log is on disk.

        The core ignores such a response if the term has changed since. This avoids an ABA problem: in the
        meantime, the entry may have been overwritten and then restored with the same index and term.

        Because an earlier response may be ignored, each response covers the whole unstable log rather than
        only the newest entries.
        """
        log = self.raft.log
        has_entries = bool(log.unstable.entries)
        return Message(
            MessageType.STORAGE_APPEND_RESP,
            to=self.raft.node_id,
            sender=LOCAL_APPEND_THREAD,
            term=self.raft.term,
            index=log.last_index if has_entries else 0,
            log_term=log.last_term if has_entries else 0,
            snapshot=snapshot,
        )

    def _apply_message(self, committed: tuple[Entry, ...]) -> Message:
        return Message(
            MessageType.STORAGE_APPLY,
            to=LOCAL_APPLY_THREAD,
            sender=self.raft.node_id,
            entries=committed,
            responses=(self._apply_response(committed),),
        )

    def _apply_response(self, committed: tuple[Entry, ...]) -> Message:
        return Message(
            MessageType.STORAGE_APPLY_RESP,
            to=self.raft.node_id,
            sender=LOCAL_APPLY_THREAD,
            entries=committed,
        )

    def _plan_advance(self, append: Message | None, committed: tuple[Entry, ...]) -> None:
        """In synchronous mode, collect the self-addressed messages that `advance` will deliver."""
        steps = [m for m in append.responses if m.to == self.raft.node_id] if append is not None else []
        if committed:
            steps.append(self._apply_response(committed))
        self._steps_on_advance = steps
        self._awaiting_advance = True

    def advance(self) -> None:
        """In synchronous mode, report that the last `Ready` has been processed."""
        invariant(self._awaiting_advance, "there is no Ready to advance from")
        self._awaiting_advance = False
        steps = self._steps_on_advance
        self._steps_on_advance = []
        for message in steps:
            core.step(self.raft, message)
