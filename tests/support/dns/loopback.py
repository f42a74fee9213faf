"""A DNS server on loopback, and helpers to exchange messages with it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import dns.message

from aspen.base.networks import packed_address
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.cache.responder import Responder
from aspen.nameserver.stream import TcpServer
from aspen.nameserver.udp import InProcessUdp
from aspen.transport.sockets import bind_udp, bind_udp_and_tcp
from tests.support.dns.encrypted import SECONDS


def udp_server(sockets, context: AnswerContext, primary=None, **options: Any) -> InProcessUdp:
    """Build a UDP server. Without a `primary`, forwarded queries are also answered from the view."""

    async def from_view(query: bytes, client: Any) -> bytes | None:
        reply = answer(query, context, DnsTransport.UDP, packed_address(client))
        return reply and reply.message

    options = {"cookies": lambda: None, "settings": DnsSettings()} | options
    return InProcessUdp(sockets, Responder(context), primary.datagram if primary else from_view, **options)


@asynccontextmanager
async def serving(
    context: AnswerContext, primary=None, port=0, within=lambda bind: bind()
) -> AsyncIterator[int]:
    """Serve a view over UDP and TCP, and yield the port. `within` can bind in another network namespace."""
    udp_sockets, tcp_socket = within(lambda: bind_udp_and_tcp("127.0.0.1", port, 1))
    udp = udp_server(udp_sockets, context, primary)
    tcp = TcpServer(Responder(context), defer=primary and primary.stream)
    _, port = await tcp.start_on(tcp_socket)
    await udp.start()
    try:
        yield port
    finally:
        await udp.close()
        await tcp.close()


@asynccontextmanager
async def in_process(context: AnswerContext, host: str = "127.0.0.1", **options: Any) -> AsyncIterator[int]:
    """Serve a view over UDP only, and yield the port."""
    sockets = bind_udp(host, 0, 1)
    udp = udp_server(sockets, context, **options)
    await udp.start()
    try:
        yield sockets[0].getsockname()[1]
    finally:
        await udp.close()


async def exchange(port: int, query: bytes, *, tcp=False, host="127.0.0.1") -> dns.message.Message:
    """Send one query and return the reply, which must come from the queried address."""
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


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(2, "big") + message


async def next_message(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))


async def receive(reader: asyncio.StreamReader) -> dns.message.Message:
    return dns.message.from_wire(await asyncio.wait_for(next_message(reader), SECONDS))
