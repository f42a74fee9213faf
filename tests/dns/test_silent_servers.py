"""Every DNS client tries a silent server last, whichever of them has met the silence."""

from contextlib import AsyncExitStack

import pytest

from tests.dns.silent_servers import CountingServer, look_up


@pytest.fixture
async def servers():
    pair = CountingServer(is_silent=True), CountingServer(is_silent=False)
    async with AsyncExitStack() as stack:
        for server in pair:
            await server.start(stack)
        yield pair


@pytest.mark.parametrize(
    ("earlier", "later", "is_asked_again"),
    [("tcp", "tcp", False), ("udp", "forwarder", False), ("forwarder", "udp", False), ("tcp", "udp", True)],
)
async def test_silence_is_remembered_for_each_transport(servers, earlier, later, is_asked_again):
    first, _second = servers
    await look_up(earlier, *servers)
    first.is_silent = False
    first.queries = 0
    await look_up(later, *servers)
    assert bool(first.queries) == is_asked_again


async def test_server_regains_its_place_by_responding(servers):
    first, _second = servers
    await look_up("udp", *servers)
    first.is_silent = False
    await look_up("udp", first)
    await look_up("udp", *servers)
    assert first.queries == 3


async def test_silence_expires(servers, monkeypatch):
    monkeypatch.setattr("aspen.dns.silence.DNS_SILENT_SERVER_MS", 0)
    first, _second = servers
    await look_up("udp", *servers)
    first.is_silent = False
    await look_up("udp", *servers)
    assert first.queries == 2
