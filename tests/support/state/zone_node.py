"""A complete node for zone tests, with HTTP and DNS clients and hooks on its proposals."""

import asyncio
import itertools
from base64 import b64encode
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from json import dumps
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import dns.asyncquery
import dns.message
import dns.tsig

from aspen.api import ZoneClient
from aspen.base.tasks import Pace
from aspen.cluster.proposer import ProposalCheck
from aspen.errors import LevelTooLow
from aspen.node import Node
from aspen.node.zones import alias_resolver
from aspen.state.level import CLUSTER_SETTING, LEVEL, LEVELS, MEMBER_SETTING
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.zones.commands import Author, ChangeChannel, ZoneAttributed
from aspen.state.zones.history import ZoneHistory
from aspen.zones.edit.alias_updater import AliasUpdater
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.history_expiry import HistoryExpiry
from aspen.zones.primary.catalog import CatalogTask
from aspen.zones.routes.conflicts import check_expected
from tests.support.http.http_fakes import Answer, Client
from tests.support.real_node import level_raised, real_node

ZONE = "/v1/zones/example.com"
NS1 = {"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}
KEYRING = dns.tsig.Key("transfer.example.", bytes(range(32)))
OPEN = {"transfer_acl": ("127.0.0.0/8",), "update_acl": ("127.0.0.0/8",)}
HEAD = "$TTL 300\n@ SOA ns1 h {} 3600 600 86400 300\n@ NS ns1\n@ NS ns2.elsewhere.example.\nns1 A 192.0.2.1\n"


class ZoneNode:
    """A node that runs periodic leader tasks only on request."""

    level = LEVEL
    instead: Any = None
    """If set, this is called with the commands instead of `propose`."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.zones = ZoneClient(node)
        self.address = node.dns_address
        self.at = "{}:{}".format(*self.address)
        self.loop = asyncio.get_running_loop()
        self.commands = []
        self.propose = node.proposer.propose
        node.proposer.propose = self._watched
        node.proposer.barrier = self.barrier = AsyncMock(wraps=node.proposer.barrier)
        self.author = ZoneAuthor(node.zone_changes, Author("a test", ChangeChannel.PYTHON))
        self.term = 1
        """The term that the ALIAS tasks see. Raising it imitates an election."""
        resolver = alias_resolver(node.config.dns_server)
        aliases = Aliases(LmdbSettings(node.consensus.store), node.proposer, lambda: node.dns.view, resolver)
        self.aliases = AliasUpdater(aliases, ZoneAuthor(node.zone_changes), lambda: self.term)

    async def _watched(self, command: Any) -> Any:
        if not type(command).__name__.startswith("Zone"):
            return await self.propose(command)
        if LEVELS.get(type(command), 1) > self.level:
            raise LevelTooLow(f"the cluster is at {self.level}")
        result = await (self.instead or self.propose)(command)
        self.commands.append(command.command if isinstance(command, ZoneAttributed) else command)
        return result

    async def lower_level(self, level: int) -> None:
        """Imitate a cluster with an older member."""
        # Nodes cache the highest level that they have seen, and raise the cluster's level when they can.
        self.node.cluster_proposer._check = ProposalCheck(self.node.consensus.store).check
        self.node.auditor.update_level = None
        for name in (MEMBER_SETTING.format(self.node.config.node_id), CLUSTER_SETTING):
            await self.propose(SettingPut(name, b"%d" % level))

    def before_next(self, kind: type, *changes: dict[str, Any]) -> None:
        """Make a competing change just before the next command of this type is proposed."""

        async def overtaken(command: Any) -> Any:
            if isinstance(command, kind):
                self.instead = None
                await self.change(*changes)
            return await self.propose(command)

        self.instead = overtaken

    def after_comparison(self, monkeypatch: Any, *changes: dict[str, Any]) -> None:
        """Make a competing change whenever a request's `expected` RRsets have been found to match."""

        async def overtaken(*arguments: Any) -> Any:
            result = await check_expected(*arguments)
            await self.change(*changes)
            return result

        monkeypatch.setattr("aspen.zones.routes.routes.check_expected", overtaken)

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the node's event loop from another thread."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(60)

    async def send(self, method: str, path: str, body: Any = None, **headers: str) -> Answer:
        client = Client(self.node.http.address)
        try:
            sent = dumps(body).encode() if type(body) is dict else body
            return await client.request(method, path, sent, **headers)
        finally:
            await client.close()

    async def get(self, path: str) -> Any:
        return (await self.send("GET", path)).json

    async def create(self, name: str = "example.com", **more: Any) -> Answer:
        new = {"name": name, "nameservers": ["ns1"], "records": [NS1], **more}
        return await self.send("POST", "/v1/zones", new)

    async def change(self, *changes: dict[str, Any], zone: str = ZONE) -> Answer:
        return await self.send("POST", zone + "/records", {"changes": changes})

    async def load(self, text: str = "", serial: int = 1, zone: str = "zone.example.", **given: Any) -> None:
        """Load a zone consisting of `HEAD` and the given text. By default it is open to loopback."""
        await self.zones.import_zone(zone, (HEAD.format(serial) + text).encode())
        await self.zones.configure(zone, **given or OPEN)
        self.commands.clear()

    async def add_key(self, name: str = "transfer.example", **more: Any) -> Answer:
        key = {"secret": b64encode(KEYRING.secret).decode(), **more}
        return await self.send("PUT", f"/v1/tsig-keys/{name}?replace=true", key)

    async def knows(self, name: str, secret: bytes | str, algorithm: str = "hmac-sha256") -> bool:
        """Return True if a query signed with this key gets a signed response."""
        query = dns.message.make_query(".", "SOA")
        query.use_tsig(dns.tsig.Key(name, secret, algorithm))
        with suppress(dns.tsig.PeerError):
            return (await dns.asyncquery.tcp(query, self.address[0], 30, self.address[1])).had_tsig
        return False

    async def datagram(self, wire: bytes, client: tuple[str, int] = ("127.0.0.1", 1)) -> bytes | None:
        """Return the reply to an UPDATE, NOTIFY, IXFR or signed message from any address, or None."""
        return await self.node.dns.primary.datagram(wire, client)

    def connections(self) -> int:
        """The node's DNS-over-TCP connections."""
        return len(self.node.dns.tcp.connections)

    async def follow_aliases(self, at_s: float = 0) -> int:
        """Run the ALIAS tasks as a leader of `at_s` seconds would, and return the number of zone commands."""
        before = len(self.commands)
        times_ms = (self.node.clock.wall_ms(), int(1_000 * at_s))
        assert not await self.aliases.local_task.run(*times_ms)
        if self.aliases.targets is not None:
            await self.aliases.targets.wait()
        assert not await self.aliases.external_task.run(*times_ms)
        return len(self.commands) - before

    def history(self, apex: bytes) -> ZoneHistory:
        return ZoneHistory(self.node.zones.store, apex)

    async def expire_history(self, days: float = 0) -> None:
        """Expire history as the leader would the given number of days from now."""
        now_ms = self.node.clock.wall_ms() + int(days * 86_400_000)
        duty = HistoryExpiry(self.node.proposer, self.node.zones.store, lambda life_ms: now_ms - life_ms)
        await duty.run(now_ms, 0)

    async def update_catalog(self) -> None:
        await CatalogTask(self.node.zone_changes, lambda: ()).run(0, 0)


async def watched(node: Node) -> ZoneNode:
    await node.leader_task_runner.stop()
    await level_raised(node)
    return ZoneNode(node)


@asynccontextmanager
async def zone_node(folder: Path, **settings: Any) -> AsyncIterator[ZoneNode]:
    async with real_node(folder, **settings) as node:
        yield await watched(node)


def op(operation: str, name: str, rrtype: str | None = None, *data: str, **more: Any) -> dict[str, Any]:
    """Build one record operation."""
    return {"op": operation, "name": name, **({"type": rrtype} if rrtype else {}), "data": data, **more}


def hook_transfer_yields(monkeypatch: Any) -> AsyncMock:
    """Install a hook that is awaited whenever an outgoing transfer would yield to the event loop."""
    rest = AsyncMock()
    monkeypatch.setattr("aspen.zones.primary.handler.Pace", lambda: Pace(itertools.count().__next__, rest))
    return rest


def without_dry_runs(monkeypatch: Any) -> None:
    """Disable dry runs on nodes that start from now on, to mimic released versions."""
    monkeypatch.setattr("aspen.node.zones.add_dry_runs", lambda *_: None)
    monkeypatch.setattr("aspen.node.zones.BulkRoutes", Mock())  # These are built on dry runs.


def break_exports(monkeypatch: Any) -> None:
    """Make zone exports fail after a thousand lines."""

    def breaks(*_: object) -> Any:
        yield from ["x 300 IN A 192.0.2.1\n"] * 1_000
        raise RuntimeError("the disk is gone")

    monkeypatch.setattr("aspen.zones.routes.routes.write_zone_file", breaks)
