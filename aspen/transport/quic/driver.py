"""Drives aioquic: routes the datagrams of one UDP socket to QUIC connections, and runs their timers.

This module has two base classes. `Connection` handles the QUIC events of one connection, and `Driver` creates
connections and is notified when they close. They are subclassed for the protocols between nodes
(`aspen.peers.endpoint`) and for DNS over QUIC.

All work happens in event loop callbacks: the socket becomes readable, a timer fires, or data is queued. Each
callback ends with one flush, so the data queued in one loop iteration is sent in that iteration, in as few
datagrams as possible.

Datagrams are routed by connection ID (RFC 9000 §5.2). A datagram with an unknown ID is one of the following:

- An Initial packet of a supported version, which starts a connection. A handshake costs milliseconds of CPU
  time and some memory. While many handshakes are in progress, the driver therefore answers with a Retry
  packet, which makes the client prove its address first (§8.1.2). A Retry needs no state on this side.
- A short-header packet from a peer that has not noticed that this node restarted. The driver answers it with
  a stateless reset (§10.3).
- A stateless reset from a peer, which closes the corresponding connection.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from enum import Enum
from typing import Final, NamedTuple

from aioquic.buffer import Buffer
from aioquic.quic import events, packet
from aioquic.quic.retry import QuicRetryTokenHandler

from aspen.base.ratelimit import ConcurrencyLimiter, client_key
from aspen.identity import Address, Identity
from aspen.transport.quic.internals import CONNECTION_ID_BYTES, VERSION, ExtendedQuicConnection, ResetTokens
from aspen.transport.quic.udp import SocketAddress, normalize_sender, relay_url

# Stateless resets are limited to this rate.
_NET_RESETS_PER_S: Final = 100
# At most this many datagrams are read in one event loop iteration.
_NET_DATAGRAM_BATCH: Final = 64

_DATAGRAM_MAX_BYTES: Final = 65_536
_ANCILLARY_BYTES: Final = 2 * socket.CMSG_SPACE(20)  # IP_PKTINFO and IPV6_PKTINFO
_INITIAL_MIN_BYTES: Final = 1200  # a client's first datagram is padded to this (RFC 9000 §14.1)
_SHORT_ID_END: Final = 1 + CONNECTION_ID_BYTES  # offset after the connection ID in a short header
_LONG_HEADER: Final = 0x80
_FIXED_BIT: Final = 0x40
_UNPREDICTABLE_BITS: Final = 0x3F  # the rest of a stateless reset's first byte
_RESET_MIN_BYTES: Final = 5 + packet.STATELESS_RESET_TOKEN_SIZE  # RFC 9000 §10.3
_RESET_MAX_BYTES: Final = 43

# The AES-GCM key is updated after this many packets, which is half of the limit in RFC 9001 §6.6.
NET_KEY_PACKETS: Final = 2**22


Ancillary = Sequence[tuple[int, int, bytes]]


class Datagram(NamedTuple):
    data_untrusted: bytes
    sender: SocketAddress
    ancillary: Ancillary = ()
    """Control messages with the local address, if the socket is configured to report it."""


class State(Enum):
    HANDSHAKE = "handshake"
    OPEN = "open"
    CLOSED = "closed"


class Connection(ABC):
    """One QUIC connection. It never reads the clock: callers pass in the current time."""

    def __init__(self, quic: ExtendedQuicConnection, address: SocketAddress, now: float) -> None:
        self.quic = quic
        self.address = address
        self.state = State.HANDSHAKE
        self.opened_at = self.last_received_at = now
        self.was_reset = False
        """Whether the connection ended with a stateless reset."""
        self.has_moved = False
        """Whether the peer's address has changed."""
        self.ids = {quic.host_cid}
        """The connection IDs that the peer may use."""
        self._packets_since_key_update = 0
        # The driver sets the remaining attributes.
        self.was_opened = False
        """Whether the driver has processed the transition to OPEN."""
        self.is_muted = False
        """Whether to send nothing more, not even CONNECTION_CLOSE."""
        self.ancillary: Ancillary = ()
        self.routed_ids: set[bytes] = set()
        """The subset of `ids` that is already in the driver's routing table."""
        self.reset_digest = b""
        """The hash of the peer's stateless reset token."""
        self.timer: tuple[float, asyncio.TimerHandle] | None = None
        """The deadline and handle of the pending timer."""

    @abstractmethod
    def _handle_event(self, event: events.QuicEvent, now: float) -> None:
        """Handle a QUIC event. This is never called after the connection has closed."""

    def _on_error(self, reason: str) -> None:
        """Handle input that aioquic could not process."""
        self.close()

    def _on_terminated(self, closing: events.ConnectionClosing) -> None:
        """Handle a close by the peer, a protocol violation or a QUIC timeout."""
        self.state = State.CLOSED

    @property
    def _expires_at(self) -> float:
        """The application protocol's deadline, at which `_on_expired` is called."""
        return math.inf

    def _on_expired(self) -> None:
        self.close()

    @property
    def has_pending_data(self) -> bool:
        """Whether `datagrams` held back data for the next event loop iteration."""
        return False

    def can_skip_flush(self, now: float) -> bool:
        """Return True if there is nothing to send before `deadline()`."""
        return False

    def close(self, code: int = 0, reason: str = "") -> None:
        if self.state is not State.CLOSED:
            self.state = State.CLOSED
            self.quic.close(error_code=code, reason_phrase=reason)

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        try:
            self.quic.receive_datagram(datagram_untrusted, address, now)
        except Exception as error:  # aioquic can fail on malformed packets
            self._on_error(f"QUIC: {type(error).__name__}")
            return
        if self._has_only_invalid_packets:
            # This is no sign of a faulty peer. Its late Initial packets, for a connection that has ended or
            # that predates a restart, use keys that this side no longer has (RFC 9001 §5.2).
            self.close()
            return
        self.last_received_at = now
        self._process_events(now)
        if self.state is State.OPEN:
            self.quic.pace_acknowledgements(now)
            is_migration = address != self.address and self.quic.validated_address == address
            if is_migration and not self.relay:
                self.address = address
                self.has_moved = True

    @property
    def _has_only_invalid_packets(self) -> bool:
        """Whether this is a server connection that has not received a single valid packet."""
        return not self.quic.has_received_packet and not self.quic.configuration.is_client

    @property
    def relay(self) -> str:
        """The URL of the NAT relay in use, or an empty string for a direct connection."""
        return relay_url(self.address)

    def deadline(self) -> float:
        """Return the time at which `timer_fired` must be called next."""
        return min(self._expires_at, self.quic.get_timer() or math.inf)

    def timer_fired(self, now: float) -> None:
        if now >= self._expires_at:
            self._on_expired()
            return
        try:
            self.quic.handle_timer(now)
        except Exception as error:
            self._on_error(f"QUIC: {type(error).__name__}")
        self._process_events(now)

    def datagrams(self, now: float) -> list[tuple[bytes, SocketAddress]]:
        """Return the datagrams to send now."""
        if self.was_reset or self.is_muted or self._has_only_invalid_packets:
            return []
        try:
            datagrams = self.quic.datagrams_to_send(now)
        except Exception as error:
            self._on_error(f"QUIC: {type(error).__name__}")
            return []
        # These datagrams may issue a new connection ID, which the very next incoming datagram can use.
        self._process_events(now)
        self._packets_since_key_update += len(datagrams)
        if self._packets_since_key_update >= NET_KEY_PACKETS:
            self._packets_since_key_update = 0
            self.quic.request_key_update()
        return datagrams

    def _process_events(self, now: float) -> None:
        while (event := self.quic.next_event()) is not None:
            if isinstance(event, events.ConnectionIdIssued):
                self.ids.add(event.connection_id)
            elif isinstance(event, events.ConnectionIdRetired):
                self.ids.discard(event.connection_id)
            elif self.state is not State.CLOSED:
                self._handle_event(event, now)
        if self.quic.closing_event is not None and self.state is not State.CLOSED:
            self._on_terminated(self.quic.closing_event)


class Driver[C: Connection](ABC):
    """Runs all the QUIC connections of one UDP socket. Not thread-safe."""

    def __init__(
        self, identity: Identity, *, max_connections: int, per_client: int, handshakes: int, retry_above: int
    ) -> None:
        """Create a driver. Stateless reset tokens are derived from `identity`.

        - `max_connections` limits the total number of connections.
        - `per_client` limits the number of connections from one client.
        - `handshakes` limits the number of concurrent handshakes. At the limit, a new one evicts the oldest.
        - `retry_above` is the number of concurrent handshakes at which new clients start to receive a Retry.
        """
        self.tracked: ConcurrencyLimiter[C] = ConcurrencyLimiter(max_connections, per_client)
        """All the connections, including those that are still in the handshake."""
        self._handshaking: ConcurrencyLimiter[C] = ConcurrencyLimiter(
            handshakes, per_client=handshakes, on_evict=self._evict_handshake
        )
        self._max_connections = max_connections
        self._retry_above = retry_above
        self._retry = QuicRetryTokenHandler()
        self._by_id: dict[bytes, C] = {}
        self._by_reset_digest: dict[bytes, C] = {}
        self._reset_tokens = ResetTokens(identity)
        # Outgoing stateless resets have a budget, which is refilled whenever a new second starts.
        self._reset_budget_second = 0
        self._reset_budget = 0
        self._dirty: dict[C, None] = {}
        self._flush_scheduled = False
        self.family = socket.AF_INET
        self.bound_address: Address = ("", 0)
        self._socket: socket.socket | None = None
        self._buffer = memoryview(bytearray(_DATAGRAM_MAX_BYTES))

    @abstractmethod
    def _accept(self, address: SocketAddress, now: float, ids: tuple[bytes, bytes | None]) -> C | None:
        """Create a connection for a new client.

        `ids` contains the client's original connection ID and, after a Retry, the ID that the Retry assigned.
        """

    @abstractmethod
    def _on_removed(self, connection: C) -> None:
        """Called when a connection has closed or has been dropped."""

    def _on_opened(self, connection: C) -> None:  # noqa: B027
        """Called when a connection's handshake is complete."""

    def _dispatch(self, connection: C) -> None:  # noqa: B027
        """Called after a connection has processed a batch of datagrams or a timer."""

    def _on_closed(self, connection: C) -> None:  # noqa: B027
        """Called after `_on_removed`, unless the connection was removed by calling `drop` directly."""

    def _make_room_for(self, address: SocketAddress) -> bool:
        """Return True if a new connection from `address` fits, evicting a handshake if necessary."""
        return self.tracked.make_room(client_key(address)) and self._handshaking.make_room(None)

    def _evict_handshake(self, connection: C) -> None:
        """Abort the oldest handshake to make room for a new one."""
        self.drop(connection)

    def listen(self, sock: socket.socket) -> Address:
        """Serve on a bound UDP socket and return its address. `stop` closes the socket."""
        self._loop = asyncio.get_running_loop()
        self._socket = sock
        self.family = sock.family
        sock.setblocking(False)
        self._loop.add_reader(sock.fileno(), lambda: self._receive_batch(self._read(sock)))
        host, port = sock.getsockname()[:2]
        self.bound_address = host, port
        return self.bound_address

    def stop(self) -> None:
        for connection in self.tracked:
            self.drop(connection)
        if self._socket is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None

    @property
    def is_running(self) -> bool:
        return self._socket is not None

    @property
    def has_room(self) -> bool:
        return len(self.tracked) < self._max_connections

    def now(self) -> float:
        # Some event loops keep time in whole milliseconds, which is too coarse for QUIC's pacing.
        return time.monotonic()

    def connect(self, connection: C) -> C:
        """Start connecting to a server. The caller must check `has_room` first."""
        self.tracked.admit(connection, None)
        connection.quic.connect(connection.address, self.now())
        self.mark_dirty(connection)
        return connection

    def mark_dirty(self, connection: C) -> None:
        """Schedule a flush for a connection that may have something to send."""
        self._dirty[connection] = None
        self.flush_soon()

    def flush_soon(self) -> None:
        """Schedule a flush for the end of this event loop iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def drop(self, connection: C) -> None:
        """Close a connection if it is still open, and remove it from the driver."""
        if connection not in self.tracked:
            return
        connection.close()
        self.tracked.release(connection)
        self._handshaking.release(connection)
        self._on_removed(connection)
        self._transmit(connection)
        self._route_ids(connection, set())
        if self._by_reset_digest.get(connection.reset_digest) is connection:
            del self._by_reset_digest[connection.reset_digest]
        if connection.timer is not None:
            _, handle = connection.timer
            handle.cancel()

    # --- receiving --------------------------------------------------------------------------------

    def _read(self, sock: socket.socket) -> Iterator[Datagram]:
        for _ in range(_NET_DATAGRAM_BATCH):
            try:
                size, ancillary, _, sender = sock.recvmsg_into([self._buffer], _ANCILLARY_BYTES)
            except OSError:
                return  # Either the socket is drained, or this is an ICMP error, which QUIC's timers handle.
            yield Datagram(bytes(self._buffer[:size]), normalize_sender(sender), ancillary)

    def _receive_batch(self, datagrams: Iterable[Datagram]) -> None:
        """Deliver a batch of datagrams, and then update each affected connection once."""
        now = self.now()
        touched: dict[C, None] = {}
        self._flush_scheduled = True  # Don't schedule another flush, because the `finally` clause flushes.
        try:
            for datagram in datagrams:
                if (connection := self._find_connection(datagram, now)) is not None:
                    touched[connection] = None
                    if connection.state is not State.CLOSED:
                        connection.ancillary = datagram.ancillary
                        connection.receive(datagram.data_untrusted, datagram.sender, now)
            for connection in touched:
                self._update(connection, now)
        finally:
            self._flush()

    def _find_connection(self, datagram: Datagram, now: float) -> C | None:
        """Return the connection that a datagram belongs to, creating it for a valid Initial packet."""
        data_untrusted = datagram.data_untrusted
        if len(data_untrusted) < _SHORT_ID_END:
            return None
        if not data_untrusted[0] & _LONG_HEADER:
            return self._by_id.get(data_untrusted[1:_SHORT_ID_END]) or self._handle_unknown_id(datagram, now)
        try:
            header = packet.pull_quic_header(Buffer(data=data_untrusted), host_cid_length=CONNECTION_ID_BYTES)
        except ValueError:  # including BufferReadError
            return None
        connection = self._by_id.get(header.destination_cid)
        if connection is not None or len(data_untrusted) < _INITIAL_MIN_BYTES:
            return connection
        if header.version not in (VERSION, packet.QuicProtocolVersion.NEGOTIATION):
            negotiation = packet.encode_quic_version_negotiation(
                source_cid=header.destination_cid,
                destination_cid=header.source_cid,
                supported_versions=[VERSION],
            )
            self._send(negotiation, datagram.sender, datagram.ancillary)
        elif header.packet_type == packet.QuicPacketType.INITIAL and self._make_room_for(datagram.sender):
            return self._handle_initial(header, datagram, now)
        return None

    def _handle_initial(self, header: packet.QuicHeader, datagram: Datagram, now: float) -> C | None:
        address = datagram.sender
        chosen_id = header.destination_cid
        ids: tuple[bytes, bytes | None] = chosen_id, None
        if (original_id := self._id_before_retry(header, address, now)) is not None:
            ids = original_id, chosen_id
        elif len(self._handshaking) >= self._retry_above:
            self._send(self._build_retry(header, address, now), address, datagram.ancillary)
            return None
        if (connection := self._accept(address, now, ids)) is not None:
            self.tracked.admit(connection, client_key(address))
            self._handshaking.admit(connection, None)
            connection.ids.add(chosen_id)  # The client uses this ID until it learns one of ours.
            self._route_ids(connection, connection.ids)
        return connection

    def _id_before_retry(self, header: packet.QuicHeader, address: SocketAddress, now: float) -> bytes | None:
        """Return the original connection ID from the packet's Retry token, or None without a valid token.

        An invalid token is treated as absent (RFC 9000 §8.1.3), because the client may have received it from
        another server with the same name.
        """
        try:
            return self._retry.validate_token(
                address=address, destination_cid=header.destination_cid, token=header.token, now=now
            )
        except ValueError:
            return None

    def _build_retry(self, header: packet.QuicHeader, address: SocketAddress, now: float) -> bytes:
        source_id = os.urandom(CONNECTION_ID_BYTES)
        token = self._retry.create_token(
            address=address,
            original_destination_connection_id=header.destination_cid,
            retry_source_connection_id=source_id,
            now=now,
        )
        return packet.encode_quic_retry(
            version=VERSION,
            source_cid=source_id,
            destination_cid=header.source_cid,
            original_destination_cid=header.destination_cid,
            retry_token=token,
        )

    def _handle_unknown_id(self, datagram: Datagram, now: float) -> C | None:
        """Handle a short-header packet with an unknown connection ID.

        If the packet is a stateless reset, close and return its connection. Otherwise reply with a reset.
        """
        data_untrusted = datagram.data_untrusted
        if len(data_untrusted) < _RESET_MIN_BYTES:
            return None
        trailing_token = data_untrusted[-packet.STATELESS_RESET_TOKEN_SIZE :]
        if connection := self._by_reset_digest.get(_digest(trailing_token)):
            if connection.state is not State.CLOSED:
                connection.state = State.CLOSED
                connection.was_reset = True
            return connection
        if int(now) != self._reset_budget_second:
            self._reset_budget_second = int(now)
            self._reset_budget = _NET_RESETS_PER_S
        # A reset must be shorter than the packet that triggered it. Otherwise two nodes could keep answering
        # each other's resets forever.
        size = min(len(data_untrusted) - 1, _RESET_MAX_BYTES)
        if self._reset_budget and size >= _RESET_MIN_BYTES and data_untrusted[0] & _FIXED_BIT:
            self._reset_budget -= 1
            token = self._reset_tokens.token(data_untrusted[1:_SHORT_ID_END])
            noise = bytearray(os.urandom(size - len(token)))
            noise[0] = (noise[0] & _UNPREDICTABLE_BITS) | _FIXED_BIT
            self._send(bytes(noise) + token, datagram.sender, datagram.ancillary)
        return None

    def _route_ids(self, connection: C, ids: set[bytes]) -> None:
        """Route exactly these connection IDs to the connection from now on."""
        if ids != connection.routed_ids:
            for retired in connection.routed_ids - ids:
                if self._by_id.get(retired) is connection:
                    del self._by_id[retired]
            self._by_id.update(dict.fromkeys(ids, connection))
            connection.routed_ids = set(ids)

    def _update(self, connection: C, now: float) -> None:
        """Run the callbacks for a connection's new state, then remove it, flush it or set its timer."""
        if connection not in self.tracked:
            return
        if connection.state is State.OPEN and not connection.was_opened:
            connection.was_opened = True
            self._handshaking.release(connection)
            if token := connection.quic.peer_reset_token:
                connection.reset_digest = _digest(token)
                self._by_reset_digest[connection.reset_digest] = connection
            self._on_opened(connection)
        self._dispatch(connection)
        if connection.state is State.CLOSED:
            if connection in self.tracked:
                self.drop(connection)
                self._on_closed(connection)
        elif connection.can_skip_flush(now):
            self._arm_timer(connection)
        else:
            self._dirty[connection] = None

    # --- sending ----------------------------------------------------------------------------------

    def _flush(self) -> None:
        self._flush_scheduled = False
        unfinished: list[C] = []
        while self._dirty:
            dirty = self._dirty
            self._dirty = {}
            for connection in dirty:
                if connection not in self.tracked:
                    continue
                self._transmit(connection)
                if connection.state is State.CLOSED:
                    self._update(connection, self.now())
                    continue
                self._route_ids(connection, connection.ids)
                self._arm_timer(connection)
                if connection.has_pending_data:
                    unfinished.append(connection)
        for connection in unfinished:
            # Continue in the next loop iteration, so that other work can run first.
            self.mark_dirty(connection)

    def _transmit(self, connection: C) -> None:
        for datagram, address in connection.datagrams(self.now()):
            self._send(datagram, address, connection.ancillary)

    def _send(self, datagram: bytes, address: SocketAddress, ancillary: Ancillary) -> None:
        if self._socket is not None:
            # A full buffer or an unreachable network is just packet loss, from which QUIC recovers.
            with suppress(OSError):
                self._socket.sendmsg((datagram,), ancillary, 0, address)

    # --- timers -----------------------------------------------------------------------------------

    def _arm_timer(self, connection: C) -> None:
        """Make sure that a timer fires no later than the connection's deadline.

        The deadline changes with every packet, usually to a later time. In that case the existing timer is
        left alone, and checks the deadline again when it fires.
        """
        deadline = connection.deadline()
        if connection.timer is not None:
            armed_for, handle = connection.timer
            if armed_for <= deadline:
                return
            handle.cancel()
        delay_s = max(0.0, deadline - self.now())
        connection.timer = deadline, self._loop.call_later(delay_s, self._on_timer, connection, deadline)

    def _on_timer(self, connection: C, armed_for: float) -> None:
        connection.timer = None
        now = max(self.now(), armed_for)  # The event loop's coarser clock can fire the timer slightly early.
        if connection.deadline() > now:
            self._arm_timer(connection)
            return
        connection.timer_fired(now)
        self._dirty[connection] = None
        try:
            self._update(connection, now)
        finally:
            self._flush()


def _digest(token: bytes) -> bytes:
    """Hash a reset token, so that the timing of a dictionary lookup reveals nothing about the token."""
    return hashlib.blake2b(token, digest_size=16).digest()
