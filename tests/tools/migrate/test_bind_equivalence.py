"""A migrated node answers like BIND with zones in one view, negated ACLs and forward zones.

Two further BIND servers play a directory server and the general resolver.
"""

import json
from contextlib import ExitStack
from itertools import product
from types import SimpleNamespace

import dns.flags
import dns.message
import dns.query
import dns.rcode
import pytest
from structlog.testing import capture_logs

from aspen.client.zones import NodeZones
from aspen.migrate import Consequence
from tests.support.cli.runner import aspen
from tests.support.e2e.ports import free_port
from tests.support.peers.bind import BindPeer
from tests.support.programs import needs
from tests.support.real_node import node_in_thread, url_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("named")]

HOST = "127.0.0.1"
STAFF = "127.1.0.7"
GUEST = "127.1.9.7"  # The internal view excludes it, but it may use recursion.
STRANGER = "127.2.0.7"
CLIENTS = (STAFF, "127.1.9.1", "127.1.5.7", GUEST, STRANGER, "127.2.6.7")
SITE = """
options {{
  directory "{folder}"; pid-file none; session-keyfile none; dnssec-validation no; notify no;
  listen-on-v6 {{ none; }}; minimal-responses yes; empty-zones-enable no; qname-minimization off;
  listen-on port {port} {{ 127.0.0.1; }}; port {directory_port}; allow-transfer {{ none; }};
  query-source address 127.0.0.1; query-source-v6 address ::1;
  allow-recursion {{ 127.1.0.0/16; }}; forward only; forwarders {{ 127.0.0.1 port {public_port}; }};
}};
view internal {{
  match-clients {{ 127.1.9.1; !127.1.9.0/24; 127.1.0.0/16; }};
  zone "example.test" {{ type primary; file "delegating"; }};
  zone "corp.example.test" {{ type primary; file "inside"; }};
  zone "office.test" {{ type primary; file "inside"; allow-query {{ !127.1.5.0/24; any; }}; }};
  zone "www.hosted.test" {{ type primary; file "inside"; }};
  zone "own.ad.test" {{ type primary; file "inside"; }};
  zone "copy.test" {{ type secondary; file "copy"; primaries {{ 127.0.0.1; }}; }};
  zone "ad.test" {{ type forward; forward only; forwarders {{ 127.0.0.1; }}; }};
  zone "out.ad.test" {{ type forward; forward only; forwarders {{ 127.0.0.1 port {public_port}; }}; }};
  zone "ad.example.test" {{ type forward; forward only; forwarders {{ 127.0.0.1; }}; }};
  zone "both.test" {{ type forward; forward only; forwarders {{ 127.0.0.1; }}; }};
  zone "stub.test" {{ type static-stub; server-addresses {{ 127.0.0.1; }}; forwarders {{ }}; }};
}};
view external {{
  zone "example.test" {{ type primary; file "outside"; allow-query {{ !127.2.6.0/24; any; }}; }};
  zone "both.test" {{ type primary; file "outside"; }};
  zone "partner.test" {{ type forward; forward only; forwarders {{ 127.0.0.1; }}; }};
}};
controls {{ }};
"""
DIRECTORY_ZONES = ("copy", "ad", "ad.example", "both", "stub", "partner")
DOMAINS = (*DIRECTORY_ZONES, "example", "corp.example", "office", "hosted", "own.ad", "out.ad")
HEAD = "$TTL 300\n@ SOA ns.invalid. admin 1 3600 600 604800 60\n@ NS ns.invalid.\n"


def zone_file(address: str) -> str:
    return f"{HEAD}@ A {address}\nwww A {address}\nalias CNAME www.hosted.test.\n"


def start_primary(folder, text: str, zones) -> BindPeer:
    folder.mkdir()
    (folder / "records").write_text(text)
    clause = 'zone "{}" {{ type primary; file "records"; notify no; allow-transfer {{ any; }}; }};'
    return BindPeer(folder, "".join(map(clause.format, zones))).start()


def migrate(node, *arguments, code=0):
    return json.loads(aspen("migrate", *arguments, "--json", "--addr", url_of(node), code=code).stdout)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bind")
    with capture_logs(), ExitStack() as stack:
        zones = [f"{name}.test" for name in DIRECTORY_ZONES]
        directory = stack.enter_context(start_primary(folder / "directory", zone_file("10.0.0.10"), zones))
        public = stack.enter_context(
            start_primary(
                folder / "public", HEAD + "ns.invalid A 127.0.0.1\n* A 198.51.100.1\n", [".", "out.ad.test"]
            )
        )
        (folder / "inside").write_text(zone_file("10.0.0.1"))
        (folder / "delegating").write_text(zone_file("10.0.0.2") + "ad NS ns.invalid.\n")
        (folder / "outside").write_text(zone_file("192.0.2.1"))
        port = free_port()
        named_conf = folder / "named.conf"
        named_conf.write_text(
            SITE.format(folder=folder, port=port, directory_port=directory.port, public_port=public.port)
        )
        stack.enter_context(BindPeer(folder).start_verbatim())
        wait_until((folder / "copy").exists, "BIND has stored its secondary zone")
        settings = {"forward_for": ["127.1.0.0/16"], "resolvers": [f"{HOST}:{public.port}"]}
        thread = stack.enter_context(node_in_thread(folder / "node", dns=settings))
        report = migrate(thread.node, "bind", named_conf, code=1)
        yield SimpleNamespace(
            node=thread.node, port=port, named_conf=named_conf, report=report, directory=directory
        )


@pytest.fixture
def empty_node(tmp_path):
    with node_in_thread(tmp_path) as thread:
        yield thread.node


def ask(port: int, client: str, name: str, rrtype: str = "A"):
    reply = dns.query.udp(dns.message.make_query(name, rrtype), HOST, timeout=30, port=port, source=client)
    records = [f"{rrset.name} {rdata}" for rrset in reply.answer for rdata in rrset]
    return dns.rcode.to_text(reply.rcode()), dns.flags.to_text(reply.flags), records


def test_answers_are_the_same(site):
    seen = set()
    differences = {}
    for client, label, domain, rrtype in product(
        CLIENTS, ("", "www.", "alias.", "no."), DOMAINS, ("A", "TXT")
    ):
        question = (client, f"{label}{domain}.test", rrtype)
        theirs = ask(site.port, *question)
        ours = ask(site.node.dns_address[1], *question)
        if ours != theirs:
            differences[question] = (ours, theirs)
        rcode, _, records = theirs
        seen |= {rcode, *(record.split()[1] for record in records)}
    assert not differences
    assert seen >= {"NXDOMAIN", "REFUSED", "10.0.0.1", "10.0.0.2", "10.0.0.10", "192.0.2.1", "198.51.100.1"}


def test_no_complement_is_spelled_out(site):
    assert site.report["views"][0]["networks"] == ["127.1.0.0/16", "!127.1.9.0/24", "127.1.9.1/32"]
    settings = {zone["name"]: zone["settings"] for zone in site.report["zones"]}
    assert (settings["copy.test."]["views"], settings["copy.test."]["query_acl"]) == (["internal"], [])
    assert settings["example.test."]["query_acl"] == ["0.0.0.0/0", "::/0", "!127.2.6.0/24"]


def test_only_the_static_stub_needs_action(site):
    urgent = [each for each in site.report["findings"] if Consequence(each["consequence"]).needs_action]
    assert [each["subject"] for each in urgent] == ["stub.test. in view internal"]


def test_second_run_changes_nothing(site):
    report = migrate(site.node, "bind", site.named_conf, "--zone", "ad.test", "--zone", "office.test")
    assert [rule["suffix"] for rule in report["forwards"]] == ["ad.test."]
    assert {item["result"] for kind in ("zones", "views", "forwards") for item in report[kind]} == {
        "unchanged"
    }


@pytest.mark.parametrize("exists", [False, True])
def test_view_applies_before_any_transferred_record_is_served(site, empty_node, monkeypatch, exists):
    address = ("--addr", url_of(empty_node))
    port = empty_node.dns_address[1]
    aspen("view", "set", "internal", "--network", STAFF, *address)
    if exists:
        aspen("zone", "create", "ad.test", "--ns", "ns.invalid.", *address)
    import_zone = NodeZones.import_zone
    seen_outside = []

    async def import_and_look(*arguments, **options):
        result = await import_zone(*arguments, **options)
        seen_outside.append(ask(port, STRANGER, "www.ad.test")[2])
        return result

    monkeypatch.setattr(NodeZones, "import_zone", import_and_look)
    migrate(
        empty_node,
        "axfr",
        f"{HOST}:{site.directory.port}",
        "--zone",
        "ad.test",
        "--view",
        "internal",
        "--replace",
    )
    assert seen_outside
    assert not any(seen_outside)
    assert [ask(port, client, "www.ad.test")[0] for client in (STAFF, STRANGER)] == ["NOERROR", "REFUSED"]
