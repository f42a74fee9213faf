"""Importing and pasting other formats, and the exports of other providers."""

import json

import pytest

from tests.support.state.zone_helpers import HEAD, ZONE

START = HEAD.format(1)


async def send(node, route, text):
    """Import or paste a text, and return the reasons of the warnings."""
    response = await node.send("POST", f"{ZONE}/{route}", text.encode())
    assert response.status < 300, response.json
    return [warning["reason"] for warning in response.json.get("warnings", ())]


async def exported(node):
    return (await node.send("GET", f"{ZONE}/export")).body.decode().replace("\t", " ")


@pytest.fixture(params=["import", "paste"])
async def add(request, tsig_node):
    """Returns a function that adds a text to a zone. An import puts `start` before the text."""
    await send(tsig_node, "import", START)

    async def add(text, start=""):
        return await send(tsig_node, request.param, start + text if request.param == "import" else text)

    return add


async def test_hosts_file_creates_a_zone(tsig_node):
    [warning] = await send(tsig_node, "import", "192.0.2.7 nas")
    assert "the zone's name server is localhost." in warning
    text = await exported(tsig_node)
    assert "IN NS localhost.\n" in text
    assert "IN A 192.0.2.7\n" in text


async def test_zone_keeps_its_name_servers_and_their_addresses(tsig_node, add):
    before = {line for line in (await exported(tsig_node)).splitlines() if " SOA " not in line}
    await add(";name;ip;ttl;note\n;nas;192.0.2.7;60;cellar\n")
    after = {line for line in (await exported(tsig_node)).splitlines() if " SOA ns1." not in line}
    assert after == before | {"nas 60 IN A 192.0.2.7 ; cellar"}


async def test_valid_zone_file_stays_one(tsig_node):
    await send(tsig_node, "import", f"192.0.2.1 ns ns1\n{START}")
    await send(tsig_node, "paste", "192.0.2.2 ns ns1\n")
    assert (await exported(tsig_node)).count("IN NS ns1.example.com.") == 3


async def test_table_that_is_also_an_empty_variant_gets_a_warning(tsig_node):
    await send(tsig_node, "import", START)
    await tsig_node.send("PUT", "/v1/views/office", b'{"networks": ["10.0.0.0/8"]}')
    response = await tsig_node.send("POST", f"{ZONE}..office/import", b";name;ip\n;nas;10.0.0.7\n")
    assert any("looks like CSV" in warning["reason"] for warning in response.json["warnings"])


async def test_hosts_file_may_start_with_a_valid_record(tsig_node, add):
    await add("192.0.2.7 ns dns\n192.0.2.8 nas\n")
    assert (await exported(tsig_node)).count("IN A 192.0.2.7") == 2


async def test_weighted_sets_and_aliases(tsig_node, add):
    sets = []
    for weight, target in enumerate(["old.example.com.", "ns1.example.com."]):
        policy = {"SetIdentifier": str(weight), "Weight": weight}
        sets += [
            {
                "Name": "c.example.com",
                "Type": "CNAME",
                "TTL": 60,
                "ResourceRecords": [{"Value": target}],
                **policy,
            },
            {"Name": "a.example.com", "Type": "A", "AliasTarget": {"DNSName": target}, **policy},
        ]
    assert any("no weighted routing" in warning for warning in await add(json.dumps(sets)))
    text = await exported(tsig_node)
    for line in (
        "\nc 60 IN CNAME ns1",
        "disabled c 60 IN CNAME old",
        "IN ALIAS ns1",
        "disabled a 60 IN ALIAS old",
    ):
        assert line in text


@pytest.mark.parametrize("route", ["import", "paste"])
async def test_errors_name_the_format_or_the_line(tsig_node, route):
    await send(tsig_node, "import", START)
    before = await exported(tsig_node)
    for data, says in {
        b"PK\x03\x04\0\0": ".xlsx",
        b"server:\n" + b' local-data: "a A 192.0.2.1"\n' * 3_000: "Unbound",
        b"192.0.2.1 a\n192.0.2.256 b\n": "line 2",
    }.items():
        response = await tsig_node.send("POST", f"{ZONE}/{route}", data)
        assert says in response.json["reason"]
    assert await exported(tsig_node) == before


async def test_technitium_disabled_records_stay_disabled(tsig_node, add):
    lines = [
        'www 60 IN A 192.0.2.7 ;{"disabled":false,"comments":"new"}',
        'www 60 IN A 192.0.2.8 ;{"disabled":true,"comments":"old"}',
        'www 60 IN CNAME ns1 ;{"disabled":true}',
        'own 60 IN A 192.0.2.9 ; {"disabled":true}',
    ]
    await add("\n".join(lines), START)
    assert set((await exported(tsig_node)).splitlines()) >= {
        "www 60 IN A 192.0.2.7 ; new",
        ";aspen-disabled www 60 IN A 192.0.2.8 ; old",
        ";aspen-disabled www 60 IN CNAME ns1.example.com.",
        lines[-1],
    }


async def test_cloudflare_ttls_and_proxied_records(tsig_node, add):
    ttl, origin, worker = await add(
        "a.example.com. 1 IN A 192.0.2.7 ; cf_tags=cf-proxied:false\n"
        "b.example.com. 1 IN A 192.0.2.8 ; cf_tags=cf-proxied:true\n"
        "c.example.com. 1 IN AAAA 100:: ; cf_tags=cf-proxied:true\n",
        START,
    )
    assert "300 seconds" in ttl
    assert "clients will now see 192.0.2.8" in origin
    assert "100:: works only behind its proxy" in worker
    assert "\na 300 IN A" in await exported(tsig_node)

    # Aspen's own export of the zone still has the tags, but its TTLs mean what they say.
    await send(tsig_node, "paste", "fast.example.com. 1 A 192.0.2.9")
    assert await send(tsig_node, "import", await exported(tsig_node)) == []
    assert "\nfast 1 IN A" in await exported(tsig_node)


async def test_valid_lines_that_may_mislead(add):
    assert await add("b 60 A 192.0.2.7\n 60 A 192.0.2.8\n 30 AAAA 2001:db8::1", START) == []
    for text, says in {
        "21 PTR a.test.\n 22 PTR b.test.": "22 was read as the TTL",
        'a TXT "x"\n txt TXT "y"': "txt was read as the type",
        'w 60 A 192.0.2.7 ; AWS routing="WEIGHTED" weight=1': "routing policy for w.example.com.",
    }.items():
        assert any(says in warning for warning in await add(text, START))
