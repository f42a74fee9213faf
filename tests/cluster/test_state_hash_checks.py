"""State hash checks: all members hash their state at the same index while writes continue."""

import asyncio
import threading

import pytest

from aspen.base.limits import HASH_CHECK_UNREACHABLE_TIMEOUT_MS, HASH_CHECKS_KEPT, RAFT_MEMBERS
from aspen.errors import CommandError, ControlPlaneError
from aspen.raft.core.ports import open_envelope
from aspen.raft.shell.storage import RaftStorage
from aspen.state import commands, state_hash
from aspen.state.commands import Checkpoint, CheckpointReport
from aspen.state.state_hash import StateHashChecks, hash_state
from tests.support.driver.in_process import Member, Network, cluster, put, state_of
from tests.support.state.one_member import OneMember
from tests.support.state.stores import opened

PATIENT_MS = 30_000


def states(report) -> list[str]:
    return [member.state for member in report.members]


async def test_hashes_match_under_write_load(tmp_path):
    async with cluster(tmp_path) as members:
        load = asyncio.gather(*(put(members[1 + i % 3], b"k%d" % (i % 7), b"%d" % i) for i in range(120)))
        reports = [await member.compare_states(PATIENT_MS) for member in members.values()]
        await load
    for report in reports:
        assert report.consistent
        assert [member.node_id for member in report.members] == [1, 2, 3]
    assert len({report.index for report in reports}) == 3


async def test_hash_covers_exactly_the_requested_index(tmp_path):
    """Later entries in the same batch must not affect the hash."""
    async with cluster(tmp_path, 1) as members:
        one = members[1]
        batch = put(one, b"k", b"1"), one.proposer.propose(Checkpoint()), put(one, b"k", b"2")
        _, at, _ = await asyncio.gather(*batch)
        report = await one.compare_states(PATIENT_MS, at.index)
        assert state_of(one)["kv"][0][1].endswith(b"2")
    with opened(tmp_path / "1") as store, opened(tmp_path / "replay") as replay:
        machine = OneMember(replay).machine
        with replay.write() as txn:
            machine.begin(txn)
            for entry in RaftStorage(store).entries(1, at.index + 1, 1 << 20):
                if entry.data and not entry.kind:
                    machine.apply(txn, entry.index, *open_envelope(entry.data)[1:])
            machine.end(txn)
        assert digest_of(replay).hex() == report.members[0].hash


async def test_majority_decides_and_leader_breaks_ties(turn_clock, members):
    """An unreachable member is reported too, after only a short wait."""
    one, two, _ = members.values()
    fill(one.store, {b"k": bytes(24) + b"w"})
    report = await one.compare_states(PATIENT_MS)
    assert (report.consistent, states(report)) == (False, ["differs", "in_sync", "in_sync"])
    one.network.cut = {3}
    index = (await one.compare_states(0)).index
    async with asyncio.timeout(30):
        while "no_hash_yet" in states(report := await one.compare_states(1, index))[:2]:
            pass
    assert states(report) == ["in_sync", "differs", "down"]
    await one.control.transfer_leader(2)
    assert states(await one.compare_states(0, index)) == ["differs", "in_sync", "down"]
    asked = asyncio.ensure_future(two.compare_states(3_600_000, index))
    await asyncio.sleep(0)
    turn_clock(HASH_CHECK_UNREACHABLE_TIMEOUT_MS / 1000)
    report = await asyncio.wait_for(asked, 30)
    assert (report.index, [member.reached for member in report.members]) == (index, [True, True, False])


async def test_no_match_without_a_cluster_or_a_report(tmp_path):
    member = Member(1, tmp_path / "alone", Network())
    with pytest.raises(ControlPlaneError.NotInitialized):
        await member.compare_states(0)
    await member.stop()
    async with cluster(tmp_path, 1) as members:
        report = await members[1].compare_states(0, index=1)
    assert (report.consistent, report.members[0].hash) == (False, None)


# --- components ---------------------------------------------------------------------------------


@pytest.fixture
def store(tmp_path):
    with opened(tmp_path) as store:
        yield store


def fill(store, pairs: dict[bytes, bytes]) -> None:
    with store.write() as txn:
        for key, value in pairs.items():
            txn.put(key, value, db=store.tables["kv"])


def digest_of(store) -> bytes | None:
    with store.read() as txn:
        return hash_state(txn, store.tables)


def test_hash_depends_on_every_byte_and_position(tmp_path):
    digests = set()
    for i, pairs in enumerate(({}, {b"a": b"bc"}, {b"ab": b"c"}, {b"a": b"b", b"c": b""}, {b"a": b"bd"})):
        with opened(tmp_path / str(i)) as store:
            fill(store, pairs)
            digests.add(digest_of(store))
            assert digest_of(store) in digests
    assert len(digests) == 5


def test_hashing_is_aborted_when_the_store_is_released(tmp_path, monkeypatch):
    monkeypatch.setattr(state_hash, "HASH_BATCH_PAIRS", 1)
    monkeypatch.setattr(state_hash, "HASH_BATCH_SLEEP_MS", 20)
    hashes = {}
    with opened(tmp_path) as store:
        fill(store, {b"%04d" % i: b"v" for i in range(1_000)})
        checkpoints = StateHashChecks(store, hashes.__setitem__)
        checkpoints.start_hashing(1)
        checkpoints.start_hashing(2)  # one at a time
        assert sum(thread.name == "aspen-hash" for thread in threading.enumerate()) == 1
    assert not any(thread.name == "aspen-hash" for thread in threading.enumerate())
    assert hashes == {}


def test_node_can_stop_while_hashing_starts(store, monkeypatch):
    checkpoints = StateHashChecks(store, lambda index, digest: None)
    start = threading.Thread.start

    def start_late(thread: threading.Thread) -> None:
        checkpoints.abort()
        start(thread)

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start_late)
        checkpoints.start_hashing(1)


def test_stored_reports_are_bounded(store):
    checkpoints = StateHashChecks(store, lambda index, digest: None)
    for index in range(3 * HASH_CHECKS_KEPT):
        for node_id in range(1, 4 * RAFT_MEMBERS):
            checkpoints.record_report(CheckpointReport(index, node_id, b"d" * 32))
    assert checkpoints.reports(0) == {}
    assert len(checkpoints.reports(3 * HASH_CHECKS_KEPT - 1)) == 2 * RAFT_MEMBERS


def test_report_must_contain_a_hash():
    commands.validate_command(CheckpointReport(1, 1, b"d" * 32))
    with pytest.raises(CommandError):
        commands.validate_command(CheckpointReport(1, 1, b"short"))
    assert commands.encode_command(Checkpoint()) == OneMember().machine.checkpoint_command
