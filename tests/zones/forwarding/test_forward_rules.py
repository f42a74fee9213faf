"""Conditional forwarding, with a real node and scripted servers."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager

import dns.edns
import dns.message
import dns.rrset
import pytest

from aspen.api import ForwardClient, ViewClient
from aspen.errors import ForwardError, InputError, ViewError
from tests.support.dns.forwarding import INSIDE, OUTSIDE, ScriptedResolver, forwarder, summary
from tests.support.node_handle import NodeHandle
from tests.support.real_node import set_limit
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

GUEST = "127.0.0.3"
"""This client is in `forward_for` but in no view. `OUTSIDE` is in the view, but not in `forward_for`."""
DIRECTORY_RECORDS = """
ad.corp. A 10.0.0.10
dc.ad.corp. A 10.0.0.10
host.corp. A 10.0.0.66
www.public. A 10.0.0.66
web.ad.corp. CNAME www.public.
www.sub.lan. A 10.0.0.10
"""
FORWARDED = "NOERROR RA 10.0.0.10"


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_NEXT_MS", 60_000)
    set_limit(monkeypatch, "DNS_UPSTREAM_RESEND_MS", 60_000)


@asynccontextmanager
async def running_site(folder, **settings):
    async with AsyncExitStack() as stack:
        directory = ScriptedResolver(DIRECTORY_RECORDS)
        await directory.start(stack)
        site = await stack.enter_async_context(forwarder(folder, forward_for=[INSIDE, GUEST], **settings))
        site.directory = directory
        site.rules = ForwardClient(site.node)
        site.http = NodeHandle(site.node)
        await ViewClient(site.node).set_view("internal", networks=[INSIDE, OUTSIDE])
        yield site


@pytest.fixture
async def site(tmp_path):
    async with running_site(tmp_path) as running:
        yield running


async def forward(site, suffix, view="internal"):
    return await site.rules.set_forward(suffix, [site.directory.address], view=view)


async def add_record(site, zone, name, rrtype, data):
    changes = [{"op": "set", "name": name, "type": rrtype, "data": [data]}]
    assert (await site.http.send("POST", f"/v1/zones/{zone}/records", {"changes": changes})).status == 200


async def answers(site, name, **options):
    """Ask from each client. `OUTSIDE` goes first, to fill the cache that it shares with `INSIDE`."""
    return [summary(await site.ask(name, source=source, **options)) for source in (OUTSIDE, GUEST, INSIDE)]


@pytest.mark.parametrize(("workers", "tcp"), [(1, False), (0, False), (0, True)])
async def test_rule_takes_names_out_of_a_zone_only_for_its_clients(tmp_path, workers, tcp):
    async with running_site(tmp_path, workers=workers) as site:
        await add_record(site, "corp.", "x.ad", "A", "192.0.2.1")  # The zone has the rule's suffix too.
        own = {"ad.corp.": "NOERROR AA", "dc.ad.corp.": "NXDOMAIN AA"}
        for has_rule in (False, True, False):
            if has_rule:
                await forward(site, "AD.corp")
            for name, answer in [*own.items()] * 2:
                expected = [answer, f"{answer} RA", FORWARDED if has_rule else f"{answer} RA"]
                assert await answers(site, name, tcp=tcp) == expected
            if has_rule:
                await site.rules.delete_forward("ad.corp.")
        assert not site.first.queries


async def test_negative_answers_for_a_name_taken_out_of_a_zone_can_be_cached(site):
    soa = "dc.ad.corp. admin.corp. 7 60 60 600 45"

    def from_another_version_of_the_zone(wire):
        response = dns.message.from_wire(wire)
        response.authority = [dns.rrset.from_text("corp.", 45, "IN", "SOA", soa)]
        return [response.to_wire()]

    site.directory.tamper = from_another_version_of_the_zone
    await forward(site, "host.corp")
    for name, expected in [("host.corp.", "NOERROR RA"), ("absent.host.corp.", "NXDOMAIN RA")]:
        reply = await site.ask(name, "AAAA")
        assert summary(reply) == expected
        assert [rrset.to_text() for rrset in reply.authority] == [f"host.corp. 45 IN SOA {soa}"]


async def test_network_in_place_of_a_domain_is_pointed_out(site):
    (warning,) = (await forward(site, "10.32.0.0/20")).warnings
    assert "each of the network's reverse zones" in warning


async def test_longest_suffix_wins_and_then_the_view(site):
    await forward(site, "public")
    await site.rules.set_forward("public", [site.second.address])
    assert await answers(site, "www.public.") == [
        "REFUSED",
        "NOERROR RA 198.51.100.1",
        "NOERROR RA 10.0.0.66",
    ]
    await site.rules.set_forward("www.public", [site.second.address])
    assert summary(await site.ask("www.public.")) == "NOERROR RA 198.51.100.1"
    await site.create_zone("own.public.", "@ A 192.0.2.9")
    assert summary(await site.ask("own.public.")) == "NOERROR AA RA 192.0.2.9"
    assert not site.first.queries


async def test_only_the_rule_of_a_view_hides_a_zone_of_the_same_name(site):
    assert "has no effect" in (await forward(site, "corp", view="")).warnings[0]
    assert "hides the zone" in (await forward(site, "corp")).warnings[0]
    assert await answers(site, "host.corp.") == [
        "NOERROR AA 192.0.2.1",
        "NOERROR AA RA 192.0.2.1",
        "NOERROR RA 10.0.0.66",
    ]


async def test_each_name_of_a_chain_goes_to_its_own_servers(site):
    await forward(site, "ad.corp")
    assert summary(await site.ask("web.ad.corp.")) == "NOERROR RA www.public. 198.51.100.1"
    await forward(site, "www.public")
    assert summary(await site.ask("alias.public.")) == "NOERROR RA www.public. 10.0.0.66"
    assert summary(await site.ask("out.corp.")) == "NOERROR AA RA www.public. 10.0.0.66"


async def test_zone_in_a_view_overrides_one_outside_name(site):
    await site.create_zone("www.public.", "@ A 10.0.0.5", views=("internal",))
    assert await answers(site, "www.public.") == [
        "NOERROR AA 10.0.0.5",
        "NOERROR RA 198.51.100.1",
        "NOERROR AA RA 10.0.0.5",
    ]
    assert summary(await site.ask("alias.public.")) == "NOERROR RA www.public. 10.0.0.5"


@pytest.mark.parametrize(
    ("settings", "layer"),
    [({"views": ("internal",)}, "lan."), ({"query_acl": (INSIDE,)}, "lan."), ({}, "lan..internal")],
)
async def test_names_below_a_private_delegation_need_a_rule(site, settings, layer):
    await site.create_zone("lan.", "alias CNAME www.sub", **settings)
    await add_record(site, layer, "sub", "NS", "dc.ad.corp.")
    for name in ("www.sub.lan.", "alias.lan."):
        assert "NS dc.ad.corp." in (await site.ask(name)).authority[0].to_text()
    await forward(site, "sub.lan")
    assert summary(await site.ask("www.sub.lan.")) == FORWARDED
    assert not site.first.queries


async def test_alias_below_a_private_delegation_says_why_it_fails(site):
    await site.create_zone("lan.", "sub NS dc.ad.corp.", views=("internal",))
    await add_record(site, "lan.", "web", "ALIAS", "www.sub.lan.")
    await eventually(
        lambda: site.http.get_json("/v1/zones/lan./check"),
        "the ALIAS fails",
        until=lambda check: "private delegation" in str(check),
    )


async def test_silent_servers_leave_room_for_everybody_else(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_UPSTREAM_WAITING", 2)
    set_limit(monkeypatch, "FORWARD_RULES_WAITING", 4)
    async with running_site(tmp_path) as site:
        await forward(site, "ad.corp")
        await site.rules.set_forward("single", [site.second.address])
        site.directory.is_silent = True
        waiting = asyncio.create_task(site.ask("dc.ad.corp."))
        await eventually(lambda: site.directory.queries)
        assert summary(await site.ask("other.ad.corp.")) == "SERVFAIL RA"
        assert summary(await site.ask("www.public.")) == "NOERROR RA 198.51.100.1"
        assert summary(await site.ask("single.")) == "NOERROR RA 198.51.100.3"
        site.directory.release()
        assert summary(await waiting) == FORWARDED


async def test_dead_server_degrades_health_until_its_rule_is_deleted(site):
    async def check(**headers):
        checks = (await site.http.send("GET", "/health", **headers)).json["checks"]
        return next(check for check in checks if check["name"] == "forward_rules")

    await forward(site, "ad.corp")
    site.directory.transport.close()
    assert summary(await site.ask("dc.ad.corp.")) == "SERVFAIL RA"
    assert not site.first.queries
    fault = f"ad.corp..internal has no working server on this node: {site.directory.address} has not answered"
    assert fault in (await check())["reason"]
    token = (await site.http.send("PUT", "/v1/tokens/monitor", {"read": ["cluster"]})).json["token"]
    assert "corp" not in (await check(Authorization=f"Bearer {token}"))["reason"]
    await site.rules.delete_forward("ad.corp")
    assert (await check())["status"] == "healthy"


async def test_invalid_rules_are_refused(site, monkeypatch):
    good = site.directory.address
    for suffix, servers, view, message in [
        ("ad", [f"{INSIDE}:{site.port}"], "", "would loop"),
        ("ad", [f"[::ffff:{INSIDE}]:{site.port}"], "", "would loop"),
        ("ad", [], "", "1 to 8 servers"),
        ("ad", ["dc.example"], "", "address"),
        ("ad", ["fe80::1%none"], "", "address"),
        ("ad", [f"{INSIDE}:0"], "", "optional port"),
        ("ad", [good], "absent", "no view absent"),
        ("", [good], "", "missing"),
        ("*.ad", [good], "", "wildcard"),
        ("ad..internal", [good], "", "separately"),
    ]:
        with pytest.raises(InputError, match=message):
            await site.rules.set_forward(suffix, servers, view=view)
    set_limit(monkeypatch, "FORWARD_RULE_COUNT", 1)
    assert await forward(site, ".") == await forward(site, ".")
    with pytest.raises(InputError, match="at most 1"):
        await forward(site, "ad")


async def test_rules_are_tied_to_their_views_and_audited(site):
    views = ViewClient(site.node)
    assert not (await forward(site, "ad")).warnings
    await views.set_view("internal", networks=[OUTSIDE])
    assert "no client of the view" in (await site.rules.forwards())[0].warnings[0]
    with pytest.raises(ViewError.InUse, match="forwarding rule"):
        await views.delete_view("internal")
    await forward(site, "ad", view="")
    with pytest.raises(ForwardError.Conflict):
        await site.rules.delete_forward("ad")
    await site.rules.delete_forward("ad", view="internal")
    await views.delete_view("internal")
    audit = json.dumps(await site.http.get_json("/v1/audit"))
    for text in ("forwarding rule ad..internal created", "rule ad..internal deleted", site.directory.address):
        assert text in audit


@pytest.mark.parametrize("tcp", [False, True])
async def test_query_log_names_the_view_and_the_subnet(tmp_path, tcp):
    log = tmp_path / "queries.jsonl"
    subnet = [dns.edns.ECSOption(OUTSIDE, 32)]
    async with running_site(tmp_path, subnet_from=[GUEST], query_log=str(log), query_log_every=1) as site:
        await forward(site, "ad.corp")
        await site.ask("guest.corp.", source=GUEST, tcp=tcp)
        await site.ask("untrusted.corp.", options=subnet, tcp=tcp)
        await site.ask("trusted.corp.", source=GUEST, options=subnet, tcp=tcp)
        assert summary(await site.ask("dc.ad.corp.", source=GUEST, options=subnet, tcp=tcp)) == FORWARDED
        metrics = (await site.http.send("GET", "/metrics")).body.decode()
    assert 'aspen_dns_view_queries_total{view="internal"} 3' in metrics
    lines = map(json.loads, log.read_text().splitlines())
    assert {line["name"]: (line.get("view"), line.get("subnet")) for line in lines} == {
        "guest.corp.": (None, None),
        "untrusted.corp.": ("internal", None),
        "trusted.corp.": ("internal", f"{OUTSIDE}/32"),
        "dc.ad.corp.": ("internal", f"{OUTSIDE}/32"),
    }
