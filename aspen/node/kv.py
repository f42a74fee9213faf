"""The key-value store of a node: its routes, watches and lease expiry."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from aspen.cluster.duties import LeaderTask
from aspen.http.server.listeners import HttpServer
from aspen.kv.lease_expiry import LeaseExpiry
from aspen.kv.routes import KvRoutes
from aspen.kv.services import ServiceRoutes
from aspen.kv.watches import WatchHub
from aspen.node.base import NodeBase, Part
from aspen.state.kv.leases import LmdbLeases
from aspen.telemetry.metrics import gauge


class NodeKv(Part):
    def __init__(self, node: NodeBase) -> None:
        super().__init__(node)
        self.hub = WatchHub(node.kv)
        self._leases = LmdbLeases(node.store)

    async def close(self) -> None:
        self.hub.close()

    def on_progress(self) -> None:
        self.hub.wake()

    def routes(self, http: HttpServer) -> None:
        common_arguments = (self.node.proposer, self.node.kv, self._leases, self.hub)
        clock = self.node.clock
        KvRoutes(*common_arguments, clock.wall_ms).add_routes(http.router)
        ServiceRoutes(*common_arguments, clock.monotonic_ms, clock.wall_ms).add_routes(http.router)

    def leader_tasks(self) -> Iterator[LeaderTask]:
        yield LeaseExpiry(self._leases, self.node.proposer)

    def metrics(self) -> Iterator[Metric]:
        revision = self.node.kv.revision()
        yield gauge("aspen_kv_revision", "Revision of the newest change in the key-value store.", revision)
