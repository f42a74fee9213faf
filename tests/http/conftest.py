"""Fixtures that start real nodes."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support.http.http_fakes import Connection
from tests.support.http.relay_node import RelayNode, relays
from tests.support.http.served_node import Nodes, ServedNode


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Nodes]:
    async with AsyncExitStack() as stack:
        yield Nodes(tmp_path, stack, monkeypatch)
        await Connection.close_all()


@pytest.fixture
async def node(nodes: Nodes) -> ServedNode:
    """Return a node with default settings and limits."""
    return await nodes.start()


start = pytest.fixture(relays, name="start")


@pytest.fixture
async def client(start) -> RelayNode:
    """Return a client of a pkarr relay with default settings."""
    return await start()
