"""Carries out a refill on a real node. `aspen.raft.core.refill` has the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aspen.base import limits
from aspen.raft.core import refill
from aspen.raft.core.driver import Driver
from aspen.raft.core.messages import HardState, Message, MessageType, Snapshot
from aspen.raft.core.ports import AppendJob
from aspen.raft.shell.snapshots import IncomingSnapshot, SnapshotReceiver
from aspen.raft.shell.storage import LocalRaftState
from aspen.raft.shell.writer import SnapshotInstall, StoreWriter


class RefillFailed(Exception):
    """The state is unchanged, and the refill can be tried again."""


class Refiller:
    def __init__(self, driver: Driver, writer: StoreWriter, receiver: SnapshotReceiver) -> None:
        self._driver = driver
        self._writer = writer
        self._receiver = receiver
        self._message: Message | None = None
        self._fetched: IncomingSnapshot | None = None

    async def run(self, source_id: int, request_offer: Callable[[int], Awaitable[Snapshot]]) -> None:
        """Replace the state with that of another member. Raises `RefillFailed`.

        `request_offer` asks that member for a snapshot at or beyond an index. Cancel this only at shutdown.
        """
        self._writer.is_on_hold = True
        try:
            oldest_index = refill.oldest_usable_index(self._driver)
            snapshot = await request_offer(oldest_index)
            if snapshot.metadata.index < oldest_index:
                raise RefillFailed("the snapshot is older than this node's state")
            incoming = await self._fetch(source_id, snapshot)
            await self._wait_for_log(snapshot.metadata.index)
        except RefillFailed:
            self._writer.is_on_hold = False
            self._driver.append(AppendJob())  # An empty job wakes the writer thread.
            raise
        await self._install(incoming, snapshot)

    def claim(self, incoming: IncomingSnapshot) -> bool:
        """Take a snapshot that has been fetched. Return False if it is an ordinary one, for the core."""
        if incoming.message is not self._message:
            return False
        self._fetched = incoming
        return True

    async def _fetch(self, source_id: int, snapshot: Snapshot) -> IncomingSnapshot:
        if self._receiver.incoming is not None or not self._writer.is_on_hold:
            raise RefillFailed("a snapshot from the leader came first")
        self._message = Message(MessageType.SNAP, sender=source_id, snapshot=snapshot)
        self._receiver.begin(self._message)
        while (incoming := self._own_transfer()) is not None:
            if incoming is self._fetched:
                return incoming
            await _pause()
        raise RefillFailed("the snapshot could not be fetched")

    def _own_transfer(self) -> IncomingSnapshot | None:
        incoming = self._receiver.incoming
        return incoming if incoming is not None and incoming.message is self._message else None

    async def _wait_for_log(self, index: int) -> None:
        deadline_ms = self._driver.now_ms() + limits.REPAIR_STEP_MS
        while not refill.can_install(self._driver, index):
            if self._driver.now_ms() > deadline_ms:
                self._receiver.discard()
                raise RefillFailed("this node's log has not caught up with the snapshot")
            await _pause()

    async def _install(self, incoming: IncomingSnapshot, snapshot: Snapshot) -> None:
        metadata = snapshot.metadata
        # The hard state stays in the log files.
        local_state = LocalRaftState(metadata.index, metadata.term, HardState(), incoming.reference.roster)
        install = SnapshotInstall(
            incoming.environment, incoming.tables, incoming.folder, local_state, keeps_log=True
        )
        incoming.is_installing = True
        self._driver.append(AppendJob(install=install))
        while self._receiver.incoming is incoming:
            await _pause()


async def _pause() -> None:
    await asyncio.sleep(limits.REPAIR_POLL_MS / 1000)
