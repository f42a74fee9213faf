"""The only module that uses aioquic's private names, and the configuration of its connections.

aioquic is a sans-IO QUIC (RFC 9000) with a small public interface. Each part of `QuicPipe` says what Aspen
needs beyond it. `tests/net/test_quic_internals.py` shows which of them a new release of aioquic has changed.
"""

from __future__ import annotations

import datetime
import logging
import ssl
from typing import Any, Final

import blake3
from aioquic.quic import connection
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import Limit, QuicConnection, QuicConnectionState
from aioquic.quic.events import ConnectionTerminated, QuicEvent, StreamDataReceived, StreamReset
from aioquic.quic.packet import STATELESS_RESET_TOKEN_SIZE, QuicFrameType, QuicProtocolVersion
from aioquic.quic.packet_builder import QuicPacketBuilder
from aioquic.quic.recovery import QuicPacketSpace
from aioquic.quic.stream import QuicStream
from aioquic.tls import CipherSuite, Epoch
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import NameOID

from aspen import limits
from aspen.identity import EndpointId, Identity
from aspen.net.udp import SocketAddress

VERSION: Final = QuicProtocolVersion.VERSION_1
CONNECTION_ID_BYTES: Final = 8
# The handshake's stream, and room for streams whose last acknowledgement is on its way.
_ACCEPTED_STREAMS: Final = 1 + 2 * limits.NET_STREAMS
_RESET_CONTEXT: Final = "aspen 2026 quic stateless reset v1"

_NOT_BEFORE: Final = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_NOT_AFTER: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)  # RFC 5280 §4.1.2.5

# Any client can cause aioquic to log here. Aspen counts refusals and logs them itself, rarely.
logging.getLogger("quic").setLevel(logging.CRITICAL)


def make_certificate(identity: Identity) -> tuple[x509.Certificate, Ed25519PrivateKey]:
    """The certificate a node answers QUIC with (RFC 8446 §4.4.2, RFC 8410), and its private key.

    QUIC requires a certificate. This one only carries the node's identity key: it is self-signed, never
    expires, is the same at each start, and its names are ignored. The dialler compares the key with the one
    it dialled; TLS proves that the server holds it. No certificate authority is involved.
    """
    private_key = Ed25519PrivateKey.from_private_bytes(identity.seed)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.z32)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private_key.public_key())
        .serial_number(1)
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .sign(private_key, None)
    )
    return certificate, private_key


def certified_key(certificate: x509.Certificate) -> EndpointId | None:
    """The Ed25519 key a certificate carries, or None if it carries another kind."""
    try:
        key = certificate.public_key()
    except ValueError:
        return None
    return key.public_bytes_raw() if isinstance(key, Ed25519PublicKey) else None


def configuration(alpn: list[str], idle_s: float, **settings: Any) -> QuicConfiguration:
    """For connections between nodes, unless `settings` say otherwise. With a `certificate` it is a server's.
    A client doesn't verify the certificate: the caller compares its key."""
    usual: dict[str, Any] = {
        "max_data": limits.NET_UNAUTHENTICATED_BYTES,
        "max_stream_data": limits.NET_STREAM_WINDOW_BYTES,
        "max_datagram_size": limits.NET_DATAGRAM_BYTES,
    }
    return QuicConfiguration(
        is_client="certificate" not in settings,
        alpn_protocols=alpn,
        cipher_suites=[CipherSuite.AES_128_GCM_SHA256, CipherSuite.CHACHA20_POLY1305_SHA256],
        connection_id_length=CONNECTION_ID_BYTES,
        idle_timeout=idle_s,
        supported_versions=[VERSION],
        verify_mode=ssl.CERT_NONE,
        **usual | settings,
    )


class ReceiveWindow(Limit):
    """How much a peer may send beyond what this node has handled (RFC 9000 §4.1).

    aioquic's window grows with the traffic, so a peer could decide how much memory this node uses. This one
    slides, and ignores what aioquic assigns to `value`.
    """

    def __init__(self, window_bytes: int) -> None:
        self._window = self._value = window_bytes
        self._handled = 0
        super().__init__(QuicFrameType.MAX_DATA, "max_data", window_bytes)

    @property
    def value(self) -> int:
        return self._value

    @value.setter
    def value(self, _grown: int) -> None:
        pass

    def handled(self, count: int) -> None:
        self._handled += count
        ceiling = self._handled + self._window
        if ceiling - self._value >= self._window // 2:  # seldom, as each raise costs a frame
            self._value = ceiling

    def widen(self, window_bytes: int) -> None:
        self._window = window_bytes
        self._value = max(self._value, window_bytes)


class ResetTokens:
    """Stateless reset tokens (RFC 9000 §10.3.2), computed from the identity key and the connection id.

    So a restarted process can reset connections that it no longer knows.
    """

    def __init__(self, identity: Identity) -> None:
        self._key = blake3.blake3(identity.seed, derive_key_context=_RESET_CONTEXT).digest()

    def token(self, connection_id: bytes) -> bytes:
        return blake3.blake3(connection_id, key=self._key).digest(length=STATELESS_RESET_TOKEN_SIZE)


class QuicPipe(QuicConnection):
    """aioquic's connection, with what its public interface lacks."""

    def __init__(
        self,
        configuration: QuicConfiguration,
        reset_tokens: ResetTokens,
        ids: tuple[bytes | None, bytes | None] = (None, None),
        streams: tuple[int, int] = (_ACCEPTED_STREAMS, 128),
    ) -> None:
        """For a server, `ids` are the id that the client chose first and the one of a Retry, and `streams`
        the numbers of bidirectional and unidirectional streams that the client may have open."""
        super().__init__(
            configuration=configuration,
            original_destination_connection_id=ids[0],
            retry_source_connection_id=ids[1],
        )
        self._local_max_data = self._receive_window = ReceiveWindow(configuration.max_data)
        # aioquic has one setting for both kinds of streams. Only the connection's window limits Raft frames.
        self._local_max_stream_data_uni = limits.NET_RECEIVE_WINDOW_BYTES
        # It has none for their number. Only a client opens bidirectional ones.
        bidi = 0 if configuration.is_client else streams[0]
        self._local_max_streams_bidi = Limit(QuicFrameType.MAX_STREAMS_BIDI, "max_streams_bidi", bidi)
        self._local_max_streams_uni = Limit(QuicFrameType.MAX_STREAMS_UNI, "max_streams_uni", streams[1])
        self._unacknowledged_datagrams = 0
        self._reset_tokens = reset_tokens
        self._name_reset_tokens()

    def _name_reset_tokens(self) -> None:
        """aioquic's tokens are random, so a restarted process wouldn't know them."""
        for issued in self._host_cids:
            if issued.stateless_reset_token is not None:  # a client's first id has none
                issued.stateless_reset_token = self._reset_tokens.token(issued.cid)

    def _replenish_connection_ids(self) -> None:
        super()._replenish_connection_ids()
        self._name_reset_tokens()

    def next_event(self) -> QuicEvent | None:
        """Moves the connection's window on. The window of a stream limits what is kept of it."""
        event = super().next_event()
        if isinstance(event, StreamDataReceived):
            self._receive_window.handled(len(event.data))
        elif isinstance(event, StreamReset) and (stream := self._streams.get(event.stream_id)):
            # Data that was sent and never arrived counts, too. The event doesn't tell how much that is.
            self._receive_window.handled(stream.receiver.highest_offset - stream.receiver.starting_offset())
        return event

    @property
    def peer_reset_token(self) -> bytes:
        """The token of the peer's stateless reset, which aioquic doesn't recognize; empty if it gave none."""
        return self._peer_cid.stateless_reset_token or b""

    @property
    def certified_key(self) -> EndpointId | None:
        """The Ed25519 key that the listener has proven in the TLS handshake (dialler only). aioquic 1.7 has
        no public way to the certificate."""
        certificate = self.tls._peer_certificate
        return None if certificate is None else certified_key(certificate)

    @property
    def closing(self) -> ConnectionTerminated | None:
        """Set as soon as either side, or a timeout, closes the connection. aioquic's event comes three probe
        timeouts later."""
        return self._close_event

    @property
    def closed_here(self) -> bool:
        """Whether this side closes the connection, and hasn't sent the close yet. No event tells the side."""
        return self._close_pending

    @property
    def is_unstarted(self) -> bool:
        """Whether nothing valid has been received yet. aioquic drops invalid packets without an event."""
        return self._state is QuicConnectionState.FIRSTFLIGHT

    @property
    def validated_address(self) -> SocketAddress | None:
        """The peer's address, once it is validated. A dialler's may change (RFC 9000 §9), without an
        event."""
        path = self._network_paths[0]
        return path.addr if path.is_validated else None

    @property
    def rtt_s(self) -> float:
        """For operators. aioquic tells it only to its log."""
        return self._loss._rtt_smoothed

    def unacknowledged_bytes(self, stream_id: int) -> int:
        """Bytes written to a stream that the peer has not acknowledged. aioquic buffers without a limit."""
        stream = self._streams.get(stream_id)
        return 0 if stream is None else len(stream.sender._buffer)

    def is_stream_finished(self, stream_id: int) -> bool:
        """Whether both directions of a stream have ended, and both sides know. No event tells that."""
        stream = self._streams.get(stream_id)
        return stream is None or stream.is_finished

    def stop_receiving(self, stream_id: int) -> None:
        """Ask the peer to stop sending on a stream, unless it has ended. aioquic 1.7 would raise then."""
        stream = self._streams.get(stream_id)
        if stream is not None and not stream.receiver.is_finished:
            self.stop_stream(stream_id, 0)

    def stream_read(self, stream_id: int, total_bytes: int) -> bool:
        """Move a bidirectional stream's window on after reading. Whether the peer must be told."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.receiver.is_finished:
            return False
        ceiling = total_bytes + limits.NET_STREAM_WINDOW_BYTES
        if ceiling - stream.max_stream_data_local < limits.NET_STREAM_WINDOW_BYTES // 4:
            return False  # seldom, as each raise costs a frame
        stream.max_stream_data_local = ceiling
        return True

    def _write_stream_limits(
        self, builder: QuicPacketBuilder, space: QuicPacketSpace, stream: QuicStream
    ) -> None:
        """For a bidirectional stream, announce the limit that `stream_read` has set. aioquic's moves on as
        data arrives, whether it is read or not."""
        assert stream.stream_id is not None
        if connection.stream_is_unidirectional(stream.stream_id):
            super()._write_stream_limits(builder, space, stream)
        elif stream.max_stream_data_local_sent != stream.max_stream_data_local:
            if not stream.receiver.is_finished:
                frame = builder.start_frame(
                    QuicFrameType.MAX_STREAM_DATA,
                    capacity=connection.MAX_STREAM_DATA_FRAME_CAPACITY,
                    handler=self._on_max_stream_data_delivery,
                    handler_args=(stream,),
                )
                frame.push_uint_var(stream.stream_id)
                frame.push_uint_var(stream.max_stream_data_local)
            stream.max_stream_data_local_sent = stream.max_stream_data_local

    def trust(self) -> None:
        """The peer is authenticated: enlarge its window, and let acknowledgements wait for data to ride
        with, since a packet costs about 150 µs of Python. aioquic has no setting for the delay."""
        self._receive_window.widen(limits.NET_RECEIVE_WINDOW_BYTES)
        self._ack_delay = limits.NET_ACK_DELAY_MS / 1000

    def pace_acknowledgements(self, now: float) -> None:
        """Call for each received datagram. Acknowledges every `NET_ACK_EVERY` without delay."""
        self._unacknowledged_datagrams += 1
        if self._unacknowledged_datagrams >= limits.NET_ACK_EVERY:
            self._unacknowledged_datagrams = 0
            space = self._spaces[Epoch.ONE_RTT]
            if space.ack_at is not None:
                space.ack_at = now

    def is_quiet(self, now: float) -> bool:
        """Whether an open connection has nothing to send now: no data, no due acknowledgement, no new limit.

        This is much cheaper than `datagrams_to_send`.
        """
        ack_at = self._spaces[Epoch.ONE_RTT].ack_at
        if ack_at is not None and ack_at <= now:
            return False
        if self._probe_pending or self._handshake_done_pending or self._retire_connection_ids:
            return False
        if self._receive_window.sent != self._receive_window.value:
            return False
        for stream in self._streams.values():
            if not stream.sender.buffer_is_empty or stream.sender.reset_pending:
                return False
            if stream.receiver.stop_pending or stream.is_finished:
                return False  # discarding a finished stream lets the peer open another
            if stream.max_stream_data_local_sent != stream.max_stream_data_local:
                return False
        return True

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, SocketAddress]]:
        """As aioquic's, but adds a PING from time to time if this side sends only acknowledgements.

        The peer doesn't acknowledge packets that hold nothing else, and aioquic keeps each until it is
        acknowledged (RFC 9000 §13.2.4).
        """
        space = self._spaces.get(Epoch.ONE_RTT)
        remembered = 0 if space is None or space.ack_eliciting_in_flight else len(space.sent_packets)
        if remembered >= limits.NET_BARE_ACKS and not self._ping_pending:
            self.send_ping(0)
        return super().datagrams_to_send(now)
