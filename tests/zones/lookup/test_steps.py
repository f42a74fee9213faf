"""The steps of `/v1/query-as`. `test_zone_model.py` compares them with real queries."""

import base64

import dns.edns
import dns.message

from tests.support.dns.split_site import GUEST, INTERNAL, NETWORKS, OUTSIDER, publish, split_site


async def kinds(site, client, name):
    return " ".join(step["kind"] for step in (await site.explain(client, name))["steps"])


async def test_each_source_has_its_step(tmp_path):
    async with split_site(tmp_path, kv_prefix="dns/", query_acl=["0.0.0.0/0", f"!{GUEST}"]) as site:
        publish(site.directory, "app.ad.lan. CNAME web.example.com.")
        await site.forward("ad.lan", "internal")
        await site.create("example.com")
        await site.create("closed.lan", query_acl=[NETWORKS["internal"]])
        await site.create("hidden.lan", views=["guest"])
        for record in (
            "web ALIAS ns1",
            "* CNAME ns1.closed.lan.",
            "old DNAME example.com.",
            "sub NS ns.example.net.",
        ):
            await site.set("example.com", record)
        expected = {
            (GUEST, "web.example.com"): "view acl",
            (INTERNAL, "app.ad.lan"): "view rule cname zone alias",
            (INTERNAL, "app.ad.lan&type=CNAME"): "view rule",
            (INTERNAL, "ns1.hidden.lan"): "view view resolver",
            (INTERNAL, "www.sub.example.com"): "view zone delegation resolver",
            (OUTSIDER, "www.sub.example.com"): "view zone delegation",
            (OUTSIDER, "app.ad.lan"): "view unanswered",
            (OUTSIDER, "web.example.com&type=TXT"): "view zone",
            (OUTSIDER, "any.example.com"): "view zone wildcard cname zone acl",
            (OUTSIDER, "ns1.old.example.com"): "view zone dname zone",
            (OUTSIDER, "web.service.aspen.test"): "view zone service",
            (OUTSIDER, "name.kv.aspen.test"): "view zone kv",
            (OUTSIDER, f"{'y' * 52}.aspen.test"): "view packet",
        }
        assert {question: await kinds(site, *question) for question in expected} == expected


async def test_steps_use_the_subnet_of_a_trusted_resolver(tmp_path):
    query = dns.message.make_query("ns1.office.lan", "A", options=[dns.edns.ECSOption(INTERNAL, 32)])
    encoded = base64.urlsafe_b64encode(query.to_wire()).decode().rstrip("=")
    async with split_site(tmp_path, subnet_from=[OUTSIDER]) as site:
        await site.create("office.lan", views=["internal"])
        result = await site.send("GET", f"query-as?address={OUTSIDER}&dns={encoded}")
    assert result["response"]["Answer"]
    assert [step["subject"] for step in result["steps"]] == ["internal", "office.lan."]


async def test_resolvers_are_named_only_to_readers_of_the_cluster(tmp_path):
    path = f"query-as?address={INTERNAL}&name=example.net"
    async with split_site(tmp_path) as site:
        for name, rights, ending in (
            ("zones", ["zone:*"], "resolvers"),
            ("both", ["zone:*", "cluster"], f"resolvers ({site.resolver.address})"),
        ):
            token = (await site.send("PUT", f"tokens/{name}", {"read": rights}))["token"]
            result = await site.send("GET", path, Authorization=f"Bearer {token}")
            assert result["steps"][-1]["text"].endswith(ending)


async def test_caller_can_ask_as_itself(tmp_path):
    async with split_site(tmp_path) as site:
        result = await site.explain("self", "example.net")
        refused = await site.explain(OUTSIDER, "example.net")
    assert (result["address"], result["has_views"]) == ("127.0.0.1", True)
    assert refused["steps"][-1]["text"].endswith("the client isn't in dns_server.forward_for")
