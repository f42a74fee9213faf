"""Use a public key as a domain name: sign records, publish them over HTTP and query them over DNS.

Only the holder of the private key can sign new records for the name, regardless of who runs the server.

Run it: `python examples/pkarr_dns.py`
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import tempfile
import time
from pathlib import Path

import aiohttp
from dnslib import DNSRecord

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.identity import Identity
from aspen.node import bootstrap_node
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message

ORIGIN = "keys.example"


def sign_records(identity: Identity, *records: str) -> SignedPacket:
    """Build and sign a packet. The records are in zone file syntax, with names relative to the key."""
    message = build_message(identity.endpoint_id, records)
    return SignedPacket.sign(identity, message, timestamp_us=time.time_ns() // 1_000)


async def resolve(server: tuple[str, int], name: str, rrtype: str) -> str:
    """Query a DNS server. Return the record data, or the RCODE if there are no records."""
    query = DNSRecord.question(name, rrtype)
    reply = DNSRecord.parse(await asyncio.to_thread(query.send, *server, timeout=5))
    return ", ".join(str(record.rdata) for record in reply.rr) or reply.get_rcode_name()


async def publish_and_query(relay: str, dns: tuple[str, int]) -> None:
    identity = Identity.generate()
    website = f"www.{identity.z32}.{ORIGIN}"

    async def put(http: aiohttp.ClientSession, packet: SignedPacket) -> int:
        async with http.put(f"{relay}/{identity.z32}", data=packet.payload) as response:
            return response.status

    async with aiohttp.ClientSession() as http:
        first = sign_records(identity, "www 300 A 192.0.2.1", "@ 300 TXT hello")
        print(f"PUT: {await put(http, first)}")
        print(f"{website} A: {await resolve(dns, website, 'A')}")
        print(f"TXT at the apex: {await resolve(dns, f'{identity.z32}.{ORIGIN}', 'TXT')}")

        print(f"PUT of newer records: {await put(http, sign_records(identity, 'www 300 A 192.0.2.2'))}")
        # DNS serves the new records as soon as the PUT has returned.
        print(f"{website} A: {await resolve(dns, website, 'A')}")
        print(f"PUT of the older records again: {await put(http, first)}")

        forged = bytearray(sign_records(identity, "www 300 A 203.0.113.66").payload)
        forged[-1] ^= 1
        async with http.put(f"{relay}/{identity.z32}", data=bytes(forged)) as response:
            print(f"PUT of a forged packet: {response.status}, {(await response.json())['error']}")


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = ClusterBootstrapConfig(
            node_id=1,
            data_dir=Path(folder) / "node-1",
            cluster_secret=secrets.token_urlsafe(24),
            http_addr="127.0.0.1:0",
            dns_port=0,
            quic_port=0,
            dns_server=DnsServerConfig(origin=ORIGIN),
            iroh=IrohConfig(enable_gossip=False, enable_mdns=False),
        )
        async with await bootstrap_node(config) as node:
            host, port = node.quic_address
            await RaftControlClient(node).init(InitRequest([ClusterNode(1, f"{host}:{port}")]))
            assert node.dns_address is not None
            await publish_and_query("http://{}:{}/pkarr".format(*node.http.address), node.dns_address)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)  # The node logs through `logging`. INFO shows more.
    asyncio.run(main())
