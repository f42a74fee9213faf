"""A channel manages the connections of one application protocol on the node's endpoint.

Each node sends frames (length-prefixed messages) only on a connection that it dialled itself
(`aspen.peers.link`). Two nodes therefore have two connections between them, one in each direction, and never
need to agree on which one to keep. For long transfers, a node opens a stream on its outbound connection
(`open_stream`).

Until a connection times out, a killed peer is indistinguishable from a slow one. A peer that restarts is
detected sooner. It either dials this node with a new *incarnation* (a random ID for each run of the process),
or answers on the old connection with a QUIC stateless reset. In both cases this node redials immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from aspen.base.internal_errors import log_internal_error
from aspen.base.limits import NET_CONNECTIONS, NET_DIAL_MS, RAFT_FRAME_BYTES
from aspen.base.z32 import encode_key
from aspen.errors import HandshakeError
from aspen.identity import EndpointId
from aspen.peers.connection import NodeConnection
from aspen.peers.handshake import REFUSAL_CODES, Admit, AuthenticatedPeer, Hello
from aspen.peers.link import Dialler, Link, LinkState
from aspen.peers.streams import KIND_FRAMES, KIND_TCP, KIND_TCP_STREAM, FrameReader, FrameStream
from aspen.peers.tcp import TcpConnections
from aspen.transport.quic.driver import State
from aspen.transport.quic.udp import host_and_port

log = structlog.get_logger("aspen.net")

# Until that is decided, the second process redials at this interval.
_NET_DUPLICATE_RETRY_MS: Final = 300
# When a connection breaks, at most this much is resent over QUIC. Raft resends the entries that are missing.
_NET_TCP_RESEND_BYTES: Final = 65_536

_MAX_INBOUND_PER_PEER: Final = 2
_DIALLING: Final = (LinkState.DIALLING, LinkState.DIALLING_BOTH)
# A stateless reset triggers an immediate redial only if the connection was older than this.
_REDIAL_MIN_AGE_S: Final = 0.5

OnStream = Callable[[AuthenticatedPeer, FrameStream], Awaitable[None]]


def _ignore(*_: object) -> None:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """Describes an application protocol: its ALPN name, its admission check and its callbacks."""

    alpn: str
    hello: Callable[[], Hello]
    """Returns the details with which this node introduces itself in a handshake."""
    admit: Admit
    """Returns None to admit an authenticated peer, or the code with which to refuse it."""
    uses_tcp: bool = False
    """Whether to send frames over TCP when possible."""
    may_repeat: Callable[[bytes], bool] = lambda frame: False
    """Returns True for a frame that is safe to deliver twice. When a TCP connection breaks, such frames are
    resent if they were not acknowledged."""
    is_urgent: Callable[[bytes], bool] = lambda frame: False
    """Returns True for a frame that should overtake the others on a congested link. It may then be lost."""
    needs_secret: bool = True
    """Whether peers must authenticate with the cluster secret in addition to their identity key."""
    on_frame: Callable[[AuthenticatedPeer, bytes], None] = _ignore
    on_unreachable: Callable[[EndpointId], None] = _ignore
    """Called when a peer cannot be reached, but never from within `send`."""
    on_connected: Callable[[AuthenticatedPeer], None] = _ignore
    """Called for each inbound connection, before any of its data is delivered."""
    on_stream: OnStream | None = None
    """Called in a new task for each stream that a peer opens. The stream is closed if the callback returns,
    and reset if it raises. If this is None, streams are rejected."""
    on_refused: Callable[[EndpointId, str], None] = _ignore
    """Called with the peer and the refusal code when an authenticated peer refuses this node.

    A peer that has been through disaster recovery has a new cluster ID. If such a peer refuses this node with
    `removed`, the callback receives the code `recovered` instead.
    """


class Channel:
    """Manages the connections of one service. Not thread-safe."""

    def __init__(
        self, service: Service, dialler: Dialler, own_id: EndpointId, tcp: TcpConnections | None
    ) -> None:
        """Create a channel. If `tcp` is None, it uses only QUIC."""
        self._service = service
        self._own_id = own_id
        self._tcp = tcp
        self._dialler = dialler
        self._driver = dialler.driver
        self._tasks = dialler.tasks
        # Anyone can connect to a service that needs no cluster secret, and could flood the log.
        self._log_event = log.info if service.needs_secret else log.debug
        self._links: dict[EndpointId, Link] = {}
        self._links_to_flush: dict[Link, None] = {}
        self._inbound: dict[EndpointId, list[NodeConnection]] = {}
        """Each peer's inbound connections, oldest first."""

    async def stop_tasks(self) -> None:
        """Stop timers and background tasks. This is the first step of shutdown."""
        self._dialler.stop()
        await self._tasks.stop()

    def forget_all(self) -> None:
        """Discard all links and connections. This is the last step of shutdown, after the driver stops."""
        for link in self._links.values():
            link.fail_waiters("this node is stopping")
        self._links.clear()
        self._links_to_flush.clear()
        self._inbound.clear()

    def send(self, endpoint_id: EndpointId, frames: Sequence[bytes]) -> bool:
        """Queue frames for a peer, in order, and dial it if necessary. Never blocks.

        Return False if nothing was queued because the peer is unreachable or its send queue is full. Queued
        frames can still be lost if the connection fails.
        """
        link = self._get_or_create_link(endpoint_id)
        if link is None:
            return False
        if not self._dialler.ensure_dialled(link) or not link.try_enqueue(frames):
            self._dialler.report_unreachable(link)
            return False
        if link.uses_tcp:
            self._flush(link)
        else:
            self._links_to_flush[link] = None
            self._driver.flush_soon()
        return True

    def dial(self, endpoint_id: EndpointId) -> bool:
        """Dial a peer, unless it is already connected or being dialled. Return False if it can't be dialled.

        On startup a node dials all the peers it knows, so that they learn its new incarnation.
        """
        link = self._get_or_create_link(endpoint_id)
        return link is not None and self._dialler.ensure_dialled(link)

    async def open_stream(self, endpoint_id: EndpointId) -> FrameStream:
        """Open a stream to a peer, over TCP if possible, and dial first if necessary.

        The caller must close the stream. Raises `ConnectionError` if the peer cannot be reached within
        `NET_DIAL_MS`, or if `NET_STREAMS` streams are already open.
        """
        link = self._get_or_create_link(endpoint_id)
        if link is None or not self._dialler.ensure_dialled(link):
            raise ConnectionError("no route to the peer")
        connection = link.connection
        if connection is None or connection.state is not State.OPEN:
            waiter: asyncio.Future[NodeConnection] = asyncio.get_running_loop().create_future()
            link.connection_waiters.append(waiter)
            try:
                connection = await asyncio.wait_for(waiter, NET_DIAL_MS / 1000)
            except TimeoutError:
                raise ConnectionError("the peer did not answer in time") from None
            finally:
                link.connection_waiters.remove(waiter)
        if self._tcp is not None:
            # Try TCP even if the Raft frames still use QUIC, because a stream cannot switch transports later.
            try:
                return await self._tcp.open_stream(connection)
            except (HandshakeError, OSError) as error:
                log.debug("stream_fell_back_to_quic", reason=str(error))
        return connection.streams.open()

    def hang_up(self, endpoint_id: EndpointId) -> None:
        """Close the outbound connection to a peer."""
        if (link := self._links.get(endpoint_id)) is not None:
            self._dialler.abandon(link)

    @property
    def accepted_peers(self) -> int:
        """The number of authenticated peers that have an inbound connection to this node."""
        return len(self._inbound)

    def recheck(self, admit: Admit) -> None:
        """Close the connections of all peers that `admit` no longer accepts."""
        for connection in self._driver.tracked:
            peer = connection.peer if connection.alpn == self._service.alpn else None
            if peer is not None and (code := admit(peer)) is not None:
                code = code if code in REFUSAL_CODES else "not_admitted"
                connection.refuse(code, f"node {peer.node_id} is no longer admitted")
                self._driver.mark_dirty(connection)

    def relays_changed(self) -> None:
        for link in self._links.values():
            self._dialler.try_relay(link)

    def _get_or_create_link(self, endpoint_id: EndpointId) -> Link | None:
        """Return the link to a peer, creating it if necessary, or None if the peer cannot be dialled."""
        if not self._driver.is_running or endpoint_id == self._own_id:
            return None
        link = self._links.get(endpoint_id)
        if link is None:
            if len(self._links) >= NET_CONNECTIONS:
                idle = next((link for link in self._links.values() if link.is_idle), None)
                if idle is None:
                    return None
                del self._links[idle.endpoint_id]
            link = self._links[endpoint_id] = Link(endpoint_id)
        return link

    # --- events from the endpoint -----------------------------------------------------------------

    def on_opened(self, connection: NodeConnection) -> None:
        peer = connection.authenticated_peer
        if not connection.relay:
            self._learn_address(connection, peer, "connected" if connection.dialled else "inbound")
        self._log_event(
            "peer_connected",
            node_id=peer.node_id,
            endpoint_id=encode_key(peer.endpoint_id),
            dialled=connection.dialled,
            protocol=connection.alpn,
            path=connection.relay or "direct",
        )
        if connection.dialled:
            link = self._links[peer.endpoint_id]
            is_selected = self._dialler.on_opened(link, connection)
            if is_selected:
                link.on_opened(connection)
                self._links_to_flush[link] = None
                if self._tcp is not None:
                    self._tcp.on_quic_opened(connection)
        else:
            self._on_inbound_opened(connection, peer)
            self._service.on_connected(peer)

    def _learn_address(self, connection: NodeConnection, peer: AuthenticatedPeer, source: str) -> None:
        # Ignore inbound clients that lack the cluster secret. Otherwise anyone could fill the address book.
        if connection.dialled or self._service.needs_secret:
            self._dialler.address_book.add(peer.endpoint_id, host_and_port(connection.address), source)

    def on_moved(self, connection: NodeConnection) -> None:
        """Handle a change of the peer's address on an inbound connection.

        This node's own direct link to the peer still uses the old address, so the link is redialled.
        """
        peer = connection.authenticated_peer
        self._learn_address(connection, peer, "inbound")
        self._log_event("peer_moved", node_id=peer.node_id, endpoint_id=encode_key(peer.endpoint_id))
        link = self._links.get(peer.endpoint_id)
        if link is not None and link.state in (LinkState.DIRECT, *_DIALLING):
            self._redial(link)

    def _on_inbound_opened(self, connection: NodeConnection, peer: AuthenticatedPeer) -> None:
        """Register an inbound connection, and redial unless our link already leads to the same process."""
        self._register_inbound(connection, peer)
        link = self._links.get(peer.endpoint_id)
        if link is None:
            return
        current_peer = None if link.connection is None else link.connection.peer
        if current_peer is not None:
            if current_peer.incarnation == peer.incarnation:
                return
            link.drop_queued_frames()  # The frames were addressed to the peer's previous process.
            self._dialler.report_unreachable(link)
        elif link.has_peer_responded:
            return  # Both sides are dialling each other at the same time.
        elif connection.relay and link.state in _DIALLING:
            self._dialler.try_relay(link)  # The NAT relay works, but the direct dial may still succeed.
            return
        self._redial(link)

    def _redial(self, link: Link) -> None:
        """Abandon the link's stale connections and redial immediately. The peer is known to be alive."""
        self._dialler.abandon(link)
        link.reset_backoff()
        self._dialler.ensure_dialled(link)

    def _register_inbound(self, connection: NodeConnection, peer: AuthenticatedPeer) -> None:
        """Record an inbound connection, and drop the peer's obsolete ones.

        One older connection from the same process is retained, because the peer may be switching from a NAT
        relay to a direct path. The peer closes the old connection itself once its data has been delivered.
        """
        inbound = self._inbound.setdefault(peer.endpoint_id, [])
        for older in list(inbound):
            is_stale = older.authenticated_peer.incarnation != peer.incarnation
            if is_stale or len(inbound) >= _MAX_INBOUND_PER_PEER:
                inbound.remove(older)
                self._driver.drop(older)
        inbound.append(connection)

    def on_frames(self, connection: NodeConnection, frames: list[bytes]) -> None:
        peer = connection.authenticated_peer
        for frame in frames:
            self._service.on_frame(peer, frame)

    def on_stream_accepted(self, connection: NodeConnection, stream: FrameStream) -> None:
        peer = connection.authenticated_peer
        tcp = self._tcp
        if stream.kind in (KIND_TCP, KIND_TCP_STREAM) and tcp is not None:
            self._tasks.start(self._serve(lambda _, stream: tcp.send_offer(connection, stream), peer, stream))
        elif self._service.on_stream is None or stream.kind != KIND_FRAMES:
            stream.abort()
        else:
            self._tasks.start(self._serve(self._service.on_stream, peer, stream))

    async def _serve(self, on_stream: OnStream, peer: AuthenticatedPeer, stream: FrameStream) -> None:
        try:
            await on_stream(peer, stream)
        except ConnectionError as error:
            self._log_event("stream_aborted", node_id=peer.node_id, reason=str(error))
            stream.abort()
        except BaseException as error:
            stream.abort()
            if not isinstance(error, Exception):
                raise
            log_internal_error(log, "stream_handler_failed", node_id=peer.node_id)
        else:
            stream.close()

    def on_tcp_lost(self, connection: NodeConnection, unacknowledged: bytes) -> None:
        """Fall back to QUIC after a TCP failure. Resend the first frames, if they are safe to repeat."""
        frames = FrameReader(RAFT_FRAME_BYTES).feed(unacknowledged[:_NET_TCP_RESEND_BYTES])
        repeatable = [frame for frame in frames if self._service.may_repeat(frame)]
        if repeatable and connection.state is State.OPEN:
            connection.send(repeatable, self._service.is_urgent)
            self._driver.mark_dirty(connection)
        link = self._outbound_link(connection)
        if link is not None and link.connection is connection:
            self._dialler.report_unreachable(link)

    def _outbound_link(self, connection: NodeConnection) -> Link | None:
        """Return the link to the peer that `connection` dialled, or None for an inbound connection."""
        return None if connection.listener_id is None else self._links.get(connection.listener_id)

    def on_closed(self, connection: NodeConnection) -> None:
        code = None if connection.refusal is None else connection.refusal[0]
        if code == "removed" and connection.is_other_cluster:
            code = "recovered"
        if code is not None and connection.refused_by is not None:
            self._service.on_refused(connection.refused_by, code)
        if (peer := connection.peer) is not None:
            self._log_event(
                "peer_disconnected",
                node_id=peer.node_id,
                dialled=connection.dialled,
                protocol=connection.alpn,
            )
            inbound = self._inbound.get(peer.endpoint_id, [])
            if connection in inbound:
                inbound.remove(connection)
                if not inbound:
                    del self._inbound[peer.endpoint_id]
        link = self._outbound_link(connection)
        if link is None:
            return
        must_back_off = self._dialler.on_closed(link, connection)
        if must_back_off:
            self._dialler.back_off(link)
            if connection.was_reset and self._driver.now() - connection.opened_at > _REDIAL_MIN_AGE_S:
                link.reset_backoff()  # The reset proves that the peer is running again.
                self._dialler.ensure_dialled(link)
            elif code == "probing":
                # The peer is checking whether our previous process is still alive (`aspen.peers.duplicates`).
                asyncio.get_running_loop().call_later(_NET_DUPLICATE_RETRY_MS / 1000, self._dial_now, link)

    def _dial_now(self, link: Link) -> None:
        if link.state is LinkState.BACKING_OFF:
            link.reset_backoff()
            self.dial(link.endpoint_id)

    def flush_links(self) -> None:
        """Pass the queued frames to their connections, just before the driver sends datagrams."""
        if self._links_to_flush:
            links = self._links_to_flush
            self._links_to_flush = {}
            for link in links:
                self._flush(link)

    def _flush(self, link: Link) -> None:
        if (connection := link.flush(self._service.is_urgent)) is not None:
            self._driver.mark_dirty(connection)
