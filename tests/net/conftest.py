"""Real endpoints on loopback, and strangers."""

from functools import partial

import pytest

from tests.support.net.peers import Station, Stranger, no_such_host, nowhere, stack  # noqa: F401  fixtures


@pytest.fixture
def station(stack, monkeypatch):  # noqa: F811
    """Starts a `Station`. No handshake and no idle connection is given up before a test's own time is."""
    monkeypatch.setattr("aspen.limits.NET_DIAL_MS", 120_000)
    monkeypatch.setattr("aspen.limits.NET_HANDSHAKE_MS", 120_000)

    def start(node_id: int, *, host: str = "127.0.0.1", port: int = 0, **settings):
        return stack.enter_async_context(Station(node_id, **settings).at(host, port))

    return start


@pytest.fixture
async def a(station):
    return await station(1)


@pytest.fixture
async def b(station):
    return await station(2)


@pytest.fixture
def stranger(stack):  # noqa: F811
    return partial(Stranger.dials, stack)
