"""The writer thread: while a node runs, only it writes to the Raft log and to the store.

The driver passes it two kinds of jobs, each in order: entries to append to the log (`AppendJob`), and
committed entries to apply (`ApplyJob`). In each turn, all waiting appends are written with one sync and
reported to the driver. Then one LMDB transaction applies as many commands as it can in `WRITER_APPLY_MS`, and
is reported, too. Jobs that arrive while the thread waits for the disk share the next sync: group commit
without a timer.

Appends come first, and each transaction is short. So a node with many entries to apply still acknowledges new
ones in time, as follower and as leader.

After a failed sync the node stops, because it can't know which data the kernel has dropped. If only the disk
is full, nothing was written, and the thread tries again. Nothing is reported until there is room.

A disk that hangs reports no error, so the thread shows when it waits for the disk (`DiskWait`), and the event
loop watches that. An idle thread probes the disk, so that a fault is known before a write depends on it.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import structlog

from aspen.base.ratelimit import keep_latest
from aspen.errors import StorageFull
from aspen.limits import DISK_PROBE_MS, RAFT_ROOM_RETRY_MS, TRACES_WAITING, WRITER_APPLY_MS, WRITER_YIELD_MS
from aspen.raft.core.messages import Entry, EntryKind, HardState, MessageType
from aspen.raft.core.ports import (
    HEAD_BYTES,
    MARKER,
    AppendJob,
    ApplyJob,
    WriteJob,
    announced,
    open_envelope,
)
from aspen.raft.node.storage import Installed, RaftStorage, move_log
from aspen.state.store.environment import Store, Txn, make_current, write_to
from aspen.telemetry.histogram import Histogram
from aspen.telemetry.slow_log import SlowLog

log = structlog.get_logger("aspen.raft")


class StateMachine(Protocol):
    """The replicated state. The writer thread calls it within its transaction; any thread may call
    `refuses`."""

    def refuses(self, data: bytes) -> str | None:
        """Why this command may not be proposed, or None. This depends on the command alone."""
        ...

    def begin(self, txn: Txn) -> None: ...

    def apply(self, txn: Txn, index: int, proposed_at_ms: int, data: bytes) -> Any:
        """Apply one committed command, deterministically. Returns the result for its proposer."""
        ...

    @property
    def checkpoint_command(self) -> bytes:
        """The transaction ends after this command, so that `checkpoint` can hash the state."""
        ...

    def checkpoint(self, index: int) -> None:
        """Called when the checkpoint at `index` is the last applied entry."""
        ...

    def end(self, txn: Txn) -> bool:
        """Whether the transaction has changed anything that DNS answers depend on."""
        ...


@dataclass(frozen=True, slots=True)
class Install:
    """A received snapshot in an environment of its own, and this node's own data for it."""

    environment: Any
    tables: dict[str, Any]
    folder: str
    own: Installed


class Retention(NamedTuple):
    """How much of the applied log is kept for members that are behind."""

    entries: int
    size_bytes: int
    """On disk. If the log is larger, fewer `entries` are kept."""


_STOP: Final = None

R = TypeVar("R")


class _StoppedWaiting(Exception):
    """The node stops while the disk is full. The queued jobs were not acknowledged, so they can be
    dropped."""


class DiskWait:
    """The writer thread enters this context while it waits for the disk. Applying commands and installing a
    snapshot don't count: they take long on a healthy node, too."""

    def __init__(self) -> None:
        self._count = 0
        self.current = 0
        """The number of the wait that is under way; 0 if there is none. Any thread may read it."""

    def __enter__(self) -> None:
        self._count += 1
        self.current = self._count

    def __exit__(self, *_: object) -> None:
        self.current = 0


class StoreWriter:
    """Owns the thread, which calls `on_durable`, `on_installed`, `on_no_room` and `on_failure`.

    `on_durable` receives the finished jobs, whether DNS answers may have changed, and the (index, term) up to
    which the log was compacted, if it was. A job that took several transactions is reported in as many parts.
    `on_installed` must make the store use the new environment, and then set the event. The first `on_durable`
    after `on_no_room` means that there is room again.
    """

    def __init__(
        self,
        store: Store,
        log: RaftStorage,
        machine: StateMachine,
        retention: Retention,
        *,
        on_durable: Callable[[Sequence[WriteJob], bool, tuple[int, int] | None], None],
        on_installed: Callable[[Install, threading.Event], None],
        on_no_room: Callable[[StorageFull], None],
        on_failure: Callable[[Exception], None],
        slow: SlowLog,
    ) -> None:
        self._store = store
        self._log = log
        self._machine = machine
        self._retention = retention
        self._on_durable = on_durable
        self._on_installed = on_installed
        self._on_no_room = on_no_room
        self._on_failure = on_failure
        self._slow = slow
        self._traces = AppliedTraces()
        self._stopping = threading.Event()
        self._jobs: queue.SimpleQueue[WriteJob | None] = queue.SimpleQueue()
        # Taken from the queue, and not finished yet.
        self._appends: list[AppendJob] = []
        self._applies: deque[ApplyJob] = deque()
        self._installing: AppendJob | None = None
        """A snapshot to install once all earlier jobs are finished. No jobs are taken from the queue
        meanwhile."""
        self._ending = False
        self._own_thread = threading.Thread(target=self._run, name="aspen-writer", daemon=True)
        self._busy_since: float | None = None
        self.disk_wait = DiskWait()
        self.report_taken = threading.Event()
        """Set by the event loop's thread when it has processed a report."""
        self.apply_seconds = Histogram()
        """Time to apply the commands of one transaction."""
        self.commit_seconds = Histogram()
        """Time to commit a transaction, or to write to the log."""

    def start(self) -> None:
        self._own_thread.start()

    @property
    def alive(self) -> bool:
        return self._own_thread.is_alive()

    @property
    def busy_ms(self) -> float:
        """How long the current transaction has taken so far; 0 if there is none, or the disk is full."""
        since = self._busy_since
        return 0.0 if since is None else (time.monotonic() - since) * 1000

    def submit(self, job: WriteJob) -> None:
        """Queue a job. The driver bounds how many are in flight (RAFT_BATCHES_IN_FLIGHT)."""
        if isinstance(job, ApplyJob):
            job.handed_s = time.monotonic()
        self._jobs.put(job)

    def stop_soon(self) -> None:
        """Have the thread finish the queued jobs, if the disk has room, and then end."""
        self._stopping.set()
        self._jobs.put(_STOP)

    def stop(self) -> None:
        """As `stop_soon`, and wait for the end."""
        self.stop_soon()
        self._own_thread.join()

    def _run(self) -> None:
        try:
            while self._take_over():
                if self._installing is not None and not (self._appends or self._applies):
                    job, self._installing = self._installing, None
                    if job.install is not None:
                        self._when_there_is_room(partial(self._make_current, job.install))
                        job.install.environment.close()
                        switched = threading.Event()
                        self._on_installed(job.install, switched)
                        switched.wait()
                    self._appends.append(job)
                elif self._appends or self._applies:
                    self._write()
                else:
                    self._when_there_is_room(self._probe)
                    self._on_durable([], False, None)
        except _StoppedWaiting:
            pass
        except Exception as error:
            self._on_failure(error)

    def _take_over(self) -> bool:
        """Take the waiting jobs from the queue, or wait for one until a probe is due. False if all are
        finished and the thread is to end."""
        while self._installing is None and not self._ending:
            try:
                job = self._jobs.get(block=not (self._appends or self._applies), timeout=DISK_PROBE_MS / 1000)
            except queue.Empty:
                break
            if job is _STOP:
                self._ending = True
            elif isinstance(job, ApplyJob):
                self._applies.append(job)
            elif job.install is not None:
                self._installing = job
            else:
                self._appends.append(job)
        return bool(self._appends or self._applies or self._installing) or not self._ending

    def _when_there_is_room(self, act: Callable[[], R]) -> R:
        """Call `act` and return its result. While the disk is full, try again. Raises `_StoppedWaiting`."""
        told = False
        while True:
            try:
                self._busy_since = time.monotonic()
                return act()
            except StorageFull as error:
                if not told:
                    self._on_no_room(error)
                    told = True
                if self._stopping.wait(RAFT_ROOM_RETRY_MS / 1000):
                    raise _StoppedWaiting from None
            finally:
                self._busy_since = None

    def _probe(self) -> None:
        with self.disk_wait:
            self._log.probe()

    def _sync_store(self) -> None:
        with self.disk_wait:
            self._store.sync()

    def _make_current(self, install: Install) -> None:
        """Make a received snapshot durable, then make its environment the current one by a rename."""
        with write_to(install.environment) as txn:
            self._log.put_installed(txn, install.tables, install.own)
        folder = self._store.data_dir / install.folder
        move_log(install.environment, install.tables, folder)
        install.environment.sync(True)
        make_current(self._store.data_dir, install.folder)

    def _write(self) -> None:
        """Write all waiting appends, then one transaction. Report each when it is done."""
        compactions: list[AppendJob] = []
        noted: list[AppendJob] = []
        if self._appends:
            # Nobody waits for most appends of a cluster's only member. Its disk writes them while their
            # commands are applied, and `_commit` waits for it.
            awaited = not self._applies or any(map(_is_awaited, self._appends))
            self._when_there_is_room(partial(self._append, sync=awaited))
            compactions = [job for job in self._appends if job.compaction is not None]
            noted = [job for job in self._appends if job.compaction is None]
            self._appends.clear()
            if awaited:
                # Otherwise this thread would keep the interpreter's lock, and the leader would get the
                # acknowledgement when the commands are applied.
                if yields := bool(self._applies) and any(map(_is_awaited_by_others, noted)):
                    self.report_taken.clear()
                self._on_durable(noted, False, None)
                if yields:
                    self.report_taken.wait(WRITER_YIELD_MS / 1000)
                noted = []
        if self._applies:
            # Nobody waits for the others: they are reported with the entries up to there.
            self._apply_some(noted)
        keep_entries = 0 if compactions else self._retention.entries
        with self.disk_wait:
            cut = self._log.compact(keep_entries, self._retention.size_bytes)
        if cut or compactions:
            self._on_durable(compactions, False, cut)

    def _append(self, *, sync: bool) -> None:
        """Write all appends to the log. Where they overlap, the later one replaces the earlier one."""
        began_s = time.monotonic()
        hard_state: HardState | None = None
        entries: list[Entry] = []
        for job in self._appends:
            hard_state = job.hard_state or hard_state
            if entries and job.entries and job.entries[0].index <= entries[-1].index:
                entries = [entry for entry in entries if entry.index < job.entries[0].index]
            entries += job.entries
        with self.disk_wait:
            self._log.write(hard_state, entries, sync=sync)
        self._measured(0.0, time.monotonic() - began_s, entries=len(entries))

    def _apply_some(self, noted: Sequence[AppendJob]) -> None:
        """Carry out one transaction, and report it together with the jobs in `noted`."""
        done = self._when_there_is_room(self._commit)
        jobs: list[ApplyJob] = []
        for part in done.parts:
            job = self._applies.popleft()
            if len(part.entries) < len(job.committed):
                job, rest = job.split(len(part.entries))
                self._applies.appendleft(rest)
            job.results += part.results
            job.begun_s, job.applied_s, job.durable_s = done.begun_s, done.applied_s, done.durable_s
            jobs.append(job)
        if any(job.rosters for job in jobs):
            # At a start, `take_identity` reads the membership before the log is applied again.
            self._when_there_is_room(self._sync_store)
        self._when_there_is_room(partial(self._log.applied, done.parts[-1].entries[-1].index))
        if done.checkpoint:
            self._machine.checkpoint(done.checkpoint)
        self._on_durable([*noted, *jobs], done.dns_changed, None)

    def _commit(self) -> _Transaction:
        machine = self._machine
        self._traces.begin()
        began = time.monotonic()
        with ExitStack() as until_committed, self._store.write() as txn:
            machine.begin(txn)
            parts, checkpoint = self._apply(txn, began + WRITER_APPLY_MS / 1000)
            dns_changed = machine.end(txn)
            whole = time.monotonic()
            until_committed.enter_context(self.disk_wait)
            self._log.sync()
        done = _Transaction(parts, checkpoint, dns_changed, began, whole, time.monotonic())
        apply_s, sync_s = done.applied_s - done.begun_s, done.durable_s - done.applied_s
        self.apply_seconds.note(apply_s)
        self._traces.durable(apply_s, sync_s)
        self._measured(apply_s, sync_s, commands=sum(len(part.entries) for part in parts))
        return done

    def _apply(self, txn: Txn, until_s: float) -> tuple[list[_Part], int]:
        """Apply committed entries, at least one, until `until_s` or up to a checkpoint. Returns the applied
        parts of the jobs, and the index of the checkpoint or 0."""
        parts: list[_Part] = []
        for job in self._applies:
            part = _Part([], [])
            parts.append(part)
            for entry in job.committed:
                part.entries.append(entry)
                if entry.kind is EntryKind.NORMAL and entry.data:
                    part.results.append(self._apply_entry(txn, entry))
                    if self._is_checkpoint(entry):
                        self._put_applied(txn, job, entry)
                        return parts, entry.index
                if time.monotonic() >= until_s:
                    self._put_applied(txn, job, entry)
                    return parts, 0
            self._put_applied(txn, job, job.committed[-1])
        return parts, 0

    def _is_checkpoint(self, entry: Entry) -> bool:
        checkpoint = self._machine.checkpoint_command
        return len(entry.data) == HEAD_BYTES + len(checkpoint) and entry.data.endswith(checkpoint)

    def _apply_entry(self, txn: Txn, entry: Entry) -> tuple[bytes, Any]:
        request_id, proposed_at_ms, command = open_envelope(entry.data)
        if command.startswith(MARKER):
            self._traces.saw_marker(command)
            return request_id, command
        result = self._machine.apply(txn, entry.index, proposed_at_ms, command)
        self._traces.saw_command(entry, request_id, result)
        return request_id, result

    def _measured(self, apply_s: float, sync_s: float, *, entries: int = 0, commands: int = 0) -> None:
        self.commit_seconds.note(sync_s)
        if apply_s + sync_s >= self._slow.threshold_s:
            self._slow.note(
                "commit",
                apply_s + sync_s,
                apply_ms=round(apply_s * 1000, 1),
                sync_ms=round(sync_s * 1000, 1),
                entries=entries,
                commands=commands,
            )

    def _put_applied(self, txn: Txn, job: ApplyJob, last: Entry) -> None:
        rosters = [roster for index, roster in job.rosters if index <= last.index]
        if rosters:
            self._log.put_roster(txn, rosters[-1])
        self._log.put_applied(txn, last.index, last.term)


def _is_awaited(job: AppendJob) -> bool:
    """Whether a vote or an acknowledgement of entries depends on this append."""
    unawaited = (MessageType.STORAGE_APPEND_RESP, None if job.entries else MessageType.APP_RESP)
    return any(message.type not in unawaited for message in job.responses)


def _is_awaited_by_others(job: AppendJob) -> bool:
    """Whether another member waits for this append."""
    return any(
        message.type is not MessageType.STORAGE_APPEND_RESP and message.to != message.sender
        for message in job.responses
    )


class _Part(NamedTuple):
    """The entries of one job that a transaction has applied."""

    entries: list[Entry]
    results: list[tuple[bytes, Any]]


class _Transaction(NamedTuple):
    """A committed transaction. Times are those of `time.monotonic`."""

    parts: list[_Part]
    """Of the first waiting jobs, in order."""
    checkpoint: int
    """The index of the checkpoint at its end, or 0."""
    dns_changed: bool
    begun_s: float
    applied_s: float
    durable_s: float


class AppliedTraces:
    """Remembers the announced request ids until their entries are applied and durable."""

    def __init__(self) -> None:
        self._coming: dict[bytes, str] = {}
        self._applied: list[tuple[bytes, Entry, str]] = []

    def begin(self) -> None:
        """A transaction begins, perhaps once more after it failed."""
        self._applied.clear()

    def saw_marker(self, command: bytes) -> None:
        if (trace := announced(command)) is not None:
            # The entry may never come.
            keep_latest(self._coming, trace.entry_id, trace.request_id, TRACES_WAITING)

    def saw_command(self, entry: Entry, entry_id: bytes, result: Any) -> None:
        if self._coming and entry_id in self._coming:
            self._applied.append((entry_id, entry, type(result).__name__))

    def durable(self, apply_s: float, sync_s: float) -> None:
        """The transaction is on disk."""
        for entry_id, entry, result in self._applied:
            log.info(
                "write applied",
                request_id=self._coming.pop(entry_id, ""),
                index=entry.index,
                term=entry.term,
                result=result,
                apply_ms=round(apply_s * 1000, 2),
                sync_ms=round(sync_s * 1000, 2),
            )
        self._applied.clear()
