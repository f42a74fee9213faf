"""Fixtures that start real nodes."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from tests.support.http.node_factory import NodeFactory, node_factory
from tests.support.node_handle import NodeHandle


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeFactory]:
    async with node_factory(tmp_path, monkeypatch) as factory:
        yield factory


@pytest.fixture
async def empty_node(nodes: NodeFactory) -> NodeHandle:
    """Return a node with default settings and limits."""
    return await nodes.start()


@pytest.fixture
def start(nodes: NodeFactory) -> Callable[..., Awaitable[NodeHandle]]:
    """Return a function that starts a pkarr relay with the given `[pkarr]` settings."""
    return nodes.start_relay


@pytest.fixture
async def client(nodes: NodeFactory) -> NodeHandle:
    """Return a client of a pkarr relay with default settings."""
    return await nodes.start_relay()
