"""Reverse zones by network, and the PTR changes that follow A and AAAA records."""

import pytest
from structlog.testing import capture_logs

from aspen.api import NewReverseZones, RecordChange
from aspen.base.limits import PTR_OFFERS
from aspen.state.zones.commands import StagedContent, StagedZone, ZoneChunk, ZoneSetPrimaries
from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import ZONE, change_records, create_zone, op
from tests.support.state.zone_world import STAGE, basics, n

pytestmark = pytest.mark.both_loops

REVERSE = "/v1/zones/2.0.192.in-addr.arpa"
NAMESERVERS = ["ns.example.net."]
WWW = "www.example.com."


@pytest.fixture
async def ptr_node(tmp_path):
    async with quiet_node(tmp_path) as node:
        await create_zone(node)
        await create(node, "192.0.2.0/24")
        yield node


async def create(node, network: str):
    return await node.send("POST", "/v1/reverse-zones", {"network": network, "nameservers": NAMESERVERS})


async def change(node, *changes, **headers) -> dict[str, str]:
    """Make changes with `ptr`, and return the status by address."""
    answer = await node.send("POST", f"{ZONE}/records", {"changes": changes, "ptr": True}, **headers)
    return {offer["address"]: offer["status"] for offer in answer.json["ptr"]}


async def pointers(node, zone: str = REVERSE) -> dict[str, list[str]]:
    listed = await node.get_json(f"{zone}/records?type=PTR")
    return {rrset["address"]: rrset["data"] for rrset in listed["records"]}


def networks(zones: list[dict]) -> list[str]:
    return [zone["network"] for zone in zones]


# --- zones ----------------------------------------------------------------------------------------


async def test_missing_zones_of_a_network_are_created(ptr_node):
    result = (await create(ptr_node, "192.0.0.0/22")).json
    assert networks(result["created"]) == ["192.0.0.0/24", "192.0.1.0/24", "192.0.3.0/24"]
    assert result["existing"] == [{"name": "2.0.192.in-addr.arpa.", "network": "192.0.2.0/24"}]


async def test_invalid_networks_are_refused_with_the_reason(ptr_node):
    for network, words in {
        "192.0.2.64/26": "64/26.2.0.192.in-addr.arpa",
        "192.0.2.1/24": "its network is 192.0.2.0/24",
        "example.com": "not a network",
    }.items():
        answer = await create(ptr_node, network)
        assert answer.error == (422, "rule_broken")
        assert words in answer.json["reason"]


async def test_network_is_refused_as_a_zone_name(ptr_node):
    with capture_logs() as logs:
        assert (await create_zone(ptr_node, "198.51.100.0/24")).json["name"] == "198.51.100.0/24."
    assert "zone_named_like_network" in [entry["event"] for entry in logs]


async def test_zones_are_found_by_network(ptr_node):
    await create(ptr_node, "2001:db8::/31")
    await create_zone(ptr_node, "64/26.3.0.192.in-addr.arpa")
    for network, found, missing in (
        ("192.0.2.0/23", ["192.0.2.0/24", "192.0.3.64/26"], ["192.0.3.0/24"]),
        ("192.0.2.9", ["192.0.2.0/24"], []),
        ("192.0.3.70", ["192.0.3.64/26"], []),
        ("192.0.3.1", [], ["192.0.3.0/24"]),
        ("2001:db9:1::/48", ["2001:db9::/32"], []),
    ):
        result = await ptr_node.get_json(f"/v1/reverse-zones?network={network}")
        assert (networks(result["zones"]), networks(result["missing"])) == (found, missing), network


# --- PTR records ----------------------------------------------------------------------------------


async def test_ptr_is_only_offered_unless_requested(ptr_node):
    add = op("add", "www", "A", "192.0.2.1")
    (offer,) = (await change_records(ptr_node, add, zone="/v1/dry-run/zones/example.com")).json["ptr"]
    assert (offer["status"], offer["name"], offer["after"]) == ("ready", "1.2.0.192.in-addr.arpa.", [WWW])
    await change_records(ptr_node, add)
    assert await pointers(ptr_node) == {}


async def test_dry_run_with_ptr_changes_nothing(ptr_node):
    body = {"changes": [op("add", "www", "A", "192.0.2.1")], "ptr": True}
    dry_run = await ptr_node.send("POST", "/v1/dry-run/zones/example.com/records", body)
    assert dry_run.json["answer"]["ptr"][0]["status"] == "done"
    assert await pointers(ptr_node) == {}


async def test_ptr_follows_the_address(ptr_node):
    for changes, expected in (
        ([op("add", "www", "A", "192.0.2.1")], {"192.0.2.1": [WWW]}),
        ([op("set", "www", "A", "192.0.2.2")], {"192.0.2.2": [WWW]}),
        ([op("delete", "www"), op("add", "web", "A", "192.0.2.2")], {"192.0.2.2": ["web.example.com."]}),
        ([op("disable", "web", "A")], {}),
        ([op("enable", "web", "A")], {"192.0.2.2": ["web.example.com."]}),
        ([op("delete", "web")], {}),
    ):
        await change(ptr_node, *changes)
        assert await pointers(ptr_node) == expected


async def test_existing_address_gets_its_missing_ptr(ptr_node):
    add = op("add", "www", "A", "192.0.2.1")
    await change_records(ptr_node, add)
    assert await change(ptr_node, add) == {"192.0.2.1": "done"}
    assert await change(ptr_node, add) == {}


async def test_ptr_of_another_name_is_kept(ptr_node):
    await change_records(ptr_node, op("add", "1", "PTR", "other.example."), zone=REVERSE)
    assert await change(ptr_node, op("add", "www", "A", "192.0.2.1")) == {"192.0.2.1": "taken"}
    assert await change(ptr_node, op("delete", "www")) == {}
    assert await pointers(ptr_node) == {"192.0.2.1": ["other.example."]}


async def test_classless_zones_get_their_ptr(ptr_node):
    behind_cname = "/v1/zones/64-127.2.0.192.in-addr.arpa"
    without_parent = "/v1/zones/0%2F25.100.51.198.in-addr.arpa"
    await create_zone(ptr_node, "64-127.2.0.192.in-addr.arpa")
    await create_zone(ptr_node, "0/25.100.51.198.in-addr.arpa")
    await change_records(ptr_node, op("add", "70", "CNAME", "70.64-127"), zone=REVERSE)
    await change(ptr_node, op("add", "www", "A", "192.0.2.70", "198.51.100.5"))
    assert await pointers(ptr_node, behind_cname) == {"192.0.2.70": [WWW]}
    assert await pointers(ptr_node, without_parent) == {"198.51.100.5": [WWW]}


async def test_impossible_ptr_changes_are_explained(ptr_node):
    await change_records(
        ptr_node,
        op("add", "1", "CNAME", "1.rev.example.net."),
        op("add", "2", "NS", "ns.example.net."),
        zone=REVERSE,
    )
    secondary = n("100.51.198.in-addr.arpa.")
    await ptr_node.propose(ZoneChunk(STAGE, secondary, 0, tuple(basics("100.51.198.in-addr.arpa."))))
    await ptr_node.propose(ZoneSetPrimaries(secondary, ("127.0.0.1:1",), StagedZone(StagedContent(STAGE, 1))))
    expected = {
        "192.0.2.1": "delegated",
        "192.0.2.2": "delegated",
        "198.51.100.1": "read-only",
        "203.0.113.1": "no-zone",
    }
    changes = [op("add", "www", "A", *expected), op("add", "*", "A", "192.0.2.3")]
    assert await change(ptr_node, *changes) == {**expected, "192.0.2.3": "wildcard"}


@pytest.mark.parametrize(
    "permissions",
    [
        {"write": ["zone:example.com"]},
        {"write": ["zone:example.com"], "read": ["zone:*"]},
        {"write": ["zone:*"], "only": ["www.example.com A"]},
    ],
)
async def test_ptr_needs_permission(ptr_node, permissions):
    token = (await ptr_node.send("PUT", "/v1/tokens/web", permissions)).json["token"]
    statuses = await change(ptr_node, op("add", "www", "A", "192.0.2.1"), Authorization=f"Bearer {token}")
    assert statuses == {"192.0.2.1": "forbidden"}
    assert await pointers(ptr_node) == {}


async def test_too_many_addresses_are_refused_before_the_change(ptr_node):
    addresses = [f"10.0.{number // 250}.{number % 250}" for number in range(PTR_OFFERS + 1)]
    body = {"changes": [op("add", "www", "A", *addresses)], "ptr": True}
    assert (await ptr_node.send("POST", f"{ZONE}/records", body)).status == 413
    assert (await ptr_node.get_json(ZONE))["serial"] == 1


async def test_python_api_manages_ipv6_reverse_dns(ptr_node):
    await ptr_node.zones.create_reverse_zones(NewReverseZones("2001:db8::/32", tuple(NAMESERVERS)))
    await ptr_node.zones.change_with_ptr(
        "example.com", [RecordChange("add", "www", "AAAA", ("2001:db8::1",))]
    )
    (zone,) = (await ptr_node.zones.reverse_zones("2001:db8::1")).zones
    assert await pointers(ptr_node, f"/v1/zones/{zone.name}") == {"2001:db8::1": [WWW]}
