"""Checks that a client is still connected before its write is executed.

A client that has timed out closes its connection, and the kernel knows this before our process reads the EOF.
However, a client that has closed only its sending side (a half-close) looks the same, although it is still
waiting for a response (RFC 9112 §9.6).

The two cases differ in how the client reacts to data: a closed socket replies with a reset, while a
half-closed socket acknowledges the data. So we probe the client by sending the first byte of the response
early. That is possible because every response starts with the same byte.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from aspen.base.send_queue import TcpInfo, tcp_info
from aspen.http.server.exchange import Exchange

# A client that has half-closed its connection is sent one byte as a probe. Unless TCP acknowledges that byte
# within this time, the client counts as disconnected.
_HTTP_PROBE_ACK_TIMEOUT_MS: Final = 1_000

_FIRST_BYTE: Final = b"H"
"""The first byte of `HTTP/1.1 200 OK`. No part of the response has been sent when the check runs."""
_POLL_S: Final = 0.002
_IPPROTO_TCP: Final[int] = socket.IPPROTO_TCP
_TCP_INFO: Final[int] = socket.TCP_INFO
_ESTABLISHED: Final = 1
_CLOSED: Final = 7
_CLOSE_WAIT: Final = 8
"""The client has closed its sending side."""


class Presence:
    """Detects whether the client of one request has disconnected."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._half_closed = False

    def has_closed(self) -> bool:
        """Return True if this process has already seen the client close. This needs no system call."""
        return self._exchange.received_eof or self._exchange.is_closing()

    def is_gone(self) -> bool:
        """Return True if the client has disconnected.

        A half-closed client also counts as disconnected until `check` has probed it.
        """
        state = self._tcp_state()
        return state != _ESTABLISHED and not (self._half_closed and state == _CLOSE_WAIT)

    async def check(self) -> None:
        """Raise `ConnectionResetError` if the client has disconnected."""
        if self.is_gone():
            # A TLS client, and so any HTTP/2 client, can't half-close.
            is_plaintext = self._exchange.get_extra_info("sslcontext") is None
            may_be_half_closed = is_plaintext and self._tcp_state() == _CLOSE_WAIT
            if not may_be_half_closed or not await self._probe():
                raise ConnectionResetError("the client has disconnected: the write was not started")
            self._half_closed = True

    async def _probe(self) -> bool:
        """Send the first byte of the response, and return True if the client acknowledges it."""
        before = self._tcp_info().acknowledged
        self._exchange.write(_FIRST_BYTE)
        self._exchange.bytes_sent_early = len(_FIRST_BYTE)
        for _ in range(int(_HTTP_PROBE_ACK_TIMEOUT_MS / 1_000 / _POLL_S)):
            tcp = self._tcp_info()
            if tcp.state != _CLOSE_WAIT or tcp.acknowledged > before:
                return tcp.state == _CLOSE_WAIT
            await asyncio.sleep(_POLL_S)
        return False

    def _tcp_state(self) -> int:
        """Every write asks for this, so it reads only the first byte of the kernel's `tcp_info`."""
        if self._exchange.is_closing():
            return _CLOSED
        try:
            info: bytes = self._exchange.get_extra_info("socket").getsockopt(_IPPROTO_TCP, _TCP_INFO, 1)
        except OSError:
            return _CLOSED
        return info[0]

    def _tcp_info(self) -> TcpInfo:
        transport = self._exchange.transport
        if transport is None or transport.is_closing():
            return TcpInfo()
        return tcp_info(transport.get_extra_info("socket")) or TcpInfo(_ESTABLISHED)
