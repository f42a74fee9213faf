"""A dry run reports the findings that a change would add to the zone check, and `/v1/parse` reads names."""

import random

import pytest

from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import ZONE, change_records, create_zone, op
from tests.support.tiers import scaled, seeds

pytestmark = pytest.mark.both_loops

DRY_RUN = "/v1/dry-run/zones/example.com"
NAMES = ["a", "b", "c.a", "d.c.a", "*", "*.a", "e.b", "_x.b", "_x._y.c.a"]


@pytest.fixture
async def zone_node(tmp_path):
    async with quiet_node(tmp_path) as node:
        await create_zone(node)
        yield node


async def warnings(node, *changes) -> list[dict]:
    return (await node.send("POST", f"{DRY_RUN}/records?check=false", {"changes": changes})).json["warnings"]


def random_change(rng: random.Random) -> dict:
    name = rng.choice(NAMES)
    target = rng.choice(NAMES).replace("*", "any")
    data = {"A": "192.0.2.1", "TXT": "t", "MX": f"10 {target}", "NS": target, "CNAME": target, "DNAME": "x."}
    rrtype = rng.choice([*data, None, None, None])
    return op("delete", name) if rrtype is None else op("set", name, rrtype, data[rrtype])


@pytest.mark.parametrize("seed", seeds(1, large=10))
async def test_dry_run_foresees_the_zone_check(zone_node, seed):
    rng = random.Random(seed)
    before = []
    for _ in range(scaled(80, large=300)):
        change = random_change(rng)
        dry_run = await zone_node.send("POST", f"{DRY_RUN}/records?check=false", {"changes": [change]})
        if dry_run.status != 200:
            continue
        await change_records(zone_node, change)
        after = (await zone_node.get_json(f"{ZONE}/check"))["findings"]
        added = [finding for finding in after if finding not in before]
        assert [finding for finding in added if finding not in dry_run.json["warnings"]] == [], change
        before = after


async def test_new_delegation_reports_the_names_it_hides(zone_node):
    await change_records(zone_node, op("add", "deep.sub", "TXT", "t"))
    (finding,) = await warnings(zone_node, op("add", "sub", "NS", "ns.example.net."))
    assert (finding["name"], finding["rule"]) == ("deep.sub.example.com.", "below-delegation")


@pytest.mark.parametrize("prefix", ["_443._tcp", "_acme-challenge", "key._domainkey"])
async def test_name_that_takes_its_host_from_a_wildcard_is_reported(zone_node, prefix):
    async def reported(change):
        findings = await warnings(zone_node, change)
        await change_records(zone_node, change)
        return [finding["name"] for finding in findings if finding["rule"] == "hidden-wildcard"]

    shop = f"{prefix}.shop.example.com."
    deeper = f"{prefix}.shop.eu.example.com."
    assert await reported(op("add", shop, "TXT", "t")) == []
    assert await reported(op("add", "*", "A", "192.0.2.1")) == [shop]
    assert await reported(op("add", deeper, "TXT", "t")) == [deeper]
    assert await reported(op("add", prefix, "TXT", "t")) == []
    assert await reported(op("add", "shop", "A", "192.0.2.1")) == []
    findings = (await zone_node.get_json(f"{ZONE}/check"))["findings"]
    assert [finding["name"] for finding in findings if finding["rule"] == "hidden-wildcard"] == [deeper]
    assert await reported(op("delete", "shop")) == [shop]


async def test_null_mx_beside_a_mail_server_comes_with_fixes(zone_node):
    await change_records(zone_node, op("add", "@", "MX", "0 ."), op("add", "@", "TXT", "v=spf1 -all"))
    null_mx, spf = await warnings(zone_node, op("add", "@", "MX", "10 mx.example.net."))
    assert null_mx["fix"]["remove"] == ["0 ."]
    assert (spf["fix"]["remove"], spf["fix"]["add"]) == (['"v=spf1 -all"'], ['"v=spf1 mx -all"'])


async def test_replacing_the_null_mx_names_the_spf_text(zone_node):
    await change_records(zone_node, op("add", "@", "MX", "0 ."), op("add", "@", "TXT", "v=spf1 -all"))
    (finding,) = await warnings(zone_node, op("set", "@", "MX", "10 mx.example.net."))
    assert "v=spf1 -all" in finding["reason"]


async def test_fix_removes_the_backslashes_of_a_dkim_key(zone_node):
    (finding,) = await warnings(zone_node, op("add", "s._domainkey", "TXT", r'"v=DKIM1\\; k=rsa\\; p="'))
    assert finding["fix"]["add"] == ['"v=DKIM1; k=rsa; p="']


@pytest.mark.parametrize("target", ["lb.cloud.example.", "nowhere"])
async def test_alias_without_addresses_is_reported(zone_node, target):
    (finding,) = await warnings(zone_node, op("set", "@", "ALIAS", target))
    assert (finding["type"], finding["rule"]) == ("ALIAS", "no-address")


async def test_alias_target_may_be_added_in_the_same_change(zone_node):
    assert await warnings(zone_node, op("set", "@", "ALIAS", "web"), op("add", "web", "A", "192.0.2.1")) == []


async def test_deleting_the_target_of_an_alias_is_reported(zone_node):
    await change_records(zone_node, op("set", "@", "ALIAS", "web"), op("add", "web", "A", "192.0.2.1"))
    (finding,) = await warnings(zone_node, op("delete", "web"))
    assert finding["type"] == "ALIAS"


async def test_names_are_parsed_as_on_the_command_line(zone_node):
    await change_records(zone_node, op("add", "mail.eu", "A", "192.0.2.1"))
    soa_numbers = "1 7200 900 1209600 300"
    typed = {
        ("Bücher", "CNAME", "mail.eu"): ("xn--bcher-kva.example.com.", "mail.eu.example.com."),
        ("www.example.com", "MX", "10 mx.example.net"): ("www.example.com.", "10 mx.example.net."),
        ("a", "ALIAS", "new.eu"): ("a.example.com.", "new.eu.example.com."),
        ("@", "SOA", f"ns1 j.doe@example.net {soa_numbers}"): (
            "example.com.",
            rf"ns1.example.com. j\.doe.example.net. {soa_numbers}",
        ),
        ("a", "CNAME", "https://example.net/"): ("", ""),
    }
    records = [dict(zip(("name", "type", "data"), record, strict=True)) for record in typed]
    body = {"zone": "https://example.com/", "records": records, "unsaved_names": ["new.eu.example.com."]}
    parsed = (await zone_node.send("POST", "/v1/parse", body)).json["records"]
    assert [(record["name"], record["data"]) for record in parsed] == list(typed.values())


async def test_address_is_parsed_as_its_name_in_the_zone(zone_node):
    for zone, address, name in (
        ("192.0.2.0/24", "192.0.2.70", "70.2.0.192.in-addr.arpa."),
        ("192.0.2.0/24", "70", "70.2.0.192.in-addr.arpa."),
        ("192.0.2.0/24", "192.0.3.70", ""),
        ("64-127.2.0.192.in-addr.arpa", "192.0.2.70", "70.64-127.2.0.192.in-addr.arpa."),
        ("2001:db8::/32", "2001:DB8::1", f"1.{'0.' * 23}8.b.d.0.1.0.0.2.ip6.arpa."),
    ):
        body = {"zone": zone, "records": [{"name": address, "type": "PTR", "data": "a.example"}]}
        assert (await zone_node.send("POST", "/v1/parse", body)).json["records"][0]["name"] == name


async def test_records_that_an_origin_hides_are_reported(tmp_path):
    async with quiet_node(tmp_path, dns={"origins": ["dns.example.com"]}) as node:
        await create_zone(node)
        changes = [op("set", name, "A", "192.0.2.1") for name in ("dns", "a.dns", "dns2")]
        foreseen = await warnings(node, *changes)
        await change_records(node, *changes)
        found = (await node.get_json(f"{ZONE}/check"))["findings"]
        for findings in (foreseen, found):
            hidden = {finding["name"] for finding in findings if finding["rule"] == "below-origin"}
            assert hidden == {"dns.example.com.", "a.dns.example.com."}
