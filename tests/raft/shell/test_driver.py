"""Three drivers on one event loop, with real stores and an in-memory network.

These tests cover the I/O layer around the Raft core. A proposal returns its result on the proposing node,
reads wait for acknowledged writes, state survives a restart, and only durable writes are acknowledged.
"""

import asyncio
import errno
import os
import time
from unittest.mock import Mock

import msgspec
import pytest
import uvloop

from aspen import errors
from aspen.api import Consistency
from aspen.base.telemetry.tracing import CURRENT, Trace
from aspen.errors import NoLeader, NoRoom, NotLeader, OutcomeUnknown, ProposalError, StorageError, StorageFull
from aspen.identity import Identity
from aspen.raft.core.rawnode import Role
from aspen.state.store import chunks as snapshot
from tests.support.driver.in_process import TIMING, Member, cluster, founders, identity_of, put, state_of


@pytest.mark.usefixtures("short_log")
async def test_single_member_recovers_writes_after_restart(tmp_path):
    """The log, whose beginning has been compacted, is recovered too."""
    async with cluster(tmp_path, 1) as members:
        results = await asyncio.gather(*(put(members[1], b"k%d" % i, b"v") for i in range(50)))
        assert sorted(result.revision for result in results) == list(range(1, 51))
        for _ in range(30):
            await put(members[1], b"k", b"v")
        applied = members[1].driver.applied_index
        first = members[1].consensus.first_index
        with pytest.raises(errors.ControlPlaneError.InvalidRequest, match="already"):
            members[1].consensus.initialise(founders(1))
    async with cluster(tmp_path, 1) as members:
        assert members[1].kv.get(b"k49").value == b"v"
        assert members[1].driver.applied_index >= applied
        assert members[1].consensus.first_index >= first > 20
        assert (await put(members[1], b"more", b"v")).revision == 81


async def test_every_member_can_write(members):
    """A consistent read at another member sees the write. Only the leader serves `leader` reads."""
    for n in range(1, 13):
        writer = members[1 + n % 3]
        reader = members[1 + (n + 1) % 3]
        assert (await put(writer, b"k", b"%d" % n)).revision == n
        assert writer.kv.get(b"k").value == b"%d" % n
        await reader.proposer.barrier(Consistency.CONSISTENT)
        assert reader.kv.get(b"k").value == b"%d" % n
    await members[1].proposer.barrier(Consistency.LEADER)
    with pytest.raises(NotLeader, match="the leader is node 1"):
        await members[2].proposer.barrier(Consistency.LEADER)


@pytest.mark.source
async def test_core_receives_ticks_missed_in_a_pause(tmp_path, monkeypatch):
    slept_s = 0.0
    read = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + slept_s)
    async with cluster(tmp_path, 1) as members:
        ticks: asyncio.Queue[int] = asyncio.Queue()
        monkeypatch.setattr(members[1].driver.raw, "tick", ticks.put_nowait)
        slept_s = 3_600.0
        assert await ticks.get() >= slept_s * 1_000 / TIMING.tick_ms


async def test_a_minority_never_acknowledges(monkeypatch, leader):
    monkeypatch.setattr("aspen.base.limits.RAFT_PROPOSE_MS", 100)
    monkeypatch.setattr("aspen.base.limits.RAFT_READ_MS", 100)
    leader.network.cut = {2, 3}
    with pytest.raises(OutcomeUnknown):
        await put(leader, b"lost", b"v")
    with pytest.raises(NoLeader):
        await leader.proposer.barrier(Consistency.CONSISTENT)
    leader.time_out()
    await leader.until(lambda: not leader.consensus.is_leader)  # CheckQuorum (thesis §6.2)
    with pytest.raises(NoLeader):  # the node has stepped down, so the write is not even proposed
        await put(leader, b"lost too", b"v")
    await leader.proposer.barrier(Consistency.STALE)


async def test_pending_requests_fail_on_shutdown(members):
    members[1].network.cut = {1, 2, 3}
    waiting = asyncio.ensure_future(put(members[1], b"k", b"v"))
    await asyncio.sleep(0)
    await members[1].stop()
    with pytest.raises(ProposalError):
        await waiting


@pytest.mark.parametrize(
    "error",
    [
        StorageError("the disk is gone"),
        pytest.param(errors.InvariantViolation("a bug"), marks=pytest.mark.source),
    ],
)
async def test_store_failure_halts_node_without_acknowledging(error, lone):
    """A bug in the core has the same effect."""
    broken = Mock(side_effect=error)
    if isinstance(error, StorageError):
        lone.store.write = broken
    else:
        lone.driver.raw.ready = broken
    with pytest.raises(ProposalError):
        await put(lone, b"k", b"v")
    await lone.until(lambda: lone.failures == [error])
    with pytest.raises(NoLeader):
        await put(lone, b"k", b"v")


def fill_disk(member: Member, monkeypatch) -> None:
    """Make writes to the member's store and log fail until `monkeypatch` is undone."""
    pwrite = os.pwrite
    files = {path.stat().st_ino for path in member.store.path.glob("log-*")}

    def write(descriptor: int, data: bytes, at: int) -> int:
        if os.fstat(descriptor).st_ino in files:
            raise OSError(errno.ENOSPC, "no space left on device")
        return pwrite(descriptor, data, at)

    monkeypatch.setattr(os, "pwrite", write)
    monkeypatch.setattr(member.store, "write", Mock(side_effect=StorageFull("no space left on device")))


async def test_leader_with_full_disk_hands_over_and_recovers(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.raft.shell.writer.RAFT_DISK_FULL_RETRY_MS", 20)
    async with cluster(tmp_path) as members:
        await put(members[1], b"before", b"v")
        full = members[1]
        other = members[2]
        fill_disk(full, monkeypatch)
        waiting = asyncio.ensure_future(put(full, b"during", b"v"))
        await full.until(lambda: full.driver.disk.full is not None)
        with pytest.raises(NoRoom):
            await put(full, b"refused", b"v")
        await other.until(lambda: other.driver.leader_id in (2, 3))
        await put(other, b"meanwhile", b"v")
        await full.until(lambda: full.driver.role is Role.FOLLOWER)
        assert (full.kv.get(b"before").value, full.kv.get(b"meanwhile"), full.failures) == (b"v", None, [])
        monkeypatch.undo()
        await full.until(lambda: full.kv.get(b"meanwhile") is not None)
        assert full.driver.disk.full is None
        await put(full, b"after", b"v")
        (outcome,) = await asyncio.gather(waiting, return_exceptions=True)
        assert isinstance(outcome, OutcomeUnknown) or other.kv.get(b"during") is not None


async def test_node_with_full_disk_can_stop(tmp_path, monkeypatch):
    async with cluster(tmp_path, 1) as members:
        member = members[1]
        fill_disk(member, monkeypatch)
        waiting = asyncio.ensure_future(put(member, b"k", b"v"))
        await member.until(lambda: member.driver.disk.full is not None)
        await member.stop()
        with pytest.raises(OutcomeUnknown):
            await waiting
    monkeypatch.undo()
    async with cluster(tmp_path, 1) as members:
        assert members[1].kv.get(b"k") is None


async def test_admission_binds_node_ids_to_keys(members):
    consensus = members[1].consensus
    stranger = Identity.from_seed(b"s" * 32).endpoint_id
    own = consensus.cluster_id
    assert members[2].consensus.cluster_id == own
    two = identity_of(2).endpoint_id
    assert consensus.check_admission(2, two, own) is None
    assert consensus.check_admission(2, two, bytes(16)) is None  # not initialised yet: still the same key
    assert consensus.check_admission(2, stranger, own) == "node_id_claimed"
    assert consensus.check_admission(3, two, own) == "node_id_claimed"
    assert consensus.check_admission(1, stranger, own) == "node_id_claimed"
    assert consensus.check_admission(9, stranger, bytes(16)) == "not_admitted"  # it was never added
    assert consensus.check_admission(9, stranger, own) is None  # it may have joined without our knowledge
    assert consensus.check_admission(2, two, b"another cluster!") == "foreign_cluster"


async def fall_behind(members: dict[int, Member], tmp_path, *stream_breaks_after: int) -> Member:
    """Stop node 3, write until the leader has compacted the entries that it needs, and restart it."""
    await members[3].stop()
    await asyncio.gather(*(put(members[1], b"k%03d" % i, b"v" * 100) for i in range(120)))
    while members[1].consensus.first_index <= 60:  # the log is compacted during the writes
        await put(members[1], b"more", b"v")
    members[1].network.stream_breaks_after = list(stream_breaks_after)
    return Member(3, tmp_path / "3", members[1].network)


@pytest.fixture
def short_log(monkeypatch):
    """Compact early, and split snapshots into many chunks."""
    monkeypatch.setattr(Member, "log_keep_entries", 20)
    monkeypatch.setattr("aspen.raft.shell.log_files.RAFT_COMPACT_ENTRIES", 8)
    monkeypatch.setattr(snapshot, "SNAPSHOT_CHUNK_BYTES", 1_000)
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_RETRY_MS", 1)


@pytest.mark.usefixtures("short_log")
async def test_lagging_member_receives_a_snapshot(tmp_path, members):
    """Raft §7. An interrupted transfer resumes, and the installed snapshot survives a restart."""
    back = await fall_behind(members, tmp_path, 3, 0, 4)
    await back.until(lambda: back.kv.get(b"k119") is not None)
    assert (back.replaced, back.store.folder, len(back.network.streams)) == (1, "state-2", 4)
    await put(back, b"after", b"v")
    await members[1].until(lambda: state_of(members[1]) == state_of(back))
    await back.stop()
    again = Member(3, tmp_path / "3", back.network)
    assert state_of(again) == state_of(members[1])
    assert [path.name for path in tmp_path.glob("3/state-*")] == ["state-2"]
    await put(again, b"once more", b"v")


async def test_unfetched_snapshot_is_offered_again(tmp_path, monkeypatch, short_log):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_OFFER_MS", 50)
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_TRIES", 1)
    async with cluster(tmp_path) as members:
        back = await fall_behind(members, tmp_path, 0, 0)  # the first two transfers fail immediately
        await back.until(lambda: back.kv.get(b"k119") is not None)
        assert back.replaced == 1


async def test_an_ignored_offer_is_repeated(tmp_path, monkeypatch, short_log, members):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_OFFER_MS", 3_600_000)
    back = await fall_behind(members, tmp_path)
    with monkeypatch.context() as lost:
        lost.setattr(back.consensus.shell.snapshot_receiver, "begin", begin := Mock())
        await members[1].until(lambda: begin.called)
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_REQUEST_TIMEOUT_MS", 50)
    await back.until(lambda: back.replaced)


async def test_no_room_for_a_snapshot_is_a_disk_fault(tmp_path, monkeypatch, short_log, members):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_OFFER_MS", 3_600_000)
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_DISK_FULL_MS", 300)
    monkeypatch.setattr("aspen.raft.shell.disk_faults.DISK_REPORT_MS", 20)
    leader = members[1]
    with monkeypatch.context() as full:
        full.setattr("aspen.raft.shell.snapshots.write_chunk", Mock(side_effect=StorageFull("no space left")))
        back = await fall_behind(members, tmp_path)
        await leader.until(lambda: leader.consensus.shell.disk_faults.by_member == {3: "full"})
    await back.until(lambda: back.replaced)


async def test_an_installed_snapshot_frees_its_offer(tmp_path, monkeypatch, short_log, members):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_OFFERS", 1)
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_OFFER_MS", 3_600_000)
    back = await fall_behind(members, tmp_path)
    await back.until(lambda: back.replaced)
    learner = Member(4, tmp_path / "4", back.network)
    await back.control.add_learner(4, learner.identity.endpoint_id, ())
    await learner.until(lambda: learner.replaced)


@pytest.mark.parametrize("how", ["restarted", "unreachable"])
async def test_lost_snapshot_offer_is_replaced_immediately(tmp_path, monkeypatch, short_log, how):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_TRIES", 1)
    async with cluster(tmp_path) as members:
        back = await fall_behind(members, tmp_path, 0)
        leader = members[1]
        with monkeypatch.context() as lost:
            begin = Mock(wraps=back.consensus.shell.snapshot_receiver.begin if how == "restarted" else None)
            lost.setattr(back.consensus.shell.snapshot_receiver, "begin", begin)
            await leader.until(lambda: begin.called)
        await asyncio.gather(*back.network.streams, put(leader, b"later", b"v"), return_exceptions=True)
        assert back.replaced == 0
        back.network.stream_breaks_after.clear()
        offers = leader.consensus.shell.offers
        notify = offers.restarted if how == "restarted" else offers.on_unreachable
        notify(3)
        await back.until(lambda: back.kv.get(b"k119") is not None)
        assert back.replaced == 1


def test_write_stages_are_timed_in_order(tmp_path):
    """This also holds under uvloop, whose clock has only millisecond resolution."""

    async def write() -> list[dict[str, float]]:
        async with cluster(tmp_path, 1) as members:
            stages = []
            for _ in range(20):
                trace = Trace("request", carried=False, began_s=time.monotonic())
                CURRENT.set(trace)
                await put(members[1], b"k", b"v")
                stages.append(trace.stages_ms(time.monotonic()))
            return stages

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for stages in runner.run(write()):
            assert {"queue", "commit", "writer", "apply", "sync"} <= stages.keys()
            assert min(stages.values()) >= 0


UNUSABLE = [
    b"\x93\x3c\xa1\xff\xc4\x01x",
    b"nonsense",
    *map(msgspec.msgpack.encode, ([79, b"x"], [60, "n" * 100_000, b""])),
]
"""Invalid UTF-8, a non-command, a command type that halts members, and a command over a limit."""


async def test_leader_rejects_invalid_forwarded_command(members):
    """Such a command could come from a buggy follower, or from a different version."""
    forward = members[2].consensus.propose
    for unusable in UNUSABLE:
        members[2].consensus.propose = lambda _, unusable=unusable, **options: forward(unusable, **options)
        with pytest.raises(errors.CommandError, match="the leader rejected the command"):
            await put(members[2], b"k", b"v")
    del members[2].consensus.propose
    assert not any(member.failures for member in members.values())
    await put(members[2], b"k", b"v")
