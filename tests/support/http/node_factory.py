"""Starts the nodes of the HTTP tests, and patches their limits, clock and health."""

import asyncio
import itertools
import socket
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aspen.base.systemd import ActivatedSockets
from aspen.base.tasks import Pace
from aspen.cluster.health.endpoints import CheckOutcome, Health
from aspen.config import HttpsConfig
from aspen.config.sections import PkarrConfig
from aspen.http.server import service
from aspen.node import bootstrap_node
from aspen.node.health import NodeHealth
from aspen.operations.node_types import HealthState
from aspen.transport.tcp.clients import Clients
from tests.support.http.http_fakes import Connection
from tests.support.node_handle import NodeHandle, everything, quiet_node
from tests.support.real_node import COOKIE, config_of, real_node, set_limit
from tests.support.state.signed_packets import NOW_US

_LIMITED_AS = Clients.limit_key


class NodeFactory:
    """Keeps each `real_node` running until the test ends."""

    def __init__(self, folder: Path, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._stack = stack
        self._patch = monkeypatch
        self._numbers = itertools.count()
        # Keep eviction from closing stalled connections unless a test wants it.
        self.limit(TCP_EVICTION_GRACE_MS=600_000)

    async def start(self, name: str = "", **settings: Any) -> NodeHandle:
        """Start a node. Upper-case settings override limits. Reusing `name` reuses its data."""
        overrides = {key: settings.pop(key) for key in [*settings] if key.isupper()}
        self.limit(**{key: value for key, value in overrides.items() if not key.startswith("HTTP_")})
        self._patch.setattr("aspen.node.http.HttpLimits", partial(http_limits, overrides))
        folder = self._folder / (name or str(next(self._numbers)))
        return NodeHandle(await self._stack.enter_async_context(real_node(folder, **settings)))

    async def start_https(self, host: str = "127.0.0.1", port: int = 0, **settings: Any) -> NodeHandle:
        https = HttpsConfig(host=host, port=port, domains=["localhost"], enable_dot=False, enable_doq=False)
        return await self.start(dns={"https_config": https}, **settings)

    async def start_relay(self, dns: Any = None, proxies: Iterable[str] = (), **pkarr: Any) -> NodeHandle:
        """Start a `quiet_node` with these `[pkarr]` settings, and freeze the wall clock.

        The clock reads the timestamp of `PAYLOAD` plus the `later_ms` of the returned handle.
        """
        self._patch.setattr(time, "time_ns", lambda: 1_000 * NOW_US)
        # The tolerance makes `later_ms` count as elapsed time, not as a clock jump.
        self.limit(CLUSTER_LEVEL_FAST_CHECK_MS=1, CLOCK_TOLERANCE_MS=10**15)
        settings = {"dns": dns, "trusted_proxies": list(proxies), "pkarr": PkarrConfig(**pkarr)}
        folder = self._folder / str(next(self._numbers))
        relay = await self._stack.enter_async_context(quiet_node(folder, everything, **settings))
        relay.later_ms = 0
        self._patch.setattr(time, "time_ns", lambda: 1_000 * NOW_US + 10**6 * relay.later_ms)
        return relay

    async def start_with_admin_socket(self, bound: socket.socket) -> None:
        """Start a node with an admin socket passed in as by systemd socket activation."""
        config = config_of(self._folder / "given", node_id=1, cookie=COOKIE)
        await self._stack.enter_async_context(
            await bootstrap_node(config, ActivatedSockets([("admin", bound)]))
        )

    def limit(self, **overrides: float) -> None:
        """Override limits, also in the modules that have imported them."""
        for name, value in overrides.items():
            set_limit(self._patch, name, value)

    def set_date(self, ms: int) -> None:
        """Freeze the wall clock at `ms` after an arbitrary base time."""
        self._patch.setattr(time, "time_ns", lambda: (4_000_000_000_000 + ms) * 1_000_000)

    def clients_come_from(self, address: str) -> None:
        """Treat all clients as coming from `address`, since loopback clients have no per-client limit."""
        self._patch.setattr(Clients, "limit_key", lambda clients, _: _LIMITED_AS(clients, address))

    def fake_health(self, *checks: tuple[str, str, str], **flags: bool) -> None:
        """Fake the health of nodes started after the first call. Each check is (name, status, reason)."""
        self._health = Health(
            tuple(CheckOutcome(name, HealthState(s), reason) for name, s, reason in checks), **flags
        )
        self._patch.setattr(NodeHealth, "health", lambda _: self._health)

    def record_pauses(self, *steps_s: float, until: asyncio.Event | None = None) -> list[float]:
        """Record the pauses of paced work whose steps take `steps_s` and then 2 ms each.

        If `until` is given, each pause lasts until that event is set.
        """
        took_s = itertools.chain(steps_s, itertools.repeat(0.002))
        pauses = []
        now = (at for step_s in took_s for at in (-step_s, 0.0))

        async def sleep(seconds: float) -> None:
            pauses.append(seconds)
            await asyncio.sleep(0)
            if until is not None:
                await until.wait()

        for module in (
            "zones.edit.importing",
            "base.spool",
            "zones.review.zone_check",
            "http.server.sse",
        ):
            self._patch.setattr(f"aspen.{module}.Pace", lambda: Pace(lambda: next(now), sleep))
        return pauses


@asynccontextmanager
async def node_factory(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeFactory]:
    async with AsyncExitStack() as stack:
        yield NodeFactory(folder, stack, monkeypatch)
        await Connection.close_all()


def shorten_http_timeout(handle: NodeHandle, name: str, timeout_ms: int) -> None:
    """Change a field of a running node's `HttpLimits`, after the steps that must not time out."""
    object.__setattr__(handle.node.http.limits, name, timeout_ms)  # The listeners share this frozen object.


def http_limits(overrides: dict[str, int], **others: Any) -> service.HttpLimits:
    http_overrides = {
        name[5:].lower(): value for name, value in overrides.items() if name.startswith("HTTP_")
    }
    return service.HttpLimits(**others | http_overrides)
