"""The HTTP and HTTPS listeners, which serve the routes of all parts, plus tokens, grants and dashboard."""

from __future__ import annotations

import math
from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.telemetry.descriptors import file_limit
from aspen.base.telemetry.metrics import counter, gauge
from aspen.base.telemetry.slow_log import SlowLog
from aspen.errors import ConfigError
from aspen.http.conditions import ConditionalRequests
from aspen.http.dashboard import add_dashboard
from aspen.http.grants import Grants
from aspen.http.idempotency import IdempotentRequests
from aspen.http.server.listeners import HttpServer
from aspen.http.server.service import HttpLimits
from aspen.http.server.sso import SsoHeaders
from aspen.http.tokens import Tokens
from aspen.node.base import NodeBase, Part
from aspen.node.fingerprints import find_subject
from aspen.node.joining_http import JoiningHttp
from aspen.node.tls import Tls
from aspen.pkarr.front_end.supervisor import Supervisor
from aspen.state.store.available_memory import available_bytes


def max_connections(configured: int) -> int:
    """Return the limit on public connections: `configured`, or if that is 0, a default for this machine.

    The limit must leave enough file descriptors for handshakes, DNS, Raft and the store. Raises `ConfigError`
    if the configured value is too high for that.
    """
    files = file_limit()
    if configured > files * limits.HTTP_CONNECTIONS_FILE_SHARE_MAX:
        needed = math.ceil(configured / limits.HTTP_CONNECTIONS_FILE_SHARE_MAX)
        raise ConfigError(
            f"http_max_connections = {configured} needs a file limit of at least {needed}, but it is "
            f"{files}: raise it (systemd: LimitNOFILE=), or lower the setting"
        )
    file_budget = files * limits.HTTP_CONNECTIONS_FILE_SHARE
    memory_budget = available_bytes() * limits.HTTP_CONNECTIONS_MEMORY_SHARE / limits.HTTP_CONNECTION_BYTES
    # Allow at least `HTTP_CONNECTIONS` even if memory is scarce, but never exceed the file budget.
    default = int(min(file_budget, max(memory_budget, limits.HTTP_CONNECTIONS)))
    return configured or default


def response_budget_bytes() -> int:
    """Return the budget for large responses on this machine, or in this container."""
    share_bytes = int(available_bytes() * limits.RESPONSE_BUDGET_MEMORY_SHARE)
    return min(max(share_bytes, limits.RESPONSE_BUDGET_MIN_BYTES), limits.RESPONSE_BUDGET_MAX_BYTES)


class Http(Part):
    def __init__(self, node: NodeBase, tls: Tls, joining_http: JoiningHttp | None) -> None:
        super().__init__(node)
        self._joining_http = joining_http
        config = node.config
        http_limits = HttpLimits(
            connections=max_connections(config.http_max_connections),
            unlimited_clients=config.proxy_networks,
            keepalive_ms=config.http_idle_secs * 1_000,
            response_budget_bytes=response_budget_bytes(),
        )
        self.server = HttpServer(
            listen=config.http_addresses,
            admin_listen=config.admin_addresses,
            admin_token=config.admin_token,
            https=tls.https(),
            limits=http_limits,
            sockets=node.sockets,
            slow=SlowLog(config.slow_operation_ms),
            proxies=node.proxies,
        )
        self._idempotent_requests = IdempotentRequests(node.proposer, node.store, node.clock.wall_ms)
        self.server.router.answer_once = self._idempotent_requests.answer
        self._conditional_requests = ConditionalRequests(node.proposer, node.store, find_subject)
        self.server.router.answer_if_unchanged = self._conditional_requests.answer
        self.certificates = tls.certificates
        self.workers = Supervisor(self.server, tls.certificates, node.proxies)
        """The front-end workers, which the part `FrontEnd` starts and stops."""
        self.server.guard.set_tokens(config.admin_tokens)
        self._tokens = Tokens(
            node.proposer,
            node.settings,
            node.now_s,
            config.sso.sign_out_url,
            self.server.guard.is_admin_token,
        )
        self.server.guard.find_scoped_token = self._tokens.find
        self.server.guard.find_relay_token = self._tokens.find_for_relay
        self.server.guard.may_be_supplied_token = self._tokens.may_be_supplied
        self._grants = Grants(node.proposer, node.settings, config.sso)
        if config.sso.proxies:
            self.server.guard.enable_sso(SsoHeaders(config.sso), self._grants.caller_for)

    async def start(self) -> None:
        for part in self.node.parts.all:
            part.routes(self.server)
        self.resources.push_async_callback(self.server.close)
        if self._joining_http is not None:
            await self._joining_http.close()
        await self.server.start()
        self.node.sockets.check_all_taken()

    def routes(self, http: HttpServer) -> None:
        self._tokens.add_routes(http.router)
        self._grants.add_routes(http.router)
        self._idempotent_requests.add_routes(http.router)
        self._conditional_requests.add_routes(http.router)
        add_dashboard(http.router)

    def metrics(self) -> Iterator[Metric]:
        reports = self.workers.reports
        connections = self.server.connections + sum(report.connections for report in reports)
        yield gauge("aspen_http_connections", "Open HTTP connections.", connections)
        pools = self.server.pools
        idle = sum(pool.idle_count for pool in pools) + sum(report.idle_connections for report in reports)
        yield gauge("aspen_http_connections_idle", "Idle HTTP keep-alive connections.", idle)
        help_text = "Connection limit of the public listeners."
        yield gauge("aspen_http_connections_max", help_text, self.server.pool.capacity)
        help_text = "Idle or stalled HTTP connections that were closed to make room."
        yield counter("aspen_http_connections_evicted", help_text, sum(pool.evicted for pool in pools))
        help_text = "HTTP connections rejected because the limit was reached and none could be evicted."
        yield counter("aspen_http_connections_refused", help_text, sum(pool.refused for pool in pools))
        yield from self._response_budget_metrics()
        proxies = self.node.proxies
        help_text = "HTTP and DNS connections from a load balancer that had no valid PROXY header."
        yield counter("aspen_proxy_headers_rejected", help_text, 0 if proxies is None else proxies.rejected)
        if (tls := self.server.tls) is not None:
            help_text = "HTTPS handshakes that are queued or in progress."
            handshakes = len(tls.handshakes) + sum(report.handshakes for report in reports)
            yield gauge("aspen_http_tls_handshakes", help_text, handshakes)
            help_text = "HTTPS handshakes dropped under overload."
            yield counter("aspen_http_tls_handshakes_dropped", help_text, tls.handshakes.refused)

    def _response_budget_metrics(self) -> Iterator[Metric]:
        budget = self.server.response_budget
        help_text = "Memory budget for large HTTP responses."
        yield gauge("aspen_http_response_budget_bytes", help_text, budget.capacity_bytes)
        help_text = "Memory that is reserved for large HTTP responses in progress."
        yield gauge("aspen_http_response_reserved_bytes", help_text, budget.reserved_bytes)
        help_text = "Requests that are waiting for the response budget."
        yield gauge("aspen_http_responses_waiting", help_text, budget.waiting)
        help_text = "Requests that had to wait for the response budget."
        yield counter("aspen_http_responses_delayed", help_text, budget.delayed)
        help_text = "Requests rejected because the wait or the queue for the response budget was too long."
        yield counter("aspen_http_responses_rejected", help_text, budget.rejected)
        help_text = "Large responses aborted because they were read too slowly while others waited."
        yield counter("aspen_http_responses_aborted", help_text, budget.aborted)
