"""DNS over TCP and TLS: RFC 1035 §4.2.2 (framing), RFC 7766 §6 (pipelining, limits, closing), RFC 7858."""

import asyncio
import random
import socket
import ssl
import time
from contextlib import AsyncExitStack, suppress

import dns.query
import dns.rcode
import pytest
from dns.message import make_query

from aspen.nameserver.stream import DNS_TCP_PIPELINE
from tests.support.dns.dns_servers import KEY_NAME, query_for, unreadable
from tests.support.dns.encrypted import SECONDS, V4_AND_V6, client_context
from tests.support.dns.loopback import exchange, framed, receive, serving
from tests.support.dns.transports import StreamListener
from tests.support.http.http_fakes import turns_until
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

QUERY = framed(query_for())
BIG = f"big.{KEY_NAME}"
with_and_without_tls = pytest.mark.parametrize("tls", [False, True], ids=["tcp", "tls"])


@pytest.fixture
async def listener(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.TLS_HANDSHAKE_MS", 600_000)
    async with AsyncExitStack() as stack:
        yield StreamListener(tmp_path, stack)


async def assert_answered(reader, writer):
    writer.write(QUERY)
    assert (await receive(reader)).answer


async def rest_of(reader):
    """Return what the server sends until it closes or resets the connection."""
    with suppress(OSError):
        return await asyncio.wait_for(reader.read(), SECONDS)
    assert reader.exception(), "the connection is still open"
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


@with_and_without_tls
async def test_6_2_1_1_pipelined_queries_are_all_answered(listener, tls):
    await listener.open(tls=tls)
    reader, writer = await listener.connect()
    ids = range(3 * DNS_TCP_PIPELINE + 1)
    writer.write(b"".join(QUERY[:2] + number.to_bytes(2, "big") + QUERY[4:] for number in ids))
    assert {(await receive(reader)).id for _ in ids} == set(ids)
    assert listener.answered == len(ids)
    writer.close()
    await eventually(lambda: listener.connections == 0)


async def test_8_fragmented_query_and_large_answer(listener):
    await listener.open()
    reader, writer = await listener.connect()
    data = QUERY + framed(query_for(BIG, "TXT"))
    for start, end in ((0, 1), (1, 2), (2, 5), (5, 70), (70, len(data))):
        writer.write(data[start:end])
        await asyncio.sleep(0)
    assert [len((await receive(reader)).answer[0]) for _ in range(2)] == [1, 9]


async def test_6_2_4_a_half_closed_client_gets_its_answers(listener):
    await listener.open()
    reader, writer = await listener.connect()
    writer.write(QUERY * 300 + QUERY[:20])  # and an unfinished one
    writer.write_eof()
    for _ in range(300):
        assert (await receive(reader)).answer
    assert await rest_of(reader) == b""
    assert listener.connections == 0


@with_and_without_tls
async def test_6_2_3_an_idle_connection_is_closed(listener, tls):
    await listener.open(tls=tls)
    reader, writer = await listener.connect()
    await assert_answered(reader, writer)
    listener.shorten_idle_time(0.1)
    await assert_answered(reader, writer)
    silent, _ = await listener.connect()
    assert await rest_of(reader) == await rest_of(silent) == b""
    await eventually(lambda: listener.connections == 0)


@pytest.mark.parametrize(
    ("limits", "sent"),
    [({"idle_ms": 10}, b""), ({"read_ms": 10}, QUERY[:5]), ({"connections_per_client": 0}, b"")],
    ids=["idle", "stalled", "refused"],
)
async def test_tls_connection_ends_with_close_notify(listener, limits, sent):
    """RFC 8446 §6.1. Without the alert, the client raises `SSLEOFError`."""
    await listener.open(tls=True, **limits)
    listener.context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF

    def read_to_the_end() -> bytes:
        sock = socket.create_connection(listener.address, SECONDS)
        options = {"server_hostname": listener.address[0], "suppress_ragged_eofs": False}
        with listener.context.wrap_socket(sock, **options) as client:
            client.sendall(sent)
            return client.recv(1)

    assert await asyncio.to_thread(read_to_the_end) == b""


async def test_trickled_octets_do_not_reset_the_timeout(listener):
    await listener.open(read_ms=200)
    started = time.monotonic()
    assert await trickle(*await listener.connect(), QUERY) == b""
    assert time.monotonic() - started > 0.15


async def test_client_that_does_not_read_is_disconnected(listener):
    await listener.open(write_ms=100)
    reader, writer = await listener.connect()
    await assert_answered(reader, writer)
    writer.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    writer.transport.pause_reading()
    queries = framed(query_for(BIG, "TXT")) * 100
    async with asyncio.timeout(SECONDS):
        while listener.connections:
            if not writer.is_closing():
                writer.write(queries)
            await asyncio.sleep(0.002)


@with_and_without_tls
@pytest.mark.parametrize("limit", ["connections_max", "connections_per_client"])
async def test_longest_idle_connection_is_evicted(listener, tls, limit):
    await listener.open(tls=tls, **{limit: 2})
    first, second = [await listener.connect() for _ in range(2)]
    await assert_answered(*second)
    await assert_answered(*first)
    await assert_answered(*await listener.connect())
    assert await rest_of(second[0]) == b""
    await assert_answered(*first)
    assert (listener.refused, listener.connections) == (0, 2)


async def test_a_client_cannot_exceed_its_limit_with_new_connections(listener):
    await listener.open(connections_per_client=1)
    await listener.connect()
    assert await rest_of((await listener.connect())[0]) == b""
    assert listener.refused == 1
    await assert_answered(*await listener.connect(local_addr=("127.0.0.2", 0)))


@pytest.mark.parametrize("junk", [b"", b"abc", b"\x00\x01\x80" + bytes(9)])
async def test_malformed_query_is_formerr_and_non_query_closes(listener, junk):
    await listener.open()
    reader, writer = await listener.connect()
    good = query_for()
    writer.write(b"".join(map(framed, (good + b"x", good[:-1], good + bytes(60_000), good, junk))))
    assert [(await receive(reader)).rcode() for _ in range(4)] == [dns.rcode.FORMERR] * 3 + [0]
    assert await rest_of(reader) == b""


@with_and_without_tls
async def test_garbage_breaks_nothing(listener, tls):
    await listener.open(tls=tls)
    rng = random.Random(3)
    for _ in range(40):
        reader, writer = await listener.connect(ssl=None)
        writer.write(rng.randbytes(rng.randrange(1, 4_000)))
        writer.write_eof()
        await rest_of(reader)
    await eventually(lambda: not tls or listener.handshakes == 0)
    await assert_answered(*await listener.connect())


async def test_unreadable_replica_is_servfail():
    async with serving(unreadable().context) as port:
        assert (await exchange(port, query_for(), tcp=True)).rcode() == dns.rcode.SERVFAIL


@pytest.mark.parametrize(("bound", "host"), [*((host, host) for host in V4_AND_V6), ("::", "127.0.0.1")])
async def test_rfc7858_3_dnspython_queries_and_verifies(listener, bound, host):
    await listener.open(tls=True, host=bound)
    query = make_query(BIG, "TXT", use_edns=0, pad=128)
    tls = {"ssl_context": listener.context, "server_hostname": "localhost"}
    reply = await asyncio.to_thread(dns.query.tls, query, host, SECONDS, listener.address[1], **tls)
    assert (len(reply.answer[0]), len(reply.wire) % 468) == (9, 0)
    await eventually(lambda: listener.handshakes == 0)


@pytest.mark.parametrize("alpn", [(), ("h2",)])
async def test_missing_or_unknown_alpn_is_accepted(listener, alpn):
    await listener.open(tls=True)
    await assert_answered(*await listener.connect(ssl=client_context(listener.folder, *alpn)))


async def test_stalled_handshake_times_out(listener, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.TLS_HANDSHAKE_MS", 100)
    await listener.open(tls=True)
    silent, _ = await listener.connect(ssl=None)
    await trickle(*await listener.connect(ssl=None), b"\x16\x03\x01\x02\x00\x01\x00" * 70)
    assert await rest_of(silent) == b""
    await eventually(lambda: listener.handshakes == 0)
    assert (listener.connections, listener.refused_handshakes) == (0, 0)


async def test_oldest_handshake_is_evicted(listener, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.TLS_HANDSHAKES", 4)
    await listener.open(tls=True)
    sockets = [socket.create_connection(listener.address) for _ in range(12)]  # before the server accepts any
    await turns_until(lambda: listener.refused_handshakes == 8 or listener.handshakes > 4)
    assert listener.handshakes == 4
    waiting = [await listener.connect(ssl=None, sock=each) for each in sockets]
    await assert_answered(*await listener.connect())
    for reader, _ in waiting[:9]:
        await rest_of(reader)
    assert (listener.refused_handshakes, listener.handshakes) == (9, 3)


async def test_handshakes_per_client_are_limited(listener, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.TLS_HANDSHAKES_PER_CLIENT", 3)
    await listener.open(tls=True)
    monkeypatch.setattr("aspen.transport.tcp.clients.Clients.limit_key", lambda *_: "192.0.2.1")
    waiting = [await listener.connect(ssl=None) for _ in range(5)]
    await eventually(lambda: listener.refused_handshakes == 2)
    assert listener.handshakes == 3
    for _, writer in waiting:
        writer.close()
    await eventually(lambda: listener.handshakes == 0)


async def test_closing_ends_handshakes_and_connections(listener):
    await listener.open(tls=True)
    connections = [await listener.connect(ssl=None), await listener.connect()]
    await eventually(lambda: listener.handshakes == listener.connections == 1)
    await listener.close()
    for reader, _ in connections:
        await rest_of(reader)
    with pytest.raises(ConnectionRefusedError):
        await listener.connect(ssl=None)
