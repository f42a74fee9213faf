"""Fixtures that run each conformance test on both backends: the deterministic cluster and real nodes."""

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.config import IrohConfig
from aspen.deterministic import DeterministicCluster
from aspen.identity import Identity
from aspen.node import bootstrap_node
from tests.support.real_node import config_of
from tests.support.waiting import eventually


class Deterministic:
    def __init__(self) -> None:
        self.cluster = DeterministicCluster([], seed=7)
        self.nodes: list[Any] = []

    async def start(self) -> Any:
        """Start a new node that is not yet in any cluster."""
        self.nodes.append(self.cluster.add(len(self.nodes) + 1))
        return self.nodes[-1]

    def describe(self, node: Any) -> ClusterNode:
        return ClusterNode(node.node_id, node.address, node.identity.z32)

    async def crash(self, node: Any) -> None:
        self.cluster.crash(node.node_id)

    async def run_until(self, condition: Callable[[], bool]) -> None:
        assert self.cluster.time.run_until(condition, self.cluster.time.now_ms() + 10_000)


class Raft:
    """Real nodes from `bootstrap_node`, with on-disk storage and QUIC connections."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._cookie = secrets.token_urlsafe(24)
        self.nodes: list[Any] = []

    async def start(self) -> Any:
        node_id = len(self.nodes) + 1
        key = Identity.generate().seed.hex()
        iroh = IrohConfig(secret_key=key, enable_gossip=False, enable_mdns=False)
        settings = {"node_id": node_id, "cookie": self._cookie, "iroh": iroh}
        config = config_of(self._folder / f"node-{node_id}", {"enable": False}, **settings)
        self.nodes.append(await bootstrap_node(config))
        return self.nodes[-1]

    def describe(self, node: Any) -> ClusterNode:
        return ClusterNode(node.node_id, "{}:{}".format(*node.quic_address), node.identity.z32)

    async def crash(self, node: Any) -> None:
        await node.shutdown()

    async def run_until(self, condition: Callable[[], bool]) -> None:
        await eventually(condition)


@pytest.fixture(params=["deterministic", "raft"])
async def backend(request, tmp_path):
    chosen = Deterministic() if request.param == "deterministic" else Raft(tmp_path)
    yield chosen
    if request.param == "raft":
        await asyncio.gather(*(node.shutdown() for node in chosen.nodes))


@pytest.fixture
def new_cluster(backend):
    """Return a factory: `await new_cluster(3, KvClient)` bootstraps 3 nodes and returns a client for each."""

    async def new_cluster(count: int, client: Callable[[Any], Any] = lambda node: node) -> list[Any]:
        nodes = [await backend.start() for _ in range(count)]
        await RaftControlClient(nodes[0]).init(InitRequest([backend.describe(node) for node in nodes]))
        return [client(node) for node in nodes]

    return new_cluster
