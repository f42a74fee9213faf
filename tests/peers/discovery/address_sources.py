"""Run each address source in isolation, since a full node doesn't show what a single source does."""

import os
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock, patch

from aspen.base.tasks import start_task
from aspen.dns.client import DohDns, PlainDns
from aspen.identity import Identity
from aspen.peers.address_book import AddressBook
from aspen.peers.discovery import lookups, mdns
from aspen.peers.endpoint import Endpoint
from tests.support.waiting import eventually


class Discovered(dict):
    """Maps each discovered (endpoint ID, address) pair to the source that reported it."""

    def learn(self, endpoint_id: bytes, address: tuple[str, int], source: str) -> bool:
        is_new = (endpoint_id, address) not in self
        self[endpoint_id, address] = source
        return is_new

    async def by_dns(self, server, origin: str) -> bool:
        """Run a DNS lookup and return True if it found anything new. Record the probed hosts in `probed`."""
        probe = AsyncMock(return_value=True)
        is_new = await lookups.DnsDiscovery(server, [origin], list, self.learn, probe).poll()
        self.probed = [call.args[0] for call in probe.await_args_list]
        return is_new

    async def by_bootstrap(self, *places, dial_ms: int = 60_000) -> bool:
        endpoint = Endpoint(identity=Identity.generate(), cluster_secrets=None, address_book=AddressBook())
        await endpoint.start("127.0.0.1", 0)
        try:
            with patch("aspen.base.limits.NET_DIAL_MS", dial_ms):
                return await lookups.BootstrapHosts(places, endpoint, self.learn).poll()
        finally:
            await endpoint.close()


def dns_server(at: str | tuple[str, int]):
    return DohDns(at) if isinstance(at, str) else PlainDns([at])


def remembered(folder, *known: dict) -> dict:
    """Write each of `known` to the address cache in turn, and return what a restarted node reads."""
    before = lookups.AddressCache(folder)
    before.read()
    for addresses in known:
        before.write(addresses.items())
    return lookups.AddressCache(folder).read()


@asynccontextmanager
async def polling(sources, is_missing, found=lambda: None):
    """Run the lookup loop over `sources`, which are coroutine functions."""
    named = {str(number): source for number, source in enumerate(sources)}
    stop = start_task(lookups.poll_sources(named, is_missing, found), "lookups")
    try:
        yield
    finally:
        await stop()


class Beacon:
    """A node's mDNS responder and browser for the given topics, on loopback."""

    def __init__(self, stack, port: int, *topics: bytes) -> None:
        self.id = os.urandom(31) + b"\0"
        self.address = ("127.0.0.1", port)
        self.discovered = set()
        self.tag = mdns.cluster_tag(topics[0])
        book = Mock(add=lambda *entry: self.discovered.add(entry))
        stack.enter_context(patch.object(mdns, "MDNS_REFRESH_MS", 200))
        beacon = mdns.Mdns(self.id, lambda: topics, book, lambda: self.address)
        stack.push_async_callback(start_task(beacon.run(), "mdns"))

    async def wait_to_discover(self, other) -> None:
        await eventually(lambda: (other.id, other.address, "mdns") in self.discovered)
