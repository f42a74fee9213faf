"""Answers HTTP requests while a new node waits for its peers, so that it doesn't look dead.

`/healthz` passes, because a restart wouldn't help. `/readyz` and `/health` fail, and say what the node is
waiting for. Any other request gets the same explanation with 503 `not_ready`, which tells clients that
nothing was done and that they should try another node.

No request is authenticated. The node doesn't know the cluster's tokens yet, and a client whose valid token
was rejected wouldn't fail over. The explanation is therefore public, and contains no key, address or path.

The HTTPS listener stays closed, because its certificate may have to come from the cluster.
"""

from __future__ import annotations

import asyncio

from aspen.base.networks import Networks
from aspen.base.systemd import ActivatedSockets
from aspen.config import ClusterBootstrapConfig
from aspen.errors import HttpError, NotReady
from aspen.http.admin.health import PUBLIC, Check, Health, HealthState, add_health
from aspen.http.server.admin_access import AdminGuard
from aspen.http.server.listeners import PORT_SETTINGS, Listener
from aspen.http.server.routing import Router
from aspen.http.server.service import HttpLimits
from aspen.operations.admin import JOINING_CHECK
from aspen.tcp.proxies import Proxies


class JoiningHttp:
    """Stands in for the node's HTTP and admin listeners until they start."""

    def __init__(self, config: ClusterBootstrapConfig, sockets: ActivatedSockets) -> None:
        self._config = config
        self._sockets = sockets
        self._listeners: list[Listener] = []
        self._progress = "looking for other nodes"

    def set_progress(self, public_text: str) -> None:
        self._progress = public_text

    async def start(self) -> None:
        """Raises `ConfigError` if an address can't be bound."""
        config = self._config
        router = Router()
        add_health(router, self._health, may_read=lambda _call, _check: False)
        router.no_route_error = lambda: HttpError(503, NotReady.code, self._reason(), close=True)
        http_limits = HttpLimits(unlimited_clients=config.proxy_networks)
        public_proxies = Proxies(Networks(config.proxy_from)) if config.proxy_from else None
        for name, addresses, proxies in (
            ("http", config.http_addresses, public_proxies),
            ("admin", config.admin_addresses, None),
        ):
            # The sockets from systemd must stay open for the node's own listener.
            inherited = [sock.dup() for sock in self._sockets.take_tcp(name)]
            if not (addresses or inherited):
                continue
            listener = Listener(router, AdminGuard(), http_limits, admin=False, proxies=proxies)
            await listener.start(addresses, inherited, setting=PORT_SETTINGS[name])
            self._listeners.append(listener)

    async def close(self) -> None:
        """Free the addresses. This does nothing if the listeners aren't running."""
        await asyncio.gather(*(listener.close() for listener in self._listeners))
        self._listeners.clear()

    def _reason(self) -> str:
        return f"this node is waiting to join a cluster: {self._progress}"

    def _health(self) -> Health:
        check = Check(JOINING_CHECK, HealthState.UNHEALTHY, self._reason(), PUBLIC)
        return Health((check,), alive=True, answers=False, ready=False)
