"""Endpoints keep working, without crashes or leaks, under garbage, floods and packet loss."""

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

from tests.support.net.peers import soon
from tests.support.real_node import set_limit
from tests.support.tiers import seeds
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

VERSION = 1


def random_datagram(rng):
    """Return random bytes, often with a QUIC-like header."""
    data = bytearray(rng.randbytes(rng.choice([0, 1, 8, 20, 21, 22, 43, 100, 1199, 1200, 1500, 9000])))
    if len(data) > 20 and rng.random() < 0.7:
        data[0] = rng.choice([0x40, 0x5F, 0x80, 0xC0, 0xC3, 0xD0, 0xE0, 0xF0, 0xFF])
        if data[0] & 0x80:
            data[1:5] = rng.choice([0, VERSION, VERSION, VERSION, 2, 0x6B3343CF]).to_bytes(4, "big")
            data[5] = rng.choice([0, 8, 20, 21, 255])
    return bytes(data)


def mutated(rng, datagrams):
    """Return a captured datagram, either unchanged or corrupted, truncated or extended."""
    data = bytearray(rng.choice(datagrams))
    for _ in range(rng.randint(0, 6)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    cut = rng.random()
    if cut < 0.1:
        del data[rng.randrange(len(data)) :]
    elif cut < 0.2:
        data += rng.randbytes(rng.randrange(200))
    return bytes(data)


def invalid_initial_packet(rng):
    """Return a correctly encrypted Initial packet with invalid frames. Initial keys are public."""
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
        if rng.random() < 0.7:  # Prepend a ClientHello header.
            payload = b"\x01\x00" + len(payload).to_bytes(2, "big") + b"\x03\x03" + payload
        buffer.push_uint_var(len(payload))
        buffer.push_bytes(payload)
    else:
        builder.start_frame(rng.choice(list(QuicFrameType)), capacity=400).push_bytes(payload)
    return builder.flush()[0][0]


async def bombard(target, rng, captured, count):
    generators = (random_datagram, lambda rng: mutated(rng, captured), invalid_initial_packet)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for number, make in enumerate(rng.choices(generators, (50, 45, 5), k=count)):
            sender.sendto(make(rng), target.address)
            if number % 50 == 0:
                await asyncio.sleep(0)


@pytest.mark.parametrize(("admission_limits", "count"), [("default", 1_000), ("raised", 150)])
async def test_garbage_causes_no_crash_or_leak(start_peer, b, monkeypatch, admission_limits, count):
    if admission_limits == "raised":  # Let every datagram reach the parsers.
        for limit in ("NET_RETRY_ABOVE", "NET_UNAUTHENTICATED", "NET_CONNECTIONS"):
            set_limit(monkeypatch, limit, 100_000)
    # Log records captured by pytest would look like a leak.
    monkeypatch.setattr(logging.getLogger("quic"), "disabled", True)
    rng = random.Random(admission_limits)
    errors = []
    captured = []
    used = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    a = await start_peer(1, datagram_bytes=1200)
    a.tap(lambda wire, datagram, to: captured.append(datagram) or wire(datagram, to))
    for _ in range(20):
        await a.add_peer(b).deliver_to(b)
    monkeypatch.setattr("aspen.peers.connection.NET_HANDSHAKE_MS", 200)
    tracemalloc.start()
    try:
        for _ in range(4):
            await bombard(b, rng, captured[:60], count)
            await a.deliver_to(b)
            await eventually(lambda: b.resource_counts().connections == 1)
            gc.collect()
            used.append(tracemalloc.get_traced_memory()[0])
            assert b.resource_counts().connection_ids < 20
    finally:
        tracemalloc.stop()
    assert errors == []
    assert b.inbox.empty()
    assert len(b.endpoint.connections()) == 1
    assert b.endpoint.refusals["malformed"] > 0
    # A table may be resized once.
    assert min(later - earlier for earlier, later in pairwise(used[1:])) < 30_000


async def test_handshake_flood_is_bounded_and_cleaned_up(turn_clock, start_peer, a, b, monkeypatch):
    """The flood consists of valid Initial packets whose handshakes are never completed."""
    monkeypatch.setattr("aspen.peers.connection.NET_HANDSHAKE_MS", 40_000)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        a.tap(lambda wire, datagram, to: sender.sendto(datagram, b.address))
        for _ in range(70):
            a.start_handshake(b)
            await asyncio.sleep(0)
        a.tap(lambda *_: None)
    await eventually(lambda: b.resource_counts().connections)
    assert b.resource_counts().connections <= 64
    await (await start_peer(3)).add_peer(b).deliver_to(b)
    turn_clock(40)
    await eventually(lambda: b.resource_counts().connections == 1)


def bad_network(seed, loss, *peers):
    """Drop, duplicate and reorder the peers' datagrams. Return the list that collects the dropped ones."""
    rng = random.Random(seed)
    lost = []

    def carry(wire, *sent):
        if rng.random() < loss:
            lost.append(sent)
            return
        for _ in range(2 if rng.random() < 0.05 else 1):
            if rng.random() < 0.2:
                asyncio.get_running_loop().call_later(rng.random() * 0.005, wire, *sent)
            else:
                wire(*sent)

    for peer in peers:
        peer.tap(carry)
    return lost


@pytest.mark.parametrize("seed", seeds(3))
async def test_a_handshake_gets_through_a_bad_network(a, b, seed):
    bad_network(seed, 0.2, a, b)
    await eventually(lambda: a.add_peer(b).send(b, b"anyone?") and not b.inbox.empty())
    assert await b.next_frame() == b"anyone?"


@pytest.mark.parametrize(("loss", "largest"), [(0.1, 3_000), (0.03, 10_000)])
async def test_frames_and_streams_arrive_in_order_and_once_over_a_bad_network(start_peer, loss, largest):
    a = await start_peer(1, datagram_bytes=1200)
    b = await start_peer(2, datagram_bytes=1200)
    near, far = await a.add_peer(b).open_stream_to(b)
    lost = bad_network(7, loss, a, b)
    rng = random.Random(7)
    frames = [b"%d:" % n + rng.randbytes(rng.randrange(largest)) for n in range(100)]
    for frame in frames:
        assert a.send(b, frame)
        await near.send(frame)
        await asyncio.sleep(0)
    near.close()
    assert [await soon(far.receive()) for _ in range(101)] == [*frames, None]
    far.close()
    assert [await b.next_frame() for _ in frames] == frames
    await eventually(
        lambda: a.resource_counts().streams == b.resource_counts().streams == 0,
        "both sides have closed all streams",
    )
    assert b.inbox.empty()
    assert len(lost) > 10


async def test_rfc9000_6_1_only_unknown_versions_get_version_negotiation(b):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        for version, ids in ((0, b"negotiat"), (0x0A0A0A0A, b"unknown!")):
            client.sendto(b"\xc0" + version.to_bytes(4, "big") + (b"\x08" + ids) * 2 + bytes(1200), b.address)
        answer = await soon(asyncio.get_running_loop().sock_recv(client, 2_000))
    assert answer[1:14] == bytes(4) + b"\x08unknown!"
