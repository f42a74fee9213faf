"""Real secondaries follow the view of their key, or the zone if they have none, through NOTIFY and IXFR."""

import asyncio

import pytest

from tests.support.e2e.secondaries import CATALOG, Bind, Knot, ValidatingKnot, contents_at, serial_at
from tests.support.e2e.zone_primary import KEY_NAME, ZONE
from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import (
    OPEN,
    add_tsig_key,
    change_records,
    create_zone,
    load_zone,
    op,
    update_catalog,
)
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PLAIN = "/v1/zones/zone.example"
VARIANT = "/v1/zones/zone.example..internal"
CHANGES = (
    (VARIANT, op("set", "secret", "A", "10.0.0.6", ttl=300)),
    (PLAIN, op("set", "www", "A", "192.0.2.10")),
    (VARIANT, op("delete", "old")),
    (PLAIN, op("set", "new", "TXT", "for all")),
    (VARIANT, op("reset", "www")),
)


@pytest.mark.parametrize(
    ("kind", "signed"),
    matrix([(ValidatingKnot, True), (Knot, False), (Bind, True)], in_ci=[(ValidatingKnot, True)]),
)
async def test_secondaries_follow_their_views(tmp_path, kind, signed):
    async def assert_in_sync():
        serial = (await node.get_json(PLAIN))["serial"]
        for secondary in (inside, outside):
            await asyncio.to_thread(secondary.wait_serial, serial)
            expected = await asyncio.to_thread(contents_at, port, signed=secondary.key)
            assert await asyncio.to_thread(contents_at, secondary.port) == expected

    async with quiet_node(tmp_path / "node") as node:
        port = node.dns_address[1]
        with kind(tmp_path, port) as inside, kind(tmp_path, port, key=False) as outside:
            await add_tsig_key(node)
            await load_zone(
                node, "www A 192.0.2.9\nold A 192.0.2.8", notify=(inside.address, outside.address), **OPEN
            )
            await node.send("PUT", "/v1/views/internal", {"networks": ["127.0.0.0/8"], "keys": [KEY_NAME]})
            await change_records(node, op("set", "www", "A", "10.0.0.5"), zone=VARIANT)
            if signed:
                assert (await node.send("POST", f"{PLAIN}/dnssec", {})).status < 300
            inside.start()
            outside.start()
            await assert_in_sync()
            for zone, change in CHANGES:
                assert (await change_records(node, change, zone=zone)).status == 200
                await assert_in_sync()

            secret = f"secret.{ZONE} 300 in a 10.0.0.6"
            assert secret in await asyncio.to_thread(contents_at, inside.port)
            assert "10.0.0." not in str(await asyncio.to_thread(contents_at, outside.port))
            transfers = {form.value: count for form, count in node.node.dns.primary.transfers.items()}
            assert transfers["IXFR"] >= 2 * len(CHANGES)

            for keys in ([], [KEY_NAME]):
                await node.send("PATCH", "/v1/views/internal?publish=true", {"keys": keys})
                await assert_in_sync()
                assert (secret in await asyncio.to_thread(contents_at, inside.port)) == bool(keys)


async def test_bind_follows_the_catalog_and_never_learns_of_a_private_zone(tmp_path):
    async def wait_for(secondary, zone, *, is_served=True):
        def is_done():
            return (serial_at(secondary.port, zone) is not None) == is_served

        await update_catalog(node)
        await asyncio.to_thread(wait_until, is_done, f"BIND has added or removed {zone}", 60)

    async with quiet_node(tmp_path / "node") as node:
        port = node.dns_address[1]
        with (
            Bind(tmp_path, port, zone=CATALOG) as inside,
            Bind(tmp_path, port, key=False, zone=CATALOG) as outside,
        ):
            await add_tsig_key(node)
            await node.send("PUT", "/v1/views/internal", {"keys": [KEY_NAME]})
            settings = {"notify": [inside.address, outside.address], "transfer_acl": ["127.0.0.1"]}
            await node.send("POST", f"/v1/zones/{CATALOG}/catalog", {"settings": settings})
            await create_zone(node, "public.example")
            await update_catalog(node)
            for secondary in (inside, outside):
                secondary.start()
                await wait_for(secondary, "public.example")

            await create_zone(node, "hidden-by-view.example", settings={"views": ["internal"]})
            await create_zone(node, "hidden-by-acl.example", settings={"query_acl": ["10.0.0.0/8"]})
            await wait_for(inside, "hidden-by-view.example")
            await node.zones.configure("public.example", views=["internal"])
            await wait_for(outside, "public.example", is_served=False)

            assert serial_at(inside.port, "public.example") is not None
            assert "hidden-by" in inside.log()
            assert "hidden-by" not in outside.log()
            assert "hidden-by" not in str(await asyncio.to_thread(contents_at, outside.port, zone=CATALOG))
