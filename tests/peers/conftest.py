"""Fixtures for real endpoints on loopback and for raw QUIC clients."""

from functools import partial

import pytest

from tests.support.discovery.whole_nodes import nodes  # noqa: F401  a fixture
from tests.support.net.peers import Peer, RawQuicClient, no_such_host, nowhere, stack  # noqa: F401  fixtures


@pytest.fixture
def start_peer(stack, monkeypatch):  # noqa: F811
    """Return a function that starts a test peer, with timeouts long enough never to fire during a test."""
    monkeypatch.setattr("aspen.base.limits.NET_DIAL_MS", 120_000)
    monkeypatch.setattr("aspen.peers.connection.NET_HANDSHAKE_MS", 120_000)

    def start(node_id: int, *, host: str = "127.0.0.1", port: int = 0, **settings):
        return stack.enter_async_context(Peer(node_id, **settings).at(host, port))

    return start


@pytest.fixture
async def a(start_peer):
    return await start_peer(1)


@pytest.fixture
async def b(start_peer):
    return await start_peer(2)


@pytest.fixture
def raw_client(stack):  # noqa: F811
    return partial(RawQuicClient.dial, stack)
