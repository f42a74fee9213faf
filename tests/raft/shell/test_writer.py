"""How the writer thread batches and orders its work."""

import os
import threading
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from aspen.raft.core.messages import Entry, HardState, Message, MessageType
from aspen.raft.core.ports import AppendJob, ApplyJob, WriteJob, seal
from aspen.raft.core.roster import Roster
from aspen.raft.shell import log_files
from aspen.raft.shell import writer as writer_module
from aspen.raft.shell.storage import RaftStorage
from aspen.raft.shell.writer import WRITER_APPLY_MS, Retention, StoreWriter
from aspen.state.store.environment import Store
from tests.support.state.stores import opened

pytestmark = pytest.mark.source  # the bench replaces the writer's clock

CHECKPOINT = b"checkpoint"


def entry(index: int, command: bytes = b"command") -> Entry:
    return Entry(1, index, data=seal(b"r" * 16, 0, command))


class SlowMachine:
    """A state machine whose commands advance a fake clock. It records its progress at each hash check."""

    checkpoint_command = CHECKPOINT

    def __init__(self) -> None:
        self.now_s = 0.0
        self.takes_s = 0.2
        self.applied: list[int] = []
        self.checkpoints: list[tuple[int, int]] = []

    def monotonic(self) -> float:
        return self.now_s

    def refuses(self, data: bytes) -> str | None:
        return None

    def begin(self, txn: Any) -> None: ...

    def apply(self, txn: Any, index: int, proposed_at_ms: int, data: bytes) -> int:
        self.now_s += self.takes_s
        self.applied.append(index)
        return index

    def checkpoint(self, index: int) -> None:
        self.checkpoints.append((index, self.applied[-1]))

    def end(self, txn: Any) -> bool:
        return False


class Bench:
    """A writer over a real store. All jobs are queued before it starts, which makes it deterministic."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = store
        self.machine = SlowMachine()
        self.on_report = lambda jobs: None
        self.failures: list[Exception] = []
        self.reports: list[list[WriteJob]] = []
        self.on_disk: list[tuple[int, int]] = []
        """(last index in the log, applied index) on disk at each report."""
        monkeypatch.setattr(writer_module, "time", self.machine)
        self.writer = StoreWriter(
            self.store,
            RaftStorage(self.store),
            self.machine,
            Retention(entries=20_000, size_bytes=256 * 1024**2),
            on_durable=self._durable,
            on_installed=lambda install, switched: switched.set(),
            on_no_room=lambda error: None,
            on_failure=self.failures.append,
            slow=Mock(threshold_s=60),
        )

    def _durable(self, jobs: Any, dns_changed: bool, cut: Any) -> None:
        self.reports.append(list(jobs))
        log = RaftStorage(self.store)
        self.on_disk.append((log.last_index(), log.applied_index))
        self.on_report(jobs)

    def run(self, *jobs: WriteJob) -> None:
        for job in jobs:
            self.writer.submit(job)
        self.writer.start()
        self.writer.stop()
        assert self.failures == []

    def jobs(self, kind: type) -> list[Any]:
        return [job for jobs in self.reports for job in jobs if isinstance(job, kind)]

    def applied(self) -> list[list[int]]:
        """Return the applied indexes of each reported transaction."""
        return [
            [each.index for job in jobs if isinstance(job, ApplyJob) for each in job.committed]
            for jobs in self.reports
            if any(isinstance(job, ApplyJob) for job in jobs)
        ]


@pytest.fixture
def bench(tmp_path, monkeypatch):
    with opened(tmp_path) as store:
        yield Bench(store, monkeypatch)


def appended(first: int, last: int) -> AppendJob:
    """Return entries from a leader that is waiting for this node's acknowledgement."""
    entries = [entry(index) for index in range(first, last + 1)]
    return AppendJob(HardState(1, 1, last), entries, [Message(MessageType.APP_RESP, to=2, index=last)])


def test_transaction_ends_after_half_a_second(bench):
    commands = [entry(index) for index in range(1, 9)]
    bench.run(appended(1, 8), ApplyJob(commands[:6]), ApplyJob(commands[6:]))
    assert WRITER_APPLY_MS == 500
    assert bench.applied() == [[1, 2, 3], [4, 5, 6], [7, 8]]
    # Reported as soon as it is on disk, each result once.
    assert bench.on_disk == [(8, 0), (8, 3), (8, 6), (8, 8)]
    results = [result for job in bench.jobs(ApplyJob) for result in job.results]
    assert results == [(b"r" * 16, index) for index in range(1, 9)]


def test_unawaited_append_is_reported_with_the_apply(bench):
    stored = Message(MessageType.STORAGE_APPEND_RESP, to=1, index=2)
    bench.run(AppendJob(HardState(1, 1, 2), [entry(1), entry(2)], [stored]), ApplyJob([entry(1), entry(2)]))
    assert [[type(job) for job in jobs] for jobs in bench.reports] == [[AppendJob, ApplyJob]]
    assert bench.on_disk == [(2, 2)]


@pytest.mark.parametrize("response", [MessageType.APP_RESP, MessageType.STORAGE_APPEND_RESP])
def test_nothing_is_reported_before_the_log_is_synced(bench, monkeypatch, response):
    """The first response is a follower's. With the second, a single member defers its sync."""
    calls = []

    def spy(name):
        return lambda *arguments: calls.append(name) or getattr(os, name)(*arguments)

    system = SimpleNamespace(**vars(os) | {name: spy(name) for name in ("pwrite", "fdatasync")})
    monkeypatch.setattr(log_files, "os", system)
    last_calls = set()
    bench.on_report = lambda jobs: last_calls.add(calls[-1])
    append = AppendJob(HardState(1, 1, 1), [entry(1)], [Message(response, to=2, index=1)])
    bench.run(append, ApplyJob([entry(1)]))
    assert "pwrite" in calls
    assert last_calls == {"fdatasync"}


def test_appends_do_not_wait_for_the_apply_backlog(bench):
    applying = ApplyJob([entry(index) for index in range(1, 10)], ["applied"])
    bench.run(appended(1, 9), applying, appended(10, 12), appended(13, 14))
    assert bench.on_disk == [(14, 0), (14, 3), (14, 6), (14, 9)]
    assert bench.reports[0] == bench.jobs(AppendJob)
    # The messages that depend on the whole job are sent with its last part.
    assert [list(job.responses) for job in bench.jobs(ApplyJob)] == [[], [], ["applied"]]


def test_acknowledgements_leave_before_commands_are_applied(bench, monkeypatch):
    monkeypatch.setattr(writer_module, "WRITER_YIELD_MS", 60_000)
    sent_after: list[int] = []

    def take() -> None:
        sent_after.append(len(bench.machine.applied))
        bench.writer.on_report_processed()

    # Wait long enough that a writer that doesn't block would have continued.
    bench.on_report = lambda jobs: isinstance(jobs[0], AppendJob) and threading.Timer(0.02, take).start()
    bench.run(appended(1, 2), ApplyJob([entry(1), entry(2)]))
    assert (sent_after, bench.machine.applied) == ([0], [1, 2])


def test_slow_command_is_still_applied(bench):
    bench.machine.takes_s = 30
    bench.run(appended(1, 2), ApplyJob([entry(1), entry(2)]))
    assert bench.applied() == [[1], [2]]


def test_transaction_ends_after_a_state_hash_check(bench):
    first = [entry(1), entry(2, CHECKPOINT), entry(3)]
    second = [Entry(1, 4), entry(5, CHECKPOINT)]
    bench.run(appended(1, 5), ApplyJob(first), ApplyJob(second))
    assert bench.applied() == [[1, 2], [3, 4, 5]]
    assert bench.machine.checkpoints == [(2, 2), (5, 5)]


def test_idle_writer_stops(bench):
    bench.run()
    assert bench.reports == []
    assert not bench.writer.alive


def test_membership_is_stored_with_its_entry(bench):
    roster = Roster(version=7)
    bench.run(appended(1, 2), ApplyJob([entry(1), entry(2)], rosters=[(2, roster)]))
    assert RaftStorage(bench.store).roster == roster
