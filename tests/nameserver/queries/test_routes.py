"""The routes and commands for queries on one node: narrowing, permissions, errors and output."""

import asyncio
import json
from contextlib import AsyncExitStack, aclosing
from functools import partial

import dns.message
import dns.query
import pytest

from aspen.client import NodeClient
from aspen.errors import ClientError, ClientUnavailable
from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.clients import http_request
from tests.support.real_node import HOST, node_in_thread, real_node, url_of
from tests.support.waiting import eventually, wait_until

ADMIN = "the-admin-token-of-these-tests"
INSIDER = "127.1.0.7"
CLASSLESS = "0-63.0.0.127.in-addr.arpa"
TRAFFIC = {
    "public.a.test.": HOST,
    "variant.a.test.": INSIDER,
    "other.b.test.": INSIDER,
    "refused.invalid.": HOST,
}


class Site:
    def __init__(self, node):
        self.node = node
        self.url = url_of(node)
        self._tokens = 0

    def run(self, line, **expected):
        return aspen(*line.split(), "--addr", self.url, "--token", ADMIN, **expected).stdout

    def token(self, resources):
        self._tokens += 1
        reads = "".join(f" --read {resource}" for resource in resources.split())
        return self.run(f"token create t{self._tokens}{reads}").strip()

    def get(self, target, token=ADMIN):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return http_request(self.node.http.address[1], "GET", f"/v1/queries/{target}", headers=headers)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    settings = {"admin_token": ADMIN, "node_name": "ns1", "dns": {"workers": 0}}
    with node_in_thread(tmp_path_factory.mktemp("node"), **settings) as running:
        site = Site(running.node)
        site.run("view set internal --network 127.1.0.0/16")
        site.run("zone create a.test --ns ns.example.")
        site.run("zone create b.test --ns ns.example.")
        site.run("record set variant.a.test..internal A 10.0.0.1")
        for zone in ("127.in-addr.arpa", CLASSLESS, "names.test"):
            site.run(f"zone create {zone} --ns ns.example.")
        site.run("record set 7.0.1.127.in-addr.arpa CNAME pointer.names.test.")
        site.run("record set pointer.names.test PTR public.example.")
        site.run("record set pointer.names.test..internal PTR private.example.")
        site.run(f"record set 1.{CLASSLESS} PTR classless.example.")
        for name, source in TRAFFIC.items():
            dns.query.tcp(dns.message.make_query(name, "A"), HOST, 30, site.node.dns_address[1], source)
        wait_until(lambda: site.get("top").json["total"] == len(TRAFFIC))
        yield site


@pytest.mark.parametrize(
    ("resources", "parameters", "labels"),
    [
        ("zone:*", "", "other public refused variant"),
        ("zone:*", "node=NS1&limit=1", "other"),
        ("zone:*", "zone=A.test.", "public variant"),
        ("zone:*", "zone=a.test..internal", "variant"),
        ("zone:*", "zone=", "refused"),
        ("zone:*", "zone=aspen.local", ""),
        ("zone:*", "view=internal", "other variant"),
        ("zone:*", "view=", "public refused"),
        ("zone:a.test", "", "public variant"),
        ("zone:a.test", "view=internal", "variant"),
        ("zone-only:a.test", "", "public"),
        ("zone-only:a.test zone:b.test", "", "other public"),
        ("zone:a.test..internal", "zone=a.test", "variant"),
    ],
)
def test_reader_sees_the_selected_queries_of_its_zones(site, resources, parameters, labels):
    top = site.get(f"top?{parameters}", site.token(f"queries {resources}")).json
    assert [row["key"].partition(".")[0] for row in top["names"]["rows"]] == labels.split()


@pytest.mark.parametrize(
    ("resources", "names"),
    [
        ("zone:*", ["classless.example.", "private.example."]),
        ("zone:127.in-addr.arpa zone-only:names.test", ["", "public.example."]),
        ("zone:127.in-addr.arpa", ["", ""]),
        ("zone:names.test", ["", ""]),
    ],
)
async def test_clients_are_named_from_readable_zones(site, resources, names):
    async with NodeClient(site.url, token=site.token(f"queries zone:a.test {resources}")) as client:
        rows = (await client.queries_top(zone="a.test")).clients.rows
    assert [(row.key, row.client_name) for row in rows] == list(zip((HOST, INSIDER), names, strict=True))


def test_zone_token_learns_nothing_about_other_zones_and_views(site):
    token = site.token("queries zone:b.test")
    assert b"internal" not in site.get("top", token).body
    for parameter, existing, status in (("zone", "a.test", 403), ("view", "internal", 404)):
        for route in ("top", "watch"):
            real, invented = (site.get(f"{route}?{parameter}={name}", token) for name in (existing, "none"))
            assert real.status == invented.status == status
            assert real.body.replace(existing.encode(), b"none") == invented.body


@pytest.mark.parametrize("route", ["top", "watch"])
def test_queries_need_their_own_permission(site, route):
    assert site.get(route, token="").status == 401
    refusal = site.get(route, site.token("zone:* cluster packets keys:"))
    assert refusal.status == 403
    assert refusal.json["reason"].endswith("may not read queries")


def test_useless_permissions_are_refused(site):
    site.run("token create bad --read queries", code=Exit.FAILED, says="add zone:NAME, or zone:*")
    site.run("token create bad --write queries --read zone:*", code=Exit.FAILED, says="can only be read")
    assert "queries" in site.run("grant set group:helpdesk --read queries")


@pytest.mark.parametrize(
    ("target", "status", "reason"),
    [
        ("top?zone=c.test", 404, "there is no zone c.test."),
        ("top?view=lab", 404, "there is no view lab"),
        ("watch?node=7", 404, "no member has the node ID or name '7'"),
        ("top?node=", 404, "no member"),
        ("top?zone=a.test..internal&view=lab", 400, "another view"),
        ("top?zone=a..b.test", 400, "a label that is empty"),
        ("top?view=a%20b", 400, "not a valid view name"),
        ("top?window=2h", 400, "window"),
        ("top?limit=101", 400, "limit"),
        ("watch?client=nobody", 400, "nobody"),
        ("watch?type=NOPE", 400, "NOPE"),
        ("watch?rcode=NOPE", 400, "NOPE"),
    ],
)
def test_bad_request_gets_a_specific_error(site, target, status, reason):
    answer = site.get(target)
    assert answer.status == status
    assert reason in answer.json["reason"]


def test_top_command_prints_rows_or_json(site):
    assert site.run("queries top --zone b.test --last 1d").splitlines() == [
        "list\tcount\tshare\tkey\tdetail",
        "Names\t1\t100%\tother.b.test.",
        f"Clients\t1\t100%\t{INSIDER}\tprivate.example.",
        "Names that don't exist\t1\t100%\tother.b.test.\tNXDOMAIN",
        "Zones\t1\t100%\tb.test.",
        "Types\t1\t100%\tA",
        "Response codes\t1\t100%\tNXDOMAIN",
        "Views\t1\t100%\tinternal",
    ]
    assert json.loads(site.run("queries top --view internal --node ns1 --json"))["total"] == 2
    site.run("queries top --last 2h", code=Exit.USAGE, says="5m, 1h and 24h")
    site.run("queries watch --zone c.test", code=Exit.NOT_FOUND, says="there is no zone")


async def test_revoked_token_ends_its_watch(site):
    token = site.token("queries zone:*")
    async with NodeClient(site.url, token=token) as client, aclosing(client.queries_watch()) as events:
        await anext(events)
        site.run(f"token revoke {token.partition('.')[0]}")
        with pytest.raises(ClientUnavailable):
            await asyncio.wait_for(anext(events), 10)


async def test_watches_are_limited_and_freed(site):
    async def opens(stack, token):
        client = await stack.enter_async_context(NodeClient(site.url, token=token))
        try:
            return await anext(await stack.enter_async_context(aclosing(client.queries_watch())))
        except ClientUnavailable as error:
            if error.code != "overloaded":
                raise

    shares = {site.token("queries zone:a.test"): share for share in (6, 6, 0)} | {ADMIN: 4}
    for _round in range(2):
        async with AsyncExitStack() as stack:
            for token, share in shares.items():
                for _ in range(share):
                    await eventually(partial(opens, stack, token))
                assert not await opens(stack, token)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [({"query_statistics": False}, "query_statistics is off"), ({"enable": False}, "doesn't serve DNS")],
)
def test_commands_fail_if_no_member_has_statistics(tmp_path, settings, reason):
    with node_in_thread(tmp_path, dns={"workers": 0, **settings}) as running:
        for command in ("top", "watch"):
            aspen("queries", command, "--addr", url_of(running.node), code=Exit.FAILED, says=reason)


async def test_filter_that_no_member_can_apply_is_an_error(tmp_path):
    async with (
        real_node(tmp_path, dns={"workers": 0, "query_client_ipv4_bits": 24}) as node,
        NodeClient(url_of(node)) as client,
    ):
        with pytest.raises(ClientError, match="24") as refusal:
            await anext(client.queries_watch(client="192.0.2.1"))
        assert refusal.value.status == 400
