"""Pending requests: proposals that wait to be applied, and reads that wait for their ReadIndex.

The number of pending requests is limited, and no request waits forever. Each one completes by its deadline,
either with a result or with an error that says whether the write may have taken effect. A client's write that
is known to be lost with its leader is proposed again. `forwarding` explains how a node can know that.

Besides commands, the queue contains *markers*: log entries that accompany a membership change or a traced
write, and that bypass the state machine. `ports` describes them.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

import msgspec

from aspen.base import limits
from aspen.base.telemetry.histogram import Histogram
from aspen.base.telemetry.tracing import RequestClient, Trace, WriteTimestamps
from aspen.errors import NoLeader, OutcomeUnknown, Overloaded, ProposalError
from aspen.raft.core.messages import ConfChangeV2
from aspen.raft.core.ports import Waiter, encode_trace_marker
from aspen.raft.core.roster import decode_context, encode_context

# The time limits of writes and reads allow for an election timeout of up to this long. With a longer one,
# they grow by twice the difference, because an election with a split vote takes two timeouts.
_RAFT_USUAL_ELECTION_MS: Final = 3_000
# A write also gets the time that its command needs to cross a link of this speed.
_RAFT_SLOW_LINK_BYTES_PER_MS: Final = 50
# An unanswered ReadIndex request is retried after this long.
RAFT_READ_RETRY_MS: Final = 500

_COUNTER_BYTES: Final = 8

# Proposals are batched into one message until it has this many, or has reached this size.
RAFT_PROPOSAL_BATCH: Final = 512
RAFT_PROPOSAL_BATCH_BYTES: Final = 2 * 1_048_576

# A write that has waited this long for a leader is proposed only if its client is still connected.
RAFT_CLIENT_RECHECK_MS: Final = 100


_ROUNDS_IN_EXTRA_WAIT: Final = 4
"""A long election timeout implies a slow network, so each ReadIndex round gets a share of the extra time."""

Batch = Sequence[tuple[bytes, bytes]]
"""The (request ID, command) of each proposal."""


def _extra_wait_ms(election_ms: int, size_bytes: int = 0) -> int:
    """Return what a long election timeout and a large command add to the time limit of a request."""
    for_election_ms = 2 * max(0, election_ms - _RAFT_USUAL_ELECTION_MS)
    for_transfer_ms = size_bytes // _RAFT_SLOW_LINK_BYTES_PER_MS
    return min(for_election_ms + for_transfer_ms, limits.RAFT_EXTRA_WAIT_MS)


@dataclass(slots=True)
class _Proposal:
    command: bytes
    waiter: Waiter
    since_s: float
    repeat_if_lost: bool
    trace: Trace | None = None
    """The trace of the HTTP request that caused the proposal."""
    client: RequestClient | None = None
    """If this client disconnects while the proposal is still queued, the proposal is dropped."""
    trace_marker_id: bytes = b""
    """The request ID of the trace marker that precedes this proposal in the log, if there is one."""
    term: int = 0
    """The term in which the proposal was passed to the core, or 0 while it waits for a leader."""
    is_tracked: bool = False
    """True if the command can be committed only in `term`, and this node would then apply it itself."""


class PendingProposals:
    """This node's proposals by request ID. Each waits first for a leader, and then to be applied."""

    def __init__(self, incarnation: bytes, election_ms: int = 0) -> None:
        """`incarnation` is the prefix of all request IDs. It must be different each time the node starts.

        `election_ms` is the longest election timeout.
        """
        self._election_ms = election_ms
        self._incarnation = incarnation
        self._counter = 0
        self._pending: dict[bytes, _Proposal] = {}
        """All pending proposals, oldest first."""
        self.waiting: dict[bytes, bytes] = {}
        """The commands that have not been proposed yet, by request ID."""
        self.changes: dict[bytes, ConfChangeV2] = {}
        """The membership changes that have not been proposed yet, by the request ID of their marker."""
        self._newest_term = 0
        """The term of the last applied entry."""
        self.seconds = Histogram()
        """The latency of successful proposals, from the request until it is applied on this node."""
        self.failures: Counter[str] = Counter()
        """The number of failed proposals, by error code."""

    def __len__(self) -> int:
        return len(self._pending)

    def add(
        self,
        command: bytes,
        waiter: Waiter,
        now_s: float,
        change: ConfChangeV2 | None = None,
        trace: Trace | None = None,
        repeat_if_lost: bool = False,
    ) -> None:
        """Queue a proposal. Raises `Overloaded` if the queue is full.

        For a membership change, pass the change as `change` and its marker as `command`.
        """
        if len(self._pending) >= limits.RAFT_PENDING_PROPOSALS:
            self.failures[Overloaded.code] += 1
            raise Overloaded(f"{limits.RAFT_PENDING_PROPOSALS} writes are waiting on this node; try again")
        request_id = self._next_id()
        proposal = self._pending[request_id] = _Proposal(command, waiter, now_s, repeat_if_lost)
        if trace is not None:
            # If a client disconnects, only the first write of its HTTP request may be dropped. Move the
            # client from the trace to this proposal, so that later writes of the request don't see it.
            proposal.client = trace.client
            trace.client = None
            if change is None:
                proposal.trace = trace
        self._enqueue(request_id, proposal)
        if change is not None:
            self.changes[request_id] = _with_request_id(change, request_id)

    def _enqueue(self, request_id: bytes, proposal: _Proposal) -> None:
        proposal.term = 0
        if (trace := proposal.trace) is not None and trace.carried:
            # The HTTP request's ID should appear in the other members' log output too.
            proposal.trace_marker_id = self._next_id()
            self.waiting[proposal.trace_marker_id] = encode_trace_marker(request_id, trace.request_id)
        self.waiting[request_id] = proposal.command

    def _next_id(self) -> bytes:
        self._counter += 1
        return self._incarnation + self._counter.to_bytes(_COUNTER_BYTES, "big")

    def take(self, now_s: float) -> Batch:
        """Dequeue the next batch to propose, oldest first. Abandoned proposals are failed and left out."""
        batch = self._oldest()
        cutoff_s = now_s - RAFT_CLIENT_RECHECK_MS / 1000
        abandoned = [request_id for request_id, _ in batch if self._is_abandoned(request_id, cutoff_s)]
        if not abandoned:
            return batch
        left_out = {*abandoned, *(self._pending[request_id].trace_marker_id for request_id in abandoned)}
        for request_id in abandoned:
            self._fail(request_id, NoLeader("the client disconnected; nothing was written"))
        return [pair for pair in batch if pair[0] not in left_out]

    def _is_abandoned(self, request_id: bytes, cutoff_s: float) -> bool:
        """Return True if nobody is waiting for the proposal any more.

        That is the case if the caller was cancelled or its client has disconnected. The client is checked
        only for proposals that were queued before `cutoff_s`.
        """
        proposal = self._pending.get(request_id)
        if proposal is None:
            return False  # The ID belongs to a trace marker.
        if proposal.waiter.cancelled():
            return True
        return proposal.client is not None and proposal.since_s < cutoff_s and proposal.client.is_gone()

    def _oldest(self) -> Batch:
        """Dequeue the oldest commands, as many as fit in one message."""
        batch = []
        size_bytes = 0
        for request_id, command in islice(self.waiting.items(), RAFT_PROPOSAL_BATCH):
            batch.append((request_id, command))
            size_bytes += len(command)
            if size_bytes >= RAFT_PROPOSAL_BATCH_BYTES:
                break
        for request_id, _ in batch:
            del self.waiting[request_id]
        return batch

    def take_all(self) -> Batch:
        """Dequeue everything that has not been proposed yet."""
        batch = list(self.waiting.items())
        self.waiting.clear()
        return batch

    def proposed(self, batch: Batch, term: int, now_s: float) -> None:
        """Record that the core accepted `batch`. From now on it may be committed, even if this node fails."""
        for request_id, _ in batch:
            if (proposal := self._pending.get(request_id)) is not None:
                proposal.term = term
                proposal.is_tracked = True
                if proposal.trace is not None:
                    proposal.trace.queued_s = now_s
            if self.changes:
                self.changes.pop(request_id, None)

    def refuse(self, batch: Batch, error: ProposalError) -> None:
        """Fail the proposals in `batch`, which were not proposed."""
        for request_id, _ in batch:
            self._fail(request_id, error)

    def rejected(self, request_ids: Sequence[bytes], term: int) -> None:
        """Fail the proposals that the leader of `term` had no room for."""
        for request_id in request_ids:
            proposal = self._pending.get(request_id)
            # A delayed rejection says nothing about a write that has since been proposed to another leader.
            if proposal is not None and proposal.term == term:
                self._fail(request_id, Overloaded("the leader is overloaded; nothing was written; try again"))

    def applied(
        self, request_id: bytes, result: Any, now_s: float, written: WriteTimestamps | None = None
    ) -> None:
        """Pass the result of an applied entry to its proposer, if this node proposed it."""
        proposal = self._pending.pop(request_id, None)
        if proposal is not None:
            if proposal.trace is not None and written is not None:
                proposal.trace.written = written
            self.seconds.observe(now_s - proposal.since_s)
            if not proposal.waiter.done():
                proposal.waiter.set_result(result)

    def snapshot_installed(self, term: int) -> None:
        """Record that this node has skipped entries up to one of `term`. They may include its proposals."""
        for proposal in self._pending.values():
            if proposal.term <= term:
                proposal.is_tracked = False

    def term_applied(self, term: int) -> int:
        """Record that an entry of `term` was applied, and settle the pending proposals of earlier terms.

        A tracked one is now known to be lost. Any other is probably lost too, but may be in a snapshot.
        Return the number of proposals that were queued again.
        """
        if term <= self._newest_term:
            return 0
        self._newest_term = term
        repeated = 0
        for request_id, proposal in list(self._pending.items()):
            if not 0 < proposal.term < term:
                continue
            if not proposal.is_tracked:
                self._fail(request_id, OutcomeUnknown("the leader changed before the write was confirmed"))
            elif proposal.repeat_if_lost:
                self._enqueue(request_id, proposal)
                repeated += 1
            else:
                self._fail(request_id, NoLeader("the leader changed; nothing was written"))
        return repeated

    def expire(self, now_s: float, reason: str | None = None) -> None:
        """Fail the proposals that have timed out. `reason` says why there is no leader, if that is known.

        They time out in order, so a small write that is queued behind a large one shares its extra time.
        """
        expired = []
        for request_id, proposal in self._pending.items():
            limit_ms = limits.RAFT_PROPOSE_MS + _extra_wait_ms(self._election_ms, len(proposal.command))
            if proposal.since_s > now_s - limit_ms / 1000:
                break
            expired.append(request_id)
        for request_id in expired:
            self._give_up(request_id, reason)

    def close(self) -> None:
        for request_id in list(self._pending):
            self._give_up(request_id)

    def _give_up(self, request_id: bytes, reason: str | None = None) -> None:
        proposal = self._pending[request_id]
        if proposal.term == 0:
            self.waiting.pop(request_id, None)
            self.waiting.pop(proposal.trace_marker_id, None)
            self._fail(request_id, NoLeader(reason or "no leader is known; nothing was written"))
        else:
            self._fail(request_id, OutcomeUnknown("no quorum confirmed the write in time"))

    def _fail(self, request_id: bytes, error: ProposalError) -> None:
        proposal = self._pending.pop(request_id, None)
        if proposal is None:
            return  # The ID belongs to a trace marker.
        self.changes.pop(request_id, None)
        self.failures[error.code] += 1
        if not proposal.waiter.done():
            proposal.waiter.set_exception(error)


def _with_request_id(change: ConfChangeV2, request_id: bytes) -> ConfChangeV2:
    context = msgspec.structs.replace(decode_context(change.context), request_id=request_id)
    return msgspec.structs.replace(change, context=encode_context(context))


class PendingReads:
    """Linearizable reads that wait for a ReadIndex round.

    In a round, the leader confirms its leadership with a quorum and returns its commit index, the *read
    index*. A round confirms only the reads that arrived before it started (thesis §6.4), so reads that arrive
    during a round are batched into the next one. Each round is identified by a unique *context*.
    """

    def __init__(self, incarnation: bytes, election_ms: int = 0) -> None:
        self._election_ms = election_ms
        self._incarnation = incarnation
        self._counter = 0
        self._open: deque[tuple[float, Waiter]] = deque()
        """(arrival time, waiter) for all reads, oldest first. Finished reads are removed from the front."""
        self.waiting: list[Waiter] = []
        """The reads for the next round."""
        self._rounds: dict[bytes, tuple[float, list[Waiter]]] = {}
        """The start time and the reads of each round in progress, by context."""
        self._confirmed: list[tuple[int, list[Waiter]]] = []
        """(read index, reads) for confirmed rounds that wait for this node to apply the index."""

    def add(self, waiter: Waiter, now_s: float) -> None:
        """Queue a read. Raises `Overloaded` if too many are pending."""
        while self._open and self._open[0][1].done():
            self._open.popleft()
        if len(self._open) >= limits.RAFT_PENDING_READS:
            raise Overloaded(f"{limits.RAFT_PENDING_READS} reads are waiting on this node; try again")
        self._open.append((now_s, waiter))
        self.waiting.append(waiter)

    def next_round(self, now_s: float) -> bytes | None:
        """Start a round and return its context, or None if no reads are queued or a round is in progress."""
        if not self.waiting or self._rounds:
            return None
        context = self._next_context()
        self._rounds[context] = now_s, self.waiting
        self.waiting = []
        return context

    def _next_context(self) -> bytes:
        """Return a unique context, so that a delayed response to an old round can't confirm a new one."""
        self._counter += 1
        return self._incarnation + self._counter.to_bytes(_COUNTER_BYTES, "big")

    def confirmed(self, context: bytes, index: int, applied_index: int) -> None:
        """Record that the leader confirmed a round. Its reads are served once `index` is applied."""
        if (read_round := self._rounds.pop(context, None)) is not None:
            _, reads = read_round
            self._confirmed.append((index, reads))
            self.applied(applied_index)

    def applied(self, index: int) -> None:
        """Serve the confirmed reads whose read index is at most the applied `index`."""
        if not self._confirmed:
            return
        served = [reads for needed, reads in self._confirmed if needed <= index]
        self._confirmed = [(needed, reads) for needed, reads in self._confirmed if needed > index]
        for reads in served:
            for waiter in reads:
                if not waiter.done():
                    waiter.set_result(None)

    def expire(self, now_s: float, reason: str | None = None) -> None:
        """Fail the reads that have timed out, and retry a round whose messages were probably lost."""
        limit_ms = limits.RAFT_READ_MS + _extra_wait_ms(self._election_ms)
        retry_ms = RAFT_READ_RETRY_MS + _extra_wait_ms(self._election_ms) // _ROUNDS_IN_EXTRA_WAIT
        cutoff_s = now_s - limit_ms / 1000
        while self._open and (self._open[0][0] <= cutoff_s or self._open[0][1].done()):
            _give_up(self._open.popleft()[1], reason)
        if self.waiting and self.waiting[0].done():
            self.waiting = [waiter for waiter in self.waiting if not waiter.done()]
        if any(now_s - since_s > retry_ms / 1000 for since_s, _ in self._rounds.values()):
            self.retry()

    def retry(self) -> None:
        """Move all unconfirmed reads into the next round."""
        for _, reads in self._rounds.values():
            self.waiting += [waiter for waiter in reads if not waiter.done()]
        self._rounds.clear()

    def close(self) -> None:
        while self._open:
            _give_up(self._open.popleft()[1])


def _give_up(waiter: Waiter, reason: str | None = None) -> None:
    if not waiter.done():
        waiter.set_exception(NoLeader(reason or "no leader confirmed the read in time"))
