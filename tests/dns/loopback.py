"""A server of DNS on loopback, and what goes over its connections."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import dns.message
from encrypted import SECONDS

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.server.sockets import bind_udp, bind_udp_and_tcp
from aspen.dns.server.stream import TcpServer
from aspen.dns.server.udp import InProcessUdp
from aspen.dns.wire.networks import packed_address


def udp_server(sockets, view: View, primary=None, **options: Any) -> InProcessUdp:
    """Without a `primary`, the view also answers what is passed on."""

    async def from_view(query: bytes, client: Any) -> bytes | None:
        reply = answer(query, view, DnsTransport.UDP, packed_address(client))
        return reply and reply.message

    options = {"cookies": lambda: None, "settings": DnsSettings()} | options
    return InProcessUdp(sockets, view, primary.datagram if primary else from_view, **options)


@asynccontextmanager
async def serving(view: View) -> AsyncIterator[int]:
    """Answer from a view, by UDP and TCP. The port."""
    udp_sockets, tcp_socket = bind_udp_and_tcp("127.0.0.1", 0, 1)
    udp = udp_server(udp_sockets, view)
    tcp = TcpServer(view)
    _, port = await tcp.start_on(tcp_socket)
    await udp.start()
    try:
        yield port
    finally:
        await udp.close()
        await tcp.close()


@asynccontextmanager
async def in_process(view: View, host: str = "127.0.0.1", **options: Any) -> AsyncIterator[int]:
    """Answer by UDP alone. The port."""
    sockets = bind_udp(host, 0, 1)
    udp = udp_server(sockets, view, **options)
    await udp.start()
    try:
        yield sockets[0].getsockname()[1]
    finally:
        await udp.close()


async def exchange(
    port: int, query: bytes, *, tcp: bool = False, host: str = "127.0.0.1"
) -> dns.message.Message:
    """Ask once. Only a reply from the address that was asked counts."""
    if tcp:
        reader, writer = await asyncio.open_connection(host, port)
        with closing(writer):
            writer.write(framed(query))
            return await receive(reader)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.connect((host, port))
        sock.send(query)
        reply = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(sock, 65_535), SECONDS)
    assert reply[:2] == query[:2]
    return dns.message.from_wire(reply)


async def eventually(condition: Callable[[], object]) -> None:
    """Wait for something that no event announces."""
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline, "it did not come to pass"
        await asyncio.sleep(0.005)


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(2, "big") + message


async def receive(reader: asyncio.StreamReader) -> dns.message.Message:
    async with asyncio.timeout(SECONDS):
        size = int.from_bytes(await reader.readexactly(2), "big")
        return dns.message.from_wire(await reader.readexactly(size))
