"""Real endpoints on loopback, and strangers."""

from contextlib import AsyncExitStack

import pytest
from aioquic.asyncio import connect
from stations import Station, Stranger, no_such_host, nowhere  # noqa: F401  fixtures

from aspen.net.endpoint import ALPN_RAFT
from aspen.net.quic_internals import dialler_configuration


@pytest.fixture
async def station(monkeypatch):
    """Starts a `Station`. No handshake and no idle connection is given up before a test's own time is."""
    monkeypatch.setattr("aspen.limits.NET_DIAL_MS", 120_000)
    monkeypatch.setattr("aspen.limits.NET_HANDSHAKE_MS", 120_000)
    async with AsyncExitStack() as stack:

        async def start(node_id: int, *, host: str = "127.0.0.1", port: int = 0, **settings) -> Station:
            new = Station(node_id, **settings)
            new.address = await new.endpoint.start(host, port)
            stack.push_async_callback(new.endpoint.close)
            return new

        yield start


@pytest.fixture
async def a(station):
    return await station(1)


@pytest.fixture
async def b(station):
    return await station(2)


@pytest.fixture
async def stranger():
    """Connects a `Stranger` to a station; TLS is finished, nothing else."""
    async with AsyncExitStack() as stack:

        async def dial(target: Station, alpn: str = ALPN_RAFT) -> Stranger:
            connecting = connect(*target.address, configuration=dialler_configuration(alpn, 60, 1200))
            return Stranger(await stack.enter_async_context(connecting), target)

        yield dial
