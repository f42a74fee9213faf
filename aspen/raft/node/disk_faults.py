"""Detects that this node's disk has stalled, and tracks which members can't persist.

A member whose disk is full or stalled still answers heartbeats, so the others can't tell by themselves. It
therefore reports its fault to every member, not only to the leader, and repeats the report while the fault
lasts. A report that isn't repeated expires.

A report is a HEARTBEAT_RESP of term 0 with the fault in `reject_hint`. No Raft core sends such a message, and
the cores of all released versions ignore it, so it is safe in a cluster of mixed versions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import Final

import structlog

from aspen import limits
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import Message, MessageType
from aspen.raft.node.snapshots import SnapshotIntake
from aspen.raft.node.writer import StoreWriter

log = structlog.get_logger("aspen.raft")


class DiskFault(StrEnum):
    FULL = "full"
    STALLED = "stalled"


_WIRE_CODES: Final[Mapping[DiskFault | None, int]] = {None: 0, DiskFault.FULL: 1, DiskFault.STALLED: 2}
_FAULTS: Final = {code: fault for fault, code in _WIRE_CODES.items()}


def is_disk_report(message: Message) -> bool:
    return message.term == 0 and message.type is MessageType.HEARTBEAT_RESP


class StallDetector:
    """Tells the driver when the writer thread's wait for the disk is overdue, and when it has ended.

    It counts ticks instead of reading a clock, so that a pause of the whole process is not taken for a stall.
    """

    def __init__(self, driver: Driver, writer: StoreWriter, tick_ms: float) -> None:
        self._driver = driver
        self._writer = writer
        election_ms = driver.raw.raft.config.election_ticks * tick_ms
        stall_ms = max(limits.DISK_STALL_ELECTIONS * election_ms, limits.DISK_STALL_MIN_MS)
        self._stall_ticks = stall_ms / tick_ms
        self._wait = 0
        self._waited_ticks = 0

    def tick(self) -> None:
        wait = self._writer.disk_wait.current
        if wait and wait == self._wait:
            self._waited_ticks += 1
        else:
            self._wait = wait
            self._waited_ticks = 0
        # The disk can also block the thread where it doesn't expect to wait, as in a page fault.
        is_stuck = self._writer.busy_ms > limits.WRITER_STUCK_MS
        is_stalled = self._waited_ticks >= self._stall_ticks or is_stuck
        if is_stalled == self._driver.disk.stalled:
            return
        if is_stalled:
            self._driver.storage_stalled()
        else:
            self._driver.storage_responds()


class DiskFaults:
    """The disk faults of all members, as far as this node knows them."""

    def __init__(
        self, driver: Driver, intake: SnapshotIntake, send: Callable[[Sequence[Message]], None]
    ) -> None:
        self.by_member: dict[int, DiskFault] = {}
        """Node id → fault of each member that can't persist, this node included."""
        self._driver = driver
        self._intake = intake
        self._send = send
        self._reported_ms: dict[int, int] = {}
        """Node id → when each fault in `by_member` was last reported."""

    def tick(self) -> None:
        """Report this node's fault when it changes and while it lasts, and expire old reports."""
        own_id = self._driver.node_id
        now_ms = self._driver.now_ms()
        fault = self._own_fault()
        is_due = now_ms - self._reported_ms.get(own_id, now_ms) >= limits.DISK_REPORT_MS
        if is_due or fault is not self.by_member.get(own_id):
            self._note(own_id, fault)
            self._report(fault)
        for node_id, reported_ms in list(self._reported_ms.items()):
            if now_ms - reported_ms > limits.NET_SILENT_MS:
                self._note(node_id, None)

    def received(self, report: Message) -> None:
        if self._driver.roster.member(report.sender) is None:
            return
        # A later version may report kinds of faults that this one doesn't know.
        fault = _FAULTS.get(report.reject_hint, DiskFault.STALLED)
        if fault is not self.by_member.get(report.sender):
            if fault is None:
                log.info("member_disk_recovered", node_id=report.sender)
            else:
                log.warning("member_disk_fault", node_id=report.sender, fault=fault.value)
        self._note(report.sender, fault)

    def _own_fault(self) -> DiskFault | None:
        if self._driver.disk.full is not None or self._intake.lacks_room:
            return DiskFault.FULL
        return DiskFault.STALLED if self._driver.disk.stalled else None

    def _report(self, fault: DiskFault | None) -> None:
        own_id = self._driver.node_id
        code = _WIRE_CODES[fault]
        self._send(
            [
                Message(MessageType.HEARTBEAT_RESP, to=member.node_id, sender=own_id, reject_hint=code)
                for member in self._driver.roster.members
                if member.node_id != own_id
            ]
        )

    def _note(self, node_id: int, fault: DiskFault | None) -> None:
        if fault is None:
            self.by_member.pop(node_id, None)
            self._reported_ms.pop(node_id, None)
        else:
            self.by_member[node_id] = fault
            self._reported_ms[node_id] = self._driver.now_ms()
        self._driver.raw.raft.disk_faults = frozenset(self.by_member)
