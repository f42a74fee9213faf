"""The DNS over QUIC server (RFC 9250): one UDP socket, its connections and their timers.

Like the endpoint between nodes it drives aioquic from callbacks of the event loop: when the socket is
readable or a timer fires, it processes the event and sends the result. Clients aren't authenticated, so there
are limits on connections in total, per client, and in the handshake; beyond the last one, the oldest
handshake is ended. 0-RTT is off: no session tickets are issued.

Each query has its own bidirectional stream: two bytes of length, the message (id 0), the end of the stream.
The answer has the same form. Other data ends the connection with `DOQ_PROTOCOL_ERROR` (§4.3.3). There are
time limits for the handshake, for a query from its first to its last byte, and between queries, even if the
client sends keep-alives.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

import structlog
from aioquic.quic import events
from aioquic.quic.configuration import QuicConfiguration

from aspen import limits
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.forward import needs_time
from aspen.dns.server.sockets import ANCILLARY_BYTES, Ancillary, reply_source
from aspen.dns.wire.networks import packed_address
from aspen.dns.wire.padding import TCP_KEEPALIVE, option_codes
from aspen.identity import Identity
from aspen.net.demultiplexer import Demultiplexer, Timers
from aspen.net.quic_internals import QueryPipe, QuicPipe, ResetTokens, query_configuration
from aspen.net.udp import SocketAddress, received_from
from aspen.ratelimit import client_of
from aspen.tls.certificates import Bundle, Certificates

AnswerLater = Callable[["DoqConnection", int, bytes], None]
"""Receives a query that can't be answered at once, and its stream. The answer follows through `send` and
`end`."""

_LENGTH_BYTES: Final = 2


class DoqError(IntEnum):
    """RFC 9250 §8.4."""

    NO_ERROR = 0x0
    INTERNAL_ERROR = 0x1
    PROTOCOL_ERROR = 0x2
    REQUEST_CANCELLED = 0x3
    EXCESSIVE_LOAD = 0x4


class DoqConnection:
    """After each call, check `closed`."""

    def __init__(
        self,
        quic: QuicPipe,
        answers: MessageAnswers,
        answer_later: AnswerLater,
        *,
        address: SocketAddress,
        now: float,
    ) -> None:
        self.quic = quic
        self.address = address
        self.proven = False
        """Whether the handshake is complete."""
        self.closed = False
        self.answered = 0
        self.error: DoqError | None = None
        """The error code, if this side closed the connection."""
        self._answers = answers
        self._answer_later = answer_later
        self._client = packed_address(address)
        self._handshake_by = now + limits.TLS_HANDSHAKE_MS / 1_000
        self._quiet_at = now + limits.DOQ_QUIET_MS / 1_000
        self._queries: dict[int, bytearray] = {}  # streams whose query isn't complete; the oldest first
        self._began: dict[int, float] = {}
        self._received: dict[int, int] = {}  # octets of streams that aren't over
        self._sending: set[int] = set()

    def reset(self) -> None:
        """The client has proved that it no longer knows this connection (stateless reset)."""
        self.closed = True

    def close(self, error: DoqError, reason: str = "") -> None:
        if not self.closed:
            self.closed = True
            self.error = error
            self.quic.close(error_code=error, reason_phrase=reason)

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        if self.closed:
            return
        try:
            self.quic.receive_datagram(datagram_untrusted, address, now)
        except Exception:
            # aioquic met bytes it was not written for; that is the sender's doing.
            self.close(DoqError.PROTOCOL_ERROR)
            return
        if self.quic.is_unstarted:
            self.closed = True  # the first datagram holds nothing valid: no answer for garbage
            return
        self.address = address
        self._take_events(now)

    def deadline(self) -> float:
        """When `timer_fired` must be called next."""
        own = self._own_deadline()
        at = self.quic.get_timer()
        return own if at is None else min(at, own)

    def _own_deadline(self) -> float:
        if not self.proven:
            return self._handshake_by
        oldest = next(iter(self._began.values()), None)
        return (
            self._quiet_at if oldest is None else min(oldest + limits.DNS_TCP_READ_MS / 1_000, self._quiet_at)
        )

    def timer_fired(self, now: float) -> None:
        if now >= self._own_deadline():
            late = self._began or not self.proven
            self.close(DoqError.EXCESSIVE_LOAD if late else DoqError.NO_ERROR, "too slow" if late else "")
            return
        try:
            self.quic.handle_timer(now)
        except Exception:
            self.close(DoqError.INTERNAL_ERROR)
            return
        self._take_events(now)

    def datagrams(self, now: float) -> list[tuple[bytes, SocketAddress]]:
        if self.quic.is_unstarted:
            return []
        try:
            return self.quic.datagrams_to_send(now)
        except Exception:
            self.closed = True
            return []
        finally:
            self._take_events(now)  # ids issued in these datagrams may be used by the next to arrive

    # --- what happens on it -------------------------------------------------------------------

    def _take_events(self, now: float) -> None:
        while (event := self.quic.next_event()) is not None:
            if not self.closed:
                self._event(event, now)
        if self.quic.closing is not None:
            self.closed = True

    def _event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.StreamDataReceived):
            self._stream_data(event.stream_id, event.data, event.end_stream, now)
        elif isinstance(event, events.StreamReset):
            self._stream_reset(event.stream_id)
        elif isinstance(event, events.StopSendingReceived):
            self._cancelled(event.stream_id)
        elif isinstance(event, events.HandshakeCompleted):
            self.proven = True
            self._quiet_at = now + limits.DOQ_QUIET_MS / 1_000

    def _stream_data(self, stream_id: int, data_untrusted: bytes, ended: bool, now: float) -> None:
        self.quic.handled(len(data_untrusted))
        if stream_id % 4 != 0:  # RFC 9000 §2.1: not a bidirectional stream of the client's
            self.close(DoqError.PROTOCOL_ERROR, "a unidirectional stream")
            return
        self._received[stream_id] = self._received.get(stream_id, 0) + len(data_untrusted)
        if ended:
            del self._received[stream_id]
        query = self._queries.get(stream_id)
        if query is None:
            if stream_id in self._sending:
                if data_untrusted:
                    self.close(DoqError.PROTOCOL_ERROR, "a second query on a stream")
                return
            query = self._queries[stream_id] = bytearray()
            self._began[stream_id] = now
        query += data_untrusted
        whole = _LENGTH_BYTES + int.from_bytes(query[:_LENGTH_BYTES], "big")
        if len(query) < _LENGTH_BYTES or len(query) < whole:
            if ended:
                self.close(DoqError.PROTOCOL_ERROR, "the stream ended inside a query")
            return
        del self._queries[stream_id], self._began[stream_id]
        if len(query) > whole:
            self.close(DoqError.PROTOCOL_ERROR, "octets after the query")
            return
        self._quiet_at = now + limits.DOQ_QUIET_MS / 1_000
        self._reply(stream_id, bytes(query[_LENGTH_BYTES:]))

    def _reply(self, stream_id: int, query_untrusted: bytes) -> None:
        if query_untrusted[:2] != b"\x00\x00":
            self.close(DoqError.PROTOCOL_ERROR, "the message id is not 0")
            return
        if TCP_KEEPALIVE in (option_codes(query_untrusted) or ()):
            self.close(DoqError.PROTOCOL_ERROR, "edns-tcp-keepalive")
            return
        answers = self._answers
        self._sending = {other for other in self._sending if not self.quic.is_stream_finished(other)}
        self._sending.add(stream_id)
        if answers.defer is not None and needs_time(query_untrusted):
            self._answer_later(self, stream_id, query_untrusted)
            return
        reply = answers.answer(query_untrusted, self._client)
        if answers.must_wait:
            self._answer_later(self, stream_id, query_untrusted)
        elif reply is None:
            self.close(DoqError.PROTOCOL_ERROR, "not a query")
        elif self.unacknowledged_bytes + len(reply) > limits.DOQ_SEND_BYTES:
            self.close(DoqError.EXCESSIVE_LOAD, "too many answers are not taken")
        else:
            self.quic.send_stream_data(stream_id, _framed(reply), end_stream=True)
            self.answered += 1

    @property
    def unacknowledged_bytes(self) -> int:
        """Bytes of answers that aren't sent yet, on all streams."""
        return sum(self.quic.unacknowledged_bytes(stream_id) for stream_id in self._sending)

    def send(self, stream_id: int, reply: bytes, now: float) -> None:
        """Send one message of a delayed answer. Raises `ConnectionError` if the client has gone or cancelled
        the query."""
        if self.closed or self.quic.is_stream_finished(stream_id):
            raise ConnectionResetError("the client has gone")
        self._quiet_at = now + limits.DOQ_QUIET_MS / 1_000
        try:
            self.quic.send_stream_data(stream_id, _framed(reply), end_stream=False)
        except (ValueError, AssertionError):
            raise ConnectionResetError("the client cancelled the query") from None

    def end(self, stream_id: int, *, whole: bool) -> None:
        """End a delayed answer. If it isn't `whole`, reset the stream so that the client notices."""
        if self.closed:
            return
        try:
            if whole:
                self.quic.send_stream_data(stream_id, b"", end_stream=True)
                self.answered += 1
            else:
                self.quic.reset_stream(stream_id, DoqError.INTERNAL_ERROR)
        except (ValueError, AssertionError):
            pass  # the stream is reset already

    def _stream_reset(self, stream_id: int) -> None:
        """The client cancels its query (§4.3.1), or its data is lost."""
        taken = self._received.pop(stream_id, 0)
        self.quic.handled(max(0, self.quic.received_end(stream_id) - taken))
        if self._queries.pop(stream_id, None) is not None:
            del self._began[stream_id]
            self._cancelled(stream_id)

    def _cancelled(self, stream_id: int) -> None:
        """The client doesn't want the answer."""
        try:
            self.quic.reset_stream(stream_id, DoqError.REQUEST_CANCELLED)
        except (ValueError, AssertionError):
            pass  # the answer has gone out whole


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(_LENGTH_BYTES, "big") + message


log = structlog.get_logger("aspen.dns.doq")

ALPN: Final = "doq"
_DATAGRAM_MAX_BYTES: Final = 65_535


class DoqServer:
    """Answers DNS over QUIC. Use it from one event loop."""

    def __init__(self, answers: MessageAnswers, certificates: Certificates, identity: Identity) -> None:
        """`identity` is only used for the tokens of stateless resets."""
        self._answers = answers
        self._certificates = certificates
        self._configuration: tuple[Bundle, QuicConfiguration] | None = None
        self._reset_tokens = ResetTokens(identity)
        self._demultiplexer: Demultiplexer[DoqConnection] = Demultiplexer(
            self._accept,
            self._put_on_wire,
            self._is_full,
            lambda: len(self._unproven) >= limits.DOQ_RETRY_ABOVE,
            self._reset_tokens,
        )
        self._connections: dict[DoqConnection, str] = {}  # → whose it is, as `client_of` says
        self._clients: Counter[str] = Counter()
        self._unproven: dict[DoqConnection, None] = {}  # the oldest first
        self._sources: dict[DoqConnection, Ancillary] = {}
        self._timers = Timers(self._due)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._socket: socket.socket | None = None
        self._deferred: dict[DoqConnection, set[asyncio.Task[None]]] = {}
        self._news: dict[DoqConnection, asyncio.Event] = {}
        """Set when a client's datagram may have made room for more of an answer."""
        self._source: Ancillary = []
        """Responses to the datagram that was read last."""
        self.refused = 0
        """Connections that were refused or ended because of a limit."""
        self.errors: Counter[DoqError] = Counter()
        """How often connections were closed with each error code."""
        self._answered_before = 0

    @property
    def connection_count(self) -> int:
        return len(self._connections)

    @property
    def answered(self) -> int:
        return self._answered_before + sum(connection.answered for connection in self._connections)

    def start(self, sock: socket.socket) -> tuple[str, int]:
        """Serve on a bound UDP socket (`bind_udp`), which `close` closes. Returns its address."""
        self._loop = asyncio.get_running_loop()
        sock.setblocking(False)
        self._socket = sock
        self._loop.add_reader(sock.fileno(), self._readable)
        host, port = sock.getsockname()[:2]
        return host, port

    def close(self) -> None:
        for connection in list(self._connections):
            connection.close(DoqError.NO_ERROR)
            self._transmit(connection)
        if self._socket is not None and self._loop is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None

    # --- the network's side -------------------------------------------------------------------

    def _readable(self) -> None:
        if self._socket is None:
            return
        now = time.monotonic()
        touched: dict[DoqConnection, None] = {}
        for _ in range(limits.DOQ_DATAGRAMS_PER_TURN):
            try:
                datagram, ancillary, _, sender = self._socket.recvmsg(_DATAGRAM_MAX_BYTES, ANCILLARY_BYTES)
            except OSError:
                break  # nothing left, or an ICMP error that QUIC's own timers will find out about
            address = received_from(sender)
            self._source = reply_source(ancillary)
            connection = self._demultiplexer.route(datagram, address, now)
            if connection is not None:
                self._sources[connection] = self._source
                self._hand_over(connection, datagram, address, now)
                touched[connection] = None
                if connection in self._news:
                    self._news[connection].set()
        for connection in touched:
            self._transmit(connection)

    def _hand_over(
        self, connection: DoqConnection, datagram: bytes, address: SocketAddress, now: float
    ) -> None:
        try:
            connection.receive(datagram, address, now)
        except Exception:
            log.exception("a DoQ connection failed")  # a defect; other connections continue
            connection.close(DoqError.INTERNAL_ERROR)

    def _accept(
        self, original_id: bytes, retry_source_id: bytes | None, address: SocketAddress, now: float
    ) -> DoqConnection:
        quic = QueryPipe(
            self._current_configuration(),
            reset_tokens=self._reset_tokens,
            original_destination_connection_id=original_id,
            retry_source_connection_id=retry_source_id,
        )
        connection = DoqConnection(quic, self._answers, self._answer_later, address=address, now=now)
        client = self._connections[connection] = client_of(address)
        self._clients[client] += 1
        self._unproven[connection] = None
        return connection

    def _current_configuration(self) -> QuicConfiguration:
        bundle = self._certificates.bundle
        if self._configuration is None or self._configuration[0] is not bundle:
            made = query_configuration(bundle.chain, bundle.private_key, ALPN, limits.DOQ_IDLE_MS / 1_000)
            self._configuration = (bundle, made)
        return self._configuration[1]

    def _is_full(self, address: SocketAddress) -> bool:
        of_client = self._clients[client_of(address)]
        if len(self._connections) >= limits.DOQ_CONNECTIONS or of_client >= limits.DOQ_CONNECTIONS_PER_CLIENT:
            self.refused += 1
            return True
        if len(self._unproven) >= limits.DOQ_HANDSHAKES:
            # A correct handshake takes only a moment, so the oldest one is ended.
            oldest = next(iter(self._unproven))
            oldest.close(DoqError.EXCESSIVE_LOAD)
            self._transmit(oldest)
        return False

    def _transmit(self, connection: DoqConnection) -> None:
        """Send pending datagrams, and remove the connection if it has ended."""
        if connection not in self._connections:
            return
        source = self._sources.get(connection, [])
        for datagram, address in connection.datagrams(time.monotonic()):
            self._send(datagram, address, source)
        if connection.proven:
            self._unproven.pop(connection, None)
        if connection.closed:
            self._remove(connection)
        else:
            self._demultiplexer.refresh(connection)
            self._timers.arm(connection)

    def _due(self, connection: DoqConnection, now: float) -> None:
        connection.timer_fired(now)
        self._transmit(connection)

    def _remove(self, connection: DoqConnection) -> None:
        client = self._connections.pop(connection)
        self._clients[client] -= 1
        if not self._clients[client]:
            del self._clients[client]
        self._unproven.pop(connection, None)
        self._sources.pop(connection, None)
        for task in self._deferred.pop(connection, ()):
            task.cancel()
        self._news.pop(connection, None)
        self._demultiplexer.remove(connection)
        self._timers.remove(connection)
        self._answered_before += connection.answered
        if connection.error is not None:
            self.errors[connection.error] += 1

    def _put_on_wire(self, datagram: bytes, address: SocketAddress) -> None:
        """Called by the demultiplexer with a response to the datagram that was read last."""
        self._send(datagram, address, self._source)

    def _send(self, datagram: bytes, address: Any, source: Ancillary) -> None:
        if self._socket is None:
            return
        try:
            self._socket.sendmsg((datagram,), source, 0, address)
        except OSError:
            pass  # a full buffer or an unreachable network is packet loss, which QUIC repairs

    # --- answers that take their time -----------------------------------------------------------

    def _answer_later(self, connection: DoqConnection, stream_id: int, query: bytes) -> None:
        tasks = self._deferred.setdefault(connection, set())  # at most one per stream
        task = asyncio.get_running_loop().create_task(self._answered_later(connection, stream_id, query))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    async def _answered_later(self, connection: DoqConnection, stream_id: int, query: bytes) -> None:
        assert self._answers.defer is not None

        async def send(reply: bytes) -> None:
            await self._room(connection)
            connection.send(stream_id, self._answers.pad(query, reply), time.monotonic())
            self._transmit(connection)

        whole = False
        try:
            await self._answers.defer(query, connection.address, self._answers.noting(send))
            whole = True
        except ConnectionError:
            pass  # the client has gone, or cancelled the query
        except Exception as error:
            log.warning("answer_cut_off", client=self._connections.get(connection), error=repr(error))
        finally:
            connection.end(stream_id, whole=whole)
            self._transmit(connection)

    async def _room(self, connection: DoqConnection) -> None:
        """Wait until the client has received enough of the earlier data. Raises `ConnectionError`."""
        if connection.unacknowledged_bytes <= limits.DOQ_SEND_BYTES // 4:
            return
        try:
            async with asyncio.timeout(limits.DNS_TCP_WRITE_MS / 1_000):  # some datagrams acknowledge nothing
                while connection.unacknowledged_bytes > limits.DOQ_SEND_BYTES // 4:
                    news = self._news.setdefault(connection, asyncio.Event())
                    news.clear()
                    await news.wait()
        except TimeoutError:
            raise ConnectionResetError("the client doesn't receive the answer") from None
