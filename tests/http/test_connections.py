"""HTTP/1.1 connection handling with slow, broken, greedy and malformed clients.

Several tests allow one connection only, so admitting a second proves that the first was released.
"""

import asyncio
import re
import socket
import struct
import time
from contextlib import suppress
from pathlib import Path

import pytest

from aspen.errors import ConfigError, HttpError
from tests.support.http.http_fakes import Client, Connection, get
from tests.support.http.node_helpers import set_keys
from tests.support.state.signed_packets import PATH, PAYLOAD
from tests.support.waiting import OUTLASTS_STALL_MS, eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

GET = b"GET / HTTP/1.1\r\nHost: a\r\n"
HEALTH = get("/healthz")
PUT = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\n".encode()
LENGTH = b"Content-Length: %d\r\n" % len(PAYLOAD)
FULL_PUT = PUT + LENGTH + b"\r\n" + PAYLOAD
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
GIGABYTE = b"Content-Length: 1073741824\r\n\r\n"


async def start_put(node, fields: bytes) -> Connection:
    """Return a connection on which the server is waiting for the body of a PUT."""
    conn = await node.connect(PUT + b"Expect: 100-continue\r\n" + fields)
    assert (await conn.response()).status == 100
    return conn


async def test_ipv6_wildcard_listener_accepts_ipv4(nodes):
    for listen in ("[::]:0", "[::0]:0"):
        port = (await nodes.start(http_addr=listen)).address[1]
        for host in ("127.0.0.1", "::1"):
            assert (await Client((host, port)).get("/healthz")).status == 200


async def test_reset_after_data_closes_the_connection(nodes):
    node = await nodes.start(HTTP_HEAD_MS=600_000)
    with socket.create_connection(node.address) as client:
        await eventually(lambda: node.connections == 1)
        # Close with a TCP reset.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.sendall(GET)
    await eventually(lambda: node.connections == 0)


async def test_absolute_targets_upgrades_and_http_1_0_are_served(empty_node):
    for target in ("http://example.org/healthz", "http://example.org/healthz?x=1#y"):
        assert (await empty_node.exchange(get(target))).status == 200
    for target in ("http://example.org", "http://example.org?x"):
        assert (await empty_node.exchange(get(target))).body.startswith(b"This is Aspen")
    assert (await empty_node.exchange(b"OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n")).error == (404, "not_found")
    assert (await empty_node.exchange(b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n")).status in (404, 405)
    upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: x\r\n"
    assert (await empty_node.exchange(get("/healthz", upgrade))).status == 200
    conn = await empty_node.connect(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert ((await conn.response()).status, await conn.wait_closed()) == (200, True)


async def test_malformed_or_ambiguous_requests_get_400_and_close(empty_node):
    for data in (
        b"hello\r\n\r\n",
        bytes.fromhex("16030100c8010000c40303") + bytes(64) + b"\r\n\r\n",  # TLS
        b"BREW / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        get("http://["),
        *(b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % host for host in (b"a b", b"a/b", b"u@a", b"a:x", b"[::1")),
        FULL_PUT.replace(b"localhost", b"a b"),
        *(GET + field + b"\r\n\r\n" for field in (b"Host: b", b": b", b"A b: c", b" folded", b"X: \0")),
        PUT + b"Content-Length: many\r\n\r\n",
        PUT + b"Content-Length: -1\r\n\r\n",
        PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nx",
        PUT + b"Content-Length: 1\r\n" + CHUNKED + b"0\r\n\r\n",
        PUT + b"Transfer-Encoding: gzip\r\n\r\n",
        PUT + CHUNKED + b"xyz\r\n",
    ):
        conn = await empty_node.connect(data)
        response = await conn.response()
        assert (*response.error, response.headers["connection"]) == (400, "bad_request", "close"), data
        assert await conn.wait_closed()
    for data in (
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(HEALTH) + HEALTH,
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n" + CHUNKED + b"0\r\n\r\n",
        GET + b"Transfer-Encoding: \r\n\r\n0\r\n\r\n",
        GET + b"Transfer-Encoding: \t\r\nContent-Length: 5\r\n\r\n1\r\nx\r\n0\r\n\r\n",
        GET + b"Content-Length: " + b"0" * 5_000 + b"1\r\n\r\nx",
    ):
        conn = await empty_node.connect(data + HEALTH)
        assert ((await conn.response()).error, await conn.wait_closed()) == ((400, "bad_request"), True), (
            data[:80]
        )


async def test_rfc9110_5_5_response_header_allows_tabs_but_not_line_breaks(empty_node):
    for value, status, sent in (("a\tb", 404, "a\tb"), ("a\r\nb: c", 500, None)):
        empty_node.failure = HttpError(404, "not_found", "an error with a header", headers={"X": value})
        response = await empty_node.exchange(get("/v1/kv/key"))
        assert (response.status, response.headers.get("x")) == (status, sent)


async def test_oversized_head_gets_431(empty_node):
    for data in (
        GET + b"X: " + b"a" * 9_000 + b"\r\n\r\n",
        GET + b"a" * 9_000 + b": x\r\n\r\n",
        GET + (b"X: " + b"a" * 2_000 + b"\r\n") * 99,
        GET + b"X: y\r\n" * 101 + b"\r\n",
    ):
        conn = await empty_node.connect()
        for start in range(0, len(data), 1_000):
            conn.writer.write(data[start : start + 1_000])
        assert (await conn.response()).error == (431, "head_too_large"), data[:40]


@pytest.mark.parametrize("length", [9_000, 100_000])
async def test_rfc9112_3_a_long_target_gets_414(empty_node, length):
    assert (await empty_node.exchange(get("/" + "a" * length)[:70_000])).error == (414, "target_too_long")


async def test_rfc9112_6_1_chunked_http_1_0_closes_the_connection(empty_node):
    head = PUT.replace(b"1.1", b"1.0") + b"Connection: keep-alive\r\n" + CHUNKED
    conn = await empty_node.connect(head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(PAYLOAD), PAYLOAD) + HEALTH)
    assert (await conn.response()).status == 204
    assert await conn.wait_closed()


@pytest.mark.parametrize("extension", [b" ;a", b"\t; a = b"])
async def test_rfc9112_7_1_1_whitespace_may_precede_a_chunk_extension(empty_node, extension):
    body = b"%x%b\r\n%b\r\n0%b\r\n\r\n" % (len(PAYLOAD), extension, PAYLOAD, extension)
    assert (await empty_node.exchange(PUT + CHUNKED + body)).status == 204


async def test_request_boundaries_are_found_with_any_framing(empty_node):
    """Each case sends its bytes, half-closes the connection and checks the response statuses."""
    put = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n"
    refused = b"PUT /pkarr/bad HTTP/1.1\r\nHost: a\r\n"
    upgrade = b"Connection: Upgrade\r\nUpgrade: %b\r\nContent-Length: 1\r\n\r\nx"
    for data, statuses in (
        (b"\r\n\r\n" + HEALTH + b"\r\n" + HEALTH, [200, 200]),
        (HEALTH + b"GET /", [200]),
        (HEALTH + b"junk\r\n\r\n" + HEALTH, [200, 400]),
        (b"junk\n", [400]),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", [400]),
        (HEALTH.replace(b"GET", b"HEAD") + HEALTH, [200, 200]),
        (b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n" * 2, [200, 200]),
        (get("/", "Connection: close\r\n") + HEALTH, [200]),
        (put + upgrade % b"websocket" + HEALTH, [200, 200]),
        (put + upgrade % b"h2c" + HEALTH, [200, 200]),
        (put + b"Content-Length: 300000\r\n\r\n" + bytes(300_000) + HEALTH, [200, 200]),
        (put + CHUNKED + b"1;a=b\r\nx\r\n0\r\nA: b\r\n\r\n" + HEALTH, [200, 200]),
        (put + CHUNKED + b"1\r\nxyz\r\n" + HEALTH, [400]),
        (put + CHUNKED + b"1\nx\n0\n\n" + HEALTH, [400]),
        (put + CHUNKED + b"0\r\n" + HEALTH, [400]),
        (refused + CHUNKED + b"1\r\nx\r\n0\r\n\r\n" + HEALTH, [400, 200]),
        (refused + CHUNKED + HEALTH, [400]),
    ):
        conn = await empty_node.connect(data)
        conn.writer.write_eof()
        responses = await asyncio.wait_for(conn.reader.read(), 30)
        assert [*map(int, re.findall(rb"HTTP/1\.[01] (\d{3}) ", responses))] == statuses, data[:120]


# --- Bodies -----------------------------------------------------------------------------------------


async def test_invalid_bodies_are_rejected_and_valid_ones_accepted(empty_node):
    chunks = (b"100\r\n" + bytes(256) + b"\r\n") * 5
    for rest, status, code in (
        (b"\r\n", 400, "size"),
        (GIGABYTE, 413, "size"),  # Rejected by its length, without being read.
        (CHUNKED + chunks, 413, "size"),  # Rejected at the first byte over the limit.
        (CHUNKED + chunks + b"0\r\n\r\n", 413, "size"),
        (CHUNKED + b"4000\r\n" + bytes(0x4000) + b"\r\n", 413, "size"),
        (b"Content-Length: 5000\r\nExpect: 100-continue\r\n\r\n", 413, "size"),  # No 100 Continue is sent.
        (LENGTH + b"Expect: miracles\r\n\r\n", 417, "expectation"),
        (b"Content-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc", 415, "content_encoding"),
        (b"Transfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", 501, "transfer_coding"),
    ):
        assert (await empty_node.exchange(PUT + rest)).error == (status, code), rest[:60]
    assert (await empty_node.exchange(PUT + GIGABYTE)).headers["connection"] == "close"
    conn = await start_put(empty_node, CHUNKED + b"3\r\nabc\r\n")
    await conn.send(b"zzz\r\n")
    assert (await conn.response()).error == (400, "bad_body")
    assert (await empty_node.get(PATH)).status == 404
    conn = await empty_node.connect(PUT + CHUNKED)
    for part in (PAYLOAD[:50], PAYLOAD[50:100], PAYLOAD[100:], b""):
        await conn.send(b"%x\r\n%b\r\n" % (len(part), part))
    assert ((await conn.response()).status, len(empty_node.commands)) == (204, 1)
    conn = await start_put(empty_node, LENGTH + b"\r\n")
    await conn.send(PAYLOAD)
    assert (await conn.response()).status == 204


async def test_oversized_upload_is_disconnected_early(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    conn = await node.connect(PUT + GIGABYTE)
    with pytest.raises(ConnectionError):  # noqa: PT012
        for _ in range(512):  # More data than the socket buffers hold.
            await conn.send(bytes(65_536))
    await node.wait_for_admission()


# --- Clients that disconnect ------------------------------------------------------------------------


async def test_half_close_during_the_body_gets_400(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    conn = await node.connect()
    for rest in (LENGTH + b"\r\nonly this", CHUNKED + b"9\r\nonly this\r\n", LENGTH + b"\r\n"):
        await conn.send(PUT + rest)
        conn.writer.write_eof()
        assert (await conn.response()).error == (400, "bad_body"), rest
        conn = await node.wait_for_admission()


async def test_half_closed_client_gets_its_response(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    node.held = asyncio.Event()
    conn = await node.connect(FULL_PUT)
    conn.writer.write_eof()
    assert (await node.exchange(b"")).status == 503  # By now the server has seen the EOF.
    await eventually(lambda: bool(node.commands))
    node.held.set()
    assert (await conn.response()).status == 204
    await node.wait_for_admission()


@pytest.mark.parametrize("data", [b"", b"GET / HT"])
async def test_half_close_without_a_request_closes_the_connection(nodes, data):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    conn = await node.connect(data)
    conn.writer.write_eof()
    assert await conn.wait_closed()
    await node.wait_for_admission()


@pytest.mark.parametrize("body", [b"only this", PAYLOAD], ids=["during the body", "before the response"])
async def test_client_reset_releases_the_connection(nodes, body):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    node.held = asyncio.Event()
    conn = await start_put(node, LENGTH + b"\r\n")
    await conn.send(body)
    await eventually(lambda: len(node.commands) == (body == PAYLOAD))
    raw = conn.writer.get_extra_info("socket")
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # Close with RST, not FIN.
    await conn.close()
    await node.wait_for_admission()
    node.held.set()


# --- Slow clients -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("limit", "start"),
    [("HTTP_HEAD_MS", GET + b"X: "), ("HTTP_BODY_MS", PUT + b"Content-Length: 1000\r\n\r\n")],
)
async def test_trickled_request_times_out(nodes, limit, start):
    node = await nodes.start(**{limit: OUTLASTS_STALL_MS}, HTTP_DISCARD_MS=100, HTTP_SEND_MS=200)
    conn = await node.connect(start)
    response = asyncio.create_task(conn.response())
    async with asyncio.timeout(30):
        while not response.done():
            with suppress(ConnectionError):
                await conn.send(b"x")
            await asyncio.wait({response}, timeout=0.03)
        assert (response.result().error, await conn.wait_closed()) == ((408, "timeout"), True)


async def test_body_deadline_grows_with_the_bytes_received(nodes):
    node = await nodes.start(HTTP_BODY_MS=OUTLASTS_STALL_MS)
    head = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 300001\r\n\r\n"
    conn = await node.connect(head + bytes(300_000))
    assert (await node.exchange(FULL_PUT[:-9])).error == (408, "timeout")
    await conn.send(b"x")
    assert (await conn.response()).status == 200


async def test_idle_and_head_timeouts_apply_to_every_request(turn_clock, nodes):
    node = await nodes.start(HTTP_HEAD_MS=200_000, HTTP_SEND_MS=200_000, http_idle_secs=100)
    no_idle_limit = await nodes.start(HTTP_HEAD_MS=200_000, HTTP_SEND_MS=200_000)
    silent = await no_idle_limit.connect()
    idle = await node.wait_for_admission()
    incomplete = await node.wait_for_admission()
    await incomplete.send(b"GET /healthz HTT")
    # By now both servers have read all of the above.
    await asyncio.gather(node.wait_for_admission(), no_idle_limit.wait_for_admission())
    turn_clock(101)
    assert await asyncio.wait_for(idle.wait_closed(), 30)
    await no_idle_limit.wait_for_admission()
    assert not silent.reader.at_eof()
    turn_clock(101)
    async with asyncio.timeout(30):
        assert ((await incomplete.response()).error, await silent.wait_closed()) == ((408, "timeout"), True)


async def test_client_that_does_not_read_is_disconnected(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1, HTTP_SEND_MS=300)
    await set_keys(node, large=bytes(2**20))
    conn = await node.connect()
    start_s = time.monotonic()
    conn.writer.transport.pause_reading()
    # More data than all buffers hold.
    await conn.send(get("/v1/kv/large", "Accept: application/octet-stream\r\n") * 30)
    await node.wait_for_admission()
    assert time.monotonic() - start_s > 0.25


# --- Connection and request limits ------------------------------------------------------------------


async def test_pipelined_requests_keep_order_and_unread_bodies_are_skipped(empty_node):
    conn = await empty_node.connect((HEALTH + get("/nothing")) * 50)
    assert [(await conn.response()).status for _ in range(100)] == [200, 404] * 50
    await conn.send(b"PUT /pkarr/bad HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(HEALTH))
    assert (await conn.response()).error == (400, "key")
    await conn.send(HEALTH + get("/nothing"))
    assert (await conn.response()).error == (404, "not_found")


async def test_longest_idle_connection_is_evicted(nodes):
    node = await nodes.start(http_max_connections=2)
    first = await node.wait_for_admission()
    second = await node.wait_for_admission()
    await first.send(HEALTH)
    assert (await first.response()).status == 200
    assert (await node.exchange(HEALTH)).status == 200
    assert await second.wait_closed()
    await first.send(HEALTH)
    assert (await first.response()).status == 200


@pytest.mark.parametrize("sent", [b"", GET, PUT + LENGTH + b"\r\nx"], ids=["silent", "head", "body"])
async def test_stalled_connection_is_evicted(nodes, sent):
    node = await nodes.start(http_max_connections=1, HTTP_HEAD_MS=600_000, HTTP_BODY_MS=600_000)
    nodes.limit(TCP_EVICTION_GRACE_MS=0)
    stalled = await node.connect(sent)
    await node.wait_for_admission()
    assert await stalled.wait_closed()


async def test_a_connection_that_is_being_served_is_not_evicted(nodes):
    node = await nodes.start(http_max_connections=1, TCP_EVICTION_GRACE_MS=0)
    served = await node.send_and_hold(FULL_PUT)
    refused = await node.connect()
    assert (await refused.response()).error == (503, "overloaded")
    assert await refused.wait_closed()
    node.held.set()
    assert (await served.response()).status == 204


async def test_active_connections_have_a_separate_limit(nodes):
    node = await nodes.start(TCP_ACTIVE_CONNECTIONS=2, HTTP_BODY_MS=600_000)
    oldest, *_ = [await start_put(node, LENGTH + b"\r\n") for _ in range(3)]
    assert await oldest.wait_closed()
    assert node.connections == 2


async def test_connection_limit_above_the_file_limit_is_rejected(nodes):
    with pytest.raises(ConfigError, match="needs a file limit of at least 4000000"):
        await nodes.start(http_max_connections=3_000_000)


async def test_connections_have_tcp_keepalive(empty_node):
    conn = await empty_node.wait_for_admission()
    client_port = conn.writer.get_extra_info("sockname")[1]
    ports = [f"{empty_node.address[1]:04X}", f"{client_port:04X}"]

    def server_timer() -> str:
        rows = [row.split() for row in Path("/proc/net/tcp").read_text().splitlines()]
        return next(row[5][:2] for row in rows if [row[1][-4:], row[2][-4:]] == ports)

    await eventually(lambda: server_timer() == "02")  # The keepalive timer is running; see proc(5).


async def test_loopback_and_proxies_have_no_limit_per_client(nodes):
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=2, trusted_proxies=["10.0.0.0/8"])
    for exempt in ("127.0.0.1", "127.1.2.3", "::1", "10.1.2.3", "::ffff:10.1.2.3"):
        nodes.clients_come_from(exempt)
        for _ in range(3):
            await node.wait_for_admission()
    assert node.connections == 15


async def test_a_client_at_its_limit_loses_its_own_idle_connection(nodes):
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=2)
    conns = []
    for address in ("2001:db8:0:1::1", "2001:db8::1", "2001:db8::2", "2001:db8::3"):
        nodes.clients_come_from(address)
        conns.append(await node.wait_for_admission())
    assert await conns[1].wait_closed()
    assert node.connections == 3


async def test_a_client_cannot_exceed_its_limit_with_busy_connections(nodes):
    nodes.clients_come_from("192.0.2.1")
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=1)
    await start_put(node, LENGTH + b"\r\n")
    assert (await node.exchange(b"")).error == (503, "overloaded")


async def test_health_checks_pass_while_requests_are_refused(nodes):
    node = await nodes.start(HTTP_IN_FLIGHT=1)
    await node.send_and_hold(FULL_PUT)
    assert (await node.exchange(FULL_PUT)).error == (503, "overloaded")
    for path in ("/healthz", "/readyz"):
        assert (await node.exchange(get(path))).status == 200
    node.held.set()


async def test_in_flight_limit_excludes_requests_awaiting_their_body(nodes):
    node = await nodes.start(HTTP_IN_FLIGHT=2)
    for _ in range(3):
        await start_put(node, LENGTH + b"\r\nx")
    node.held = asyncio.Event()
    waiting = [await node.connect(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n") for _ in range(2)]
    await eventually(lambda: len(node.commands) == 2)
    response = await node.exchange(get(PATH))
    assert response.error == (503, "overloaded")
    assert (response.headers["retry-after"], response.headers["access-control-allow-origin"]) == ("1", "*")
    node.held.set()
    assert [(await conn.response()).status for conn in waiting] == [200, 200]
    assert (await node.exchange(HEALTH)).status == 200


async def test_shutdown_lets_in_flight_requests_finish(empty_node):
    idle = await empty_node.wait_for_admission()
    busy = await empty_node.send_and_hold(FULL_PUT)
    closing = asyncio.create_task(empty_node.stop())
    async with asyncio.timeout(30):
        with suppress(ConnectionError):
            while True:  # Wait until the listener is closed.
                await (await empty_node.connect()).close()
        empty_node.held.set()
        assert ((await busy.response()).status, await idle.wait_closed()) == (204, True)
        await closing
