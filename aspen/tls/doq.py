"""The DNS over QUIC server (RFC 9250).

Clients aren't authenticated, so there are limits on connections in total, per client, and in the handshake.
0-RTT is off: no session tickets are issued.

Each query has its own bidirectional stream: two bytes of length, the message (id 0), the end of the stream.
The answer has the same form. Other data ends the connection with `DOQ_PROTOCOL_ERROR` (§4.3.3). There are
time limits for the handshake, for a query from its first to its last byte, and between queries, even if the
client sends keep-alives.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from enum import IntEnum
from typing import Final

import structlog
from aioquic.quic import events

from aspen import limits
from aspen.base.ratelimit import client_of
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.forward import needs_time
from aspen.dns.server.sockets import reply_source
from aspen.dns.wire.networks import packed_address
from aspen.dns.wire.padding import TCP_KEEPALIVE, option_codes
from aspen.identity import Identity
from aspen.net.driver import Ancillary, Connection, Driver, State
from aspen.net.quic_internals import QuicPipe, configuration
from aspen.net.udp import SocketAddress
from aspen.tls.certificates import Certificates

log = structlog.get_logger("aspen.dns.doq")

ALPN: Final = "doq"
_LENGTH_BYTES: Final = 2
_STREAM_IS_OVER: Final = (RuntimeError, ValueError)  # aioquic raises them after a stream's end or reset


class DoqError(IntEnum):
    """RFC 9250 §8.4."""

    NO_ERROR = 0x0
    INTERNAL_ERROR = 0x1
    PROTOCOL_ERROR = 0x2
    REQUEST_CANCELLED = 0x3
    EXCESSIVE_LOAD = 0x4


class DoqConnection(Connection):
    def __init__(self, quic: QuicPipe, address: SocketAddress, now: float, server: DoqServer) -> None:
        super().__init__(quic, address, now)
        self.delayed: set[asyncio.Task[None]] = set()
        """Answers that take their time: one for each stream at most."""
        self.news = asyncio.Event()
        """Set when the client's datagrams may have made room for more of them."""
        self._answers, self._mark = server.answers, server.mark
        self._client = packed_address(address)
        self._asked_at = now
        self._queries: dict[int, tuple[float, bytearray]] = {}
        """Incomplete queries by stream, with the time of their first byte; the oldest first."""
        self._sending: set[int] = set()
        """Streams whose query is complete, until both sides have finished them."""

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        # Forget finished streams only between datagrams. While a datagram's events are handled, a stream may
        # be finished although its FIN is still queued, which would then look like the end of a new query.
        self._sending = {each for each in self._sending if not self.quic.is_stream_finished(each)}
        super().receive(datagram_untrusted, address, now)

    def _on_error(self, reason: str) -> None:
        self.close(DoqError.PROTOCOL_ERROR)

    @property
    def _expires_at(self) -> float:
        if self.state is State.HANDSHAKE:
            return self.opened_at + limits.TLS_HANDSHAKE_MS / 1_000
        quiet_at = self._asked_at + limits.DOQ_QUIET_MS / 1_000
        oldest = next(iter(self._queries.values()), None)
        return quiet_at if oldest is None else min(oldest[0] + limits.DNS_TCP_READ_MS / 1_000, quiet_at)

    def _on_expired(self) -> None:
        if self._queries or self.state is State.HANDSHAKE:
            self.close(DoqError.EXCESSIVE_LOAD, "too slow")
        else:
            self.close(DoqError.NO_ERROR)

    def _handle_event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.StreamDataReceived):
            try:
                self._stream_data(event.stream_id, event.data, event.end_stream, now)
            except Exception:
                log.exception("a DoQ connection failed")  # a defect; other connections continue
                self.close(DoqError.INTERNAL_ERROR)
        elif isinstance(event, events.StreamReset) and event.stream_id in self._queries:
            # The client cancels its query (§4.3.1). aioquic answers STOP_SENDING with a reset itself.
            del self._queries[event.stream_id]
            with suppress(*_STREAM_IS_OVER):
                self.quic.reset_stream(event.stream_id, DoqError.REQUEST_CANCELLED)
        elif isinstance(event, events.HandshakeCompleted):
            self.state, self._asked_at = State.OPEN, now

    def _stream_data(self, stream_id: int, data_untrusted: bytes, ended: bool, now: float) -> None:
        if stream_id % 4 != 0:  # RFC 9000 §2.1: not a bidirectional stream of the client's
            self.close(DoqError.PROTOCOL_ERROR, "a unidirectional stream")
            return
        if stream_id in self._sending:
            if data_untrusted:
                self.close(DoqError.PROTOCOL_ERROR, "a second query on a stream")
            return
        _, query = self._queries.setdefault(stream_id, (now, bytearray()))
        query += data_untrusted
        whole = _LENGTH_BYTES + int.from_bytes(query[:_LENGTH_BYTES], "big")
        if len(query) > whole:
            self.close(DoqError.PROTOCOL_ERROR, "octets after the query")
        elif len(query) == whole:
            del self._queries[stream_id]
            self._asked_at = now
            self._reply(stream_id, bytes(query[_LENGTH_BYTES:]))
        elif ended:
            self.close(DoqError.PROTOCOL_ERROR, "the stream ended inside a query")

    def _reply(self, stream_id: int, query_untrusted: bytes) -> None:
        if query_untrusted[:2] != b"\x00\x00":
            self.close(DoqError.PROTOCOL_ERROR, "the message id is not 0")
            return
        if TCP_KEEPALIVE in (option_codes(query_untrusted) or ()):
            self.close(DoqError.PROTOCOL_ERROR, "edns-tcp-keepalive")
            return
        answers = self._answers
        self._sending.add(stream_id)
        is_slow = answers.defer is not None and needs_time(query_untrusted)
        reply = None if is_slow else answers.answer(query_untrusted, self._client)
        if is_slow or answers.must_wait:
            task = asyncio.get_running_loop().create_task(self._answer_later(stream_id, query_untrusted))
            self.delayed.add(task)
            task.add_done_callback(self.delayed.discard)
        elif reply is None:
            self.close(DoqError.PROTOCOL_ERROR, "not a query")
        elif self._unacknowledged_bytes + len(reply) > limits.DOQ_SEND_BYTES:
            self.close(DoqError.EXCESSIVE_LOAD, "too many answers are not taken")
        else:
            with suppress(*_STREAM_IS_OVER):  # the client has cancelled the query
                self.quic.send_stream_data(stream_id, _framed(reply), end_stream=True)

    @property
    def _unacknowledged_bytes(self) -> int:
        return sum(self.quic.unacknowledged_bytes(stream_id) for stream_id in self._sending)

    async def _answer_later(self, stream_id: int, query: bytes) -> None:
        assert self._answers.defer is not None

        async def send(reply: bytes) -> None:
            await self._room()
            self._asked_at = time.monotonic()
            try:
                self.quic.send_stream_data(stream_id, _framed(self._answers.pad(query, reply)))
            except _STREAM_IS_OVER:
                raise ConnectionResetError("the client cancelled the query") from None
            self._mark(self)

        try:
            await self._answers.defer(query, self.address, self._answers.noting(send))
        except Exception as error:
            if not isinstance(error, ConnectionError):  # else the client has gone, or cancelled the query
                log.warning("answer_cut_off", client=client_of(self.address), error=repr(error))
            with suppress(*_STREAM_IS_OVER):
                self.quic.reset_stream(stream_id, DoqError.INTERNAL_ERROR)  # so that the client notices
        else:
            with suppress(*_STREAM_IS_OVER):
                self.quic.send_stream_data(stream_id, b"", end_stream=True)
        self._mark(self)

    async def _room(self) -> None:
        """Wait until the client has received enough of the earlier data. Raises `ConnectionError`."""
        try:
            async with asyncio.timeout(limits.DNS_TCP_WRITE_MS / 1_000):  # some datagrams acknowledge nothing
                while self._unacknowledged_bytes > limits.DOQ_SEND_BYTES // 4:
                    self.news.clear()
                    await self.news.wait()
        except TimeoutError:
            raise ConnectionResetError("the client doesn't receive the answer") from None


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(_LENGTH_BYTES, "big") + message


class DoqServer(Driver[DoqConnection]):
    def __init__(self, answers: MessageAnswers, certificates: Certificates, identity: Identity) -> None:
        super().__init__(
            identity,
            in_all=limits.DOQ_CONNECTIONS,
            per_client=limits.DOQ_CONNECTIONS_PER_CLIENT,
            handshakes=limits.DOQ_HANDSHAKES,
            retry_above=limits.DOQ_RETRY_ABOVE,
        )
        self.answers, self._certificates = answers, certificates

    def _accept(self, address: SocketAddress, now: float, ids: tuple[bytes, bytes | None]) -> DoqConnection:
        bundle = self._certificates.bundle
        settings = configuration(
            [ALPN],
            limits.DOQ_IDLE_MS / 1_000,
            max_data=limits.DOQ_WINDOW_BYTES,
            max_stream_data=limits.DOQ_STREAM_BYTES,
            certificate=bundle.chain[0],
            certificate_chain=list(bundle.chain[1:]),
            private_key=bundle.private_key,
        )
        # No unidirectional stream may be opened: one is enough to see that it was.
        quic = QuicPipe(settings, self._reset_tokens, ids, streams=(limits.DOQ_STREAMS, 1))
        return DoqConnection(quic, address, now, self)

    def _evict_handshake(self, connection: DoqConnection) -> None:
        connection.close(DoqError.EXCESSIVE_LOAD)
        self.drop(connection)

    def _dispatch(self, connection: DoqConnection) -> None:
        connection.news.set()

    def _removed(self, connection: DoqConnection) -> None:
        for task in connection.delayed:
            task.cancel()

    def _send(self, datagram: bytes, address: SocketAddress, ancillary: Ancillary) -> None:
        super()._send(datagram, address, reply_source(list(ancillary)))
