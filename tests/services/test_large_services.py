"""A service with 200 instances, as seen by HAProxy, BIND, a validator and the listings."""

import csv
import socket
from contextlib import suppress
from pathlib import Path

import dns.dnssec
import dns.edns
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rdatatype
import pytest

from tests.support.cli.documented import blocks_for
from tests.support.e2e.clients import HOST, dns_query, texts
from tests.support.peers.bind import BindPeer
from tests.support.peers.daemon import Daemon
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ORIGIN = "aspen.local."
WEB = f"web.service.{ORIGIN}"
ADDRESSES = {f"127.0.1.{number}" for number in range(1, 201)}


def register(node, service: str, address: str) -> None:
    number = address.rpartition(".")[2]
    body = {"addresses": [address], "port": 80, "tags": ["blue"]}
    assert node.request("PUT", f"/v1/services/{service}/i{number}?ttl_ms=600000", body).status == 200


def wait_for_addresses(node, name: str, expected: set[str]) -> None:
    wait_until(lambda: set(texts(node.dig(name, "A", tcp=True), "A")) == expected, f"{name} is complete")


@pytest.fixture(scope="module")
def service_node(_one):
    [node] = _one
    for address in ADDRESSES:
        register(node, "web", address)
    wait_for_addresses(node, WEB, ADDRESSES)
    return node


def haproxy_command(folder: Path, command: str) -> str:
    """Return the response to a command of HAProxy's runtime API, or "" if HAProxy isn't listening yet."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(folder / "api"))
        connection.sendall(f"{command}\n".encode())
        with connection.makefile() as response:
            return response.read()
    return ""


def active_servers(folder: Path) -> set[str]:
    rows = csv.DictReader(haproxy_command(folder, "show stat").splitlines())
    return {row["addr"].partition(":")[0] for row in rows if row["status"] == "no check"}


def valid_responses(folder: Path) -> int:
    lines = haproxy_command(folder, "show resolvers").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.split()[:1] == ["valid:"])


@needs("haproxy")
@pytest.mark.parametrize("transport", ["tcp", "udp"])
def test_haproxy_holds_every_instance(service_node, tmp_path_factory, request, transport):
    """HAProxy uses the configuration from the manual, but resolves the service more often."""
    folder = tmp_path_factory.mktemp("haproxy")
    [[documented]] = blocks_for(request).values()
    text = documented.replace("aspen.example.com", ORIGIN.rstrip("."))
    if transport == "udp":
        text = text.replace("tcp@", "").replace("accepted_payload_size 65535", "accepted_payload_size 8192")
    for number in (1, 2, 3):
        text = text.replace(f"192.0.2.{number}:53", f"{HOST}:{service_node.dns_port}")
    assert "192.0.2." not in text, "this test must not contact other machines"
    text = text.replace("resolvers aspen\n", "resolvers aspen\n    timeout resolve 100ms\n", 1)
    head = f"global\n    stats socket {folder}/api\n    maxconn 100\ndefaults\n    timeout connect 5s\n"
    (folder / "conf").write_text(f"{head}    timeout server 5s\n{text}")
    with Daemon(["haproxy", "-db", "-f", "conf"], folder).start() as haproxy:
        wait_until(lambda: active_servers(folder) == ADDRESSES, "HAProxy has all servers")
        # Over UDP, each round also has a query for the address of each server.
        enough = valid_responses(folder) + (10 if transport == "tcp" else 10 * len(ADDRESSES))
        wait_until(lambda: valid_responses(folder) > enough, "HAProxy has resolved again")
        assert active_servers(folder) == ADDRESSES
    assert "entry removed" not in haproxy.log()


class StubResolver(BindPeer):
    """BIND as a resolver that has a stub zone for the origin, and no other way to resolve names."""

    recursion = "yes"

    def __init__(self, folder: Path, node_port: int) -> None:
        zones = 'zone "." { type hint; file "hints"; };\n'
        zones += f'zone "{ORIGIN}" {{ type stub; primaries {{ {HOST}; }}; }};'
        super().__init__(folder, zones)
        self.options = f"port {node_port}; max-records-per-type 1000;"
        (folder / "hints").write_text(f". 60 NS root.invalid.\nroot.invalid. 60 A {HOST}\n")

    def addresses(self, name: str) -> set[str]:
        with suppress(OSError):
            return set(texts(dns_query(self.port, name, "A", tcp=True), "A"))
        return set()


def test_bind_stub_zone_resolves_every_instance(service_node, tmp_path):
    with StubResolver(tmp_path, service_node.dns_port) as bind:
        bind.start()
        wait_until(lambda: bind.addresses(WEB) == ADDRESSES, "BIND resolves the service")


def test_truncated_answer_with_a_cookie_has_instances(service_node):
    cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, bytes(8))
    query = dns.message.make_query(WEB, "A", payload=1_232, options=[cookie])

    def reply_with_cookie() -> dns.message.Message | None:
        reply = dns.query.udp(query, HOST, 30, service_node.dns_port)
        return reply if reply.options else None

    reply = wait_until(reply_with_cookie, "the node has its cookie secret")
    assert dns.flags.TC in reply.flags
    assert len(reply.answer[0]) > 70


def test_listings_have_every_instance(service_node):
    assert len(service_node.cli_json("service", "list", "web", "--tag", "blue")["instances"]) == len(
        ADDRESSES
    )
    groups = service_node.request("GET", "/v1/prometheus/services").json
    assert {group["targets"][0] for group in groups} == {f"{address}:80" for address in ADDRESSES}


def test_alias_has_the_lowest_addresses(service_node):
    service_node.cli_json("zone", "create", "shop.example", "--ns", "ns.example.net.")
    service_node.cli_json("record", "set", "shop.example", "ALIAS", WEB)
    wait_for_addresses(service_node, "shop.example", {f"127.0.1.{number}" for number in range(1, 101)})


def test_signed_origin_signs_every_instance(service_node):
    service_node.cli_json("zone", "secure", ORIGIN)
    apex = dns.name.from_text(ORIGIN)
    keys = wait_until(lambda: service_node.dig(ORIGIN, "DNSKEY", tcp=True).answer, "the origin is signed")[0]
    for name, rrtype in ((WEB, "A"), (f"blue.{WEB}", "SRV"), (f"_web._tcp.service.{ORIGIN}", "SRV")):
        query = dns.message.make_query(name, rrtype, want_dnssec=True)
        reply, used_tcp = dns.query.udp_with_fallback(query, HOST, 30, service_node.dns_port)
        records, signatures = reply.answer
        assert used_tcp
        assert len(records) == len(ADDRESSES)
        dns.dnssec.validate(records, signatures, {apex: keys})
