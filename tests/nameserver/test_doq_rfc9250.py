"""DNS over QUIC (RFC 9250), tested with dnspython and with a client that violates the protocol."""

import asyncio
import gc
import random
import socket
from contextlib import AsyncExitStack, ExitStack, closing

import dns.message
import dns.query
import dns.rcode
import pytest
from dns.edns import GenericOption

from aspen.base.limits import DOQ_STREAMS
from tests.support.dns.dns_servers import KEY_NAME, Served, long_texts, query_for
from tests.support.dns.doq_peers import QUERY, Doq
from tests.support.dns.encrypted import SECONDS, V4_AND_V6, ca_file
from tests.support.dns.loopback import framed
from tests.support.real_node import set_limit
from tests.support.tiers import seeded
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

NO_ERROR, INTERNAL_ERROR, PROTOCOL_ERROR, REQUEST_CANCELLED, EXCESSIVE_LOAD = range(5)  # §8.4
SERVED = Served("@ 30 A 192.0.2.1" + long_texts("big", 40, 250))
BIG = dns.message.make_query(f"big.{KEY_NAME}", "TXT", id=0)  # over 10,000 octets
TRANSFER = framed(query_for("a.example", "AXFR", id=0))


@pytest.fixture
async def start(tmp_path):
    def start_one(served=SERVED, **options):
        doq = Doq(served, tmp_path, **options)
        stack.callback(doq.close)
        return doq

    with ExitStack() as stack:
        yield start_one


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # dnspython leaks a socket
async def test_dnspython_queries_and_verifies(start):
    doq = start(host="::")
    tls = {"verify": ca_file(doq.folder), "server_hostname": "localhost"}
    for host in V4_AND_V6:
        reply = await asyncio.to_thread(dns.query.quic, BIG, host, SECONDS, doq.port, **tls)
        assert len(reply.answer[0]) == 40
    gc.collect()  # collect the leaked socket while the warning is ignored


async def test_4_2_streams_are_independent(start, monkeypatch):
    monkeypatch.setattr(
        "aspen.base.limits.DNS_TCP_READ_MS", 60_000
    )  # the first query is incomplete until the end
    doq = start()
    async with doq.client() as client:
        client.send(0, QUERY[:20], end=False)
        streams = range(4, 4 * 400, 4)  # more than may be open at one time
        for first in range(0, len(streams), 16):
            replies = await asyncio.gather(*map(client.ask, streams[first : first + 16]))
            assert {(reply.id, len(reply.answer)) for reply in replies} == {(0, 1)}
        assert (await client.ask(0, QUERY[20:])).answer
        assert doq.answered == 400
        assert client.streams_allowed <= 400 + 2 * DOQ_STREAMS, (
            "stream credit is replenished but does not grow"
        )
        assert client.octets_allowed <= 400 * len(QUERY) + 262_144


async def test_many_concurrent_large_answers(start):
    async with start().client() as client:
        for number in range(DOQ_STREAMS):
            client.quic.send_stream_data(4 * number, framed(BIG.to_wire()), True)
        client.transmit()
        for number in range(DOQ_STREAMS):
            assert len((await client.reply(4 * number)).answer[0]) == 40


async def test_connection_lifecycle(start):
    doq = start()
    tickets = []
    async with doq.client(session_ticket_handler=tickets.append) as client:
        client.send(0, QUERY, end=False)
        assert (await client.reply(0)).answer, "§4.2: also before the stream ends"
        client.send(0, b"")
        for stream in range(4, 84, 4):  # §4.3.1: cancelling a query is not an error
            client.send(stream, b"\x00\x30" + bytes(20), end=False)
            client.quic.reset_stream(stream, REQUEST_CANCELLED)
        assert (await client.ask(84)).answer
        client.send(88, b"\x00", end=False)
        client.quic.stop_stream(88, REQUEST_CANCELLED)
        client.transmit()
        await eventually(lambda: 88 in client.resets)
        assert client.resets[88] == REQUEST_CANCELLED
        doq.close()
        assert await client.closing_code() == NO_ERROR
    assert tickets == [], "§4.5: so there is no 0-RTT"


async def test_4_3_3_protocol_errors_close_the_connection(start):
    doq = start()
    breaches = {
        "a message id that is not 0": (0, framed(query_for(id=1))),
        "edns-tcp-keepalive": (0, framed(query_for(id=0, options=[GenericOption(11, b"")]))),
        "two queries on a stream": (0, QUERY * 2),
        "octets behind the query": (0, QUERY + b"x"),
        "an end inside the query": (0, QUERY[:-1]),
        "a stream of nothing": (0, b""),
        "half a length": (0, b"\x00"),
        "an answer": (0, framed(query_for(id=0, flags=0x8100))),
        "an empty message": (0, framed(b"")),
        "a unidirectional stream": (2, QUERY),
    }
    async with AsyncExitStack() as stack:
        clients = {}
        for name, breach in breaches.items():
            clients[name] = await stack.enter_async_context(doq.client())
            clients[name].send(*breach)
        for name, client in clients.items():
            assert await client.closing_code() == PROTOCOL_ERROR, name
    await eventually(lambda: doq.connections == 0)
    assert doq.closing_codes[PROTOCOL_ERROR] == len(breaches)


async def test_4_1_1_other_alpn_is_rejected(start):
    doq = start()
    with pytest.raises(ConnectionError):
        async with doq.client("h3"):
            pass
    await eventually(lambda: doq.connections == 0)


async def is_open_after(seconds, turn_clock, doq, client):
    """Return True if the connection is still open after `seconds`, during which the client only pings."""
    await client.ping()
    await client.ping()  # by now the first ping has acknowledged everything
    turn_clock(seconds)
    await asyncio.sleep(0.001)  # let all due timers run
    return doq.connections == 1


async def test_5_5_1_idle_connection_is_closed(turn_clock, start, monkeypatch):
    monkeypatch.setattr("aspen.nameserver.doq.DOQ_IDLE_MS", 600_000)
    monkeypatch.setattr("aspen.nameserver.doq.DOQ_QUERY_IDLE_MS", 60_000_000)
    doq = start()
    async with doq.client() as client:
        assert (await client.ask(0)).answer
        assert not await is_open_after(601, turn_clock, doq, client)


@pytest.mark.parametrize(
    ("limit", "octets", "code"),
    [("DNS_TCP_READ_MS", QUERY, EXCESSIVE_LOAD), ("DOQ_QUERY_IDLE_MS", b"", NO_ERROR)],
)
async def test_single_octets_and_pings_do_not_extend_timeouts(
    turn_clock, start, monkeypatch, limit, octets, code
):
    for name in ("DOQ_IDLE_MS", "DOQ_QUERY_IDLE_MS", limit):
        set_limit(monkeypatch, name, 3_000_000 if name == limit else 30_000_000)
    doq = start()
    async with doq.client() as client:
        for at, (seconds, is_open) in enumerate([(1_450, True), (1_450, True), (101, False)]):
            if octets:
                client.send(0, octets[at : at + 1], end=False)
            assert await is_open_after(seconds, turn_clock, doq, client) is is_open
    assert doq.closing_codes == {code: 1}


async def test_5_3_3_slow_multi_message_answer(start):
    async def defer(query, peer, send):
        assert peer[0] == "127.0.0.1"
        for number in range(100):
            await send(query + bytes(10_000) if number else query)

    async with start(defer=defer).client() as client:
        client.send(0, TRANSFER)
        assert (await client.ask(4)).answer, "other queries are not blocked"
        await eventually(lambda: 0 in client.ended)
        assert len(client.streams[0]) == 100 * len(TRANSFER) + 99 * 10_000


@pytest.mark.parametrize(("step_bytes", "failure"), [(8_000, ""), (0, "the client stopped reading")])
async def test_slow_transfer_is_served_until_it_stops(turn_clock, start, step_bytes, failure):
    receipts = []

    async def defer(query, peer, send):
        for _ in range(20):
            await send(bytes(10_000))
        return receipts.append

    doq = start(defer=defer)
    async with doq.client() as client:
        # The test opens the connection's window itself.
        (connection,) = await eventually(lambda: list(doq.server.tracked))
        connection.quic._remote_max_data = 0
        client.send(0, TRANSFER)
        while not receipts:
            connection.quic._remote_max_data += step_bytes
            await client.ping()
            turn_clock(2)
        assert receipts == [failure]
        await eventually(lambda: 0 in (client.resets if failure else client.ended))


async def test_aborted_answer_does_not_look_complete(start):
    async def defer(query, peer, send):
        await send(query)
        raise RuntimeError("half-way")

    async with start(defer=defer).client() as client:
        client.send(0, TRANSFER)
        await eventually(lambda: 0 in client.resets)
        assert client.resets[0] == INTERNAL_ERROR
        assert (await client.ask(4)).answer


async def test_client_disconnect_cancels_the_answer(start):
    answering = []

    async def defer(query, peer, send):
        answering.append(asyncio.current_task())
        await asyncio.Event().wait()

    async with start(defer=defer).client() as client:
        client.send(0, TRANSFER)
        await eventually(lambda: answering)
    await eventually(answering[0].done)


async def test_garbage_is_ignored(start):
    doq = start()
    rng = random.Random(seeded(9250))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _ in range(200):
            garbage = bytearray(rng.randbytes(rng.choice((1, 20, 100, 1_200, 1_400))))
            if rng.random() < 0.7 and len(garbage) > 20:
                garbage[:6] = b"\xc3\x00\x00\x00\x01\x08"  # a long header of QUIC 1
            sock.sendto(garbage, ("127.0.0.1", doq.port))
    async with doq.client() as client:
        assert (await client.ask(0)).answer
        await eventually(lambda: doq.connections == 1)


async def test_8_1_2_address_validation_under_load(start, monkeypatch):
    monkeypatch.setattr("aspen.nameserver.doq.DOQ_RETRY_ABOVE", 0)
    async with start().client() as client:
        assert (await client.ask(0)).answer
        assert client.got_retry


@pytest.mark.parametrize("is_crowded", [False, True])
async def test_rfc9000_8_1_3_foreign_token_is_ignored(start, monkeypatch, is_crowded):
    if is_crowded:
        monkeypatch.setattr("aspen.nameserver.doq.DOQ_RETRY_ABOVE", 0)
    async with asyncio.timeout(SECONDS), start().client(token=b"of another server" * 4) as client:
        assert (await client.ask(0)).answer
        assert client.got_retry == is_crowded


async def test_access_control_follows_a_migrating_client(start):
    doq = start(Served("@ 30 A 192.0.2.1", query_acl=("127.0.0.1",)))
    async with doq.client() as client:
        assert (await client.ask(0)).answer
        loop = asyncio.get_running_loop()
        moved, _ = await loop.create_datagram_endpoint(lambda: client, local_addr=("127.0.0.2", 0))
        with closing(moved):
            await client.ping()
            await eventually(lambda: all(connection.has_moved for connection in doq.server.tracked))
            assert (await client.ask(4)).rcode() == dns.rcode.REFUSED


async def test_4_2_late_fin_may_follow_the_next_query(start):
    async with start().client() as client:
        client.send(0, QUERY, end=False)
        await client.reply(0)
        for _ in range(2):  # by the second round trip, the answer is acknowledged
            await client.ping()
        client.quic.send_stream_data(4, QUERY, True)
        client.quic.send_stream_data(0, b"", True)
        assert list(client.quic._streams_queue) == [4, 0]  # their order in the packet
        client.transmit()
        assert (await client.reply(4)).answer
        assert (await client.ask(8)).answer


async def test_connections_per_client_are_limited(start, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.DOQ_CONNECTIONS_PER_CLIENT", 3)
    doq = start()
    async with doq.client() as first, doq.client() as second, doq.client() as third:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            initial = b"\xc3\x00\x00\x00\x01\x08to serve\x08a client\x00\x44\x00" + bytes(1_200)
            sock.sendto(initial, ("127.0.0.1", doq.port))
            await eventually(lambda: doq.refused == 1)
        for client in (first, second, third):
            assert (await client.ask(0)).answer
