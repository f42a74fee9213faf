"""Whoever may not talk Raft to us does not: refused, counted, logged seldom, and never heard."""

import asyncio
from contextlib import suppress

import pytest
import structlog

from aspen.identity import Identity
from tests.support.net.peers import COOKIE, FRAMES, framed, is_cut

OTHER_COOKIE = "a cookie of another cluster"
ORDER = framed(b"obey")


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
async def test_both_sides_count_a_refusal_and_nothing_is_heard(station, dialler, listener, code):
    a, b = await station(1, **dialler), await station(2, **listener)
    assert a.knows(b).send(b, b"let me in")
    await asyncio.gather(b.refuses(code), a.refuses(code), a.loses(b))
    assert b.heard.empty()
    assert b.endpoint.connections() == []
    assert a.refused_by == [(b.id, code)]
    await is_cut(a.opens(b))
    assert b.opened.empty()


async def test_a_dialler_neither_speaks_to_nor_is_refused_by_another_key_than_it_dialled(a, b):
    dialled = Identity.generate().endpoint_id
    a.book.add(dialled, b.address, "gossip")
    assert a.channel.send(dialled, [b"for your eyes only"])
    await a.refuses("wrong_key")
    assert b.heard.empty()
    assert a.endpoint.connections() == a.refused_by == []


async def test_a_dialler_declines_a_listener_it_may_not_talk_to(station, b):
    a = await station(1, admit=lambda peer: "node_id_claimed")
    assert a.knows(b).send(b, b"hello?")
    await asyncio.gather(a.refuses("node_id_claimed"), a.loses(b))
    assert b.heard.empty()


async def test_a_peer_let_in_before_can_be_turned_out(a, b):
    await a.knows(b).tells(b)
    await b.knows(a).tells(a)
    b.channel.recheck(lambda peer: None)
    assert len(b.endpoint.connections()) == 2
    b.channel.recheck(lambda peer: "removed" if peer.node_id == 1 else None)
    await a.refuses("removed", times=2)
    assert set(a.refused_by) == {(b.id, "removed")}
    assert b.endpoint.connections() == []


async def test_a_replayed_handshake_is_refused(b, stranger):
    first, proof = (await (await stranger(b)).joins()).said
    thief = await stranger(b)
    await thief.asks(first)
    thief.write(0, proof)
    assert await thief.closed_by_peer() == "wrong_cookie"
    assert b.endpoint.refusals["wrong_cookie"] == 1


@pytest.mark.parametrize(
    ("after", "stream_id", "data"),
    [
        ("nothing", FRAMES, ORDER),
        ("nothing", 4, b"\x01" + ORDER),
        pytest.param("nothing", 0, b"\x00\x20" + bytes(400_000), id="much memory"),
        ("hello", FRAMES, ORDER),
        ("wrong proof", FRAMES, ORDER),
        ("proof", 6, b"x"),
        ("proof", FRAMES, b"\xff\xff\xff\xff"),
    ],
)
async def test_what_is_out_of_turn_or_too_large_closes_the_connection(b, stranger, after, stream_id, data):
    rude = await stranger(b)
    if after == "proof":
        await rude.joins()
    elif after != "nothing":
        handshake = rude.handshake(OTHER_COOKIE)
        challenge = await rude.asks(handshake.start())
        if after == "wrong proof":
            rude.write(0, handshake.receive(challenge))
    rude.write(stream_id, data)
    assert await rude.closed_by_peer() in {"malformed", after == "wrong proof" and "wrong_cookie"}
    assert b.heard.empty()
    assert b.opened.empty()
    assert not b.holds().connections


async def test_an_unknown_application_protocol_is_refused(b, stranger):
    with suppress(ConnectionError):
        await stranger(b, alpn="aspen-poetry/1")
    await b.refuses("version")


async def test_a_client_that_never_finishes_its_handshake_times_out(turn_clock, b, stranger, monkeypatch):
    monkeypatch.setattr("aspen.limits.NET_HANDSHAKE_MS", 30_000)
    silent = await stranger(b)
    await silent.protocol.ping()  # a packet that is acknowledged only after the turn makes the RTT that long
    turn_clock(30)
    assert await silent.closed_by_peer() == "timeout"
    assert b.endpoint.refusals["timeout"] == 1
    assert not b.holds().connections


async def test_in_a_crowd_addresses_are_proven_and_the_oldest_makes_room(a, station, stranger, monkeypatch):
    monkeypatch.setattr("aspen.limits.NET_RETRY_ABOVE", 2)
    monkeypatch.setattr("aspen.limits.NET_UNAUTHENTICATED", 3)
    b = await station(2)
    crowd = [await stranger(b) for _ in range(3)]
    await a.knows(b).tells(b)
    assert await crowd[0].closed_by_peer() == "too_many"
    assert b.endpoint.refusals["too_many"] == 1
    assert b.holds().connections == 3  # two of the crowd, and a


async def test_connections_are_bounded(a, station, stranger, monkeypatch):
    monkeypatch.setattr("aspen.limits.NET_CONNECTIONS", 2)
    b = await station(2)
    for _ in range(2):
        await stranger(b)
    a.knows(b).send(b, b"late")
    await b.refuses("too_many")
    assert b.holds().connections == 2


async def test_a_kind_of_refusal_is_logged_once_a_minute_without_secrets(turn_clock, station, b, stranger):
    with structlog.testing.capture_logs() as logs:
        for count in range(1, 7):
            turn_clock(61 if count == 6 else 0)
            (await stranger(b)).write(FRAMES, b"x")
            await b.refuses("malformed", count)
        (await station(1, cookie=OTHER_COOKIE)).knows(b).send(b, b"x")
        await b.refuses("wrong_cookie")
    lines = [line for line in logs if line["event"] == "peer_refused" and not line["dialled"]]
    told = [(line["code"], line["unlogged"]) for line in lines]
    assert told == [("malformed", 0), ("malformed", 4), ("wrong_cookie", 0)]
    for secret in (COOKIE, OTHER_COOKIE, b.identity.seed.hex(), repr(b.identity.seed)):
        assert secret not in repr(logs)
