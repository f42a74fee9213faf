"""A member fetches the leader's most recent snapshot offer."""

import asyncio
import itertools
from unittest.mock import AsyncMock, Mock

from msgspec import msgpack

from aspen.raft.core.messages import Message, MessageType, Snapshot
from aspen.raft.core.roster import Roster
from aspen.raft.shell.snapshots import (
    FetchRequest,
    Manifest,
    SnapshotOffers,
    SnapshotReceiver,
    SnapshotReference,
)
from aspen.state.store.chunks import Position
from aspen.state.store.environment import Store
from tests.support.waiting import eventually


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


async def test_a_transfer_is_not_superseded_in_the_middle_of_a_slow_frame(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_SUPERSEDE_MS", 1)
    frames = asyncio.Queue()
    stream = Mock(send=AsyncMock(), receive=frames.get, moved_bytes=Mock(side_effect=itertools.count(1)))
    store = Store.open(tmp_path)
    intake = SnapshotReceiver(store, AsyncMock(return_value=stream), Mock())
    try:
        for offer_id in (b"slow", b"newer"):
            reference = msgpack.encode(SnapshotReference(offer_id, 1, Roster()))
            intake.begin(Message(MessageType.SNAP, snapshot=Snapshot(reference)))
        await eventually(lambda: stream.moved_bytes.call_count > 10)
        assert intake.incoming.reference.offer_id == b"slow"
    finally:
        await intake.close()
        store.close()


async def test_an_offer_lasts_while_the_member_takes_buffered_data(tmp_path, turn_clock):
    store = Store.open(tmp_path)
    withdrawn = []
    offers = SnapshotOffers(Mock(store=store, read_applied=lambda _: (1, 1, Roster())), 1, withdrawn.append)
    try:
        snapshot = offers.offer()
        offers.assign(Message(MessageType.SNAP, to=2, snapshot=snapshot))
        offer_id = msgpack.decode(snapshot.data, type=SnapshotReference).offer_id
        frames = asyncio.Queue()
        frames.put_nowait(msgpack.encode(FetchRequest(offer_id, Position())))
        moved_bytes = Mock(side_effect=itertools.count(step=100_000))
        stream = Mock(send=AsyncMock(), receive=frames.get, moved_bytes=moved_bytes)
        serving = asyncio.create_task(offers.serve(2, stream))
        await eventually(lambda: turn_clock(10) or moved_bytes.call_count > 12)
        offers.expire()
        assert not withdrawn
        moved_bytes.side_effect = lambda: 0
        await eventually(lambda: turn_clock(10) or serving.done())
        assert withdrawn == [2]
    finally:
        offers.close()
        store.close()


async def test_a_slow_snapshot_ends_its_transaction_and_can_still_resume(tmp_path, turn_clock, monkeypatch):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_RESUME_BYTES", 1_000_000)
    store = Store.open(tmp_path)
    with store.write() as txn:
        for number in range(6):  # Each of these is a chunk.
            txn.put(bytes([number]), bytes(300_000), db=store.tables["kv"])
    offers = SnapshotOffers(Mock(store=store, read_applied=lambda _: (1, 1, Roster())), 1, Mock())

    def readers():
        return sum(line.split()[-1].isdigit() for line in store.environment.readers().splitlines())

    async def fetch_from(sequence):
        request = msgpack.encode(FetchRequest(offer_id, Position(sequence)))
        stream = Mock(send=AsyncMock(), receive=AsyncMock(side_effect=[request, None]), moved_bytes=lambda: 0)
        await offers.serve(2, stream)
        return [call.args[0] for call in stream.send.call_args_list]

    try:
        readers_before = readers()
        offer_id = msgpack.decode(offers.offer().data, type=SnapshotReference).offer_id
        assert readers() == readers_before + 1
        await eventually(lambda: turn_clock(1) or readers() == readers_before, "the end of the transaction")
        manifest, *chunks, end = await fetch_from(0)
        assert len(chunks) == 6
        assert await fetch_from(3) == [manifest, *chunks[3:], end]
        assert await fetch_from(2) == [msgpack.encode(Manifest(offer_exists=False))]
    finally:
        offers.close()
        store.close()


async def test_a_new_leader_supersedes_a_transfer_without_progress(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.raft.shell.snapshots.SNAPSHOT_SUPERSEDE_MS", 10)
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
