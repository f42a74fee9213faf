"""Sends thousands of malformed messages to each listener. The node must not crash, leak or stop serving."""

import asyncio
import socket
import struct
from contextlib import contextmanager, suppress

import aiohttp
import pytest

from tests.node.garbage import bodies, datagrams, dns_queries, http_requests, quic_datagrams
from tests.support.e2e.clients import HOST, dns_query, sign, texts
from tests.support.e2e.processes import open_files
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

COUNT = 10_000
GROWTH_KIB = 16 * 1_024
BURST = 50
# Strings that must not appear in the log: malformed input never justifies a stack trace.
ALARMS = ("Traceback", "InvariantViolation", "Segmentation")
PACKET = sign("garbage=survived")
QUERIES = dns_queries([PACKET.name(), f"{PACKET.z32}.aspen.local.", "aspen.local.", "other.example."])


@pytest.fixture
def watched_node(single):
    """Yield the node. Afterwards, check that the same processes still serve and have logged no crash."""
    (node,) = single
    pid = node.pid
    workers = node.workers_alive()
    files = open_files(pid)
    log_before = len(node.log())
    assert node.stored(PACKET) or node.put(PACKET).status == 204
    yield node
    assert node.resolves(PACKET)
    assert texts(dns_query(node.dns_port, PACKET.name(), "TXT", tcp=True)) == list(PACKET.texts)
    assert node.stored(PACKET)
    assert node.put(sign("after=garbage")).status == 204
    assert (node.alive, node.pid, node.workers_alive()) == (True, pid, workers)
    wait_until(lambda: open_files(pid) <= files + 2, "no connection was left open", timeout_s=30)
    new_log = node.log()[log_before:]
    assert not [alarm for alarm in ALARMS if alarm in new_log], new_log[-4_000:]


@contextmanager
def without_growth(node):
    before_kib = node.memory_kib()
    yield
    assert node.memory_kib() - before_kib <= GROWTH_KIB


def send(port, payloads, pace):
    """Send datagrams, calling `pace` after each burst to wait for a response so that no queue overflows."""
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.setblocking(False)
        for number, payload in enumerate(payloads, 1):
            with suppress(OSError):  # too large for a datagram, or an earlier one caused an ICMP error
                sender.sendto(payload, (HOST, port))
            if number % BURST == 0:
                assert pace()


def send_and_wait(port, octets):
    """Send the bytes over TCP. The node must respond or close the connection."""
    with socket.create_connection((HOST, port), timeout=30) as connection:
        try:
            connection.sendall(octets)
            connection.shutdown(socket.SHUT_WR)
            connection.recv(4_096)
        except TimeoutError:
            pytest.fail(f"neither answered nor hung up: {octets!r}")
        except OSError:
            pass  # closing the connection is acceptable


def test_dns_garbage_over_udp(watched_node):
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.connect((HOST, watched_node.dns_port))
        client.settimeout(30)

        def pace():
            return client.send(QUERIES[0]) and client.recv(4_096)

        send(watched_node.dns_port, datagrams(1, COUNT // 2, QUERIES), pace)
        with without_growth(watched_node):
            send(watched_node.dns_port, datagrams(2, COUNT, QUERIES), pace)


def test_dns_garbage_over_tcp(watched_node):
    with without_growth(watched_node):
        for i, garbage in enumerate(datagrams(3, 1_000, QUERIES)):
            # Half of the messages have a correct length prefix.
            send_and_wait(
                watched_node.dns_port, (struct.pack("!H", len(garbage)) if i % 2 else b"") + garbage
            )


def test_quic_garbage(watched_node):
    valid = [data for _ in range(20) for data in quic_datagrams()]
    send(watched_node.quic_port, datagrams(4, COUNT // 5, valid), watched_node.status)
    wait_until(watched_node.ready, "the node is ready despite the garbage")
    with without_growth(watched_node):
        send(watched_node.quic_port, datagrams(5, COUNT, valid), watched_node.status)


@pytest.mark.nightly
async def test_garbage_bodies(watched_node):
    async def put(session, queue):
        for body in queue:
            async with session.put(
                f"http://{HOST}:{watched_node.http_port}{PACKET.path}", data=body
            ) as response:
                assert response.status in (400, 413)
                assert response.content_type == "application/json"
                assert set(await response.json()) >= {"error", "reason"}

    async def send_all(queue):
        async with aiohttp.ClientSession() as session:
            await asyncio.gather(*(put(session, queue) for _ in range(16)))

    await send_all(bodies(6, COUNT // 5, PACKET.payload))
    with without_growth(watched_node):
        await send_all(bodies(7, COUNT, PACKET.payload))


def test_garbage_requests(watched_node):
    for request in http_requests(8, 500, PACKET.z32):
        send_and_wait(watched_node.http_port, request)
    with without_growth(watched_node):
        for request in http_requests(9, 2_000, PACKET.z32):
            send_and_wait(watched_node.http_port, request)


def test_oversized_body_is_rejected_early(watched_node):
    """The node returns 413 based on Content-Length, without reading the body."""
    with socket.create_connection((HOST, watched_node.http_port), timeout=30) as connection:
        head = f"PUT {PACKET.path} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 1073741824\r\n\r\n"
        connection.sendall(head.encode())
        assert connection.recv(65_536).startswith(b"HTTP/1.1 413")
