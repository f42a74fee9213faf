"""Zones that exist only in some views, and the catalog of a cluster that has private zones."""

from contextlib import suppress

import dns.asyncquery
import dns.message
import dns.opcode
import dns.update
import dns.xfr
import dns.zone
import pytest
from dns.rcode import NOERROR, NOTAUTH, NXDOMAIN, REFUSED

from aspen.dns.wire.name import name_from_text
from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import KEYRING, OPEN, add_tsig_key, load_zone, update_catalog

pytestmark = pytest.mark.both_loops

INSIDE = "127.1.0.7"
GUEST = "127.1.9.7"
OUTSIDE = "127.2.0.7"
SECONDARY = "127.1.0.53"
INTERNAL = {
    "networks": ["127.1.0.0/16", "!127.1.9.0/24"],
    "keys": [str(KEYRING.name)],
    "secondaries": [SECONDARY],
}
PRIVATE = {"views": ["internal"]}
CATALOG = "catalog.example."


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path / "node") as node:
        await add_tsig_key(node)
        await node.send("PUT", "/v1/views/internal", INTERNAL)
        await load_zone(node, "www A 10.0.0.9", zone="office.lan", **PRIVATE, **OPEN)
        yield node


async def send(node, message, source, key=None, over=dns.asyncquery.udp):
    if key is not None:
        message.use_tsig(key)
    host, port = node.dns_address
    return await over(message, host, 30, port, source)


async def ask(node, name, source, rrtype="A", key=None):
    """Return the data, or the response code if there is none. The cache and the pipeline must agree."""
    results = set()
    for transport in (dns.asyncquery.udp, dns.asyncquery.tcp):
        response = await send(node, dns.message.make_query(name, rrtype), source, key, transport)
        results.add(str(response.answer[-1][0]) if response.answer else response.rcode())
    (result,) = results
    return result


async def transfer(node, zone, source, key=None):
    """Bring a copy of a zone up to date."""
    query, _ = dns.xfr.make_query(zone, keyring=key)
    await dns.asyncquery.inbound_xfr(node.dns_address[0], zone, query, node.dns_address[1], 30, source=source)
    return zone


async def test_others_get_what_they_would_get_without_the_zone(node):
    await load_zone(node, "* A 192.0.2.80\nlink CNAME www.office.lan.", zone="example.com")
    await load_zone(node, "www A 10.0.0.8", zone="corp.example.com", **PRIVATE)
    names = ("www.office.lan", "www.corp.example.com", "corp.example.com", "link.example.com")
    inside = ["10.0.0.9", "10.0.0.8", NOERROR, "10.0.0.9"]
    outside = [REFUSED, "192.0.2.80", "192.0.2.80", "www.office.lan."]
    for source, expected in ((INSIDE, inside), (GUEST, outside), (OUTSIDE, outside)):
        assert [await ask(node, name, source) for name in names] == expected
    assert await ask(node, "www.office.lan", OUTSIDE, key=KEYRING) == "10.0.0.9"


def update_of(zone):
    update = dns.update.UpdateMessage(zone)
    update.add("pc", 60, "A", "10.0.0.10")
    return update


def notify_of(zone):
    notify = dns.message.make_query(zone, "SOA")
    notify.set_opcode(dns.opcode.NOTIFY)
    return notify


async def test_networks_select_no_view_for_transfers_updates_and_notify(node):
    for build in (update_of, notify_of, lambda zone: dns.message.make_query(zone, "AXFR")):
        for zone in ("office.lan", "missing.lan"):
            assert (await send(node, build(zone), INSIDE, over=dns.asyncquery.tcp)).rcode() == NOTAUTH
    for source, key in ((SECONDARY, None), (OUTSIDE, KEYRING)):
        assert "www" in await transfer(node, dns.zone.Zone("office.lan"), source, key)


@pytest.mark.parametrize(("views", "variants"), [(["internal"], None), (["internal", "lab"], ["internal"])])
async def test_update_needs_a_variant_only_if_another_view_has_the_zone(node, views, variants):
    await node.send("PUT", "/v1/views/lab", {})
    await node.zones.configure("office.lan", views=views)
    assert (await send(node, update_of("office.lan"), OUTSIDE, KEYRING)).rcode() == NOERROR
    assert await ask(node, "pc.office.lan", INSIDE) == "10.0.0.10"
    assert (await node.get_json("/v1/zones/office.lan")).get("variants") == variants


async def test_secondary_zone_is_private_from_its_first_command(node, tmp_path):
    async def record_views(command):
        result = await node.propose(command)
        if info := node.node.zones.info(name_from_text("ad.example.")):
            seen.add(info.settings.views)
        return result

    seen = set()
    async with quiet_node(tmp_path / "primary") as primary:
        body = {"primaries": ["{}:{}".format(*primary.dns_address)], "settings": PRIVATE}
        assert (await node.send("POST", "/v1/zones/ad.example/primaries", body)).status == 424
        await load_zone(primary, "dc A 10.0.0.1", zone="ad.example")
        assert (await node.send("POST", "/v1/dry-run/zones/ad.example/primaries", body)).status == 200
        assert (await node.send("GET", "/v1/zones/ad.example")).status == 404
        node.instead = record_views
        assert (await node.send("POST", "/v1/zones/ad.example/primaries", body)).status == 200
    assert seen == {("internal",)}
    assert [await ask(node, "dc.ad.example", source) for source in (INSIDE, OUTSIDE)] == ["10.0.0.1", REFUSED]
    assert (await send(node, notify_of("ad.example"), "127.0.0.1")).rcode() == NOERROR


async def create_catalog(node, **settings):
    await node.send("POST", f"/v1/zones/{CATALOG}/catalog", {"settings": settings})
    await update_catalog(node)


async def test_each_secondary_follows_its_own_copy_of_the_catalog(node):
    copies = {source: dns.zone.Zone(CATALOG) for source in (SECONDARY, INSIDE, OUTSIDE)}

    async def holders():
        """Return the secondaries whose catalog lists the zone. Exactly these must be able to transfer it."""
        await update_catalog(node)
        listed = set()
        allowed = set()
        for source, copy in copies.items():
            text = (await transfer(node, copy, source)).to_text()
            assert text.count("TXT") == 1  # The version of the catalog, and no access mark.
            if "office.lan." in text:
                listed.add(source)
            with suppress(dns.xfr.TransferError):
                await transfer(node, dns.zone.Zone("office.lan"), source)
                allowed.add(source)
        assert listed == allowed
        return listed

    await create_catalog(node, transfer_acl=list(copies))
    assert await holders() == {SECONDARY}
    await node.send("PATCH", "/v1/views/internal", {"secondaries": [INSIDE]})
    for settings, expected in (
        ({"transfer_acl": []}, {INSIDE}),
        ({"views": []}, set(copies)),
        ({"query_acl": ["127.1.0.0/16"]}, {SECONDARY, INSIDE}),
        ({"query_acl": ["127.0.0.1"], "transfer_acl": [OUTSIDE]}, {OUTSIDE}),
        ({"enabled": False}, set()),
    ):
        await node.zones.configure("office.lan", publish=True, **settings)
        assert await holders() == expected, settings


async def test_catalog_answers_only_those_who_may_transfer_it(node):
    await create_catalog(node, transfer_acl=[OUTSIDE], transfer_keys=[str(KEYRING.name)])
    version = f"version.{CATALOG}"
    assert await ask(node, version, OUTSIDE, "TXT") == '"2"'
    assert await ask(node, version, GUEST, "TXT", KEYRING) == '"2"'
    assert await ask(node, version, GUEST, "TXT") == REFUSED
    (member,) = await node.zones.records(CATALOG, rrtype="PTR")
    assert await ask(node, member.name, OUTSIDE, "PTR") == NXDOMAIN
    await node.zones.configure(CATALOG, query_acl=[GUEST])
    assert await ask(node, version, GUEST, "TXT") == '"2"'


async def test_catalog_with_private_members_is_not_restored_as_an_ordinary_zone(node):
    await create_catalog(node)
    await node.zones.delete(CATALOG)
    answer = await node.send("POST", f"/v1/zones/{CATALOG}/undo", {})
    assert "would publish the names of private zones" in answer.json["reason"]


async def test_check_as_an_outsider_says_that_the_zone_does_not_exist(node):
    assert (await node.send("GET", f"/v1/zones/office.lan/check?as={INSIDE}")).status == 200
    answer = await node.send("GET", f"/v1/zones/office.lan/check?as={GUEST}")
    assert (answer.status, answer.json["reason"]) == (
        404,
        f"office.lan. doesn't exist for {GUEST}, only in internal",
    )
