"""Whole nodes in this process, on loopback."""

import asyncio
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from aspen.config.joined import JOINED_FILE
from aspen.node import Node, bootstrap_node
from aspen.telemetry.logs import redact
from tests.support.net.peers import until
from tests.support.state.real_node import COOKIE, config_of


class Nodes:
    """Each has a name, which is that of its folder; `said` has what they reported while they joined."""

    def __init__(self, base: Path) -> None:
        self.base, self.started, self.said = base, [], {}

    async def start(self, name: str, **settings) -> Node:
        config = config_of(self.base / name, **{"dns": {"enable": False}} | settings)
        self.started.append(await bootstrap_node(config, on_join=self.said.setdefault(name, []).append))
        return self.started[-1]

    async def asks_once(self, name: str, **settings) -> Node:
        with patch("aspen.node.join.JOIN_TRY_MS", 0):
            return await self.start(name, **settings)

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


@pytest.fixture
def impatient(monkeypatch):
    """Silent voters may be replaced within seconds."""
    monkeypatch.setattr("aspen.limits.REPLACE_AFTER_MIN_S", 1)
    monkeypatch.setattr("aspen.limits.REPLACE_TELL_MS", 500)
    monkeypatch.setattr("aspen.cluster.replacement.VoterReplacement.interval_ms", 100)


def voters(node: Node) -> tuple[int, ...]:
    return node.consensus.roster.conf_state.voters


def remembers(node: Node) -> tuple[set[bytes], int]:
    """Whom it would gossip with, and for how many strangers it keeps a deadline."""
    return node.discovery._contacts(), len(node.join_server._ticket_clients)


def is_kept_out_of_logs(secret: str) -> bool:
    return secret not in redact(f"what it was told is {secret}")


def power_fails():
    """Within the block, just before a node has it in writing that it has joined."""

    def fail(source, target, replace=os.replace) -> None:
        if Path(target).name == JOINED_FILE:
            raise OSError("the power fails")
        replace(source, target)

    return patch("os.replace", fail)
