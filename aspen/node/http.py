"""The HTTP and HTTPS listeners, which serve the routes of all parts; tokens and the dashboard."""

from __future__ import annotations

import math
from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.errors import ConfigError
from aspen.http.admin.ui import add_dashboard
from aspen.http.server.listeners import HttpServer
from aspen.http.server.service import HttpLimits
from aspen.http.tokens import Tokens
from aspen.node.base import NodeBase, Part
from aspen.node.tls import Tls
from aspen.state.store.available_memory import available_bytes
from aspen.telemetry.descriptors import file_limit
from aspen.telemetry.metrics import counter, gauge
from aspen.telemetry.slow_log import SlowLog


def max_connections(configured: int) -> int:
    """The bound on public connections. It leaves file descriptors for handshakes, DNS, Raft and the store.

    Raises `ConfigError` if the configured number doesn't.
    """
    files = file_limit()
    if configured > files * limits.HTTP_CONNECTIONS_FILE_SHARE_MAX:
        needed = math.ceil(configured / limits.HTTP_CONNECTIONS_FILE_SHARE_MAX)
        raise ConfigError(
            f"http_max_connections = {configured} needs a file limit of at least {needed}, but it is "
            f"{files}: raise it (systemd: LimitNOFILE=), or lower the setting"
        )
    by_files = files * limits.HTTP_CONNECTIONS_FILE_SHARE
    by_memory = available_bytes() * limits.HTTP_CONNECTIONS_MEMORY_SHARE / limits.HTTP_CONNECTION_BYTES
    return configured or int(min(by_files, max(by_memory, limits.HTTP_CONNECTIONS)))


class Http(Part):
    def __init__(self, node: NodeBase, tls: Tls) -> None:
        super().__init__(node)
        config = node.config
        http_limits = HttpLimits(
            connections=max_connections(config.http_max_connections),
            unlimited_clients=config.proxy_networks,
            keepalive_ms=config.http_idle_secs * 1_000,
        )
        self.server = HttpServer(
            listen=config.http_listen,
            admin_listen=config.admin_listen,
            admin_token=config.admin_token,
            https=tls.https(),
            limits=http_limits,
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
        pools = self.server.pools
        meaning = "HTTP connections that are open between two requests."
        yield gauge("aspen_http_connections_idle", meaning, sum(pool.idle_count for pool in pools))
        meaning = "How many connections the public listeners keep open at most."
        yield gauge("aspen_http_connections_max", meaning, self.server.pool.capacity)
        meaning = "Idle or stalled HTTP connections that were closed to make room."
        yield counter("aspen_http_connections_evicted", meaning, sum(pool.evicted for pool in pools))
        meaning = "HTTP connections that were refused because no room could be made."
        yield counter("aspen_http_connections_refused", meaning, sum(pool.refused for pool in pools))
        if (tls := self.server.tls) is not None:
            meaning = "TLS handshakes of HTTPS that are queued or in progress."
            yield gauge("aspen_http_tls_handshakes", meaning, len(tls.handshakes))
            meaning = "TLS handshakes of HTTPS that were dropped because there were too many."
            yield counter("aspen_http_tls_handshakes_dropped", meaning, tls.handshakes.refused)
