"""The driver of aioquic: the QUIC connections of one UDP socket, with their datagrams and timers (shell).

The endpoint between nodes, DNS over QUIC and the probe for a key each derive a `Connection`, which handles
QUIC's events, and a `Driver`, which creates connections and hears of their end.

Everything happens in callbacks of the event loop: the socket is readable, a timer fires, or something was
queued. Each ends in one flush, so that everything queued in one turn of the loop leaves in that turn, in as
few datagrams as possible.

A datagram finds its connection by the connection id (RFC 9000 §5.2). An unknown id has three meanings:

- In an Initial packet of a supported version it starts a connection. That costs milliseconds and memory, so
  while many connections are unproven, a new client must first prove that it receives at its address (Retry,
  §8.1.2), for which the driver keeps no state.
- With a short header it is from a peer that hasn't noticed this node's restart. The answer is a stateless
  reset (§10.3).
- Or it is such a reset, and ends the connection it belongs to.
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
from typing import Final, Generic, NamedTuple, TypeVar

from aioquic.buffer import Buffer
from aioquic.quic import events, packet
from aioquic.quic.retry import QuicRetryTokenHandler

from aspen import limits
from aspen.base.ratelimit import Guard, client_of
from aspen.identity import Address, Identity
from aspen.net.quic_internals import CONNECTION_ID_BYTES, VERSION, QuicPipe, ResetTokens
from aspen.net.udp import SocketAddress, received_from, relay_of

_DATAGRAM_MAX_BYTES: Final = 65_536
_ANCILLARY_BYTES: Final = 2 * socket.CMSG_SPACE(20)  # IP_PKTINFO and IPV6_PKTINFO
_INITIAL_BYTES: Final = 1200  # a client's first datagram is padded to this (RFC 9000 §14.1)
_SHORT_END: Final = 1 + CONNECTION_ID_BYTES
_LONG_HEADER: Final = 0x80
_FIXED_BIT: Final = 0x40
_RESET_BYTES: Final = 5 + packet.STATELESS_RESET_TOKEN_SIZE  # RFC 9000 §10.3
_RESET_MAX_BYTES: Final = 43

Ancillary = Sequence[tuple[int, int, bytes]]


class Datagram(NamedTuple):
    untrusted: bytes
    sender: SocketAddress
    ancillary: Ancillary = ()
    """Names the local address, if the socket was asked for it."""


class State(Enum):
    HANDSHAKE = "handshake"
    OPEN = "open"
    CLOSED = "closed"


class Connection(ABC):
    """One QUIC connection, from its first datagram to its end. The time is an argument."""

    def __init__(self, quic: QuicPipe, address: SocketAddress, now: float) -> None:
        self.quic = quic
        self.address = address
        self.state = State.HANDSHAKE
        self.opened_at = self.heard_at = now
        self.was_reset = False
        """Whether it ended with a stateless reset."""
        self.moved = False
        """Whether the peer's address has changed."""
        self.ids = {quic.host_cid}
        """The connection ids that the peer may use."""
        self._key_packets = 0
        # The driver sets the rest.
        self.announced = False
        """Whether the driver has seen that it is open."""
        self.is_silent = False
        """Whether the peer isn't told of the end."""
        self.ancillary: Ancillary = ()
        self.routed_ids: set[bytes] = set()
        self.reset_digest = b""
        self.timer: tuple[float, asyncio.TimerHandle] | None = None

    @abstractmethod
    def _event(self, event: events.QuicEvent, now: float) -> None:
        """Not called after the end."""

    def _failed(self, reason: str) -> None:
        """aioquic can't go on with what the peer has sent."""
        self.close()

    def _ended(self, closing: events.ConnectionTerminated) -> None:
        """The peer has closed the connection or violated the protocol, or QUIC has timed out."""
        self.state = State.CLOSED

    @property
    def _expires_at(self) -> float:
        """When the protocol's own time limit calls `_expired`."""
        return math.inf

    def _expired(self) -> None:
        self.close()

    @property
    def has_more(self) -> bool:
        """Whether `datagrams` has held data back for the next turn of the loop."""
        return False

    def is_quiet(self, now: float) -> bool:
        """Whether there is nothing to send before the `deadline`."""
        return False

    def close(self, code: int = 0, reason: str = "") -> None:
        if self.state is not State.CLOSED:
            self.state = State.CLOSED
            self.quic.close(error_code=code, reason_phrase=reason)

    def receive(self, datagram_untrusted: bytes, address: SocketAddress, now: float) -> None:
        try:
            self.quic.receive_datagram(datagram_untrusted, address, now)
        except Exception as error:  # aioquic can fail on malformed packets
            self._failed(f"QUIC: {type(error).__name__}")
            return
        if self._has_only_garbage:
            self._failed("the first datagram holds no valid packet")
            return
        self.heard_at = now
        self._take_events(now)
        if self.state is State.OPEN:
            self.quic.pace_acknowledgements(now)
            if address != self.address and self.quic.validated_address == address and not self.relay:
                self.address, self.moved = address, True

    @property
    def _has_only_garbage(self) -> bool:
        return self.quic.is_unstarted and not self.quic.configuration.is_client

    @property
    def relay(self) -> str:
        """URL of the relay that it uses; empty if it is direct."""
        return relay_of(self.address)

    def deadline(self) -> float:
        """When `timer_fired` must be called next."""
        return min(self._expires_at, self.quic.get_timer() or math.inf)

    def timer_fired(self, now: float) -> None:
        if now >= self._expires_at:
            self._expired()
            return
        try:
            self.quic.handle_timer(now)
        except Exception as error:
            self._failed(f"QUIC: {type(error).__name__}")
        self._take_events(now)

    def datagrams(self, now: float) -> list[tuple[bytes, SocketAddress]]:
        """The datagrams to send now."""
        if self.was_reset or self.is_silent or self._has_only_garbage:
            return []
        try:
            datagrams = self.quic.datagrams_to_send(now)
        except Exception as error:
            self._failed(f"QUIC: {type(error).__name__}")
            return []
        self._take_events(now)  # the next datagram to arrive may use an id that was issued in these
        self._key_packets += len(datagrams)
        if self._key_packets >= limits.NET_KEY_PACKETS:
            self._key_packets = 0
            self.quic.request_key_update()
        return datagrams

    def _take_events(self, now: float) -> None:
        while (event := self.quic.next_event()) is not None:
            if isinstance(event, events.ConnectionIdIssued):
                self.ids.add(event.connection_id)
            elif isinstance(event, events.ConnectionIdRetired):
                self.ids.discard(event.connection_id)
            elif self.state is not State.CLOSED:
                self._event(event, now)
        if self.quic.closing is not None and self.state is not State.CLOSED:
            self._ended(self.quic.closing)


C = TypeVar("C", bound=Connection)


class Driver(ABC, Generic[C]):
    """Use it from one event loop."""

    def __init__(
        self, identity: Identity, *, in_all: int, per_client: int, handshakes: int, retry_above: int
    ) -> None:
        """`identity` is for the tokens of stateless resets. The limits count connections: beyond `handshakes`
        unproven ones the oldest is ended, and beyond `retry_above` new clients get a Retry."""
        self.held: Guard[C] = Guard(in_all, per_client)
        self._unproven: Guard[C] = Guard(handshakes, handshakes, self._crowd_out)
        self._in_all, self._retry_above = in_all, retry_above
        self._retry = QuicRetryTokenHandler()
        self._by_id: dict[bytes, C] = {}
        self._by_reset: dict[bytes, C] = {}
        self._reset_tokens = ResetTokens(identity)
        self._resets_second = self._resets_left = 0
        self._dirty: dict[C, None] = {}
        self._flush_scheduled = False
        self.family = socket.AF_INET
        self._socket: socket.socket | None = None
        self._buffer = memoryview(bytearray(_DATAGRAM_MAX_BYTES))

    def _accept(self, address: SocketAddress, now: float, ids: tuple[bytes, bytes | None]) -> C | None:
        """A connection for a new client, if this is a server. `ids` are for its `QuicPipe`."""

    @abstractmethod
    def _removed(self, connection: C) -> None:
        """The connection is over, or was dropped."""

    def _opened(self, connection: C) -> None:
        """The handshake is complete."""

    def _report(self, connection: C) -> None:
        """The connection has taken the datagrams of a turn, or its timer has fired."""

    def _closed(self, connection: C) -> None:
        """Follows `_removed`, unless the connection was dropped."""

    def _has_room_for(self, address: SocketAddress) -> bool:
        return self.held.make_room(client_of(address)) and self._unproven.make_room(None)

    def _crowd_out(self, connection: C) -> None:
        """End the oldest handshake, to make room for a new one."""
        self.drop(connection)

    def listen(self, sock: socket.socket) -> Address:
        """Serve on a bound UDP socket, which `stop` closes. Returns its address."""
        self._loop = asyncio.get_running_loop()
        self._socket, self.family = sock, sock.family
        sock.setblocking(False)
        self._loop.add_reader(sock.fileno(), lambda: self._take(self._read(sock)))
        host, port = sock.getsockname()[:2]
        return host, port

    def stop(self) -> None:
        for connection in self.held:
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
        return len(self.held) < self._in_all

    def now(self) -> float:
        # Not the loop's time, which some loops keep in whole milliseconds: QUIC paces by much less.
        return time.monotonic()

    def connect(self, connection: C) -> C:
        """Start a connection to a server. The caller has checked that there is room."""
        self.held.admit(connection, None)
        connection.quic.connect(connection.address, self.now())
        self.mark(connection)
        return connection

    def mark(self, connection: C) -> None:
        """The connection may have something to send."""
        self._dirty[connection] = None
        self.flush_soon()

    def flush_soon(self) -> None:
        """Flush at the end of this turn of the loop."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def drop(self, connection: C) -> None:
        """Close a connection unless it is closed, and forget it."""
        if connection not in self.held:
            return
        connection.close()
        self.held.release(connection)
        self._unproven.release(connection)
        self._removed(connection)
        self._transmit(connection)
        self._route_ids(connection, set())
        if self._by_reset.get(connection.reset_digest) is connection:
            del self._by_reset[connection.reset_digest]
        if connection.timer is not None:
            connection.timer[1].cancel()

    # --- receiving --------------------------------------------------------------------------------

    def _read(self, sock: socket.socket) -> Iterator[Datagram]:
        for _ in range(limits.NET_DATAGRAMS_PER_TURN):
            try:
                size, ancillary, _, sender = sock.recvmsg_into([self._buffer], _ANCILLARY_BYTES)
            except OSError:
                return  # nothing left, or an ICMP error that QUIC's own timers will find out about
            yield Datagram(bytes(self._buffer[:size]), received_from(sender), ancillary)

    def _take(self, datagrams: Iterable[Datagram]) -> None:
        """Give a turn's datagrams to their connections, and then settle each of those once."""
        now, touched = self.now(), dict[C, None]()
        self._flush_scheduled = True  # at the end of this
        try:
            for datagram in datagrams:
                if (connection := self._find(datagram, now)) is not None:
                    touched[connection] = None
                    if connection.state is not State.CLOSED:
                        connection.ancillary = datagram.ancillary
                        connection.receive(datagram.untrusted, datagram.sender, now)
            for connection in touched:
                self._settle(connection, now)
        finally:
            self._flush()

    def _find(self, datagram: Datagram, now: float) -> C | None:
        """The connection that a datagram is for. Creates it if the datagram may start one."""
        data_untrusted = datagram.untrusted
        if len(data_untrusted) < _SHORT_END:
            return None
        if not data_untrusted[0] & _LONG_HEADER:
            return self._by_id.get(data_untrusted[1:_SHORT_END]) or self._reset(datagram, now)
        try:
            header = packet.pull_quic_header(Buffer(data=data_untrusted), host_cid_length=CONNECTION_ID_BYTES)
        except ValueError:  # BufferReadError is one
            return None
        connection = self._by_id.get(header.destination_cid)
        if connection is not None or len(data_untrusted) < _INITIAL_BYTES:
            return connection
        if header.version not in (VERSION, packet.QuicProtocolVersion.NEGOTIATION):
            negotiation = packet.encode_quic_version_negotiation(
                source_cid=header.destination_cid,
                destination_cid=header.source_cid,
                supported_versions=[VERSION],
            )
            self._send(negotiation, datagram.sender, datagram.ancillary)
        elif header.packet_type == packet.QuicPacketType.INITIAL and self._has_room_for(datagram.sender):
            return self._started(header, datagram, now)
        return None

    def _started(self, header: packet.QuicHeader, datagram: Datagram, now: float) -> C | None:
        address, chosen_id = datagram.sender, header.destination_cid
        ids: tuple[bytes, bytes | None] = chosen_id, None
        if (original_id := self._id_before_retry(header, address, now)) is not None:
            ids = original_id, chosen_id
        elif len(self._unproven) >= self._retry_above:
            self._send(self._retry_for(header, address, now), address, datagram.ancillary)
            return None
        if (connection := self._accept(address, now, ids)) is not None:
            self.held.admit(connection, client_of(address))
            self._unproven.admit(connection, None)
            connection.ids.add(chosen_id)  # the client uses it until it has learned one of this node's
            self._route_ids(connection, connection.ids)
        return connection

    def _id_before_retry(self, header: packet.QuicHeader, address: SocketAddress, now: float) -> bytes | None:
        """The connection id in a valid Retry token of this server; None if the packet has no such token.

        Any other token counts as none (RFC 9000 §8.1.3): a client may have it from another server of the same
        name.
        """
        try:
            return self._retry.validate_token(
                address=address, destination_cid=header.destination_cid, token=header.token, now=now
            )
        except ValueError:
            return None

    def _retry_for(self, header: packet.QuicHeader, address: SocketAddress, now: float) -> bytes:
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

    def _reset(self, datagram: Datagram, now: float) -> C | None:
        """A short header with an unknown id is a stateless reset, or is answered by one."""
        data_untrusted = datagram.untrusted
        if len(data_untrusted) < _RESET_BYTES:
            return None
        if forgotten := self._by_reset.get(_digest(data_untrusted[-packet.STATELESS_RESET_TOKEN_SIZE :])):
            if forgotten.state is not State.CLOSED:
                forgotten.state, forgotten.was_reset = State.CLOSED, True
            return forgotten
        if int(now) != self._resets_second:
            self._resets_second, self._resets_left = int(now), limits.NET_RESETS_PER_S
        # A reset is shorter than the packet it answers, so that two nodes can't answer each other for ever.
        size = min(len(data_untrusted) - 1, _RESET_MAX_BYTES)
        if self._resets_left and size >= _RESET_BYTES and data_untrusted[0] & _FIXED_BIT:
            self._resets_left -= 1
            token = self._reset_tokens.token(data_untrusted[1:_SHORT_END])
            noise = bytearray(os.urandom(size - len(token)))
            noise[0] = (noise[0] & 0x3F) | _FIXED_BIT
            self._send(bytes(noise) + token, datagram.sender, datagram.ancillary)
        return None

    def _route_ids(self, connection: C, ids: set[bytes]) -> None:
        """From now on these ids lead to the connection, and no others."""
        if ids != connection.routed_ids:
            for retired in connection.routed_ids - ids:
                if self._by_id.get(retired) is connection:
                    del self._by_id[retired]
            self._by_id.update(dict.fromkeys(ids, connection))
            connection.routed_ids = set(ids)

    def _settle(self, connection: C, now: float) -> None:
        """Act on what has happened to a connection."""
        if connection not in self.held:
            return
        if connection.state is State.OPEN and not connection.announced:
            connection.announced = True
            self._unproven.release(connection)
            if token := connection.quic.peer_reset_token:
                connection.reset_digest = _digest(token)
                self._by_reset[connection.reset_digest] = connection
            self._opened(connection)
        self._report(connection)
        if connection.state is State.CLOSED:
            if connection in self.held:
                self.drop(connection)
                self._closed(connection)
        elif connection.is_quiet(now):
            self._arm(connection)
        else:
            self._dirty[connection] = None

    # --- sending ----------------------------------------------------------------------------------

    def _flush(self) -> None:
        self._flush_scheduled = False
        unfinished: list[C] = []
        while self._dirty:
            dirty, self._dirty = self._dirty, {}
            for connection in dirty:
                if connection not in self.held:
                    continue
                self._transmit(connection)
                if connection.state is State.CLOSED:
                    self._settle(connection, self.now())
                    continue
                self._route_ids(connection, connection.ids)
                self._arm(connection)
                if connection.has_more:
                    unfinished.append(connection)
        for connection in unfinished:
            self.mark(connection)  # it goes on in the next turn of the loop; others come first

    def _transmit(self, connection: C) -> None:
        for datagram, address in connection.datagrams(self.now()):
            self._send(datagram, address, connection.ancillary)

    def _send(self, datagram: bytes, address: SocketAddress, ancillary: Ancillary) -> None:
        if self._socket is not None:
            with suppress(OSError):  # a full buffer or an unreachable network is loss, which QUIC repairs
                self._socket.sendmsg((datagram,), ancillary, 0, address)

    # --- timers -----------------------------------------------------------------------------------

    def _arm(self, connection: C) -> None:
        """The deadline changes with every packet, mostly to a later time. The loop's timer isn't changed
        then; when it fires, it checks the deadline again."""
        deadline = connection.deadline()
        if connection.timer is not None:
            if connection.timer[0] <= deadline:
                return
            connection.timer[1].cancel()
        delay_s = max(0.0, deadline - self.now())
        connection.timer = deadline, self._loop.call_later(delay_s, self._fired, connection, deadline)

    def _fired(self, connection: C, armed_for: float) -> None:
        connection.timer, now = None, max(self.now(), armed_for)
        if connection.deadline() > now:
            self._arm(connection)
            return
        connection.timer_fired(now)
        self._dirty[connection] = None
        try:
            self._settle(connection, now)
        finally:
            self._flush()


def _digest(token: bytes) -> bytes:
    """Reset tokens are looked up by a digest, so that the time of a lookup reveals nothing about them."""
    return hashlib.blake2b(token, digest_size=16).digest()
