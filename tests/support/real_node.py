"""A complete single-node cluster in this process.

Tests use it through `aspen.api`, or through HTTP and DNS on loopback.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import msgspec

from aspen.api import KvClient
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.nameserver.cookie_secret import CookieSecretRotation
from aspen.node import Node, bootstrap_node
from tests.support.overrides import modules_with
from tests.support.settling import Report, Settling, Stored
from tests.support.waiting import eventually

COOKIE = "7c1d-only-for-the-tests-of-aspen"
HOST = "127.0.0.1"


def config_of(folder: Path, dns: dict[str, Any] | None = None, **settings: Any) -> ClusterBootstrapConfig:
    """Build a node's configuration. `dns` contains the settings of the `dns_server` section."""
    usual = {"host": HOST, "http_addr": f"{HOST}:0", "quic_port": 0}
    usual |= {"iroh": IrohConfig(enable_mdns=False)}
    usual |= {"dns_server": DnsServerConfig(**{"dns_port": 0, **(dns or {})})}
    return ClusterBootstrapConfig(data_dir=folder, **usual | settings)


@asynccontextmanager
async def real_node(folder: Path, *, settle: bool = True, **settings: Any) -> AsyncIterator[Node]:
    """Run a node, which has settled when the block starts. Reuse the folder to restart it.

    A test that examines startup passes `settle=False`, and gets the node as soon as it is the leader.
    """
    config = config_of(folder, **{"node_id": 1, "cookie": COOKIE, "init": True, **settings})
    async with await bootstrap_node(config) as node:
        await KvClient(node).scan("")
        if settle:
            await settled(node)
        yield node


async def settled(*nodes: Node) -> None:
    """Wait until the cluster of these nodes has settled, as `settling.py` defines it."""
    await eventually(Settling(nodes, _report))


def _report(node: Node) -> Report | None:
    if not node.health.health().ready:
        return None
    stored = Stored.read(node.store, node.node_id)
    if not stored.has_cookie_secret:
        _wake_leader_task(node, CookieSecretRotation.name)  # Its first run would be due after a second.
    status = msgspec.to_builtins(node.status_source.status())
    has_published = stored.incarnation == node._membership.process.incarnation
    return Report(status, stored, has_published)


def _wake_leader_task(node: Node, name: str) -> None:
    runner = node.leader_task_runner
    for supervised in runner._supervised:
        if supervised.task.name == name:
            runner.wake(supervised.task)


def url_of(node: Node) -> str:
    return "http://{}:{}".format(*node.http.address)


def set_limit(monkeypatch: Any, name: str, value: float) -> None:
    """Override a limit, wherever it is defined, and in the modules that have imported it."""
    for module in modules_with(name):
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
