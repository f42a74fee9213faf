"""Detects stalls of the local disk, and tracks which members have a disk fault.

A member whose disk is full or stalled still responds to heartbeats, so the other members can't detect the
fault themselves. The affected member therefore reports the fault to all members, not only to the leader. It
repeats the report for as long as the fault lasts, because reports expire.

A report is a HEARTBEAT_RESP with term 0 and the fault in `reject_hint`. The Raft core never sends such a
message, and ignores it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import Final

import structlog

from aspen.base import limits
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import Message, MessageType
from aspen.raft.shell.snapshots import SnapshotReceiver
from aspen.raft.shell.writer import StoreWriter

log = structlog.get_logger("aspen.raft")

# The disk counts as stalled when a write or fsync takes `_DISK_STALL_ELECTIONS` times the minimum election
# timeout, or `DISK_STALL_MIN_MS` if that is longer.
_DISK_STALL_ELECTIONS: Final = 3
DISK_STALL_MIN_MS: Final = 2_000

# A member with a disk fault reports it to the other members at this interval.
DISK_REPORT_MS: Final = 1_000


class DiskFault(StrEnum):
    FULL = "full"
    STALLED = "stalled"


_WIRE_CODES: Final[Mapping[DiskFault | None, int]] = {None: 0, DiskFault.FULL: 1, DiskFault.STALLED: 2}
_FAULTS_BY_CODE: Final = {code: fault for fault, code in _WIRE_CODES.items()}


def is_disk_report(message: Message) -> bool:
    return message.term == 0 and message.type is MessageType.HEARTBEAT_RESP


class StallDetector:
    """Notifies the driver when the writer thread has waited too long for the disk, and when the wait ends.

    It counts ticks instead of reading a clock, so that a pause of the whole process isn't mistaken for a
    stall.
    """

    def __init__(self, driver: Driver, writer: StoreWriter, tick_ms: float) -> None:
        self._driver = driver
        self._writer = writer
        election_ms = driver.raw.raft.config.election_ticks * tick_ms
        stall_ms = max(_DISK_STALL_ELECTIONS * election_ms, DISK_STALL_MIN_MS)
        self._stall_ticks = stall_ms / tick_ms
        self._wait_id = 0
        self._waited_ticks = 0

    def tick(self) -> None:
        # The writer numbers its waits for the disk, and 0 means that it isn't waiting. The same number on
        # consecutive ticks means that one wait is still going on.
        wait_id = self._writer.disk_wait.current
        if wait_id and wait_id == self._wait_id:
            self._waited_ticks += 1
        else:
            self._wait_id = wait_id
            self._waited_ticks = 0
        # The disk can also block the thread outside `disk_wait`, for example in a page fault.
        is_stuck = self._writer.busy_ms > limits.WRITER_STUCK_MS
        is_stalled = self._waited_ticks >= self._stall_ticks or is_stuck
        if is_stalled == self._driver.disk.stalled:
            return
        if is_stalled:
            self._driver.storage_stalled()
        else:
            self._driver.storage_responds()


class DiskFaults:
    """Reports this node's disk fault, and collects the reports of the other members."""

    def __init__(
        self, driver: Driver, snapshot_receiver: SnapshotReceiver, send: Callable[[Sequence[Message]], None]
    ) -> None:
        self.by_member: dict[int, DiskFault] = {}
        """The current fault of each affected member, including this node, by node ID."""
        self._driver = driver
        self._snapshot_receiver = snapshot_receiver
        self._send = send
        self._reported_ms: dict[int, int] = {}
        """The time at which each fault in `by_member` was last reported."""
        self._healthy_at_ms = driver.now_ms()

    def tick(self) -> None:
        """Report this node's fault when it changes and while it lasts, and expire old reports."""
        own_id = self._driver.node_id
        now_ms = self._driver.now_ms()
        fault = self.own_fault()
        if fault is None:
            self._healthy_at_ms = now_ms
        is_repeat_due = now_ms - self._reported_ms.get(own_id, now_ms) >= DISK_REPORT_MS
        if is_repeat_due or fault is not self.by_member.get(own_id):
            self._set_fault(own_id, fault)
            self._send_report(fault)
        for node_id, reported_ms in list(self._reported_ms.items()):
            # A report expires after the same time after which a member counts as unreachable.
            if now_ms - reported_ms > limits.NET_MEMBER_TIMEOUT_MS:
                self._set_fault(node_id, None)

    def on_report(self, report: Message) -> None:
        if self._driver.roster.member(report.sender) is None:
            return
        # A newer version may report a fault that this version doesn't know. Treat it as a stall.
        fault = _FAULTS_BY_CODE.get(report.reject_hint, DiskFault.STALLED)
        if fault is not self.by_member.get(report.sender):
            if fault is None:
                log.info("member_disk_recovered", node_id=report.sender)
            else:
                log.warning("member_disk_fault", node_id=report.sender, fault=fault.value)
        self._set_fault(report.sender, fault)

    def own_fault_ms(self) -> int:
        """Return how long this node's fault has lasted, or 0 if it has none."""
        return self._driver.now_ms() - self._healthy_at_ms if self._driver.node_id in self.by_member else 0

    def own_fault(self) -> DiskFault | None:
        if self._driver.disk.full is not None or self._snapshot_receiver.is_out_of_space:
            return DiskFault.FULL
        return DiskFault.STALLED if self._driver.disk.stalled else None

    def _send_report(self, fault: DiskFault | None) -> None:
        own_id = self._driver.node_id
        code = _WIRE_CODES[fault]
        self._send(
            [
                Message(MessageType.HEARTBEAT_RESP, to=member.node_id, sender=own_id, reject_hint=code)
                for member in self._driver.roster.members
                if member.node_id != own_id
            ]
        )

    def _set_fault(self, node_id: int, fault: DiskFault | None) -> None:
        if fault is None:
            self.by_member.pop(node_id, None)
            self._reported_ms.pop(node_id, None)
        else:
            self.by_member[node_id] = fault
            self._reported_ms[node_id] = self._driver.now_ms()
        self._driver.raw.raft.disk_faults = frozenset(self.by_member)
