"""Discover an iroh endpoint's addresses from nothing but its endpoint ID.

An endpoint signs its addresses as `_iroh` TXT records under its public key, and publishes them to a pkarr
relay. A peer that wants to connect resolves them through that relay, or through any DNS server that serves
the key's records. Here, one embedded node plays both roles. `PkarrRelayClient` and `PlainDns` also work with
other servers, including iroh's.

Run it: `python examples/iroh_discovery.py`
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import tempfile
import time
from pathlib import Path

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.dns.client import PlainDns
from aspen.identity import Identity
from aspen.node import bootstrap_node
from aspen.pkarr.client import DnsSource, PkarrRelayClient, Publisher, Resolver
from aspen.pkarr.core.records import EndpointInfo


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = ClusterBootstrapConfig(
            node_id=1,
            data_dir=Path(folder) / "node-1",
            cluster_secret=secrets.token_urlsafe(24),
            http_addr="127.0.0.1:0",
            dns_port=0,
            quic_port=0,
            dns_server=DnsServerConfig(origin="endpoints.example"),
            iroh=IrohConfig(enable_gossip=False, enable_mdns=False),
        )
        async with await bootstrap_node(config) as node:
            host, port = node.quic_address
            member = ClusterNode(1, f"{host}:{port}")
            await RaftControlClient(node).init(InitRequest(initial_members=[member]))
            assert node.dns_address is not None
            http_host, http_port = node.http.address
            async with PkarrRelayClient(f"http://{http_host}:{http_port}/pkarr") as relay:
                await publish_and_resolve(relay, DnsSource("endpoints.example", PlainDns([node.dns_address])))


async def publish_and_resolve(relay: PkarrRelayClient, dns: DnsSource) -> None:
    identity = Identity.generate()  # call `identity.save(path)` to keep it
    info = EndpointInfo(addresses=(("192.0.2.1", 7300),), relay_urls=("https://relay.example./",))

    publisher = Publisher(identity, [relay], lambda: info.records(), wall_us=lambda: time.time_ns() // 1_000)
    publisher.start()  # publishes now, and again every ten minutes
    async with asyncio.timeout(10):
        await publisher.wait_published()
    print(f"Endpoint {identity.z32} has published its addresses")

    relay_resolver = Resolver([relay])
    dns_resolver = Resolver([], [dns])
    result = await relay_resolver.resolve(identity.endpoint_id)
    print(f"By relay: {result.info}, verified: {result.verified}")
    result = await dns_resolver.resolve(identity.endpoint_id)
    print(f"By DNS: {result.info}, verified: {result.verified}")

    info = EndpointInfo(addresses=(("198.51.100.7", 7300),))
    publisher.changed()  # republishes with the new address
    async with asyncio.timeout(10):
        while result.info != info:
            await asyncio.sleep(0.05)
            result = await dns_resolver.resolve(identity.endpoint_id)
    print(f"After the address changed, by DNS: {result.info}")
    await publisher.close()


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)  # The node logs through `logging`. INFO shows more.
    asyncio.run(main())
