"""Garbage, floods and a bad network: nothing crashes, nothing leaks, members go on talking."""

import asyncio
import gc
import logging
import random
import socket
import tracemalloc
from itertools import pairwise

import pytest
from aioquic.quic.crypto import CryptoPair
from aioquic.quic.packet import QuicFrameType, QuicPacketType
from aioquic.quic.packet_builder import QuicPacketBuilder

from tests.support.net.peers import soon, until

VERSION = 1


def random_datagram(rng):
    """Bytes of any length, often with a header that looks like QUIC."""
    data = bytearray(rng.randbytes(rng.choice([0, 1, 8, 20, 21, 22, 43, 100, 1199, 1200, 1500, 9000])))
    if len(data) > 20 and rng.random() < 0.7:
        data[0] = rng.choice([0x40, 0x5F, 0x80, 0xC0, 0xC3, 0xD0, 0xE0, 0xF0, 0xFF])
        if data[0] & 0x80:
            data[1:5] = rng.choice([0, VERSION, VERSION, VERSION, 2, 0x6B3343CF]).to_bytes(4, "big")
            data[5] = rng.choice([0, 8, 20, 21, 255])
    return bytes(data)


def mutated(rng, datagrams):
    """A real datagram, replayed or with a few bytes changed, cut or grown."""
    data = bytearray(rng.choice(datagrams))
    for _ in range(rng.randint(0, 6)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    cut = rng.random()
    if cut < 0.1:
        del data[rng.randrange(len(data)) :]
    elif cut < 0.2:
        data += rng.randbytes(rng.randrange(200))
    return bytes(data)


def sealed_nonsense(rng):
    """An Initial packet under the keys anyone can derive, full of frames that make no sense."""
    their_id = rng.randbytes(8)
    crypto = CryptoPair()
    crypto.setup_initial(cid=their_id, is_client=True, version=VERSION)
    builder = QuicPacketBuilder(
        host_cid=rng.randbytes(8), peer_cid=their_id, version=VERSION, is_client=True, max_datagram_size=1200
    )
    builder.start_packet(QuicPacketType.INITIAL, crypto)
    payload = rng.randbytes(rng.randint(1, 300))
    if rng.random() < 0.7:
        buffer = builder.start_frame(QuicFrameType.CRYPTO, capacity=400)
        buffer.push_uint_var(rng.choice([0, 0, 0, 1, 70_000, 2**40]))
        if rng.random() < 0.7:  # the head of a ClientHello
            payload = b"\x01\x00" + len(payload).to_bytes(2, "big") + b"\x03\x03" + payload
        buffer.push_uint_var(len(payload))
        buffer.push_bytes(payload)
    else:
        builder.start_frame(rng.choice(list(QuicFrameType)), capacity=400).push_bytes(payload)
    return builder.flush()[0][0]


async def bombard(target, rng, real, count):
    makers = (random_datagram, lambda rng: mutated(rng, real), sealed_nonsense)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gun:
        for number, make in enumerate(rng.choices(makers, (50, 45, 5), k=count)):
            gun.sendto(make(rng), target.address)
            if number % 50 == 0:
                await asyncio.sleep(0)


@pytest.mark.long
@pytest.mark.parametrize(("doors", "count"), [("as they are", 1_000), ("wide open", 150)])
async def test_garbage_neither_crashes_nor_leaks_nor_disturbs(station, b, monkeypatch, doors, count):
    if doors == "wide open":  # so that everything reaches the parsers
        for bound in ("NET_RETRY_ABOVE", "NET_UNAUTHENTICATED", "NET_CONNECTIONS"):
            monkeypatch.setattr(f"aspen.limits.{bound}", 100_000)
    monkeypatch.setattr(logging.getLogger("quic"), "disabled", True)  # records that pytest keeps are no leak
    rng, problems, real, used = random.Random(doors), [], [], []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: problems.append(context))
    a = await station(1, datagram_bytes=1200)
    a.tap(lambda wire, datagram, to: real.append(datagram) or wire(datagram, to))
    for _ in range(20):
        await a.knows(b).tells(b)
    monkeypatch.setattr("aspen.limits.NET_HANDSHAKE_MS", 200)
    tracemalloc.start()
    try:
        for _ in range(4):
            await bombard(b, rng, real[:60], count)
            await a.tells(b)
            await until(lambda: b.holds().connections == 1)
            gc.collect()
            used.append(tracemalloc.get_traced_memory()[0])
            assert b.holds().connection_ids < 20
    finally:
        tracemalloc.stop()
    assert problems == []
    assert b.heard.empty()
    assert len(b.endpoint.connections()) == 1
    assert b.endpoint.refusals["malformed"] > 0
    assert min(later - earlier for earlier, later in pairwise(used[1:])) < 30_000  # a table may grow once


async def test_a_flood_of_half_handshakes_leaves_room_and_no_trace(turn_clock, station, a, b, monkeypatch):
    """Initial packets that make sense, from nobody who goes on."""
    monkeypatch.setattr("aspen.limits.NET_HANDSHAKE_MS", 40_000)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gun:
        a.tap(lambda wire, datagram, to: gun.sendto(datagram, b.address))
        for _ in range(70):
            a.begins_handshake(b)
            await asyncio.sleep(0)
        a.tap(lambda *_: None)
    await until(lambda: b.holds().connections)
    assert b.holds().connections <= 64
    await (await station(3)).knows(b).tells(b)
    turn_clock(40)
    await until(lambda: b.holds().connections == 1)


def bad_network(seed, loss, *stations):
    """From now on their datagrams are lost, doubled and overtake each other. Returns the list of the lost."""
    rng, lost = random.Random(seed), []

    def carry(wire, *sent):
        if rng.random() < loss:
            lost.append(sent)
            return
        for _ in range(2 if rng.random() < 0.05 else 1):
            if rng.random() < 0.2:
                asyncio.get_running_loop().call_later(rng.random() * 0.005, wire, *sent)
            else:
                wire(*sent)

    for each in stations:
        each.tap(carry)
    return lost


@pytest.mark.parametrize("seed", range(3))
async def test_a_handshake_gets_through_a_bad_network(a, b, seed):
    bad_network(seed, 0.2, a, b)
    await until(lambda: a.knows(b).send(b, b"anyone?") and not b.heard.empty())
    assert await b.hears() == b"anyone?"


@pytest.mark.parametrize(("loss", "largest"), [(0.1, 3_000), (0.03, 10_000)])
async def test_frames_and_streams_arrive_in_order_and_once_over_a_bad_network(station, loss, largest):
    a, b = await station(1, datagram_bytes=1200), await station(2, datagram_bytes=1200)
    near, far = await a.knows(b).opens(b)
    lost, rng = bad_network(7, loss, a, b), random.Random(7)
    frames = [b"%d:" % n + rng.randbytes(rng.randrange(largest)) for n in range(100)]
    for frame in frames:
        assert a.send(b, frame)
        await near.send(frame)
        await asyncio.sleep(0)
    near.close()
    assert [await soon(far.receive()) for _ in range(101)] == [*frames, None]
    far.close()
    assert [await b.hears() for _ in frames] == frames
    await until(lambda: a.holds().streams == b.holds().streams == 0, "every end is heard of at last")
    assert b.heard.empty()
    assert len(lost) > 10


async def test_rfc9000_6_1_an_unknown_version_is_answered_and_a_version_negotiation_is_not(b):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        for version, ids in ((0, b"negotiat"), (0x0A0A0A0A, b"unknown!")):
            client.sendto(b"\xc0" + version.to_bytes(4, "big") + (b"\x08" + ids) * 2 + bytes(1200), b.address)
        answer = await soon(asyncio.get_running_loop().sock_recv(client, 2_000))
    assert answer[1:14] == bytes(4) + b"\x08unknown!"
