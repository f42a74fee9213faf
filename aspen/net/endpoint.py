"""The node's QUIC endpoint: one UDP port for all protocols between nodes (shell).

It dials from the port it listens on, so a peer learns from an accepted connection where to dial back. ALPN
(RFC 7301) separates the protocols. Each is a `Channel` with its own connections and its own rule which peers
may use it: a node that may gossip isn't a member yet.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.errors import invariant
from aspen.identity import Address, ClusterSecrets, EndpointId, Identity
from aspen.net import udp
from aspen.net.address_book import AddressBook
from aspen.net.channel import Channel, Service
from aspen.net.connection import NodeConnection
from aspen.net.driver import Ancillary, Datagram, Driver, State
from aspen.net.duplicates import DuplicateGuard
from aspen.net.handshake import Credentials
from aspen.net.link import Dialler
from aspen.net.quic_internals import QuicPipe, configuration, make_certificate
from aspen.net.refusals import Refusals
from aspen.net.tcp import TcpConnections
from aspen.net.udp import SocketAddress

ALPN_RAFT: Final = "aspen-raft/1"
ALPN_GOSSIP: Final = "aspen-gossip/1"
ALPN_FOUND: Final = "aspen-found/1"
ALPN_JOIN: Final = "aspen-join/1"
ALPN_PROFILE: Final = "aspen-profile/1"
ALPN_TICKET: Final = "aspen-ticket/1"
"""For joining with a signed ticket, without the cluster secret. Peers prove only their key."""
# A silent peer is pinged after a sixth of the idle time, and given up after two thirds of it. So a dead peer
# is noticed within the idle time.
_PING_PART: Final = 1 / 6
_SILENCE_PART: Final = 2 / 3


@dataclass(frozen=True, slots=True)
class ConnectionStatus:
    """One proven connection, as shown to operators."""

    endpoint_id: EndpointId
    node_id: int
    incarnation: bytes
    """As in its `Hello`."""
    dialled: bool
    address: Address
    """Meaningless if there is a `relay`."""
    relay: str
    """URL of the relay that it uses; empty if it is direct."""
    rtt_ms: float
    age_s: float
    alpn: str
    uses_tcp: bool
    """Whether frames to the peer go by TCP."""
    silent_s: float
    """Since something arrived on it. Silent connections are pinged every two seconds."""


class Endpoint(Driver[NodeConnection]):
    """The channels of one node. Use from one event loop."""

    def __init__(
        self,
        *,
        identity: Identity,
        cookies: ClusterSecrets | None,
        address_book: AddressBook,
        relays: udp.Relays | None = None,
        tcp_silence_ms: int = 0,
        is_starting: bool = False,
    ) -> None:
        """`cookies` are the cluster secrets; only services with `needs_secret` need them. A TCP connection
        with something unacknowledged for `tcp_silence_ms` counts as broken; 0 means that there is none. With
        `is_starting`, peers that ask for another protocol get no answer: the node will soon serve it. And
        refusals aren't logged."""
        super().__init__(
            identity,
            in_all=limits.NET_CONNECTIONS,
            per_client=limits.NET_CONNECTIONS,
            handshakes=limits.NET_UNAUTHENTICATED,
            retry_above=limits.NET_RETRY_ABOVE,
        )
        self._identity, self._address_book = identity, address_book
        self._cookies, self._is_starting = cookies, is_starting
        self._certified = make_certificate(identity)
        self._relays = relays or udp.Relays()
        self._relayed: list[Datagram] = []
        """What has arrived through relays in this turn of the loop."""
        self._refusals = Refusals(logged=not is_starting)
        self.refusals = self._refusals.counts
        """The number of refused peers by code."""
        self._tcp = TcpConnections(self.channel, self._refusals, tcp_silence_ms)
        self._duplicates = DuplicateGuard(self, (ALPN_RAFT, ALPN_GOSSIP))
        self._channels: dict[str, Channel] = {}
        self._credentials: dict[str, Credentials] = {}
        self._idle_s, self._loopback_bytes = limits.NET_IDLE_MS / 1000, limits.NET_LOOPBACK_DATAGRAM_BYTES
        self._keepalive: asyncio.TimerHandle | None = None

    def serve(self, service: Service) -> Channel:
        """Add a protocol."""
        cookies = self._cookies if service.needs_secret else None
        invariant(cookies is not None or not service.needs_secret, "a service needs the cluster secret")
        alpn, tcp = service.alpn, self._tcp if service.uses_tcp else None
        self._credentials[alpn] = Credentials(self._identity, cookies, service.hello, service.admit)
        dial = partial(self._dial, alpn)
        dialler = Dialler(alpn, self, dial, self._address_book, self._relays, Tasks(), service.on_unreachable)
        self._channels[alpn] = Channel(service, dialler, self._identity.endpoint_id, tcp)
        return self._channels[alpn]

    def channel(self, alpn: str) -> Channel:
        return self._channels[alpn]

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Bind and serve. Returns the bound address. Raises `OSError`."""
        self._bound = self.listen(udp.open_udp(host, port))
        self._ping_the_silent()
        return self._bound

    def accept_tcp(self) -> None:
        """Accept TCP connections of peers at the same address and port. Raises `OSError` if that is taken."""
        self._tcp.listen(self._bound, self.family)

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.stop_tasks()
        await self._tcp.stop()
        if self._keepalive is not None:
            self._keepalive.cancel()
        self.stop()
        for channel in self._channels.values():
            channel.forget_all()

    def relayed(self, relay: str, endpoint_id: EndpointId, datagram_untrusted: bytes) -> None:
        """Take a datagram that a relay has delivered. The relay names the sender; QUIC verifies it."""
        if self.is_running:
            if not self._relayed:
                self._loop.call_soon(self._take_relayed)
            self._relayed.append(Datagram(datagram_untrusted, udp.relay_address(relay, endpoint_id)))

    def _take_relayed(self) -> None:
        datagrams, self._relayed = self._relayed, []
        if self.is_running:
            self._take(datagrams)

    def send_bare(self, datagram: bytes, address: Address) -> None:
        """Send a datagram that isn't QUIC from the endpoint's port, to a numeric address."""
        if (resolved := udp.numeric(self.family, address)) is not None:
            self._send(datagram, resolved, ())

    def relays_changed(self) -> None:
        """Another relay is connected."""
        for channel in self._channels.values():
            channel.relays_changed()

    def reaches(self, endpoint_id: EndpointId) -> bool:
        """Whether there is a proven connection with that node."""
        return any(connection.endpoint_id == endpoint_id for connection in self.connections())

    def connections(self) -> list[ConnectionStatus]:
        """Every proven connection."""
        now = self.now()
        return [
            ConnectionStatus(
                endpoint_id=peer.endpoint_id,
                node_id=peer.node_id,
                incarnation=peer.incarnation,
                dialled=connection.dialled,
                address=udp.plain(connection.address),
                relay=connection.relay,
                rtt_ms=connection.quic.rtt_s * 1000,
                age_s=now - connection.opened_at,
                alpn=connection.alpn,
                uses_tcp=connection.tcp is not None,
                silent_s=now - connection.heard_at,
            )
            for connection in self.held
            if (peer := connection.peer) is not None
        ]

    # --- connections ------------------------------------------------------------------------------

    def _dial(self, alpn: str, peer_id: EndpointId, address: SocketAddress) -> NodeConnection:
        quic = self._pipe([alpn], address, (None, None))
        connection = NodeConnection(quic, address, self.now(), self._credentials, self.mark, alpn, peer_id)
        connection.check_rivals = self._duplicates.refusal
        return self.connect(connection)

    def _accept(self, address: SocketAddress, now: float, ids: tuple[bytes, bytes | None]) -> NodeConnection:
        certificate, key = self._certified
        quic = self._pipe(list(self._channels), address, ids, certificate=certificate, private_key=key)
        connection = NodeConnection(quic, address, now, self._credentials, self.mark)
        connection.check_rivals = self._duplicates.refusal
        return connection

    def _pipe(
        self, alpn: list[str], address: SocketAddress, ids: tuple[bytes | None, bytes | None], **settings: Any
    ) -> QuicPipe:
        if udp.is_loopback(address):
            settings["max_datagram_size"] = self._loopback_bytes
        silence_s = self._idle_s * _SILENCE_PART
        return QuicPipe(configuration(alpn, silence_s, **settings), self._reset_tokens, ids)

    def _has_room_for(self, address: SocketAddress) -> bool:
        self._unproven.make_room(None)  # first, so that strangers can't hold the last places
        if not self.has_room:
            self._refusals.note("too_many", "too many connections", peer=udp.describe(address), dialled=False)
        return self.has_room

    def _crowd_out(self, connection: NodeConnection) -> None:
        connection.refuse("too_many", "too many others are in the handshake")
        self._settle(connection, self.now())

    def _opened(self, connection: NodeConnection) -> None:
        self.channel(connection.alpn).opened(connection)

    def _report(self, connection: NodeConnection) -> None:
        if connection.moved:
            connection.moved = False
            self.channel(connection.alpn).moved(connection)
        if connection.frames_received:
            frames, connection.frames_received = connection.frames_received, []
            self.channel(connection.alpn).received(connection, frames)
        while connection.streams.accepted:
            self.channel(connection.alpn).accepted(connection, connection.streams.accepted.pop(0))

    def _removed(self, connection: NodeConnection) -> None:
        connection.streams.cut("the connection is lost")
        self._tcp.removed(connection)
        connection.is_silent = self._is_starting and not connection.alpn

    def _closed(self, connection: NodeConnection) -> None:
        if connection.refusal is not None and connection.refusal[0] != "probing":  # that one is no fault
            peer = udp.describe(connection.address)
            self._refusals.note(*connection.refusal, peer=peer, dialled=connection.dialled)
        if connection.alpn in self._channels:  # else it ended before it named a protocol
            self.channel(connection.alpn).closed(connection)

    def _flush(self) -> None:
        for channel in self._channels.values():
            channel.flushing()
        super()._flush()

    def _send(self, datagram: bytes, address: SocketAddress, ancillary: Ancillary) -> None:
        if not isinstance(address, udp.RelayAddress):
            super()._send(datagram, address, ancillary)
        elif self.is_running:
            self._relays.send(address.relay, address.endpoint_id, datagram)

    def _ping_the_silent(self) -> None:
        now, ping_s = self.now(), self._idle_s * _PING_PART
        for connection in self.held:
            is_silent = now - connection.heard_at >= ping_s * 0.9
            if connection.dialled and connection.state is State.OPEN and is_silent:
                connection.quic.send_ping(0)
                self.mark(connection)
        self._keepalive = self._loop.call_later(ping_s, self._ping_the_silent)
