"""One protocol over the node's endpoint: which peers may use it, and its connections (shell).

Each node sends its frames on a connection that it dialled itself (`aspen.net.link`). So there are two
connections between two nodes, and they needn't agree which one to keep. For more than single frames, a node
opens a stream on the connection it dialled (`open_stream`).

The connection to a killed peer looks like one to a slow peer, until it times out. When the peer is back, this
node notices earlier: the peer dials it with a new incarnation, or answers on the old connection with a
stateless reset. In both cases this node dials again at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from aspen.base.z32 import encode_key
from aspen.errors import HandshakeError
from aspen.identity import EndpointId
from aspen.limits import NET_CONNECTIONS, NET_DIAL_MS, NET_DUPLICATE_RETRY_MS, RAFT_FRAME_BYTES
from aspen.net.connection import NodeConnection
from aspen.net.driver import State
from aspen.net.handshake import REFUSAL_CODES, Admit, AuthenticatedPeer, Hello
from aspen.net.link import Dialler, Link, LinkState
from aspen.net.streams import KIND_FRAMES, KIND_TCP, KIND_TCP_STREAM, FrameReader, FrameStream
from aspen.net.tcp import TcpConnections
from aspen.net.udp import plain

log = structlog.get_logger("aspen.net")

_ACCEPTED: Final = 2  # connections from one process of a peer
_DIALLING: Final = (LinkState.DIALLING, LinkState.DIALLING_BOTH)
_RESET_AGE_S: Final = 0.5  # after the reset of a younger connection, the usual wait applies

OnStream = Callable[[AuthenticatedPeer, FrameStream], Awaitable[None]]


def _ignore(*_: object) -> None:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """A protocol: its name, which peers may use it, and what is called when."""

    alpn: str
    hello: Callable[[], Hello]
    admit: Admit
    uses_tcp: bool = False
    """Whether frames go by TCP where that is possible."""
    may_repeat: Callable[[bytes], bool] = lambda frame: False
    """Whether a frame may arrive twice. If a TCP connection breaks, such frames are sent again unless they
    were acknowledged."""
    needs_secret: bool = True
    """Whether a peer must prove the cluster secret beside its key."""
    on_frame: Callable[[AuthenticatedPeer, bytes], None] = _ignore
    on_unreachable: Callable[[EndpointId], None] = _ignore
    """Never called from inside `send`."""
    on_connected: Callable[[AuthenticatedPeer], None] = _ignore
    """Called for each connection that a peer dialled, before anything that arrives on it."""
    on_stream: OnStream | None = None
    """Called in a task of its own for each stream that a peer opened. The stream is closed when it returns,
    and reset when it raises. Without it, streams are refused."""
    on_refused: Callable[[EndpointId, str], None] = _ignore
    """Called with each proven peer that refuses this node, and the code. The code is `recovered` if a peer
    says `removed` as a member of another cluster, which it has recovered from this one."""


class Channel:
    """The connections of one service. Use from one event loop."""

    def __init__(
        self, service: Service, dialler: Dialler, own_id: EndpointId, tcp: TcpConnections | None
    ) -> None:
        """`tcp` is None if frames go by QUIC only."""
        self._service, self._own_id, self._tcp = service, own_id, tcp
        self._dialler, self._driver, self._tasks = dialler, dialler.driver, dialler.tasks
        # Clients that prove only a key could fill the log.
        self._say = log.info if service.needs_secret else log.debug
        self._links: dict[EndpointId, Link] = {}
        self._waiting: dict[Link, None] = {}
        self._accepted: dict[EndpointId, list[NodeConnection]] = {}
        """Connections that peers dialled, the newest last."""

    async def stop_tasks(self) -> None:
        """First step of closing: start nothing new."""
        self._dialler.stop()
        await self._tasks.stop()

    def forget_all(self) -> None:
        """Second step, after the driver has stopped."""
        for link in self._links.values():
            link.fail_openers("this node is stopping")
        self._links.clear()
        self._waiting.clear()
        self._accepted.clear()

    def send(self, endpoint_id: EndpointId, frames: Sequence[bytes]) -> bool:
        """Queue frames for a peer, in order, and dial it if necessary. Never blocks.

        Returns False if nothing was queued: the peer can't be reached, or too much waits for it already.
        Frames that were queued may still be lost with the connection.
        """
        link = self._link_to(endpoint_id)
        if link is None:
            return False
        if not self._dialler.ensure_dialled(link) or not link.offer(frames):
            self._dialler.report_unreachable(link)
            return False
        if link.uses_tcp:
            self._flush(link)
        else:
            self._waiting[link] = None
            self._driver.flush_soon()
        return True

    def dial(self, endpoint_id: EndpointId) -> bool:
        """Dial a peer unless there is a connection or a dial already.

        A node that starts dials all known peers, so that they learn its new incarnation.
        """
        link = self._link_to(endpoint_id)
        return link is not None and self._dialler.ensure_dialled(link)

    async def open_stream(self, endpoint_id: EndpointId) -> FrameStream:
        """Open a stream beside the frames, by TCP if possible. Dials if necessary. Close it when done.

        Raises `ConnectionError` if the peer can't be reached within `NET_DIAL_MS`, or `NET_STREAMS` are open
        already.
        """
        link = self._link_to(endpoint_id)
        if link is None or not self._dialler.ensure_dialled(link):
            raise ConnectionError("there is no way to the peer")
        connection = link.connection
        if connection is None or connection.state is not State.OPEN:
            opener: asyncio.Future[NodeConnection] = asyncio.get_running_loop().create_future()
            link.openers.append(opener)
            try:
                connection = await asyncio.wait_for(opener, NET_DIAL_MS / 1000)
            except TimeoutError:
                raise ConnectionError("the peer did not answer in time") from None
            finally:
                link.openers.remove(opener)
        if self._tcp is not None:
            try:  # even if no frames go by TCP yet: a stream keeps its way to the end
                return await self._tcp.open_stream(connection)
            except (HandshakeError, OSError) as error:
                log.debug("a stream goes by QUIC", reason=str(error))
        return connection.streams.open()

    def hang_up(self, endpoint_id: EndpointId) -> None:
        """Close the connection that this node dialled to a peer."""
        if (link := self._links.get(endpoint_id)) is not None:
            self._dialler.abandon(link)

    @property
    def accepted_peers(self) -> int:
        """The number of proven peers whose connections this node has accepted."""
        return len(self._accepted)

    def recheck(self, admit: Admit) -> None:
        """Close the connections of peers that `admit` refuses now."""
        for connection in self._driver.held:
            peer = connection.peer if connection.alpn == self._service.alpn else None
            if peer is not None and (code := admit(peer)) is not None:
                code = code if code in REFUSAL_CODES else "not_admitted"
                connection.refuse(code, f"node {peer.node_id} is not admitted any more")
                self._driver.mark(connection)

    def relays_changed(self) -> None:
        for link in self._links.values():
            self._dialler.try_relay(link)

    def _link_to(self, endpoint_id: EndpointId) -> Link | None:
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

    def opened(self, connection: NodeConnection) -> None:
        peer = connection.proven_peer
        if not connection.relay:
            self._learn_address(connection, peer, "connected" if connection.dialled else "inbound")
        endpoint_id, path = encode_key(peer.endpoint_id), connection.relay or "direct"
        how = {"dialled": connection.dialled, "protocol": connection.alpn, "path": path}
        self._say("peer connected", node_id=peer.node_id, endpoint_id=endpoint_id, **how)
        if connection.dialled:
            link = self._links[peer.endpoint_id]
            if self._dialler.opened(link, connection):
                link.opened(connection)
                self._waiting[link] = None
                if self._tcp is not None:
                    self._tcp.opened(connection)
        else:
            self._welcomed(connection, peer)
            self._service.on_connected(peer)

    def _learn_address(self, connection: NodeConnection, peer: AuthenticatedPeer, source: str) -> None:
        if connection.dialled or self._service.needs_secret:  # else any client could fill the book
            self._dialler.address_book.add(peer.endpoint_id, plain(connection.address), source)

    def moved(self, connection: NodeConnection) -> None:
        """A peer that dialled this node has another address now. A direct connection to it leads to the old
        one."""
        peer = connection.proven_peer
        self._learn_address(connection, peer, "inbound")
        self._say("peer moved", node_id=peer.node_id, endpoint_id=encode_key(peer.endpoint_id))
        link = self._links.get(peer.endpoint_id)
        if link is not None and link.state in (LinkState.DIRECT, *_DIALLING):
            self._redial(link)

    def _welcomed(self, connection: NodeConnection, peer: AuthenticatedPeer) -> None:
        """A peer has dialled this node, so it is alive: check that the link to it leads to the same
        process."""
        self._keep_accepted(connection, peer)
        link = self._links.get(peer.endpoint_id)
        if link is None:
            return
        known = None if link.connection is None else link.connection.peer
        if known is not None:
            if known.incarnation == peer.incarnation:
                return
            link.drop_waiting()  # the frames were for a process that is gone
            self._dialler.report_unreachable(link)
        elif link.is_answered:
            return  # both sides dial at the same time
        elif connection.relay and link.state in _DIALLING:
            self._dialler.try_relay(link)  # the relay works; the direct dial may, too
            return
        self._redial(link)

    def _redial(self, link: Link) -> None:
        """The peer is alive, and the link's connections lead nowhere: dial again at once."""
        self._dialler.abandon(link)
        link.reset_backoff()
        self._dialler.ensure_dialled(link)

    def _keep_accepted(self, connection: NodeConnection, peer: AuthenticatedPeer) -> None:
        """Keep one older connection of the same process: the peer is changing from a relay to a direct path,
        and closes the old connection itself when all has arrived."""
        kept = self._accepted.setdefault(peer.endpoint_id, [])
        for older in list(kept):
            if older.proven_peer.incarnation != peer.incarnation or len(kept) >= _ACCEPTED:
                kept.remove(older)
                self._driver.drop(older)
        kept.append(connection)

    def received(self, connection: NodeConnection, frames: list[bytes]) -> None:
        peer = connection.proven_peer
        for frame in frames:
            self._service.on_frame(peer, frame)

    def accepted(self, connection: NodeConnection, stream: FrameStream) -> None:
        peer, tcp = connection.proven_peer, self._tcp
        if stream.kind in (KIND_TCP, KIND_TCP_STREAM) and tcp is not None:
            self._tasks.start(self._serve(lambda _, stream: tcp.answer(connection, stream), peer, stream))
        elif self._service.on_stream is None or stream.kind != KIND_FRAMES:
            stream.abort()
        else:
            self._tasks.start(self._serve(self._service.on_stream, peer, stream))

    async def _serve(self, on_stream: OnStream, peer: AuthenticatedPeer, stream: FrameStream) -> None:
        try:
            await on_stream(peer, stream)
        except ConnectionError as error:
            self._say("stream cut", node_id=peer.node_id, reason=str(error))
            stream.abort()
        except BaseException as error:
            stream.abort()
            if not isinstance(error, Exception):
                raise
            log.exception("a stream's receiver failed", node_id=peer.node_id)
        else:
            stream.close()

    def tcp_lost(self, connection: NodeConnection, unacknowledged: bytes) -> None:
        """A dialled connection uses QUIC again. Frames for the peer may be lost."""
        frames = FrameReader(RAFT_FRAME_BYTES).feed(unacknowledged)
        again = [frame for frame in frames if self._service.may_repeat(frame)]
        if again and connection.state is State.OPEN:
            connection.send(again)
            self._driver.mark(connection)
        link = None if connection.listener_id is None else self._links.get(connection.listener_id)
        if link is not None and link.connection is connection:
            self._dialler.report_unreachable(link)

    def closed(self, connection: NodeConnection) -> None:
        code = None if connection.refusal is None else connection.refusal[0]
        if code == "removed" and connection.is_other_cluster:
            code = "recovered"
        if code is not None and connection.refused_by is not None:
            self._service.on_refused(connection.refused_by, code)
        if (peer := connection.peer) is not None:
            how = {"dialled": connection.dialled, "protocol": connection.alpn}
            self._say("peer disconnected", node_id=peer.node_id, **how)
            if connection in (kept := self._accepted.get(peer.endpoint_id, [])):
                kept.remove(connection)
                if not kept:
                    del self._accepted[peer.endpoint_id]
        link = None if connection.listener_id is None else self._links.get(connection.listener_id)
        if link is not None and self._dialler.closed(link, connection):
            self._dialler.back_off(link)
            if connection.was_reset and self._driver.now() - connection.opened_at > _RESET_AGE_S:
                link.reset_backoff()  # the reset proves that the peer is running again
                self._dialler.ensure_dialled(link)
            elif code == "probing":
                asyncio.get_running_loop().call_later(NET_DUPLICATE_RETRY_MS / 1000, self._dial_now, link)

    def _dial_now(self, link: Link) -> None:
        if link.state is LinkState.BACKING_OFF:
            link.reset_backoff()
            self.dial(link.endpoint_id)

    def flushing(self) -> None:
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for link in waiting:
                self._flush(link)

    def _flush(self, link: Link) -> None:
        if (connection := link.flush()) is not None:
            self._driver.mark(connection)
