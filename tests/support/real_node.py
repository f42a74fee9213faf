"""A complete single-node cluster in this process. It starts in 30 ms.

Tests use it through `aspen.api`, or through HTTP and DNS on loopback.
"""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

from aspen.api import KvClient
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.node import Node, bootstrap_node
from aspen.state.audit.table import AuditTable
from aspen.state.level import LEVEL, cluster_level
from tests.support.raft_timings import RAFT_TIMINGS
from tests.support.waiting import eventually

COOKIE = "7c1d-only-for-the-tests-of-aspen"
HOST = "127.0.0.1"


def config_of(folder: Path, dns: dict[str, Any] | None = None, **settings: Any) -> ClusterBootstrapConfig:
    """Build a node's configuration. `dns` contains the settings of the `dns_server` section."""
    usual = {"host": HOST, "http_addr": f"{HOST}:0", "quic_port": 0, "profile": "lan"}
    usual |= {} if "profile" in settings else RAFT_TIMINGS
    usual |= {"iroh": IrohConfig(enable_mdns=False)}
    usual |= {"dns_server": DnsServerConfig(**{"dns_port": 0, **(dns or {})})}
    return ClusterBootstrapConfig(data_dir=folder, **usual | settings)


@asynccontextmanager
async def real_node(folder: Path, **settings: Any) -> AsyncIterator[Node]:
    """Run a node, which is the leader when the block starts. Reuse the folder to restart it."""
    config = config_of(folder, **{"node_id": 1, "cookie": COOKIE, "init": True, **settings})
    async with await bootstrap_node(config) as node:
        await KvClient(node).scan("")
        yield node


async def level_raised(node: Node) -> None:
    """Wait until a new cluster has raised its feature level and has finished its startup writes."""

    def is_membership_audited() -> bool:
        with node.store.read() as txn:
            return AuditTable(node.store, txn).membership() is not None

    await eventually(lambda: cluster_level(node.settings) == LEVEL and is_membership_audited())
    await KvClient(node).scan("")  # the store has the entry a moment before the node counts it as applied


def url_of(node: Node) -> str:
    return "http://{}:{}".format(*node.http.address)


def set_limit(monkeypatch: Any, name: str, value: float) -> None:
    """Override a constant of `aspen.limits`, including in the modules that have imported it."""
    for module in [each for path, each in sys.modules.items() if path.startswith("aspen.")]:
        if name in vars(module):
            monkeypatch.setattr(module, name, value)


class NodeThread:
    """A node and the event loop that runs it in another thread."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.node: Node

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the node's event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(60)


@contextmanager
def node_in_thread(folder: Path, **settings: Any) -> Iterator[NodeThread]:
    """Run a `real_node` in a thread, for tests without an event loop such as those of the CLI."""
    running = NodeThread()
    started = real_node(folder, **settings)
    thread = threading.Thread(target=running.loop.run_forever, daemon=True)
    thread.start()
    try:
        running.node = running.run(started.__aenter__())
        try:
            yield running
        finally:
            running.run(started.__aexit__(None, None, None))
    finally:
        running.run(running.loop.shutdown_default_executor())
        running.loop.call_soon_threadsafe(running.loop.stop)
        thread.join()
        running.loop.close()
