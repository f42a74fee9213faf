"""One QUIC connection to another node. This module is sans-IO: the caller supplies datagrams and the time.

The node that opens a connection is the *dialler*, and the other is the *listener*. After the TLS handshake,
they authenticate each other (`Handshake`) on the dialler's first bidirectional stream, within a time limit.

Once the connection is open, the dialler sends frames on its first unidirectional stream. It may also open
more bidirectional streams, which carry frames in both directions (`Streams`). Data on any other stream closes
the connection.

On a slow link, one large frame delays those behind it by seconds. During congestion, *urgent* frames
such as heartbeats therefore take another path. If the backlog is on TCP, they use the idle QUIC stream. If it
is on that stream, they travel as DATAGRAM frames (RFC 9221), provided that the peer's version accepts those.

Some protocols admit peers that don't know the cluster secret. Such a peer may use only bidirectional streams,
and its receive window stays small.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final, Protocol

from aioquic.quic import events
from aioquic.tls import AlertDescription

from aspen.base import limits
from aspen.errors import HandshakeError
from aspen.identity import EndpointId
from aspen.peers import handshake
from aspen.peers.handshake import (
    AuthenticatedPeer,
    Credentials,
    DiallerHandshake,
    Handshake,
    ListenerHandshake,
)
from aspen.peers.streams import FrameReader, Streams, encode_frames
from aspen.transport.quic.driver import Connection, State
from aspen.transport.quic.internals import ExtendedQuicConnection
from aspen.transport.quic.udp import SocketAddress

# Only a frame of up to this size can overtake, because it must fit in one datagram.
_NET_URGENT_FRAME_BYTES: Final = 1_024

HANDSHAKE_STREAM: Final = 0  # the dialler's first bidirectional stream (RFC 9000 §2.1)
FRAME_STREAM: Final = 2  # the dialler's first unidirectional stream
# Application error codes for CONNECTION_CLOSE (RFC 9000 §20.2).
CLOSE_DONE: Final = 0
CLOSE_REFUSED: Final = 1
# During the handshake, QUIC replaces every application error code with this one (RFC 9000 §10.2.3).
_APPLICATION_ERROR: Final = 0x0C
_NO_COMMON_ALPN: Final = 0x100 + AlertDescription.no_application_protocol  # RFC 9001 §4.8

# An inbound connection must be authenticated within this time.
NET_HANDSHAKE_MS: Final = 5_000


class FrameSender(Protocol):
    """A TCP connection that carries frames on behalf of a QUIC connection."""

    @property
    def backlog_bytes(self) -> int: ...

    def is_congested(self, added_bytes: int) -> bool: ...

    def start(self) -> None:
        """Begin to transmit. Until then, `send` only buffers its data."""

    def send(self, data: bytes) -> None: ...

    def close(self) -> None: ...

    def give_up(self) -> None:
        """Close the TCP connection and fall back to QUIC."""


class NodeConnection(Connection):
    """A connection to a peer. `listener_id` is the peer's key if this node dialled, and None otherwise."""

    def __init__(
        self,
        quic: ExtendedQuicConnection,
        address: SocketAddress,
        now: float,
        credentials: Mapping[str, Credentials],
        mark_dirty: Callable[[NodeConnection], None],
        alpn: str = "",
        listener_id: EndpointId | None = None,
    ) -> None:
        """Create a connection.

        `credentials` is keyed by ALPN name, and `alpn` is the protocol to request when dialling. `mark_dirty`
        is called to schedule a flush whenever a stream has data to send.
        """
        super().__init__(quic, address, now)
        self.listener_id = listener_id
        self.alpn = alpn
        """The application protocol. On an inbound connection it is empty until TLS has negotiated it."""
        self.refusal: tuple[str, str] | None = None
        """The refusal code and reason, if either side refused this connection."""
        self.refused_by: EndpointId | None = None
        """The peer that refused this node, provided that its key was verified."""
        self.check_duplicate: Callable[[NodeConnection, AuthenticatedPeer], str | None] = lambda *_: None
        """Returns a refusal code if another process already uses the peer's key. The endpoint sets this."""
        self.frames_received: list[bytes] = []
        self.streams = Streams(quic, lambda: mark_dirty(self))
        self.tcp: FrameSender | None = None
        """The TCP connection that carries frames instead of QUIC, if any."""
        self.has_stalled_tcp_stream = False
        """Whether the next stream must use QUIC. `aspen.peers.tcp` sets this."""
        self._stream_bytes = 0
        """The number of bytes written to `FRAME_STREAM`."""
        self._tcp_starts_at: int | None = None
        """If set, `tcp` starts to transmit once that many of those bytes have been acknowledged."""
        self._credentials = credentials
        timeout_ms = NET_HANDSHAKE_MS if listener_id is None else limits.NET_DIAL_MS
        self._handshake_deadline = now + timeout_ms / 1000
        self._unauthenticated_bytes = 0
        self.authenticated_peer: AuthenticatedPeer
        """The same as `peer`, but never None. The attribute does not exist until the connection opens."""
        self._handshake: Handshake | None = None
        self._reader = FrameReader(limits.RAFT_FRAME_BYTES)

    @property
    def dialled(self) -> bool:
        return self.listener_id is not None

    @property
    def peer(self) -> AuthenticatedPeer | None:
        """The peer, or None until it is authenticated."""
        return None if self._handshake is None else self._handshake.peer

    @property
    def is_other_cluster(self) -> bool:
        """Whether the peer claims to belong to a different cluster."""
        return self._handshake is not None and self._handshake.is_other_cluster

    def send(self, frames: list[bytes], is_urgent: Callable[[bytes], bool]) -> bool:
        """Queue frames on an open outbound connection. Return True if any were queued for QUIC, not TCP."""
        in_order = frames
        if self._is_congested(sum(map(len, frames))):
            in_order = []
            for frame in frames:
                if len(frame) <= _NET_URGENT_FRAME_BYTES and is_urgent(frame):
                    self._send_urgent(frame)
                else:
                    in_order.append(frame)
        if self.tcp is None:
            self._send_on_stream(in_order)
            return True
        if in_order:
            self.tcp.send(encode_frames(in_order))
        return len(in_order) < len(frames)

    def _is_congested(self, added_bytes: int) -> bool:
        if self.tcp is not None and self._tcp_starts_at is None:
            return self.tcp.is_congested(added_bytes)
        return self.backlog_bytes() + added_bytes > limits.NET_CONGESTED_BYTES

    def _send_urgent(self, frame: bytes) -> None:
        is_stream_congested = self.quic.unacknowledged_bytes(FRAME_STREAM) > limits.NET_CONGESTED_BYTES
        if is_stream_congested and self.quic.peer_accepts_datagrams:
            self.quic.send_datagram_frame(frame)
        else:
            self._send_on_stream([frame])

    def _send_on_stream(self, frames: list[bytes]) -> None:
        data = encode_frames(frames)
        self._stream_bytes += len(data)
        self.quic.send_stream_data(FRAME_STREAM, data)

    def switch_to_tcp(self, tcp: FrameSender) -> None:
        """Send further frames over TCP. To stay in order, they wait for those that QUIC still carries."""
        self.tcp = tcp
        self._tcp_starts_at = self._stream_bytes
        self._start_tcp_if_due()

    def _start_tcp_if_due(self) -> None:
        if self.tcp is None or self._tcp_starts_at is None:
            return
        if self._stream_bytes - self.quic.unacknowledged_bytes(FRAME_STREAM) >= self._tcp_starts_at:
            self._tcp_starts_at = None
            self.tcp.start()

    def backlog_bytes(self) -> int:
        tcp_bytes = 0 if self.tcp is None else self.tcp.backlog_bytes
        return tcp_bytes + self.quic.unacknowledged_bytes(FRAME_STREAM)

    @property
    def is_drained(self) -> bool:
        """Whether everything sent was acknowledged, and no stream is open."""
        return self.backlog_bytes() == 0 and self.streams.is_empty

    @property
    def has_pending_data(self) -> bool:
        """Whether a stream has queued data that it can pass to QUIC."""
        return self.streams.has_pending_data

    def can_skip_flush(self, now: float) -> bool:
        """Return True if there is nothing to send before the next timer fires."""
        return self.state is State.OPEN and not self.has_pending_data and self.quic.can_skip_flush(now)

    def refuse(self, code: str, reason: str) -> None:
        """Close the connection and send the refusal code to the peer."""
        if self.state is not State.CLOSED:
            self.refusal = (code, reason)
            self.close(CLOSE_REFUSED, code)

    def _on_error(self, reason: str) -> None:
        self.refuse("malformed", reason)

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        if self.state is not State.OPEN:
            self._unauthenticated_bytes += len(datagram_untrusted)
            if self._unauthenticated_bytes > limits.NET_UNAUTHENTICATED_BYTES:
                self.refuse("malformed", "too much data before authentication")
                return
        super().receive(datagram_untrusted, address, now)

    @property
    def _expires_at(self) -> float:
        return math.inf if self.state is State.OPEN else self._handshake_deadline

    def _on_expired(self) -> None:
        if self.dialled:
            self.close()  # The peer is down or too slow, which does not count as a refusal.
        else:
            self.refuse("timeout", "the handshake timed out")

    def datagrams(self, now: float) -> list[tuple[bytes, SocketAddress]]:
        if self.state is State.OPEN:
            self.streams.send_pending()
        return super().datagrams(now)

    def _process_events(self, now: float) -> None:
        try:
            super()._process_events(now)
        except HandshakeError as error:
            self.refuse(error.code, str(error))
        self.streams.after_events()
        self._start_tcp_if_due()

    def _handle_event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.StreamDataReceived):
            self._handle_stream_data(event.stream_id, event.data, event.end_stream)
        elif isinstance(event, events.DatagramFrameReceived):
            if not self._accepts_frames:
                raise HandshakeError("malformed", "an unexpected DATAGRAM frame")
            self.frames_received.append(event.data)
        elif isinstance(event, events.HandshakeCompleted):
            self._start_handshake(event.alpn_protocol or "")
        elif isinstance(event, events.StreamReset | events.StopSendingReceived):
            if not self._is_data_stream(event.stream_id):
                raise HandshakeError("malformed", "the peer reset a stream that must stay open")
            stream = self.streams.get(event.stream_id)
            if isinstance(event, events.StreamReset):
                stream.stop_receiving("the peer reset the stream")
            else:
                stream.stop_sending("the peer stopped reading the stream")

    def _start_handshake(self, alpn: str) -> None:
        self.alpn = alpn
        nonce = os.urandom(handshake.NONCE_BYTES)
        credentials = self._credentials.get(alpn)
        if credentials is None:
            raise HandshakeError("version", "no application protocol in common")
        check_admission = credentials.admit

        def check_peer(peer: AuthenticatedPeer) -> str | None:
            """Return the code with which to refuse the peer, or None to admit it."""
            return check_admission(peer) or self.check_duplicate(self, peer)

        credentials = replace(credentials, admit=check_peer)
        if self.listener_id is None:
            self._handshake = ListenerHandshake(credentials, alpn, nonce)
            return
        if self.quic.certified_key != self.listener_id:
            raise HandshakeError("wrong_key", "the node at this address has a different key than expected")
        self._handshake = DiallerHandshake(credentials, alpn, nonce, self.listener_id)
        self.quic.send_stream_data(HANDSHAKE_STREAM, self._handshake.start())

    def _is_data_stream(self, stream_id: int) -> bool:
        """Return True for the dialler's bidirectional streams (RFC 9000 §2.1), except the handshake's."""
        is_dialler_bidirectional = stream_id % 4 == 0  # The two low bits encode the stream's type.
        return self.state is State.OPEN and is_dialler_bidirectional and stream_id != HANDSHAKE_STREAM

    @property
    def _needs_secret(self) -> bool:
        return self._credentials[self.alpn].cluster_secrets is not None

    @property
    def _accepts_frames(self) -> bool:
        return self.state is State.OPEN and not self.dialled and self._needs_secret

    def _handle_stream_data(self, stream_id: int, data_untrusted: bytes, ended: bool) -> None:
        if self._is_data_stream(stream_id):
            self.streams.on_data(stream_id, data_untrusted, ended)
        elif ended:
            raise HandshakeError("malformed", "the peer ended a stream that must stay open")
        elif stream_id == HANDSHAKE_STREAM and self._handshake is not None:
            if reply := self._handshake.receive(data_untrusted):
                self.quic.send_stream_data(HANDSHAKE_STREAM, reply)
            if self._handshake.peer is not None:
                self.state = State.OPEN
                self.authenticated_peer = self._handshake.peer
                if self._needs_secret:
                    self.quic.mark_authenticated()
        elif stream_id == FRAME_STREAM and self._accepts_frames:
            self.frames_received += self._reader.feed(data_untrusted)
        else:
            raise HandshakeError("malformed", "data on an unexpected stream")

    def _on_terminated(self, closing: events.ConnectionClosing) -> None:
        was_open = self.state is State.OPEN
        self.state = State.CLOSED
        if closing.error_code == _NO_COMMON_ALPN:
            self.refusal = ("version", "no application protocol in common")
        elif self.quic.is_closing_locally:
            # This class's own `close` calls never reach this method. So aioquic itself must have closed the
            # connection, which it does on a protocol error.
            self.refusal = ("malformed", "the peer violated the QUIC protocol")
        elif closing.frame_type is None and closing.reason_phrase in handshake.REFUSAL_CODES:
            # A close without a frame type comes from the peer's application, not from its QUIC layer.
            self.refusal = (closing.reason_phrase, "the peer refused this node")
            if self.dialled:
                # The handshake object exists only after TLS has verified the listener's key.
                self.refused_by = None if self._handshake is None else self.listener_id
            elif self.peer is not None:
                self.refused_by = self.peer.endpoint_id
        elif not was_open and not self.dialled:
            is_deliberate = closing.error_code in (CLOSE_DONE, _APPLICATION_ERROR)
            if not is_deliberate:
                self.refusal = ("timeout", "the connection closed during the handshake")
