"""The sources of addresses, each alone: a whole node can't be made to show what one of them does."""

import os
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import AsyncMock, Mock, patch

from aspen.base.tasks import running
from aspen.discovery import lookups, mdns
from aspen.dns.client import DohDns, PlainDns
from aspen.net.probe_key import probe_key
from tests.support.net.peers import RAFT, until


class Found(dict):
    """Who told of a node's address."""

    def learn(self, endpoint_id: bytes, address: tuple[str, int], source: str) -> bool:
        is_new = (endpoint_id, address) not in self
        self[endpoint_id, address] = source
        return is_new

    async def by_dns(self, server, origin: str) -> bool:
        """Whether there is something new. `probed` has the hosts that would be asked for their keys."""
        probe = AsyncMock(return_value=True)
        is_new = await lookups.DnsDiscovery(server, [origin], list, self.learn, probe).look()
        self.probed = [call.args[0] for call in probe.await_args_list]
        return is_new

    async def by_bootstrap(self, *places, dial_ms: int = 60_000) -> bool:
        probe = partial(probe_key, alpn=RAFT)
        with patch("aspen.net.probe_key.NET_DIAL_MS", dial_ms):
            return await lookups.Bootstrap(places, probe, set, b"", self.learn).look()


def dns_server(at: str | tuple[str, int]):
    return DohDns(at) if isinstance(at, str) else PlainDns([at])


def remembered(folder, *known: dict) -> dict:
    """What a node finds at its start, after one that started and knew each of these in turn."""
    before = lookups.Remembered(folder)
    before.read()
    for addresses in known:
        before.write(addresses.items())
    return lookups.Remembered(folder).read()


@asynccontextmanager
async def asking(sources, is_missing, found=lambda: None):
    """Each of the `sources` is a coroutine function, and is called when a node would ask it."""
    named = {str(number): source for number, source in enumerate(sources)}
    stop = running(lookups.keep_looking(named, is_missing, found), "lookups")
    try:
        yield
    finally:
        await stop()


class Beacon:
    """Multicast DNS of a node with these topics, on loopback."""

    def __init__(self, stack, port: int, *topics: bytes) -> None:
        self.id, self.address, self.told = os.urandom(31) + b"\0", ("127.0.0.1", port), set()
        self.tag, book = mdns.cluster_tag(topics[0]), Mock(add=lambda *entry: self.told.add(entry))
        stack.enter_context(patch.object(mdns, "MDNS_REFRESH_MS", 200))
        beacon = mdns.Mdns(self.id, lambda: topics, book, lambda: self.address)
        stack.push_async_callback(running(beacon.run(), "mdns"))

    async def finds(self, other) -> None:
        await until(lambda: (other.id, other.address, "mdns") in self.told)
