"""One member's routes for zones and TSIG keys, and a client of them."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from http_fakes import Answer, Client, Line
from one_member import OneMember

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.primary.aliases import Aliases
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.errors import LevelTooLow, OutcomeUnknown
from aspen.http.server.listeners import HttpServer
from aspen.http.zones.routes import ZoneRoutes
from aspen.http.zones.tsig_keys import TsigKeyRoutes
from aspen.state.commands import Command
from aspen.state.level import LEVEL, LEVELS
from aspen.state.packets.table import LmdbRecords
from aspen.state.ports import Consistency
from aspen.state.settings import LmdbSettings
from aspen.state.zone_work import check_work
from aspen.state.zones.commands import ZoneChunk

ZONE = "/v1/zones/example.com"
NS1 = {"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}


class Member(OneMember):
    """It checks commands as a node does, and remembers them."""

    http: Client
    level = LEVEL
    unknown = 0
    """So many chunks of an import are applied though their outcome isn't told."""

    def __init__(self) -> None:
        super().__init__()
        self.commands: list[Command] = []
        self.barriers: list[Consistency] = []
        self.keys = TsigKeys(LmdbSettings(self.store))
        view = View.build(LmdbRecords(self.store), DnsSettings(), self.zones)
        self.aliases = Aliases(LmdbSettings(self.store), self, lambda: view)

    async def propose(self, command: Command) -> Any:
        check_work(self.store, command)
        if LEVELS.get(type(command), 1) > self.level:
            raise LevelTooLow(f"the cluster is at {self.level}")
        self.commands.append(command)
        result = await super().propose(command)
        await asyncio.sleep(0)
        if self.unknown and isinstance(command, ZoneChunk):
            self.unknown -= 1
            raise OutcomeUnknown("nobody knows")
        return result

    async def barrier(self, consistency: Consistency) -> None:
        self.barriers.append(consistency)

    async def send(self, method: str, path: str, body: Any = None) -> Answer:
        return await self.http.request(
            method, path, json.dumps(body).encode() if type(body) is dict else body
        )

    async def get(self, path: str) -> Any:
        return (await self.http.get(path)).json

    async def create(self, name: str = "example.com", **more: Any) -> Answer:
        return await self.send(
            "POST", "/v1/zones", {"name": name, "nameservers": ["ns1"], "records": [NS1], **more}
        )

    async def change(self, *changes: dict[str, Any], zone: str = ZONE) -> Answer:
        return await self.send("POST", zone + "/records", {"changes": changes})


def op(operation: str, name: str, rrtype: str | None = None, *data: str, **more: Any) -> dict[str, Any]:
    """One change of records."""
    return {"op": operation, "name": name, **({"type": rrtype} if rrtype else {}), "data": data, **more}


@asynccontextmanager
async def serving(*, aliases: bool = False) -> AsyncIterator[Member]:
    member, server = Member(), HttpServer(listen=("127.0.0.1", 0))
    transfers, followed = TransferClient(member.keys, time.time), member.aliases if aliases else None
    ZoneRoutes(member, member.zones, member.keys, transfers, aliases=followed).add_routes(server.admin)
    TsigKeyRoutes(member, member.keys).add_routes(server.admin)
    await server.start()
    member.http = Client(server.address)
    yield member
    await member.http.close()
    await server.close()
    while Line.opened:
        await Line.opened.pop().close()
