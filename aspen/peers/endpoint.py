"""The node's QUIC endpoint, which serves all protocols between nodes on one UDP port.

The endpoint dials from the port that it listens on, so an inbound connection tells a peer where to dial back.
Protocols are negotiated with ALPN (RFC 7301). Each protocol has a `Channel` with separate connections and a
separate admission check. For example, a node may take part in gossip before it is a member.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from aspen.base import limits
from aspen.base.dial_outcomes import Outcome
from aspen.base.tasks import Tasks
from aspen.errors import invariant
from aspen.identity import Address, ClusterSecrets, EndpointId, Identity
from aspen.peers.address_book import AddressBook
from aspen.peers.channel import Channel, Service
from aspen.peers.connection import NodeConnection
from aspen.peers.duplicates import DuplicateGuard
from aspen.peers.handshake import Credentials
from aspen.peers.link import Dialler
from aspen.peers.refusals import Refusals
from aspen.peers.tcp import TcpConnections
from aspen.transport.quic import udp
from aspen.transport.quic.driver import Ancillary, Datagram, Driver, State
from aspen.transport.quic.internals import ExtendedQuicConnection, configuration, make_certificate
from aspen.transport.quic.udp import SocketAddress

# The connection to a dead peer is closed within this time.
NET_IDLE_MS: Final = 10_000

# With this many connections in the handshake, new clients must first validate their address (QUIC Retry).
NET_RETRY_ABOVE: Final = 16

# Datagrams on loopback can be larger than `NET_DATAGRAM_BYTES`. This is the most that aioquic supports,
# because it encodes the length of stream data in 14 bits.
NET_LOOPBACK_DATAGRAM_BYTES: Final = 16_384


ALPN_RAFT: Final = "aspen-raft/1"
ALPN_GOSSIP: Final = "aspen-gossip/1"
ALPN_BOOTSTRAP: Final = "aspen-found/1"
ALPN_JOIN: Final = "aspen-join/1"
ALPN_PROFILE: Final = "aspen-profile/1"
ALPN_TICKET: Final = "aspen-ticket/1"
"""The protocol for joining with a signed ticket instead of the cluster secret. Peers prove only their key."""
# An idle connection is pinged after a sixth of `NET_IDLE_MS`. QUIC's idle timeout is set to two thirds of
# `NET_IDLE_MS`, which leaves a margin so that a dead peer is always detected within `NET_IDLE_MS`.
_PING_FRACTION: Final = 1 / 6
_TIMEOUT_FRACTION: Final = 2 / 3
_REFUSAL_OUTCOMES: Final = {
    "wrong_cookie": Outcome.OTHER_SECRET,
    "foreign_cluster": Outcome.OTHER_CLUSTER,
    "wrong_key": Outcome.OTHER_KEY,
}


@dataclass(frozen=True, slots=True)
class ConnectionStatus:
    """The status of one authenticated connection, as shown to operators."""

    endpoint_id: EndpointId
    node_id: int
    incarnation: bytes
    """A random ID that changes each time the peer's process starts."""
    dialled: bool
    address: Address
    """The peer's address. It is meaningless if `relay` is set."""
    relay: str
    """The URL of the NAT relay in use, or an empty string for a direct connection."""
    rtt_ms: float
    age_s: float
    alpn: str
    uses_tcp: bool
    """Whether frames to the peer are sent over TCP."""
    silent_s: float
    """Seconds since the last datagram arrived. Idle connections are pinged about every two seconds."""


class _KeyProbe(NodeConnection):
    """A dial that goes only as far as TLS, which reveals the listener's key."""

    def __init__(self, quic: ExtendedQuicConnection, address: SocketAddress, now: float) -> None:
        super().__init__(quic, address, now, credentials={}, mark_dirty=lambda _: None, listener_id=b"")
        self.key: EndpointId | None = None
        self.done = asyncio.Event()

    def _start_handshake(self, alpn: str) -> None:
        self.alpn = alpn
        self.key = self.quic.certified_key
        self.done.set()


class Endpoint(Driver[NodeConnection]):
    """A node's QUIC endpoint and its channels. Not thread-safe."""

    def __init__(
        self,
        *,
        identity: Identity,
        cluster_secrets: ClusterSecrets | None,
        address_book: AddressBook,
        relays: udp.Relays | None = None,
        tcp_timeout_ms: int = 0,
        is_starting: bool = False,
    ) -> None:
        """Create an endpoint.

        `cluster_secrets` may be None if no service on this endpoint sets `needs_secret`.

        A TCP connection counts as broken once data has been unacknowledged for `tcp_timeout_ms`. A value of 0
        disables TCP.

        Set `is_starting` if the node does not serve all its protocols yet. Peers that request a missing
        protocol then get no response instead of a refusal, and refusals are not logged.
        """
        super().__init__(
            identity,
            max_connections=limits.NET_CONNECTIONS,
            per_client=limits.NET_CONNECTIONS,
            handshakes=limits.NET_UNAUTHENTICATED,
            retry_above=NET_RETRY_ABOVE,
        )
        self._identity = identity
        self.own_id = identity.endpoint_id
        self.address_book = address_book
        self._cluster_secrets = cluster_secrets
        self._is_starting = is_starting
        self._certificate_and_key = make_certificate(identity)
        self._relays = relays or udp.Relays()
        self._relayed_datagrams: list[Datagram] = []
        """Datagrams that arrived through NAT relays in this event loop iteration."""
        self._refusals = Refusals(logged=not is_starting)
        self.recent_refusals = self._refusals.recent
        self.refusals = self._refusals.counts
        """The number of refused connections for each refusal code."""
        self._tcp = TcpConnections(self.channel, self._refusals, tcp_timeout_ms)
        self._duplicates = DuplicateGuard(self, (ALPN_RAFT, ALPN_GOSSIP))
        self._channels: dict[str, Channel] = {}
        self._credentials: dict[str, Credentials] = {}
        self._idle_s = NET_IDLE_MS / 1000
        self._loopback_datagram_bytes = NET_LOOPBACK_DATAGRAM_BYTES
        self._keepalive: asyncio.TimerHandle | None = None
        self.on_caller: Callable[[SocketAddress], None] = lambda _: None
        """Called with the unverified sender of a packet that belongs to no current connection."""

    def serve(self, service: Service) -> Channel:
        """Register a protocol and return its channel."""
        secrets = self._cluster_secrets if service.needs_secret else None
        invariant(secrets is not None or not service.needs_secret, "a service needs the cluster secret")
        alpn = service.alpn
        tcp = self._tcp if service.uses_tcp else None
        self._credentials[alpn] = Credentials(self._identity, secrets, service.hello, service.admit)
        dial = partial(self._dial, alpn)
        dialler = Dialler(alpn, self, dial, self.address_book, self._relays, Tasks(), service.on_unreachable)
        self._channels[alpn] = Channel(service, dialler, self.own_id, tcp)
        return self._channels[alpn]

    def channel(self, alpn: str) -> Channel:
        return self._channels[alpn]

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Bind the UDP port, start serving and return the bound address. Raises `OSError`."""
        sock = udp.open_udp(host, port)
        self.listen(sock)
        self._tcp.dial_from(sock.getsockname())
        self._ping_idle_connections()
        return self.bound_address

    def accept_tcp(self) -> None:
        """Accept TCP connections on the same address and port. Raises `OSError` if the port is in use."""
        self._tcp.listen(self.bound_address, self.family)

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.stop_tasks()
        await self._tcp.stop()
        if self._keepalive is not None:
            self._keepalive.cancel()
        self.stop()
        for channel in self._channels.values():
            channel.forget_all()

    def receive_relayed_datagram(
        self, relay: str, endpoint_id: EndpointId, datagram_untrusted: bytes
    ) -> None:
        """Queue a datagram from a NAT relay. The relay reports the sender, and QUIC verifies it."""
        if self.is_running:
            if not self._relayed_datagrams:
                self._loop.call_soon(self._receive_relayed)
            self._relayed_datagrams.append(
                Datagram(datagram_untrusted, udp.relay_address(relay, endpoint_id))
            )

    def _receive_relayed(self) -> None:
        datagrams = self._relayed_datagrams
        self._relayed_datagrams = []
        if self.is_running:
            self._receive_batch(datagrams)

    def send_raw(self, datagram: bytes, address: Address) -> None:
        """Send a non-QUIC datagram from the endpoint's port to an IP address."""
        if (resolved := udp.to_socket_address(self.family, address)) is not None:
            self._send(datagram, resolved, ())

    def relays_changed(self) -> None:
        """Notify the channels that a new NAT relay is available."""
        for channel in self._channels.values():
            channel.relays_changed()

    async def probe_key(self, address: SocketAddress) -> EndpointId | None:
        """Return the key of the node at an address, or None if no node responds in time.

        The result is only a hint: the node is then dialled with that key, and both sides authenticate.
        """
        if not self.has_room:
            return None
        # Any protocol will do. Every running node serves Raft, and a new one may serve what this one does.
        quic = self._create_pipe(sorted({ALPN_RAFT, *self._channels}), address, ids=(None, None))
        probe = _KeyProbe(quic, address, self.now())
        self.connect(probe)
        try:
            await probe.done.wait()
        finally:
            self.drop(probe)
        return probe.key

    def is_connected_to(self, endpoint_id: EndpointId) -> bool:
        """Return True if there is an authenticated connection with the given node."""
        return any(connection.endpoint_id == endpoint_id for connection in self.connections())

    def connections(self) -> list[ConnectionStatus]:
        """Return the status of every authenticated connection."""
        now = self.now()
        return [
            ConnectionStatus(
                endpoint_id=peer.endpoint_id,
                node_id=peer.node_id,
                incarnation=peer.incarnation,
                dialled=connection.dialled,
                address=udp.host_and_port(connection.address),
                relay=connection.relay,
                rtt_ms=connection.quic.rtt_s * 1000,
                age_s=now - connection.opened_at,
                alpn=connection.alpn,
                uses_tcp=connection.tcp is not None,
                silent_s=now - connection.last_received_at,
            )
            for connection in self.tracked
            if (peer := connection.peer) is not None
        ]

    # --- connections ------------------------------------------------------------------------------

    def _dial(self, alpn: str, peer_id: EndpointId, address: SocketAddress) -> NodeConnection:
        quic = self._create_pipe([alpn], address, ids=(None, None))
        connection = NodeConnection(
            quic, address, self.now(), self._credentials, self.mark_dirty, alpn=alpn, listener_id=peer_id
        )
        connection.check_duplicate = self._duplicates.check
        return self.connect(connection)

    def _handle_unknown_id(self, datagram: Datagram, now: float) -> NodeConnection | None:
        self.on_caller(datagram.sender)
        return super()._handle_unknown_id(datagram, now)

    def _accept(self, address: SocketAddress, now: float, ids: tuple[bytes, bytes | None]) -> NodeConnection:
        self.on_caller(address)
        certificate, key = self._certificate_and_key
        quic = self._create_pipe(list(self._channels), address, ids, certificate=certificate, private_key=key)
        connection = NodeConnection(quic, address, now, self._credentials, self.mark_dirty)
        connection.check_duplicate = self._duplicates.check
        return connection

    def _create_pipe(
        self, alpn: list[str], address: SocketAddress, ids: tuple[bytes | None, bytes | None], **settings: Any
    ) -> ExtendedQuicConnection:
        settings["max_datagram_frame_size"] = limits.NET_DATAGRAM_BYTES
        if udp.is_loopback(address):
            settings["max_datagram_size"] = self._loopback_datagram_bytes
        timeout_s = self._idle_s * _TIMEOUT_FRACTION
        return ExtendedQuicConnection(configuration(alpn, timeout_s, **settings), self._reset_tokens, ids)

    def _make_room_for(self, address: SocketAddress) -> bool:
        # Evict a handshake first, so that unauthenticated clients cannot occupy the last free slots.
        self._handshaking.make_room(None)
        if not self.has_room:
            self._refusals.record(
                "too_many", "too many connections", peer=udp.describe(address), dialled=False
            )
        return self.has_room

    def _evict_handshake(self, connection: NodeConnection) -> None:
        connection.refuse("too_many", "too many handshakes in progress")
        self._update(connection, self.now())

    def _on_opened(self, connection: NodeConnection) -> None:
        self.channel(connection.alpn).on_opened(connection)

    def _dispatch(self, connection: NodeConnection) -> None:
        if connection.has_moved:
            connection.has_moved = False
            self._record_disconnections(connection.authenticated_peer.endpoint_id)
            self.channel(connection.alpn).on_moved(connection)
        if connection.frames_received:
            frames = connection.frames_received
            connection.frames_received = []
            self.channel(connection.alpn).on_frames(connection, frames)
        while connection.streams.accepted:
            self.channel(connection.alpn).on_stream_accepted(connection, connection.streams.accepted.pop(0))

    def _on_removed(self, connection: NodeConnection) -> None:
        connection.streams.on_connection_lost("the connection was lost")
        self._tcp.on_quic_removed(connection)
        if isinstance(connection, _KeyProbe):
            connection.done.set()
        elif connection.peer is not None:
            self._record_disconnections(connection.peer.endpoint_id)
        # If no protocol was negotiated while this node is starting, the peer may have requested one that is
        # not served yet. Stay silent, because the peer would take a close for a refusal.
        connection.is_muted = self._is_starting and not connection.alpn

    def _on_closed(self, connection: NodeConnection) -> None:
        if isinstance(connection, _KeyProbe):
            return
        self._record_failed_dial(connection)
        # The code `probing` only asks the peer to retry (`duplicates`), so it does not count as a refusal.
        if connection.refusal is not None and connection.refusal[0] != "probing":
            peer = udp.describe(connection.address)
            self._refusals.record(*connection.refusal, peer=peer, dialled=connection.dialled)
        if connection.alpn in self._channels:  # It may have closed before negotiating a protocol.
            self.channel(connection.alpn).on_closed(connection)

    def _record_failed_dial(self, connection: NodeConnection) -> None:
        peer_id = connection.listener_id
        if peer_id is None or connection.was_opened:
            return
        address = udp.host_and_port(connection.address)
        if address in self._addresses_in_use(peer_id):
            return  # The address works for another protocol.
        outcome = Outcome.NO_ANSWER
        if connection.refusal is not None:
            code, _reason = connection.refusal
            if code == "probing":
                return  # The dial is about to be repeated.
            outcome = _REFUSAL_OUTCOMES.get(code, Outcome.REFUSED)
        self.address_book.record(peer_id, address, outcome)

    def _record_disconnections(self, peer_id: EndpointId) -> None:
        in_use = self._addresses_in_use(peer_id)
        for entry in self.address_book.known(peer_id):
            if entry.outcome is Outcome.CONNECTED and in_use.isdisjoint((entry.address, *entry.resolved)):
                self.address_book.record(peer_id, entry.address, Outcome.DISCONNECTED)

    def _addresses_in_use(self, peer_id: EndpointId) -> set[Address]:
        return {
            udp.host_and_port(connection.address)
            for connection in self.tracked
            if connection.peer is not None and connection.peer.endpoint_id == peer_id
        }

    def _flush(self) -> None:
        for channel in self._channels.values():
            channel.flush_links()
        super()._flush()

    def _send(self, datagram: bytes, address: SocketAddress, ancillary: Ancillary) -> None:
        if not isinstance(address, udp.RelayAddress):
            super()._send(datagram, address, ancillary)
        elif self.is_running:
            self._relays.send(address.relay, address.endpoint_id, datagram)

    def _ping_idle_connections(self) -> None:
        now = self.now()
        ping_s = self._idle_s * _PING_FRACTION
        for connection in self.tracked:
            # The reply to the previous ping arrived slightly less than one interval ago. The factor 0.9 makes
            # such a connection count as idle too.
            is_idle = now - connection.last_received_at >= ping_s * 0.9
            if connection.dialled and connection.state is State.OPEN and is_idle:
                connection.quic.send_ping(uid=0)
                self.mark_dirty(connection)
        self._keepalive = self._loop.call_later(ping_s, self._ping_idle_connections)
