"""Joins a client's TLS connection to a tunnel, in a worker.

    TlsTransport ◄──► _ClientSide, _NodeSide ◄──► Tunnel

The node applies its connection limits and deadlines to the tunnel, so none are needed here until it closes.
"""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Final, cast

from aspen.base.ratelimit import ConcurrencyLimiter
from aspen.base.telemetry.descriptors import file_limit
from aspen.pkarr.front_end.messages import OpenTunnel
from aspen.pkarr.front_end.tunnel import Tunnel, Tunnels

# A worker waits for at most this many clients to close a connection that the node has closed.
_FRONT_END_CLOSING: Final = 1_024
# Those connections may use at most this share of the file limit.
_FRONT_END_CLOSING_FILE_SHARE: Final = 1 / 16


class Splices:
    def __init__(self, tunnels: Tunnels) -> None:
        self.tunnels = tunnels
        self.tunnel_ids = count()
        capacity = min(_FRONT_END_CLOSING, int(file_limit() * _FRONT_END_CLOSING_FILE_SHARE))
        self.closing: ConcurrencyLimiter[asyncio.Transport] = ConcurrencyLimiter(
            capacity, capacity, on_evict=lambda client: client.abort()
        )
        """The connections that the node has closed, but whose clients haven't yet."""

    def new_protocol(self, port: str) -> asyncio.Protocol:
        """Return a protocol that passes its TLS connection on to the node."""
        return _ClientSide(self, port)

    def has_unsent_data(self) -> bool:
        return any(client.get_write_buffer_size() for client in self.closing)


class _ClientSide(asyncio.Protocol):
    _client: asyncio.Transport
    _tunnel: Tunnel

    def __init__(self, splices: Splices, port: str) -> None:
        self._splices = splices
        self._port = port

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._client = cast(asyncio.Transport, transport)
        self._client.set_write_buffer_limits(0)  # The tunnel's window is buffer enough.
        tunnels = self._splices.tunnels
        tunnel_id = next(self._splices.tunnel_ids)
        self._tunnel = Tunnel(tunnels, tunnel_id, _NodeSide(self._splices, self._client), {})
        self._tunnel.set_write_buffer_limits(0)
        self._tunnel.start()
        info = transport.get_extra_info
        alpn = info("ssl_object").selected_alpn_protocol()
        message = OpenTunnel(self._port, tunnel_id, info("peername"), info("proxy"), alpn)
        tunnels.channel.send(message, info("socket").dup())

    def data_received(self, data: bytes) -> None:
        self._tunnel.write(data)

    def eof_received(self) -> bool:
        self._tunnel.write_eof()
        return True  # The node may still answer what it has received.

    def pause_writing(self) -> None:
        self._tunnel.pause_reading()

    def resume_writing(self) -> None:
        self._tunnel.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._splices.closing.release(self._client)
        self._tunnel.abort()


class _NodeSide(asyncio.Protocol):
    def __init__(self, splices: Splices, client: asyncio.Transport) -> None:
        self._splices = splices
        self._client = client

    def data_received(self, data: bytes) -> None:
        self._client.write(data)

    def pause_writing(self) -> None:
        self._client.pause_reading()

    def resume_writing(self) -> None:
        self._client.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self._client.abort()
        elif not self._client.is_closing():
            self._splices.closing.admit(self._client, None)
            self._client.close()
