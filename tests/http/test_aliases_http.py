"""ALIAS in zones that lie below each other, and what deletes one."""

import pytest

from aspen.state.zones.commands import ZoneEdit, ZoneUpdate
from tests.support.state.zone_node import ZONE, ZoneNode, op, zone_node
from tests.support.state.zone_world import CNAME, DNAME, add, delete, n, named

APEX, LOW = n("example.com."), "/v1/zones/low.example.com"


@pytest.fixture
async def node(tmp_path):
    async with zone_node(tmp_path) as node:
        await node.create()
        await node.create("low.example.com")
        yield node


async def alias(node: ZoneNode, name: str, target: str = "ns1", zone: str = ZONE, **more: int) -> int:
    answer = await node.change(op("set", name, "ALIAS", target, **more), zone=zone)
    assert type(answer.json.get("changed", 0)) is int  # as /openapi.json says
    return answer.status


async def at(node: ZoneNode, name: str, field: str = "type", zone: str = ZONE) -> list:
    return [record[field] for record in (await node.get(f"{zone}/records?name={name}"))["records"]]


async def test_an_alias_changes_the_zone_that_it_was_written_into_and_goes_with_it(node):
    assert await alias(node, "www.low") == await alias(node, "own", zone=LOW) == 200
    assert (await at(node, "own.low"), await at(node, "own", zone=LOW)) == ([], ["ALIAS"])
    await node.follow_aliases()
    assert (await at(node, "www.low"), await at(node, "www", zone=LOW)) == (["ALIAS", "A"], [])
    assert (await node.send("DELETE", ZONE)).status == 200
    assert await at(node, "own", zone=LOW) == ["ALIAS", "A"]
    assert (await node.send("DELETE", LOW)).status == 200
    assert await alias(node, "www") == 404
    for name, zone in (("example.com", ZONE), ("low.example.com", LOW)):
        await node.create(name)
        assert (await node.get(zone + "/records?type=ALIAS"))["records"] == []


@pytest.mark.parametrize(("rrtype", "changed"), [(None, 2), ("ALIAS", 1)])
async def test_an_alias_is_listed_and_stays_deleted(node, rrtype, changed):
    assert await alias(node, "www", ttl=30) == 200
    await node.follow_aliases()
    shown = {"name": "www.example.com.", "type": "ALIAS", "ttl": 30, "data": ["ns1.example.com."]}
    assert (await node.get(ZONE + "/records?type=ALIAS&name=www"))["records"] == [shown]
    assert shown in (await node.get(ZONE + "/records"))["records"]
    assert (await at(node, "www"), await at(node, "www", "ttl")) == (["ALIAS", "A"], [30, 30])
    assert (await node.change(op("delete", "www", rrtype))).json["changed"] == changed
    assert await at(node, "www") == []
    await node.follow_aliases()
    assert await at(node, "www") == []


async def test_there_is_no_alias_beside_a_cname(node):
    await node.change(op("set", "www", "CNAME", "ns1"))
    assert (await alias(node, "www"), await at(node, "www")) == (422, ["CNAME"])
    assert await alias(node, "a", "nobody") == await alias(node, "b") == await alias(node, "c") == 200
    await node.change(op("set", "a", "CNAME", "ns1"))
    assert await at(node, "a") == ["CNAME"]
    file = b"@ SOA ns1 h 1 2 3 4 5\n@ NS ns1\nns1 A 192.0.2.53\nb CNAME ns1\n"
    told = (await node.send("POST", ZONE + "/import", file)).json["warnings"]
    assert "keeps its ALIAS at c.example.com., which" in str(told)
    assert await at(node, "b") == ["CNAME"]
    await node.propose(ZoneUpdate(APEX, (), (add(named("c.example.com.", CNAME, "example.com.")),)))
    await node.follow_aliases()
    assert await at(node, "c") == ["CNAME"], "as nsupdate has written it"


async def test_a_target_that_the_cluster_does_not_hold_is_told(node):
    assert await alias(node, "here") == await alias(node, "away", "lb.example.net.") == 200
    (found,) = (await node.get(ZONE + "/check"))["findings"]
    assert (found["name"], found["type"], found["rule"]) == ("away.example.com.", "ALIAS", "no-address")


async def test_an_alias_has_one_target_that_does_not_lead_back(node):
    for name, target, status in (("a", "a", 400), ("a", "b", 200), ("b", "c", 200), ("c", "a", 400)):
        assert await alias(node, name, target) == status
    assert (await node.change(op("set", "d", "ALIAS", "b", "c"))).status == 400


async def test_addresses_do_not_go_round_in_a_loop(node):
    """Here a CNAME and a wildcard close it, which may be written after the ALIAS."""
    targets = {"a": "b", "b": "x.w", "*.w": "cname"}
    await node.change(*(op("set", name, "A", f"192.0.2.{number}") for number, name in enumerate(targets)))
    assert [await alias(node, name, target) for name, target in targets.items()] == [200] * 3
    await node.change(op("set", "cname", "CNAME", "a"))
    assert await node.follow_aliases() == await node.follow_aliases() == 0


async def test_a_wildcard_of_an_origin_does_not_stand_for_a_key(node):
    origin = "aspen.local"
    await node.create(origin)
    await node.change(op("set", "*", "A", "192.0.2.1"), zone=f"/v1/zones/{origin}")
    assert await alias(node, "*", "y" * 52, f"/v1/zones/{origin}") == 200
    await node.follow_aliases()
    assert await at(node, "*", zone=f"/v1/zones/{origin}") == ["ALIAS"]  # the key has no address


async def test_a_target_has_more_addresses_than_one_request_may_write(node):
    for first in range(0, 250, 50):
        await node.change(op("add", "many", "A", *(f"192.0.2.{first + number}" for number in range(50))))
    assert await alias(node, "www", "many") == 200
    await node.follow_aliases()
    assert [len(data) for data in await at(node, "www", "data")] == [1, 250]


async def test_many_names_follow_by_one_command_and_one_that_can_t_holds_up_none(node):
    names = [f"n{number:02}" for number in range(40)] + ["below.dname"]
    assert {await alias(node, name) for name in names} == {200}
    assert await node.follow_aliases() == 1
    dname = named("dname.example.com.", DNAME, "example.")  # nothing can be below it (RFC 6672 §2.4)
    await node.propose(ZoneEdit(APEX, (delete("below.dname.example.com."), add(dname))))
    await node.change(op("set", "ns1", "A", "192.0.2.99"))
    await node.follow_aliases()
    last = [(await at(node, name, "data"))[-1] for name in names]
    assert last == [["192.0.2.99"]] * 40 + [["ns1.example.com."]]
