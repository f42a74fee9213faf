"""The queue of TLS handshakes in front of the HTTPS listener."""

import asyncio
import socket
import ssl
from contextlib import suppress

from tests.support.http.http_fakes import Connection, get


def trusting_context(node) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=node.node.config.data_path / "tls" / "self-signed.pem")


async def first_flight(node, source: str) -> Connection:
    """Return a connection from `source` that has sent its ClientHello."""
    outgoing = ssl.MemoryBIO()
    client = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    conn = await Connection.open(node.https_address, local_addr=(source, 0))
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


async def test_a_full_listener_drops_the_oldest_queued_handshake(nodes):
    node = await nodes.start_https(TLS_HANDSHAKES=4, TLS_HANDSHAKE_MS=600_000)
    in_progress = await first_flight(node, "127.1.0.1")
    assert await in_progress.reader.read(1)
    nodes.limit(TLS_NEW_BATCH=0)
    queued = []
    for number in range(2, 6):
        queued.append(await first_flight(node, f"127.1.0.{number}"))
        await node.get("/")
    assert await queued[0].wait_closed()
    await in_progress.reader.read(65_536)
    assert not in_progress.reader.at_eof()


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
