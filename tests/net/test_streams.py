"""Streams beside the Raft frames: both ways, in order, with back-pressure, and cut without a doubt."""

import asyncio

import pytest

from aspen.limits import NET_STREAM_SEND_BYTES, NET_STREAM_WINDOW_BYTES, NET_STREAMS, SNAPSHOT_FRAME_BYTES
from tests.support.net.peers import FRAMES, framed, is_cut, soon, until

CHUNK = bytes(262_144)
KIND_FRAMES = b"\x01"  # what a stream of frames begins with


@pytest.fixture
async def ends(a, b):
    return await a.knows(b).opens(b)


async def send_all(stream, frames):
    for frame in frames:
        await stream.send(frame)


async def read_all(stream):
    frames = []
    while (frame := await stream.receive()) is not None:
        frames.append(frame)
    return frames


async def flood(stream, ahead=None):
    """A task that sends for ever, once it is held up. `ahead` has a chunk for each that wasn't read."""
    ahead = [] if ahead is None else ahead

    async def send():
        while True:
            await stream.send(CHUNK)
            ahead.append(CHUNK)
            assert (len(ahead) - 1) * len(CHUNK) <= NET_STREAM_WINDOW_BYTES + NET_STREAM_SEND_BYTES

    task = asyncio.ensure_future(send())
    await until(lambda: (len(ahead) + 1) * len(CHUNK) >= NET_STREAM_WINDOW_BYTES + NET_STREAM_SEND_BYTES)
    return task


async def test_frames_of_any_size_go_both_ways_in_order_to_a_clean_end(a, b, ends):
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
    await until(lambda: a.holds().streams == b.holds().streams == 0)


async def test_slow_readers_hold_up_their_senders_and_no_raft_frames(a, b):
    pairs = [(*await a.knows(b).opens(b), []) for _ in range(NET_STREAMS)]
    floods = [await flood(near, ahead) for near, _, ahead in pairs]
    for number in range(40):  # more than the window of the connection
        await a.tells(b, bytes([number]) * 500_000)
    _, far, ahead = pairs[0]
    for _ in range(len(ahead) + 4):  # what was held up, too
        assert await soon(far.receive()) == ahead.pop()
    assert [task.cancel() for task in floods] == [True] * NET_STREAMS  # none has ended


async def test_raft_frames_do_not_wait_behind_bulk_data(a, b, ends):
    """No more of it arrives while a frame is under way than QUIC had been handed already."""
    near, far = ends
    reading, overtaken = asyncio.ensure_future(read_all(far)), []
    sending = asyncio.ensure_future(send_all(near, [CHUNK] * 60))
    while not sending.done():
        arrived_bytes = b.received_bytes(far).arrived
        await a.tells(b)
        overtaken.append(b.received_bytes(far).arrived - arrived_bytes)
    near.close()
    assert len(await soon(reading)) == 60
    assert len(overtaken) > 5
    assert max(overtaken) <= NET_STREAM_SEND_BYTES + 2 * len(CHUNK)


@pytest.mark.parametrize("how", ["closed", "dropped"])
async def test_a_lost_connection_cuts_both_ends(a, b, ends, how):
    near, far = ends
    receiving = asyncio.ensure_future(near.receive())
    sending = await flood(near)
    if how == "closed":
        await b.endpoint.close()
    else:
        a.channel.hang_up(b.id)
    for attempt in (sending, receiving, near.send(b"late"), read_all(far), far.send(b"late")):
        await is_cut(attempt)
    assert not a.holds().streams


async def test_what_arrived_whole_before_the_connection_was_lost_is_still_read(a, b, ends):
    near, far = ends
    await near.send(b"all of it")
    near.close()
    await until(lambda: not a.holds().streams, "its end is acknowledged")
    await a.endpoint.close()
    await until(lambda: not b.endpoint.connections())
    assert await read_all(far) == [b"all of it"]
    await is_cut(far.send(b"late"))


async def test_an_aborted_stream_raises_at_the_other_end_and_the_connection_stays(a, b, ends):
    near, far = ends
    await near.send(CHUNK)
    sending = await flood(far)
    near.abort()
    await is_cut(sending)
    await a.tells(b)  # behind the reset
    await is_cut(far.receive())
    far.close()
    await until(lambda: a.holds().streams == b.holds().streams == 0)
    assert [each.dialled for each in a.endpoint.connections()] == [True]


async def test_what_a_cut_leaves_behind_does_not_use_up_the_window(a, b, ends):
    (near, far), lost = ends, []
    a.tap(lambda wire, datagram, to: wire(datagram, to) if len(datagram) < 1000 else lost.append(datagram))
    await near.send(CHUNK)
    await until(lambda: lost)
    near.abort()
    await is_cut(far.receive())
    window = b.received_bytes(far)
    assert window.used > window.arrived + 10_000  # never arrived, and counted by both sides
    assert window.freed == window.used


async def test_closing_with_data_unread_stops_the_sender(a, b, ends):
    near, far = ends
    sending = await flood(far)
    await near.send(b"enough")
    near.close()
    await is_cut(sending, "stopped reading")
    assert await read_all(far) == [b"enough"]  # this direction has a clean end
    await is_cut(near.receive())
    await is_cut(near.send(b"late"))
    far.close()
    await until(lambda: a.holds().streams == b.holds().streams == 0)


async def test_a_receiver_that_returns_closes_its_stream_and_one_that_fails_cuts_it(station, a):
    async def serve(peer, stream):
        request = await stream.receive()
        await stream.send(b"answer")
        if request == b"fail":
            raise ConnectionError("no luck")

    b = await station(2, on_stream=serve)
    good, bad = [await a.knows(b).channel.open_stream(b.id) for _ in range(2)]
    await good.send(b"work")
    assert await soon(read_all(good)) == [b"answer"]
    await bad.send(b"fail")
    await is_cut(read_all(bad))
    good.close()
    bad.close()
    await until(lambda: a.holds().streams == b.holds().streams == 0)


async def test_a_node_that_expects_no_streams_cuts_them(station, a):
    b = await station(2, on_stream=None)
    await is_cut((await a.knows(b).channel.open_stream(b.id)).receive())


async def test_few_streams_are_open_at_one_time_and_many_after_each_other(a, b):
    pairs = [await a.knows(b).opens(b) for _ in range(NET_STREAMS)]
    await is_cut(a.channel.open_stream(b.id), "already open")
    for _ in range(5 * NET_STREAMS):
        for stream in pairs.pop(0):
            stream.close()
        await until(lambda: b.holds().streams < NET_STREAMS)
        pairs.append(await a.opens(b))
        await pairs[-1][0].send(b"hello")
        assert await pairs[-1][1].receive() == b"hello"


async def test_a_stream_to_a_peer_that_cannot_be_reached_fails_in_time(a, b, nowhere, monkeypatch):
    monkeypatch.setattr("aspen.limits.NET_DIAL_MS", 200)
    await is_cut(a.channel.open_stream(b.id), "no route")
    a.book.add(b.id, nowhere, "manual")
    await is_cut(a.channel.open_stream(b.id))
    await is_cut(a.channel.open_stream(a.id))
    waiting = asyncio.ensure_future(a.channel.open_stream(b.id))
    await asyncio.sleep(0)
    await a.endpoint.close()
    await is_cut(waiting)


# --- members that misbehave -----------------------------------------------------------------------


@pytest.fixture
async def rude(b, stranger):
    return await (await stranger(b)).joins()


async def test_a_member_that_opens_too_many_streams_is_refused_them(b, rude):
    for stream_id in range(4, 4 * NET_STREAMS + 8, 4):
        rude.write(stream_id, KIND_FRAMES)
    assert await soon(rude.resets.get()) == 4 * NET_STREAMS + 4
    await until(lambda: b.opened.qsize() == NET_STREAMS)
    rude.write(4, framed(b"the others go on"))
    assert await (await b.opened.get())[1].receive() == b"the others go on"


async def test_streams_of_unknown_kinds_or_stopped_before_their_data_are_ignored(b, rude):
    rude.write(4, b"\x7fwhat is this?")
    assert await soon(rude.resets.get()) == 4
    arrives = rude.holds_back(8, KIND_FRAMES + framed(b"a question"))
    rude.quic.stop_stream(8, 0)
    rude.protocol.transmit()
    assert await soon(rude.resets.get()) == 8
    arrives()  # it was overtaken
    for frame in (b"a frame", b"another one"):  # by then a task for a stream would have run
        rude.write(FRAMES, framed(frame))
        assert await b.hears() == frame
    assert b.opened.empty()


async def test_a_frame_that_is_too_large_or_cut_short_cuts_its_stream(b, rude):
    rude.write(4, KIND_FRAMES + (SNAPSHOT_FRAME_BYTES + 1).to_bytes(4, "big"))
    await is_cut((await b.opened.get())[1].receive(), "exceeds the limit")
    assert await soon(rude.resets.get()) == 4
    rude.write(8, KIND_FRAMES + b"\x00\x00\x00\x09short", ends=True)
    await is_cut((await b.opened.get())[1].receive(), "in the middle of a frame")
