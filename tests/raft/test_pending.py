"""Pending proposals and reads always complete, and report accurately whether a write may have happened."""

import asyncio
import weakref
from typing import Any

import pytest

from aspen.base.limits import RAFT_PROPOSE_MS
from aspen.base.telemetry.tracing import CURRENT, Trace
from aspen.errors import InvariantViolation, NoLeader, OutcomeUnknown, Overloaded
from aspen.raft.core.messages import Entry
from aspen.raft.core.pending import RAFT_CLIENT_RECHECK_MS, RAFT_READ_RETRY_MS, PendingProposals, PendingReads
from aspen.raft.core.ports import ApplyJob, open_envelope

INCARNATION = b"12345678"
LATER_S = 3_600.0


class Proposals(PendingProposals):
    """Pending proposals and their futures, starting at time 0."""

    def ask(self, command: bytes) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        self.add(command, future, 0, trace=CURRENT.get())
        return future


class Reads(PendingReads):
    def ask(self) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        self.add(future, 0)
        return future


@pytest.fixture
def proposals():
    return Proposals(INCARNATION)


@pytest.fixture
def reads():
    return Reads(INCARNATION)


async def test_a_proposal_resolves_when_it_is_applied(proposals):
    future = proposals.ask(b"command")
    batch = proposals.take(0)
    assert [command for _, command in batch] == [b"command"]
    assert proposals.take(0) == []
    proposals.proposed(batch, 3, 0)
    proposals.applied(batch[0][0], "result", 0)
    assert future.result() == "result"
    assert len(proposals) == 0


async def test_unproposed_write_fails_with_no_leader(proposals):
    future = proposals.ask(b"command")
    proposals.expire(RAFT_PROPOSE_MS / 1_000 - 0.001)
    assert not future.done()
    proposals.expire(RAFT_PROPOSE_MS / 1_000)
    assert isinstance(future.exception(), NoLeader)
    assert proposals.take(0) == []  # and it never will be


@pytest.mark.parametrize(
    ("election_ms", "limit_s"), [(300, 4), (3_000, 4), (4_000, 6), (6_000, 9), (60_000, 9)]
)
async def test_time_limits_follow_the_election_timeout(election_ms, limit_s):
    proposals = Proposals(INCARNATION, election_ms)
    reads = Reads(INCARNATION, election_ms)
    for pending, future in ((proposals, proposals.ask(b"command")), (reads, reads.ask())):
        pending.expire(limit_s - 0.001)
        assert not future.done()
        pending.expire(limit_s)
        assert isinstance(future.exception(), NoLeader)


@pytest.mark.parametrize(("size_bytes", "limit_s"), [(100_000, 6), (1_048_576, 9)])
async def test_large_write_and_those_behind_it_get_more_time(proposals, size_bytes, limit_s):
    futures = [proposals.ask(bytes(size_bytes)), proposals.ask(b"small")]
    proposals.expire(limit_s - 0.001)
    assert len(proposals) == 2
    proposals.expire(limit_s)
    assert [type(future.exception()) for future in futures] == [NoLeader, NoLeader]


async def test_unconfirmed_write_has_unknown_outcome(proposals):
    future = proposals.ask(b"command")
    proposals.proposed(proposals.take(0), 1, 0)
    proposals.expire(LATER_S)
    assert isinstance(future.exception(), OutcomeUnknown)


async def test_leader_change_fails_only_writes_of_older_terms(proposals):
    old = proposals.ask(b"old")
    proposals.proposed(proposals.take(0), 1, 0)
    new = proposals.ask(b"new")
    proposals.proposed(proposals.take(0), 2, 0)
    unproposed = proposals.ask(b"waits for a leader")
    proposals.term_applied(2)
    with pytest.raises(NoLeader, match="leader changed"):
        old.result()
    assert not new.done()
    assert not unproposed.done()


async def test_dropped_proposal_is_reported_as_not_written(proposals):
    future = proposals.ask(b"command")
    proposals.refuse(proposals.take(0), Overloaded("too much"))
    assert isinstance(future.exception(), Overloaded)


async def test_excess_proposals_are_rejected_immediately(proposals, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.RAFT_PENDING_PROPOSALS", 2)
    proposals.ask(b"1")
    proposals.ask(b"2")
    with pytest.raises(Overloaded):
        proposals.ask(b"3")


async def test_batches_are_bounded_and_oldest_first(proposals, monkeypatch):
    monkeypatch.setattr("aspen.raft.core.pending.RAFT_PROPOSAL_BATCH", 2)
    for i in range(5):
        proposals.ask(b"%d" % i)
    batches = [[command for _, command in proposals.take(0)] for _ in range(4)]
    assert batches == [[b"0", b"1"], [b"2", b"3"], [b"4"], []]


async def test_large_writes_that_waited_for_a_leader_fit_in_their_messages(proposals):
    for _ in range(9):
        proposals.ask(bytes(1_048_576))
    assert [len(proposals.take(0)) for _ in range(6)] == [2, 2, 2, 2, 1, 0]


async def test_cancelled_proposal_does_not_affect_others(proposals):
    future = proposals.ask(b"command")
    batch = proposals.take(0)
    proposals.proposed(batch, 1, 0)
    future.cancel()
    proposals.applied(batch[0][0], "result", 0)
    assert len(proposals) == 0


async def test_a_read_waits_for_confirmation_and_then_for_application(reads):
    future = reads.ask()
    context = reads.next_round(0)
    assert context is not None
    reads.confirmed(context, index=7, applied_index=5)
    reads.applied(6)
    assert not future.done()
    reads.applied(7)
    future.result()


async def test_reads_that_arrive_during_a_round_wait_for_the_next(reads):
    """A read may not use a confirmation that began before the read did (thesis §6.4)."""
    first = reads.ask()
    one = reads.next_round(0)
    late = reads.ask()
    assert reads.next_round(0) is None
    assert one is not None
    reads.confirmed(one, index=1, applied_index=1)
    first.result()
    assert not late.done()
    two = reads.next_round(0)
    assert two not in (None, one)
    reads.confirmed(two, index=1, applied_index=1)
    late.result()


async def test_lost_round_is_retried_with_a_new_context(reads):
    future = reads.ask()
    lost = reads.next_round(0)
    reads.retry()
    again = reads.next_round(0)
    assert lost is not None
    assert again not in (None, lost)
    reads.confirmed(lost, index=1, applied_index=9)  # too late: no read is waiting for this round
    assert not future.done()
    reads.confirmed(again, index=1, applied_index=9)
    future.result()


async def test_an_unconfirmed_read_ends_as_no_leader(reads):
    future = reads.ask()
    reads.expire(LATER_S)
    assert isinstance(future.exception(), NoLeader)
    assert reads.next_round(LATER_S) is None  # no read is waiting any more


async def test_reads_are_bounded(reads, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.RAFT_PENDING_READS", 1)
    future = reads.ask()
    with pytest.raises(Overloaded):
        reads.ask()
    reads.close()
    assert isinstance(future.exception(), NoLeader)
    reads.ask().cancel()


class Caller:
    """The caller of a request, which may have disconnected."""

    gone = False

    def is_gone(self) -> bool:
        return self.gone

    async def check(self) -> None: ...


async def test_abandoned_write_is_not_proposed(proposals, monkeypatch):
    """The client disconnected, or the caller was cancelled, while no leader was known."""
    monkeypatch.setattr("aspen.raft.core.pending.RAFT_CLIENT_RECHECK_MS", 0)
    callers = [Caller() for _ in range(3)]
    futures = []
    for n, caller in enumerate(callers):
        trace = Trace(f"r{n}", carried=True, began_s=0)
        trace.client = caller
        CURRENT.set(trace)
        futures += [proposals.ask(b"first"), proposals.ask(b"second")]
    CURRENT.set(None)
    callers[0].gone = True
    futures[3].cancel()
    batch = [command for _, command in proposals.take(LATER_S)]
    # Each after the entry that carries its request's id. A request's second write belongs to the first.
    writes = [command for command in batch if command in (b"first", b"second")]
    assert writes == [b"second", b"first", b"first", b"second"]
    assert len(batch) == 8
    with pytest.raises(NoLeader, match="nothing was written"):
        futures[0].result()


async def test_client_liveness_is_checked_only_for_delayed_writes(proposals):
    trace = Trace("r1", carried=False, began_s=0)
    trace.client = caller = Caller()
    caller.gone = True
    proposals.add(b"command", asyncio.Future(), 0, trace=trace)
    assert [command for _, command in proposals.take(RAFT_CLIENT_RECHECK_MS / 1_000)] == [b"command"]


async def test_rejected_write_counts_as_one_failure(proposals):
    future = asyncio.Future[Any]()
    proposals.add(b"command", future, 0, trace=Trace("r1", carried=True, began_s=0))
    proposals.refuse(proposals.take(0), Overloaded("too much"))
    assert isinstance(future.exception(), Overloaded)
    assert proposals.failures == {Overloaded.code: 1}


async def test_trace_keeps_latest_timestamps(proposals):
    trace = Trace("r1", carried=False, began_s=0)
    job = ApplyJob(())
    for written in (job, None):
        proposals.add(b"command", asyncio.Future(), 0, trace=trace)
        proposals.applied(proposals.take(0)[0][0], "result", 0, written)
    assert trace.written is job


async def test_overdue_round_is_retried_while_reads_wait(reads):
    retry_s = RAFT_READ_RETRY_MS / 1_000
    future = reads.ask()
    reads.next_round(0)
    reads.expire(retry_s)
    assert reads.next_round(retry_s) is None
    reads.expire(2 * retry_s)
    assert reads.next_round(2 * retry_s) is not None
    future.cancel()
    reads.retry()
    assert reads.next_round(2 * retry_s) is None


async def test_slow_round_counts_with_a_long_election_timeout():
    reads = Reads(INCARNATION, election_ms=6_000)
    future = reads.ask()
    context = reads.next_round(0)
    reads.expire(1.5)
    reads.confirmed(context, index=1, applied_index=1)
    assert future.result() is None


async def test_finished_read_is_released(reads):
    first = reads.ask()
    second = reads.ask()
    third = reads.ask()
    first.cancel()
    kept = weakref.ref(first)
    del first
    reads.expire(0)
    assert kept() is None
    second.cancel()
    reads.confirmed(reads.next_round(0) or b"", index=1, applied_index=1)
    assert third.result() is None
    kept = weakref.ref(third)
    del third
    reads.expire(0)
    assert kept() is None


async def test_finished_reads_do_not_count_towards_the_limit(reads, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.RAFT_PENDING_READS", 1)
    reads.ask().cancel()
    assert not reads.ask().done()


def test_an_entry_without_its_envelope_halts_the_node():
    with pytest.raises(InvariantViolation, match="envelope"):
        open_envelope(b"short")


def test_each_part_of_a_split_job_has_its_own_membership_changes():
    two = (2, b"two")
    four = (4, b"four")
    job = ApplyJob([Entry(1, index) for index in range(1, 5)], (), [two, four], [two, four])
    assert [(part.rosters, part.changes) for part in job.split(2)] == [([two], [two]), ([four], [four])]
