"""Forwarding rules below a signed zone, as a validating client sees them."""

from contextlib import AsyncExitStack

import pytest

from aspen.api import ForwardClient, ViewClient
from tests.support.dns.forwarding import ScriptedResolver, forwarder, summary
from tests.support.dns.validators import delv
from tests.support.node_handle import NodeHandle
from tests.support.real_node import HOST

OUTSIDER = "127.0.0.9"


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as stack:
        directory = ScriptedResolver("\ndc.ad.corp. A 10.0.0.10\n")
        await directory.start(stack)
        site = await stack.enter_async_context(forwarder(tmp_path, forward_for=[HOST]))
        site.servers = [directory.address]
        site.rules = ForwardClient(site.node)
        site.http = NodeHandle(site.node)
        await ViewClient(site.node).set_view("internal", networks=[HOST])
        yield site


async def post(site, path, body):
    response = await site.http.send("POST", f"/v1/zones{path}", body)
    assert response.status < 300, response.body
    return response.json


async def delegation(site):
    rrsets = (await site.http.get_json("/v1/zones/corp..internal/records"))["records"]
    return [rrset["data"] for rrset in rrsets if rrset["name"] == "ad.corp."]


@pytest.mark.parametrize(("denial", "rule_first"), [("nsec", True), ("nsec3", False)])
async def test_forwarded_name_validates(site, tmp_path, denial, rule_first):
    if rule_first:
        await site.rules.set_forward("ad.corp", site.servers, view="internal")
    status = await post(site, "/corp/dnssec", {"policy": {"denial": denial}})
    if not rule_first:
        assert not (await site.rules.set_forward("ad.corp", site.servers, view="internal")).warnings
    anchors = [f"DNSKEY {status['dnskey']}"]
    verdict = await delv(tmp_path, site.node.dns_address[1], "corp", anchors, "dc.ad.corp", "A")
    assert "unsigned answer" in verdict
    assert "10.0.0.10" in verdict
    assert summary(await site.ask("ad.corp.", source=OUTSIDER)) == "NXDOMAIN AA"

    await site.rules.delete_forward("ad.corp")
    assert not (await site.http.get_json("/v1/zones/corp")).get("variants")


async def test_private_zone_takes_the_place_of_a_rule(site):
    await post(site, "/corp/dnssec", {})
    await site.rules.set_forward("ad.corp", site.servers, view="internal")
    for_rule = await delegation(site)
    await post(
        site, "", {"name": "ad.corp", "nameservers": ["dc.example."], "settings": {"views": ["internal"]}}
    )
    assert await delegation(site) == [["dc.example."]]
    await site.http.send("DELETE", "/v1/zones/ad.corp")
    assert await delegation(site) == for_rule != []


@pytest.mark.parametrize(("view", "advice"), [("", "give the rule a view"), ("internal", "add NS records")])
async def test_rule_warns_if_its_delegation_would_affect_other_clients(site, view, advice):
    await post(site, "/corp/dnssec", {})
    await post(
        site, "/corp/records", {"changes": [{"op": "set", "name": "x.ad", "type": "TXT", "data": ["x"]}]}
    )
    (warning,) = (await site.rules.set_forward("ad.corp", site.servers, view=view)).warnings
    assert advice in warning
    assert advice in str(await site.http.get_json("/v1/zones/corp/check"))
    assert not await delegation(site)
