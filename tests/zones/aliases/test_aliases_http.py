"""ALIAS records over HTTP: nested zones, deletion, conflicts and loops."""

import pytest

from aspen.state.zones.commands import ZoneEdit, ZoneUpdate
from tests.support.node_handle import NodeHandle, quiet_node
from tests.support.state.zone_helpers import ZONE, change_records, create_zone, follow_aliases, op
from tests.support.state.zone_world import CNAME, DNAME, add, delete, n, named

pytestmark = pytest.mark.both_loops

APEX = n("example.com.")
LOW = "/v1/zones/low.example.com"


@pytest.fixture
async def zone_node(tmp_path):
    async with quiet_node(tmp_path) as node:
        await create_zone(node)
        await create_zone(node, "low.example.com")
        yield node


async def set_alias(node: NodeHandle, name: str, target: str = "ns1", zone: str = ZONE, **more: int) -> int:
    response = await change_records(node, op("set", name, "ALIAS", target, **more), zone=zone)
    assert type(response.json.get("changed", 0)) is int  # As declared in /openapi.json.
    return response.status


async def record_fields(node: NodeHandle, name: str, field: str = "type", zone: str = ZONE) -> list:
    return [record[field] for record in (await node.get_json(f"{zone}/records?name={name}"))["records"]]


async def test_alias_belongs_to_the_zone_it_was_written_to(zone_node):
    assert await set_alias(zone_node, "www.low") == await set_alias(zone_node, "own", zone=LOW) == 200
    assert (await record_fields(zone_node, "own.low"), await record_fields(zone_node, "own", zone=LOW)) == (
        [],
        ["ALIAS"],
    )
    await follow_aliases(zone_node)
    assert (await record_fields(zone_node, "www.low"), await record_fields(zone_node, "www", zone=LOW)) == (
        ["ALIAS", "A"],
        [],
    )
    assert (await zone_node.send("DELETE", ZONE)).status == 200
    assert await record_fields(zone_node, "own", zone=LOW) == ["ALIAS", "A"]
    assert (await zone_node.send("DELETE", LOW)).status == 200
    assert await set_alias(zone_node, "www") == 404
    for name, zone in (("example.com", ZONE), ("low.example.com", LOW)):
        await create_zone(zone_node, name)
        assert (await zone_node.get_json(zone + "/records?type=ALIAS"))["records"] == []


@pytest.mark.parametrize(("rrtype", "changed"), [(None, 2), ("ALIAS", 1)])
async def test_an_alias_is_listed_and_stays_deleted(zone_node, rrtype, changed):
    assert await set_alias(zone_node, "www", ttl=30) == 200
    await follow_aliases(zone_node)
    expected = {"name": "www.example.com.", "type": "ALIAS", "ttl": 30, "data": ["ns1.example.com."]}
    assert (await zone_node.get_json(ZONE + "/records?type=ALIAS&name=www"))["records"] == [expected]
    assert expected in (await zone_node.get_json(ZONE + "/records"))["records"]
    assert (await record_fields(zone_node, "www"), await record_fields(zone_node, "www", "ttl")) == (
        ["ALIAS", "A"],
        [30, 30],
    )
    assert (await change_records(zone_node, op("delete", "www", rrtype))).json["changed"] == changed
    assert await record_fields(zone_node, "www") == []
    await follow_aliases(zone_node)
    assert await record_fields(zone_node, "www") == []


async def test_alias_cannot_coexist_with_a_cname(zone_node):
    await change_records(zone_node, op("set", "www", "CNAME", "ns1"))
    assert (await set_alias(zone_node, "www"), await record_fields(zone_node, "www")) == (422, ["CNAME"])
    assert (
        await set_alias(zone_node, "a", "nobody")
        == await set_alias(zone_node, "b")
        == await set_alias(zone_node, "c")
        == 200
    )
    await change_records(zone_node, op("set", "a", "CNAME", "ns1"))
    assert await record_fields(zone_node, "a") == ["CNAME"]
    file = b"@ SOA ns1 h 1 2 3 4 5\n@ NS ns1\nns1 A 192.0.2.53\nb CNAME ns1\n"
    warnings = (await zone_node.send("POST", ZONE + "/import", file)).json["warnings"]
    assert "keeps its ALIAS at c.example.com., which" in str(warnings)
    assert "'rule': 'alias-differs'" in str(warnings)
    assert await record_fields(zone_node, "b") == ["CNAME"]
    cname = named("c.example.com.", CNAME, "example.com.")
    await zone_node.propose(ZoneUpdate(APEX, (), (delete("c.example.com."), add(cname))))
    await follow_aliases(zone_node)
    assert await record_fields(zone_node, "c") == ["CNAME"], "the dynamic update replaces the ALIAS"


async def test_target_outside_the_cluster_is_reported(zone_node):
    assert await set_alias(zone_node, "here") == await set_alias(zone_node, "away", "lb.example.net.") == 200
    (finding,) = (await zone_node.get_json(ZONE + "/check"))["findings"]
    assert (finding["name"], finding["type"], finding["rule"]) == ("away.example.com.", "ALIAS", "no-address")


async def test_alias_needs_one_target_and_no_cycle(zone_node):
    for name, target, status in (("a", "a", 400), ("a", "b", 200), ("b", "c", 200), ("c", "a", 400)):
        assert await set_alias(zone_node, name, target) == status
    assert (await change_records(zone_node, op("set", "d", "ALIAS", "b", "c"))).status == 400


async def test_indirect_cycle_does_not_cause_endless_updates(zone_node):
    """A CNAME and a wildcard close the cycle. Both can be written after the ALIAS."""
    targets = {"a": "b", "b": "x.w", "*.w": "cname"}
    await change_records(
        zone_node, *(op("set", name, "A", f"192.0.2.{number}") for number, name in enumerate(targets))
    )
    assert [await set_alias(zone_node, name, target) for name, target in targets.items()] == [200] * 3
    await change_records(zone_node, op("set", "cname", "CNAME", "a"))
    assert await follow_aliases(zone_node) == await follow_aliases(zone_node) == 0


async def test_wildcard_in_a_pkarr_origin_does_not_match_a_key(zone_node):
    origin = "aspen.local"
    await create_zone(zone_node, origin)
    await change_records(zone_node, op("set", "*", "A", "192.0.2.1"), zone=f"/v1/zones/{origin}")
    assert await set_alias(zone_node, "*", "y" * 52, f"/v1/zones/{origin}") == 200
    await follow_aliases(zone_node)
    await follow_aliases(zone_node, at_s=60)  # The old address stays for the negative TTL.
    assert await record_fields(zone_node, "*", zone=f"/v1/zones/{origin}") == [
        "ALIAS"
    ]  # The key has no address.


async def test_target_may_have_more_addresses_than_fit_in_one_request(zone_node):
    for first in range(0, 250, 50):
        await change_records(
            zone_node, op("add", "many", "A", *(f"192.0.2.{first + number}" for number in range(50)))
        )
    assert await set_alias(zone_node, "www", "many") == 200
    await follow_aliases(zone_node)
    assert [len(data) for data in await record_fields(zone_node, "www", "data")] == [1, 250]


async def test_aliases_update_in_one_command_despite_one_failing(zone_node):
    names = [f"n{number:02}" for number in range(40)] + ["below.dname"]
    assert {await set_alias(zone_node, name) for name in names} == {200}
    assert await follow_aliases(zone_node) == 1
    dname = named("dname.example.com.", DNAME, "example.")  # No name can exist below a DNAME (RFC 6672 §2.4).
    await zone_node.propose(ZoneEdit(APEX, (delete("below.dname.example.com."), add(dname))))
    await change_records(zone_node, op("set", "ns1", "A", "192.0.2.99"))
    await follow_aliases(zone_node)
    last = [(await record_fields(zone_node, name, "data"))[-1] for name in names]
    assert last == [["192.0.2.99"]] * 40 + [["ns1.example.com."]]
