"""ALIAS in zones that lie below each other, and what deletes one."""

import time

import pytest
from http_fakes import Client, Line
from test_zones_http import Member, send

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.primary.aliases import AliasDuty, Aliases
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.wire.message import CNAME, DNAME
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.http.server.listeners import HttpServer
from aspen.http.zones.routes import ZoneRoutes
from aspen.state.packets.table import LmdbRecords, PacketLife
from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneEdit, ZoneUpdate

NS1 = {"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}


class World:
    def __init__(self) -> None:
        self.member = Member()
        settings = LmdbSettings(self.member.store)
        records = LmdbRecords(self.member.store, PacketLife())
        view = View.build(records, DnsSettings(), self.member.zones)
        self.aliases = Aliases(settings, self.member, lambda: view)
        self._duty = AliasDuty(self.aliases, ZoneAuthor(self.member, self.member.zones))
        self.http: Client

    async def follow(self) -> None:
        """What the leader does every second."""
        assert not await self._duty.run(0, 0)

    async def alias(self, zone: str, name: str, target: str = "ns1") -> int:
        change = {"op": "set", "name": name, "type": "ALIAS", "data": [target]}
        answer = await send(self.http, "POST", f"/v1/zones/{zone}/records", {"changes": [change]})
        assert type(answer.json.get("changed", 0)) is int  # as /openapi.json says
        return answer.status

    async def delete(self, zone: str, name: str) -> int:
        change = {"op": "delete", "name": name}
        answer = await send(self.http, "POST", f"/v1/zones/{zone}/records", {"changes": [change]})
        return int(answer.json["changed"])

    async def types(self, zone: str, name: str) -> list[str]:
        answer = await self.http.get(f"/v1/zones/{zone}/records?name={name}")
        return [record["type"] for record in answer.json["records"]]


@pytest.fixture
async def world():
    world = World()
    member = world.member
    server = HttpServer(listen=("127.0.0.1", 0))
    keys = TsigKeys(LmdbSettings(member.store))
    transfers = TransferClient(keys, time.time)
    ZoneRoutes(member, member.zones, keys, transfers, aliases=world.aliases).add_routes(server.admin)
    await server.start()
    world.http = Client(server.address)
    for zone in ("up.test", "low.up.test"):
        new = {"name": zone, "nameservers": ["ns1"], "records": [NS1]}
        assert (await send(world.http, "POST", "/v1/zones", new)).status == 201
    yield world
    await world.http.close()
    await server.close()
    for line in Line.opened:
        await line.close()
    Line.opened.clear()


async def test_an_alias_changes_the_zone_that_it_was_written_into(world):
    assert await world.alias("up.test", "www.low") == 200
    await world.follow()
    assert await world.types("low.up.test", "www") == []
    assert await world.types("up.test", "www.low") == ["ALIAS", "A"]


async def test_a_deleted_zone_takes_only_its_own_with_it(world):
    assert await world.alias("low.up.test", "www") == 200
    assert await world.types("up.test", "www.low") == []
    assert (await world.http.request("DELETE", "/v1/zones/up.test")).status == 200
    assert await world.types("low.up.test", "www") == ["ALIAS"]
    assert (await world.http.request("DELETE", "/v1/zones/low.up.test")).status == 200
    assert not list(world.aliases.all())


async def test_a_name_that_is_deleted_stays_deleted(world):
    assert await world.alias("up.test", "www") == 200
    await world.follow()
    assert await world.types("up.test", "www") == ["ALIAS", "A"]
    assert await world.delete("up.test", "www") == 2
    await world.follow()
    assert await world.types("up.test", "www") == []


async def test_there_is_no_alias_beside_a_cname(world):
    cname = {"op": "set", "name": "www", "type": "CNAME", "data": ["ns1"]}
    await send(world.http, "POST", "/v1/zones/up.test/records", {"changes": [cname]})
    assert await world.alias("up.test", "www") == 422
    assert await world.types("up.test", "www") == ["CNAME"]
    assert await world.alias("up.test", "a", "nobody") == 200
    await send(world.http, "POST", "/v1/zones/up.test/records", {"changes": [{**cname, "name": "a"}]})
    assert await world.types("up.test", "a") == ["CNAME"]
    assert await world.alias("up.test", "b") == await world.alias("up.test", "c") == 200
    file = b"@ SOA ns1 h 1 2 3 4 5\n@ NS ns1\nns1 A 192.0.2.53\nb CNAME ns1\n"
    told = (await world.http.request("POST", "/v1/zones/up.test/import", file)).json["warnings"]
    assert "keeps its ALIAS at c.up.test., which" in str(told)
    assert await world.types("up.test", "b") == ["CNAME"]
    apex, owner = name_from_text("up.test."), name_from_text("c.up.test.")
    by_nsupdate = ZoneUpdate(apex, (), (RecordUpdate(ChangeKind.ADD, owner, CNAME, 60, apex),))
    await world.member.propose(by_nsupdate)
    await world.follow()
    assert await world.types("up.test", "c") == ["CNAME"]


async def test_a_target_that_the_cluster_does_not_hold_is_told(world):
    for name, target in (("here", "ns1"), ("away", "lb.example.net.")):
        assert await world.alias("up.test", name, target) == 200
    found = (await world.http.get("/v1/zones/up.test/check")).json["findings"]
    assert [(each["name"], each["type"], each["rule"]) for each in found] == [
        ("away.up.test.", "ALIAS", "no-address")
    ]


async def test_there_is_no_alias_without_a_zone(world):
    assert await world.alias("none.test", "www") == 404
    assert not list(world.aliases.all())


async def test_an_alias_that_leads_back_to_itself_is_refused(world):
    for name, target, status in (("a", "a", 400), ("a", "b", 200), ("b", "c", 200), ("c", "a", 400)):
        assert await world.alias("up.test", name, target) == status


async def test_addresses_do_not_go_round_in_a_loop(world):
    """Here a CNAME and a wildcard close it, which may be written after the ALIAS."""
    names = ("a", "b", "*.w")
    for number, name in enumerate(names):
        record = {"op": "set", "name": name, "type": "A", "data": [f"192.0.2.{number}"]}
        await send(world.http, "POST", "/v1/zones/up.test/records", {"changes": [record]})
    for name, target in zip(names, ("b", "x.w", "cname"), strict=True):
        assert await world.alias("up.test", name, target) == 200
    cname = {"op": "set", "name": "cname", "type": "CNAME", "data": ["a"]}
    await send(world.http, "POST", "/v1/zones/up.test/records", {"changes": [cname]})
    done = len(world.member.commands)
    await world.follow()
    await world.follow()
    assert len(world.member.commands) == done


async def test_a_target_has_more_addresses_than_one_request_may_write(world):
    for first in range(0, 250, 50):
        data = [f"192.0.2.{number}" for number in range(first, first + 50)]
        add = {"op": "add", "name": "many", "type": "A", "data": data}
        assert (await send(world.http, "POST", "/v1/zones/up.test/records", {"changes": [add]})).status == 200
    assert await world.alias("up.test", "www", "many") == 200
    await world.follow()
    answer = await world.http.get("/v1/zones/up.test/records?name=www&type=A")
    assert len(answer.json["records"][0]["data"]) == 250


async def test_many_names_follow_by_one_command_and_one_that_can_t_holds_up_none(world):
    names = [f"n{number:02}" for number in range(40)] + ["below.dname"]
    for name in names:
        assert await world.alias("up.test", name) == 200
    done = len(world.member.commands)
    await world.follow()
    assert len(world.member.commands) == done + 1
    # Nothing can be below a DNAME (RFC 6672 §2.4).
    apex, owner = name_from_text("up.test."), name_from_text("dname.up.test.")
    below = RecordUpdate(ChangeKind.DELETE_NAME, b"\x05below" + owner)
    dname = RecordUpdate(ChangeKind.ADD, owner, DNAME, 60, name_from_text("example."))
    await world.member.propose(ZoneEdit(apex, (below, dname)))
    new = {"op": "set", "name": "ns1", "type": "A", "data": ["192.0.2.99"]}
    await send(world.http, "POST", "/v1/zones/up.test/records", {"changes": [new]})
    await world.follow()
    for name in names:
        answer = await world.http.get(f"/v1/zones/up.test/records?name={name}")
        data = [record["data"] for record in answer.json["records"]][-1]
        assert data == (["ns1.up.test."] if name == names[-1] else ["192.0.2.99"])
