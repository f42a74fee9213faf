"""Requests that wait: proposals until their entry is applied, reads until their index is confirmed.

Both are limited in number, and every wait ends: with a result, with an error that says whether the write
may have happened, or at a deadline.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from aspen import limits
from aspen.errors import NoLeader, OutcomeUnknown, Overloaded, ProposalError
from aspen.raft.core.messages import ConfChangeV2
from aspen.raft.core.ports import Waiter, announce
from aspen.raft.core.roster import decode_context, encode_context
from aspen.telemetry.histogram import Histogram
from aspen.telemetry.tracing import RequestClient, Trace, Written

_COUNTER_BYTES: Final = 8

Batch = Sequence[tuple[bytes, bytes]]
"""(request id, command) of each proposal."""


@dataclass(slots=True)
class _Proposal:
    waiter: Waiter
    since_s: float
    trace: Trace | None = None
    """Of the HTTP request that made it."""
    client: RequestClient | None = None
    """The proposal is dropped if this client is gone before it is proposed."""
    announced: bytes = b""
    """The request id of the entry before its own that carries the HTTP request's id, if there is one."""
    term: int = 0
    """The term in which it was given to the core; 0 while it waits for a leader."""


class PendingProposals:
    """Proposals of this node by request id: first they wait for a leader, then for their application."""

    def __init__(self, incarnation: bytes) -> None:
        """`incarnation` must be another one each time the node starts: request ids begin with it."""
        self._incarnation = incarnation
        self._counter = 0
        self._pending: dict[bytes, _Proposal] = {}
        """Oldest first."""
        self.waiting: dict[bytes, bytes] = {}
        """Request id → command of what is not proposed yet."""
        self.changes: dict[bytes, ConfChangeV2] = {}
        """Membership changes that are not proposed yet; each goes into the log before its marker."""
        self._newest_term = 0
        """The term of the last applied entry."""
        self.seconds = Histogram()
        """From request to application on this node, of those that succeeded."""
        self.failures: Counter[str] = Counter()
        """The others, by error code."""

    def __len__(self) -> int:
        return len(self._pending)

    def add(
        self,
        command: bytes,
        waiter: Waiter,
        now_s: float,
        change: ConfChangeV2 | None = None,
        trace: Trace | None = None,
    ) -> None:
        """Raises `Overloaded` if too many wait. With a `change`, `command` is its marker."""
        if len(self._pending) >= limits.RAFT_PENDING_PROPOSALS:
            self.failures[Overloaded.code] += 1
            raise Overloaded(f"{limits.RAFT_PENDING_PROPOSALS} writes are waiting on this node; try again")
        request_id = self._next_id()
        proposal = self._pending[request_id] = _Proposal(waiter, now_s)
        if trace is not None:
            # Only before an HTTP request's first write does it matter whether its client is still there.
            proposal.client, trace.client = trace.client, None
            if change is None:
                proposal.trace = trace
                if trace.carried:
                    proposal.announced = self._next_id()
                    self.waiting[proposal.announced] = announce(request_id, trace.request_id)
        self.waiting[request_id] = command
        if change is not None:
            self.changes[request_id] = _tagged(change, request_id)

    def _next_id(self) -> bytes:
        self._counter += 1
        return self._incarnation + self._counter.to_bytes(_COUNTER_BYTES, "big")

    def take(self, now_s: float) -> Batch:
        """What to propose now, oldest first, without what nobody waits for any more."""
        batch = self._oldest()
        latest_s = now_s - limits.RAFT_ASKED_AGAIN_MS / 1000
        unwanted = [request_id for request_id, _ in batch if self._is_unwanted(request_id, latest_s)]
        if not unwanted:
            return batch
        left_out = {*unwanted, *(self._pending[request_id].announced for request_id in unwanted)}
        for request_id in unwanted:
            self._fail(request_id, NoLeader("the client is gone; the write was not proposed"))
        return [pair for pair in batch if pair[0] not in left_out]

    def _is_unwanted(self, request_id: bytes, latest_s: float) -> bool:
        proposal = self._pending.get(request_id)
        if proposal is None:
            return False  # it announces another one
        if proposal.waiter.cancelled():
            return True
        return proposal.client is not None and proposal.since_s < latest_s and proposal.client.is_gone()

    def _oldest(self) -> Batch:
        if len(self.waiting) <= limits.RAFT_MAX_PROPOSALS_PER_TURN:
            return self.take_all()
        pairs = zip(self.waiting.items(), range(limits.RAFT_MAX_PROPOSALS_PER_TURN), strict=False)
        batch = [pair for pair, _ in pairs]
        for request_id, _ in batch:
            del self.waiting[request_id]
        return batch

    def take_all(self) -> Batch:
        """Everything that is not proposed yet."""
        batch = list(self.waiting.items())
        self.waiting.clear()
        return batch

    def proposed(self, batch: Batch, term: int, now_s: float) -> None:
        """The core has taken these. From now on they may be committed, whatever happens here."""
        for request_id, _ in batch:
            if (proposal := self._pending.get(request_id)) is not None:
                proposal.term = term
                if proposal.trace is not None:
                    proposal.trace.queued_s = now_s
            if self.changes:
                self.changes.pop(request_id, None)

    def refuse(self, batch: Batch, error: ProposalError) -> None:
        """These were not proposed."""
        for request_id, _ in batch:
            self._fail(request_id, error)

    def applied(self, request_id: bytes, result: Any, now_s: float, written: Written | None = None) -> None:
        proposal = self._pending.pop(request_id, None)
        if proposal is not None:
            if proposal.trace is not None and written is not None:
                proposal.trace.written = written
            self.seconds.note(now_s - proposal.since_s)
            if not proposal.waiter.done():
                proposal.waiter.set_result(result)

    def term_applied(self, term: int) -> None:
        """An entry of `term` is applied. Proposals of earlier terms that still wait were probably lost with
        their leader, but the new leader may yet receive a forwarded copy: their outcome is unknown."""
        if term <= self._newest_term:
            return
        self._newest_term = term
        for request_id in [rid for rid, proposal in self._pending.items() if 0 < proposal.term < term]:
            self._fail(request_id, OutcomeUnknown("the leader changed before the write was confirmed"))

    def expire(self, now_s: float) -> None:
        """End those that have waited too long."""
        limit_s = now_s - limits.RAFT_PROPOSE_MS / 1000
        late = []
        for request_id, proposal in self._pending.items():
            if proposal.since_s > limit_s:
                break
            late.append(request_id)
        for request_id in late:
            self._give_up(request_id)

    def close(self) -> None:
        for request_id in list(self._pending):
            self._give_up(request_id)

    def _give_up(self, request_id: bytes) -> None:
        proposal = self._pending[request_id]
        if proposal.term == 0:
            self.waiting.pop(request_id, None)
            self.waiting.pop(proposal.announced, None)
            self._fail(request_id, NoLeader("no leader is known; the write was not proposed"))
        else:
            self._fail(request_id, OutcomeUnknown("no quorum confirmed the write in time"))

    def _fail(self, request_id: bytes, error: ProposalError) -> None:
        proposal = self._pending.pop(request_id, None)
        if proposal is None:
            return  # it announces another one
        self.changes.pop(request_id, None)
        self.failures[error.code] += 1
        if not proposal.waiter.done():
            proposal.waiter.set_exception(error)


def _tagged(change: ConfChangeV2, request_id: bytes) -> ConfChangeV2:
    context = msgspec.structs.replace(decode_context(change.context), request_id=request_id)
    return msgspec.structs.replace(change, context=encode_context(context))


class PendingReads:
    """Reads that wait for a ReadIndex round. Those that arrive during a round share the next one: a round
    confirms only reads that were there before it began (thesis §6.4)."""

    def __init__(self, incarnation: bytes) -> None:
        self._incarnation = incarnation
        self._counter = 0
        self._open: deque[tuple[float, Waiter]] = deque()
        """(since when, who) of all reads, oldest first; those done leave when they are the oldest."""
        self.waiting: list[Waiter] = []
        self._rounds: dict[bytes, tuple[float, list[Waiter]]] = {}
        """By context: since when the round is under way, and its reads."""
        self._confirmed: list[tuple[int, list[Waiter]]] = []
        """(index, reads) that wait until this node has applied that index."""

    def add(self, waiter: Waiter, now_s: float) -> None:
        """Raises `Overloaded` if too many wait."""
        while self._open and self._open[0][1].done():
            self._open.popleft()
        if len(self._open) >= limits.RAFT_PENDING_READS:
            raise Overloaded(f"{limits.RAFT_PENDING_READS} reads are waiting on this node; try again")
        self._open.append((now_s, waiter))
        self.waiting.append(waiter)

    def next_round(self, now_s: float) -> bytes | None:
        """The context of a round for the waiting reads; None if there are none, or a round is under way."""
        if not self.waiting or self._rounds:
            return None
        context = self._next_context()
        self._rounds[context] = now_s, self.waiting
        self.waiting = []
        return context

    def _next_context(self) -> bytes:
        """Never used before: a late answer to an old round must not confirm a new one."""
        self._counter += 1
        return self._incarnation + self._counter.to_bytes(_COUNTER_BYTES, "big")

    def confirmed(self, context: bytes, index: int, applied_index: int) -> None:
        """The leader confirmed this round: its reads may be served once `index` is applied."""
        if (found := self._rounds.pop(context, None)) is not None:
            self._confirmed.append((index, found[1]))
            self.applied(applied_index)

    def applied(self, index: int) -> None:
        """This node has applied `index`."""
        if not self._confirmed:
            return
        served = [reads for needed, reads in self._confirmed if needed <= index]
        self._confirmed = [each for each in self._confirmed if each[0] > index]
        for reads in served:
            for waiter in reads:
                if not waiter.done():
                    waiter.set_result(None)

    def expire(self, now_s: float) -> None:
        """End reads that have waited too long; repeat a round whose messages were probably lost."""
        limit_s = now_s - limits.RAFT_READ_MS / 1000
        while self._open and (self._open[0][0] <= limit_s or self._open[0][1].done()):
            _give_up(self._open.popleft()[1])
        if self.waiting and self.waiting[0].done():
            self.waiting = [waiter for waiter in self.waiting if not waiter.done()]
        if any(now_s - since_s > limits.RAFT_READ_RETRY_MS / 1000 for since_s, _ in self._rounds.values()):
            self.retry()

    def retry(self) -> None:
        """Have all reads that are not confirmed yet share the next round."""
        for _, reads in self._rounds.values():
            self.waiting += [waiter for waiter in reads if not waiter.done()]
        self._rounds.clear()

    def close(self) -> None:
        while self._open:
            _give_up(self._open.popleft()[1])


def _give_up(waiter: Waiter) -> None:
    if not waiter.done():
        waiter.set_exception(NoLeader("no leader confirmed the read in time"))
