"""An ALIAS answers as its target does for the same clients, or else it warns."""

from unittest.mock import Mock

import pytest

from aspen.zones.aliases import watch
from tests.support.dns.split_site import DEV, INTERNAL, NETWORKS, OUTSIDER, publish, split_site
from tests.support.http.powerdns_requests import SERVER
from tests.support.real_node import set_limit
from tests.support.state.zone_helpers import alias_tasks, follow_aliases

pytestmark = pytest.mark.thorough

PUBLIC = "192.0.2.1"
PRIVATE = "10.0.0.5"
ROUTABLE = "192.88.99.1"  # The networks for documentation don't count as routable.
FROM_RULE = "10.0.0.80"


@pytest.fixture
async def site(tmp_path):
    async with split_site(tmp_path) as site:
        await site.create("example.com")
        await site.set("example.com", f"* A {PUBLIC}")
        await site.set("example.com..internal", f"www A {PRIVATE}")
        yield site


async def followed(site, client=DEV, name="web.office.lan"):
    await site.settle()
    return await site.address(client, name)


async def test_alias_reads_the_variant_that_all_its_clients_see(site):
    await site.create("office.lan", views=["dev"])
    assert not await site.set("office.lan", "web ALIAS www.example.com.")
    assert await followed(site) == PRIVATE
    await site.node.zones.configure("office.lan", views=["dev", "internal"])
    assert await followed(site) == PRIVATE
    assert not await site.findings("office.lan")

    await site.send("PATCH", "views/internal", {"networks": [NETWORKS["internal"], f"!{NETWORKS['dev']}"]})
    assert await followed(site) == PUBLIC
    (finding,) = await site.findings("office.lan")
    assert finding["reason"].startswith("clients in the view internal get another answer")


async def test_public_zones_share_the_lookup_of_their_target(site, monkeypatch):
    set_limit(monkeypatch, "ALIAS_AUDIT", 0)
    for number in range(5):
        await site.create(f"shop{number}.example")
        await site.set(f"shop{number}.example", "@ ALIAS lb.example.com.")
    await site.settle()
    monkeypatch.setattr(watch, "resolve_target", Mock(wraps=watch.resolve_target))
    await site.set("example.com", "lb A 192.0.2.2")
    # Count in one refresh. A later one looks again if the node has published its own names meanwhile.
    await alias_tasks(site.node).watch.refresh(int(site.node.node.now_s()))
    watch.resolve_target.assert_called_once()
    assert await followed(site, OUTSIDER, "shop4.example") == "192.0.2.2"


async def test_alias_notices_a_new_or_deleted_rule(site, monkeypatch):
    set_limit(monkeypatch, "ALIAS_AUDIT", 0)
    publish(site.directory, f"dc.ad.example.com. A {FROM_RULE}")
    await site.create("office.lan", views=["internal"])
    await site.set("office.lan", "web ALIAS dc.ad.example.com.")
    assert await followed(site) == PUBLIC
    await site.forward("ad.example.com")
    assert await followed(site) == FROM_RULE
    await site.send("DELETE", "forwards?suffix=ad.example.com")
    assert await followed(site) == PUBLIC


async def test_failure_stays_reported_when_the_zone_gets_a_variant(site):
    await site.set("example.com", "sub NS ns.example.net.")
    await site.node.zones.configure("example.com", views=["internal"])
    await site.set("example.com", "web ALIAS www.sub")
    for at_s in (0, 60):
        await follow_aliases(site.node, at_s)
    await site.set("example.com..dev", "other TXT text")
    await follow_aliases(site.node, 61)
    assert site.node.node.aliases.reader.watch.failures().persistent_count == 1


async def test_secondaries_of_a_hidden_primary_count_as_outsiders(site):
    await site.create("office.lan", query_acl=[NETWORKS["internal"]])
    await site.set("office.lan", "web ALIAS www.example.com.")
    assert await followed(site) == PRIVATE
    await site.node.zones.configure("office.lan", transfer_acl=[INTERNAL])
    assert await followed(site) == PUBLIC


@pytest.mark.parametrize("domain", ["ad.example.com", "ad.example.net", "ad.office.lan"])
async def test_alias_follows_a_rule_that_all_its_clients_have(site, domain):
    publish(site.directory, f"dc.{domain}. A {FROM_RULE}")
    site.resolver.respond = Mock(wraps=site.resolver.respond)
    await site.create("office.lan", views=["dev"])
    await site.set("office.lan", "ad NS dc.example.net.")
    await site.forward(domain, "internal")
    await site.set("office.lan", f"web ALIAS dc.{domain}.")
    assert await followed(site) == FROM_RULE
    assert not await site.findings("office.lan")
    site.resolver.respond.assert_not_called()


@pytest.mark.parametrize("view", ["internal", ""])
async def test_public_alias_warns_about_a_rule_instead_of_following_it(site, view):
    publish(site.directory, f"dc.ad.example.com. A {FROM_RULE}")
    await site.forward("ad.example.com", view)
    assert await site.set("example.com", "web ALIAS dc.ad") == ["alias-differs"]
    assert await followed(site, OUTSIDER, "web.example.com") == PUBLIC


async def test_warning_reveals_no_variant_and_no_rule(site):
    await site.create("office.lan")
    await site.forward("ad.example.com", "internal")
    await site.set("office.lan", "web ALIAS www.example.com.")
    await site.set("office.lan", "dc ALIAS dc.ad.example.com.")
    assert len(await site.findings("office.lan")) == 2
    created = await site.send("PUT", "tokens/web", {"read": ["zone:office.lan", "zone-only:example.com"]})
    assert not await site.findings("office.lan", Authorization=f"Bearer {created['token']}")


@pytest.mark.parametrize("settings", [{"views": ["internal"]}, {"query_acl": [NETWORKS["internal"]]}])
@pytest.mark.parametrize("zone", ["corp.example.com", "override.example.net"])
async def test_outside_cname_publishes_no_private_zone(site, zone, settings):
    publish(site.resolver, f"lb.example.org. CNAME db.{zone}.\ndb.{zone}. A {PRIVATE}")
    await site.create(zone, **settings)
    await site.set(zone, f"db A {PRIVATE}")
    await site.set("example.com", "web ALIAS lb.example.org.")
    assert await followed(site, OUTSIDER, "web.example.com") == await site.address(OUTSIDER, f"db.{zone}")
    reasons = {finding["rule"]: finding["reason"] for finding in await site.findings("example.com")}
    assert reasons["alias-private"].endswith(f"must set the ALIAS to db.{zone}.")


async def test_outside_cname_into_a_hidden_primary_gets_what_its_secondaries_publish(site):
    publish(site.resolver, f"lb.example.org. CNAME db.example.net.\ndb.example.net. A {ROUTABLE}")
    await site.create("example.net", query_acl=[NETWORKS["internal"]])
    await site.set("example.net", f"db A {PRIVATE}")
    await site.set("example.com", "web ALIAS lb.example.org.")
    assert await followed(site, OUTSIDER, "web.example.com") == ROUTABLE


async def test_hidden_primary_is_read_through_the_last_server_of_the_chain(site):
    publish(site.directory, f"app.ad.lan. CNAME lb.example.org.\nlb.example.org. A {FROM_RULE}")
    publish(site.resolver, f"lb.example.org. CNAME db.example.net.\ndb.example.net. A {ROUTABLE}")
    await site.create("example.net", query_acl=[OUTSIDER])
    await site.create("office.lan", views=["internal"])
    await site.forward("ad.lan")
    await site.set("office.lan", "web ALIAS app.ad.lan.")
    assert await followed(site) == ROUTABLE


@pytest.mark.parametrize("record", ["db NS ns.example.org.", "db CNAME db.refused.example."])
async def test_resolver_does_not_stand_in_for_the_clients_override(site, record):
    publish(site.resolver, f"lb.example.org. CNAME db.example.net.\ndb.example.net. A {ROUTABLE}")
    await site.create("refused.example", query_acl=[OUTSIDER])
    for zone in ("example.net", "office.lan"):
        await site.create(zone, views=["internal"])
    await site.set("example.net", record)
    await site.set("office.lan", "web ALIAS lb.example.org.")
    assert await followed(site) != ROUTABLE


async def test_loop_is_judged_by_what_each_alias_reads(site):
    await site.create("office.lan", views=["dev", "internal"])
    await site.set("example.com..internal", "back ALIAS web.office.lan.")
    with pytest.raises(AssertionError, match="can't point to itself"):
        await site.set("office.lan..internal", "web ALIAS back.example.com.")
    await site.set("office.lan", f"web A {PRIVATE}")
    await site.set("office.lan..dev", "web ALIAS back.example.com.")  # `back` doesn't read this variant.
    assert await followed(site) == PRIVATE

    await site.set("example.com", "www ALIAS app.office.lan.")  # The variant overrides this.
    await site.set("office.lan", "app ALIAS www.example.com.")
    assert await followed(site, name="app.office.lan") == PRIVATE


async def test_outside_cname_leads_to_the_clients_override(site):
    publish(site.resolver, f"lb.example.org. CNAME db.example.net.\ndb.example.net. A {PUBLIC}")
    await site.create("example.net", views=["internal"])
    await site.set("example.net", f"db A {PRIVATE}")
    await site.create("office.lan", views=["internal"])
    await site.set("office.lan", "web ALIAS lb.example.org.")
    assert await followed(site) == PRIVATE


async def test_chain_passes_from_a_rule_to_the_resolver(site):
    publish(site.directory, f"app.ad.lan. CNAME lb.example.org.\nlb.example.org. A {FROM_RULE}")
    publish(site.resolver, f"lb.example.org. A {PUBLIC}")
    await site.create("office.lan", views=["internal"])
    await site.forward("ad.lan")
    await site.set("office.lan", "web ALIAS app.ad.lan.")
    assert await followed(site) == await site.address(DEV, "app.ad.lan") == PUBLIC
    assert not await site.findings("office.lan")


async def test_query_acl_of_the_leader_does_not_make_a_zone_private(tmp_path):
    """The other members may serve the same zone to everybody."""
    async with split_site(tmp_path, query_acl=[NETWORKS["internal"]]) as site:
        await site.create("shop.example")
        await point_at_split_name(site, "shop.example")
        assert await followed(site, name="web.shop.example") == PUBLIC


async def test_clients_behind_a_trusted_proxy_count_as_outsiders(tmp_path):
    async with split_site(tmp_path, subnet_from=[INTERNAL]) as site:
        await site.create("shop.example", query_acl=[INTERNAL])
        await point_at_split_name(site, "shop.example")
        assert await followed(site, INTERNAL, "web.shop.example") == PUBLIC


async def point_at_split_name(site, zone):
    await site.create("example.com")
    await site.set("example.com", f"www A {PUBLIC}")
    await site.set("example.com..internal", f"www A {PRIVATE}")
    await site.set(zone, "web ALIAS www.example.com.")


async def test_name_that_a_rule_lacks_is_not_sent_to_the_resolver(site):
    site.resolver.respond = Mock(wraps=site.resolver.respond)
    await site.create("office.lan", views=["dev"])
    await site.forward("ad.lan", "internal")
    await site.set("example.com", "link CNAME gone.ad.lan.")
    await site.set("office.lan", "web ALIAS link.example.com.")
    assert not await followed(site)
    site.resolver.respond.assert_not_called()


async def test_answer_of_a_rule_may_equal_that_of_a_hidden_zone(site):
    publish(site.directory, f"dc.ad.lan. A {FROM_RULE}")
    await site.create("office.lan", views=["internal"])
    await site.forward("ad.lan", "internal")
    await site.set("office.lan", "web ALIAS dc.ad.lan.")
    await site.create("ad.lan", views=["guest"])
    await site.set("ad.lan", f"dc A {FROM_RULE}")
    assert await followed(site) == FROM_RULE


async def test_rule_without_alias_outside_is_accepted_and_reported(tmp_path):
    async with split_site(tmp_path, alias_outside=False) as site:
        await site.create("example.com")
        await site.create("office.lan", views=["internal"])
        await site.forward("ad.example.com")
        rrset = {
            "name": "web.office.lan.",
            "type": "ALIAS",
            "ttl": 60,
            "changetype": "REPLACE",
            "records": [{"content": "dc.ad.example.com."}],
        }
        response = await site.node.send("PATCH", f"{SERVER}/zones/office.lan.", {"rrsets": [rrset]})
        assert response.status == 204, response.json
        await site.settle()
        (finding,) = await site.findings("office.lan")
        assert "the target is forwarded to other servers" in finding["reason"]


async def test_unrelated_views_do_not_use_up_the_review(site, monkeypatch):
    for number in range(40):
        await site.send("PUT", f"views/branch{number}", {"networks": [f"10.{number}.0.0/16"]})
    await site.create("shop.example")
    set_limit(monkeypatch, "ZONE_CHECK_NAMES", 1)
    set_limit(monkeypatch, "REVIEW_STEPS", 30)
    assert await site.set("shop.example", "web ALIAS www.example.com.") == ["alias-differs"]


async def test_chain_that_a_variant_ends_is_no_loop(site):
    await site.create("office.lan", views=["internal"])
    await site.set("office.lan..internal", f"web A {PRIVATE}")
    await site.set("example.com..internal", "back ALIAS web.office.lan.")
    await site.set("office.lan", "web ALIAS back.example.com.")
    assert await followed(site, name="back.example.com") == PRIVATE


async def test_chain_that_a_forwarding_rule_ends_is_no_loop(site):
    publish(site.directory, f"dc.ad.office.lan. A {FROM_RULE}")
    await site.create("office.lan", views=["internal"])
    await site.forward("ad.office.lan")
    await site.set("example.com..internal", "back ALIAS dc.ad.office.lan.")
    await site.set("office.lan", "dc.ad ALIAS back.example.com.")
    assert await followed(site, name="back.example.com") == FROM_RULE


async def test_loop_through_a_variant_for_another_view_is_accepted_and_reported(site):
    await site.create("office.lan", views=["dev", "internal"])
    await site.set("example.com..internal", "back ALIAS web.office.lan.")
    await site.set("office.lan", "web ALIAS back.example.com.")
    await site.settle()
    (finding,) = await site.findings("office.lan")
    assert finding["rule"] == "no-address"
