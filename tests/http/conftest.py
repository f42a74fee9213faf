"""Real nodes; and for the workers that take PUTs, a relay over one member."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from http_fakes import FakeCluster, Line
from relay_world import taken_by_workers
from served_node import Lines, Nodes, Served, http_limits

from aspen.http.server.listeners import HttpServer
from aspen.pkarr.relay.routes import Relay


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Nodes]:
    async with AsyncExitStack() as stack:
        yield Nodes(tmp_path, stack, monkeypatch)
        while Line.opened:
            await Line.opened.pop().close()


@pytest.fixture
async def node(nodes: Nodes) -> Served:
    """One with the usual settings and limits."""
    return await nodes.start()


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture(params=["node", "worker"])
async def either(request: pytest.FixtureRequest, nodes: Nodes, cluster: FakeCluster) -> AsyncIterator[Any]:
    """Starts a node, or a relay whose PUTs a worker takes."""

    async def start(**bounds: int) -> Lines:
        server = HttpServer(listen=("127.0.0.1", 0), limits=http_limits(bounds))
        stack.push_async_callback(server.close)
        (relay := Relay(cluster, cluster.packet_reader)).add_routes(server.router)
        stack.push_async_callback((await taken_by_workers(cluster, relay, server)).close)
        await server.start()
        return Lines(server.address)

    async with AsyncExitStack() as stack:
        yield start if request.param == "worker" else nodes.start
        while Line.opened:
            await Line.opened.pop().close()
