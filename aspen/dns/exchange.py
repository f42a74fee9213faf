"""Sends DNS messages to another server over UDP or TCP (RFC 1035 §4.2), optionally signed with TSIG.

Queries, forwarding, NOTIFY, transfers and migrations all use this module. Time limits, retries and the
meaning of a response are left to them. Network failures raise `OSError`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Self

from aspen.base import limits
from aspen.base.tasks import readable
from aspen.dns.wire.message import matches_query
from aspen.dns.wire.tsig import AnswerVerifier, TsigKey, TsigSigner

Server = tuple[str, int]


class ConnectionClosed(ConnectionError):
    def __init__(self) -> None:
        super().__init__("the server closed the connection before sending a complete reply")


def sign_request(message: bytes, key: TsigKey | None, now_s: float) -> tuple[bytes, AnswerVerifier | None]:
    """Return the message to send and, if there is a key, the verifier for its response."""
    if key is None:
        return message, None
    signer = TsigSigner(key)
    signed = signer.sign(message, int(now_s))
    return signed, AnswerVerifier(key, signer.mac)


def udp_socket(server: Server, source: Server | None = None) -> socket.socket:
    """Return a socket for one exchange with an IP address.

    The kernel picks a random port, and discards datagrams from any other address or port (RFC 5452 §9).
    """
    sock = socket.socket(socket.AF_INET6 if ":" in server[0] else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        if source is not None:
            sock.bind(socket_address(source))
        sock.connect(socket_address(server))
    except BaseException:
        sock.close()
        raise
    return sock


def socket_address(server: Server) -> tuple[Any, ...]:
    """Convert the scope of a link-local address to an interface index. This doesn't block."""
    if "%" not in server[0]:
        return server
    *_, address = socket.getaddrinfo(*server, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
    return address


async def udp_exchange(
    sock: socket.socket,
    message: bytes,
    is_response: Callable[[bytes, bytes], bool] = matches_query,
    max_bytes: int = limits.DNS_TCP_MESSAGE_BYTES,
) -> bytes:
    """Send a message once, and return the first datagram for which `is_response(datagram, message)` holds."""
    sock.send(message)
    while True:
        await readable(sock)
        with suppress(BlockingIOError):
            datagram = sock.recv(max_bytes)
            if is_response(datagram, message):
                return datagram


class TcpSession:
    """A connection that carries length-prefixed messages. Call `close` when done."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(
        cls, server: Server, source: Server | None = None, buffer_bytes: int = limits.DNS_TCP_MESSAGE_BYTES
    ) -> Self:
        return cls(*await asyncio.open_connection(*server, local_addr=source, limit=buffer_bytes))

    def send(self, message: bytes) -> None:
        self._writer.write(len(message).to_bytes(2, "big") + message)

    async def receive(self) -> bytes:
        try:
            length = int.from_bytes(await self._reader.readexactly(2), "big")
            return await self._reader.readexactly(length)
        except asyncio.IncompleteReadError:
            raise ConnectionClosed from None

    def close(self) -> None:
        self._writer.close()
