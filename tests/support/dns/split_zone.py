"""A zone whose TXT record at `www` names the view that it comes from."""

from collections.abc import AsyncIterator, Sequence

import dns.message

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.node import Node

WWW = "www.example.com."
ZONE = """$TTL 300
@ SOA ns1 hostmaster 1 3600 600 604800 300
@ NS ns1
ns1 A 192.0.2.1
www TXT public
"""


async def chunks(text: str) -> AsyncIterator[bytes]:
    yield text.encode()


def admin_url(node: Node) -> str:
    _, port = node.http.admin_address
    return f"http://127.0.0.1:{port}"


async def add_split_zone(node: Node, networks: Sequence[str]) -> None:
    """Create `example.com`, and a variant of it for the view `internal`."""
    async with NodeClient(admin_url(node), token=node.config.admin_token) as client:
        zones = NodeZones(client)
        await zones.set_view("internal", networks=networks)
        await zones.import_zone("example.com", chunks(ZONE))
        await zones.import_zone("example.com..internal", chunks(ZONE.replace("public", "internal")))


def view_of(reply: dns.message.Message) -> str:
    return reply.answer[0][0].strings[0].decode()
