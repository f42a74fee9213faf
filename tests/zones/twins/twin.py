"""One of the two clusters of the twin test, with the servers around it. Everything is on loopback."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.message
import dns.name
import dns.rcode
import dns.tsig
import msgspec

from aspen.config import HttpsConfig
from aspen.node.notifications import NodeNotifications
from aspen.zones.primary.catalog import CatalogTask
from tests.support.dns.forwarding import ScriptedResolver
from tests.support.dns.scripted_primary import answer_with, scripted, small_zone
from tests.support.e2e.ports import free_port
from tests.support.http.http_fakes import Answer, Client
from tests.support.node_handle import quiet_node
from tests.support.real_node import HOST
from tests.support.state.zone_helpers import follow_aliases
from tests.support.waiting import eventually

OFFICE = "127.1.0.0/16"
INTERNAL = [OFFICE, "!127.1.9.0/24"]
PROXY = "127.1.0.2"
BALANCER = "127.1.0.3"
INSIDER = "127.1.0.7"
GUEST = "127.1.9.7"
"""It may use forwarding, but is in no view."""
OUTSIDER = "127.2.0.7"

ADMIN_TOKEN = "the-admin-token-of-the-twins"
TSIG_SECRET = "dGhpcnR5LXR3byBieXRlcyBmb3IgdGhlIHR3aW5zISE="
KEYS = {name: dns.tsig.Key(name, TSIG_SECRET) for name in ("outside", "inside", "rotated")}
BROKEN_TARGET = "broken.public."
TIMEOUT_S = 30


class PublicResolver(ScriptedResolver):
    def respond(self, query: dns.message.Message) -> dns.message.Message:
        response = super().respond(query)
        if str(query.question[0].name) == BROKEN_TARGET:
            response.set_rcode(dns.rcode.SERVFAIL)
        return response


class PublicSecondary(asyncio.DatagramProtocol):
    """Acknowledges NOTIFY messages, and records their zones."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.address = "{}:{}".format(*transport.get_extra_info("sockname"))
        self.notified: set[str] = set()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        message = dns.message.from_wire(data, keyring=KEYS["outside"])
        self.notified.add(str(message.question[0].name))
        self.transport.sendto(dns.message.make_response(message).to_wire(), addr)


class Twin:
    """Its leader tasks run only in `settle`, so that both twins are observed at the same point."""

    def __init__(self) -> None:
        self.resolver = PublicResolver()
        self.internal_resolver = ScriptedResolver()
        self.secondary = PublicSecondary()
        self.is_primary_broken = False
        self.token = ""
        """A token for the public zones alone."""
        self.monitor_token = ""
        """A token that reads only `cluster`."""
        self.queries_token = ""
        """A token for the queries of the public zones that have variants in the other twin."""
        self.serials: dict[str, int] = {}
        """The serials of the public zones after the last public operation, from which IXFR starts."""

    async def start(self, stack: AsyncExitStack, folder: Path, origins: list[str]) -> None:
        await self.resolver.start(stack)
        await self.internal_resolver.start(stack)
        self.primary = await stack.enter_async_context(scripted(self._answer_as_primary))
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(lambda: self.secondary, (OUTSIDER, 0))
        stack.callback(transport.close)
        self.tls_port = free_port()
        dns_settings = {
            "workers": 0,
            "origins": origins,
            "https_config": HttpsConfig(host=HOST, port=0, dot_port=self.tls_port, doq_port=self.tls_port),
            "forward_for": [OFFICE],
            "resolvers": [self.resolver.address],
            "alias_outside": True,
        }
        running = quiet_node(
            folder,
            dns=dns_settings,
            admin_addr=f"{HOST}:0",
            admin_token=ADMIN_TOKEN,
            trusted_proxies=[PROXY],
            proxy_from=[BALANCER],
            check_local=True,
        )
        self.handle = await stack.enter_async_context(running)
        self.node = self.handle.node
        for part in self.node.parts.all:
            if isinstance(part, NodeNotifications):
                await part.close()  # Like the leader tasks, it would write at any time. Its routes remain.
        self.dns_port = self.node.dns_address[1]
        self._admin = Client(self.handle.admin_address)
        stack.push_async_callback(self._admin.close)

    async def _answer_as_primary(self, query: bytes, reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
        async for message in small_zone(query, reader):
            yield answer_with(query, [], dns.rcode.REFUSED) if self.is_primary_broken else message

    async def attempt(self, method: str, path: str, body: Any = None) -> Answer:
        """Send a request as the administrator."""
        encoded = None if body is None else msgspec.json.encode(body)
        return await self._admin.request(method, path, encoded, Authorization=f"Bearer {ADMIN_TOKEN}")

    async def admin(self, method: str, path: str, body: Any = None) -> Any:
        """Like `attempt`, but the request must succeed."""
        response = await self.attempt(method, path, body)
        assert response.status < 300, (method, path, body, response.body)
        return response.json

    async def exchange(self, message: dns.message.Message, source: str) -> dns.message.Message:
        return await dns.asyncquery.tcp(message, HOST, TIMEOUT_S, self.dns_port, source)

    async def settle(self) -> None:
        """Update the ALIAS records and the catalog, and wait until all NOTIFY messages are answered."""
        node = self.node
        await follow_aliases(self.handle)
        assert not await CatalogTask(node.zone_changes, unlisted=set).run(node.clock.wall_ms(), 0)
        node.dns.notifier._notify_changed_zones()
        await eventually(lambda: not node.dns.notifier._tasks, "the secondary is notified")


@asynccontextmanager
async def running_twin(folder: Path, origins: list[str]) -> AsyncIterator[Twin]:
    async with AsyncExitStack() as stack:
        twin = Twin()
        await twin.start(stack, folder, origins)
        yield twin
