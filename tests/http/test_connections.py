"""Connections: slow, broken, greedy and malformed ones, byte by byte. Where a server has room for one
connection, the admission of another shows that it has finished with the first."""

import asyncio
import re
import socket
import struct
import time
from contextlib import suppress
from pathlib import Path

import pytest

from aspen.errors import ConfigError
from tests.support.http.http_fakes import Client, Line, within
from tests.support.http.served_node import get
from tests.support.state.signed_packets import PATH, PAYLOAD

GET = b"GET / HTTP/1.1\r\nHost: a\r\n"
HEALTH = get("/healthz")
PUT = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\n".encode()
LENGTH = b"Content-Length: %d\r\n" % len(PAYLOAD)
WHOLE = PUT + LENGTH + b"\r\n" + PAYLOAD
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
GIGABYTE = b"Content-Length: 1073741824\r\n\r\n"


async def awaited(node, fields: bytes) -> Line:
    """A connection on which the server waits for the body of a PUT."""
    line = await node.sent(PUT + b"Expect: 100-continue\r\n" + fields)
    assert (await line.answer()).status == 100
    return line


async def test_a_listener_on_all_ipv6_addresses_takes_ipv4_too(nodes):
    for listen in ("[::]:0", "[::0]:0"):
        port = (await nodes.start(http_addr=listen)).address[1]
        for host in ("127.0.0.1", "::1"):
            assert (await Client((host, port)).get("/healthz")).status == 200


async def test_reset_behind_data_closes_the_connection(nodes):
    node = await nodes.start(HTTP_HEAD_MS=600_000)
    with socket.create_connection(node.address) as client:
        await within(30, lambda: node.connections == 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
        client.sendall(GET)
    await within(5, lambda: node.connections == 0)


async def test_absolute_targets_upgrades_and_http_1_0_are_served(node):
    for target in ("http://example.org/healthz", "http://example.org/healthz?x=1#y"):
        assert (await node.exchange(get(target))).status == 200
    for target in ("http://example.org", "http://example.org?x"):
        assert (await node.exchange(get(target))).body.startswith(b"This is Aspen")
    assert (await node.exchange(b"OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n")).error == (404, "not_found")
    assert (await node.exchange(b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n")).status in (404, 405)
    upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: x\r\n"
    assert (await node.exchange(get("/healthz", upgrade))).status == 200
    line = await node.sent(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert ((await line.answer()).status, await line.ended()) == (200, True)


async def test_malformed_requests_and_bodies_whose_end_is_in_doubt_get_400_and_the_connection_ends(node):
    for data in (
        b"hello\r\n\r\n",
        bytes.fromhex("16030100c8010000c40303") + bytes(64) + b"\r\n\r\n",  # TLS
        b"BREW / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        get("http://["),
        *(b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % host for host in (b"a b", b"a/b", b"u@a", b"a:x", b"[::1")),
        WHOLE.replace(b"localhost", b"a b"),
        *(GET + field + b"\r\n\r\n" for field in (b"Host: b", b": b", b"A b: c", b" folded", b"X: \0")),
        PUT + b"Content-Length: many\r\n\r\n",
        PUT + b"Content-Length: -1\r\n\r\n",
        PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nx",
        PUT + b"Content-Length: 1\r\n" + CHUNKED + b"0\r\n\r\n",
        PUT + b"Transfer-Encoding: gzip\r\n\r\n",
        PUT + CHUNKED + b"xyz\r\n",
    ):
        line = await node.sent(data)
        answer = await line.answer()
        assert (*answer.error, answer.headers["connection"]) == (400, "bad_request", "close"), data
        assert await line.ended()
    for data in (
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(HEALTH) + HEALTH,
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n" + CHUNKED + b"0\r\n\r\n",
        GET + b"Transfer-Encoding: \r\n\r\n0\r\n\r\n",
        GET + b"Transfer-Encoding: \t\r\nContent-Length: 5\r\n\r\n1\r\nx\r\n0\r\n\r\n",
        GET + b"Content-Length: " + b"0" * 5_000 + b"1\r\n\r\nx",
    ):
        line = await node.sent(data + HEALTH)
        assert ((await line.answer()).error, await line.ended()) == ((400, "bad_request"), True), data[:80]


async def test_rfc9110_5_5_a_header_of_an_answer_may_have_a_tab_but_no_line_break(node, monkeypatch):
    for value, status, sent in (("a\tb", 404, "a\tb"), ("a\r\nb: c", 500, None)):
        monkeypatch.setattr("aspen.pkarr.relay.routes.freshness_headers", lambda _, v=value: {"X": v})
        answer = await node.exchange(get(PATH))
        assert (answer.status, answer.headers.get("x")) == (status, sent)


async def test_a_head_too_large_gets_431(node):
    for data in (
        GET + b"X: " + b"a" * 9_000 + b"\r\n\r\n",
        GET + b"a" * 9_000 + b": x\r\n\r\n",
        GET + (b"X: " + b"a" * 2_000 + b"\r\n") * 99,
        GET + b"X: y\r\n" * 101 + b"\r\n",
    ):
        line = await node.sent()
        for start in range(0, len(data), 1_000):
            line.writer.write(data[start : start + 1_000])
        assert (await line.answer()).error == (431, "head_too_large"), data[:40]


@pytest.mark.parametrize("length", [9_000, 100_000])
async def test_rfc9112_3_a_long_target_gets_414(node, length):
    assert (await node.exchange(get("/" + "a" * length)[:70_000])).error == (414, "target_too_long")


async def test_rfc9112_6_1_chunked_http_1_0_closes_the_connection(node):
    head = PUT.replace(b"1.1", b"1.0") + b"Connection: keep-alive\r\n" + CHUNKED
    line = await node.sent(head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(PAYLOAD), PAYLOAD) + HEALTH)
    assert (await line.answer()).status == 204
    assert await line.ended()


@pytest.mark.parametrize("extension", [b" ;a", b"\t; a = b"])
async def test_rfc9112_7_1_1_whitespace_may_precede_a_chunk_extension(node, extension):
    body = b"%x%b\r\n%b\r\n0%b\r\n\r\n" % (len(PAYLOAD), extension, PAYLOAD, extension)
    assert (await node.exchange(PUT + CHUNKED + body)).status == 204


async def test_requests_are_told_apart_however_they_are_framed(node):
    """Each connection gets these bytes and the end of the client's side, and then has these answers."""
    put, refused = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n", b"PUT /pkarr/bad HTTP/1.1\r\nHost: a\r\n"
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
        line = await node.sent(data)
        line.writer.write_eof()
        answers = await asyncio.wait_for(line.reader.read(), 30)
        assert [*map(int, re.findall(rb"HTTP/1\.[01] (\d{3}) ", answers))] == statuses, data[:120]


# --- bodies -----------------------------------------------------------------------------------


async def test_each_bad_body_says_what_is_wrong_and_a_good_one_may_come_in_chunks_or_after_leave(node):
    chunks = (b"100\r\n" + bytes(256) + b"\r\n") * 5
    for rest, status, code in (
        (b"\r\n", 400, "size"),
        (GIGABYTE, 413, "size"),  # by its length, unread
        (CHUNKED + chunks, 413, "size"),  # at the first byte over the limit
        (CHUNKED + chunks + b"0\r\n\r\n", 413, "size"),
        (CHUNKED + b"4000\r\n" + bytes(0x4000) + b"\r\n", 413, "size"),
        (b"Content-Length: 5000\r\nExpect: 100-continue\r\n\r\n", 413, "size"),  # no leave to send
        (LENGTH + b"Expect: miracles\r\n\r\n", 417, "expectation"),
        (b"Content-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc", 415, "content_encoding"),
        (b"Transfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", 501, "transfer_coding"),
    ):
        assert (await node.exchange(PUT + rest)).error == (status, code), rest[:60]
    assert (await node.exchange(PUT + GIGABYTE)).headers["connection"] == "close"
    line = await awaited(node, CHUNKED + b"3\r\nabc\r\n")
    await line.send(b"zzz\r\n")
    assert (await line.answer()).error == (400, "bad_body")
    assert (await node.get(PATH)).status == 404
    line = await node.sent(PUT + CHUNKED)
    for part in (PAYLOAD[:50], PAYLOAD[50:100], PAYLOAD[100:], b""):
        await line.send(b"%x\r\n%b\r\n" % (len(part), part))
    assert ((await line.answer()).status, len(node.commands)) == (204, 1)
    line = await awaited(node, LENGTH + b"\r\n")
    await line.send(PAYLOAD)
    assert (await line.answer()).status == 204


async def test_a_gigabyte_sent_regardless_is_cut_off_soon(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    line = await node.sent(PUT + GIGABYTE)
    with pytest.raises(ConnectionError):  # noqa: PT012
        for _ in range(512):  # more than sockets buffer
            await line.send(bytes(65_536))
    await node.admitted()


# --- clients that leave -----------------------------------------------------------------------


async def test_a_half_closed_client_hears_that_its_body_is_incomplete(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    line = await node.sent()
    for rest in (LENGTH + b"\r\nonly this", CHUNKED + b"9\r\nonly this\r\n", LENGTH + b"\r\n"):
        await line.send(PUT + rest)
        line.writer.write_eof()
        assert (await line.answer()).error == (400, "bad_body"), rest
        line = await node.admitted()


async def test_a_half_closed_client_gets_its_answer(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    node.held = asyncio.Event()
    line = await node.sent(WHOLE)
    line.writer.write_eof()
    assert (await node.exchange(b"")).status == 503  # by now the server has seen the end
    await within(30, lambda: bool(node.commands))
    node.held.set()
    assert (await line.answer()).status == 204
    await node.admitted()


@pytest.mark.parametrize("data", [b"", b"GET / HT"])
async def test_a_half_closed_client_without_a_request_is_let_go(nodes, data):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    line = await node.sent(data)
    line.writer.write_eof()
    assert await line.ended()
    await node.admitted()


@pytest.mark.parametrize("body", [b"only this", PAYLOAD], ids=["in its body", "before its answer"])
async def test_a_client_that_vanishes_leaves_nothing_behind(nodes, body):
    node = await nodes.start(HTTP_CONNECTIONS=1)
    node.held = asyncio.Event()
    line = await awaited(node, LENGTH + b"\r\n")
    await line.send(body)
    await within(30, lambda: len(node.commands) == (body == PAYLOAD))
    raw = line.writer.get_extra_info("socket")
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # reset, not FIN
    await line.close()
    await node.admitted()
    node.held.set()


# --- slowness ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("limit", "start"),
    [("HTTP_HEAD_MS", GET + b"X: "), ("HTTP_BODY_MS", PUT + b"Content-Length: 1000\r\n\r\n")],
)
async def test_a_byte_at_a_time_is_too_slow(nodes, limit, start):
    line = await (await nodes.start(**{limit: 200}, HTTP_DISCARD_MS=100, HTTP_SEND_MS=200)).sent(start)
    answer = asyncio.create_task(line.answer())
    async with asyncio.timeout(30):
        while not answer.done():
            with suppress(ConnectionError):
                await line.send(b"x")
            await asyncio.wait({answer}, timeout=0.03)
        assert (answer.result().error, await line.ended()) == ((408, "timeout"), True)


async def test_a_body_has_more_time_the_more_of_it_has_come(nodes):
    node = await nodes.start(HTTP_BODY_MS=200)
    head = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 300001\r\n\r\n"
    line = await node.sent(head + bytes(300_000))
    assert (await node.exchange(WHOLE[:-9])).error == (408, "timeout")
    await line.send(b"x")
    assert (await line.answer()).status == 200


async def test_who_says_nothing_is_let_go_and_a_second_request_has_the_deadline_too(turn_clock, nodes):
    node = await nodes.start(HTTP_HEAD_MS=200_000, HTTP_SEND_MS=200_000, http_idle_secs=100)
    patient = await nodes.start(HTTP_HEAD_MS=200_000, HTTP_SEND_MS=200_000)
    silent, after_one, halting = await patient.sent(), await node.admitted(), await node.admitted()
    await halting.send(b"GET /healthz HTT")
    await asyncio.gather(node.admitted(), patient.admitted())  # by now they have seen all that
    turn_clock(101)
    assert await asyncio.wait_for(after_one.ended(), 30)
    await patient.admitted()
    assert not silent.reader.at_eof()
    turn_clock(101)
    async with asyncio.timeout(30):
        assert ((await halting.answer()).error, await silent.ended()) == ((408, "timeout"), True)


async def test_who_does_not_take_its_answers_is_cut_off(nodes):
    node = await nodes.start(HTTP_CONNECTIONS=1, HTTP_SEND_MS=300)
    await node.set(large=bytes(2**20))
    line, began_s = await node.sent(), time.monotonic()
    line.writer.transport.pause_reading()
    await line.send(get("/v1/kv/large", "Accept: application/octet-stream\r\n") * 30)  # over all buffers
    await node.admitted()
    assert time.monotonic() - began_s > 0.25


# --- many -------------------------------------------------------------------------------------


async def test_pipelined_requests_are_answered_in_order_and_an_unread_body_is_none(node):
    line = await node.sent((HEALTH + get("/nothing")) * 50)
    assert [(await line.answer()).status for _ in range(100)] == [200, 404] * 50
    await line.send(b"PUT /pkarr/bad HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(HEALTH))
    assert (await line.answer()).error == (400, "key")
    await line.send(HEALTH + get("/nothing"))
    assert (await line.answer()).error == (404, "not_found")


async def test_the_longest_idle_connection_makes_room(nodes):
    node = await nodes.start(http_max_connections=2)
    first = await node.admitted()
    second = await node.admitted()
    await first.send(HEALTH)
    assert (await first.answer()).status == 200
    assert (await node.exchange(HEALTH)).status == 200
    assert await second.ended()
    await first.send(HEALTH)
    assert (await first.answer()).status == 200


@pytest.mark.parametrize("sent", [b"", GET, PUT + LENGTH + b"\r\nx"], ids=["silent", "head", "body"])
async def test_a_stalled_connection_makes_room(nodes, sent):
    node = await nodes.start(http_max_connections=1, HTTP_HEAD_MS=600_000, HTTP_BODY_MS=600_000)
    nodes.limit(TCP_EVICTION_GRACE_MS=0)
    stalled = await node.sent(sent)
    await node.admitted()
    assert await stalled.ended()


async def test_a_connection_that_is_being_served_is_not_evicted(nodes):
    node = await nodes.start(http_max_connections=1, TCP_EVICTION_GRACE_MS=0)
    served = await node.held_up(WHOLE)
    refused = await node.sent()
    assert (await refused.answer()).error == (503, "overloaded")
    assert await refused.ended()
    node.held.set()
    assert (await served.answer()).status == 204


async def test_active_connections_have_a_lower_bound(nodes):
    node = await nodes.start(TCP_ACTIVE_CONNECTIONS=2, HTTP_BODY_MS=600_000)
    oldest, *_ = [await awaited(node, LENGTH + b"\r\n") for _ in range(3)]
    assert await oldest.ended()
    assert node.connections == 2


async def test_a_bound_above_the_file_limit_is_refused(nodes):
    with pytest.raises(ConfigError, match="needs a file limit of at least 4000000"):
        await nodes.start(http_max_connections=3_000_000)


async def test_connections_have_tcp_keepalive(node):
    line = await node.admitted()
    client_port = line.writer.get_extra_info("sockname")[1]
    ports = [f"{node.address[1]:04X}", f"{client_port:04X}"]

    def server_timer() -> str:
        rows = [row.split() for row in Path("/proc/net/tcp").read_text().splitlines()]
        return next(row[5][:2] for row in rows if [row[1][-4:], row[2][-4:]] == ports)

    await within(30, lambda: server_timer() == "02")  # proc(5): the keepalive timer is running


async def test_loopback_and_proxies_have_no_limit_per_client(nodes):
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=2, trusted_proxies=["10.0.0.0/8"])
    for exempt in ("127.0.0.1", "127.1.2.3", "::1", "10.1.2.3", "::ffff:10.1.2.3"):
        nodes.clients_come_from(exempt)
        for _ in range(3):
            await node.admitted()
    assert node.connections == 15


async def test_a_client_at_its_limit_loses_its_own_idle_connection(nodes):
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=2)
    lines = []
    for address in ("2001:db8:0:1::1", "2001:db8::1", "2001:db8::2", "2001:db8::3"):
        nodes.clients_come_from(address)
        lines.append(await node.admitted())
    assert await lines[1].ended()
    assert node.connections == 3


async def test_a_client_cannot_exceed_its_limit_with_busy_connections(nodes):
    nodes.clients_come_from("192.0.2.1")
    node = await nodes.start(HTTP_CONNECTIONS_PER_CLIENT=1)
    await awaited(node, LENGTH + b"\r\n")
    assert (await node.exchange(b"")).error == (503, "overloaded")


async def test_health_checks_pass_while_requests_are_refused(nodes):
    node = await nodes.start(HTTP_IN_FLIGHT=1)
    await node.held_up(WHOLE)
    assert (await node.exchange(WHOLE)).error == (503, "overloaded")
    for path in ("/healthz", "/readyz"):
        assert (await node.exchange(get(path))).status == 200
    node.held.set()


async def test_requests_beyond_the_bound_are_told_so_but_slow_bodies_take_no_room(nodes):
    node = await nodes.start(HTTP_IN_FLIGHT=2)
    for _ in range(3):
        await awaited(node, LENGTH + b"\r\nx")
    node.held = asyncio.Event()
    waiting = [await node.sent(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n") for _ in range(2)]
    await within(30, lambda: len(node.commands) == 2)
    answer = await node.exchange(get(PATH))
    assert answer.error == (503, "overloaded")
    assert (answer.headers["retry-after"], answer.headers["access-control-allow-origin"]) == ("1", "*")
    node.held.set()
    assert [(await line.answer()).status for line in waiting] == [200, 200]
    assert (await node.exchange(HEALTH)).status == 200


async def test_closing_lets_what_is_under_way_finish(node):
    idle, busy = await node.admitted(), await node.held_up(WHOLE)
    closing = asyncio.create_task(node.stop())
    async with asyncio.timeout(30):
        with suppress(ConnectionError):
            while True:  # until it listens no more
                await (await node.sent()).close()
        node.held.set()
        assert ((await busy.answer()).status, await idle.ended()) == (204, True)
        await closing
