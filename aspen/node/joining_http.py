"""Answers HTTP requests while a new node waits for its peers, so that it doesn't look dead.

`/healthz` passes, because a restart wouldn't help. `/readyz` and `/health` fail, and say what the node is
waiting for. Any other request gets the same explanation with 503 `not_ready`, which tells clients that
nothing was done and that they should try another node.

No credentials are rejected. The node doesn't know the cluster's tokens yet, and a client whose valid token
was rejected wouldn't fail over. The explanation is therefore public, and contains no key, address or path.
Only `/v1/peers` adds the addresses that fail, and only for a caller that is this node's administrator.

The HTTPS listener stays closed, because its certificate may have to come from the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec

from aspen.base.networks import Networks
from aspen.base.systemd import ActivatedSockets
from aspen.cluster.health.endpoints import PUBLIC, CheckOutcome, Health, add_health
from aspen.config import ClusterBootstrapConfig
from aspen.config.listen_addresses import is_loopback_only
from aspen.errors import HttpError, NotReady
from aspen.http.server.admin_access import AdminGuard
from aspen.http.server.listeners import PORT_SETTINGS, Listener
from aspen.http.server.routing import Call, Router
from aspen.http.server.service import HttpLimits
from aspen.operations import Permission
from aspen.operations.admin import JOINING_CHECK, PEERS
from aspen.operations.node_types import HealthState
from aspen.peers.address_book import Failure, describe_failures
from aspen.transport.tcp.proxies import Proxies

_UNGUARDED_PEERS: Final = msgspec.structs.replace(PEERS, right=Permission.PUBLIC)


class JoiningHttp:
    """Stands in for the node's HTTP and admin listeners until they start."""

    def __init__(self, config: ClusterBootstrapConfig, sockets: ActivatedSockets) -> None:
        self._config = config
        self._sockets = sockets
        self._listeners: list[Listener] = []
        self._progress = "looking for other nodes"
        self._failures: Callable[[], Sequence[Failure]] = tuple
        self._guard = AdminGuard(config.admin_tokens)

    def set_progress(self, public_text: str) -> None:
        self._progress = public_text

    @contextmanager
    def showing(self, failures: Callable[[], Sequence[Failure]]) -> Iterator[None]:
        self._failures = failures
        try:
            yield
        finally:
            self._failures = tuple

    async def start(self) -> None:
        """Raises `ConfigError` if an address can't be bound."""
        config = self._config
        admin_listener = "admin" if config.admin_addresses or self._sockets.addresses("admin") else "http"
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
            is_local = is_loopback_only([sock.getsockname()[:2] for sock in inherited] or addresses)
            is_protected = is_local or self._guard.requires_token
            router = self._build_router(serves_admins=name == admin_listener and is_protected)
            listener = Listener(router, self._guard, http_limits, admin=False, proxies=proxies)
            await listener.start(addresses, inherited, setting=PORT_SETTINGS[name])
            self._listeners.append(listener)

    async def close(self) -> None:
        """Free the addresses. This does nothing if the listeners aren't running."""
        await asyncio.gather(*(listener.close() for listener in self._listeners))
        self._listeners.clear()

    def _build_router(self, *, serves_admins: bool) -> Router:
        async def peers(call: Call) -> None:
            failures = self._failures()
            if not failures:
                raise self._not_ready()
            if serves_admins and self._guard.identify(call.request, PEERS) is not None:
                outcomes = sorted({failure.outcome.code for failure in failures})
                raise self._not_ready(describe_failures(failures), outcomes=outcomes)
            raise self._not_ready(
                "its log lists the addresses that fail, which only its administrator may see"
            )

        router = Router()
        add_health(router, self._health, may_read=lambda _call, _check: False)
        router.add({_UNGUARDED_PEERS: peers})
        router.no_route_error = self._not_ready
        return router

    def _not_ready(self, *clauses: str, **details: object) -> HttpError:
        reason = "; ".join((self._reason(), *clauses))
        return HttpError(503, NotReady.code, reason, details=details, close=True)

    def _reason(self) -> str:
        return f"this node is waiting to join a cluster: {self._progress}"

    def _health(self) -> Health:
        check = CheckOutcome(JOINING_CHECK, HealthState.UNHEALTHY, self._reason(), PUBLIC)
        return Health((check,), alive=True, answers=False, ready=False)
