"""A listening server over a fake cluster. The helpers beside this file are a plain module, found by path."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "state"))
sys.path.insert(0, str(Path(__file__).parent))

from http_fakes import NODE_MS, Client, FakeCluster, Line, Serve, SettingView
from relay_world import Clock, FakeNetwork, Start, taken_by_workers

from aspen.http.admin.cluster import ControlRoutes, add_profile, add_status
from aspen.http.admin.health import HealthRoutes, add_metrics
from aspen.http.admin.ui import UiRoutes
from aspen.http.server.listeners import HttpServer
from aspen.http.server.service import HttpLimits
from aspen.pkarr.relay.admin import PacketAdmin
from aspen.pkarr.relay.publish_policy import PublishPolicy, PublishRules
from aspen.pkarr.relay.routes import Relay, RelayRules
from aspen.pkarr.relay.watch import PacketWatch
from aspen.slow import SlowLog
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
    """Starts an `HttpServer` with all routes: `await serve(limits=…, admin_token=…)`."""
    async with AsyncExitStack() as stack:

        async def start(
            *,
            listen: tuple[str, int] = ("127.0.0.1", 0),
            admin_listen: tuple[str, int] | None = None,
            admin_token: str | None = None,
            limits: HttpLimits | None = None,
            slow: SlowLog | None = None,
        ) -> HttpServer:
            server = HttpServer(
                listen=listen,
                admin_listen=admin_listen,
                admin_token=admin_token,
                limits=limits,
                slow=slow,
            )
            relay = Relay(cluster, cluster.packet_reader, wall_us=lambda: NODE_MS * 1_000)
            relay.add_routes(server.public)
            PacketWatch(cluster.packet_events, lambda: 42).add_routes(server.public, server.admin)
            packets = PacketAdmin(cluster, cluster.packet_reader, SettingView(cluster.settings), PacketLife())
            packets.add_routes(server.admin)
            cluster.kv.add_routes(server.admin)
            add_status(server.admin, cluster.status)
            HealthRoutes(cluster.health).add_routes(server.public)
            ControlRoutes(cluster, cluster, cluster.status).add_routes(server.admin)
            add_metrics(server.admin, lambda: SOME_METRICS)
            add_profile(server.admin, cluster.profile)
            UiRoutes().add_routes(server.admin)
            stack.push_async_callback(server.close)
            if by_worker:
                stack.push_async_callback((await taken_by_workers(cluster, relay, server)).close)
            await server.start()
            return server

        yield start
        for line in Line.opened:
            await line.close()
        Line.opened.clear()


@pytest.fixture
async def client(serve: Serve) -> AsyncIterator[Client]:
    """A client of a server with the usual limits."""
    server = await serve()
    one = Client(server.address)
    yield one
    await one.close()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def network() -> FakeNetwork:
    return FakeNetwork()


@pytest.fixture
async def start(cluster: FakeCluster, clock: Clock, by_worker: bool) -> AsyncIterator[Start]:
    async with AsyncExitStack() as stack:

        async def begin(
            policy: PublishRules | PublishPolicy | None = None,
            rules: RelayRules | None = None,
            network: FakeNetwork | None = None,
        ) -> Client:
            server = HttpServer(listen=("127.0.0.1", 0))
            rules = rules if rules is not None else RelayRules()
            settings = SettingView(cluster.settings)
            if not isinstance(policy, PublishPolicy):
                policy = PublishPolicy(policy, settings, cluster.packet_reader, now_s=clock)
            relay = Relay(
                cluster,
                cluster.packet_reader,
                rules=rules,
                policy=policy,
                network=network,
                wall_us=lambda: NODE_MS * 1_000,
            )
            relay.add_routes(server.public)
            PacketAdmin(
                cluster, cluster.packet_reader, settings, rules.life, wall_ms=lambda: NODE_MS
            ).add_routes(server.admin)
            stack.push_async_callback(server.close)
            if by_worker:
                stack.push_async_callback((await taken_by_workers(cluster, relay, server)).close)
            await server.start()
            client = Client(server.address)
            stack.push_async_callback(client.close)
            return client

        yield begin
