"""The DNS over QUIC server (RFC 9250).

Clients are not authenticated, so the server limits the number of connections in total and per client, and the
number of concurrent handshakes. The server issues no session tickets, so clients cannot use 0-RTT.

Each query uses a separate bidirectional stream. The client sends a two-byte length and a DNS message with
ID 0, and then ends the stream. The response has the same format. Any other data closes the connection with
`DOQ_PROTOCOL_ERROR` (§4.3.3).

Timeouts apply to the handshake, to receiving each query, and to the idle time between queries. QUIC
keep-alives do not extend the idle timeout.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import IntEnum
from typing import Final

import structlog
from aioquic.quic import events

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.networks import ProxyPeer, packed_address
from aspen.base.progress_timer import progress_timeout
from aspen.base.ratelimit import client_key
from aspen.base.tasks import poll_until
from aspen.dns.wire.padding import TCP_KEEPALIVE, option_codes
from aspen.identity import Address, Identity
from aspen.nameserver.connection_answers import MessageAnswers
from aspen.nameserver.forward import CONNECTION_CLOSED, STOPPED_READING, Receipt, needs_deferring
from aspen.transport.quic.driver import Ancillary, Connection, Datagram, Driver, State
from aspen.transport.quic.internals import ExtendedQuicConnection, configuration
from aspen.transport.quic.udp import SocketAddress
from aspen.transport.sockets import reply_source
from aspen.transport.tcp.proxies import Proxies
from aspen.transport.tls.certificates import Certificates

log = structlog.get_logger("aspen.dns.doq")

# A connection with more unacknowledged reply data than this is closed.
_DOQ_SEND_BYTES: Final = 1_048_576

ALPN: Final = "doq"
_LENGTH_BYTES: Final = 2
_STREAM_CLOSED_ERRORS: Final = (RuntimeError, ValueError)  # raised by aioquic for an ended or reset stream

# The maximum number of concurrent handshakes.
DOQ_HANDSHAKES: Final = 64

# Above this many concurrent handshakes, new clients must first validate their address (QUIC Retry).
DOQ_RETRY_ABOVE: Final = 16

# A stream carries a two-byte length and one message.
DOQ_STREAM_BYTES: Final = 2 + 65_535

# The maximum amount of received but unprocessed data on one connection.
DOQ_WINDOW_BYTES: Final = 262_144

# A connection is closed after this long without a datagram.
DOQ_IDLE_MS: Final = 10_000

# A connection is closed after this long without a query, even if the client sends other traffic.
DOQ_QUERY_IDLE_MS: Final = 30_000


class DoqError(IntEnum):
    """The DoQ error codes (RFC 9250 §8.4)."""

    NO_ERROR = 0x0
    INTERNAL_ERROR = 0x1
    PROTOCOL_ERROR = 0x2
    REQUEST_CANCELLED = 0x3
    EXCESSIVE_LOAD = 0x4


class DoqConnection(Connection):
    def __init__(
        self, quic: ExtendedQuicConnection, address: SocketAddress, now: float, server: DoqServer
    ) -> None:
        super().__init__(quic, address, now)
        self.deferred_tasks: set[asyncio.Task[None]] = set()
        """The tasks that are producing deferred responses, at most one per stream."""
        self.datagram_arrived = asyncio.Event()
        """Set when datagrams arrive, because their acknowledgements may have freed send buffer space."""
        self.is_stopping = False
        self._answers = server.answers
        self._mark_dirty = server.mark_dirty
        self._proxies = server.proxies
        self._peer: SocketAddress | None = None
        """The client's address, as last validated. Access control must use no other address."""
        self._last_query_at = now
        self._written_bytes = 0
        self._partial_queries: dict[int, tuple[float, bytearray]] = {}
        """The incomplete query on each stream and the arrival time of its first byte, oldest first."""
        self._responding_streams: set[int] = set()
        """The streams with a complete query whose response the client has not yet fully acknowledged."""

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        # Forget finished streams only between datagrams. During event processing, a stream can be finished
        # while its FIN event is still queued, and that event would then look like the end of a new query.
        self._responding_streams = {
            stream_id for stream_id in self._responding_streams if not self.quic.is_stream_finished(stream_id)
        }
        super().receive(datagram_untrusted, address, now)

    def _on_error(self, reason: str) -> None:
        self.close(DoqError.PROTOCOL_ERROR)

    @property
    def _expires_at(self) -> float:
        if self.state is State.HANDSHAKE:
            return self.opened_at + limits.TLS_HANDSHAKE_MS / 1_000
        idle_deadline = self._last_query_at + DOQ_QUERY_IDLE_MS / 1_000
        oldest = next(iter(self._partial_queries.values()), None)
        if oldest is None:
            return idle_deadline
        first_byte_at, _ = oldest
        return min(first_byte_at + limits.DNS_TCP_READ_MS / 1_000, idle_deadline)

    def _on_expired(self) -> None:
        if self._partial_queries or self.state is State.HANDSHAKE:
            self.close(DoqError.EXCESSIVE_LOAD, "too slow")
        else:
            self.close(DoqError.NO_ERROR)

    def _handle_event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.StreamDataReceived):
            try:
                self._handle_stream_data(event.stream_id, event.data, event.end_stream, now)
            except Exception:
                log_internal_error(log, "doq_connection_failed")  # Confine the bug to this connection.
                self.close(DoqError.INTERNAL_ERROR)
        elif isinstance(event, events.StreamReset) and event.stream_id in self._partial_queries:
            # The client cancelled its query (§4.3.1). aioquic handles STOP_SENDING itself, with a reset.
            del self._partial_queries[event.stream_id]
            with suppress(*_STREAM_CLOSED_ERRORS):
                self.quic.reset_stream(event.stream_id, DoqError.REQUEST_CANCELLED)
        elif isinstance(event, events.HandshakeCompleted):
            self.state = State.OPEN
            self._last_query_at = now

    def _handle_stream_data(self, stream_id: int, data_untrusted: bytes, ended: bool, now: float) -> None:
        if stream_id % 4 != 0:  # This is not a client-initiated bidirectional stream (RFC 9000 §2.1).
            self.close(DoqError.PROTOCOL_ERROR, "unidirectional streams are not allowed")
            return
        if stream_id in self._responding_streams:
            if data_untrusted:
                self.close(DoqError.PROTOCOL_ERROR, "more than one query on a stream")
            return
        _, query = self._partial_queries.setdefault(stream_id, (now, bytearray()))
        query += data_untrusted
        expected_size = _LENGTH_BYTES + int.from_bytes(query[:_LENGTH_BYTES], "big")
        if len(query) > expected_size:
            self.close(DoqError.PROTOCOL_ERROR, "trailing data after the query")
        elif len(query) == expected_size:
            del self._partial_queries[stream_id]
            self._last_query_at = now
            self._reply(stream_id, bytes(query[_LENGTH_BYTES:]))
        elif ended:
            self.close(DoqError.PROTOCOL_ERROR, "the stream ended in the middle of a query")

    def _reply(self, stream_id: int, query_untrusted: bytes) -> None:
        message_id = query_untrusted[:2]
        if message_id != b"\x00\x00":
            self.close(DoqError.PROTOCOL_ERROR, "the message ID is not 0")
            return
        if TCP_KEEPALIVE in (option_codes(query_untrusted) or ()):
            self.close(DoqError.PROTOCOL_ERROR, "edns-tcp-keepalive is not allowed")
            return
        # The first datagram's source may be spoofed, and a client can migrate to another network.
        if (address := self.quic.validated_address) is not None:
            # A load balancer can't name its client, because QUIC has no PROXY header.
            is_proxy = self._proxies is not None and packed_address(address) in self._proxies.networks
            self._peer = ProxyPeer(address[0], address[1]) if is_proxy else address
        answers = self._answers
        self._responding_streams.add(stream_id)
        if self.is_stopping:
            with suppress(*_STREAM_CLOSED_ERRORS):
                self.quic.reset_stream(stream_id, DoqError.REQUEST_CANCELLED)
            return
        is_deferred = answers.defer is not None and needs_deferring(query_untrusted)
        reply = None
        if not is_deferred:
            reply = answers.answer(query_untrusted, packed_address(self._peer))
        # `answer` sets `must_defer` if it could not answer the query right away.
        if is_deferred or answers.must_defer:
            task = asyncio.create_task(self._answer_later(stream_id, query_untrusted, self._peer))
            self.deferred_tasks.add(task)
            task.add_done_callback(self.deferred_tasks.discard)
        elif reply is None:
            self.close(DoqError.PROTOCOL_ERROR, "not a query")
        elif self._unacknowledged_bytes + len(reply) > _DOQ_SEND_BYTES:
            self.close(DoqError.EXCESSIVE_LOAD, "too many unacknowledged responses")
        else:
            with suppress(*_STREAM_CLOSED_ERRORS):  # The client has cancelled the query.
                self.quic.send_stream_data(stream_id, _framed(reply), end_stream=True)
                self._written_bytes += _LENGTH_BYTES + len(reply)

    @property
    def owes_reply(self) -> bool:
        """Closing a QUIC connection discards its data, so a reply counts until it is acknowledged."""
        return self.state is State.OPEN and bool(self.deferred_tasks or self._unacknowledged_bytes)

    @property
    def _unacknowledged_bytes(self) -> int:
        return sum(self.quic.unacknowledged_bytes(stream_id) for stream_id in self._responding_streams)

    async def _answer_later(self, stream_id: int, query: bytes, peer: SocketAddress | None) -> None:
        """Send the response to a query that cannot be answered immediately. It may span several messages."""

        async def send(reply: bytes) -> None:
            await self._wait_for_client(lambda: self._unacknowledged_bytes <= _DOQ_SEND_BYTES // 4)
            self._last_query_at = time.monotonic()
            try:
                self.quic.send_stream_data(stream_id, _framed(reply))
            except _STREAM_CLOSED_ERRORS:
                raise ConnectionResetError("the client cancelled the query") from None
            self._written_bytes += _LENGTH_BYTES + len(reply)
            self._mark_dirty(self)

        try:
            receipt = await self._answers.answer_deferred(query, packed_address(peer), peer, send)
            with suppress(*_STREAM_CLOSED_ERRORS):
                self.quic.send_stream_data(stream_id, b"", end_stream=True)
            if receipt is not None:
                await self._confirm(stream_id, receipt)
        except Exception as error:
            # A ConnectionError only means that the client disconnected or cancelled the query.
            if not isinstance(error, ConnectionError):
                log.warning("answer_cut_off", client=client_key(self.address), error=repr(error))
            with suppress(*_STREAM_CLOSED_ERRORS):
                self.quic.reset_stream(stream_id, DoqError.INTERNAL_ERROR)
        self._mark_dirty(self)

    async def _confirm(self, stream_id: int, receipt: Receipt) -> None:
        """Wait until the response is transmitted or lost, and report which. Raises `ConnectionError`."""
        is_transmitted = self.quic.transmission_check(stream_id)
        reason = CONNECTION_CLOSED
        try:
            await self._wait_for_client(lambda: is_transmitted() or self.quic.is_stream_finished(stream_id))
        except ConnectionError as error:
            reason = str(error)
            raise
        finally:
            receipt("" if is_transmitted() else reason)

    async def _wait_for_client(self, is_done: Callable[[], bool]) -> None:
        """Wait for a condition, as long as the client acknowledges data. Raises `ConnectionError`."""
        if is_done():
            return
        try:
            async with progress_timeout(
                lambda: self._written_bytes - self._unacknowledged_bytes, limits.DNS_TCP_WRITE_MS
            ):
                while not is_done():
                    self._last_query_at = time.monotonic()  # The connection isn't idle.
                    self.datagram_arrived.clear()
                    await self.datagram_arrived.wait()
        except TimeoutError:
            raise ConnectionResetError(STOPPED_READING) from None


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(_LENGTH_BYTES, "big") + message


class _ReturnPath(list[tuple[int, int, bytes]]):
    """The ancillary data for the replies to a datagram, together with the socket that must send them."""

    def __init__(self, sock: socket.socket, received: Ancillary) -> None:
        super().__init__(reply_source(list(received)))
        self.sock = sock


class DoqServer(Driver[DoqConnection]):
    """Serves any number of sockets, which share the connection IDs and the limits."""

    def __init__(
        self,
        answers: MessageAnswers,
        certificates: Certificates,
        identity: Identity,
        proxies: Proxies | None = None,
    ) -> None:
        super().__init__(
            identity,
            max_connections=limits.DOQ_CONNECTIONS,
            per_client=limits.DOQ_CONNECTIONS_PER_CLIENT,
            handshakes=DOQ_HANDSHAKES,
            retry_above=DOQ_RETRY_ABOVE,
        )
        self.answers = answers
        self.proxies = proxies
        self._certificates = certificates
        self._is_stopping = False
        self._sockets: list[socket.socket] = []

    def listen(self, sock: socket.socket) -> Address:
        self._sockets.append(sock)
        return super().listen(sock)

    def stop(self) -> None:
        super().stop()  # This closes the connections, and the last of the sockets.
        for sock in self._sockets[:-1]:
            self._loop.remove_reader(sock.fileno())
            sock.close()
        self._sockets.clear()

    async def drain(self) -> None:
        """Take no more requests, and wait until those in progress have been answered."""
        self._is_stopping = True
        busy = []
        for connection in self.tracked:
            connection.is_stopping = True
            if connection.owes_reply:
                busy.append(connection)
            else:
                self.drop(connection)
        await poll_until(lambda: not any(connection.owes_reply for connection in busy))

    def _accept(
        self, address: SocketAddress, now: float, ids: tuple[bytes, bytes | None]
    ) -> DoqConnection | None:
        if self._is_stopping:
            return None
        bundle = self._certificates.bundle
        settings = configuration(
            [ALPN],
            DOQ_IDLE_MS / 1_000,
            max_data=DOQ_WINDOW_BYTES,
            max_stream_data=DOQ_STREAM_BYTES,
            certificate=bundle.chain[0],
            certificate_chain=list(bundle.chain[1:]),
            private_key=bundle.private_key,
        )
        # DoQ forbids unidirectional streams, but a limit of 0 would make QUIC close the connection with its
        # own error code. Allowing one stream lets this server close it with the DoQ error code instead.
        max_unidirectional = 1
        quic = ExtendedQuicConnection(
            settings, self._reset_tokens, ids, streams=(limits.DOQ_STREAMS, max_unidirectional)
        )
        return DoqConnection(quic, address, now, self)

    def _evict_handshake(self, connection: DoqConnection) -> None:
        connection.close(DoqError.EXCESSIVE_LOAD)
        self.drop(connection)

    def _dispatch(self, connection: DoqConnection) -> None:
        connection.datagram_arrived.set()

    def _on_removed(self, connection: DoqConnection) -> None:
        for task in connection.deferred_tasks:
            task.cancel(CONNECTION_CLOSED)

    def _read(self, sock: socket.socket) -> Iterator[Datagram]:
        for data_untrusted, sender, ancillary in super()._read(sock):
            yield Datagram(data_untrusted, sender, _ReturnPath(sock, ancillary))

    def _send(self, datagram: bytes, address: SocketAddress, ancillary: Ancillary) -> None:
        assert isinstance(ancillary, _ReturnPath)  # A server only ever replies.
        # If a client switches to the other address family, what is still sent to its old address is lost.
        # `sendmsg` raises `TypeError` for an IPv6 address on an IPv4 socket.
        with suppress(OSError, TypeError):
            ancillary.sock.sendmsg((datagram,), ancillary, 0, address)
