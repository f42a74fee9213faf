"""The writer thread, which performs all writes to the Raft log and the store while a node is running.

The driver submits two ordered streams of jobs: entries to append to the log (`AppendJob`) and committed
entries to apply (`ApplyJob`). In each iteration, the thread first writes all queued appends with one fsync
and reports them to the driver. It then applies as many commands as fit into `WRITER_APPLY_MS` in one LMDB
transaction, and reports those too. Jobs that arrive while the thread waits for the disk share the next fsync,
which gives group commit without a timer.

Appends have priority and transactions are short, so a node with a large backlog to apply still acknowledges
new entries in time, whether it is a follower or the leader.

After a failed fsync the node stops, because it can't know which data the kernel has discarded. A full disk is
different: nothing was written, so the thread retries, and reports no jobs until there is space again.

A command that can't be applied may have met a damaged store. The thread then goes on appending, but holds
back all entries to apply until a snapshot replaces the state. It does the same during a refill.

A hung disk returns no error. The thread therefore sets a flag while it waits for the disk (`DiskWait`), and
the event loop monitors that flag. When idle, the thread probes the disk, so that a fault is detected without
a write too. It does so only every few minutes, because each probe wears the disk.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import structlog

from aspen.base.ratelimit import keep_latest
from aspen.base.telemetry.histogram import Histogram
from aspen.base.telemetry.slow_log import SlowLog
from aspen.errors import StorageFull, invariant
from aspen.raft.core.messages import Entry, EntryKind, HardState, MessageType
from aspen.raft.core.ports import (
    HEAD_BYTES,
    MARKER,
    AppendJob,
    ApplyJob,
    WriteJob,
    decode_trace_marker,
    open_envelope,
)
from aspen.raft.shell.storage import LocalRaftState, RaftStorage, move_log
from aspen.state.store.environment import Store, Txn, make_current, write_to
from aspen.state.store.integrity import may_be_damage

log = structlog.get_logger("aspen.raft")

# The ID of a traced request can arrive before the Raft log entry that it belongs to. At most this many IDs
# are buffered until their entries arrive.
_TRACES_WAITING: Final = 1_024
# Time budget for applying commands in one transaction. The remaining commands go into the next one.
WRITER_APPLY_MS: Final = 500

# An idle node probes its disk at this interval, so that it reports a stall within five minutes.
DISK_PROBE_MS: int = 280_000  # not `Final`, because tests change it

# At this interval, the writer checks that its log hasn't been deleted, and whether the store is idle.
WRITER_TICK_MS: int = 1_000  # not `Final`, because tests change it

# While the disk is full, a failed write is retried at this interval.
RAFT_DISK_FULL_RETRY_MS: int = 500  # not `Final`, because tests change it

# Before it applies commands, the writer waits up to this long for the event loop to send acknowledgements.
WRITER_YIELD_MS: Final = 5


class StateMachine(Protocol):
    """The replicated state machine.

    The writer thread calls its methods within a write transaction. Only `refuses` may be called from any
    thread.
    """

    def refuses(self, data: bytes) -> str | None:
        """Return the reason why a command is invalid, or None. The result must depend only on `data`."""
        ...

    def begin(self, txn: Txn) -> None: ...

    def apply(self, txn: Txn, index: int, proposed_at_ms: int, data: bytes) -> Any:
        """Apply one committed command deterministically, and return the result for its proposer."""
        ...

    @property
    def checkpoint_command(self) -> bytes:
        """The command for a state hash check. It ends the transaction, so that the state can be hashed."""
        ...

    def checkpoint(self, index: int) -> None:
        """Start a state hash check. This is called while `index` is the last applied entry."""
        ...

    def end(self, txn: Txn) -> bool:
        """Finish the transaction, and return True if it changed anything that DNS answers depend on."""
        ...


@dataclass(frozen=True, slots=True)
class SnapshotInstall:
    """A received snapshot in a separate LMDB environment, and the local Raft state to store with it."""

    environment: Any
    tables: dict[str, Any]
    folder: str
    local_state: LocalRaftState
    keeps_log: bool = False
    """True for a refill (`aspen.raft.core.refill`)."""
    superseded: list[ApplyJob] = field(default_factory=list)
    """The jobs that were held back, and whose entries the snapshot contains. The writer fills this in."""


class Retention(NamedTuple):
    """How much of the applied log is retained for members that lag."""

    entries: int
    size_bytes: int
    """The maximum size on disk. If the log is larger, fewer than `entries` entries are retained."""


_STOP: Final = None
"""The queue item that makes the thread exit."""


class _StoppedWhileFull(Exception):
    """The node is stopping while the disk is full. Queued jobs are unacknowledged and can be dropped."""


class _ApplyFailed(Exception):
    """A transaction was aborted for a reason that may lie in the store's content."""


class DiskWait:
    """A context manager that the writer thread enters while it waits for the disk.

    Applying commands and installing a snapshot don't count as waiting, because they can take a long time on a
    healthy node too.
    """

    def __init__(self) -> None:
        self._count = 0
        self.current = 0
        """The sequence number of the current wait, or 0 if there is none. Any thread may read it."""

    def begin(self) -> None:
        self._count += 1
        self.current = self._count

    def end(self) -> None:
        self.current = 0

    def __enter__(self) -> None:
        self.begin()

    def __exit__(self, *_: object) -> None:
        self.end()


class StoreWriter:
    """Owns the writer thread, which reports through these callbacks:

    - `on_durable` receives the finished jobs, a flag that says whether DNS answers may have changed, and the
      (index, term) up to which the log was compacted, if it was. A job that spans several transactions is
      split and reported in parts.
    - `on_installed` must switch the store to the new environment and then set the event.
    - `on_no_room` reports a full disk. The next `on_durable` means that there is space again.
    - `on_failure` reports a fatal error.
    """

    def __init__(
        self,
        store: Store,
        log: RaftStorage,
        machine: StateMachine,
        retention: Retention,
        *,
        on_durable: Callable[[Sequence[WriteJob], bool, tuple[int, int] | None], None],
        on_installed: Callable[[SnapshotInstall, threading.Event], None],
        on_no_room: Callable[[StorageFull], None],
        on_failure: Callable[[Exception], None],
        slow: SlowLog,
    ) -> None:
        self._store = store
        self._storage = log
        self._machine = machine
        self._retention = retention
        self._on_durable = on_durable
        self._on_installed = on_installed
        self._on_no_room = on_no_room
        self._on_failure = on_failure
        self._slow_log = slow
        self._traces = AppliedTraces()
        self._is_stopping = False
        self._jobs: queue.SimpleQueue[WriteJob | None] = queue.SimpleQueue()
        # These jobs have been dequeued but aren't finished yet.
        self._appends: list[AppendJob] = []
        self._applies: deque[ApplyJob] = deque()
        self._pending_install: AppendJob | None = None
        """A snapshot to install once all earlier jobs are finished. Until then, no more jobs are dequeued."""
        self._stop_dequeued = False
        self.survives_damage = False
        """Set by an owner that watches `apply_error`. Otherwise, such an error is fatal."""
        # Each of the next three holds back the entries to apply, until a snapshot is installed.
        self.is_on_hold = False
        self.has_no_state = False
        self.apply_error: Exception | None = None
        self._refilled_index = 0
        """The state already contains the entries up to this index."""
        # The context names the node in the log, also in the callbacks that the thread passes to the loop.
        self._writer_thread = threading.Thread(
            target=copy_context().run, args=(self._run,), name="aspen-writer", daemon=True
        )
        self._busy_since: float | None = None
        self._ticked_at_s = self._disk_used_at_s = time.monotonic()
        self.disk_wait = DiskWait()
        self._awaited_report = threading.Lock()
        """Locked until the event loop has processed a report. An `Event` would take much longer."""
        self.apply_seconds = Histogram()
        """The time spent applying the commands of each transaction."""
        self.commit_seconds = Histogram()
        """The time spent committing each transaction or writing to the log."""

    def start(self) -> None:
        self._writer_thread.start()

    @property
    def alive(self) -> bool:
        return self._writer_thread.is_alive()

    @property
    def busy_ms(self) -> float:
        """The duration of the current disk operation so far, or 0 if there is none or the disk is full."""
        since = self._busy_since
        return 0.0 if since is None else (time.monotonic() - since) * 1000

    def submit(self, job: WriteJob) -> None:
        """Queue a job. The driver limits the number of jobs in flight (`RAFT_BATCHES_IN_FLIGHT`)."""
        if isinstance(job, ApplyJob):
            job.handed_s = time.monotonic()
        self._jobs.put(job)

    def on_report_processed(self) -> None:
        """Call this on the event loop after each `on_durable` report."""
        if self._awaited_report.locked():
            self._awaited_report.release()

    def stop_soon(self) -> None:
        """Make the thread exit after it has finished the queued jobs, or dropped them if the disk is full."""
        self._is_stopping = True
        self._jobs.put(_STOP)

    def stop(self) -> None:
        """Call `stop_soon` and wait for the thread to exit."""
        self.stop_soon()
        self._writer_thread.join()

    def _run(self) -> None:
        try:
            while self._dequeue_jobs():
                self._tick()
                has_work = self._has_work()
                if self._pending_install is not None and not has_work:
                    job = self._pending_install
                    self._pending_install = None
                    self._install(job.install)
                    self._appends.append(job)
                elif has_work:
                    self._write_and_apply()
                elif time.monotonic() - self._disk_used_at_s >= DISK_PROBE_MS / 1000:
                    self._retry_while_full(self._probe)
                    # Report an empty list of jobs. If the disk was full, this signals that it has space
                    # again.
                    self._on_durable([], False, None)
        except _StoppedWhileFull:
            pass
        except Exception as error:
            self._on_failure(error)

    def _tick(self) -> None:
        now_s = time.monotonic()
        if now_s - self._ticked_at_s >= WRITER_TICK_MS / 1000:
            self._ticked_at_s = now_s
            with self.disk_wait:
                self._storage.check_not_deleted()
            self._store.idle_reads.tick()

    def _can_apply(self) -> bool:
        is_held_back = self.is_on_hold or self.has_no_state or self.apply_error is not None
        return bool(self._applies) and not is_held_back

    def _has_work(self) -> bool:
        return bool(self._appends) or self._can_apply()

    def _dequeue_jobs(self) -> bool:
        """Dequeue all waiting jobs. If there is no work, block until a job arrives or a tick is due.

        Return False if all jobs are finished and the thread should exit.
        """
        while self._pending_install is None and not self._stop_dequeued:
            if self._has_work() and self._jobs.empty():
                break
            try:
                job = self._jobs.get(timeout=WRITER_TICK_MS / 1000)
            except queue.Empty:
                break
            if job is _STOP:
                self._stop_dequeued = True
            elif isinstance(job, ApplyJob):
                self._applies.append(job)
            elif job.install is not None:
                self._pending_install = job
            else:
                self._appends.append(job)
        has_work = self._has_work() or self._pending_install is not None
        return has_work or not self._stop_dequeued

    def _retry_while_full[R](self, operation: Callable[[], R]) -> R:
        """Return the result of `operation`, retrying while the disk is full. Raises `_StoppedWhileFull`."""
        is_reported = False
        while True:
            try:
                self._busy_since = self._disk_used_at_s = time.monotonic()
                return operation()
            except StorageFull as error:
                if not is_reported:
                    self._on_no_room(error)
                    is_reported = True
                time.sleep(RAFT_DISK_FULL_RETRY_MS / 1000)
                if self._is_stopping:
                    raise _StoppedWhileFull from None
            finally:
                self._busy_since = None

    def _probe(self) -> None:
        with self.disk_wait:
            self._storage.probe()

    def _sync_store(self) -> None:
        with self.disk_wait:
            self._store.sync()

    def _install(self, install: SnapshotInstall) -> None:
        index = install.local_state.index
        invariant(index >= self._storage.applied_on_writer, "a snapshot would set the state back")
        with closing(install.environment):
            self._retry_while_full(partial(self._make_current, install))
        if install.keeps_log:
            self._refilled_index = index
        else:
            install.superseded.extend(self._applies)
            self._applies.clear()
        switched = threading.Event()
        self._on_installed(install, switched)
        switched.wait()

    def resume_applying(self) -> None:
        """End every hold. Call this from `on_installed`."""
        self.is_on_hold = False
        self.has_no_state = False
        self.apply_error = None

    def _make_current(self, install: SnapshotInstall) -> None:
        """Make a received snapshot durable, then atomically make its environment the current one."""
        with write_to(install.environment) as txn:
            self._storage.put_installed(txn, install.tables, install.local_state)
        folder = self._store.data_dir / install.folder
        move_log(install.environment, install.tables, folder)
        if install.keeps_log:
            self._storage.share_log_with(folder)
        install.environment.sync(True)
        make_current(self._store.data_dir, install.folder)

    def _write_and_apply(self) -> None:
        """Write all queued appends, then apply one transaction. Report each step when it is done."""
        compactions: list[AppendJob] = []
        unreported: list[AppendJob] = []
        will_apply = self._can_apply()
        if self._appends:
            # In a single-member cluster, most appends have no response that must wait for them to be durable.
            # Their fsync is deferred to `_apply_and_commit`, so that the disk writes them while their
            # commands are being applied.
            sync_now = not will_apply or any(map(_needs_immediate_sync, self._appends))
            self._retry_while_full(partial(self._write_appends, sync=sync_now))
            compactions = [job for job in self._appends if job.compaction is not None]
            unreported = [job for job in self._appends if job.compaction is None]
            self._appends.clear()
            if sync_now:
                # Let the event loop send the acknowledgements now. Otherwise this thread would hold the GIL,
                # and the leader would get them only after the commands are applied.
                should_yield = will_apply and any(map(_has_remote_response, unreported))
                if should_yield:
                    self._awaited_report.acquire(blocking=False)
                self._on_durable(unreported, False, None)
                if should_yield:
                    self._awaited_report.acquire(timeout=WRITER_YIELD_MS / 1000)
                unreported = []
        if will_apply:
            # Appends that no response depends on are reported together with the applied entries.
            self._apply_batch(unreported)
        # A requested compaction ignores the number of entries that are normally retained.
        keep_entries = 0 if compactions else self._retention.entries
        with self.disk_wait:
            compacted_to = self._storage.compact(keep_entries, self._retention.size_bytes)
        if compacted_to or compactions:
            self._on_durable(compactions, False, compacted_to)

    def _write_appends(self, *, sync: bool) -> None:
        """Write all queued appends to the log. Where they overlap, the later append wins."""
        began_s = time.monotonic()
        hard_state: HardState | None = None
        entries: list[Entry] = []
        for job in self._appends:
            hard_state = job.hard_state or hard_state
            if entries and job.entries and job.entries[0].index <= entries[-1].index:
                entries = [entry for entry in entries if entry.index < job.entries[0].index]
            entries += job.entries
        with self.disk_wait:
            self._storage.write(hard_state, entries, sync=sync)
        self._record_timing(apply_s=0.0, sync_s=time.monotonic() - began_s, entries=len(entries))

    def _apply_batch(self, unreported: Sequence[AppendJob]) -> None:
        """Apply one transaction, and report it together with the appends in `unreported`."""
        try:
            transaction = self._retry_while_full(self._apply_and_commit)
        except _ApplyFailed:
            self._retry_while_full(self._storage.sync)
            self._on_durable(unreported, False, None)
            return
        jobs: list[ApplyJob] = []
        for part in transaction.parts:
            job = self._applies.popleft()
            if len(part.entries) < len(job.committed):
                job, rest = job.split(len(part.entries))
                self._applies.appendleft(rest)
            job.results += part.results
            job.begun_s = transaction.begun_s
            job.applied_s = transaction.applied_s
            job.durable_s = transaction.durable_s
            jobs.append(job)
        if any(job.rosters for job in jobs):
            # Sync membership changes now, because `load_node_identity` reads them at startup before the log
            # is replayed. Besides, a node that forgot one might need the vote of a member that is gone.
            self._retry_while_full(self._sync_store)
        last_entry = transaction.parts[-1].entries[-1]
        self._retry_while_full(partial(self._storage.on_applied, last_entry.index))
        if transaction.hash_check_index:
            self._machine.checkpoint(transaction.hash_check_index)
        self._on_durable([*unreported, *jobs], transaction.dns_changed, None)

    def _apply_and_commit(self) -> _Transaction:
        machine = self._machine
        self._traces.begin()
        began_s = time.monotonic()
        try:
            with self._store.write() as txn:
                machine.begin(txn)
                parts, hash_check_index = self._apply(txn, began_s + WRITER_APPLY_MS / 1000)
                dns_changed = machine.end(txn)
                applied_s = time.monotonic()
                # The wait covers the log's fsync and the commit at the end of this block.
                self.disk_wait.begin()
                self._storage.sync()
        except Exception as error:
            if not (self.survives_damage and may_be_damage(error)):
                raise
            log.error("apply_failed", error=repr(error))
            self.apply_error = error
            raise _ApplyFailed from error
        finally:
            self.disk_wait.end()
        transaction = _Transaction(parts, hash_check_index, dns_changed, began_s, applied_s, time.monotonic())
        apply_s = transaction.applied_s - transaction.begun_s
        sync_s = transaction.durable_s - transaction.applied_s
        self.apply_seconds.observe(apply_s)
        self._traces.log_applied(apply_s, sync_s)
        self._record_timing(apply_s, sync_s, commands=sum(len(part.entries) for part in parts))
        return transaction

    def _apply(self, txn: Txn, until_s: float) -> tuple[list[_JobPart], int]:
        """Apply at least one committed entry, and continue until `until_s` or a state hash check.

        Return the applied part of each job, and the index of the state hash check or 0.
        """
        parts: list[_JobPart] = []
        for job in self._applies:
            part = _JobPart()
            parts.append(part)
            for entry in job.committed:
                part.entries.append(entry)
                if entry.kind is EntryKind.NORMAL and entry.data and entry.index > self._refilled_index:
                    part.results.append(self._apply_entry(txn, entry))
                    if self._is_hash_check(entry):
                        self._put_applied(txn, job, entry)
                        return parts, entry.index
                if time.monotonic() >= until_s:
                    self._put_applied(txn, job, entry)
                    return parts, 0
            self._put_applied(txn, job, job.committed[-1])
        return parts, 0

    def _is_hash_check(self, entry: Entry) -> bool:
        command = self._machine.checkpoint_command
        return len(entry.data) == HEAD_BYTES + len(command) and entry.data.endswith(command)

    def _apply_entry(self, txn: Txn, entry: Entry) -> tuple[bytes, Any]:
        request_id, proposed_at_ms, command = open_envelope(entry.data)
        if command.startswith(MARKER):  # A marker isn't applied. Its proposer gets the marker as the result.
            self._traces.record_marker(command)
            return request_id, command
        result = self._machine.apply(txn, entry.index, proposed_at_ms, command)
        self._traces.record_command(entry, request_id, result)
        return request_id, result

    def _record_timing(self, apply_s: float, sync_s: float, *, entries: int = 0, commands: int = 0) -> None:
        self.commit_seconds.observe(sync_s)
        if apply_s + sync_s >= self._slow_log.threshold_s:
            self._slow_log.record(
                "commit",
                apply_s + sync_s,
                apply_ms=round(apply_s * 1000, 1),
                sync_ms=round(sync_s * 1000, 1),
                entries=entries,
                commands=commands,
            )

    def _put_applied(self, txn: Txn, job: ApplyJob, last: Entry) -> None:
        if last.index <= self._refilled_index:
            return
        rosters = [roster for index, roster in job.rosters if index <= last.index]
        if rosters:
            self._storage.put_roster(txn, rosters[-1])
        self._storage.put_applied(txn, last.index, last.term)


def _needs_immediate_sync(job: AppendJob) -> bool:
    """Return True if a vote or an acknowledgement of entries depends on this append."""
    # Two kinds of response needn't wait for the fsync. STORAGE_APPEND_RESP only notifies the local core, and
    # the APP_RESP of a job without entries acknowledges nothing new.
    exempt_types = (MessageType.STORAGE_APPEND_RESP, None if job.entries else MessageType.APP_RESP)
    return any(message.type not in exempt_types for message in job.responses)


def _has_remote_response(job: AppendJob) -> bool:
    """Return True if another member is waiting for this append."""
    return any(
        message.type is not MessageType.STORAGE_APPEND_RESP and message.to != message.sender
        for message in job.responses
    )


class _JobPart:
    """The entries of one job that a transaction has applied."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.results: list[tuple[bytes, Any]] = []


class _Transaction(NamedTuple):
    """A committed transaction. The timestamps come from `time.monotonic`."""

    parts: list[_JobPart]
    """The applied part of each job that the transaction reached, in queue order."""
    hash_check_index: int
    """The index of the state hash check that ended the transaction, or 0."""
    dns_changed: bool
    begun_s: float
    applied_s: float
    durable_s: float


class AppliedTraces:
    """Logs when traced writes are applied.

    A traced write is preceded in the log by a marker with the ID of its HTTP request. This class keeps that
    ID until the write is durable.
    """

    def __init__(self) -> None:
        self._request_ids: dict[bytes, str] = {}
        self._applied: list[tuple[bytes, Entry, str]] = []

    def begin(self) -> None:
        """Start a transaction, discarding what a failed attempt has recorded."""
        self._applied.clear()

    def record_marker(self, command: bytes) -> None:
        if (trace := decode_trace_marker(command)) is not None:
            # The traced entry may never arrive, so the map must be bounded.
            keep_latest(self._request_ids, trace.entry_id, trace.request_id, _TRACES_WAITING)

    def record_command(self, entry: Entry, entry_id: bytes, result: Any) -> None:
        if self._request_ids and entry_id in self._request_ids:
            self._applied.append((entry_id, entry, type(result).__name__))

    def log_applied(self, apply_s: float, sync_s: float) -> None:
        """Log the traced writes of the transaction, which is now durable."""
        for entry_id, entry, result in self._applied:
            log.info(
                "write_applied",
                request_id=self._request_ids.pop(entry_id, ""),
                index=entry.index,
                term=entry.term,
                result=result,
                apply_ms=round(apply_s * 1000, 2),
                sync_ms=round(sync_s * 1000, 2),
            )
        self._applied.clear()
