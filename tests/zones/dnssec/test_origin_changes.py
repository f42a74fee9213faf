"""Names stay valid for delv while origins are added, renamed and removed."""

import json

import pytest

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.cluster.level import PROCESSES
from aspen.errors import ClientError
from tests.support.dns.validators import ask, delv
from tests.support.mixed_settings import Members
from tests.support.node_handle import NodeHandle
from tests.support.real_node import real_node, url_of
from tests.support.state.zone_helpers import change_records, create_zone, op
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

ZONE = "example.com"
SECURE = "; fully validated"
INSECURE = "; unsigned answer"
DENIED = "; negative response, fully validated"


class Site:
    """A node with a service and the zone `example.com`, whose DS record is the trust anchor."""

    def __init__(self, node, client, folder):
        self.node = node
        self.http = NodeHandle(node)
        self.client = client
        self.folder = folder
        self.anchor = ""

    async def fill(self):
        await self.http.send("PUT", "/v1/services/web/one", {"addresses": ["192.0.2.1"]})
        await create_zone(self.http, ZONE)
        await change_records(self.http, op("set", "www", "A", "192.0.2.80"))

    async def sign(self):
        answer = await self.http.send("POST", f"/v1/zones/{ZONE}/dnssec", {})
        assert (answer.status, answer.json["warnings"]) == (200, []), answer.json
        self.anchor = "DS " + answer.json["ds"]

    async def set_origins(self, origins):
        await self.client.set_config({"origins": origins})

    async def verdict(self, name, rrtype="A", node=None):
        port = (node or self.node).dns.addresses[0][1]
        output = await delv(self.folder, port, ZONE, [self.anchor], name, rrtype)
        return next((line for line in output.splitlines() if line in (SECURE, INSECURE, DENIED)), output)

    async def status(self, name=ZONE):
        return await self.http.get_json(f"/v1/zones/{name}/dnssec")


@pytest.fixture
async def site(tmp_path, request):
    workers = getattr(request, "param", 0)
    async with real_node(tmp_path, dns={"workers": workers}) as node, NodeClient(url_of(node)) as client:
        site = Site(node, client, tmp_path)
        await site.fill()
        yield site


with_and_without_workers = pytest.mark.parametrize(
    "site", [0, pytest.param(1, marks=pytest.mark.slow)], indirect=True
)


@with_and_without_workers
async def test_origin_below_a_signed_zone_is_added_renamed_and_removed(site):
    await site.sign()
    await site.set_origins("old.example.com")
    assert await site.verdict("web.service.old.example.com") == SECURE
    assert await site.verdict("missing.old.example.com") == DENIED
    first_ds = (await site.status("old.example.com"))["ds"]

    await site.set_origins("new.lab.example.com")
    assert await site.verdict("web.service.new.lab.example.com") == SECURE
    assert await site.verdict("web.service.old.example.com") == DENIED

    await site.set_origins("old.example.com")
    assert await site.verdict("web.service.old.example.com") == SECURE
    assert (await site.status("old.example.com"))["ds"] == first_ds

    await site.client.unset_config("origins")
    assert await site.verdict("web.service.old.example.com") == DENIED
    assert await site.verdict("www.example.com") == SECURE
    assert b"old" not in (await site.http.send("GET", f"/v1/zones/{ZONE}/export")).body


async def test_member_tells_those_with_0_6_0_that_it_delegates_origins(site):
    node = site.node
    published = json.loads(node.settings.get(PROCESSES.name(node.node_id)))
    assert published["config"]["delegates_origins"] is True


async def test_zone_that_is_signed_while_disabled_delegates_an_origin_once_enabled(site):
    zones = NodeZones(site.client)
    await site.set_origins("aspen.example.com")
    await zones.configure(ZONE, {"enabled": False})
    await site.sign()
    await zones.configure(ZONE, {"enabled": True})
    assert await site.verdict("web.service.aspen.example.com") == INSECURE


@with_and_without_workers
async def test_signed_zone_keeps_its_keys_as_an_origin_and_afterwards(site):
    await site.sign()
    await site.set_origins(ZONE)
    for name in ("www", "web.service"):
        assert await site.verdict(f"{name}.example.com") == SECURE
    assert await site.verdict("missing.example.com") == DENIED
    status = await site.status()
    assert (status["signed"], "DS " + status["ds"]) == (True, site.anchor)

    await site.set_origins("aspen.example.com")
    assert await site.verdict("www.example.com") == SECURE
    assert await site.verdict("web.service.example.com") == DENIED
    assert await site.verdict("web.service.aspen.example.com") == SECURE


@with_and_without_workers
async def test_zone_of_a_signed_origin_stays_signed_without_the_origin(site):
    await site.set_origins(ZONE)
    await site.sign()
    await site.set_origins("aspen.example.com")
    await change_records(site.http, op("set", "new", "A", "192.0.2.81"))
    for name in ("www", "new", "web.service.aspen"):
        assert await site.verdict(f"{name}.example.com") == SECURE
    status = await site.status()
    assert (status["signed"], "DS " + status["ds"]) == (True, site.anchor)

    await create_zone(site.http, "child.example.com")
    assert await site.verdict("child.example.com", "SOA") == INSECURE


async def test_signing_a_zone_delegates_the_origin_below_it(site):
    await site.set_origins("aspen.example.com")
    await site.sign()
    assert await site.verdict("web.service.aspen.example.com") == INSECURE


async def test_zone_below_a_signed_origin_needs_the_zone_of_the_origin(site):
    await site.sign()
    await site.set_origins("aspen.example.com")
    refusal = await create_zone(site.http, "child.aspen.example.com")
    assert refusal.json["rule"] == "not-delegated"
    with pytest.raises(ClientError, match="has no zone to hold its delegation"):
        await site.set_origins("aspen.example.com,keys.aspen.example.com")

    for name in ("aspen.example.com", "child.aspen.example.com"):
        assert (await create_zone(site.http, name)).status == 201
    await site.set_origins("aspen.example.com,keys.aspen.example.com")
    assert await site.verdict("child.aspen.example.com", "SOA") == INSECURE
    for origin in ("aspen.example.com", "keys.aspen.example.com"):
        assert await site.verdict(f"web.service.{origin}") == SECURE


async def test_origin_that_cannot_be_valid_is_refused(site):
    await change_records(
        site.http,
        op("set", "moved", "DNAME", "example.net."),
        op("set", "away", "NS", "ns.example.net."),
        op("set", "away", "DS", "1 13 2 " + "ab" * 32),
    )
    await site.sign()
    await create_zone(site.http, "child.lab.example.com")
    for origin, reason in (
        ("www", "has records there"),
        ("keys.moved", "has records there"),
        ("away", "has a DS record"),
        ("lab", "no zone to delegate those below it"),
    ):
        with pytest.raises(ClientError, match=reason):
            await site.set_origins(f"{origin}.example.com")
    assert site.node.live_config.shared_values == {}


async def test_origins_in_the_file_of_one_member_are_valid(tmp_path):
    async with Members(tmp_path) as members:
        first = await members.first()
        async with NodeClient(url_of(first)) as client:
            site = Site(first, client, tmp_path)
            await site.fill()
            await site.sign()
            second = await members.second(first, dns={"origins": [ZONE, "own.example.com"]})

            async def has_ds():
                return (await ask(second.dns.addresses[0][1], "own.example.com", "DS")).answer

            await eventually(has_ds)
            for name in ("www", "web.service", "web.service.own"):
                assert await site.verdict(f"{name}.example.com", node=second) == SECURE
            assert await site.verdict("www.example.com") == SECURE
