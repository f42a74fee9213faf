"""ALIAS records whose targets are external or have no addresses, on one node with a scripted resolver."""

from contextlib import AsyncExitStack
from ipaddress import ip_address

import aiohttp
import dns.asyncquery
import dns.message
import dns.rcode
import dns.rdatatype
import dns.update
import dns.zonefile
import pytest

from aspen.client import NodeClient
from aspen.dns.wire.message import A
from aspen.dns.wire.name import name_from_text
from aspen.migrate import migrate
from aspen.tools.migrate.core.content import read_zone_file
from aspen.tools.migrate.core.description import ServerDescription, ZoneDescription
from aspen.zones.aliases.failures import AliasFailure, AliasFailures
from tests.support.dns.forwarding import ScriptedResolver
from tests.support.e2e.ports import free_port
from tests.support.node_handle import NodeHandle, quiet_node
from tests.support.real_node import set_limit, url_of
from tests.support.state.zone_helpers import (
    NS1,
    OPEN,
    ZONE,
    alias_tasks,
    change_records,
    create_zone,
    follow_aliases,
    op,
)

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

NEGATIVE_TTL_S = 300
HEAD = f"$TTL 3600\n@ SOA ns1 h 1 3600 600 86400 {NEGATIVE_TTL_S}\n@ NS ns1\nns1 A 192.0.2.53\n"
WILDCARD = "* A 192.0.2.99\n"
PDNS_ZONE = "/api/v1/servers/localhost/zones/example.com."
ONE = "198.51.100.1"
TWO = "198.51.100.2"
SIX = "2001:db8::1"
NODATA = []


class Resolver(ScriptedResolver):
    """Counts its queries, and can answer one type with an error."""

    def __init__(self) -> None:
        super().__init__()
        self.rcodes: dict[str, int] = {}

    def publish(self, text: str) -> None:
        rrsets = dns.zonefile.read_rrsets(text, rdclass="IN", default_ttl=1, origin=".", relativize=False)
        self.records = {(rrset.name, rrset.rdtype): rrset for rrset in rrsets}

    def respond(self, query):
        self.queries.append(query)
        rcode = self.rcodes.get(dns.rdatatype.to_text(query.question[0].rdtype))
        if rcode is None:
            return super().respond(query)
        response = dns.message.make_response(query)
        response.set_rcode(rcode)
        return response


@pytest.fixture
async def resolver():
    async with AsyncExitStack() as stack:
        resolver = Resolver()
        await resolver.start(stack)
        resolver.publish(f"lb.test. A {ONE}\nlb.test. AAAA {SIX}")
        yield resolver


@pytest.fixture
async def alias_node(tmp_path, resolver, request):
    """A node that follows external targets, unless the test passes False."""
    settings = {"resolvers": [resolver.address], "alias_outside": getattr(request, "param", True)}
    async with quiet_node(tmp_path, dns=settings) as node:
        await load(node)
        await node.zones.configure("example.com", **OPEN)
        await follow_aliases(node)
        yield node


without_setting = pytest.mark.parametrize("alias_node", [False], indirect=True)


async def load(node: NodeHandle, text: str = "", head: str = HEAD + WILDCARD) -> dict:
    response = await node.send("POST", ZONE + "/import", (head + text).encode())
    assert response.status == 200, response.json
    return response.json


async def alias(node: NodeHandle, name: str = "app", target: str = "lb.test.", at_s: float = 0) -> dict:
    """Set an ALIAS, let the leader follow it, and return the response."""
    response = await change_records(node, op("set", name, "ALIAS", target))
    await follow_aliases(node, at_s)
    return response.json


async def exchange(
    node: NodeHandle, message: dns.message.Message, rcode: int = dns.rcode.NOERROR
) -> dns.message.Message:
    host, port = node.dns_address
    response = await dns.asyncquery.tcp(message, host, 30, port)
    assert response.rcode() == rcode
    return response


async def served(node: NodeHandle, rrtype: str = "A", name: str = "app.example.com") -> list[str]:
    """Return the data in the answer for a name, which must exist."""
    response = await exchange(node, dns.message.make_query(name, rrtype))
    return sorted(rdata.to_text() for rrset in response.answer for rdata in rrset)


async def warnings(node: NodeHandle) -> str:
    return "\n".join(finding["reason"] for finding in (await node.get_json(ZONE + "/check"))["findings"])


async def health(node: NodeHandle) -> dict:
    return next(check for check in (await node.get_json("/health"))["checks"] if check["name"] == "aliases")


async def download(node: NodeHandle, path: str) -> str:
    async with aiohttp.request("GET", url_of(node.node) + path, raise_for_status=True) as response:
        return await response.text()


async def patch(node: NodeHandle, *rrsets: tuple[str, str, str | None]):
    """Replace RRsets through the PowerDNS API. A content of None deletes one."""
    changes = [
        {"name": name, "type": rrtype, "ttl": 60, "changetype": "REPLACE", "records": [{"content": content}]}
        if content
        else {"name": name, "type": rrtype, "changetype": "DELETE"}
        for name, rrtype, content in rrsets
    ]
    return await node.send("PATCH", PDNS_ZONE, {"rrsets": changes})


# --- external targets ---------------------------------------------------------------------------


async def test_external_target_is_followed_over_tcp(alias_node, resolver):
    (lookup,) = (await alias(alias_node))["aliases"]
    assert lookup["addresses"] == [ONE, SIX]
    assert await served(alias_node) == [ONE]
    assert await served(alias_node, "AAAA") == [SIX]
    assert await served(alias_node, "HINFO") == NODATA
    assert not resolver.ports


async def test_addresses_have_the_ttl_of_the_alias(alias_node):
    await alias(alias_node)
    assert {rrset["ttl"] for rrset in (await alias_node.get_json(ZONE + "/records?name=app"))["records"]} == {
        60
    }


@without_setting
async def test_setting_is_required(alias_node, resolver):
    await change_records(alias_node, op("set", "app", "A", TWO))
    await alias(alias_node)
    assert await served(alias_node) == [TWO]
    assert "dns_server.alias_outside" in await warnings(alias_node)
    assert not resolver.queries


async def test_local_target_needs_no_resolver(alias_node, resolver):
    await alias(alias_node, target="ns1")
    assert await served(alias_node) == ["192.0.2.53"]
    assert not resolver.queries


@pytest.mark.parametrize("record", ["way CNAME lb.test.", "way NS ns.test."])
async def test_local_name_is_followed_outside(alias_node, resolver, record):
    resolver.publish(f"lb.test. A {ONE}\nway.example.com. A {ONE}")
    await load(alias_node, record)
    await alias(alias_node, target="way")
    assert await served(alias_node) == [ONE]


@without_setting
async def test_cname_to_an_unfollowed_name_is_reported(alias_node):
    await load(alias_node, "way CNAME lb.test.\napp ALIAS way")
    assert "doesn't serve the name lb.test." in await warnings(alias_node)


async def test_root_origin_does_not_hold_every_name(tmp_path, resolver):
    settings = {"resolvers": [resolver.address], "alias_outside": True, "origins": ["."]}
    async with quiet_node(tmp_path, dns=settings) as node:
        await load(node)
        await alias(node)
        assert await served(node) == [ONE]


@pytest.mark.parametrize(("ttl_s", "interval_s"), [(1, 10), (200, 200), (86_400, 3_600)])
async def test_lookup_is_repeated_after_the_ttl(alias_node, resolver, ttl_s, interval_s):
    resolver.publish(f"lb.test. {ttl_s} A {ONE}\nlb.test. {ttl_s} AAAA {SIX}")
    await load(alias_node, "a ALIAS lb.test.\nb ALIAS LB.test.")
    for at_s, query_count in ((0, 2), (interval_s - 1, 2), (interval_s, 4)):
        await follow_aliases(alias_node, at_s)
        assert len(resolver.queries) == query_count


@pytest.mark.parametrize("rcode", [dns.rcode.SERVFAIL, dns.rcode.REFUSED])
async def test_failing_resolver_never_empties_the_name(alias_node, resolver, rcode):
    await alias(alias_node)
    resolver.rcode = rcode
    for at_s in (30, 4_000, 8_000):
        assert await follow_aliases(alias_node, at_s) == 0
    assert await served(alias_node) == [ONE]


async def test_failure_is_reported_once_it_is_overdue(alias_node, resolver):
    await alias(alias_node)
    resolver.rcode = dns.rcode.SERVFAIL
    await follow_aliases(alias_node, 30)
    await follow_aliases(alias_node, 43)
    assert (await health(alias_node))["status"] == "healthy"
    assert "can't follow lb.test. since" in await warnings(alias_node)
    await follow_aliases(alias_node, 44)
    assert "app.example.com. can't follow lb.test." in (await health(alias_node))["reason"]
    assert b"aspen_aliases_failing 1" in (await alias_node.send("GET", "/metrics")).body
    resolver.rcode = None
    await follow_aliases(alias_node, 360)
    assert (await health(alias_node))["status"] == "healthy"


async def test_failure_stays_reported_after_an_election(alias_node, resolver):
    await alias(alias_node)
    failure = AliasFailure("app.example.com.", "lb.test.", int(alias_node.node.now_s()) - 20, "no answer")
    await alias_node.node.aliases.reader.report_failures(AliasFailures(1, (failure,)))
    resolver.rcode = dns.rcode.SERVFAIL
    alias_tasks(alias_node).term += 1
    await follow_aliases(alias_node, 1)
    assert "SERVFAIL" in (await health(alias_node))["reason"]
    resolver.rcode = None
    await follow_aliases(alias_node, 11)
    assert (await health(alias_node))["status"] == "healthy"


async def test_public_health_check_hides_a_variants_alias(alias_node, resolver):
    await alias_node.send("PUT", "/v1/views/internal", {})
    await change_records(alias_node, op("set", "secret", "ALIAS", "lb.test."), zone=f"{ZONE}..internal")
    resolver.rcode = dns.rcode.SERVFAIL
    for at_s in (0, 30, 330):
        await follow_aliases(alias_node, at_s)
    assert "..internal has an ALIAS whose" in (await health(alias_node))["reason"]
    assert "can't follow lb.test. since" in str(await alias_node.get_json(f"{ZONE}..internal/check"))


async def test_resolvers_view_never_reaches_the_zone(alias_node, resolver):
    await alias_node.send("PUT", "/v1/views/internal", {})
    await change_records(alias_node, op("set", "www", "A", ONE))
    await change_records(alias_node, op("set", "www", "A", "10.0.0.5"), zone=f"{ZONE}..internal")
    resolver.publish("lb.test. CNAME www.example.com.\nwww.example.com. A 10.0.0.5")
    await alias(alias_node)
    assert await served(alias_node) == [ONE]


async def test_new_alias_keeps_old_addresses_until_a_lookup_succeeds(alias_node, resolver):
    await change_records(alias_node, op("set", "app", "A", TWO))
    resolver.rcode = dns.rcode.SERVFAIL
    (lookup,) = (await alias(alias_node))["aliases"]
    assert "SERVFAIL" in lookup["error"]
    assert await served(alias_node) == [TWO]


async def test_dry_run_warns_about_a_missing_target(alias_node):
    changes = {"changes": [op("set", "app", "ALIAS", "absent.test.")]}
    (warning,) = (await alias_node.send("POST", "/v1/dry-run/zones/example.com/records", changes)).json[
        "warnings"
    ]
    assert warning["reason"] == "absent.test. has no addresses"


async def test_lost_family_goes_with_the_next_lookup(alias_node, resolver):
    await alias(alias_node)
    resolver.publish(f"lb.test. A {ONE}")
    await follow_aliases(alias_node, 30)
    assert await served(alias_node, "AAAA") == NODATA


async def test_failed_family_does_not_block_the_other(alias_node, resolver):
    await alias(alias_node)
    resolver.publish(f"lb.test. A {TWO}")
    resolver.rcodes["AAAA"] = dns.rcode.SERVFAIL
    await follow_aliases(alias_node, 30)
    assert await served(alias_node) == [TWO]
    assert await served(alias_node, "AAAA") == [SIX]


async def test_nxdomain_for_one_family_needs_a_second_lookup(alias_node, resolver):
    await alias(alias_node)
    resolver.rcodes["A"] = dns.rcode.NXDOMAIN
    await follow_aliases(alias_node, 30)
    assert await served(alias_node) == [ONE]
    await follow_aliases(alias_node, 60)
    assert await served(alias_node) == NODATA


async def test_zone_changes_at_most_every_10_seconds(alias_node, resolver):
    resolver.publish(f"a.test. A {ONE}\na.test. AAAA {SIX}\nb.test. A {ONE}\nb.test. AAAA {SIX}")
    await alias(alias_node, "a", "a.test.")
    await alias(alias_node, "b", "b.test.", at_s=3)
    assert await served(alias_node, name="b.example.com") == [ONE]
    resolver.publish(f"a.test. A {TWO}\nb.test. A {TWO}")
    assert [await follow_aliases(alias_node, at_s) for at_s in (10, 12, 13)] == [0, 0, 1]


async def test_at_most_20_addresses_are_copied(alias_node, resolver):
    resolver.publish("".join(f"lb.test. A 198.51.100.{number}\n" for number in range(30)))
    await alias(alias_node)
    assert await served(alias_node) == sorted(f"198.51.100.{number}" for number in range(20))


@pytest.mark.parametrize("back", ["app", "other"])
async def test_loop_through_another_server_is_a_failure(alias_node, resolver, back):
    resolver.publish(f"lb.test. CNAME {back}.example.com.\n{back}.example.com. A {ONE}")
    await alias(alias_node, "other", "app")
    await alias(alias_node)
    assert await served(alias_node) == NODATA
    assert "leads back to the ALIAS" in await warnings(alias_node)


async def test_new_leader_spreads_its_lookups(alias_node, resolver):
    resolver.publish("".join(f"t{number}.test. A {ONE}\n" for number in range(3)))
    await load(alias_node, "".join(f"a{number} ALIAS t{number}.test.\n" for number in range(3)))
    await follow_aliases(alias_node)
    resolver.queries.clear()
    alias_tasks(alias_node).term += 1
    for at_s, query_count in ((0, 2), (4, 4), (7, 6)):
        assert await follow_aliases(alias_node, at_s) == 0
        assert len(resolver.queries) == query_count


# --- targets without addresses ------------------------------------------------------------------


@pytest.mark.parametrize(("negative_ttl_s", "grace_s"), [(3, 3), (300, 300), (86_400, 3_600)])
async def test_last_addresses_stay_for_the_negative_ttl(alias_node, negative_ttl_s, grace_s):
    head = f"@ 86400 SOA ns1 h 9 3600 600 86400 {negative_ttl_s}\n@ NS ns1\n{WILDCARD}"
    await load(alias_node, f"web A {ONE}\nweb TXT stays\napp ALIAS web", head)
    await follow_aliases(alias_node)
    await change_records(alias_node, op("delete", "web", "A"))
    await follow_aliases(alias_node, 1)
    await follow_aliases(alias_node, grace_s)
    assert await served(alias_node) == [ONE]
    await follow_aliases(alias_node, 1 + grace_s)
    assert await served(alias_node) == NODATA


async def test_external_addresses_stay_for_a_minute(alias_node, resolver):
    await load(alias_node, head=HEAD.replace(str(NEGATIVE_TTL_S), "3"))
    await alias(alias_node)
    resolver.publish("")
    await follow_aliases(alias_node, 30)
    await follow_aliases(alias_node, 89)
    assert await served(alias_node) == [ONE]
    await follow_aliases(alias_node, 90)
    assert await served(alias_node) == NODATA


async def test_new_alias_exists_before_the_leader_acts(alias_node):
    await change_records(alias_node, op("set", "app", "ALIAS", "ns1"))
    assert await served(alias_node) == NODATA


async def test_imported_alias_exists_before_the_leader_acts(alias_node):
    result = await load(alias_node, "app ALIAS ns1")
    assert await served(alias_node) == NODATA
    assert result["changed"] == 4


@pytest.mark.parametrize("text", ["", "app ALIAS lb.test."])
async def test_import_keeps_the_addresses(alias_node, text):
    await alias(alias_node)
    await load(alias_node, text)
    assert await served(alias_node) == [ONE]


async def test_undoing_an_import_restores_displaced_addresses(alias_node):
    await change_records(alias_node, op("set", "app", "A", TWO))
    await load(alias_node, "app ALIAS lb.test.")
    await follow_aliases(alias_node)
    await alias_node.send("POST", ZONE + "/undo", {})
    assert await served(alias_node) == [TWO]


async def test_deleting_the_addresses_leaves_the_name(alias_node):
    await alias(alias_node, target="ns1")
    delete = op("delete", "app", "A")
    assert (await change_records(alias_node, delete)).json["rule"] == "alias"
    assert await served(alias_node) == ["192.0.2.53"]
    assert (await change_records(alias_node, delete, op("set", "app", "ALIAS", "absent.test."))).status == 200
    assert await served(alias_node) == NODATA


@pytest.mark.parametrize(
    ("target", "rcode", "addresses"),
    [("lb.test.", dns.rcode.REFUSED, [ONE]), ("absent.test.", dns.rcode.NOERROR, NODATA)],
)
async def test_dynamic_update_leaves_the_name(alias_node, target, rcode, addresses):
    await alias(alias_node, target=target)
    update = dns.update.UpdateMessage("example.com")
    update.delete("app")
    await exchange(alias_node, update, rcode)
    assert await served(alias_node) == addresses


@pytest.mark.parametrize("target", ["absent.test.", "lb.test."])
async def test_cname_replaces_the_alias(alias_node, target):
    await alias(alias_node, target=target)
    assert (await change_records(alias_node, op("set", "app", "CNAME", "ns1"))).status == 200
    assert await served(alias_node, "CNAME") == ["ns1.example.com."]


@pytest.mark.parametrize("path", ["/records", "/undo"])
async def test_placeholder_goes_with_the_alias(alias_node, path):
    await alias(alias_node, target="absent.test.")
    body = {"changes": [op("delete", "app", "ALIAS")]} if path == "/records" else {}
    assert (await alias_node.send("POST", ZONE + path, body)).status == 200
    assert await served(alias_node) == ["192.0.2.99"]


async def test_alias_can_be_undone_after_its_placeholder_has_gone(alias_node):
    await alias(alias_node)
    assert (await alias_node.send("POST", ZONE + "/undo", {})).status == 200
    assert await served(alias_node) == ["192.0.2.99"]


async def test_large_undo_keeps_the_placeholder(alias_node, monkeypatch):
    await alias(alias_node, target="absent.test.")
    await load(alias_node, "".join(f"host{number} A {ONE}\n" for number in range(10)))
    set_limit(monkeypatch, "ZONE_UPDATE_CHANGES", 5)
    assert (await alias_node.send("POST", ZONE + "/undo", {})).status == 200
    assert await served(alias_node) == NODATA


async def test_placeholder_is_hidden(alias_node):
    await alias(alias_node, target="absent.test.")
    assert await served(alias_node, "HINFO") == ['"no addresses" ""']
    for path in (f"{ZONE}/records", f"{ZONE}/export", f"{ZONE}/history", PDNS_ZONE, "/v1/search?q=app"):
        text = await download(alias_node, path)
        assert "ALIAS" in text, path
        assert "HINFO" not in text, path


async def test_own_hinfo_replaces_the_placeholder(alias_node):
    await alias(alias_node, target="absent.test.")
    await change_records(alias_node, op("add", "app", "HINFO", "cpu os"))
    assert await served(alias_node, "HINFO") == ['"cpu" "os"']


# --- the PowerDNS API and imports ---------------------------------------------------------------


async def test_powerdns_api_accepts_an_external_target(alias_node):
    rrsets = [("example.com.", "ALIAS", "lb.test."), ("example.com.", "TXT", '"heritage=external-dns"')]
    assert (await patch(alias_node, *rrsets)).status == 204
    await follow_aliases(alias_node)
    assert await served(alias_node, name="example.com") == [ONE]
    before = await download(alias_node, PDNS_ZONE)
    await patch(alias_node, *rrsets)
    assert await download(alias_node, PDNS_ZONE) == before


async def test_powerdns_api_keeps_the_addresses_that_an_alias_replaces(alias_node):
    await change_records(alias_node, op("set", "app", "A", TWO))
    await patch(alias_node, ("app.example.com.", "A", None), ("app.example.com.", "ALIAS", "lb.test."))
    assert await served(alias_node) == [TWO]


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(
            "@ 86400 AWS ALIAS A lb.test. Z35S true\n@ 86400 AWS ALIAS AAAA lb.test. Z35S true", id="route53"
        ),
        pytest.param("example.com. 1 IN CNAME lb.test. ; cf_tags=cf-proxied:true", id="cloudflare"),
        pytest.param(";; Domain:     example.com.\nexample.com. 1 IN CNAME lb.test.", id="older-cloudflare"),
        pytest.param("@ 60 IN ANAME lb.test.\n@ 60 IN ANAME second.test.", id="technitium"),
    ],
)
async def test_provider_alias_is_imported(alias_node, text):
    await load(alias_node, text)
    await follow_aliases(alias_node)
    (record,) = (await alias_node.get_json(ZONE + "/records?type=ALIAS"))["records"]
    assert (record["ttl"], record["data"]) == (60, ["lb.test."])
    assert await served(alias_node, name="example.com") == [ONE]


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize(("alias_node", "problem_count"), [(True, 0), (False, 1)], indirect=["alias_node"])
async def test_migration_reports_aliases_that_are_not_followed(alias_node, problem_count, dry_run):
    apex = b"\x05moved\x00"
    zone = ZoneDescription(apex, records=read_zone_file(apex, (HEAD + "@ ALIAS lb.test.").encode()))
    stopped_server = ServerDescription(("127.0.0.1", free_port()), [zone])
    async with NodeClient(url_of(alias_node.node)) as client:
        report = await migrate(client, stopped_server, dry_run=dry_run)
    (moved,) = report.zones
    assert moved.result == "created"
    assert sum("alias_outside" in problem for problem in moved.problems) == problem_count


async def test_apex_cname_from_elsewhere_is_an_error(alias_node):
    response = await alias_node.send("POST", ZONE + "/import", (HEAD + "@ CNAME lb.test.").encode())
    assert response.json["rule"] == "cname-at-apex"


async def test_variant_follows_an_external_target(alias_node):
    await alias_node.send("PUT", "/v1/views/internal", {})
    await change_records(alias_node, op("set", "app", "ALIAS", "lb.test."), zone=ZONE + "..internal")
    await follow_aliases(alias_node)
    [addresses] = (await alias_node.get_json(ZONE + "..internal/records?name=app&type=A"))["records"]
    assert addresses["data"] == [ONE]
    assert (await alias_node.get_json(ZONE + "/records?name=app"))["records"] == []


# --- private targets ----------------------------------------------------------------------------

PRIVATE = "10.20.0.9"
WITH_ACL = {"query_acl": ["10.0.0.0/8"]}
IN_VIEW = {"views": ["internal"]}
each_kind = pytest.mark.parametrize("settings", [WITH_ACL, IN_VIEW], ids=["acl", "view"])


async def create_private(node: NodeHandle, settings: dict, name: str = "office.lan") -> None:
    await node.send("PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8"]})
    records = [NS1, {"name": "@", "type": "A", "ttl": 60, "data": [PRIVATE]}]
    response = await create_zone(node, name, records=records, settings=settings)
    assert response.status < 300, response.json


def stored_addresses(node: NodeHandle) -> list[str]:
    rrset = node.node.zones.existing(name_from_text("example.com")).node(name_from_text("app.example.com"))[A]
    return [str(ip_address(rdata)) for rdata in rrset.rdatas]


async def token_header(node: NodeHandle, *readable: str) -> dict:
    access = {"write": ["zone:example.com"], "read": readable}
    response = await node.send("PUT", f"/v1/tokens/reads-{len(readable)}", access)
    return {"Authorization": f"Bearer {response.json['token']}"}


@each_kind
async def test_alias_follows_targets_that_its_audience_sees(alias_node, settings):
    await create_private(alias_node, settings)
    await alias_node.zones.configure("example.com", **settings)
    await alias(alias_node, target="ns1")
    assert stored_addresses(alias_node) == ["192.0.2.53"]
    body = {"changes": [op("set", "app", "ALIAS", "office.lan.")]}
    response = await alias_node.send("POST", ZONE + "/records", body, **await token_header(alias_node))
    assert not response.json.get("warnings")
    await follow_aliases(alias_node)
    assert stored_addresses(alias_node) == [PRIVATE]


@each_kind
async def test_only_a_reader_of_a_private_zone_can_publish_its_addresses(alias_node, settings):
    async def set_alias(header: dict, ttl: int) -> str:
        body = {"changes": [op("set", "app", "ALIAS", "office.lan.", ttl=ttl)]}
        response = await alias_node.send("POST", ZONE + "/records", body, **header)
        await follow_aliases(alias_node)
        await follow_aliases(alias_node)
        return str(response.json)

    await create_private(alias_node, settings)
    stranger = await token_header(alias_node)
    said = await set_alias(stranger, 30)
    said += str((await alias_node.send("GET", ZONE + "/check", **stranger)).json)
    assert await served(alias_node) == NODATA
    assert ("may read" in said) == (settings is WITH_ACL)
    assert "may read" in await warnings(alias_node)

    assert "alias-publishes" in await set_alias(await token_header(alias_node, "zone:office.lan"), 30)
    assert await served(alias_node) == [PRIVATE]
    await change_records(alias_node, op("set", "@", "A", "10.20.0.10"), zone="/v1/zones/office.lan")
    await set_alias(stranger, 20)
    assert await served(alias_node) == ["10.20.0.10"]


@each_kind
async def test_redirected_cname_publishes_nothing(alias_node, settings):
    await create_private(alias_node, settings)
    await alias(alias_node, target="www")
    await change_records(alias_node, op("set", "www", "CNAME", "office.lan."))
    await follow_aliases(alias_node)
    await follow_aliases(alias_node)
    assert await served(alias_node) == ["192.0.2.99"]


async def test_override_in_a_view_does_not_capture_a_public_alias(alias_node):
    await create_private(alias_node, IN_VIEW, "lb.test")
    await alias(alias_node)
    await follow_aliases(alias_node)
    assert await served(alias_node) == [ONE]


async def test_former_leader_forgets_that_a_target_was_only_private(alias_node, resolver):
    await create_private(alias_node, IN_VIEW)
    await alias(alias_node, target="office.lan.")
    assert await served(alias_node) == [PRIVATE]
    former = alias_tasks(alias_node)
    former.term = None
    await former.compare(0)

    resolver.publish(f"office.lan. A {ONE}")
    successor = type(former)(alias_node.node)
    await successor.run(0)
    assert await served(alias_node) == [ONE]
    await former.compare(1)
    await former.compare(30)
    assert former.watch.failures().oldest == ()


@each_kind
async def test_alias_follows_a_service_under_a_private_origin_once_it_is_set_again(tmp_path, settings):
    async with quiet_node(tmp_path, dns={"origins": ["aspen.test"]}) as node:
        await load(node)
        registered = await node.send("PUT", "/v1/services/web/one", {"addresses": [TWO]})
        assert registered.status == 200, registered.json
        await change_records(node, op("set", "app", "ALIAS", "web.service.aspen.test."))
        await create_private(node, settings, "aspen.test")
        await follow_aliases(node)
        assert await served(node) == NODATA
        assert "ALIAS" in await warnings(node)
        await alias(node, target="web.service.aspen.test.")
        assert await served(node) == [TWO]
        assert "the ALIAS publishes addresses from aspen.test." in await warnings(node)
