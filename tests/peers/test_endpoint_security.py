"""Unauthorized peers are rejected, counted and logged at a limited rate, and deliver no frames."""

import asyncio
from contextlib import suppress

import pytest
import structlog

from aspen.identity import Identity
from tests.support.net.peers import COOKIE, FRAMES, assert_aborted, framed

pytestmark = pytest.mark.both_loops

OTHER_COOKIE = "a cookie of another cluster"
PAYLOAD = framed(b"obey")


@pytest.mark.parametrize(
    ("dialler", "listener", "code"),
    [
        ({"cookie": OTHER_COOKIE}, {}, "wrong_cookie"),
        ({"cluster_id": b"X" * 16}, {}, "foreign_cluster"),
        ({"version": 2}, {}, "version"),
        ({}, {"admit": lambda peer: "node_id_claimed"}, "node_id_claimed"),
        ({}, {"admit": lambda peer: "removed"}, "removed"),
    ],
)
async def test_both_sides_count_a_rejection_and_no_frame_is_delivered(start_peer, dialler, listener, code):
    a = await start_peer(1, **dialler)
    b = await start_peer(2, **listener)
    assert a.add_peer(b).send(b, b"let me in")
    await asyncio.gather(b.wait_for_refusal(code), a.wait_for_refusal(code), a.wait_unreachable(b))
    assert b.inbox.empty()
    assert b.endpoint.connections() == []
    assert a.refused_by == [(b.id, code)]
    await assert_aborted(a.open_stream_to(b))
    assert b.opened.empty()


async def test_dialler_rejects_an_unexpected_key(a, b):
    dialled = Identity.generate().endpoint_id
    a.book.add(dialled, b.address, "gossip")
    assert a.channel.send(dialled, [b"for your eyes only"])
    await a.wait_for_refusal("wrong_key")
    assert b.inbox.empty()
    assert a.endpoint.connections() == a.refused_by == []


async def test_dialler_rejects_a_listener_it_does_not_admit(start_peer, b):
    a = await start_peer(1, admit=lambda peer: "node_id_claimed")
    assert a.add_peer(b).send(b, b"hello?")
    await asyncio.gather(a.wait_for_refusal("node_id_claimed"), a.wait_unreachable(b))
    assert b.inbox.empty()


async def test_recheck_disconnects_a_removed_peer(a, b):
    await a.add_peer(b).deliver_to(b)
    await b.add_peer(a).deliver_to(a)
    b.channel.recheck(lambda peer: None)
    assert len(b.endpoint.connections()) == 2
    b.channel.recheck(lambda peer: "removed" if peer.node_id == 1 else None)
    await a.wait_for_refusal("removed", times=2)
    assert set(a.refused_by) == {(b.id, "removed")}
    assert b.endpoint.connections() == []


async def test_a_refusal_is_recent_for_a_minute(turn_clock, b, raw_client):
    (await raw_client(b)).write(0, b"\xff" * 64)
    await b.wait_for_refusal("malformed")
    assert b.endpoint.recent_refusals() == ("malformed",)
    turn_clock(61)
    assert (b.endpoint.recent_refusals(), b.endpoint.refusals["malformed"]) == ((), 1)


async def test_a_replayed_handshake_is_refused(b, raw_client):
    first, proof = (await (await raw_client(b)).authenticate()).handshake_messages
    replayer = await raw_client(b)
    await replayer.exchange(first)
    replayer.write(0, proof)
    assert await replayer.closed_by_peer() == "wrong_cookie"
    assert b.endpoint.refusals["wrong_cookie"] == 1


@pytest.mark.parametrize(
    ("after", "stream_id", "data"),
    [
        ("nothing", FRAMES, PAYLOAD),
        ("nothing", 4, b"\x01" + PAYLOAD),
        pytest.param("nothing", 0, b"\x00\x20" + bytes(400_000), id="much memory"),
        ("hello", FRAMES, PAYLOAD),
        ("wrong proof", FRAMES, PAYLOAD),
        ("proof", 6, b"x"),
        ("proof", FRAMES, b"\xff\xff\xff\xff"),
    ],
)
async def test_premature_or_oversized_data_closes_the_connection(b, raw_client, after, stream_id, data):
    client = await raw_client(b)
    if after == "proof":
        await client.authenticate()
    elif after != "nothing":
        handshake = client.handshake(OTHER_COOKIE)
        challenge = await client.exchange(handshake.start())
        if after == "wrong proof":
            client.write(0, handshake.receive(challenge))
    client.write(stream_id, data)
    assert await client.closed_by_peer() in {"malformed", after == "wrong proof" and "wrong_cookie"}
    assert b.inbox.empty()
    assert b.opened.empty()
    assert not b.resource_counts().connections


async def test_an_unknown_application_protocol_is_refused(b, raw_client):
    with suppress(ConnectionError):
        await raw_client(b, alpn="aspen-poetry/1")
    await b.wait_for_refusal("version")


async def test_a_client_that_never_finishes_its_handshake_times_out(turn_clock, b, raw_client, monkeypatch):
    monkeypatch.setattr("aspen.peers.connection.NET_HANDSHAKE_MS", 30_000)
    silent = await raw_client(b)
    await silent.protocol.ping()  # A packet acknowledged after the clock jump would inflate the RTT.
    turn_clock(30)
    assert await silent.closed_by_peer() == "timeout"
    assert b.endpoint.refusals["timeout"] == 1
    assert not b.resource_counts().connections


async def test_oldest_unauthenticated_connection_is_evicted(a, start_peer, raw_client, monkeypatch):
    monkeypatch.setattr("aspen.peers.endpoint.NET_RETRY_ABOVE", 2)
    monkeypatch.setattr("aspen.base.limits.NET_UNAUTHENTICATED", 3)
    b = await start_peer(2)
    crowd = [await raw_client(b) for _ in range(3)]
    await a.add_peer(b).deliver_to(b)
    assert await crowd[0].closed_by_peer() == "too_many"
    assert b.endpoint.refusals["too_many"] == 1
    assert b.resource_counts().connections == 3  # Two unauthenticated clients, and `a`.


async def test_connections_are_bounded(a, start_peer, raw_client, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.NET_CONNECTIONS", 2)
    b = await start_peer(2)
    for _ in range(2):
        await raw_client(b)
    a.add_peer(b).send(b, b"late")
    await b.wait_for_refusal("too_many")
    assert b.resource_counts().connections == 2


async def test_rejections_are_logged_once_a_minute_without_secrets(turn_clock, start_peer, b, raw_client):
    with structlog.testing.capture_logs() as logs:
        for count in range(1, 7):
            turn_clock(61 if count == 6 else 0)
            (await raw_client(b)).write(FRAMES, b"x")
            await b.wait_for_refusal("malformed", count)
        (await start_peer(1, cookie=OTHER_COOKIE)).add_peer(b).send(b, b"x")
        await b.wait_for_refusal("wrong_cookie")
    lines = [line for line in logs if line["event"] == "peer_refused" and not line["dialled"]]
    logged = [(line["code"], line["unlogged"]) for line in lines]
    assert logged == [("malformed", 0), ("malformed", 4), ("wrong_cookie", 0)]
    for secret in (COOKIE, OTHER_COOKIE, b.identity.seed.hex(), repr(b.identity.seed)):
        assert secret not in repr(logs)


async def test_late_handshake_packets_of_a_member_are_no_refusal(start_peer, a, b):
    sent = []
    a.tap(lambda wire, datagram, to: sent.append((wire, datagram)) or wire(datagram, to))
    await a.add_peer(b).deliver_to(b)
    restarted = await start_peer(3)  # Like a restarted `b`, it doesn't know the connection.
    for wire, datagram in sent[1:]:
        wire(datagram, restarted.address)
    await a.add_peer(restarted).deliver_to(restarted)
    assert not restarted.endpoint.refusals
