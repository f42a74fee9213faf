"""Batched UDP receive and send: addresses match the socket module's, and each client gets its own reply."""

import itertools
import socket
import time
from contextlib import ExitStack
from ipaddress import ip_address

import pytest

from aspen.base.limits import DNS_QUERY_BYTES, DNS_UDP_BATCH
from aspen.nameserver.datagrams import Datagrams
from aspen.transport.sockets import bind_udp, bind_udp_and_tcp
from tests.support.dns.encrypted import SECONDS

on_loopback = pytest.mark.parametrize("ends", [("127.0.0.1", "127.0.0.1")], indirect=True)
ENDS = [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.0.7"), ("::", "::1"), ("::", "127.0.0.7")]


@pytest.fixture(params=ENDS)
def ends(request):
    """Yield a server socket, a client socket connected to it, and the server's `Datagrams`."""
    host, asked = request.param
    try:
        (server,) = bind_udp(host, 0, 1)
    except OSError:
        pytest.skip(f"this machine has no {host}")
    client = socket.socket(socket.AF_INET6 if ":" in asked else socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(SECONDS)
    client.connect((asked, server.getsockname()[1]))
    with server, client:
        yield server, client, Datagrams(server)


def reply(datagrams: Datagrams, slot: int, octets: bytes) -> None:
    datagrams.set_reply(slot, datagrams.query(slot, 2) + octets)


def test_each_query_gets_its_own_reply(ends):
    _, client, datagrams = ends
    for round_ in range(3):  # the buffers are reused
        for number in range(5):
            client.send(bytes((round_, number)) + b"?" * number)
        sizes = datagrams.receive()
        assert sizes == [2, 3, 4, 5, 6]
        assert all(datagrams.copy_for_forwarding(slot, 2).query == bytes((round_, slot)) for slot in range(5))
        for slot in (0, 1, 3, 4):  # slot 2 gets no reply
            reply(datagrams, slot, b"!" * 100 * (slot + 1))
        assert datagrams.send(0, 2) == datagrams.send(3, 5) == 0
        got = [client.recv(2_000) for _ in range(4)]  # a connected socket accepts only the queried address
        assert got == [bytes((round_, slot)) + b"!" * 100 * (slot + 1) for slot in (0, 1, 3, 4)]


def test_client_address_matches_the_socket_module(ends):
    server, client, datagrams = ends
    client.send(b"to be forwarded")
    (size,) = datagrams.receive()
    forwarded = datagrams.copy_for_forwarding(0, size)
    address = ip_address(client.getsockname()[0])
    assert datagrams.client(0) == address.packed
    assert forwarded.query == b"to be forwarded"
    assert forwarded.client[1] == client.getsockname()[1]
    server.sendmsg((b"by somebody else",), forwarded.source, 0, forwarded.client)
    assert client.recv(100) == b"by somebody else"


@on_loopback
def test_batch_is_bounded_and_oversized_datagram_is_detected(ends):
    server, client, datagrams = ends
    client.send(bytes(DNS_QUERY_BYTES + 1_000))
    for _ in range(DNS_UDP_BATCH + 3):
        client.send(b"x")
    first, *others = datagrams.receive()
    assert first > DNS_QUERY_BYTES
    assert len(others) == DNS_UDP_BATCH - 1
    assert datagrams.receive() == [1] * 4
    server.setblocking(False)
    assert datagrams.receive() == []


@on_loopback
def test_failed_send_does_not_block_other_replies(ends):
    server, client, datagrams = ends
    for number in range(4):
        client.send(bytes((0, number)))
    assert datagrams.receive() == [2] * 4
    for slot in range(4):
        reply(datagrams, slot, b"!")
    datagrams.reply_sizes[1] = datagrams.reply_sizes[2] = 70_000  # longer than a datagram can be
    assert datagrams.send(0, 4) == 2
    assert [client.recv(10) for _ in range(2)] == [b"\0\0!", b"\0\3!"]
    server.close()
    with pytest.raises(OSError, match="descriptor"):
        datagrams.receive()


@pytest.mark.parametrize("count", [1, 2])
def test_udp_and_tcp_bind_the_same_exclusive_port(count, monkeypatch):
    # skip the wait for the port to become free
    monkeypatch.setattr(time, "monotonic", itertools.count().__next__)
    udp, tcp = bind_udp_and_tcp("127.0.0.1", 0, count)
    with ExitStack() as stack:
        (address,) = {stack.enter_context(sock).getsockname() for sock in (*udp, tcp)}
        with pytest.raises(OSError, match="in use"):
            bind_udp(*address, count)
