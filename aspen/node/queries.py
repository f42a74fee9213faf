"""Serves the queries of the whole cluster, and reports this node's to the others (`nameserver.queries`)."""

from __future__ import annotations

from functools import partial

from aspen.cluster.level import member_process
from aspen.http.server.listeners import HttpServer
from aspen.nameserver.queries.cluster import Members
from aspen.nameserver.queries.exchange import Exchange, Responder
from aspen.nameserver.queries.routes import QueryRoutes
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.network import QUERIES_FRAME, Network


class NodeQueries(Part):
    def __init__(self, node: NodeBase, network: Network, dns: NodeDns | None) -> None:
        super().__init__(node)
        responder = Responder(None if dns is None else dns.queries)
        self._exchange = Exchange(responder, partial(network.carry, QUERIES_FRAME))

    async def start(self) -> None:
        self._exchange.serve()

    async def close(self) -> None:
        await self._exchange.close()

    def routes(self, http: HttpServer) -> None:
        node = self.node
        origins = node.zone_changes.origins
        routes = QueryRoutes(node.proposer, node.settings, node.zones, origins, self._exchange, self._members)
        routes.add_routes(http.router)

    def _members(self) -> Members:
        node_ids = (member.node_id for member in self.node.consensus.roster.members)
        return {node_id: member_process(self.node.settings, node_id).name for node_id in node_ids}
