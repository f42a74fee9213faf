"""An asyncio transport for an accepted socket.

The event loop can create its own transport for such a socket only through a coroutine, which needs a task and
several loop iterations. That costs more than handling a whole pkarr PUT request.

This module is compiled with mypyc, so the class cannot inherit from `asyncio.Transport`. Like uvloop's
transports, it only implements the same interface.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Any, Final, cast

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.progress_timer import ProgressTimer, watch_reader
from aspen.transport.tcp.poller import READ, WRITE, Poller

log = structlog.get_logger("aspen.tcp")

_READ_BYTES: Final = 65_536
# Passing this flag to each `recv` and `send` saves the system call that would make the socket non-blocking.
_DONT_WAIT: Final = int(socket.MSG_DONTWAIT)
_HIGH_WATER_BYTES: Final = 65_536
_DETACHED: Final[asyncio.Protocol] = asyncio.Protocol()
"""Replaces a closed transport's protocol. This breaks the reference cycle between the transport and the
protocol, so both are freed promptly."""


class TcpTransport:
    """The transport for one TCP connection.

    `write` sends as much as the kernel accepts and buffers the rest. The protocol's writing is paused when
    the buffer exceeds its high-water mark, and resumed when the buffer is empty.
    """

    def __init__(self, poller: Poller, sock: socket.socket, peer: Any, protocol: asyncio.Protocol) -> None:
        self._poller = poller
        self._socket = sock
        self._fd = sock.fileno()
        """The socket's file descriptor, or -1 after it has been closed."""
        self._peer = peer
        self._proxy: Any = None
        """The socket's own peer, if that is a load balancer and `_peer` is the client that it has named."""
        self._protocol = protocol
        self._unsent = bytearray()
        self._high_water_bytes = _HIGH_WATER_BYTES
        self._is_reading = False
        self._is_writing_paused = False
        self._is_closing = False
        self._eof_received = False
        """Whether the client has closed its sending side."""
        self._eof_requested = False
        """Whether to shut down our sending side once the buffer is empty."""
        self._flush_timer: ProgressTimer | None = None

    def start(self, received: bytes = b"") -> None:
        """Start the protocol. `received` is data that another process has read from the socket."""
        self._poller.acquire()
        try:
            self.resume_reading()
            self._protocol.connection_made(cast(asyncio.Transport, self))
            if received and not self._is_closing:
                self._protocol.data_received(received)
        except Exception as error:
            self._fail(error)
        if self._is_reading and not received:
            self._read()  # On a busy node, the request has usually arrived by now.

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "peername":
            return self._peer
        if name == "proxy":
            return self._proxy
        if name == "socket":
            return self._socket
        if name == "sockname" and self._fd >= 0:
            return self._socket.getsockname()
        return default

    def set_client(self, client: Any) -> None:
        """Report the socket address from a PROXY header as `peername`, and its sender as `proxy`."""
        self._proxy = self._peer
        self._peer = client

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def _update_poller(self) -> None:
        """Update the events that the poller watches for this socket."""
        events = (READ if self._is_reading else 0) | (WRITE if self._unsent else 0)
        if events:
            self._poller.watch(self._fd, events, self._on_ready)
        else:
            self._poller.unwatch(self._fd)

    def _on_ready(self, events: int) -> None:
        if events & WRITE and self._unsent:
            self._flush()
        if events & READ and self._is_reading:
            self._read()

    # --- reading ------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._update_poller()

    def resume_reading(self) -> None:
        if not (self._is_reading or self._is_closing or self._eof_received):
            self._is_reading = True
            self._update_poller()

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES, _DONT_WAIT)
        except BlockingIOError:
            return
        except OSError as error:
            self._close_socket(error)
            return
        try:
            if data:
                self._protocol.data_received(data)
                return
            self._eof_received = True
            self.pause_reading()
            if not self._protocol.eof_received():
                self.close()
        except Exception as error:
            self._fail(error)

    # --- writing ------------------------------------------------------------------------------

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if low:
            raise ValueError("the low-water mark of this transport is always 0")
        self._high_water_bytes = _HIGH_WATER_BYTES if high is None else high

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing or self._eof_requested:
            return
        if self._unsent:
            self._unsent += data
        else:
            sent = self._send(data)
            if sent == len(data) or self.is_closing():
                return
            self._unsent += memoryview(data)[sent:]
            self._update_poller()
        if len(self._unsent) > self._high_water_bytes and not self._is_writing_paused:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def write_eof(self) -> None:
        self._eof_requested = True
        if not self._unsent:
            with suppress(OSError):  # If the connection has been reset, the next read reports that.
                self._socket.shutdown(socket.SHUT_WR)

    def _send(self, data: bytes | bytearray | memoryview) -> int:
        """Send without blocking, and return the number of bytes that the kernel accepted."""
        try:
            return self._socket.send(data, _DONT_WAIT)
        except BlockingIOError:
            return 0
        except OSError as error:
            self._close_socket(error)
            return 0

    def _flush(self) -> None:
        sent = self._send(self._unsent)
        del self._unsent[:sent]
        if self._unsent or self._fd < 0:
            return
        self._update_poller()
        if self._is_closing:
            self._close_socket(None)
        elif self._eof_requested:
            self.write_eof()
        elif self._is_writing_paused:
            self._is_writing_paused = False
            try:
                self._protocol.resume_writing()
            except Exception as error:
                self._fail(error)

    # --- closing ------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Close once the buffer has been sent, or when the client stops reading it."""
        if not self._unsent:
            self._close_socket(None)
        elif not self._is_closing:
            self._is_closing = True
            self.pause_reading()
            self._flush_timer = watch_reader(self._socket, limits.TCP_FLUSH_MS, self.abort)

    def abort(self) -> None:
        self._close_socket(None)

    def detach(self) -> socket.socket:
        """Close the transport, whose write buffer must be empty, but return its socket still open."""
        self._release_socket(None)
        return self._socket

    def _fail(self, error: Exception) -> None:
        """Log an exception from the protocol and close, so that a bug affects only this connection."""
        log_internal_error(log, "connection_failed", exc_info=error)
        self._close_socket(error)

    def _close_socket(self, error: Exception | None) -> None:
        if self._fd >= 0:
            self._release_socket(error)
            self._socket.close()

    def _release_socket(self, error: Exception | None) -> None:
        self._is_closing = True
        self._is_reading = False
        self._unsent.clear()
        self._poller.unwatch(self._fd)
        self._poller.release()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        self._fd = -1
        self._poller.loop.call_soon(self._report_closed, error)

    def _report_closed(self, error: Exception | None) -> None:
        protocol = self._protocol
        self._protocol = _DETACHED
        protocol.connection_lost(error)
