"""Carries the plaintext of TLS connections between a worker and the node.

A TLS session can't move to another process, so the worker keeps encrypting a connection that it has passed
on. All tunnels of a worker share its channel. Each direction of a tunnel has a flow-control window, as an
HTTP/2 stream does, so a slow client holds up only its own tunnel. To the protocols, the window looks like a
socket's buffer in the kernel.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.progress_timer import ProgressTimer, watch_reader
from aspen.pkarr.front_end.channel import Channel
from aspen.pkarr.front_end.messages import Close, Credit, Data, TunnelMessage

log = structlog.get_logger("aspen.front_end")

# The flow-control window for each direction of a tunnel.
FRONT_END_WINDOW_BYTES: Final = 65_536


class Tunnels:
    """The open tunnels at one end of a channel."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.by_id: dict[int, Tunnel] = {}

    def receive(self, message: TunnelMessage) -> None:
        tunnel = self.by_id.get(message.tunnel_id)
        if tunnel is not None:  # This end may have closed the tunnel while the message was under way.
            tunnel.receive(message)

    def abort(self) -> None:
        for tunnel in list(self.by_id.values()):
            tunnel.abort()


class Tunnel(asyncio.Transport):
    """One end of a tunnel. `extra` is the data for `get_extra_info`, and the tunnel closes its `socket`."""

    def __init__(
        self, tunnels: Tunnels, tunnel_id: int, protocol: asyncio.Protocol, extra: Mapping[str, Any]
    ) -> None:
        super().__init__(extra)
        self._tunnels = tunnels
        self._channel = tunnels.channel
        self._id = tunnel_id
        self._protocol = protocol
        self._unread = bytearray()
        self._eof_received = False
        self._consumed_bytes = 0
        """The data that the protocol has received, and for which the other end has had no credit yet."""
        self._is_reading = True
        self._unsent = bytearray()
        self._window_bytes = FRONT_END_WINDOW_BYTES
        self._high_water_bytes = FRONT_END_WINDOW_BYTES
        self._is_writing_paused = False
        self._is_eof_due = False
        self._is_closing = False
        self._flush_timer: ProgressTimer | None = None

    def start(self) -> None:
        self._tunnels.by_id[self._id] = self
        self._call(self._protocol.connection_made, self)

    def receive(self, message: TunnelMessage) -> None:
        match message:
            case Data():
                self._unread += message.data
                self._eof_received = not message.data
                self._deliver()
            case Credit():
                self._window_bytes += message.size_bytes
                self._flush()
            case Close(is_abort=True):
                self._finish(ConnectionResetError("the connection was aborted"))
            case Close():
                if rest := bytes(self._unread):
                    self._call(self._protocol.data_received, rest)
                self._finish(None)

    def _call(self, method: Callable[..., object], *arguments: object) -> None:
        """Call a method of the protocol, so that a bug in it affects only this connection."""
        try:
            method(*arguments)
        except Exception:
            log_internal_error(log, "connection_failed")
            self.abort()

    # --- reading ------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        if self._unread or self._eof_received:
            asyncio.get_running_loop().call_soon(self._deliver)

    def _wants_data(self) -> bool:
        return self._is_reading and not self._is_closing

    def _deliver(self) -> None:
        if self._unread and self._wants_data():
            data = bytes(self._unread)
            self._unread.clear()
            self._consumed_bytes += len(data)
            self._call(self._protocol.data_received, data)
        if self._eof_received and self._wants_data():
            self._call(self._protocol.eof_received)
            self.close()  # The node's protocols don't keep a TLS connection half-open.
        if self._consumed_bytes >= FRONT_END_WINDOW_BYTES // 2:
            self._channel.send(Credit(self._id, self._consumed_bytes))
            self._consumed_bytes = 0

    # --- writing ------------------------------------------------------------------------------

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if low:
            raise ValueError("the low-water mark of this transport is always 0")
        self._high_water_bytes = FRONT_END_WINDOW_BYTES if high is None else high

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        self._unsent += data
        self._flush()
        if len(self._unsent) > self._high_water_bytes and not self._is_writing_paused:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def write_eof(self) -> None:
        self._is_eof_due = True
        self._flush()

    def _flush(self) -> None:
        if chunk := bytes(self._unsent[: self._window_bytes]):
            del self._unsent[: len(chunk)]
            self._window_bytes -= len(chunk)
            self._channel.send(Data(self._id, chunk))
        if self._unsent:
            return
        if self._is_closing:
            self._send_close(is_abort=False)
        elif self._is_eof_due:
            self._is_eof_due = False
            self._channel.send(Data(self._id, b""))
        elif self._is_writing_paused:
            self._is_writing_paused = False
            self._call(self._protocol.resume_writing)

    # --- closing ------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Close once the buffer has been sent, or when the client stops reading it."""
        if not self._unsent:
            self._send_close(is_abort=False)
        elif not self._is_closing:
            self._is_closing = True
            self._flush_timer = watch_reader(self.get_extra_info("socket"), limits.TCP_FLUSH_MS, self.abort)

    def abort(self) -> None:
        self._send_close(is_abort=True)

    def _send_close(self, *, is_abort: bool) -> None:
        if self._id in self._tunnels.by_id:
            self._channel.send(Close(self._id, is_abort))
            self._finish(None)

    def _finish(self, error: Exception | None) -> None:
        if self._tunnels.by_id.pop(self._id, None) is None:
            return
        self._is_closing = True
        self._unsent.clear()
        self._unread.clear()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        asyncio.get_running_loop().call_soon(self._report_closed, error)

    def _report_closed(self, error: Exception | None) -> None:
        if (client_socket := self.get_extra_info("socket")) is not None:
            client_socket.close()
        protocol = self._protocol
        self._protocol = asyncio.Protocol()  # This breaks the reference cycle, so both are freed promptly.
        protocol.connection_lost(error)
