"""A node with nested views that forwards for its inside clients, and the servers that it forwards to."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.message

from tests.support.dns.forwarding import ScriptedResolver
from tests.support.node_handle import NodeHandle, quiet_node
from tests.support.state.zone_helpers import NS1, follow_aliases, op

NETWORKS = {"dev": "127.1.9.0/24", "internal": "127.1.0.0/16", "guest": "127.2.0.0/16"}
DEV = "127.1.9.7"
INTERNAL = "127.1.0.7"
GUEST = "127.2.0.7"
OUTSIDER = "127.3.0.7"
"""The only client that may not use forwarding."""


def publish(server: ScriptedResolver, text: str) -> None:
    server.records = ScriptedResolver(text).records


class SplitSite:
    def __init__(self, node: NodeHandle, resolver: ScriptedResolver, directory: ScriptedResolver) -> None:
        self.node = node
        self.resolver = resolver
        self.directory = directory
        """The server of all forwarding rules."""
        self._now_s = 0

    async def send(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        response = await self.node.send(method, f"/v1/{path}", body, **headers)
        assert response.status < 300, response.json
        return response.json

    async def create(self, zone: str, **settings: Any) -> None:
        await self.send(
            "POST", "zones", {"name": zone, "nameservers": ["ns1"], "records": [NS1], "settings": settings}
        )

    async def set(self, zone: str, record: str) -> list[str]:
        """Set a record such as `www A 192.0.2.1`, and return the rules of the warnings."""
        result = await self.send("POST", f"zones/{zone}/records", {"changes": [op("set", *record.split())]})
        return [warning["rule"] for warning in result.get("warnings", ())]

    async def forward(self, suffix: str, view: str = "") -> None:
        await self.send(
            "POST", "forwards", {"suffix": suffix, "view": view, "servers": [self.directory.address]}
        )

    async def settle(self) -> None:
        """Run the ALIAS tasks until chains of lookups have been followed, and grace periods are over."""
        for _ in range(6):
            self._now_s += 4_000
            await follow_aliases(self.node, self._now_s)

    async def ask(self, client: str, name: str) -> dns.message.Message:
        host, port = self.node.dns_address
        return await dns.asyncquery.udp(dns.message.make_query(name, "A"), host, 30, port, client)

    async def address(self, client: str, name: str) -> str:
        return address_in(await self.ask(client, name))

    async def findings(self, zone: str, **headers: str) -> list[dict[str, str]]:
        """Return the zone check's findings about ALIAS records."""
        checked = await self.send("GET", f"zones/{zone}/check", **headers)
        return [finding for finding in checked["findings"] if finding["type"] == "ALIAS"]

    async def explain(self, client: str, name: str) -> Any:
        return await self.send("GET", f"query-as?address={client}&name={name}")


def address_in(response: dns.message.Message) -> str:
    return " ".join(str(rdata) for rrset in response.answer if rrset.rdtype.name == "A" for rdata in rrset)


@asynccontextmanager
async def split_site(folder: Path, **dns_settings: Any) -> AsyncIterator[SplitSite]:
    async with AsyncExitStack() as stack:
        resolver = ScriptedResolver("")
        directory = ScriptedResolver("")
        await resolver.start(stack)
        await directory.start(stack)
        settings = {
            "resolvers": [resolver.address],
            "alias_outside": True,
            "forward_for": list(NETWORKS.values()),
            "origins": ["aspen.test"],
        }
        node = await stack.enter_async_context(quiet_node(folder, dns=settings | dns_settings))
        site = SplitSite(node, resolver, directory)
        for view, network in NETWORKS.items():
            await site.send("PUT", f"views/{view}", {"networks": [network]})
        yield site
