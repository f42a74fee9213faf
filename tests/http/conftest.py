"""A listening server over a fake cluster."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
from http_fakes import NODE_MS, Client, FakeCluster, Line, Serve
from relay_world import Clock, FakeNetwork, Start, taken_by_workers

from aspen.http.admin.cluster import ControlRoutes, add_profile, add_status
from aspen.http.admin.health import HealthRoutes, add_metrics
from aspen.http.admin.ui import UiRoutes
from aspen.http.server.listeners import HttpServer
from aspen.pkarr.relay.admin import PacketAdmin
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.pkarr.relay.routes import Relay, RelayRules
from aspen.pkarr.relay.watch import PacketWatch
from aspen.state.packets.table import PacketLife

SOME_METRICS = b"# HELP aspen_zones Authored zones.\n# TYPE aspen_zones gauge\naspen_zones 3.0\n"


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def by_worker() -> bool:
    """Whether a worker takes PUTs of packets. Modules that test them override this, to run each test both
    ways."""
    return False


@pytest.fixture
async def serve(cluster: FakeCluster, by_worker: bool) -> AsyncIterator[Serve]:
    """Starts an `HttpServer` with all routes: `await serve(limits=…)`. Or with those that `routes` adds, and
    with a `relay` if that has options."""

    def add_all(server: HttpServer) -> None:
        PacketWatch(cluster.packet_events, lambda: 42).add_routes(server.public, server.admin)
        PacketAdmin(cluster, cluster.packet_reader, cluster.settings, PacketLife()).add_routes(server.admin)
        cluster.kv.add_routes(server.admin)
        add_status(server.admin, cluster.status)
        HealthRoutes(cluster.health).add_routes(server.public)
        ControlRoutes(cluster, cluster, cluster.status).add_routes(server.admin)
        add_metrics(server.admin, lambda: SOME_METRICS)
        add_profile(server.admin, cluster.profile)
        UiRoutes().add_routes(server.admin)

    async def start(routes: Any = add_all, relay: Any = None, **options: Any) -> HttpServer:
        server = HttpServer(**{"listen": ("127.0.0.1", 0), **options})
        stack.push_async_callback(server.close)
        if routes is add_all or relay:
            relay = Relay(cluster, cluster.packet_reader, wall_us=lambda: NODE_MS * 1_000, **relay or {})
            relay.add_routes(server.public)
            if by_worker:
                stack.push_async_callback((await taken_by_workers(cluster, relay, server)).close)
        routes(server)
        await server.start()
        return server

    async with AsyncExitStack() as stack:
        yield start
        while Line.opened:
            await Line.opened.pop().close()


@pytest.fixture
async def client(serve: Serve) -> Client:
    """A client of a server with the usual limits."""
    return Client((await serve()).address)


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def network() -> FakeNetwork:
    return FakeNetwork()


@pytest.fixture
def start(serve: Serve, cluster: FakeCluster, clock: Clock) -> Start:
    """Starts a server with a relay of these rules; returns a client of it."""
    packets, settings = cluster.packet_reader, cluster.settings

    async def begin(policy: Any = None, rules: RelayRules | None = None, network: Any = None) -> Client:
        rules = RelayRules() if rules is None else rules
        if not isinstance(policy, PublishPolicy):
            policy = PublishPolicy(policy, settings, packets, now_s=clock)
        admin = PacketAdmin(cluster, packets, settings, rules.life, wall_ms=lambda: NODE_MS)
        relay = {"rules": rules, "policy": policy, "network": network}
        return Client((await serve(lambda server: admin.add_routes(server.admin), relay)).address)

    return begin
