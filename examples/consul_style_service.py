"""Build a Consul-style service registry from leases, a watch and a zone.

Each instance registers a key under a lease. A background task watches those keys and keeps the zone in sync,
and clients discover instances with SRV queries. An instance that stops renewing its lease, for any reason,
disappears from the registry and therefore from DNS.

Run it: `python examples/consul_style_service.py`
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import tempfile
from pathlib import Path

from dnslib import DNSRecord

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.client import NodeClient, NodeZones, Session
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.node import bootstrap_node

ZONE = "service.example"
SERVICES = b"services/"


async def register(client: NodeClient, service: str, instance: str, address: str, port: int) -> Session:
    """Register an instance. It stays registered as long as the returned session is alive."""
    session = await Session(client, ttl_ms=1_500).__aenter__()
    value = json.dumps({"address": address, "port": port}).encode()
    await client.kv_put(SERVICES + f"{service}/{instance}".encode(), value, lease=session.lease)
    return session


async def sync_zone(client: NodeClient, zones: NodeZones) -> None:
    """After every change, write an SRV RRset for each service and an A record for each instance.

    In production, elect one process to do this (see `aspen.client.Election`). Running it twice is harmless.
    """
    await zones.create({"name": ZONE, "nameservers": ["ns"], "records": [_rrset("ns", "A", "127.0.0.1")]})
    written: set[str] = set()
    async for _ in client.kv_watch(SERVICES):  # the first event arrives immediately, which fills the zone
        srv: dict[str, list[str]] = {}
        changes: list[dict[str, object]] = []
        for entry in (await client.kv_scan(SERVICES)).entries:
            service, instance = entry.key.removeprefix(SERVICES).decode().split("/")
            location = json.loads(entry.value)
            host = f"{instance}.{service}"
            changes.append({"op": "set", **_rrset(host, "A", location["address"])})
            srv.setdefault(f"_{service}._tcp", []).append(f"0 10 {location['port']} {host}")
        changes += [{"op": "set", **_rrset(name, "SRV", *data)} for name, data in srv.items()]
        names = {str(change["name"]) for change in changes}
        changes += [{"op": "delete", "name": name} for name in sorted(written - names)]
        if changes:
            await zones.change(ZONE, changes)
        written = names


def _rrset(name: str, rrtype: str, *data: str) -> dict[str, object]:
    return {"name": name, "type": rrtype, "ttl": 60, "data": list(data)}


async def lookup_instances(server: tuple[str, int], service: str) -> list[str]:
    """Query DNS as a client would, and return the `host:port` of each instance."""
    query = DNSRecord.question(f"_{service}._tcp.{ZONE}", "SRV")
    reply = DNSRecord.parse(await asyncio.to_thread(query.send, *server, timeout=5))
    return sorted(f"{str(record.rdata.target).rstrip('.')}:{record.rdata.port}" for record in reply.rr)


async def wait_for_instances(server: tuple[str, int], service: str, count: int) -> None:
    """Poll DNS until the service has exactly `count` instances, and print them."""
    async with asyncio.timeout(30):
        while True:
            instances = await lookup_instances(server, service)
            if len(instances) == count:
                break
            await asyncio.sleep(0.1)
    print(f"  {service}: {', '.join(instances) or 'no instances'}")


async def run(addr: str, dns: tuple[str, int]) -> None:
    async with NodeClient(addr) as client:
        sync_task = asyncio.create_task(sync_zone(client, NodeZones(client)))
        print("Two instances register:")
        first = await register(client, "web", "one", "192.0.2.1", 8001)
        second = await register(client, "web", "two", "192.0.2.2", 8002)
        await wait_for_instances(dns, "web", 2)

        print("The first crashes:")
        await first.abandon()
        await wait_for_instances(dns, "web", 1)

        print("The second shuts down cleanly:")
        await second.__aexit__(None, None, None)
        await wait_for_instances(dns, "web", 0)
        sync_task.cancel()
        await asyncio.gather(sync_task, return_exceptions=True)


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = ClusterBootstrapConfig(
            node_id=1,
            data_dir=Path(folder) / "node-1",
            cluster_secret=secrets.token_urlsafe(24),
            http_addr="127.0.0.1:0",
            dns_port=0,
            quic_port=0,
            dns_server=DnsServerConfig(),
            iroh=IrohConfig(enable_gossip=False, enable_mdns=False),
        )
        async with await bootstrap_node(config) as node:
            host, port = node.quic_address
            await RaftControlClient(node).init(InitRequest([ClusterNode(1, f"{host}:{port}")]))
            assert node.dns_address is not None
            await run("http://{}:{}".format(*node.http.address), node.dns_address)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)  # The node logs through `logging`. INFO shows more.
    asyncio.run(main())
