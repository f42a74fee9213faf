"""A write whose client is gone isn't begun; one whose client only sends no more is, and answered."""

import asyncio
import socket
import struct

import pytest
import structlog

from tests.support.http.http_fakes import within

TOKEN = "whose socket it was, nobody knows once it is closed"
PUT = "PUT /v1/kv/k HTTP/{}\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {}\r\nContent-Length: 1\r\n\r\nv"
RESET = struct.pack("ii", 1, 0)


@pytest.fixture
async def node(nodes):
    return await nodes.start(admin_token=TOKEN)


def sent(address: tuple[str, int], version: str = "1.1") -> socket.socket:
    """A client that the server hears of only when this turn of the loop is over, as after a pause."""
    client = socket.create_connection(address)
    client.sendall(PUT.format(version, TOKEN).encode())
    return client


@pytest.mark.parametrize("how", ["closed", "reset"])
async def test_who_has_closed_the_connection_gets_nothing_written(node, how):
    with structlog.testing.capture_logs() as told:
        client = sent(node.address)
        if how == "reset":
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        client.close()
        assert (await node.get("/healthz")).status == 200  # accepted after the other
        await within(30, lambda: (bool(node.commands) or how == "reset") and node.connections == 1)
    assert [line for line in told if line["log_level"] == "error" or "request" in line["event"]] == []
    assert (await node.get("/v1/kv/k", Authorization=f"Bearer {TOKEN}")).status == 404


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_who_sends_no_more_is_served_and_reads_a_whole_answer(node, version):
    with sent(node.address, version) as client:
        client.shutdown(socket.SHUT_WR)
        client.settimeout(30)
        answer = await asyncio.to_thread(lambda: b"".join(iter(lambda: client.recv(65_536), b"")))
    assert answer.startswith(f"HTTP/{version} 200 OK\r\n".encode())
    assert answer.endswith(b'{"revision":1,"changed":1}')
    assert len(node.commands) == 1


async def test_only_the_first_byte_of_a_long_answer_is_sent_ahead(node):
    """Whether aiohttp writes it in parts depends on the version of Python."""
    await node.set(k=bytes(30_000))
    line = await node.sent(PUT.format("1.1", TOKEN).replace("/k ", "/k?if_value=1 ").encode())
    line.writer.write_eof()
    assert (await line.reader.read()).startswith(b"HTTP/1.1 409 ")
