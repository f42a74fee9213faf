"""DNS clients for each transport. Each keeps a connection to one node and sends one query at a time.

Each provides a function that sends a query and returns the response, or raises `OSError` or `EOFError`.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import partial

import aiohttp
from aioquic.asyncio.client import connect
from aioquic.quic.configuration import QuicConfiguration

from tests.support.e2e.cluster import NodeProcess

Ask = Callable[[bytes], Awaitable[bytes]]
HEADERS = dict.fromkeys(("Content-Type", "Accept"), "application/dns-message")


def _port(node: NodeProcess, name: str) -> int:
    return int(node.settings[f"ASPEN_DNS_SERVER_HTTPS_CONFIG_{name}"])


def _certificate(node: NodeProcess) -> str:
    return str(node.data_dir / "tls" / "self-signed.pem")


def _trusting(node: NodeProcess) -> dict[str, object]:
    return {"ssl": ssl.create_default_context(cafile=_certificate(node)), "server_hostname": "localhost"}


async def _framed(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, query: bytes, last=False
) -> bytes:
    writer.write(len(query).to_bytes(2, "big") + query)
    if last:
        writer.write_eof()
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))


@asynccontextmanager
async def udp(node: NodeProcess) -> AsyncIterator[Ask]:
    async def ask(query: bytes) -> bytes:
        sock.send(query)
        return await asyncio.get_running_loop().sock_recv(sock, 65_535)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.connect((node.host, node.dns_port))
        yield ask


@asynccontextmanager
async def stream(node: NodeProcess, *, tls: bool = False) -> AsyncIterator[Ask]:
    port, options = (_port(node, "DOT_PORT"), _trusting(node)) if tls else (node.dns_port, {})
    reader, writer = await asyncio.open_connection(node.host, port, **options)
    with closing(writer):
        yield partial(_framed, reader, writer)


@asynccontextmanager
async def https(node: NodeProcess) -> AsyncIterator[Ask]:
    async def ask(query: bytes) -> bytes:
        try:
            async with session.post(url, data=query, **trusting) as response:
                return await response.read()
        except aiohttp.ClientError as error:
            raise ConnectionError(str(error)) from None

    url = f"https://{node.host}:{_port(node, 'PORT')}/dns-query"
    trusting = _trusting(node)
    async with aiohttp.ClientSession(headers=HEADERS, raise_for_status=True) as session:
        yield ask


@asynccontextmanager
async def quic(node: NodeProcess) -> AsyncIterator[Ask]:
    """Query over QUIC (RFC 9250), with a new stream and message ID 0 for each query."""

    async def ask(query: bytes) -> bytes:
        answer = await _framed(*await client.create_stream(), b"\0\0" + query[2:], last=True)
        return query[:2] + answer[2:]

    configuration = QuicConfiguration(is_client=True, alpn_protocols=["doq"], server_name="localhost")
    configuration.load_verify_locations(_certificate(node))
    async with connect(node.host, _port(node, "DOQ_PORT"), configuration=configuration) as client:
        yield ask


OPEN = {"UDP": udp, "TCP": stream, "TLS": partial(stream, tls=True), "HTTPS": https, "QUIC": quic}
