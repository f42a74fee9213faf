"""Streams that share a connection with Raft frames: ordering, backpressure, closing and aborting."""

import asyncio

import pytest

from aspen.base.limits import NET_STREAMS, SNAPSHOT_FRAME_BYTES
from aspen.peers.streams import NET_STREAM_SEND_BYTES
from aspen.transport.quic.internals import NET_STREAM_WINDOW_BYTES
from tests.support.net.peers import FRAMES, assert_aborted, framed, soon
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

CHUNK = bytes(262_144)
KIND_FRAMES = b"\x01"  # The first byte of a stream of frames.


@pytest.fixture
async def ends(a, b):
    return await a.add_peer(b).open_stream_to(b)


async def send_all(stream, frames):
    for frame in frames:
        await stream.send(frame)


async def read_all(stream):
    frames = []
    while (frame := await stream.receive()) is not None:
        frames.append(frame)
    return frames


async def flood(stream, ahead=None):
    """Start an endless sender and return its task once it blocks. `ahead` collects the unread chunks."""
    ahead = [] if ahead is None else ahead

    async def send():
        while True:
            await stream.send(CHUNK)
            ahead.append(CHUNK)
            assert (len(ahead) - 1) * len(CHUNK) <= NET_STREAM_WINDOW_BYTES + NET_STREAM_SEND_BYTES

    task = asyncio.ensure_future(send())
    await eventually(lambda: (len(ahead) + 1) * len(CHUNK) >= NET_STREAM_WINDOW_BYTES + NET_STREAM_SEND_BYTES)
    return task


async def test_frames_of_any_size_arrive_in_order_in_both_directions(a, b, ends):
    near, far = ends
    frames = [b"", b"x", *(bytes([n]) * (n * 997) for n in range(60)), b""]
    await asyncio.gather(send_all(near, frames), send_all(far, frames))
    for stream in ends:
        assert [await stream.receive() for _ in frames] == frames

    largest = [bytes([n]) * SNAPSHOT_FRAME_BYTES for n in range(6)]
    reading = asyncio.ensure_future(read_all(far))
    await soon(send_all(near, largest))
    near.close()
    near.close()
    assert await soon(reading) == largest
    assert await far.receive() is None
    far.close()
    await eventually(lambda: a.resource_counts().streams == b.resource_counts().streams == 0)


async def test_slow_readers_block_their_senders_but_not_raft_frames(a, b):
    pairs = [(*await a.add_peer(b).open_stream_to(b), []) for _ in range(NET_STREAMS)]
    floods = [await flood(near, ahead) for near, _, ahead in pairs]
    for number in range(40):  # More than the connection's window in total.
        await a.deliver_to(b, bytes([number]) * 500_000)
    _, far, ahead = pairs[0]
    for _ in range(len(ahead) + 4):  # Include chunks that were blocked.
        assert await soon(far.receive()) == ahead.pop()
    assert [task.cancel() for task in floods] == [True] * NET_STREAMS  # All senders were still running.


async def test_raft_frames_do_not_wait_behind_bulk_data(a, b, ends):
    """A frame waits only for the bulk data that was already handed to QUIC."""
    near, far = ends
    reading = asyncio.ensure_future(read_all(far))
    overtaken = []
    sending = asyncio.ensure_future(send_all(near, [CHUNK] * 60))
    while not sending.done():
        arrived_bytes = b.received_bytes(far).arrived
        await a.deliver_to(b)
        overtaken.append(b.received_bytes(far).arrived - arrived_bytes)
    near.close()
    assert len(await soon(reading)) == 60
    assert len(overtaken) > 5
    assert max(overtaken) <= NET_STREAM_SEND_BYTES + 2 * len(CHUNK)


@pytest.mark.parametrize("how", ["closed", "dropped"])
async def test_connection_loss_aborts_both_ends(a, b, ends, how):
    near, far = ends
    receiving = asyncio.ensure_future(near.receive())
    sending = await flood(near)
    if how == "closed":
        await b.endpoint.close()
    else:
        a.channel.hang_up(b.id)
    for attempt in (sending, receiving, near.send(b"late"), read_all(far), far.send(b"late")):
        await assert_aborted(attempt)
    assert not a.resource_counts().streams


async def test_complete_data_is_readable_after_connection_loss(a, b, ends):
    near, far = ends
    await near.send(b"all of it")
    near.close()
    await eventually(lambda: not a.resource_counts().streams, "the end of the stream is acknowledged")
    await a.endpoint.close()
    await eventually(lambda: not b.endpoint.connections())
    assert await read_all(far) == [b"all of it"]
    await assert_aborted(far.send(b"late"))


async def test_abort_raises_at_the_other_end_and_keeps_the_connection(a, b, ends):
    near, far = ends
    await near.send(CHUNK)
    sending = await flood(far)
    near.abort()
    await assert_aborted(sending)
    await a.deliver_to(b)  # This frame arrives after the reset.
    await assert_aborted(far.receive())
    far.close()
    await eventually(lambda: a.resource_counts().streams == b.resource_counts().streams == 0)
    assert [connection.dialled for connection in a.endpoint.connections()] == [True]


async def test_aborted_stream_releases_its_flow_control_credit(a, b, ends):
    (near, far) = ends
    lost = []
    a.tap(lambda wire, datagram, to: wire(datagram, to) if len(datagram) < 1000 else lost.append(datagram))
    await near.send(CHUNK)
    await eventually(lambda: lost)
    near.abort()
    await assert_aborted(far.receive())
    window = b.received_bytes(far)
    assert window.used > window.arrived + 10_000  # Both sides count the bytes that never arrived.
    assert window.freed == window.used


async def test_closing_with_data_unread_stops_the_sender(a, b, ends):
    near, far = ends
    sending = await flood(far)
    await near.send(b"enough")
    near.close()
    await assert_aborted(sending, "stopped reading")
    assert await read_all(far) == [b"enough"]  # This direction ends cleanly.
    await assert_aborted(near.receive())
    await assert_aborted(near.send(b"late"))
    far.close()
    await eventually(lambda: a.resource_counts().streams == b.resource_counts().streams == 0)


async def test_stream_closes_when_its_handler_returns_and_aborts_when_it_raises(start_peer, a):
    async def serve(peer, stream):
        request = await stream.receive()
        await stream.send(b"answer")
        if request == b"fail":
            raise ConnectionError("no luck")

    b = await start_peer(2, on_stream=serve)
    good, bad = [await a.add_peer(b).channel.open_stream(b.id) for _ in range(2)]
    await good.send(b"work")
    assert await soon(read_all(good)) == [b"answer"]
    await bad.send(b"fail")
    await assert_aborted(read_all(bad))
    good.close()
    bad.close()
    await eventually(lambda: a.resource_counts().streams == b.resource_counts().streams == 0)


async def test_streams_are_aborted_without_a_handler(start_peer, a):
    b = await start_peer(2, on_stream=None)
    await assert_aborted((await a.add_peer(b).channel.open_stream(b.id)).receive())


async def test_stream_limit_applies_only_to_concurrent_streams(a, b):
    pairs = [await a.add_peer(b).open_stream_to(b) for _ in range(NET_STREAMS)]
    await assert_aborted(a.channel.open_stream(b.id), "already open")
    for _ in range(5 * NET_STREAMS):
        for stream in pairs.pop(0):
            stream.close()
        await eventually(lambda: b.resource_counts().streams < NET_STREAMS)
        pairs.append(await a.open_stream_to(b))
        await pairs[-1][0].send(b"hello")
        assert await pairs[-1][1].receive() == b"hello"


async def test_stream_to_an_unreachable_peer_times_out(a, b, nowhere, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.NET_DIAL_MS", 200)
    await assert_aborted(a.channel.open_stream(b.id), "no route")
    a.book.add(b.id, nowhere, "manual")
    await assert_aborted(a.channel.open_stream(b.id))
    await assert_aborted(a.channel.open_stream(a.id))
    waiting = asyncio.ensure_future(a.channel.open_stream(b.id))
    await asyncio.sleep(0)
    await a.endpoint.close()
    await assert_aborted(waiting)


# --- Misbehaving members ----------------------------------------------------------------------------


@pytest.fixture
async def raw_member(b, raw_client):
    return await (await raw_client(b)).authenticate()


async def test_streams_beyond_the_limit_are_reset(b, raw_member):
    for stream_id in range(4, 4 * NET_STREAMS + 8, 4):
        raw_member.write(stream_id, KIND_FRAMES)
    assert await soon(raw_member.resets.get()) == 4 * NET_STREAMS + 4
    await eventually(lambda: b.opened.qsize() == NET_STREAMS)
    raw_member.write(4, framed(b"the others go on"))
    assert await (await b.opened.get())[1].receive() == b"the others go on"


async def test_streams_of_unknown_kinds_or_stopped_before_their_data_are_ignored(b, raw_member):
    raw_member.write(4, b"\x7fwhat is this?")
    assert await soon(raw_member.resets.get()) == 4
    release = raw_member.write_delayed(8, KIND_FRAMES + framed(b"a question"))
    raw_member.quic.stop_stream(8, 0)
    raw_member.protocol.transmit()
    assert await soon(raw_member.resets.get()) == 8
    release()  # The data arrives after STOP_SENDING.
    for frame in (b"a frame", b"another one"):  # After two round trips, a stream handler would have run.
        raw_member.write(FRAMES, framed(frame))
        assert await b.next_frame() == frame
    assert b.opened.empty()


async def test_oversized_or_truncated_frame_aborts_its_stream(b, raw_member):
    raw_member.write(4, KIND_FRAMES + (SNAPSHOT_FRAME_BYTES + 1).to_bytes(4, "big"))
    await assert_aborted((await b.opened.get())[1].receive(), "exceeds the limit")
    assert await soon(raw_member.resets.get()) == 4
    raw_member.write(8, KIND_FRAMES + b"\x00\x00\x00\x09short", ends=True)
    await assert_aborted((await b.opened.get())[1].receive(), "in the middle of a frame")
