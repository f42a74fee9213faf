"""A write whose client is gone isn't begun; one whose client only sends no more is, and answered."""

import asyncio
import io
import socket
import struct
from typing import Any

import pytest
import structlog
from http_fakes import Client, within

from aspen.http.server.presence import _Begun
from aspen.tracing import check_client

TOKEN = "whose socket it was, nobody knows once it is closed"
PUT = "PUT /v1/kv/k HTTP/{}\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {}\r\nContent-Length: 1\r\n\r\nv"
RESET = struct.pack("ii", 1, 0)


@pytest.fixture
def asked(cluster):
    """What was to be proposed; before it is, the client is looked for as a node does."""
    propose, commands = cluster.propose, []

    async def checked(command: Any) -> Any:
        commands.append(command)
        await check_client()
        return await propose(command)

    cluster.propose = checked
    return commands


def sent(address: tuple[str, int], version: str = "1.1") -> socket.socket:
    """A client that the server hears of only when this turn of the loop is over, as after a pause."""
    client = socket.create_connection(address)
    client.sendall(PUT.format(version, TOKEN).encode())
    return client


@pytest.mark.parametrize("how", ["closed", "reset"])
async def test_who_has_closed_the_connection_gets_nothing_written(serve, cluster, asked, how):
    server = await serve(admin_token=TOKEN)
    with structlog.testing.capture_logs() as told:
        client = sent(server.address)
        if how == "reset":
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        client.close()
        assert (await Client(server.address).get("/healthz")).status == 200  # accepted after the other
        await within(30, lambda: (bool(asked) or how == "reset") and server.connections == 1)
    assert told == cluster.commands == []


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_who_sends_no_more_is_served_and_reads_a_whole_answer(serve, cluster, asked, version):
    server = await serve(admin_token=TOKEN)
    with sent(server.address, version) as client:
        client.shutdown(socket.SHUT_WR)
        client.settimeout(30)
        answer = await asyncio.to_thread(lambda: b"".join(iter(lambda: client.recv(65_536), b"")))
    assert answer.startswith(f"HTTP/{version} 200 OK\r\n".encode())
    assert answer.endswith(b'{"revision":1,"changed":1}')
    assert len(asked) == len(cluster.commands) == 1


def test_only_the_first_byte_was_sent_ahead():
    """Whether aiohttp writes an answer in parts depends on the version of Python."""
    begun = _Begun(io.BytesIO())
    begun.writelines([b"HTTP", b"/1.1"])
    begun.write(b" 200")
    assert begun.getvalue() == b"TTP/1.1 200"
