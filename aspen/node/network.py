"""The node's QUIC endpoint, which serves all node-to-node protocols, and the Raft transport on top of it."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import structlog
from prometheus_client.metrics_core import Metric

from aspen.base.dial_outcomes import Outcome
from aspen.base.limits import NET_MEMBER_TIMEOUT_MS
from aspen.base.member_requests import Receive, Send
from aspen.base.telemetry.metrics import counters, gauge, gauges
from aspen.identity import EndpointId, format_address
from aspen.node.base import NodeBase, Part
from aspen.node.peering import PROTOCOL_VERSION, Peering
from aspen.peers.address_book import Failure
from aspen.peers.channel import Service
from aspen.peers.endpoint import ALPN_RAFT
from aspen.peers.handshake import INCARNATION_BYTES, AuthenticatedPeer, Hello
from aspen.raft.core.messages import Message, MessageType
from aspen.raft.shell.transport import RaftTransport

log = structlog.get_logger("aspen.node")

# If the TCP port can't be bound at startup, the node tries again at this interval.
_NET_TCP_BIND_RETRY_MS: Final = 2_000

_NOT_RAFT: Final = b"\xc1"
"""The first byte of all frames on the Raft connection that aren't Raft messages.

No Raft message starts with it, because Raft messages are MessagePack, in which 0xc1 is not a valid type byte.
"""
CLOCK_FRAME: Final = _NOT_RAFT + b"clock"
"""The prefix of clock probes (`aspen.node.clock`)."""
LAG_FRAME: Final = _NOT_RAFT + b"lag"
"""The prefix of the frames with which members compare their progress (`aspen.node.lag`)."""
CURRENCY_FRAME: Final = _NOT_RAFT + b"currency"
"""The prefix of the frames in which a member says whether it is current (`aspen.node.currency`)."""
REPAIR_FRAME: Final = _NOT_RAFT + b"repair"
"""The prefix of the frames with which a damaged member finds a good copy (`aspen.node.repair`)."""
QUERIES_FRAME: Final = _NOT_RAFT + b"queries"
"""The prefix of the frames with which members ask each other for their queries (`aspen.node.queries`)."""
PROBLEMS_FRAME: Final = _NOT_RAFT + b"problems"
"""The prefix of the frames with which members ask each other for their problems (`aspen.node.problems`)."""
SHARED_CONFIG_FRAME: Final = _NOT_RAFT + b"shared-config"
"""The prefix of the frames with which members ask each other for settings (`aspen.node.shared_config`)."""


class Network(Part):
    """Owns the QUIC endpoint. Other parts register protocols with `endpoint.serve` in their constructors."""

    def __init__(self, node: NodeBase) -> None:
        super().__init__(node)
        self.frame_handlers: dict[bytes, Callable[[AuthenticatedPeer, bytes], None]] = {}
        """The handlers of frames that aren't Raft messages, by prefix. Parts add them in their constructors.

        Such a frame may be lost, or delivered twice.
        """
        self.connection_listeners: list[Callable[[AuthenticatedPeer], None]] = []
        """Called when a peer has opened a Raft connection to this node."""
        self.incarnation = os.urandom(INCARNATION_BYTES)
        self.peering = Peering(node.config, node.identity, node.cluster_secrets, node.address_book)
        self.relays = self.peering.relays
        self.endpoint = self.peering.endpoint
        consensus = node.consensus
        raft_service = Service(
            alpn=ALPN_RAFT,
            hello=self.hello,
            admit=self.admit,
            uses_tcp=True,
            may_repeat=lambda frame: frame.startswith(_NOT_RAFT) or self.transport.may_repeat(frame),
            is_urgent=self._is_urgent,
            on_frame=self._on_frame,
            on_unreachable=lambda endpoint_id: self.transport.peer_unreachable(endpoint_id),
            on_refused=consensus.on_refused,
            on_connected=self._on_connected,
            on_stream=lambda peer, stream: consensus.shell.offers.serve(peer.node_id, stream),
        )
        self.transport: RaftTransport = RaftTransport(
            self.endpoint.serve(raft_service),
            consensus.node_id,
            consensus.endpoint_id_for,
            on_message=self._on_message,
            on_unreachable=lambda node_id: consensus.shell.on_unreachable(node_id),
            on_restarted=lambda node_id: consensus.shell.offers.restarted(node_id),
        )

    async def start(self) -> None:
        await self.peering.start(self.resources, _log_failure)
        self.node.quic_address = self.endpoint.bound_address

    def carry(self, prefix: bytes, receive: Receive) -> Send:
        """Carry one feature's frames between members, and return the function that sends one."""
        consensus = self.node.consensus
        channel = self.endpoint.channel(ALPN_RAFT)

        def on_frame(peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
            # Raft also admits some peers that aren't members. They must not get any answers.
            member = consensus.roster.by_endpoint(peer.endpoint_id)
            if member is not None:
                receive(member.node_id, frame_untrusted.removeprefix(prefix))

        def send(node_id: int, frame: bytes) -> bool:
            if node_id == self.node.node_id:
                receive(node_id, frame)
                return True
            member = consensus.roster.member(node_id)
            return member is not None and channel.send(member.endpoint_id, [prefix + frame])

        self.frame_handlers[prefix] = on_frame
        return send

    def hello(self) -> Hello:
        return Hello(PROTOCOL_VERSION, self.node.consensus.cluster_id, self.node.node_id, self.incarnation)

    def reachable_nodes(self) -> set[tuple[EndpointId, str]]:
        """Return the endpoint ID and incarnation of every reachable node, including this one.

        An incarnation is a random ID that changes whenever the node restarts.
        """
        return {(self.node.identity.endpoint_id, self.incarnation.hex())} | {
            (connection.endpoint_id, connection.incarnation.hex())
            for connection in self.endpoint.connections()
            if connection.silent_s * 1000 < NET_MEMBER_TIMEOUT_MS
        }

    def admit(self, peer: AuthenticatedPeer) -> str | None:
        """Return the reason to reject a peer's Raft connection, or None to accept it."""
        return self.node.consensus.check_admission(peer.node_id, peer.endpoint_id, peer.cluster_id)

    def dial_all(self) -> None:
        """Dial the configured peers and all members."""
        consensus = self.node.consensus
        self.transport.connect_to(
            [*consensus.known_peers, *(member.node_id for member in consensus.roster.members)]
        )

    def _is_urgent(self, frame: bytes) -> bool:
        if frame.startswith(_NOT_RAFT):
            return frame.startswith((CLOCK_FRAME, LAG_FRAME, CURRENCY_FRAME, REPAIR_FRAME))
        return self.transport.is_urgent(frame)

    def _on_frame(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        if frame_untrusted.startswith(_NOT_RAFT):
            for prefix, handler in self.frame_handlers.items():
                if frame_untrusted.startswith(prefix):
                    handler(peer, frame_untrusted)
                    return
        self.transport.frame_received(peer, frame_untrusted)

    def _on_message(self, message: Message) -> None:
        consensus = self.node.consensus
        if message.type is MessageType.PRE_VOTE and consensus.is_removed_candidate(message):
            asyncio.get_running_loop().call_soon(self._refuse_as_removed, message.sender)
        else:
            consensus.shell.receive(message)

    def _refuse_as_removed(self, node_id: int) -> None:
        self.endpoint.channel(ALPN_RAFT).recheck(lambda peer: "removed" if peer.node_id == node_id else None)

    def on_gossip_refused(self, endpoint_id: EndpointId, code: str) -> None:
        """Follow up on a peer's claim that this node was removed, which may rest on an outdated membership.

        A node that wrongly believed it would stop campaigning and serving. It therefore asks over a new Raft
        connection, and shows how far its own log reaches.
        """
        consensus = self.node.consensus
        peer = consensus.roster.by_endpoint(endpoint_id)
        if code != "removed" or consensus.removed or peer is None:
            return
        hears_leader = 0 <= consensus.since_contact_ms() <= 1_000 * consensus.driver.election_timeout_s
        if not hears_leader:
            self.endpoint.channel(ALPN_RAFT).hang_up(endpoint_id)
            self.transport.send([consensus.removal_probe(peer.node_id)])

    def _on_connected(self, peer: AuthenticatedPeer) -> None:
        self.node.consensus.on_connected(peer.node_id, peer.endpoint_id)
        self.transport.peer_connected(peer)
        for listener in self.connection_listeners:
            listener(peer)

    def metrics(self) -> Iterator[Metric]:
        connections = self.endpoint.connections()
        by_protocol = dict(sorted(Counter(connection.alpn for connection in connections).items()))
        help_text = "Connections to other nodes, by protocol."
        yield gauges("aspen_quic_connections", help_text, "protocol", by_protocol)
        relayed_count = sum(bool(connection.relay) for connection in connections)
        yield gauge(
            "aspen_quic_relayed_connections", "Connections to other nodes via a NAT relay.", relayed_count
        )
        tcp_count = sum(connection.uses_tcp for connection in connections)
        yield gauge("aspen_tcp_connections", "Members that are sent Raft messages over TCP.", tcp_count)
        help_text = "Peers rejected, by reason."
        common_reasons = ("wrong_cookie", "wrong_key", "not_admitted")
        yield counters("aspen_quic_refusals", help_text, "reason", self.endpoint.refusals, common_reasons)


def _log_failure(failure: Failure) -> None:
    address, source, outcome = failure
    # Peers fall silent at every restart. The other outcomes point to a mistake.
    write = log.info if outcome in (Outcome.DISCONNECTED, Outcome.NO_ANSWER) else log.warning
    write(
        "address_failed",
        address=format_address(address),
        source=source,
        outcome=outcome.code,
        reason=outcome.value,
    )


class TcpPort(Part):
    """Accepts Raft connections over TCP, on the same port number as QUIC."""

    def __init__(self, node: NodeBase, network: Network) -> None:
        super().__init__(node)
        self._network = network

    async def start(self) -> None:
        if self.node.config.raft_tcp:
            try:
                self._network.endpoint.accept_tcp()
            except OSError as error:
                reason = os.strerror(error.errno or 0)
                log.warning("raft_tcp_unavailable", reason=reason, hint="members will replicate over QUIC")
                self.run_in_background(self._retry(), "TCP port")

    async def _retry(self) -> None:
        """Take the port as soon as it is free."""
        while True:
            await asyncio.sleep(_NET_TCP_BIND_RETRY_MS / 1_000)
            with suppress(OSError):  # The first failure was logged.
                self._network.endpoint.accept_tcp()
                log.info("raft_tcp_available")
                return
