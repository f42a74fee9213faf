"""A write whose client is gone isn't begun; one whose client only sends no more is, and answered."""

import asyncio
import socket
import struct
from typing import Any

import pytest
import structlog
from http_fakes import within

from aspen.http.server.presence import _Begun
from aspen.tracing import check_client

HOST = "127.0.0.1"
TOKEN = "whose socket it was, nobody knows once it is closed"
PUT = (
    b"PUT /v1/kv/k HTTP/%s\r\nHost: 127.0.0.1\r\nAuthorization: Bearer "
    + TOKEN.encode()
    + b"\r\nContent-Length: 1\r\n\r\nv"
)
RESET = struct.pack("ii", 1, 0)


@pytest.fixture
def begun(cluster, monkeypatch):
    """What was proposed; before that, the client is looked for as a node does."""
    propose = cluster.propose

    async def checked(command: Any) -> Any:
        try:
            await check_client()
        except ConnectionResetError as error:
            refused.append(error)
            raise
        return await propose(command)

    refused: list[Any] = []
    monkeypatch.setattr(cluster, "propose", checked)
    monkeypatch.setattr(cluster, "refused", refused, raising=False)
    return cluster.commands


def sent(address: tuple[str, int], version: bytes = b"1.1") -> socket.socket:
    """A client that the server hears of only when this turn of the loop is over, as after a pause."""
    client = socket.create_connection(address)
    client.sendall(PUT % version)
    return client


@pytest.mark.parametrize("how", ["closed", "reset"])
async def test_who_has_closed_the_connection_gets_nothing_written(serve, cluster, begun, how):
    server = await serve(admin_token=TOKEN)
    with structlog.testing.capture_logs() as told:
        client = sent(server.address)
        if how == "reset":
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        client.close()
        await within(30, lambda: bool(cluster.refused) or (how == "reset" and server.connections == 0))
        assert begun == []
        await within(30, lambda: server.connections == 0)
    assert told == []


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_who_sends_no_more_is_served_and_reads_a_whole_answer(serve, begun, version):
    server = await serve(admin_token=TOKEN)
    with sent(server.address, version) as client:
        client.shutdown(socket.SHUT_WR)
        client.setblocking(False)
        answer = b""
        async with asyncio.timeout(30):
            while part := await asyncio.get_running_loop().sock_recv(client, 65_536):
                answer += part
    assert answer.startswith(b"HTTP/%s 200 OK\r\n" % version)
    assert answer.endswith(b'{"revision":1,"changed":1}')
    assert len(begun) == 1


def test_only_the_first_byte_was_sent_ahead():
    class Transport:
        written = b""

        def write(self, data: bytes) -> None:
            self.written += data

    transport = Transport()
    begun: Any = _Begun(transport)  # type: ignore[arg-type]  # as far as it is used
    begun.writelines([b"HTTP", b"/1.1"])
    begun.write(b" 200")
    assert begun.written == b"TTP/1.1 200"
