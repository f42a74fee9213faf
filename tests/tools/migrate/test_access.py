"""A migration compares access with the real behavior of BIND and PowerDNS, before it publishes a zone."""

import asyncio
import json
import re
import shlex
from copy import deepcopy

import dns.asyncquery
import dns.message
import pytest
import requests
from msgspec.structs import replace

from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.migrate import migrate, read_axfr, read_bind, read_powerdns
from tests.support.cli.runner import aspen
from tests.support.e2e.ports import free_port
from tests.support.peers.bind import BindPeer
from tests.support.peers.powerdns import PowerDnsPeer
from tests.support.programs import needs
from tests.support.real_node import HOST, real_node, set_limit, url_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, needs("named", "named-checkconf", "pdns_server"), pytest.mark.both_loops]

SECRET = "c2VjcmV0IG9mIHNpeHRlZW4gYnl0ZXM="
HEAD = "$TTL 60\n@ SOA ns.invalid. admin.invalid. 1 3600 600 86400 60\n@ NS ns.invalid.\n"
COMMENTED = "www A 192.0.2.9 ; nine\nwww A 192.0.2.1\nwww A 192.0.2.5 ; five\n"
CATALOG = """
version TXT "2"
one.zones PTR open.test.
two.zones PTR policy.test.
allow-query.ext.one.zones APL !1:127.0.0.5/32 1:127.0.0.4/30
"""
BIND_ZONES = {
    "open.test": "allow-update { any; };",
    "private.test": "allow-query { 127.0.0.1; 127.0.0.5; }; allow-transfer { key k; };",
    "policy.test": "update-policy { grant k zonesub A; };",
    "catalog.test": "",
}
API_KEY = "key"


@pytest.fixture
async def node(tmp_path):
    async with real_node(tmp_path / "node") as node:
        yield node


@pytest.fixture
async def client(node):
    async with NodeClient(url_of(node)) as client:
        yield client


@pytest.fixture(scope="module")
def bind(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bind")
    statements = f'key k {{ algorithm hmac-sha256; secret "{SECRET}"; }};'
    for zone, options in BIND_ZONES.items():
        (folder / zone).write_text(HEAD + (CATALOG if zone == "catalog.test" else COMMENTED))
        statements += f'zone {zone} {{ type primary; file "{zone}"; {options} }};'
    peer = BindPeer(folder, statements)
    peer.options = "notify no; allow-transfer { 127.0.0.1; };"
    with peer.start():
        yield peer


@pytest.fixture(scope="module")
def powerdns(tmp_path_factory):
    """Yield the URL of its API."""
    port = free_port()
    settings = f"api=yes\napi-key={API_KEY}\nwebserver-port={port}\ndnsupdate=yes\nallow-axfr-ips={HOST}"
    with PowerDnsPeer(tmp_path_factory.mktemp("powerdns"), settings).start(
        "create-zone open.test ns.invalid",
        f"import-tsig-key k hmac-sha256 {SECRET}",
        "set-meta open.test TSIG-ALLOW-AXFR k",
        "set-meta open.test TSIG-ALLOW-DNSUPDATE k",
    ):
        yield f"http://{HOST}:{port}"


def messages(report, consequence: str) -> str:
    return "\n".join(finding.message for finding in report.findings if finding.consequence == consequence)


def misread(server, **settings):
    server = deepcopy(server)
    (zone,) = server.zones
    zone.settings = replace(zone.settings, **settings)
    return server


async def test_same_access_is_confirmed_without_changing_bind(client, bind):
    report = await migrate(client, await read_bind(bind.config_path))
    assert report.ok, report.findings
    assert "(queries, transfers, updates) was compared only from" in messages(report, "unchecked")
    assert "didn't show" not in messages(report, "unchecked")
    assert {zone.comparison.other_serial for zone in report.zones} == {1}
    assert not list(bind.folder.glob("*.jnl"))


async def test_wider_access_keeps_the_zone_out_of_the_cluster(client, bind):
    server = await read_bind(bind.config_path, zones=["private.test"])
    for settings, request in (
        ({"query_acl": ()}, "queries from 127."),
        ({"query_acl": (HOST, "127.0.0.5", "127.0.0.6")}, "queries from 127.0.0.6"),
        ({"transfer_acl": ("0.0.0.0/0",)}, "transfers from 127.0.0.1"),
        ({"update_keys": ("k.",)}, "updates from 127.0.0.1 with the key k"),
    ):
        for dry_run in (True, False):
            report = await migrate(client, misread(server, **settings), dry_run=dry_run)
            assert f"the old server refuses {request}" in report.zones[0].error
            assert not report.ok
    assert await NodeZones(client).list_all() == []


async def test_difference_that_nat_could_explain_is_only_reported(client, bind):
    server = await read_bind(bind.config_path, zones=["private.test"])
    report = await migrate(client, misread(server, transfer_acl=("127.0.0.0/8",)))
    assert (report.ok, report.zones[0].result) == (False, "created")
    assert "transfers from 127.0.0.1" in messages(report, "wider_access")


async def test_frozen_zone_gets_its_last_changes(client, bind):
    # BIND refuses these updates, as it does in a frozen zone.
    server = misread(await read_bind(bind.config_path, zones=["private.test"]), update_keys=("k.",))
    assert "rndc thaw" in (await migrate(client, server)).zones[0].error
    earlier = deepcopy(server)
    earlier.address = (HOST, free_port())
    earlier.zones[0].records.pop()
    await migrate(client, earlier)

    report = await migrate(client, server)
    assert (report.zones[0].result, report.zones[0].comparison.different) == ("updated", 0)
    assert "rndc thaw" in messages(report, "wider_access")


async def test_narrower_access_needs_action(client, bind):
    server = await read_bind(bind.config_path, zones=["open.test"])
    report = await migrate(
        client, misread(server, query_acl=(HOST,), transfer_acl=(), update_acl=()), dry_run=True
    )
    assert re.search("allows queries .* and transfers .* and updates", messages(report, "refused"))


async def test_zone_beyond_the_budget_is_still_probed(client, bind, monkeypatch):
    set_limit(monkeypatch, "MIGRATE_PROBED_ZONES", 0)
    server = await read_bind(bind.config_path, zones=["private.test"])
    report = await migrate(client, misread(server, query_acl=()), dry_run=True)
    assert "refuses queries" in report.zones[0].error
    assert "For 1 of the zones" in messages(report, "unchecked")


async def test_stopped_server_leaves_access_unchecked(client, bind):
    server = await read_bind(bind.config_path, server=f"{HOST}:{free_port()}")
    report = await migrate(client, server, dry_run=True)
    assert messages(report, "unchecked").count("didn't show whether it allows") == len(BIND_ZONES)


async def test_transfer_does_not_publish_a_private_zone(client, bind):
    key = (await read_bind(bind.config_path)).keys["k."]
    for settings, result in (({}, "failed"), ({"query_acl": []}, "created")):
        server = await read_axfr(f"{HOST}:{bind.port}", zones=["private.test"], key=key, settings=settings)
        assert (await migrate(client, server)).zones[0].result == result


@pytest.fixture
def command(node):
    """Return a function that runs a command against the node, and returns all of its output."""

    async def run(*arguments, **expected) -> str:
        return (await asyncio.to_thread(aspen, *arguments, "--addr", url_of(node), **expected)).output

    return run


async def test_dry_run_changes_nothing_and_no_run_shows_a_secret(client, command, bind):
    output = await command("migrate", "bind", bind.config_path, "--dry-run")
    assert await NodeZones(client).list_all() == []
    assert json.loads(await command("zone", "key", "list", "--json")) == {"keys": []}
    for options in ((), ("--json",)):
        output += await command("migrate", "bind", bind.config_path, *options)
    assert "private.test" in output
    assert SECRET not in output


async def test_key_with_another_secret_gets_no_access(client, command, bind):
    await command("zone", "key", "add", "k")
    report = await migrate(client, await read_bind(bind.config_path, zones=["private.test"]))
    assert [key.result for key in report.keys] == ["failed"]
    assert (await NodeZones(client).show("private.test"))["settings"]["transfer_keys"] == []


async def test_edited_zone_is_overwritten_only_on_request(client, command, bind):
    server = await read_bind(bind.config_path, zones=["open.test"])
    await migrate(client, server)
    await command("record", "set", "new.open.test", "A", "192.0.2.2")
    assert "edited in the cluster" in (await migrate(client, server)).zones[0].error
    assert "192.0.2.2" in await command("record", "get", "new.open.test", "A")
    assert (await migrate(client, server, replace=True)).zones[0].result == "updated"


async def test_access_is_compared_with_powerdns(client, powerdns):
    server = await read_powerdns(powerdns, API_KEY)
    wider = await migrate(client, misread(server, transfer_acl=("0.0.0.0/0",), update_acl=("0.0.0.0/0",)))
    assert re.search("refuses transfers .* and updates", wider.zones[0].error)
    report = await migrate(client, server)
    assert report.ok, report.findings
    assert "didn't show" not in messages(report, "unchecked")
    assert (await read_powerdns(powerdns, API_KEY)).zones[0].records == server.zones[0].records


# --- catalogs -----------------------------------------------------------------------------------


async def answered(port: int) -> set[tuple[str, int]]:
    """Return the members that a server serves, each with the last byte of the client's address."""
    found = set()
    for zone in ("open.test", "policy.test"):
        for host in (1, 4, 5, 9):
            query = dns.message.make_query(zone, "SOA")
            if (await dns.asyncquery.tcp(query, HOST, 60, port, f"127.0.0.{host}")).answer:
                found.add((zone, host))
    return found


async def test_advice_for_a_catalog_keeps_its_members_restricted(node, client, bind, tmp_path):
    primaries = f"{{ {HOST} port {bind.port}; }}"
    consumer = BindPeer(tmp_path, f"zone catalog.test {{ type secondary; primaries {primaries}; }};")
    consumer.options = f"""
        notify no; allow-query {{ 127.0.0.1; 127.0.0.5; }};
        catalog-zones {{ zone catalog.test default-primaries {primaries} min-update-interval 0; }};
    """
    expected = {("open.test", 4), ("policy.test", 1), ("policy.test", 5)}
    with consumer.start():
        await eventually(lambda: answered(consumer.port), "BIND has the members", until=expected.__eq__)
        report = await migrate(client, await read_bind(consumer.config_path))
    catalog, *flags = shlex.split(re.search("`aspen zone consume (.*?)`", messages(report, "not_moved"))[1])
    await NodeZones(client).consume_catalog(catalog, query_acl=flags[1::2])
    await eventually(lambda: answered(node.dns.address[1]), "Aspen has the members", until=expected.__eq__)


async def test_members_that_are_moved_by_transfer_get_their_allow_query(client, bind):
    report = await migrate(client, await read_axfr(f"{HOST}:{bind.port}", catalog="catalog.test"))
    assert [zone.settings["query_acl"] for zone in report.zones] == [["!127.0.0.5/32", "127.0.0.4/30"], []]


async def test_report_says_who_may_transfer_a_zone_that_is_moved_by_transfer(node, client, bind):
    await NodeZones(client).create_catalog("own.test", {"transfer_acl": [HOST]})
    report = await migrate(client, await read_axfr(f"{HOST}:{bind.port}", zones=["open.test"]))
    assert "the secondaries of this cluster's catalog" in messages(report, "unchecked")
    transferred = await read_axfr(f"{HOST}:{node.dns.address[1]}", zones=["open.test"])
    assert transferred.zones[0].records


# --- comments -----------------------------------------------------------------------------------


async def moved_comments(client, server) -> dict[str, str]:
    await migrate(client, server)
    assert (await migrate(client, server)).zones[0].result == "unchanged"
    exported = (await NodeZones(client).export("open.test")).decode()
    return dict(re.findall(r"192\.0\.2\.(\d+) ; (\w+)", exported))


async def test_comments_of_bind_stay_with_their_records(client, bind):
    server = await read_bind(bind.config_path, zones=["open.test"])
    assert await moved_comments(client, server) == {"9": "nine", "5": "five"}


async def test_comments_of_powerdns_stay_with_their_records(client, powerdns):
    rows = {"10": "web", "100": "spare", "2": "", "3": "", "9": "web"}
    rrset = {
        "name": "www.open.test.",
        "type": "A",
        "ttl": 60,
        "changetype": "REPLACE",
        "records": [{"content": f"192.0.2.{host}", "disabled": host == "100"} for host in rows],
        "comments": [{"content": text, "account": ""} for text in rows.values()],
    }
    url = f"{powerdns}/api/v1/servers/localhost/zones/open.test."
    await asyncio.to_thread(
        requests.patch, url, json={"rrsets": [rrset]}, headers={"X-API-Key": API_KEY}, timeout=60
    )
    moved = await moved_comments(client, await read_powerdns(powerdns, API_KEY))
    assert moved == {host: text for host, text in rows.items() if text}
