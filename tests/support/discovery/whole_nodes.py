"""Run complete nodes in this process, on loopback."""

import asyncio
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from aspen.base.telemetry.logs import redact
from aspen.config.joined import JOINED_FILE
from aspen.node import Node, bootstrap_node
from tests.support.real_node import COOKIE, config_of, settled
from tests.support.waiting import eventually


class JoiningNodes:
    """Starts nodes, each named after its data directory. `progress` collects their join messages."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.started = []
        self.progress = {}

    async def start(self, name: str, **settings) -> Node:
        config = config_of(self.base / name, **{"dns": {"enable": False}} | settings)
        self.started.append(await bootstrap_node(config, on_join=self.progress.setdefault(name, []).append))
        return self.started[-1]

    async def try_join_once(self, name: str, **settings) -> Node:
        with patch("aspen.node.join.JOIN_TIMEOUT_MS", 0):
            return await self.start(name, **settings)

    async def bootstrap(self, name: str, **settings) -> Node:
        """Found a cluster, without first looking for an existing one."""
        with patch("aspen.node.bootstrap.INIT_SEARCH_MS", 0):
            node = await self.start(name, node_id=1, cookie=COOKIE, init=True, **settings)
        await settled(node)
        return node

    async def wait_for_progress(self, name: str, text: str) -> None:
        await eventually(
            lambda: any(text in line for line in self.progress.get(name, ())), f"{name} reports {text}"
        )

    def copy_key(self, of: str, to: str) -> None:
        (self.base / to).mkdir()
        (self.base / to / "identity.key").write_text((self.base / of / "identity.key").read_text())


@pytest.fixture
async def nodes(tmp_path):
    cluster = JoiningNodes(tmp_path)
    yield cluster
    await asyncio.gather(*(node.shutdown() for node in cluster.started))


@pytest.fixture
def fast_replacement(monkeypatch):
    """Allow unreachable voters to be replaced within seconds."""
    monkeypatch.setattr("aspen.config.cluster.REPLACE_AFTER_MIN_S", 1)
    monkeypatch.setattr("aspen.cluster.replacement.REPLACE_ANNOUNCE_MS", 500)
    monkeypatch.setattr("aspen.cluster.replacement.VoterReplacement.interval_ms", 100)


def voters(node: Node) -> tuple[int, ...]:
    return node.consensus.roster.conf_state.voters


def tracked_peers(node: Node) -> tuple[set[bytes], int]:
    """Return the node's gossip contacts and the number of ticket clients that it tracks."""
    return node.discovery._contacts(), len(node.join_server._ticket_clients)


def is_kept_out_of_logs(secret: str) -> bool:
    return secret not in redact(f"what it was told is {secret}")


def crash_before_join_is_saved():
    """Return a context in which a node crashes just before it saves its joined file."""

    def fail(source, target, replace=os.replace) -> None:
        if Path(target).name == JOINED_FILE:
            raise OSError("the power fails")
        replace(source, target)

    return patch("os.replace", fail)
