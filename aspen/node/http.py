"""The HTTP and HTTPS listeners, which serve the routes of all parts; tokens and the dashboard."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from aspen.http.admin.ui import add_dashboard
from aspen.http.server.listeners import HttpServer
from aspen.http.server.service import HttpLimits
from aspen.http.tokens import Tokens
from aspen.metric_shapes import gauge
from aspen.node.base import NodeBase, Part
from aspen.node.tls import Tls
from aspen.slow import SlowLog


class Http(Part):
    def __init__(self, node: NodeBase, tls: Tls) -> None:
        super().__init__(node)
        config, idle_ms = node.config, node.config.http_idle_secs * 1_000
        self.server = HttpServer(
            listen=config.http_listen,
            admin_listen=config.admin_listen,
            admin_token=config.admin_token,
            https=tls.https(),
            limits=HttpLimits(unlimited_clients=config.proxy_networks, keepalive_ms=idle_ms),
            sockets=node.sockets,
            slow=SlowLog(config.slow_operation_ms),
        )
        self.certificates = tls.certificates
        self.server.guard.accept(config.admin_tokens)
        self._tokens = Tokens(node.proposer, node.settings, node.now_s)
        self.server.guard.find_limited = self._tokens.find

    async def start(self) -> None:
        for part in self.node.parts.listed:
            part.routes(self.server)
        self.opened.push_async_callback(self.server.close)
        await self.server.start()
        self.node.sockets.check_all_taken()

    def routes(self, http: HttpServer) -> None:
        self._tokens.add_routes(http.router)
        add_dashboard(http.router)

    def metrics(self) -> Iterator[Metric]:
        yield gauge("aspen_http_connections", "HTTP connections open.", self.server.connections)
