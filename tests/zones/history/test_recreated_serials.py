"""A zone continues the serial of a deleted zone of the same name, however it is created."""

import pytest

from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import HEAD, ZONE, change_records, create_zone, op


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path) as node:
        yield node


async def send(node, *request):
    response = await node.send(*request)
    assert response.status in (200, 201), response.body


async def import_zone(node, serial=1):
    await send(node, "POST", f"{ZONE}/import", HEAD.format(serial).encode())


async def copy_zone(node):
    await create_zone(node, "example.net")
    await send(node, "POST", f"{ZONE}/copy?source=example.net")


async def create_as_powerdns(node):
    zone = {"name": "example.com.", "kind": "Master", "nameservers": ["ns.example.org."]}
    await send(node, "POST", "/api/v1/servers/localhost/zones", zone | {"serial": 5, "soa_edit_api": ""})


async def serial(node):
    return (await node.get_json(ZONE))["serial"]


@pytest.mark.parametrize("create", [create_zone, import_zone, copy_zone, create_as_powerdns])
async def test_serial_continues(node, create):
    await import_zone(node, 42)
    await send(node, "DELETE", ZONE)
    await create(node)
    assert await serial(node) == 43


@pytest.mark.parametrize(
    ("last", "in_file", "expected"),
    [(42, 42, 43), (42, 50, 50), (3 * 10**9, 1, 3 * 10**9 + 1), (2**32 - 1, 2**32 - 9, 1)],
)
async def test_only_a_newer_serial_in_the_file_counts(node, last, in_file, expected):
    await import_zone(node, last)
    await send(node, "DELETE", ZONE)
    await import_zone(node, in_file)
    assert await serial(node) == expected


@pytest.mark.parametrize("is_signed", [False, True])
async def test_undoing_an_earlier_deletion_continues_the_serial_too(node, is_signed):
    await import_zone(node, 42)
    if is_signed:
        await send(node, "POST", f"{ZONE}/dnssec")
    await send(node, "DELETE", ZONE)
    first, *_ = (await node.get_json(f"{ZONE}/history"))["changes"]
    await create_zone(node)
    await change_records(node, op("set", "www", "A", "192.0.2.1"))
    last = await serial(node)
    await send(node, "DELETE", ZONE)
    await send(node, "POST", f"{ZONE}/undo", {"number": first["number"]})
    assert await serial(node) == last + 1
