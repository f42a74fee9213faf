"""One QUIC connection to another node. No socket, no clock: `now` comes in.

The handshake has a time limit. After TLS, the `Handshake` runs on the dialler's first bidirectional stream.
Only an open connection carries frames: from the dialler to the listener on the dialler's first unidirectional
stream, and both ways on further bidirectional streams, which the dialler opens (`Streams`). Any other data
closes the connection. A peer that proves only its key may use streams only, and its receive window stays
small.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final, Protocol

from aioquic.quic import events
from aioquic.tls import AlertDescription

from aspen import limits
from aspen.errors import HandshakeError
from aspen.identity import EndpointId
from aspen.net import handshake
from aspen.net.driver import Connection, State
from aspen.net.handshake import AuthenticatedPeer, Credentials, DiallerHandshake, Handshake, ListenerHandshake
from aspen.net.quic_internals import QuicPipe
from aspen.net.streams import FrameReader, Streams, encode_frames
from aspen.net.udp import SocketAddress

HANDSHAKE_STREAM: Final = 0  # the dialler's first bidirectional stream (RFC 9000 §2.1)
FRAME_STREAM: Final = 2  # the dialler's first unidirectional stream
# Application error codes of a close (RFC 9000 §20.2).
CLOSE_DONE: Final = 0
CLOSE_REFUSED: Final = 1
# What a close inside the handshake says of itself, whatever its reason (RFC 9000 §10.2.3).
_APPLICATION_ERROR: Final = 0x0C
_NO_COMMON_ALPN: Final = 0x100 + AlertDescription.no_application_protocol  # RFC 9001 §4.8


class FrameSender(Protocol):
    """A TCP connection beside the QUIC connection."""

    @property
    def backlog_bytes(self) -> int: ...

    def send(self, data: bytes) -> None: ...

    def close(self) -> None: ...

    def give_up(self) -> None:
        """Have the frames go by QUIC again."""


class NodeConnection(Connection):
    """A connection that this node dialled (`listener_id` is the peer's key) or accepted (`listener_id` is
    None)."""

    def __init__(
        self,
        quic: QuicPipe,
        address: SocketAddress,
        now: float,
        credentials: Mapping[str, Credentials],
        mark: Callable[[NodeConnection], None],
        alpn: str = "",
        listener_id: EndpointId | None = None,
    ) -> None:
        """`credentials` are keyed by ALPN; `alpn` is the dialler's. `mark` is called when a stream has
        something to send."""
        super().__init__(quic, address, now)
        self.listener_id = listener_id
        self.alpn = alpn
        """The application protocol; empty until the dialler has named it."""
        self.refusal: tuple[str, str] | None = None
        """Code and reason, if this connection was refused."""
        self.refused_by: EndpointId | None = None
        """The peer that refused this node, if it has proven its key."""
        self.check_rivals: Callable[[NodeConnection, AuthenticatedPeer], str | None] = lambda *_: None
        """Returns a refusal code for an admitted peer if another process has its key. Set by the endpoint."""
        self.frames_received: list[bytes] = []
        self.streams = Streams(quic, lambda: mark(self))
        self.tcp: FrameSender | None = None
        """Carries the frames instead of QUIC while it is there. Set by `aspen.net.tcp`."""
        self._credentials = credentials
        self._prove_by = now + (limits.NET_HANDSHAKE_MS if listener_id is None else limits.NET_DIAL_MS) / 1000
        self._unproven_bytes = 0
        self.proven_peer: AuthenticatedPeer
        """`peer`, from when the connection is open."""
        self._handshake: Handshake | None = None
        self._reader = FrameReader(limits.RAFT_FRAME_BYTES)

    @property
    def dialled(self) -> bool:
        return self.listener_id is not None

    @property
    def peer(self) -> AuthenticatedPeer | None:
        """The other end, once it is proven."""
        return None if self._handshake is None else self._handshake.peer

    @property
    def is_other_cluster(self) -> bool:
        """Whether the other end has named another cluster than this node's."""
        return self._handshake is not None and self._handshake.is_other_cluster

    def send(self, frames: list[bytes]) -> bool:
        """Queue frames on an open connection that this node dialled. Whether QUIC has to send them."""
        data = encode_frames(frames)
        if self.tcp is not None:
            self.tcp.send(data)
            return False
        self.quic.send_stream_data(FRAME_STREAM, data)
        return True

    def backlog_bytes(self) -> int:
        by_tcp = 0 if self.tcp is None else self.tcp.backlog_bytes
        return by_tcp + self.quic.unacknowledged_bytes(FRAME_STREAM)

    @property
    def is_idle(self) -> bool:
        """Whether everything sent was acknowledged, and no stream is open."""
        return self.backlog_bytes() == 0 and self.streams.is_empty

    @property
    def has_more(self) -> bool:
        return self.streams.has_more

    def is_quiet(self, now: float) -> bool:
        return self.state is State.OPEN and not self.has_more and self.quic.is_quiet(now)

    def refuse(self, code: str, reason: str) -> None:
        """Close the connection, and tell the peer the code."""
        if self.state is not State.CLOSED:
            self.refusal = (code, reason)
            self.close(CLOSE_REFUSED, code)

    def _failed(self, reason: str) -> None:
        self.refuse("malformed", reason)

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        if self.state is not State.OPEN:
            self._unproven_bytes += len(datagram_untrusted)
            if self._unproven_bytes > limits.NET_UNAUTHENTICATED_BYTES:
                self.refuse("malformed", "more bytes than a handshake has")
                return
        super().receive(datagram_untrusted, address, now)

    @property
    def _expires_at(self) -> float:
        return math.inf if self.state is State.OPEN else self._prove_by

    def _expired(self) -> None:
        if self.dialled:
            self.close()  # the peer isn't there, or is too slow: that is no refusal
        else:
            self.refuse("timeout", "the handshake was not finished in time")

    def datagrams(self, now: float) -> list[tuple[bytes, SocketAddress]]:
        if self.state is State.OPEN:
            self.streams.feed()
        return super().datagrams(now)

    def _take_events(self, now: float) -> None:
        try:
            super()._take_events(now)
        except HandshakeError as error:
            self.refuse(error.code, str(error))
        self.streams.settle()

    def _event(self, event: events.QuicEvent, now: float) -> None:
        if isinstance(event, events.StreamDataReceived):
            self._stream_data(event.stream_id, event.data, event.end_stream)
        elif isinstance(event, events.HandshakeCompleted):
            self._tls_done(event.alpn_protocol or "")
        elif isinstance(event, events.StreamReset | events.StopSendingReceived):
            if not self._carries_stream(event.stream_id):
                raise HandshakeError("malformed", "a stream was cut off")
            stream = self.streams.get(event.stream_id)
            if isinstance(event, events.StreamReset):
                stream.stop_receiving("the peer cut the stream")
            else:
                stream.stop_sending("the peer takes no more of the stream")

    def _tls_done(self, alpn: str) -> None:
        self.alpn = alpn
        nonce = os.urandom(handshake.NONCE_BYTES)
        credentials = self._credentials.get(alpn)
        if credentials is None:
            raise HandshakeError("version", "no application protocol in common")
        admit = credentials.admit
        credentials = replace(credentials, admit=lambda peer: admit(peer) or self.check_rivals(self, peer))
        if self.listener_id is None:
            self._handshake = ListenerHandshake(credentials, alpn, nonce)
            return
        if self.quic.certified_key != self.listener_id:
            raise HandshakeError("wrong_key", "another key answers at the address of the dialled peer")
        self._handshake = DiallerHandshake(credentials, alpn, nonce, self.listener_id)
        self.quic.send_stream_data(HANDSHAKE_STREAM, self._handshake.start())

    def _carries_stream(self, stream_id: int) -> bool:
        """Whether this is one of the dialler's bidirectional streams (RFC 9000 §2.1) beside the first."""
        return self.state is State.OPEN and stream_id % 4 == 0 and stream_id != HANDSHAKE_STREAM

    @property
    def _needs_secret(self) -> bool:
        return self._credentials[self.alpn].cookies is not None

    def _stream_data(self, stream_id: int, data_untrusted: bytes, ended: bool) -> None:
        is_open = self.state is State.OPEN
        if self._carries_stream(stream_id):
            self.streams.arrived(stream_id, data_untrusted, ended)
        elif ended:
            raise HandshakeError("malformed", "a stream ended")
        elif stream_id == HANDSHAKE_STREAM and self._handshake is not None:
            if reply := self._handshake.receive(data_untrusted):
                self.quic.send_stream_data(HANDSHAKE_STREAM, reply)
            if self._handshake.peer is not None:
                self.state, self.proven_peer = State.OPEN, self._handshake.peer
                if self._needs_secret:
                    self.quic.trust()
        elif stream_id == FRAME_STREAM and is_open and not self.dialled and self._needs_secret:
            self.frames_received += self._reader.feed(data_untrusted)
        else:
            raise HandshakeError("malformed", "data on a stream that should have none")

    def _ended(self, closing: events.ConnectionTerminated) -> None:
        proven = self.state is State.OPEN
        self.state = State.CLOSED
        if closing.error_code == _NO_COMMON_ALPN:
            self.refusal = ("version", "no application protocol in common")
        elif self.quic.closed_here:
            self.refusal = ("malformed", "the peer violated the QUIC protocol")
        elif closing.frame_type is None and closing.reason_phrase in handshake.REFUSAL_CODES:
            self.refusal = (closing.reason_phrase, "the peer refused this node")
            if self.dialled:
                self.refused_by = None if self._handshake is None else self.listener_id  # TLS has proven it
            elif self.peer is not None:
                self.refused_by = self.peer.endpoint_id
        elif not proven and not self.dialled and closing.error_code not in (CLOSE_DONE, _APPLICATION_ERROR):
            self.refusal = ("timeout", "the connection ended inside the handshake")
