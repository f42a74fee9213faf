"""The *shell* of a real node: it performs the I/O that the sans-IO Raft `Driver` requests.

It connects the driver to the event loop, the clocks, the network, snapshot transfers and the writer thread.

The driver is called only on the event loop's thread. If a call raises an exception, because an invariant is
violated or the log is unreadable, the node immediately stops all Raft traffic. A broken leader must not
prevent the election of a new one.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Any

import structlog

from aspen.base.linux import CLOCK_BOOTTIME
from aspen.base.telemetry.slow_log import SlowLog
from aspen.errors import DuplicateNodeError, InvariantViolation, StorageError
from aspen.raft.core import refill
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import HardState, Message, MessageType
from aspen.raft.core.ports import AppendJob, Clock, Transport, WriteJob
from aspen.raft.core.rawnode import RawNode
from aspen.raft.shell.commit_notices import CommitNotices
from aspen.raft.shell.disk_faults import DiskFaults, StallDetector, is_disk_report
from aspen.raft.shell.refill import Refiller
from aspen.raft.shell.snapshots import IncomingSnapshot, OpenStream, SnapshotOffers, SnapshotReceiver
from aspen.raft.shell.storage import LocalRaftState, RaftStorage
from aspen.raft.shell.writer import Retention, SnapshotInstall, StateMachine, StoreWriter


def seconds_since_boot() -> float:
    """Return a monotonic time that, where the platform allows it, includes time spent in suspend."""
    return time.clock_gettime(CLOCK_BOOTTIME)


@dataclass(frozen=True, slots=True)
class Listeners:
    """Callbacks for the rest of the node. They are called on the event loop unless stated otherwise."""

    on_dns_changed: Callable[[], None]
    """Called on the writer thread, right after a commit that changed data visible to DNS."""
    on_progress: Callable[[], None]
    """Called when the role, the leader, the membership or an index may have changed."""
    on_failure: Callable[[Exception], None]
    """Called once, after a fatal error."""
    on_state_replaced: Callable[[], None]
    """Called when a snapshot has replaced the state. The writer thread waits until this returns."""
    slow_log: SlowLog = field(default_factory=SlowLog)
    """The log for slow transactions of the writer thread."""
    on_snapshot_fetched: Callable[[IncomingSnapshot], None] | None = None
    """Called before a snapshot may be installed."""


class NodeShell:
    """Implements `aspen.raft.core.ports.Shell`. It must be created on the event loop that will run it."""

    log = structlog.get_logger("aspen.raft")

    def __init__(
        self,
        *,
        raw: RawNode,
        endpoint_id: bytes,
        log_storage: RaftStorage,
        machine: StateMachine,
        transport: Transport,
        clock: Clock,
        tick_ms: float,
        retention: Retention,
        listeners: Listeners,
        open_stream: OpenStream,
    ) -> None:
        self.failure: Exception | None = None
        """The fatal error that stopped the node, if any."""
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        """The context of `_run`. What its listeners start must not belong to the request that woke it."""
        self._log_storage = log_storage
        self._listeners = listeners
        self._wake_scheduled = False
        self._tick_timer: asyncio.TimerHandle | None = None
        self.last_message_ms: dict[int, int] = {}
        """The time of each peer's last message on the driver's clock, by node ID."""
        self.leader_commit_index = 0
        """The commit index in the latest append. The core's own never exceeds the entries that it has."""
        # These attributes implement methods of the `Shell` protocol.
        self.now_s = time.monotonic  # uvloop's clock has only millisecond resolution.
        self.boot_s = seconds_since_boot
        self.wall_ms = clock.wall_ms
        self.refuses = machine.refuses
        self.progressed = listeners.on_progress
        self.driver = Driver(
            raw,
            self,
            endpoint_id=endpoint_id,
            roster=log_storage.roster,
            tick_s=tick_ms / 1000,
            incarnation=os.urandom(8),
        )
        self.writer = StoreWriter(
            log_storage.store,
            log_storage,
            machine,
            retention,
            on_durable=self._on_jobs_written,
            on_installed=lambda install, switched: self._call_on_loop(self._switch_store, install, switched),
            on_no_room=lambda error: self._call_on_loop(self.driver.storage_full, error),
            on_failure=lambda error: self._call_on_loop(self.halt, error),
            slow=listeners.slow_log,
        )
        self._stall_detector = StallDetector(self.driver, self.writer, tick_ms)
        self._commit_notices = CommitNotices(
            transport.send,
            self._loop.call_later,
            self.now_s,
            is_membership_changing=lambda: raw.raft.pending_conf_index > raw.raft.log.applied,
        )
        self.offers = SnapshotOffers(log_storage, self.driver.node_id, self.driver.snapshot_lost)
        self.snapshot_receiver = SnapshotReceiver(log_storage.store, open_stream, self._on_snapshot_fetched)
        self.refiller = Refiller(self.driver, self.writer, self.snapshot_receiver)
        self.disk_faults = DiskFaults(self.driver, self.snapshot_receiver, transport.send)
        log_storage.offer_snapshot = self.offers.offer

    # --- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        self.writer.start()
        self._schedule_tick(self.now_s())
        self.wake()

    async def stop(self) -> None:
        """Stop ticking, flush the queued jobs to disk, and fail the pending requests."""
        self._stop_traffic()
        await self.snapshot_receiver.close()
        if self.failure is None:
            await asyncio.to_thread(self.writer.stop)
        self.offers.close()
        self.driver.fail_requests()

    def _stop_traffic(self) -> None:
        self.driver.stopped = True
        self._commit_notices.cancel()
        if self._tick_timer is not None:
            self._tick_timer.cancel()

    def _schedule_tick(self, due_s: float) -> None:
        self._tick_timer = self._loop.call_at(due_s, self._call_or_halt, self._tick, due_s)

    def _tick(self, due_s: float) -> None:
        self._stall_detector.tick()
        self.disk_faults.tick()
        self._schedule_tick(self.driver.tick(due_s))
        self.offers.expire()

    def _call_or_halt(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call `function`, and halt if it raises, because the core may then be inconsistent."""
        try:
            function(*arguments)
        except Exception as error:
            self.halt(error)

    def halt(self, error: Exception) -> None:
        """Stop all Raft traffic immediately, and make the node shut down with `error`."""
        if self.failure is not None:
            return
        self.failure = error
        self._stop_traffic()
        self.writer.stop_soon()
        # Expected errors are logged without a traceback.
        exc_info = None if isinstance(error, StorageError | DuplicateNodeError) else error
        self.log.critical("node_halted", error=str(error), exc_info=exc_info)
        self.driver.fail_requests()
        self._listeners.on_failure(error)

    # --- network ------------------------------------------------------------------------------

    def receive(self, message: Message) -> None:
        """Process a message from another member. The connection has authenticated `message.sender`."""
        self.last_message_ms[message.sender] = self.driver.now_ms()
        if is_disk_report(message):
            self._call_or_halt(self._handle_disk_report, message)
            return
        self._commit_notices.on_message(message)
        self._call_or_halt(self.driver.receive, message)
        if message.type is MessageType.APP:
            self.leader_commit_index = message.commit
        elif message.type is MessageType.APP_RESP and not message.reject:
            self._call_or_halt(self.offers.on_acknowledged, message.sender, message.index)

    def _handle_disk_report(self, report: Message) -> None:
        self.disk_faults.on_report(report)
        if report.sender in self.disk_faults.by_member:
            self.offers.on_disk_fault(report.sender)

    def on_unreachable(self, node_id: int) -> None:
        """Report that messages to a member were lost."""
        if not self.driver.stopped:
            self._call_or_halt(self.driver.unreachable, node_id)
            self.offers.on_unreachable(node_id)

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if message.type is MessageType.SNAP:
                self.offers.assign(message)
        self._commit_notices.send_or_delay(messages)

    def fetch(self, message: Message) -> None:
        self.snapshot_receiver.begin(message)

    def _on_snapshot_fetched(self, incoming: IncomingSnapshot) -> None:
        on_snapshot_fetched = self._listeners.on_snapshot_fetched
        if on_snapshot_fetched is not None:
            on_snapshot_fetched(incoming)
        if self.refiller.claim(incoming):
            return
        is_needed = self.driver.fetched(incoming.message)
        if not is_needed:
            self.log.info("snapshot_obsolete")
            self.snapshot_receiver.discard()

    # --- event loop ---------------------------------------------------------------------------

    def wake(self) -> None:
        if not self._wake_scheduled:
            self._wake_scheduled = True
            self._loop.call_soon(self._call_or_halt, self._run, context=self._context)

    def _run(self) -> None:
        self._wake_scheduled = False
        self.driver.run()

    # --- storage ------------------------------------------------------------------------------

    def store(self, job: WriteJob) -> None:
        if isinstance(job, AppendJob) and job.snapshot is not None:
            incoming = self.snapshot_receiver.incoming
            metadata = job.snapshot.metadata
            if incoming is None:
                raise InvariantViolation("the core accepted a snapshot that was not received")
            local_state = LocalRaftState(
                metadata.index, metadata.term, job.hard_state or HardState(), incoming.reference.roster
            )
            job.install = SnapshotInstall(incoming.environment, incoming.tables, incoming.folder, local_state)
            incoming.is_installing = True
        self.writer.submit(job)

    def _call_on_loop(self, function: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_soon_threadsafe(self._call_or_halt, function, *arguments)

    def _on_jobs_written(
        self, jobs: Sequence[WriteJob], dns_changed: bool, compacted_to: tuple[int, int] | None
    ) -> None:
        """Pass finished jobs to the event loop. This runs on the writer thread, after the commit."""
        if dns_changed:
            self._listeners.on_dns_changed()
        self._call_on_loop(self._complete_jobs, jobs, compacted_to)

    def _complete_jobs(self, jobs: Sequence[WriteJob], compacted_to: tuple[int, int] | None) -> None:
        for job in jobs:
            if isinstance(job, AppendJob):
                self._log_storage.on_durable(job.entries)
                if job.compaction is not None and not job.compaction.done():
                    job.compaction.set_result(compacted_to is not None)
        self.driver.stored(jobs)
        self.writer.on_report_processed()
        if compacted_to is not None:
            self._log_storage.on_compacted(*compacted_to)

    def _switch_store(self, install: SnapshotInstall, switched: threading.Event) -> None:
        """Switch the store to the environment of an installed snapshot, while the writer thread waits."""
        local_state = install.local_state
        try:
            self.offers.close()  # No transaction may remain open on the old environment.
            self._log_storage.store.switch(install.folder)
            # After a refill, the core still asks for the entries up to the snapshot, so they must be kept.
            applied = self._log_storage.applied_on_writer if install.keeps_log else local_state.index
            self._log_storage.open_log(applied)
            self.writer.resume_applying()
            self.snapshot_receiver.incoming = None
            members = [member.node_id for member in local_state.roster.members]
            self.log.info("snapshot_installed", index=local_state.index, members=members)
            self._listeners.on_state_replaced()
        finally:
            switched.set()
        refill.note_installed(self.driver, local_state.term)
        if install.superseded:
            self.driver.stored(install.superseded)
        if not install.keeps_log:
            self.driver.installed(local_state.index, local_state.term, local_state.roster)
