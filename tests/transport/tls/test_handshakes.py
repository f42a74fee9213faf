"""The queue of TLS handshakes in front of the HTTPS listener."""

import asyncio
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from aspen.config import HttpsConfig
from tests.support.http.http_fakes import Connection, get
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

SO_GET_FILTER = 26


def trusting_context(node) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=node.node.config.data_path / "tls" / "self-signed.pem")


async def first_flight(node, source: str, address_index: int = 0) -> Connection:
    """Return a connection from `source` that has sent its ClientHello."""
    outgoing = ssl.MemoryBIO()
    client = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    conn = await Connection.open(node.node.http.https_addresses[address_index], local_addr=(source, 0))
    await conn.send(outgoing.read())
    return conn


async def test_health_checker_skips_the_handshake_queue(nodes):
    node = await nodes.start_https(TLS_NEW_BATCH=1, TLS_HANDSHAKE_MS=600_000)
    context = trusting_context(node)
    options = {"ssl": context, "server_hostname": "localhost", "local_addr": ("127.2.0.1", 0)}
    check = await Connection.open(node.https_address, **options)
    await check.send(get("/healthz"))
    assert (await check.response()).status == 200

    nodes.limit(TLS_NEW_BATCH=0)  # New handshakes stay queued.
    crowd = [await first_flight(node, f"127.1.0.{number}") for number in range(1, 6)]
    checker = await first_flight(node, "127.2.0.1")
    await node.get("/")  # By now the node has read them all.
    nodes.limit(TLS_NEW_BATCH=1)
    crowd.append(await first_flight(node, "127.1.0.6"))
    replies = [asyncio.create_task(conn.reader.read(1)) for conn in (checker, *crowd)]
    first, _ = await asyncio.wait(replies, timeout=30, return_when=asyncio.FIRST_COMPLETED)
    assert replies[0] in first
    assert all(await asyncio.gather(*replies))


async def test_a_full_listener_makes_clients_wait_but_admits_health_checkers(nodes):
    node = await nodes.start_https(TCP_GATE_QUEUE=2, TLS_HANDSHAKE_MS=600_000)
    options = {"ssl": trusting_context(node), "server_hostname": "localhost", "local_addr": ("127.2.0.1", 0)}
    check = await Connection.open(node.https_address, **options)
    await check.send(get("/healthz"))
    assert (await check.response()).status == 200
    listener = node.node.http.tls

    def is_gate_shut() -> bool:
        option = socket.SOL_SOCKET, SO_GET_FILTER, 1_024
        return bool(listener.acceptor.listening_sockets[0].getsockopt(*option))

    nodes.limit(TLS_NEW_BATCH=0)
    queued = [await first_flight(node, f"127.1.0.{number}") for number in (1, 2)]
    await node.get("/")  # By now the node has read them both.
    queued.append(await first_flight(node, "127.1.0.4"))
    await eventually(is_gate_shut)
    latecomer = asyncio.create_task(first_flight(node, "127.1.0.3"))
    queued.append(await first_flight(node, "127.2.0.1"))
    assert (await node.get("/healthz")).status == 200
    await eventually(lambda: len(listener.handshakes) == len(queued))
    assert not latecomer.done()

    nodes.limit(TLS_NEW_BATCH=1)
    for conn in (*queued, await latecomer):
        assert await conn.reader.read(1)
    assert listener.handshakes.refused == 0


async def test_a_queue_that_one_address_has_filled_shuts_the_gate_of_another(nodes):
    nodes.limit(TCP_GATE_QUEUE=2, TLS_HANDSHAKE_MS=600_000, TLS_NEW_BATCH=0)
    https = HttpsConfig(host="127.0.0.1,127.0.0.2", port=0, enable_dot=False, enable_doq=False)
    node = await nodes.start(dns={"https_config": https})
    listener = node.node.http.tls
    _first, second = listener.acceptor.listening_sockets

    clients = [await first_flight(node, f"127.1.0.{number}") for number in (1, 2)]
    await eventually(lambda: sum(handshake.queue is not None for handshake in listener.handshakes) == 2)
    clients.append(await first_flight(node, "127.1.0.3", address_index=1))
    await eventually(lambda: second.getsockopt(socket.SOL_SOCKET, SO_GET_FILTER, 1_024))

    nodes.limit(TLS_NEW_BATCH=1)
    clients.append(await first_flight(node, "127.1.0.4", address_index=1))
    for conn in clients:
        assert await conn.reader.read(1)


def forbid(*_: object, **__: object) -> None:
    raise PermissionError("Operation not permitted")


def count_listening_sockets(port: int) -> int:
    return Path("/proc/net/tcp").read_text().count(f":{port:04X} 00000000:0000 0A")


async def test_health_checker_bypasses_the_backlog_if_socket_filters_are_forbidden(nodes, monkeypatch):
    monkeypatch.setattr("aspen.transport.tcp.bpf.attach_filter", forbid)
    node = await nodes.start_https(TCP_GATE_QUEUE=2, TCP_GATE_LINGER_MS=0, TLS_HANDSHAKE_MS=600_000)
    options = {"ssl": trusting_context(node), "server_hostname": "localhost", "local_addr": ("127.2.0.1", 0)}
    check = await Connection.open(node.https_address, **options)
    await check.send(get("/healthz"))
    assert (await check.response()).status == 200
    handshakes = node.node.http.tls.handshakes
    _, port = node.https_address

    nodes.limit(TLS_NEW_BATCH=0)
    clients = [await first_flight(node, f"127.1.0.{number}") for number in (1, 2)]
    await eventually(lambda: sum(handshake.queue is not None for handshake in handshakes) == 2)
    clients.append(await first_flight(node, "127.1.0.3"))
    await eventually(lambda: count_listening_sockets(port) == 2)
    clients += [await first_flight(node, source) for source in ("127.1.0.4", "127.1.0.5", "127.2.0.1")]
    await eventually(lambda: len(handshakes) > 2)
    assert [handshake.host for handshake in handshakes] == ["127.1.0.1", "127.1.0.2", "127.2.0.1"]

    nodes.limit(TLS_NEW_BATCH=1)
    for conn in clients:
        assert await conn.reader.read(1)
    await eventually(lambda: count_listening_sockets(port) == 1)
    assert await (await first_flight(node, "127.2.0.1")).reader.read(1)


async def test_health_checker_gets_through_without_a_filter_or_a_second_socket(nodes, monkeypatch):
    monkeypatch.setattr("aspen.transport.tcp.bpf.attach_filter", forbid)
    monkeypatch.setattr("aspen.transport.tcp.gate.open_sibling", forbid)
    # The queue has eight places, one of which is reserved.
    node = await nodes.start_https(TCP_GATE_QUEUE=2, TLS_HANDSHAKES=16, TLS_HANDSHAKE_MS=600_000)
    options = {"ssl": trusting_context(node), "server_hostname": "localhost", "local_addr": ("127.2.0.1", 0)}
    check = await Connection.open(node.https_address, **options)
    await check.send(get("/healthz"))
    assert (await check.response()).status == 200
    handshakes = node.node.http.tls.handshakes

    def count_queued() -> int:
        return sum(handshake.queue is not None for handshake in handshakes)

    nodes.limit(TLS_NEW_BATCH=0)
    queued = [await first_flight(node, f"127.1.0.{number}") for number in range(1, 8)]
    await eventually(lambda: count_queued() == 7)
    latecomer = await Connection.open(node.https_address, local_addr=("127.1.0.8", 0))
    assert await latecomer.wait_closed()
    queued.append(await first_flight(node, "127.2.0.1"))
    await eventually(lambda: count_queued() == 8)

    nodes.limit(TLS_NEW_BATCH=1)
    for conn in queued:
        assert await conn.reader.read(1)


async def test_a_client_resumes_its_session(nodes):
    node = await nodes.start_https()
    context = trusting_context(node)

    def request(session):
        plain = socket.create_connection(node.https_address, 30)
        with context.wrap_socket(plain, server_hostname="localhost", session=session) as secure:
            secure.sendall(get("/healthz"))
            assert secure.recv(12) == b"HTTP/1.1 200"
            return secure.session, secure.session_reused

    session, _ = await asyncio.to_thread(request, None)
    _, is_resumed = await asyncio.to_thread(request, session)
    assert is_resumed
