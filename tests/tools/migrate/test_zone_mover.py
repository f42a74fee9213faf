"""The settings that a migration sends, and those that it leaves alone."""

import socket
from unittest.mock import AsyncMock

import pytest

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.dns.wire.name import name_from_text
from aspen.errors import InputError
from aspen.migrate import ServerDescription, ViewDescription, ZoneDescription, migrate
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate.core.content import read_zone_file
from tests.support.real_node import real_node, url_of

ZONE = "example.com"
APEX = name_from_text(ZONE)
ZONE_FILE = b"$TTL 300\n@ SOA ns.invalid. admin 1 3600 600 604800 60\n@ NS ns.invalid.\n"


@pytest.fixture
def stopped():
    """An address that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()


@pytest.fixture
async def node(tmp_path):
    async with real_node(tmp_path, dns={}) as running:
        yield running


async def test_new_secondary_zone_gets_its_settings_before_its_records(node, stopped, monkeypatch):
    make_secondary = AsyncMock(side_effect=InputError("there is no primary"))
    monkeypatch.setattr(NodeZones, "make_secondary", make_secondary)
    primary = "{}:{}".format(*stopped)
    zone = ZoneDescription(APEX, ZoneSettings(views=("inside",)), primaries=(primary,))
    server = ServerDescription(stopped, [zone], views=[ViewDescription("inside", ("10.0.0.0/8",))])
    async with NodeClient(url_of(node)) as client:
        await migrate(client, server)
    assert make_secondary.call_args.kwargs["settings"] == {"views": ["inside"]}


async def test_repeated_migration_keeps_the_settings_that_only_aspen_has(node, stopped):
    own = {"default_ttl_s": 77, "consistency": "leader"}
    zone = ZoneDescription(APEX, records=read_zone_file(APEX, ZONE_FILE), reference="files")
    server = ServerDescription(stopped, [zone])
    async with NodeClient(url_of(node)) as client:
        zones = NodeZones(client)
        report = await migrate(client, server)
        assert report.ok, report.findings
        await zones.configure(ZONE, own)
        assert (await migrate(client, server)).ok
        assert own.items() <= (await zones.show(ZONE))["settings"].items()
