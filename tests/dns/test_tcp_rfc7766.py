"""DNS over TCP and TLS: RFC 1035 §4.2.2 (framing), RFC 7766 §6 (pipelining, limits, closing), RFC 7858."""

import asyncio
import random
import socket
import time
from contextlib import AsyncExitStack, suppress

import dns.query
import dns.rcode
import pytest
from dns.message import make_query

from aspen.limits import DNS_TCP_PIPELINE
from tests.support.dns.dns_servers import KEY_NAME, query_for, unreadable
from tests.support.dns.encrypted import SECONDS, V4_AND_V6, client_context
from tests.support.dns.loopback import eventually, exchange, framed, receive, serving
from tests.support.dns.transports import Door
from tests.support.http.http_fakes import turns_until

QUERY = framed(query_for())
BIG = f"big.{KEY_NAME}"
both_loops = pytest.mark.both_loops
with_and_without_tls = pytest.mark.parametrize("tls", [False, True], ids=["tcp", "tls"])


@pytest.fixture
async def door(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.limits.TLS_HANDSHAKE_MS", 600_000)
    async with AsyncExitStack() as stack:
        yield Door(tmp_path, stack)


async def assert_answered(reader, writer):
    writer.write(QUERY)
    assert (await receive(reader)).answer


async def rest_of(reader):
    """What comes until the server closes or resets the connection."""
    with suppress(OSError):
        return await asyncio.wait_for(reader.read(), SECONDS)
    assert reader.exception(), "it stays open"
    return b""


async def trickle(reader, writer, octets):
    """Send an octet at a time; the server must close before the last."""
    closed = asyncio.create_task(rest_of(reader))
    for octet in octets:
        if not writer.is_closing():
            writer.write(bytes((octet,)))
        if (await asyncio.wait([closed], timeout=0.02))[0]:
            return await closed
    pytest.fail("the server waited for all of it")


@both_loops
@with_and_without_tls
async def test_6_2_1_1_pipelined_queries_are_all_answered(door, tls):
    await door.open(tls=tls)
    reader, writer = await door.connect()
    ids = range(3 * DNS_TCP_PIPELINE + 1)
    writer.write(b"".join(QUERY[:2] + number.to_bytes(2, "big") + QUERY[4:] for number in ids))
    assert {(await receive(reader)).id for _ in ids} == set(ids)
    assert door.answered == len(ids)
    writer.close()
    await eventually(lambda: door.connections == 0)


async def test_8_a_message_may_come_in_any_pieces_and_its_answer_outgrow_a_datagram(door):
    await door.open()
    reader, writer = await door.connect()
    data = QUERY + framed(query_for(BIG, "TXT"))
    for start, end in ((0, 1), (1, 2), (2, 5), (5, 70), (70, len(data))):
        writer.write(data[start:end])
        await asyncio.sleep(0)
    assert [len((await receive(reader)).answer[0]) for _ in range(2)] == [1, 9]


@both_loops
async def test_6_2_4_a_half_closed_client_gets_its_answers(door):
    await door.open()
    reader, writer = await door.connect()
    writer.write(QUERY * 300 + QUERY[:20])  # and an unfinished one
    writer.write_eof()
    for _ in range(300):
        assert (await receive(reader)).answer
    assert await rest_of(reader) == b""
    assert door.connections == 0


@both_loops
@with_and_without_tls
async def test_6_2_3_an_idle_connection_is_closed(door, tls):
    await door.open(tls=tls)
    reader, writer = await door.connect()
    await assert_answered(reader, writer)
    door.shorten_idle_time(0.1)
    await assert_answered(reader, writer)
    silent, _ = await door.connect()
    assert await rest_of(reader) == await rest_of(silent) == b""
    await eventually(lambda: door.connections == 0)


@both_loops
async def test_an_octet_at_a_time_is_not_activity(door):
    await door.open(read_ms=200)
    started = time.monotonic()
    assert await trickle(*await door.connect(), QUERY) == b""
    assert time.monotonic() - started > 0.15


@both_loops
async def test_a_client_that_takes_no_answers_is_cut_off(door):
    await door.open(write_ms=100)
    reader, writer = await door.connect()
    await assert_answered(reader, writer)
    writer.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    writer.transport.pause_reading()
    queries = framed(query_for(BIG, "TXT")) * 100
    async with asyncio.timeout(SECONDS):
        while door.connections:
            if not writer.is_closing():
                writer.write(queries)
            await asyncio.sleep(0.002)


@both_loops
@with_and_without_tls
@pytest.mark.parametrize("limit", ["connections_max", "connections_per_client"])
async def test_the_longest_idle_connection_makes_room(door, tls, limit):
    await door.open(tls=tls, **{limit: 2})
    first, second = [await door.connect() for _ in range(2)]
    await assert_answered(*second)
    await assert_answered(*first)
    await assert_answered(*await door.connect())
    assert await rest_of(second[0]) == b""
    await assert_answered(*first)
    assert (door.refused, door.connections) == (0, 2)


@both_loops
async def test_a_client_cannot_exceed_its_limit_with_new_connections(door):
    await door.open(connections_per_client=1)
    await door.connect()
    assert await rest_of((await door.connect())[0]) == b""
    assert door.refused == 1
    await assert_answered(*await door.connect(local_addr=("127.0.0.2", 0)))


@pytest.mark.parametrize("junk", [b"", b"abc", b"\x00\x01\x80" + bytes(9)])
async def test_malformed_queries_get_formerr_but_who_does_not_ask_is_closed(door, junk):
    await door.open()
    reader, writer = await door.connect()
    good = query_for()
    writer.write(b"".join(map(framed, (good + b"x", good[:-1], good + bytes(60_000), good, junk))))
    assert [(await receive(reader)).rcode() for _ in range(4)] == [dns.rcode.FORMERR] * 3 + [0]
    assert await rest_of(reader) == b""


@both_loops
@with_and_without_tls
async def test_garbage_breaks_nothing(door, tls):
    await door.open(tls=tls)
    rng = random.Random(3)
    for _ in range(40):
        reader, writer = await door.connect(ssl=None)
        writer.write(rng.randbytes(rng.randrange(1, 4_000)))
        writer.write_eof()
        await rest_of(reader)
    await eventually(lambda: not tls or door.handshakes == 0)
    await assert_answered(*await door.connect())


async def test_a_replica_that_can_not_be_read_is_servfail():
    async with serving(unreadable().view) as port:
        assert (await exchange(port, query_for(), tcp=True)).rcode() == dns.rcode.SERVFAIL


@pytest.mark.parametrize(("bound", "host"), [*((host, host) for host in V4_AND_V6), ("::", "127.0.0.1")])
async def test_rfc7858_3_dnspython_asks_and_verifies(door, bound, host):
    await door.open(tls=True, host=bound)
    query = make_query(BIG, "TXT", use_edns=0, pad=128)
    tls = {"ssl_context": door.context, "server_hostname": "localhost"}
    reply = await asyncio.to_thread(dns.query.tls, query, host, SECONDS, door.address[1], **tls)
    assert (len(reply.answer[0]), len(reply.wire) % 468) == (9, 0)
    await eventually(lambda: door.handshakes == 0)


@pytest.mark.parametrize("alpn", [(), ("h2",)])
async def test_no_alpn_is_needed_and_a_foreign_one_does_no_harm(door, alpn):
    await door.open(tls=True)
    await assert_answered(*await door.connect(ssl=client_context(door.folder, *alpn)))


@both_loops
async def test_a_silent_or_slow_handshake_ends_in_time(door, monkeypatch):
    monkeypatch.setattr("aspen.limits.TLS_HANDSHAKE_MS", 100)
    await door.open(tls=True)
    silent, _ = await door.connect(ssl=None)
    await trickle(*await door.connect(ssl=None), b"\x16\x03\x01\x02\x00\x01\x00" * 70)
    assert await rest_of(silent) == b""
    await eventually(lambda: door.handshakes == 0)
    assert (door.connections, door.refused_handshakes) == (0, 0)


@both_loops
async def test_too_many_handshakes_cost_the_one_that_takes_longest(door, monkeypatch):
    monkeypatch.setattr("aspen.limits.TLS_HANDSHAKES", 4)
    await door.open(tls=True)
    sockets = [socket.create_connection(door.address) for _ in range(12)]  # before it accepts any
    await turns_until(lambda: door.refused_handshakes == 8 or door.handshakes > 4)
    assert door.handshakes == 4
    waiting = [await door.connect(ssl=None, sock=each) for each in sockets]
    await assert_answered(*await door.connect())
    for reader, _ in waiting[:9]:
        await rest_of(reader)
    assert (door.refused_handshakes, door.handshakes) == (9, 3)


@both_loops
async def test_one_client_has_so_many_handshakes_and_no_more(door, monkeypatch):
    monkeypatch.setattr("aspen.limits.TLS_HANDSHAKES_PER_CLIENT", 3)
    await door.open(tls=True)
    monkeypatch.setattr("aspen.tcp.clients.Clients.limited_as", lambda *_: "192.0.2.1")
    waiting = [await door.connect(ssl=None) for _ in range(5)]
    await eventually(lambda: door.refused_handshakes == 2)
    assert door.handshakes == 3
    for _, writer in waiting:
        writer.close()
    await eventually(lambda: door.handshakes == 0)


@both_loops
async def test_closing_ends_handshakes_and_connections(door):
    await door.open(tls=True)
    connections = [await door.connect(ssl=None), await door.connect()]
    await eventually(lambda: door.handshakes == door.connections == 1)
    await door.close()
    for reader, _ in connections:
        await rest_of(reader)
    with pytest.raises(ConnectionRefusedError):
        await door.connect(ssl=None)
