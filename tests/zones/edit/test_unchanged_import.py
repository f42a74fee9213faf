"""An import raises the serial only if it changes what is served."""

import pytest

from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import follow_aliases

pytestmark = pytest.mark.thorough

ZONE = "/v1/zones/shop.example"
VARIANT = f"{ZONE}..lab"
APEX = "$TTL 60\n@ SOA ns admin 1 3600 600 86400 60\n@ NS ns\nns A 192.0.2.53\n"
FILE = APEX + "www A 192.0.2.2 ; the web server\nwww A 192.0.2.1\n@ ALIAS www\nlost ALIAS nowhere\n"
DIFFERENCES = "$TTL 60\nwiki A 10.0.0.1 ; private\ndocs ALIAS wiki\n"


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path) as handle:
        yield handle


async def post(node, path, body):
    answer = await node.send("POST", path, body.encode() if isinstance(body, str) else body)
    assert answer.status == 200, answer.json
    return answer.json


async def export(node, path):
    return (await node.send("GET", f"{path}/export")).body.decode()


@pytest.mark.parametrize("signed", [False, True])
async def test_same_records_keep_the_serial(node, signed):
    await node.send("PUT", "/v1/views/lab", {"networks": ["10.0.0.0/8"]})
    await post(node, f"{ZONE}/import", FILE)
    await post(node, f"{VARIANT}/import", DIFFERENCES)
    await post(node, "/v1/zones/child.shop.example/import", APEX)
    await post(node, "/v1/zones/private.shop.example/import?views=lab", APEX)
    await post(node, "/v1/forwards", {"suffix": "corp.shop.example", "view": "lab", "servers": ["127.0.9.1"]})
    if signed:  # The zone and the variant get delegations that their files lack.
        await post(node, f"{ZONE}/dnssec", {})

    await follow_aliases(node)
    before = {path: await export(node, path) for path in (ZONE, VARIANT)}
    assert before[VARIANT].count("192.0.2.1") == before[VARIANT].count("10.0.0.1") == 2
    assert ("corp\t" in before[VARIANT]) == signed
    history = await node.get_json(f"{ZONE}/history")
    outdated_alias = (ZONE, FILE + "@ A 192.0.2.99\n")
    for path, text in ((ZONE, FILE), (VARIANT, DIFFERENCES), outdated_alias, *before.items()):
        assert not (await post(node, f"{path}/import".replace("v1", "v1/dry-run"), text))["rrsets"]
        assert (await post(node, f"{path}/import", text))["changed"] > 0, "it counts the file's records"
        assert await export(node, path) == before[path], text
    assert await node.get_json(f"{ZONE}/history") == history

    for path, text in ((ZONE, FILE), (VARIANT, DIFFERENCES)):
        serial = (await node.get_json(path))["serial"]
        assert (await post(node, f"{path}/import", text.replace("; ", "; edited: ")))["serial"] == serial
        assert "edited: " in await export(node, path)
        number = (await node.get_json(f"{path}/history"))["changes"][0]["number"]
        await post(node, f"{path}/undo", {"number": number})
        assert await export(node, path) == before[path]
    assert (await node.get_json(f"{ZONE}/import"))["imports"] == []


async def test_any_difference_is_imported(node):
    base = APEX + "mail MX 1 ns\n"
    for query, text in (
        ("", base + "zzz TXT last\n"),
        ("", APEX),
        ("", base.replace("mail", "mail 61")),
        ("", base.replace("86400", "86401")),
        ("", base.replace("admin 1", "admin 500")),
        ("?views=lab", base),
        ("", base + "mail ALIAS nowhere\n"),
    ):
        await node.send("PUT", "/v1/views/lab", {})
        serial = (await post(node, f"{ZONE}/import", base))["serial"]
        assert (await post(node, f"{ZONE}/import{query}", text))["serial"] > serial, text


@pytest.mark.parametrize("signed", [False, True])
async def test_small_differences_are_stored(node, signed):
    records = "$TTL 60\n@ MX 1 mx\nweb CNAME host ; note\nlost 30 ALIAS nowhere\nlost TXT text ; stays\n"
    common = [("1 mx", "1 MX"), ("host", "Host"), ("note", "Note"), (" ; note", ""), ("text", "Text")]
    common += [
        ("@ MX", "@ 61 MX"),
        ("lost 30", "lost 31"),
        ("nowhere", "Nowhere"),
        ("lost TXT", "lost 9 TXT"),
    ]
    common += [("web", ";aspen-disabled web")]
    in_soa = [("@ SOA", "@ 61 SOA"), ("admin", "Admin"), ("3600", "3601"), ("86400 60", "86400 61")]

    async def imported(path, text):
        await post(node, f"{path}/import", text)
        serial = (await node.get_json(path))["serial"]
        return (await export(node, path)).replace(f". {serial} ", ". ")

    await node.send("PUT", "/v1/views/lab", {"networks": ["10.0.0.0/8"]})
    await post(node, f"{ZONE}/import", APEX)
    await post(node, "/v1/zones/child.shop.example/import", APEX)
    await post(node, "/v1/zones/private.shop.example/import?views=lab", APEX)
    if signed:
        await post(node, f"{ZONE}/dnssec", {})
    for path, text, changes in ((VARIANT, records, common), (ZONE, APEX + records, common + in_soa)):
        before = await imported(path, text)
        for change in changes:
            assert await imported(path, text.replace(*change)) != before, change
            assert await imported(path, text) == before, change
