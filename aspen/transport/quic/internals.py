"""Extends and configures aioquic's connection. This is the only module that uses aioquic's private API.

aioquic is a sans-IO implementation of QUIC (RFC 9000) with a small public interface. Each member of
`ExtendedQuicConnection` documents the gap that it fills. After upgrading aioquic, run
`tests/transport/quic/test_internals.py` to see which of these internals have changed.
"""

from __future__ import annotations

import datetime
import logging
import ssl
from collections.abc import Callable
from typing import Any, Final

import blake3
from aioquic.quic import connection
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import Limit, QuicConnection, QuicConnectionState
from aioquic.quic.events import QuicEvent
from aioquic.quic.packet import STATELESS_RESET_TOKEN_SIZE, QuicFrameType, QuicProtocolVersion
from aioquic.quic.packet_builder import QuicPacketBuilder
from aioquic.quic.recovery import QuicPacketSpace
from aioquic.quic.stream import QuicStream
from aioquic.tls import CipherSuite, Epoch
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import NameOID

from aspen.base import limits
from aspen.identity import EndpointId, Identity
from aspen.transport.quic.udp import SocketAddress

# At most this many such datagrams wait for the congestion window. After that, the oldest is dropped.
_NET_URGENT_FRAMES: Final = 64
# After this many received packets, an acknowledgement is sent without delay.
NET_ACK_EVERY: Final = 8
# An acknowledgement is delayed by up to this long in the hope of piggybacking it on outgoing data.
_NET_ACK_DELAY_MS: Final = 5

VERSION: Final = QuicProtocolVersion.VERSION_1
CONNECTION_ID_BYTES: Final = 8
# A peer may open `NET_STREAMS` streams. The QUIC limit adds one for the handshake stream, and doubles the
# rest to allow for closed streams whose final acknowledgement is still in flight.
_ACCEPTED_STREAMS: Final = 1 + 2 * limits.NET_STREAMS
_ACCEPTED_UNIDIRECTIONAL_STREAMS: Final = 128
_RESET_CONTEXT: Final = "aspen 2026 quic stateless reset v1"

_NOT_BEFORE: Final = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_NOT_AFTER: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)  # RFC 5280 §4.1.2.5

# The receive window of a connection limits the data that has been received but not yet processed.
NET_RECEIVE_WINDOW_BYTES: Final = 16 * 1_048_576

# The receive window of a stream limits the data that has been received but not yet read.
NET_STREAM_WINDOW_BYTES: Final = 4 * 1_048_576


# Any client could flood aioquic's log. Aspen counts refusals itself, and rate-limits their log messages.
logging.getLogger("quic").setLevel(logging.CRITICAL)


def make_certificate(identity: Identity) -> tuple[x509.Certificate, Ed25519PrivateKey]:
    """Return the node's QUIC server certificate (RFC 8446 §4.4.2, RFC 8410) and its private key.

    QUIC requires a certificate, but this one is only a container for the node's identity key. It is
    self-signed, never expires and is identical on every start, and its names are ignored. TLS proves that the
    server holds the private key. The dialler then checks that the public key is the one that it expected. No
    CA is involved.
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
    """Return a certificate's Ed25519 public key, or None if it has another type of key."""
    try:
        key = certificate.public_key()
    except ValueError:
        return None
    return key.public_bytes_raw() if isinstance(key, Ed25519PublicKey) else None


def configuration(alpn: list[str], idle_s: float, **settings: Any) -> QuicConfiguration:
    """Return the QUIC configuration for connections between nodes, with `settings` overriding the defaults.

    Passing a `certificate` makes it a server configuration. Clients do not verify the certificate, so the
    caller must check its key.
    """
    defaults: dict[str, Any] = {
        "max_data": limits.NET_UNAUTHENTICATED_BYTES,
        "max_stream_data": NET_STREAM_WINDOW_BYTES,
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
        **defaults | settings,
    )


class ReceiveWindow(Limit):
    """Limits how far a peer may send ahead of what this node has processed (RFC 9000 §4.1).

    aioquic's own window grows with the traffic, which would let a peer control this node's memory use. This
    window slides instead, and ignores aioquic's assignments to `value`.
    """

    def __init__(self, window_bytes: int) -> None:
        self._window_bytes = window_bytes
        self._value = window_bytes
        super().__init__(QuicFrameType.MAX_DATA, "max_data", window_bytes)

    @property
    def value(self) -> int:
        return self._value

    @value.setter
    def value(self, _grown: int) -> None:
        pass

    def advance(self, consumed_bytes: int) -> None:
        """Slide the window past the `consumed_bytes` that this node has processed in total."""
        new_limit = consumed_bytes + self._window_bytes
        # Update rarely, because each update costs a frame.
        if new_limit - self._value >= self._window_bytes // 2:
            self._value = new_limit

    def widen(self, window_bytes: int) -> None:
        self._window_bytes = window_bytes
        self._value = max(self._value, window_bytes)


class ResetTokens:
    """Derives stateless reset tokens (RFC 9000 §10.3.2) from the identity key and the connection ID.

    This lets a restarted process reset connections for which it no longer has any state.
    """

    def __init__(self, identity: Identity) -> None:
        self._key = blake3.blake3(identity.seed, derive_key_context=_RESET_CONTEXT).digest()

    def token(self, connection_id: bytes) -> bytes:
        return blake3.blake3(connection_id, key=self._key).digest(length=STATELESS_RESET_TOKEN_SIZE)


class ExtendedQuicConnection(QuicConnection):
    """An aioquic connection with the features that its public interface lacks."""

    def __init__(
        self,
        configuration: QuicConfiguration,
        reset_tokens: ResetTokens,
        ids: tuple[bytes | None, bytes | None] = (None, None),
        streams: tuple[int, int] = (_ACCEPTED_STREAMS, _ACCEPTED_UNIDIRECTIONAL_STREAMS),
    ) -> None:
        """Create a connection. `ids` and `streams` apply only to servers.

        `ids` contains the connection ID that the client chose first, and the ID from the Retry if there was
        one. `streams` contains the client's limits for open bidirectional and unidirectional streams.
        """
        original_id, retry_id = ids
        max_bidi, max_uni = streams
        super().__init__(
            configuration=configuration,
            original_destination_connection_id=original_id,
            retry_source_connection_id=retry_id,
        )
        self._local_max_data = self._receive_window = ReceiveWindow(configuration.max_data)
        # aioquic has one window setting for both stream types. Raft frames, which use a unidirectional
        # stream, should be limited only by the connection's window.
        self._local_max_stream_data_uni = NET_RECEIVE_WINDOW_BYTES
        # aioquic has no setting for the number of streams. Only clients may open bidirectional streams.
        if configuration.is_client:
            max_bidi = 0
        self._local_max_streams_bidi = Limit(QuicFrameType.MAX_STREAMS_BIDI, "max_streams_bidi", max_bidi)
        self._local_max_streams_uni = Limit(QuicFrameType.MAX_STREAMS_UNI, "max_streams_uni", max_uni)
        self._unacknowledged_datagrams = 0
        self._reset_tokens = reset_tokens
        self._derive_reset_tokens()

    def _derive_reset_tokens(self) -> None:
        """Replace aioquic's random reset tokens with ones that a restarted process can recompute."""
        for issued in self._host_cids:
            if issued.stateless_reset_token is not None:  # A client's first ID has no token.
                issued.stateless_reset_token = self._reset_tokens.token(issued.cid)

    def _replenish_connection_ids(self) -> None:
        super()._replenish_connection_ids()
        self._derive_reset_tokens()

    def next_event(self) -> QuicEvent | None:
        """Return the next event. After the last one, advance the connection's receive window.

        This is safe even if the application has not read the data yet, because each stream's own window
        limits how much is buffered. aioquic also counts the undelivered data of stopped and reset streams.
        """
        event = super().next_event()
        if event is None:
            self._receive_window.advance(self._local_max_data_consumed)
        return event

    @property
    def peer_reset_token(self) -> bytes:
        """The peer's stateless reset token, or empty. The driver needs it to find a reset's connection."""
        return self._peer_cid.stateless_reset_token or b""

    @property
    def certified_key(self) -> EndpointId | None:
        """The Ed25519 key that the listener proved in the TLS handshake. Only the dialler can use this.

        aioquic shows the peer's certificate only in an event.
        """
        certificate = self.tls._peer_certificate
        return None if certificate is None else certified_key(certificate)

    @property
    def is_closing_locally(self) -> bool:
        """Whether this side is about to send a close. aioquic's event does not say which side closed."""
        return self._close_pending

    @property
    def has_received_packet(self) -> bool:
        """Whether a valid packet has arrived. aioquic drops invalid packets without an event."""
        return self._state is not QuicConnectionState.FIRSTFLIGHT

    @property
    def validated_address(self) -> SocketAddress | None:
        """The peer's address, if validated. aioquic emits no event when a dialler migrates (RFC 9000 §9)."""
        path = self._network_paths[0]
        return path.addr if path.is_validated else None

    @property
    def rtt_s(self) -> float:
        """The smoothed round-trip time, or zero before the first sample."""
        return self.get_statistics().smoothed_rtt or 0.0

    def unacknowledged_bytes(self, stream_id: int) -> int:
        """Return the number of unacknowledged bytes on a stream. aioquic's send buffer is unbounded."""
        stream = self._streams.get(stream_id)
        return 0 if stream is None else len(stream.sender._buffer)

    @property
    def peer_accepts_datagrams(self) -> bool:
        """Whether the peer has offered to receive DATAGRAM frames (RFC 9221 §3) that fill a packet."""
        return (self._remote_max_datagram_frame_size or 0) >= limits.NET_DATAGRAM_BYTES

    def send_datagram_frame(self, data: bytes) -> None:
        """Queue a DATAGRAM frame, which is sent before any stream data. aioquic's queue is unbounded."""
        if len(self._datagrams_pending) >= _NET_URGENT_FRAMES:
            self._datagrams_pending.popleft()
        super().send_datagram_frame(data)

    def transmission_check(self, stream_id: int) -> Callable[[], bool]:
        """Return a test for whether an open stream's data has been transmitted. It outlasts the stream."""
        sender = self._streams[stream_id].sender
        return lambda: sender.highest_offset >= sender._buffer_stop

    def is_stream_finished(self, stream_id: int) -> bool:
        """Return True once both sides know that both directions have ended. aioquic emits no such event."""
        stream = self._streams.get(stream_id)
        return stream is None or stream.is_finished

    def stop_receiving(self, stream_id: int) -> None:
        """Send STOP_SENDING, unless the stream has already ended."""
        stream = self._streams.get(stream_id)
        if stream is not None and not stream.receiver.is_finished:
            self.stop_stream(stream_id, error_code=0)

    def advance_stream_window(self, stream_id: int, total_bytes: int) -> bool:
        """Advance a bidirectional stream's window after a read. Return True if an update must be sent.

        `total_bytes` is the number of bytes that have been read from the stream so far.
        """
        stream = self._streams.get(stream_id)
        if stream is None or stream.receiver.is_finished:
            return False
        new_limit = total_bytes + NET_STREAM_WINDOW_BYTES
        if new_limit - stream.max_stream_data_local < NET_STREAM_WINDOW_BYTES // 4:
            return False  # Update rarely, because each update costs a frame.
        stream.max_stream_data_local = new_limit
        self._streams_credited[stream_id] = stream
        return True

    def _write_stream_limits(
        self, builder: QuicPacketBuilder, space: QuicPacketSpace, stream: QuicStream
    ) -> None:
        """Announce the limit that `advance_stream_window` has set for a bidirectional stream.

        aioquic would advance the limit as data arrives, whether or not the application has read it.
        """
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

    def mark_authenticated(self) -> None:
        """Enlarge the receive window and delay acknowledgements, now that the peer is authenticated.

        A packet costs about 150 µs of CPU time. Delaying an acknowledgement often saves a packet, because it
        can then be piggybacked on data. aioquic has no setting for the delay.
        """
        self._receive_window.widen(NET_RECEIVE_WINDOW_BYTES)
        self._ack_delay = _NET_ACK_DELAY_MS / 1000

    def pace_acknowledgements(self, now: float) -> None:
        """Count a received datagram, and acknowledge immediately after every `NET_ACK_EVERY` of them."""
        self._unacknowledged_datagrams += 1
        if self._unacknowledged_datagrams >= NET_ACK_EVERY:
            self._unacknowledged_datagrams = 0
            space = self._spaces[Epoch.ONE_RTT]
            if space.ack_at is not None:
                space.ack_at = now

    def can_skip_flush(self, now: float) -> bool:
        """Return True if an open connection has no data, acknowledgement or window update to send now.

        This is much cheaper than `datagrams_to_send`.
        """
        ack_at = self._spaces[Epoch.ONE_RTT].ack_at
        if ack_at is not None and ack_at <= now:
            return False
        if self._probe_pending or self._handshake_done_pending or self._retire_connection_ids:
            return False
        if self._datagrams_pending or self._receive_window.sent != self._receive_window.value:
            return False
        for stream in self._streams.values():
            if stream.is_pending or stream.max_stream_data_local_sent != stream.max_stream_data_local:
                return False
        return True
