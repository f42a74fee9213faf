"""A worker's HTTP/1.1 connections, which carry nothing but PUTs of valid packets.

A worker writes no response of its own. It relays the node's response to a PUT, and passes the connection on
for anything else, including an invalid packet and a request that is slow to arrive. Errors therefore look the
same with and without workers.

This module is compiled with mypyc, so `PutConnection` implements `asyncio.Protocol` without inheriting it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from aspen.base import limits
from aspen.base.ratelimit import keep_latest
from aspen.errors import PacketError
from aspen.http.server.heads import END_OF_HEAD, read_head
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.core.records import verify_packet
from aspen.pkarr.front_end.channel import Channel
from aspen.pkarr.front_end.handover import hand_over
from aspen.pkarr.front_end.messages import ClientClosed, Put, Setup
from aspen.pkarr.front_end.splice import Splices
from aspen.transport.tcp.clients import Clients
from aspen.transport.tcp.pool import ConnectionPool
from aspen.transport.tcp.transport import TcpTransport
from aspen.transport.tls.transport import TlsTransport

# A worker counts as busy while it has this many handshakes and unanswered PUTs.
FRONT_END_BUSY_CLIENTS: Final = 12
# For a proxy, it counts as busy while it has this many unanswered PUTs.
FRONT_END_BUSY_PROXY_PUTS: Final = 3
# A worker recognizes this many recent clients behind proxies.
_FRONT_END_PROXIED_CLIENTS: Final = 128
# A busy worker collects the PUTs of new connections for this long before it sends them to the node.
_FRONT_END_HOLD_MS: Final = 10
# It sends them earlier whenever it has verified this many PUTs.
_FRONT_END_HOLD_PUTS: Final = 32
# PUTs that aren't held are sent at the end of an iteration of the event loop, or once there are this many.
_FRONT_END_FLUSH_PUTS: Final = 8
# If the body of a PUT takes longer than this to arrive, the connection is passed on to the node.
_FRONT_END_BODY_MS: Final = 1_000


class PutService:
    """The state that a worker's connections share. It sends their PUTs to the node in batches.

    Waking the node costs more than a PUT does, so a busy worker holds the first PUT of a connection for up to
    `_FRONT_END_HOLD_MS`. A client that reuses its connection is never held, as it may have more to send.

    A proxy reuses its connections for different clients, whose addresses it adds to the headers. Its PUT is
    therefore held unless the same headers have been seen recently.
    """

    def __init__(
        self,
        channel: Channel,
        splices: Splices,
        clients: Clients,
        setup: Setup,
        count_handshakes: Callable[[], int],
    ) -> None:
        self.channel = channel
        self.splices = splices
        self.clients = clients
        self.setup = setup
        self.pool: ConnectionPool[PutConnection] = ConnectionPool(
            0, setup.connections_per_client, lambda connection: connection.try_pass_on()
        )
        self.unanswered: dict[int, PutConnection] = {}
        self._count_handshakes = count_handshakes
        self._loop = asyncio.get_running_loop()
        self._last_put_id = 0
        self._held: list[Put] = []
        self._proxied_heads: dict[bytes, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def submit(
        self, connection: PutConnection, head: bytes, public_key: bytes, payload: bytes, received_s: float
    ) -> int:
        """Send a verified PUT to the node, and return its ID."""
        self._last_put_id += 1
        put_id = self._last_put_id
        self.unanswered[put_id] = connection
        if connection.is_proxy and connection.is_reused:
            is_busy = len(self.unanswered) >= FRONT_END_BUSY_PROXY_PUTS
            _, _, header_lines = head.partition(b"\r\n")
            is_held = is_busy and header_lines not in self._proxied_heads
            expects_more = is_held  # The worker can't see the proxy's handshakes.
            keep_latest(self._proxied_heads, header_lines, None, _FRONT_END_PROXIED_CLIENTS)
        else:
            handshakes = self._count_handshakes()
            is_busy = len(self.unanswered) + handshakes >= FRONT_END_BUSY_CLIENTS
            is_held = is_busy and not connection.is_reused
            expects_more = is_held and handshakes > 0
        self._held.append(
            Put(put_id, connection.port, connection.host, head, public_key, payload, received_s, expects_more)
        )
        if not is_held or put_id % _FRONT_END_HOLD_PUTS == 0:
            self.send_held()
            if self.channel.unsent_count() >= _FRONT_END_FLUSH_PUTS:
                self.channel.flush()  # The node can replicate these while the next ones are verified.
        elif self._timer is None:
            self._timer = self._loop.call_later(_FRONT_END_HOLD_MS / 1_000, self.send_held)
        return put_id

    def send_held(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for put in self._held:
            self.channel.send(put)
        self._held.clear()

    def answer(self, put_id: int, response: bytes) -> None:
        self.unanswered.pop(put_id).answer(response)

    def sweep(self) -> None:
        """Enforce the connections' deadlines."""
        now_s = time.monotonic()
        for connection in self.pool.not_idle():
            connection.sweep(now_s)
        for connection in self.pool.idle_before(now_s - self.setup.keepalive_ms / 1_000):
            connection.evict()


class PutConnection:
    _transport: TcpTransport | TlsTransport

    def __init__(self, service: PutService, port: str) -> None:
        self._service = service
        self.port = port
        self.host = ""
        self.is_proxy = False
        self.is_reused = False
        self._received = b""
        self._put_id = 0
        """The ID of the PUT that the node is handling, or 0."""
        self._since_s = time.monotonic()
        """When the current wait for the client began."""
        self._is_writing_paused = False
        self._eof_received = False
        self._is_stopping = False
        self._is_admitted = False

    def connection_made(self, transport: TcpTransport | TlsTransport) -> None:
        self._transport = transport
        self.host = transport.get_extra_info("peername")[0]
        self.is_proxy = self._service.clients.is_proxy(self.host)
        transport.set_write_buffer_limits(0)  # A connection can be passed on only while nothing is buffered.
        self._is_admitted = self._service.pool.admit(self, self._service.clients.limit_key(self.host))
        if not self._is_admitted:
            # The caller may be about to deliver a request that came with a PROXY header or from the node.
            asyncio.get_running_loop().call_soon(self._pass_on)

    def connection_lost(self, exc: Exception | None) -> None:
        self._service.pool.release(self)
        self._report_closed(may_be_reading=False)

    def _is_busy(self) -> bool:
        """Return True if the next request has to wait."""
        return self._put_id != 0 or self._is_writing_paused or not self._is_admitted

    def data_received(self, data: bytes) -> None:
        is_busy = self._is_busy()
        if not self._received and not is_busy:
            self._service.pool.mark_active(self)
            self._since_s = time.monotonic()
        self._received += data
        if not is_busy:
            self._read_request()
        elif len(self._received) > limits.HTTP_SMALL_HEAD_BYTES + limits.HTTP_SMALL_BODY_BYTES:
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Handle a half-close. Without TLS, the client may still be waiting for a response."""
        if isinstance(self._transport, TlsTransport):
            return False
        self._eof_received = True
        self._report_closed(may_be_reading=True)
        self._continue()
        return True

    def _report_closed(self, *, may_be_reading: bool) -> None:
        if self._put_id:
            self._service.send_held()
            self._service.channel.send(ClientClosed(self._put_id, may_be_reading))

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._continue()

    def _read_request(self) -> None:
        received_s = time.monotonic()
        head_bytes, separator, body = self._received.partition(END_OF_HEAD)
        head_bytes += separator
        head = read_head(head_bytes) if separator else None
        key_untrusted = None if head is None else head.packet_key()
        if head is None or key_untrusted is None or head.body_bytes > limits.HTTP_SMALL_BODY_BYTES:
            self._pass_on()
        elif len(body) == head.body_bytes and (public_key := _verified_key(key_untrusted, body)) is not None:
            self._received = b""
            self._put_id = self._service.submit(self, head_bytes, public_key, body, received_s)
        elif len(body) >= head.body_bytes or self._eof_received:
            self._pass_on()

    def answer(self, response: bytes) -> None:
        self._put_id = 0
        self.is_reused = True
        self._since_s = time.monotonic()
        self._transport.write(response)
        self._continue()

    def _continue(self) -> None:
        """Go on to the next request, unless the previous one is still being answered."""
        if self._is_busy() or self._transport.is_closing():
            return
        self._transport.resume_reading()
        if self._received and not self._is_stopping:
            self._read_request()
        elif self._eof_received or self._is_stopping:
            self._transport.close()
        else:
            self._service.pool.mark_idle(self)

    def try_pass_on(self) -> bool:
        """Pass on a connection that waits for its client, unless it is closing or has unsent data."""
        if self._is_writing_paused or self._transport.is_closing():
            return False
        self._pass_on()
        return True

    def _pass_on(self) -> None:
        transport = self._transport
        if transport.is_closing():
            return
        self._service.pool.release(self)
        if isinstance(transport, TcpTransport):
            hand_over(self._service.channel, self.port, transport, self._received)
            return
        protocol: Any = self._service.splices.new_protocol(self.port)
        transport.set_protocol(protocol)
        transport.resume_reading()
        protocol.connection_made(transport)
        protocol.data_received(self._received)

    def sweep(self, now_s: float) -> None:
        if self._put_id:
            return
        waited_ms = (now_s - self._since_s) * 1_000
        if self._is_writing_paused:
            if waited_ms > self._service.setup.send_ms:
                self._transport.abort()
        elif self._received:
            if waited_ms > _FRONT_END_BODY_MS:
                self._pass_on()
        elif waited_ms > self._service.setup.head_ms:
            self._transport.close()

    def stop(self) -> None:
        """Close the connection, but let a request that has begun finish first."""
        self._is_stopping = True
        if self._put_id or self._is_writing_paused:
            return
        if self._received:
            self._pass_on()
        else:
            self.evict()

    def waits_for_client(self) -> bool:
        return not self._put_id

    def evict(self) -> None:
        self._transport.close()  # With TLS, this sends close_notify.
        self._transport.abort()


def _verified_key(key_untrusted: str, payload_untrusted: bytes) -> bytes | None:
    """Return the key, if the payload is a valid packet for it."""
    try:
        return verify_packet(parse_key(key_untrusted), payload_untrusted).public_key
    except PacketError:
        return None
