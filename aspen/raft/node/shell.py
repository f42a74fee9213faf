"""Runs this node's `Driver` on an event loop, with the writer thread, snapshots, the network and real clocks.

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
from dataclasses import dataclass, field
from typing import Any

import structlog

from aspen.errors import DuplicateNodeError, InvariantViolation, StorageError
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import HardState, Message, MessageType
from aspen.raft.core.ports import AppendJob, Clock, Transport, WriteJob
from aspen.raft.core.rawnode import RawNode
from aspen.raft.node.commit_notices import CommitNotices
from aspen.raft.node.disk_faults import DiskFaults, StallDetector, is_disk_report
from aspen.raft.node.snapshots import Incoming, OpenStream, SnapshotOffers, SnapshotReceiver
from aspen.raft.node.storage import LocalRaftState, RaftStorage
from aspen.raft.node.writer import Install, Retention, StateMachine, StoreWriter
from aspen.telemetry.slow_log import SlowLog


def seconds_since_boot() -> float:
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


@dataclass(frozen=True, slots=True)
class Listeners:
    """Callbacks for the rest of the node. They are called on the event loop unless stated otherwise."""

    dns_changed: Callable[[], None]
    """Called on the writer thread, right after a commit that changed data visible to DNS."""
    progressed: Callable[[], None]
    """Called when the role, the leader, the membership or an index may have changed."""
    failed: Callable[[Exception], None]
    """Called once, after a fatal error."""
    replaced: Callable[[], None]
    """Called when a snapshot has replaced the state. The writer thread waits until this returns."""
    slow: SlowLog = field(default_factory=SlowLog)
    """The log for slow transactions of the writer thread."""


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
        self._log_storage = log_storage
        self._listeners = listeners
        self._wake_scheduled = False
        self._tick_timer: asyncio.TimerHandle | None = None
        self.heard_ms: dict[int, int] = {}
        """The time of each peer's last message on the driver's clock, by node ID."""
        self.now_s = time.monotonic  # uvloop's clock has only millisecond resolution.
        self.boot_s = seconds_since_boot
        self.wall_ms = clock.wall_ms
        self.refuses = machine.refuses
        self.progressed = listeners.progressed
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
            on_durable=self._written,
            on_installed=lambda install, switched: self._from_writer(self._switch, install, switched),
            on_no_room=lambda error: self._from_writer(self.driver.storage_full, error),
            on_failure=lambda error: self._from_writer(self.halt, error),
            slow=listeners.slow,
        )
        self._stalls = StallDetector(self.driver, self.writer, tick_ms)
        self._notices = CommitNotices(
            transport.send,
            self._loop.call_later,
            self.now_s,
            lambda: raw.raft.pending_conf_index > raw.raft.log.applied,
        )
        self.offers = SnapshotOffers(log_storage, self.driver.node_id, self.driver.snapshot_lost)
        self.intake = SnapshotReceiver(log_storage.store, open_stream, self._fetched)
        self.disk_faults = DiskFaults(self.driver, self.intake, transport.send)
        log_storage.offer_snapshot = self.offers.offer

    # --- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        self.writer.start()
        self._arm_tick(self.now_s())
        self.wake()

    async def stop(self) -> None:
        """Stop ticking, flush the queued jobs to disk, and fail the pending requests."""
        self._stop_traffic()
        await self.intake.close()
        if self.failure is None:
            await asyncio.to_thread(self.writer.stop)
        self.offers.close()
        self.driver.fail_requests()

    def _stop_traffic(self) -> None:
        self.driver.stopped = True
        self._notices.cancel()
        if self._tick_timer is not None:
            self._tick_timer.cancel()

    def _arm_tick(self, due_s: float) -> None:
        self._tick_timer = self._loop.call_at(due_s, self._guard, self._tick, due_s)

    def _tick(self, due_s: float) -> None:
        self._stalls.tick()
        self.disk_faults.tick()
        self._arm_tick(self.driver.tick(due_s))
        self.offers.expire()

    def _guard(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call `function`, and halt if it raises. The loop would just continue with an inconsistent core."""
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
        bug = None if isinstance(error, StorageError | DuplicateNodeError) else error
        self.log.critical("node_halted", error=str(error), exc_info=bug)
        self.driver.fail_requests()
        self._listeners.failed(error)

    # --- network ------------------------------------------------------------------------------

    def receive(self, message: Message) -> None:
        """Process a message from another member. The connection has authenticated `message.sender`."""
        self.heard_ms[message.sender] = self.driver.now_ms()
        if is_disk_report(message):
            self._guard(self._handle_disk_report, message)
            return
        self._notices.received(message)
        self._guard(self.driver.receive, message)
        if message.type is MessageType.APP_RESP and not message.reject:
            self._guard(self.offers.acknowledged, message.sender, message.index)

    def _handle_disk_report(self, report: Message) -> None:
        self.disk_faults.received(report)
        if report.sender in self.disk_faults.by_member:
            self.offers.cannot_persist(report.sender)

    def unreachable(self, node_id: int) -> None:
        """Report that messages to a member were lost."""
        if not self.driver.stopped:
            self._guard(self.driver.unreachable, node_id)
            self.offers.unreachable(node_id)

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if message.type is MessageType.SNAP:
                self.offers.assign(message)
        self._notices.pass_on(messages)

    def fetch(self, message: Message) -> None:
        self.intake.begin(message)

    def _fetched(self, incoming: Incoming) -> None:
        if not self.driver.fetched(incoming.message):
            self.log.info("snapshot_obsolete")
            self.intake.discard()

    # --- event loop ---------------------------------------------------------------------------

    def wake(self) -> None:
        if not self._wake_scheduled:
            self._wake_scheduled = True
            self._loop.call_soon(self._guard, self._run)

    def _run(self) -> None:
        self._wake_scheduled = False
        self.driver.run()

    # --- storage ------------------------------------------------------------------------------

    def store(self, job: WriteJob) -> None:
        if isinstance(job, AppendJob) and job.snapshot is not None:
            incoming = self.intake.incoming
            metadata = job.snapshot.metadata
            if incoming is None:
                raise InvariantViolation("the core accepted a snapshot that was not received")
            local_state = LocalRaftState(
                metadata.index, metadata.term, job.hard_state or HardState(), incoming.reference.roster
            )
            job.install = Install(incoming.environment, incoming.tables, incoming.folder, local_state)
        self.writer.submit(job)

    def _from_writer(self, function: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_soon_threadsafe(self._guard, function, *arguments)

    def _written(
        self, jobs: Sequence[WriteJob], dns_changed: bool, compacted_to: tuple[int, int] | None
    ) -> None:
        """Pass finished jobs to the event loop. This runs on the writer thread, after the commit."""
        if dns_changed:
            self._listeners.dns_changed()
        self._from_writer(self._durable, jobs, compacted_to)

    def _durable(self, jobs: Sequence[WriteJob], compacted_to: tuple[int, int] | None) -> None:
        for job in jobs:
            if isinstance(job, AppendJob):
                self._log_storage.durable(job.entries)
                if job.compaction is not None and not job.compaction.done():
                    job.compaction.set_result(compacted_to is not None)
        self.driver.stored(jobs)
        if not self.writer.report_processed.is_set():
            self.writer.report_processed.set()
        if compacted_to is not None:
            self._log_storage.compacted(*compacted_to)

    def _switch(self, install: Install, switched: threading.Event) -> None:
        """Switch the store to the environment of an installed snapshot, while the writer thread waits."""
        local_state = install.local_state
        try:
            self.offers.close()  # No transaction may remain open on the old environment.
            self._log_storage.store.switch(install.folder)
            self._log_storage.open_log(local_state.index)
            self.intake.incoming = None
            members = [member.node_id for member in local_state.roster.members]
            self.log.info("snapshot_installed", index=local_state.index, members=members)
            self._listeners.replaced()
        finally:
            switched.set()
        self.driver.installed(local_state.index, local_state.term, local_state.roster)
