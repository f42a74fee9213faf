"""Whole nodes in this process, on loopback."""

import asyncio
from pathlib import Path

import pytest
from stations import until

from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.node import Node, bootstrap_node

COOKIE = "joining-7c1d-only-for-these-tests"
HOST = "127.0.0.1"


class Nodes:
    """Each has a name, which is that of its folder."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.started: list[Node] = []
        self.said: dict[str, list[str]] = {}
        """What they reported while they joined."""

    async def start(self, name: str, **settings) -> Node:
        usual = {"host": HOST, "http_addr": f"{HOST}:0", "quic_port": 0, "profile": "lan"}
        usual |= {"iroh": IrohConfig(enable_mdns=False), "dns_server": DnsServerConfig(enable=False)}
        config = ClusterBootstrapConfig(data_dir=self.base / name, **usual | settings)
        self.started.append(await bootstrap_node(config, on_join=self.said.setdefault(name, []).append))
        return self.started[-1]

    async def found(self, name: str, **settings) -> Node:
        node = await self.start(name, node_id=1, cookie=COOKIE, init=True, **settings)
        await until(lambda: node.consensus.leader_id, "it leads")
        return node

    async def says(self, name: str, text: str) -> None:
        await until(lambda: any(text in line for line in self.said.get(name, ())), f"{name} says {text}")

    def copy_key(self, of: str, to: str) -> None:
        (self.base / to).mkdir()
        (self.base / to / "identity.key").write_text((self.base / of / "identity.key").read_text())


@pytest.fixture
async def nodes(tmp_path):
    made = Nodes(tmp_path)
    yield made
    await asyncio.gather(*(node.shutdown() for node in made.started))


def voters(node: Node) -> tuple[int, ...]:
    return node.consensus.roster.conf_state.voters


def power_fails(*_: object) -> None:
    raise OSError("the power fails")
