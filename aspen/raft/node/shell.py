"""Runs this node's `Driver` on an event loop, with the writer thread, the snapshots, the network and real
clocks.

All calls of the driver are made on the loop's thread. If one raises, because an invariant is broken or the
log can't be read, the node falls silent at once: a leader that can't go on must not keep others from leading.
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
from aspen.raft.node.snapshots import Incoming, OpenStream, SnapshotIntake, SnapshotOffers
from aspen.raft.node.storage import Installed, RaftStorage
from aspen.raft.node.writer import Install, Retention, StateMachine, StoreWriter
from aspen.telemetry.slow_log import SlowLog


def seconds_since_boot() -> float:
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


@dataclass(frozen=True, slots=True)
class Listeners:
    """Callbacks for the rest of the node. They are called on the event loop unless stated otherwise."""

    dns_changed: Callable[[], None]
    """On the writer thread, right after a commit that changed what DNS can see."""
    progressed: Callable[[], None]
    """Role, leader, members or an index may have changed."""
    failed: Callable[[Exception], None]
    """Once, when the node can't go on."""
    replaced: Callable[[], None]
    """A snapshot has replaced the state; the writer thread waits until this returns."""
    slow: SlowLog = field(default_factory=SlowLog)
    """Of the writer thread's transactions."""


class NodeShell:
    """Implements `aspen.raft.core.ports.Shell`. Create it on the loop it is to run on."""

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
        """Why the node has stopped by itself."""
        self._loop = asyncio.get_running_loop()
        self._log_storage = log_storage
        self._listeners = listeners
        self._wake_scheduled = False
        self._tick_timer: asyncio.TimerHandle | None = None
        self.heard_ms: dict[int, int] = {}
        """Node id → time of its last message, on the driver's clock."""
        self.now_s = time.monotonic  # uvloop's own clock has milliseconds only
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
        self.intake = SnapshotIntake(log_storage.store, open_stream, self._fetched)
        self.disk_faults = DiskFaults(self.driver, self.intake, transport.send)
        log_storage.offer_snapshot = self.offers.offer

    # --- life ---------------------------------------------------------------------------------

    def start(self) -> None:
        self.writer.start()
        self._arm_tick(self.now_s())
        self.wake()

    async def stop(self) -> None:
        """Stop ticking, make durable what is queued, and fail what still waits."""
        self._fall_silent()
        await self.intake.close()
        if self.failure is None:
            await asyncio.to_thread(self.writer.stop)
        self.offers.close()
        self.driver.fail_requests()

    def _fall_silent(self) -> None:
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

    def _guard(self, act: Callable[..., Any], *arguments: Any) -> None:
        """Call the driver. The loop would only log an exception, and go on with a core left half way."""
        try:
            act(*arguments)
        except Exception as error:
            self.halt(error)

    def halt(self, error: Exception) -> None:
        """Fall silent at once, and have the node stop with this error."""
        if self.failure is not None:
            return
        self.failure = error
        self._fall_silent()
        self.writer.stop_soon()
        bug = None if isinstance(error, StorageError | DuplicateNodeError) else error
        self.log.critical("this node stops", error=str(error), exc_info=bug)
        self.driver.fail_requests()
        self._listeners.failed(error)

    # --- network ------------------------------------------------------------------------------

    def receive(self, message: Message) -> None:
        """A message of the member that it names as its sender, proven by the connection."""
        self.heard_ms[message.sender] = self.driver.now_ms()
        if is_disk_report(message):
            self._guard(self._take_disk_report, message)
            return
        self._notices.received(message)
        self._guard(self.driver.receive, message)
        if message.type is MessageType.APP_RESP and not message.reject:
            self._guard(self.offers.acknowledged, message.sender, message.index)

    def _take_disk_report(self, report: Message) -> None:
        self.disk_faults.received(report)
        if report.sender in self.disk_faults.by_member:
            self.offers.cannot_persist(report.sender)

    def unreachable(self, node_id: int) -> None:
        """Messages to a member were lost."""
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
            self.log.info("the snapshot is not needed any more")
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
            incoming, metadata = self.intake.incoming, job.snapshot.metadata
            if incoming is None:
                raise InvariantViolation("the core took in a snapshot that was not received")
            own = Installed(
                metadata.index, metadata.term, job.hard_state or HardState(), incoming.reference.roster
            )
            job.install = Install(incoming.environment, incoming.tables, incoming.folder, own)
        self.writer.submit(job)

    def _from_writer(self, act: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_soon_threadsafe(self._guard, act, *arguments)

    def _written(self, jobs: Sequence[WriteJob], dns_changed: bool, cut: tuple[int, int] | None) -> None:
        """On the writer thread, after the commit."""
        if dns_changed:
            self._listeners.dns_changed()
        self._from_writer(self._durable, jobs, cut)

    def _durable(self, jobs: Sequence[WriteJob], cut: tuple[int, int] | None) -> None:
        for job in jobs:
            if isinstance(job, AppendJob):
                self._log_storage.durable(job.entries)
                if job.compaction is not None and not job.compaction.done():
                    job.compaction.set_result(cut is not None)
        self.driver.stored(jobs)
        if not self.writer.report_taken.is_set():
            self.writer.report_taken.set()
        if cut is not None:
            self._log_storage.compacted(*cut)

    def _switch(self, install: Install, switched: threading.Event) -> None:
        """Read from the environment that a snapshot was installed in. The writer waits meanwhile."""
        own = install.own
        try:
            self.offers.close()  # no transaction of the old environment may be open
            self._log_storage.store.switch(install.folder)
            self._log_storage.open_log(own.index)
            self.intake.incoming = None
            self.log.info(
                "snapshot installed", index=own.index, members=[m.node_id for m in own.roster.members]
            )
            self._listeners.replaced()
        finally:
            switched.set()
        self.driver.installed(own.index, own.term, own.roster)
