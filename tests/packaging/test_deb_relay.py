"""Follows the iroh tutorial on servers with the Debian package, and then loses and replaces them.

Pebble stands in for Let's Encrypt, and the endpoints are built from the Rust crate. The tests share one site,
and must run in order. `make test-deb` runs them, and `ARGS=-s` shows the output and the measured delays.
"""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest

from aspen.base.z32 import encode_key
from tests.support.cli.documented import block_with, blocks_for, fill_placeholders
from tests.support.lab.lab import Host, Lab
from tests.support.lab.machines import Machine
from tests.support.lab.public_dns import ACME_DIRECTORY, RESOLVER_ADDRESS, Registry, start_ca
from tests.support.packaging.debian import Server
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.root,
    needs("dig", "curl", "nft", "knotd", "unbound", "pebble", "iroh-endpoint"),
]

ORIGIN = "dns.example.com"
URL = f"https://{ORIGIN}"
PUBLIC_RELAY = f"{URL}/pkarr"
CERTIFICATE_LIFETIME_S = 360
"""So short that the certificate is renewed several times while the tests run."""
DROP_EVERYTHING = """table inet silence {
  chain in { type filter hook input priority 0; policy drop; }
  chain out { type filter hook output priority 0; policy drop; }
}"""
CA_VARIABLES = f"""
ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_DIRECTORY={ACME_DIRECTORY}
ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_CA_FILE=/etc/pebble.pem
"""


class Site:
    """The relay's servers, two clients, and a machine with the parent zone, a resolver and the CA."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self._lab = lab
        self._stack = stack
        self._lan = lab.network("lan")
        services, self.client, self.other_client = (self._new_machine(number) for number in (4, 101, 102))
        self._registry = Registry(services.host, caching="")
        start_ca(services, certificateValidityPeriod=CERTIFICATE_LIFETIME_S)
        self._ca_certificate = (services.home / "pebble.pem").read_text()
        trust = dict.fromkeys(("SSL_CERT_FILE", "CURL_CA_BUNDLE"), str(services.home / "root.pem"))
        self.client.environment = self.other_client.environment = trust
        self._delegation: set[str] = set()
        self.nodes: list[Server] = []
        self.admin_token = ""
        self.lost_address = ""

    def _new_host(self, number: int) -> Host:
        return self._lab.host(f"host{number}").plug(self._lan, f"192.0.2.{number}/24", gateway="192.0.2.254")

    def _new_machine(self, number: int) -> Machine:
        host = self._new_host(number)
        host.set_resolver(RESOLVER_ADDRESS)
        return self._stack.enter_context(closing(Machine(host)))

    def new_server(self, number: int) -> Server:
        """Boot a server that uses the site's resolver, and Pebble in place of Let's Encrypt."""
        server = self._stack.enter_context(closing(Server(self._new_host(number))))
        server.write("/etc/pebble.pem", self._ca_certificate)
        server.block(f"resolvectl dns lan {RESOLVER_ADDRESS}; echo '{CA_VARIABLES}' >>/etc/aspen/aspen.env")
        self.nodes.append(server)
        return server

    def lose_all_servers(self) -> None:
        while self.nodes:
            self.nodes.pop().close()

    def join(self, ticket: str, *numbers: int) -> str:
        """Add servers, and return what the last one printed."""
        return [shell(self.new_server(number), f"aspen setup --join {ticket}") for number in numbers][-1]

    def delegate(self, printed: str) -> None:
        """Replace the delegation at the parent with the one that a command has printed."""
        records = set(re.findall(rf"^ *(\S*{ORIGIN}\. .* (?:NS|A|AAAA) .*)$", printed, re.MULTILINE))
        assert {node.host.address for node in self.nodes} < {record.split()[-1] for record in records}
        self._registry.publish(*records - self._delegation)
        self._registry.withdraw(*self._delegation - records)
        self._delegation = records

    def resolved_addresses(self) -> set[str]:
        return set(self.client.run(f"dig +short +tries=1 {ORIGIN} | grep '^[0-9]' || true").split())

    def wait_until_served(self) -> None:
        """Wait until the name has the servers' addresses, and each of them has a trusted certificate."""
        addresses = {node.host.address for node in self.nodes}
        wait_until(lambda: self.resolved_addresses() == addresses, f"the name has {addresses}", 400, 0.5)
        requests = [f"curl --fail {resolved_to(node)} {URL}/readyz" for node in self.nodes]
        wait_until(lambda: self.client.succeeds("\n".join(requests)), "a trusted certificate", 180, 1)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            result = self.nodes[0].run("aspen", "problems")
            print(result.stdout, result.stderr)
            return result.returncode == 0

        wait_until(is_healthy, "there are no problems", 120, 5)

    def fingerprint(self, node: Server, port: int = 443) -> str:
        connect = f"openssl s_client -servername {ORIGIN}" if port == 443 else "openssl s_client"
        show = f"{connect} -connect {node.host.address}:{port} | openssl x509 -noout -fingerprint -sha256"
        return self.client.run(show).strip().split("=")[1]

    def start_endpoint(self, relay: str) -> str:
        """Start an endpoint that publishes to this URL, and return its ID."""
        return self.client.start("iroh-endpoint", until="is listening", RELAY_URL=relay).log().split()[0]

    def has_published(self, endpoint_id: str) -> bool:
        """Ask a server itself, because the resolver would remember that the name was missing."""
        name = f"_iroh.{encode_key(bytes.fromhex(endpoint_id))}.{ORIGIN}"
        return "addr=" in self.client.host.run("dig", f"@{self.nodes[0].host.address}", name, "TXT", "+short")

    def assert_is_found(self, endpoint_id: str, relay: str) -> None:
        wait_until(lambda: self.has_published(endpoint_id), "the endpoint has published", 60, 0.2)
        for way in ("dns", "https"):
            greeting = self.other_client.run(f"iroh-endpoint {way} {endpoint_id}", RELAY_URL=relay)
            assert greeting == "found by ID alone\n"

    def assert_endpoints_connect(self, relay: str = PUBLIC_RELAY) -> None:
        self.assert_is_found(self.start_endpoint(relay), relay)


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[Site]:
    with closing(Lab(tmp_path_factory.mktemp("relay"))) as lab, ExitStack() as stack:
        yield Site(lab, stack)


def shell(server: Server, script: str) -> str:
    """Run a script in root's home, and return its output including errors."""
    output = server.block(f"exec </dev/null 2>&1\ncd\n{script}")
    print(f"\n{server.host}# {script.strip()}\n{output}")
    return output


def resolved_to(node: Server) -> str:
    """Return the option that makes curl connect to this server."""
    return f"--resolve {ORIGIN}:443:{node.host.address}"


def printed_ticket(printed: str) -> str:
    return re.search(r"aspen setup --join (\S+)", printed)[1]


def make_leader(node: Server) -> None:
    node.block(f"aspen cluster transfer-leader {node.host.name}")


def test_three_commands_make_a_relay(request, site):
    commands, check = blocks_for(request)["tutorials/iroh.md"][:2]
    create, *joins = commands.splitlines()
    first = site.new_server(1)
    summary = shell(first, create)
    assert PUBLIC_RELAY in summary
    site.admin_token = re.search(r"Token: +(\S+)", summary)[1]
    for number, join in enumerate(joins, start=2):
        printed = shell(site.new_server(number), fill_placeholders(join, ticket=printed_ticket(summary)))
    processes = [node.show("aspen.service", "InvocationID") for node in site.nodes]

    wait_until(lambda: f"ns1.{ORIGIN}" in shell(first, "aspen problems || true"), "advice to delegate", 90, 5)
    site.delegate(printed)
    delegated_s = time.monotonic()
    site.wait_until_served()
    print(f"The certificate was served {time.monotonic() - delegated_s:.0f} s after the delegation.")

    assert site.client.run(check).endswith('\n"user-data=it works"\n')
    site.assert_endpoints_connect()
    site.wait_until_healthy()
    assert site.fingerprint(first, 8443) in summary
    assert not site.client.succeeds(f"curl http://{ORIGIN}")
    assert [node.show("aspen.service", "InvocationID") for node in site.nodes] == processes


def test_admin_token_is_rotated_without_a_restart(site):
    old_token, site.admin_token = site.admin_token, "4f1c9b7e2a6d48f3b5c0e8a17d92c364"
    rotate = block_with("rotate-secrets.md", "ASPEN_ADMIN_TOKEN=")
    for node in site.nodes:
        process = node.show("aspen.service", "InvocationID")
        shell(node, fill_placeholders(rotate, new_token=site.admin_token))
        status = f"curl --fail {resolved_to(node)} {URL}/v1/cluster/status --oauth2-bearer"
        wait_until(partial(site.client.succeeds, f"{status} {site.admin_token}"), "the new token works")
        assert not site.client.succeeds(f"{status} {old_token}")
        node.systemctl("start aspen-backup.service")
        assert node.show("aspen.service", "InvocationID") == process


def test_endpoints_and_a_lock_survive_a_silent_leader(site):
    as_admin = {"ASPEN_ADDR": URL, "ASPEN_TOKEN": site.admin_token}
    job = "aspen kv lock job -- sh -c 'echo working; until [ -e done ]; do sleep 1; done'"
    holder = site.other_client.start(job, until="working", **as_admin)
    connections = site.other_client.run("ss --tcp --numeric --no-header state established dport 443")
    victim = next(node for node in site.nodes if f"{node.host.address}:443" in connections)
    make_leader(victim)
    site.nodes.remove(victim)
    site.lost_address = victim.host.address

    victim.host.run("nft", "-f", "-", given=DROP_EVERYTHING)
    silent_s = time.monotonic()

    def wait_for_name() -> None:
        survivors = {node.host.address for node in site.nodes}
        wait_until(lambda: site.resolved_addresses() == survivors, "the address is withdrawn", 120, 0.5)
        print(f"The resolver dropped the address after {time.monotonic() - silent_s:.0f} s.")

    def wait_for_packet(endpoint_id: str, start_s: float) -> None:
        wait_until(lambda: site.has_published(endpoint_id), "the endpoint has published", 180, 0.5)
        print(
            f"Started at {start_s - silent_s:.0f} s, an endpoint needed {time.monotonic() - start_s:.1f} s."
        )

    with ThreadPoolExecutor(20) as pool:
        waits = [pool.submit(wait_for_name)]
        for _ in range(12):
            start_s = time.monotonic()
            waits.append(pool.submit(wait_for_packet, site.start_endpoint(PUBLIC_RELAY), start_s))
            time.sleep(3)
        for wait in waits:
            wait.result()

    site.other_client.run("touch done")
    assert holder.process.wait(60) == 0, holder.log()
    site.assert_endpoints_connect()
    victim.close()


def test_replacement_gets_the_name_and_the_certificate(site):
    first = site.nodes[0]
    shell(first, f"aspen zone create example.net --ns ns.example.org. --record 'old A {site.lost_address}'")
    removal = shell(first, f"aspen cluster remove {site.lost_address}")
    assert "old.example.net" in removal
    assert f"ns1.{ORIGIN}" in removal
    assert "voters_missing" in shell(first, "! aspen problems --json")

    site.delegate(site.join(first.block("aspen cluster ticket --setup"), 5))
    site.wait_until_served()
    wait_until(lambda: len(set(map(site.fingerprint, site.nodes))) == 1, "one certificate", 30, 1)
    site.assert_endpoints_connect()
    site.wait_until_healthy()


def test_replacement_renews_the_certificate(site):
    replacement = site.nodes[-1]
    make_leader(replacement)
    old = site.fingerprint(replacement)
    wait_until(lambda: old not in map(site.fingerprint, site.nodes), "a renewal", CERTIFICATE_LIFETIME_S, 3)
    assert "acme_order_started" in replacement.block("journalctl --unit aspen")
    site.wait_until_served()


def test_backup_is_restored_onto_empty_machines(site):
    endpoint_id = site.start_endpoint(PUBLIC_RELAY)
    site.assert_is_found(endpoint_id, PUBLIC_RELAY)
    old = site.nodes[0]
    shell(old, "rm -f /var/backups/aspen/*.backup && systemctl start aspen-backup.service")
    backup = old.block("base64 /var/backups/aspen/*.backup")
    secret = old.block("sed -n s/^ASPEN_CLUSTER_SECRET=//p /etc/aspen/aspen.env")
    site.lose_all_servers()

    first = site.new_server(6)
    first.write("/root/backup.txt", backup)
    shell(first, "base64 --decode backup.txt >aspen.backup")
    summary = shell(first, f"ASPEN_CLUSTER_SECRET={secret} aspen setup --restore aspen.backup")
    site.delegate(site.join(printed_ticket(summary), 7, 8))
    site.wait_until_served()
    site.assert_is_found(endpoint_id, PUBLIC_RELAY)
    site.assert_endpoints_connect()
    for unit in ("aspen.service", "aspen-backup.timer"):
        assert first.show(unit, "UnitFileState") == "enabled"
    site.wait_until_healthy()


def test_private_relay_refuses_a_stranger(site):
    site.lose_all_servers()
    summary = shell(site.new_server(11), f"aspen setup --origin {ORIGIN} --acme")
    relay, token = re.search(rf"({PUBLIC_RELAY}/(\S+))", summary).groups()
    site.delegate(site.join(printed_ticket(summary), 12, 13))
    site.wait_until_served()

    strangers = [site.start_endpoint(url) for url in (PUBLIC_RELAY, relay[:-4] + "aaaa")]
    site.assert_endpoints_connect(relay)
    assert not any(map(site.has_published, strangers))
    assert "403" in site.client.run(f"! aspen pkarr publish --relay {PUBLIC_RELAY} --key k 'a TXT b' 2>&1")
    for node in site.nodes:
        assert token not in node.block("journalctl")
