"""All zone features together, through every interface, against a model of the manual."""

import asyncio
from contextlib import AsyncExitStack

import dns.asyncquery
import dns.message
import dns.rcode
import dns.rrset
import dns.update
import msgspec
import pytest

from aspen.errors import InputError, ZoneError
from aspen.node.api.zones import RecordChange
from tests.support.dns.forwarding import ScriptedResolver
from tests.support.dns.split_site import split_site
from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import HEAD, OPEN, change_records, follow_aliases, op, primary_reply
from tests.support.tiers import scaled, seeds
from tests.zones.zone_model.access import FROM_RESOLVER, FROM_RULE, PROBED_NAME
from tests.zones.zone_model.resolution_walk import ResolutionWalk
from tests.zones.zone_model.walk import Walk

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

ZONE = "example.com"
VARIANT = "example.com..internal"
ALIAS = op("set", "www", "ALIAS", "lb.example.com.")


@pytest.mark.parametrize("seed", seeds(2, large=8))
async def test_zones_behave_like_the_model(tmp_path, seed):
    async def start_resolver(answer):
        resolver = ScriptedResolver()
        records = dns.rrset.from_text(f"{PROBED_NAME}.", 0, "IN", "A", answer)
        resolver.records[records.name, records.rdtype] = records
        await resolver.start(stack)
        return resolver.address

    async with AsyncExitStack() as stack:
        servers = [await start_resolver(answer) for answer in (FROM_RESOLVER, FROM_RULE)]
        with Walk(tmp_path, seed, *servers) as walk:
            await asyncio.to_thread(walk.run, rounds=scaled(1, large=6), starts_signed=seed % 2 == 1)
    assert set(walk.performed) == {"CommandLine", "Http", "Embedded", "PowerDns", "DynamicUpdates"}


@pytest.mark.parametrize("seed", seeds(2, large=4))
async def test_every_alias_answers_as_its_target_does(tmp_path, seed):
    async with split_site(tmp_path) as site:
        walk = ResolutionWalk(site, seed)
        await walk.populate()
        for _ in range(scaled(6, large=25)):
            await walk.take_steps(3)
            await walk.check_aliases()
    assert walk.seen >= {"followed", "warned"}


@pytest.mark.parametrize("seed", seeds(2, large=4))
async def test_explanations_agree_with_the_server(tmp_path, seed):
    async with split_site(tmp_path) as site:
        walk = ResolutionWalk(site, seed)
        await walk.populate()
        for _ in range(scaled(5, large=20)):
            await walk.take_steps(5)
            await walk.check_explanations(40)
    assert walk.seen >= {"view", "zone", "variant", "wildcard", "cname", "alias", "resolver", "unanswered"}


@pytest.fixture
async def node(tmp_path):
    """A node whose view `internal` includes this test's DNS queries."""
    async with quiet_node(tmp_path) as node:
        await node.zones.import_zone(ZONE, HEAD.format(1).encode())
        await node.send("PUT", "/v1/views/internal", {"networks": ["127.0.0.0/8"]})
        yield node


async def change(node, zone, *changes):
    await node.zones.change(zone, msgspec.convert(changes, list[RecordChange]))
    await follow_aliases(node)


async def types_at(node, zone, name="www"):
    return [rrset.type for rrset in await node.zones.records(zone, name, inactive=True)]


@pytest.mark.parametrize(
    ("zone", "invalid"),
    [
        ("missing.example", ALIAS),
        ("example.com..missing", ALIAS),
        (ZONE, op("set", "www", "A", "no address")),
        (ZONE, op("set", "www", "NOTYPE", "1")),
        (ZONE, op("set", "www.example.net.", "A", "192.0.2.1")),
        (ZONE, op("set", "www", "ALIAS", "www.example.com.")),
        (ZONE, op("set", "www", "A", *["192.0.2.1"] * 40_001)),
        (ZONE, op("delete", "@", "NS")),
        (ZONE, op("reset", "www")),
        (VARIANT, op("enable", "www", "A")),
    ],
)
async def test_embedded_api_rejects_changes_as_http_does(node, zone, invalid):
    answer = await change_records(node, invalid, zone=f"/v1/zones/{zone}")
    with pytest.raises((ZoneError, InputError)) as rejection:
        await change(node, zone, invalid)
    assert answer.json["reason"] == str(rejection.value)
    assert answer.json.get("rule", "") == getattr(rejection.value, "rule", "")


async def test_embedded_api_lists_the_aliases_of_a_view_in_the_order_of_http(node):
    await change(node, ZONE, ALIAS)
    await change(node, VARIANT, ALIAS | {"name": "app"})
    over_http = (await node.get_json(f"/v1/zones/{VARIANT}/records"))["records"]
    assert [each.name for each in await node.zones.records(VARIANT)] == [each["name"] for each in over_http]


async def test_view_does_not_list_the_placeholder_of_an_alias_that_it_overrides(node):
    await change(node, VARIANT, op("set", "www", "A", "10.0.0.1"))
    await change(node, ZONE, ALIAS)
    assert await types_at(node, VARIANT) == ["A"]
    assert "HINFO" not in await node.zones.export_zone(VARIANT)


@pytest.mark.parametrize("override", [op("delete", "www", "A"), op("set", "www", "A", "10.0.0.1")])
@pytest.mark.parametrize("added", ["", "www TXT text\n"])
async def test_import_of_an_export_hides_nothing_because_of_a_placeholder(node, override, added):
    await change(node, ZONE, op("set", "www", "A", "192.0.2.1"))
    await change(node, VARIANT, override)
    await change(node, ZONE, op("delete", "www"), ALIAS)
    file = await node.zones.export_zone(VARIANT) + added
    await node.zones.import_zone(VARIANT, file.encode())
    await change(node, ZONE, op("set", "www", "HINFO", "cpu os"), op("set", "www", "MX", "10 ns1"))
    assert {"HINFO", "MX"} <= set(await types_at(node, VARIANT))


@pytest.mark.parametrize(("added", "types"), [("", []), ("www CNAME ns1\n", ["CNAME"])])
async def test_import_replaces_a_whole_name_despite_a_placeholder(node, added, types):
    await change(node, VARIANT, op("set", "www", "A", "10.0.0.1"))
    await change(node, ZONE, ALIAS)
    await node.zones.import_zone(VARIANT, (HEAD.format(1) + added).encode())
    await change(node, ZONE, op("set", "www", "TXT", "later"))
    assert await types_at(node, VARIANT) == types


async def test_import_deletes_the_comment_of_an_alias_that_it_deletes(node):
    await change(node, ZONE, ALIAS | {"comments": [{"content": "the shop"}]})
    await node.zones.import_zone(ZONE, f"{HEAD.format(1)}www CNAME ns1\n".encode())
    assert await types_at(node, ZONE) == ["CNAME"]


async def test_imported_alias_at_the_apex_of_a_variant_hides_the_addresses_of_the_zone(node):
    await change(node, ZONE, op("set", "@", "A", "192.0.2.1"))
    await node.zones.import_zone(VARIANT, b"@ 60 ALIAS lb.example.com.\n")
    assert "A" not in await types_at(node, VARIANT, "@")


async def test_hiding_the_addresses_of_an_inherited_alias_leaves_no_placeholder(node):
    await change(node, ZONE, ALIAS, op("set", "lb", "A", "192.0.2.1"))
    await change(node, VARIANT, op("delete", "www", "A"))
    await change(node, ZONE, op("delete", "www"))
    assert await types_at(node, VARIANT) == []


async def test_alias_of_a_variant_outlasts_the_placeholder_of_the_zone(node):
    await change(node, ZONE, ALIAS)
    await change(node, VARIANT, op("set", "www", "ALIAS", "private.example.com."))
    await change(node, ZONE, op("set", "www", "CNAME", "ns1"))
    assert await types_at(node, VARIANT) == ["ALIAS"]


async def test_name_with_an_inherited_alias_exists(node):
    await change(node, ZONE, ALIAS)
    await change(node, VARIANT, op("set", "www", "A", "10.0.0.1"))
    await change(node, VARIANT, op("reset", "www", "A"))
    host, port = node.dns_address
    response = await dns.asyncquery.tcp(dns.message.make_query("www.example.com", "A"), host, 30, port)
    assert response.rcode() == dns.rcode.NOERROR


async def test_import_of_a_whole_view_hides_an_alias_that_the_file_lacks(node):
    await change(node, ZONE, ALIAS | {"name": "@"})
    await change(node, VARIANT, op("set", "@", "A", "10.0.0.1"))
    await node.zones.import_zone(VARIANT, HEAD.format(1).encode())
    assert "ALIAS" not in await types_at(node, VARIANT, "@")


async def test_apex_that_a_view_deletes_gets_no_later_addresses_of_the_alias(node):
    await change(node, ZONE, ALIAS | {"name": "@"}, op("set", "lb", "A", "192.0.2.1"))
    await change(node, VARIANT, op("set", "@", "A", "10.0.0.1"))
    await change(node, VARIANT, op("delete", "@"))
    await change(node, ZONE, op("set", "lb", "AAAA", "2001:db8::1"))
    assert set(await types_at(node, VARIANT, "@")) == {"SOA", "NS"}


async def test_undo_restores_the_alias_of_a_variant_where_the_zone_has_a_cname(node):
    await change(node, VARIANT, ALIAS)
    await change(node, ZONE, op("set", "www", "CNAME", "ns1"))
    await node.zones.delete(VARIANT)
    await node.send("POST", f"/v1/zones/{VARIANT}/undo", {})
    await follow_aliases(node)
    assert await types_at(node, VARIANT) == ["ALIAS"]


async def test_alias_that_an_older_version_stored_outlasts_the_placeholder_of_the_zone(node, monkeypatch):
    await change(node, ZONE, ALIAS)
    with monkeypatch.context() as older_version:
        older_version.setattr("aspen.zones.variants.stage.apply_alias_rules", lambda *_: None)
        await change(node, VARIANT, op("set", "www", "ALIAS", "private.example.com."))
    await change(node, ZONE, op("set", "www", "CNAME", "ns1"))
    assert await types_at(node, VARIANT) == ["ALIAS"]


async def test_edit_of_a_variant_does_not_revisit_its_other_aliases(node, monkeypatch):
    await change(node, VARIANT, ALIAS)
    visited = []
    monkeypatch.setattr(
        "aspen.zones.variants.alias_rules.needs_placeholder", lambda _apex, owner, _: visited.append(owner)
    )
    await change(node, VARIANT, ALIAS | {"name": "app"})
    assert set(visited) == {b"\3app\7example\3com\0"}


async def test_embedded_api_counts_a_single_alias_as_http_does(node):
    await change(node, ZONE, ALIAS, ALIAS | {"name": "app"}, op("set", "lb", "A", "192.0.2.1", "192.0.2.2"))
    over_http = await change_records(node, op("delete", "www", "ALIAS"), zone=f"/v1/zones/{ZONE}")
    embedded = await node.zones.change(ZONE, [RecordChange("delete", "app", "ALIAS")])
    assert embedded.changed == over_http.json["changed"] == 1


async def update_www(node, *added, deleted=()):
    """Send a dynamic update that deletes the name or one type, and then adds a record."""
    await node.zones.configure(ZONE, **OPEN)
    update = dns.update.UpdateMessage(ZONE)
    update.delete("www", *deleted)
    if added:
        update.add("www", 60, *added)
    assert dns.message.from_wire(await primary_reply(node, update.to_wire())).rcode() == dns.rcode.NOERROR
    await follow_aliases(node)


async def test_undo_restores_an_alias_that_a_dynamic_update_has_replaced(node):
    await change(node, ZONE, ALIAS, op("set", "lb", "A", "192.0.2.1"))
    await update_www(node, "CNAME", "ns1")
    assert await types_at(node, ZONE) == ["CNAME"]
    await node.send("POST", f"/v1/zones/{ZONE}/undo", {})
    assert await types_at(node, ZONE) == ["ALIAS", "A"]


async def test_dynamic_update_hides_the_whole_name_of_an_inherited_alias(node):
    await node.send("PATCH", "/v1/views/internal", {"secondaries": ["127.0.0.1"]})
    await change(node, ZONE, ALIAS, op("set", "lb", "A", "192.0.2.1"))
    await update_www(node)
    await change(node, ZONE, op("set", "www", "TXT", "later"))
    assert await types_at(node, VARIANT) == []


async def undo(node, zone, **which):
    answer = await node.send("POST", f"/v1/zones/{zone}/undo", which)
    await follow_aliases(node)
    return answer


async def latest_change(node, zone):
    return (await node.get_json(f"/v1/zones/{zone}/history"))["changes"][0]


@pytest.mark.parametrize("zone", [ZONE, VARIANT])
@pytest.mark.parametrize("way", ["add", "add with a TTL", "set", "delete", "import", "undo"])
async def test_undo_restores_the_addresses_that_a_new_alias_left_in_place(node, zone, way):
    await change(node, ZONE, op("set", "lb", "A", "192.0.2.1", "192.0.2.3") | {"ttl": 60})
    await change(node, zone, ALIAS)
    addresses = op("set", "www", "A", "192.0.2.1", "192.0.2.2") | {"ttl": 60}
    await change(node, zone, op("delete", "www"), addresses)
    before = await node.zones.records(zone, "www")
    edits = {
        "add": op("add", "www", "A", "192.0.2.4") | {"ttl": 60},
        "add with a TTL": op("add", "www", "A", "192.0.2.4") | {"ttl": 90},
        "set": addresses,
        "delete": op("delete", "www", "A", "192.0.2.2"),
    }
    if way == "undo":
        await undo(node, zone)
    elif way == "import":
        file = await node.zones.export_zone(zone) + "www 60 ALIAS lb.example.com.\n"
        await node.zones.import_zone(zone, file.encode())
        await follow_aliases(node)
    else:
        await change(node, zone, edits[way], ALIAS)
    assert "ALIAS" in await types_at(node, zone)
    removed = [data for each in (await latest_change(node, zone))["removed"] for data in each["data"]]
    assert len(removed) == len(set(removed))
    await undo(node, zone)
    assert await node.zones.records(zone, "www") == before


async def test_mark_for_a_placeholder_does_not_block_an_undo(node):
    await node.send("PATCH", "/v1/views/internal", {"secondaries": ["127.0.0.1"]})
    await change(node, ZONE, op("set", "www", "ALIAS", "gone"), op("set", "lb", "A", "192.0.2.1"))
    await change(node, VARIANT, ALIAS, op("set", "www", "TXT", "text"))
    await change(node, ZONE, op("delete", "www"))
    await update_www(node, deleted=("TXT",))
    number = (await latest_change(node, VARIANT))["number"]
    await node.zones.delete(VARIANT)
    assert (await undo(node, VARIANT, number=number)).status == 200
    assert "TXT" in await types_at(node, VARIANT)


@pytest.mark.parametrize("zone_target", ["gone", "lb"])
async def test_later_mark_for_a_placeholder_does_not_block_an_undo(node, zone_target):
    """The result is the same whether or not the zone's ALIAS has addresses."""
    await change(node, ZONE, op("set", "www", "ALIAS", zone_target), op("set", "lb", "A", "192.0.2.1"))
    await change(node, VARIANT, op("delete", "www", "ALIAS"), op("set", "other", "TXT", "text"))
    number = (await latest_change(node, VARIANT))["number"]
    await change(node, ZONE, op("delete", "www"))
    await change(node, VARIANT, ALIAS)
    assert (await undo(node, VARIANT, number=number)).status == 200
    assert not await node.zones.records(VARIANT, "other")
    assert "ALIAS" in await types_at(node, VARIANT)


@pytest.mark.parametrize(("rrtype", "data"), [("TXT", "text"), ("HINFO", "cpu os")])
@pytest.mark.parametrize("leaves_zone", [False, True])
async def test_conflict_over_hidden_types_is_named(node, rrtype, data, leaves_zone):
    await change(node, ZONE, op("set", "www", "A", "192.0.2.1"), op("set", "www", rrtype, data))
    await change(node, VARIANT, op("delete", "www", "A"))
    number = (await latest_change(node, VARIANT))["number"]
    await change(node, VARIANT, op("delete", "www", rrtype))
    if leaves_zone:  # The type must stay hidden if it returns.
        await change(node, ZONE, op("delete", "www", rrtype))
    answer = await undo(node, VARIANT, number=number)
    assert answer.json["reason"].startswith("the set of hidden types at www.example.com. was changed again")
