"""Serves the queries of the whole cluster, and reports this node's to the others (see `aspen.queries`)."""

from __future__ import annotations

from aspen.cluster.level import member_process
from aspen.http.server.listeners import HttpServer
from aspen.net.endpoint import ALPN_RAFT
from aspen.net.handshake import AuthenticatedPeer
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.network import QUERIES_FRAME, Network
from aspen.queries.cluster import Members
from aspen.queries.exchange import Exchange, Responder
from aspen.queries.routes import QueryRoutes


class NodeQueries(Part):
    def __init__(self, node: NodeBase, network: Network, dns: NodeDns | None) -> None:
        super().__init__(node)
        self._channel = network.endpoint.channel(ALPN_RAFT)
        self._exchange = Exchange(node.node_id, Responder(None if dns is None else dns.queries), self._send)
        self._is_running = False
        network.frame_handlers[QUERIES_FRAME] = self._on_frame

    async def start(self) -> None:
        self._is_running = True

    async def close(self) -> None:
        self._is_running = False
        await self._exchange.close()

    def routes(self, http: HttpServer) -> None:
        node = self.node
        origins = node.zone_changes.origins
        routes = QueryRoutes(node.proposer, node.settings, node.zones, origins, self._exchange, self._members)
        routes.add_routes(http.router)

    def _members(self) -> Members:
        node_ids = (member.node_id for member in self.node.consensus.roster.members)
        return {node_id: member_process(self.node.settings, node_id).name for node_id in node_ids}

    def _send(self, node_id: int, message: bytes) -> bool:
        member = self.node.consensus.roster.member(node_id)
        return member is not None and self._channel.send(member.endpoint_id, [QUERIES_FRAME + message])

    def _on_frame(self, peer: AuthenticatedPeer, frame_untrusted: bytes) -> None:
        if not self._is_running:
            return
        # Raft also admits some peers that aren't members. They must not see any queries.
        member = self.node.consensus.roster.by_endpoint(peer.endpoint_id)
        if member is not None:
            self._exchange.receive(member.node_id, frame_untrusted.removeprefix(QUERIES_FRAME))
