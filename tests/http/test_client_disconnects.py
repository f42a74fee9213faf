"""A write is dropped if its client has disconnected, but served if the client has only half-closed."""

import asyncio
import socket
import struct

import pytest
import structlog

from tests.support.http.node_helpers import set_keys
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

TOKEN = "whose socket it was, nobody knows once it is closed"
PUT = "PUT /v1/kv/k HTTP/{}\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {}\r\nContent-Length: 1\r\n\r\nv"
RESET = struct.pack("ii", 1, 0)


@pytest.fixture
async def token_node(nodes):
    return await nodes.start(admin_token=TOKEN)


def send_put(address: tuple[str, int], version: str = "1.1") -> socket.socket:
    """Send a PUT synchronously, so that the server sees it only in the next event loop iteration."""
    client = socket.create_connection(address)
    client.sendall(PUT.format(version, TOKEN).encode())
    return client


@pytest.mark.parametrize("how", ["closed", "reset"])
async def test_write_is_dropped_after_the_client_disconnects(token_node, how):
    with structlog.testing.capture_logs() as logs:
        client = send_put(token_node.address)
        if how == "reset":
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        client.close()
        assert (
            await token_node.get("/healthz")
        ).status == 200  # This connection is accepted after the closed one.
        await eventually(
            lambda: (bool(token_node.commands) or how == "reset") and token_node.connections == 1
        )
    assert [entry for entry in logs if entry["log_level"] == "error" or "request" in entry["event"]] == []
    assert (await token_node.get("/v1/kv/k", Authorization=f"Bearer {TOKEN}")).status == 404


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_half_closed_client_gets_a_complete_response(token_node, version):
    with send_put(token_node.address, version) as client:
        client.shutdown(socket.SHUT_WR)
        client.settimeout(30)
        response = await asyncio.to_thread(lambda: b"".join(iter(lambda: client.recv(65_536), b"")))
    assert response.startswith(f"HTTP/{version} 200 OK\r\n".encode())
    assert response.endswith(b'{"revision":1,"changed":1}')
    assert len(token_node.commands) == 1


async def test_only_the_first_byte_of_a_long_response_is_sent_early(token_node):
    """Whether aiohttp splits the response into several writes depends on the Python version."""
    await set_keys(token_node, k=bytes(30_000))
    conn = await token_node.connect(PUT.format("1.1", TOKEN).replace("/k ", "/k?if_value=1 ").encode())
    conn.writer.write_eof()
    assert (await conn.reader.read()).startswith(b"HTTP/1.1 409 ")
