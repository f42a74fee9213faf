"""Checks before a write whether its client is still connected.

A client that gave up has closed its connection. The operating system knows this even before this process has
read of it. A client that has closed only its sending side looks the same, but still waits for its answer (RFC
9112 §9.6). The two react differently to data: the system of the first refuses it, that of the second
acknowledges it. So the first byte of the answer, which is the same for every answer, is sent early.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from typing import Final, NamedTuple

from aspen.http.server.connection import Exchange
from aspen.limits import HTTP_PRESENCE_MS

_FIRST_BYTE: Final = b"H"
"""Of `HTTP/1.1 200 OK`. No answer to a write is sent before the write begins."""
_POLL_S: Final = 0.002
_TCP_INFO: Final = struct.Struct("=B119xQ")
"""State and acknowledged bytes in Linux's `tcp_info`."""
_ESTABLISHED: Final = 1
_CLOSE_WAIT: Final = 8
"""The client has closed its sending side."""


class _Tcp(NamedTuple):
    state: int = 0
    acknowledged: int = 0
    """Bytes."""


class Presence:
    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._half_closed = False

    def has_closed(self) -> bool:
        """As far as this process has read. That takes no system call."""
        return self._exchange.sends_no_more or self._exchange.is_closing()

    def is_gone(self) -> bool:
        """Whether the client has disconnected. Until `check`, this is also true if it has only closed its
        sending side."""
        state = self._look().state
        return state != _ESTABLISHED and not (self._half_closed and state == _CLOSE_WAIT)

    async def check(self) -> None:
        """Raises `ConnectionResetError` if the client has disconnected."""
        if self.is_gone():
            # With TLS, HTTP/2 included, a client can't close one side only.
            plain = self._exchange.get_extra_info("sslcontext") is None and self._look().state == _CLOSE_WAIT
            if not plain or not await self._acknowledges():
                raise ConnectionResetError("the client has disconnected: the write was not begun")
            self._half_closed = True

    async def _acknowledges(self) -> bool:
        """Whether the client's system acknowledges the first byte of the answer."""
        before = self._look().acknowledged
        self._exchange.write(_FIRST_BYTE)
        self._exchange.sent_ahead = len(_FIRST_BYTE)
        for _ in range(int(HTTP_PRESENCE_MS / 1_000 / _POLL_S)):
            tcp = self._look()
            if tcp.state != _CLOSE_WAIT or tcp.acknowledged > before:
                return tcp.state == _CLOSE_WAIT
            await asyncio.sleep(_POLL_S)
        return False

    def _look(self) -> _Tcp:
        transport = self._exchange.transport
        if transport is None or transport.is_closing():
            return _Tcp()
        try:
            option = socket.TCP_INFO
            told = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, option, _TCP_INFO.size)
            return _Tcp(*_TCP_INFO.unpack(told))
        except (AttributeError, OSError, struct.error):
            return _Tcp(_ESTABLISHED)  # not Linux
