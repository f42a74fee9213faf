"""The addresses of a name with an ALIAS can't be changed, because the leader would revert the change."""

import pytest

from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import ZONE, change_records, create_zone, follow_aliases, op

COPIED = "192.0.2.80"
OTHER = "203.0.113.9"


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path) as node:
        await create_zone(node)
        await change_records(node, op("set", "lb", "A", COPIED), op("set", "www", "ALIAS", "lb"))
        await follow_aliases(node)
        yield node


async def addresses(node, zone: str = ZONE) -> list[str]:
    await follow_aliases(node)
    rrsets = (await node.get_json(f"{zone}/records?name=www&type=A"))["records"]
    return [address for rrset in rrsets for address in rrset["data"]]


def assert_refused(response) -> None:
    assert response.status == 422
    assert "its ALIAS of lb.example.com." in response.body.decode()


async def test_edits_are_refused(node):
    for changes in (
        [op("set", "www", "A", OTHER)],
        [op("set", "www", "A", COPIED)],
        [op("add", "www", "AAAA", "2001:db8::1")],
        [op("delete", "www", "A")],
        [op("delete", "www", "A", COPIED)],
        [op("disable", "www", "A")],
        [op("set", "www", "ALIAS", "lb"), op("add", "www", "A", OTHER)],
    ):
        assert_refused(await change_records(node, *changes))
    assert await addresses(node) == [COPIED]


async def test_an_address_replaces_an_alias_that_is_deleted_with_it(node):
    response = await change_records(node, op("set", "www", "A", OTHER), op("delete", "www", "ALIAS"))
    assert response.status == 200
    assert await addresses(node) == [OTHER]


async def test_a_variant_overrides_an_inherited_alias_but_not_its_own(node):
    variant = f"{ZONE}..internal"
    await node.send("PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8"]})
    assert (await change_records(node, op("set", "www", "A", OTHER), zone=variant)).status == 200
    assert await addresses(node, variant) == [OTHER]
    await change_records(node, op("set", "www", "ALIAS", "lb"), zone=variant)
    assert await addresses(node, variant) == [COPIED]
    assert_refused(await change_records(node, op("set", "www", "A", OTHER), zone=variant))
    assert_refused(await change_records(node, op("reset", "www", "A"), zone=variant))


async def test_an_import_may_only_repeat_the_addresses_or_be_an_earlier_export(node):
    async def load(lines):
        return await node.send("POST", f"{ZONE}/import?replace=true", "".join(lines).encode())

    export = (await node.send("GET", f"{ZONE}/export")).body.decode().splitlines(keepends=True)
    edited = [line.replace(COPIED, OTHER) if line.startswith("www") else line for line in export]
    assert_refused(await load(edited))
    assert_refused(await load(line for line in edited if "ALIAS" not in line))
    assert (await load(export)).status == 200
    await change_records(node, op("set", "lb", "A", OTHER))
    assert await addresses(node) == [OTHER]
    assert (await load(export)).status == 200
    assert await addresses(node) == [COPIED]
