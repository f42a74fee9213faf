"""A member fetches the leader's most recent snapshot offer."""

import asyncio
from unittest.mock import AsyncMock, Mock

from msgspec import msgpack

from aspen.raft.core.messages import Message, MessageType, Snapshot
from aspen.raft.core.roster import Roster
from aspen.raft.node.snapshots import Manifest, SnapshotReceiver, SnapshotReference
from aspen.state.store.environment import Store


async def test_offer_received_during_a_fetch_is_not_lost(tmp_path):
    answers = [msgpack.encode(Manifest(False)), msgpack.encode(Manifest(True)), b""]
    stream = Mock(send=AsyncMock(), receive=AsyncMock(side_effect=answers))
    received = asyncio.Queue()
    store = Store.open(tmp_path)
    intake = SnapshotReceiver(store, AsyncMock(return_value=stream), received.put_nowait)
    try:
        for offer_id in (b"withdrawn", b"valid"):
            reference = msgpack.encode(SnapshotReference(offer_id, 1, Roster()))
            intake.begin(Message(MessageType.SNAP, snapshot=Snapshot(reference)))
        assert (await asyncio.wait_for(received.get(), 30)).reference.offer_id == b"valid"
    finally:
        await intake.close()
        store.close()


async def test_a_new_leader_supersedes_a_transfer_without_progress(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.limits.SNAPSHOT_SUPERSEDE_MS", 10)
    answers = [msgpack.encode(Manifest(True)), b""]

    async def open_stream(node_id: int) -> Mock:
        if node_id == 1:
            await asyncio.Event().wait()  # the old leader never answers
        return Mock(send=AsyncMock(), receive=AsyncMock(side_effect=answers))

    store = Store.open(tmp_path)
    received = asyncio.Queue()
    intake = SnapshotReceiver(store, open_stream, received.put_nowait)
    try:
        for leader_id in (1, 2):
            reference = msgpack.encode(SnapshotReference(b"offer", leader_id, Roster()))
            intake.begin(Message(MessageType.SNAP, sender=leader_id, snapshot=Snapshot(reference)))
        assert (await asyncio.wait_for(received.get(), 30)).reference.node_id == 2
    finally:
        await intake.close()
        store.close()
