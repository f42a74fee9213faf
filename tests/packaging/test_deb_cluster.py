"""Sets up a cluster from the Debian package, and follows the guides on it, one after another.

Each guide also has tests of its own. These find what only goes wrong in sequence, so they share one cluster
and must run in order. `make test-deb` builds the package and runs them.
"""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import takewhile

import pytest
from playwright.sync_api import expect

from aspen.identity import Identity
from tests.support.cli.documented import ROOT, block_with, blocks, blocks_for, fill_placeholders
from tests.support.e2e import browser, npm
from tests.support.lab.lab import Host, Lab, in_namespace
from tests.support.packaging.debian import Server
from tests.support.peers.nginx import NginxPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.tls.acme_cluster import make_bundle
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root]

ORIGIN = "aspen.example.com"
ROUTER = "192.0.2.254"
CLIENT = "10.0.0.7"
CLIENT_ROUTER = "10.0.0.1"
RESOLVERS = ("10.0.0.53", "10.0.0.54")
WEB_SERVERS = ("198.51.100.11", "198.51.100.12")
BACKUP_SERVER = "203.0.113.9"
OUTSIDE_NAME = "www.example.org"
OUTSIDE_ADDRESS = "198.51.100.90"
UNBOUND_SETTINGS = f"""
  access-control: 192.0.2.0/24 allow
  local-zone: . static
  local-data: "{OUTSIDE_NAME}. A {OUTSIDE_ADDRESS}"
"""
PUBLISHER = Identity.generate()
PUBLISHED_ADDRESS = "192.0.2.7"
"""The address that publish.mjs puts in its packets."""


class Site:
    """Three servers, a client in another network, and a router that also runs all other services."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self._lab = lab
        self._stack = stack
        self._lan = lab.network("lan")
        office = lab.network("office")
        self.router = lab.host("router").plug(self._lan, f"{ROUTER}/24").forward()
        self.router.plug(office, f"{CLIENT_ROUTER}/24")
        for address in (*RESOLVERS, *WEB_SERVERS, BACKUP_SERVER):
            self.router.ip(f"address add {address}/32 dev lo")
        self.client = self._boot(lab.host("client").plug(office, f"{CLIENT}/24", gateway=CLIENT_ROUTER))
        self.web_certificate = make_bundle("www.example.com")
        self.nodes = [self.new_server(number) for number in (1, 2, 3)]
        self.first = self.nodes[0]
        self.admin_token = ""

    def _boot(self, host: Host) -> Server:
        return self._stack.enter_context(closing(Server(host)))

    def new_server(self, number: int) -> Server:
        """Boot a server. It trusts the web servers, as if their certificate came from a public CA."""
        host = self._lab.host(f"ns{number}").plug(self._lan, f"192.0.2.{number}/24", gateway=ROUTER)
        server = self._boot(host)
        server.write("/usr/local/share/ca-certificates/web.crt", self.web_certificate.chain_pem.decode())
        server.block("update-ca-certificates")
        return server

    def start_web_server(self, address: str) -> NginxPeer:
        pem = self.router.folder / "web.pem"
        pem.write_bytes(self.web_certificate.chain_pem + self.web_certificate.key_pem)
        tls = f"ssl_certificate {pem}; ssl_certificate_key {pem};"
        settings = f"server {{ listen {address}:443 ssl; {tls} return 200; }}"
        return NginxPeer(self.router.folder / address, settings, host=self.router).start()

    def trust_certificates(self) -> None:
        shell(self.first, block_with("production.md", "aspen cluster certificates"))
        self.client.write("/root/aspen.crt", self.first.do("cat", "/root/aspen.crt") + "\n")
        shell(self.client, block_with("production.md", "update-ca-certificates"))

    def wait_for_answer(self, query: str, *expected: str) -> None:
        """Wait until every node gives the client this answer."""

        def answer(node: Server) -> list[str]:
            dig = ["dig", f"@{node.host.address}", "+short", *query.split()]
            return sorted(self.client.run(*dig).stdout.splitlines())

        def is_served() -> bool:
            return all(answer(node) == sorted(expected) for node in self.nodes)

        wait_until(is_served, f"{query} has {expected}", 90, 0.5)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            result = self.first.run("sh", "-c", "aspen problems && aspen cluster check")
            print(result.stdout, result.stderr)
            return result.returncode == 0

        wait_until(is_healthy, "the members agree, and have no problems", 120, 2)
        members = json.loads(self.first.block("aspen cluster status --json"))["members"]
        assert [member["role"] for member in members] == ["voter"] * 3

    def assert_serves_everything(self) -> None:
        """Check the results of all guides on every node."""
        self.wait_until_healthy()
        self.wait_for_answer("www.example.com", *WEB_SERVERS)
        self.wait_for_answer(f"{PUBLISHER.z32}.{ORIGIN}", PUBLISHED_ADDRESS)
        self.wait_for_answer(OUTSIDE_NAME, OUTSIDE_ADDRESS)
        for node in self.nodes:
            delv = f"delv @{node.host.address} -a anchor +root=example.com www.example.com"
            assert "fully validated" in shell(self.client, delv)
            self.client.block("aspen token list", ASPEN_ADDR=url(node), ASPEN_TOKEN=self.admin_token)
            assert node.show("aspen-backup.timer", "ActiveState") == "active"
            assert node.show("systemd-resolved.service", "ActiveState") == "active"


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[Site]:
    with closing(Lab(tmp_path_factory.mktemp("cluster"))) as lab, ExitStack() as stack:
        yield Site(lab, stack)


def url(node: Server) -> str:
    return f"https://{node.host.address}:8443"


def shell(server: Server, script: str) -> str:
    """Run a script in root's home, and return its output including errors. pytest shows it with `-s`."""
    output = server.block(f"exec </dev/null 2>&1\ncd\n{script}")
    print(f"\n{server.host}# {script.strip()}\n{output}")
    return output


def scripts(guide: str) -> list[str]:
    return [block.code for block in blocks(ROOT / "docs/how-to" / guide) if block.language == "sh"]


def without_comments(script: str) -> list[str]:
    return [line.partition("#")[0].strip() for line in script.splitlines()]


def add_member(site: Site, server: Server) -> None:
    issue_ticket, join = block_with("membership.md", "aspen setup").splitlines()
    shell(server, fill_placeholders(join, ticket=site.first.block(issue_ticket)))


def test_three_commands_make_a_cluster(request, site):
    documented = blocks_for(request)
    create, *joins = without_comments(*documented["how-to/production.md"])
    install = block_with("install.md", "make install").strip()
    assert without_comments(*documented["README.md"]) == [install, create, joins[0]]
    # On a terminal, enter the origin, and accept the other proposals.
    answers = f"\n\n{ORIGIN}\n\n\n"
    printed = shell(
        site.first, f"printf '{answers}' | script --quiet --return --command '{create}' /dev/null"
    )
    site.admin_token = re.search(r"Token: +(\S+)", printed)[1]
    ticket = re.search(r"aspen setup --join (\S+)", printed)[1]
    for node, join in zip(site.nodes[1:], joins, strict=True):
        shell(node, fill_placeholders(join, ticket=ticket))

    assert f"{url(site.first)}/" in printed
    connect = f"openssl s_client -connect {site.first.host.address}:8443 </dev/null"
    fingerprint = site.client.block(f"{connect} | openssl x509 -noout -fingerprint -sha256")
    assert fingerprint.split("=")[1] in printed
    for transport in ("+notcp", "+tcp"):
        site.wait_for_answer(f"{transport} version.bind CH TXT", '"Aspen"')


def test_production_guide(site):
    site.wait_until_healthy()
    site.trust_certificates()
    monitor, operator = map(site.first.block, block_with("production.md", "aspen token").splitlines())
    for node in site.nodes:
        shell(site.client, f"curl -sS --fail --oauth2-bearer {monitor} '{url(node)}/v1/problems?fail=true'")
        site.client.block("aspen queries top", ASPEN_ADDR=url(node), ASPEN_TOKEN=operator)
    checked = shell(site.nodes[2], block_with("production.md", "aspen doctor"))
    assert checked.count("in sync") == 3
    assert "0 problems" in checked


def test_printed_token_opens_the_dashboard_of_another_member(site):
    def sign_in() -> None:
        with (
            browser.chromium() as chromium,
            browser.opened(chromium, url(site.nodes[2]), ignore_https_errors=True) as page,
        ):
            browser.enter(page.get_by_label("Token", exact=True), site.admin_token)
            browser.link(page.locator("#nav"), "Cluster").click()
            for node in site.nodes[:2]:
                expect(page.locator(f'a[href="{url(node)}/ui/#/cluster"]')).to_be_visible()

    in_namespace(site.client.host.namespace, sign_in)


def test_pkarr_client_publishes_once_its_key_is_allowed(site, tmp_path):
    stranger = f"SSL_CERT_FILE=aspen.crt aspen pkarr publish --relay {url(site.nodes[1])} --key stranger.key"
    assert "allow" in shell(site.client, f"! {stranger} 'login A 203.0.113.66'")

    shell(site.nodes[1], f"aspen pkarr allow add {PUBLISHER.z32}")
    certificates = tmp_path / "aspen.crt"
    certificates.write_text(site.client.do("cat", "/root/aspen.crt"))
    client = ["node", str(ROOT / "tests/pkarr/publish.mjs"), str(npm.installed(npm.PKARR))]
    publish = [*client, url(site.nodes[1]), PUBLISHER.seed.hex()]
    report = json.loads(site.client.host.run("env", f"NODE_EXTRA_CA_CERTS={certificates}", *publish))
    assert (report["status"], report["identical"]) == (204, True)
    site.wait_for_answer(f"{PUBLISHER.z32}.{ORIGIN}", PUBLISHED_ADDRESS)


def test_zones_guide(site):
    *edit, check = takewhile(lambda script: "ALIAS" not in script, scripts("zones.md"))
    delete = block_with("zones.md", "aspen zone delete")
    shell(site.nodes[1], "".join(edit))
    site.wait_for_answer("www.example.com", "192.0.2.1")
    assert "0 problems, 0 warnings" in shell(site.nodes[1], check)
    shell(site.nodes[1], delete)
    site.wait_for_answer("www.example.com")
    # The production guide links to this zone, which the remaining guides use.
    shell(site.first, block_with("../tutorials/public-domain.md", "aspen zone create"))


def test_dnssec_guide(site):
    *sign, check, nsec3, sign_origin, _roll_over, _import_keys, sign_main_zone, stop = scripts("dnssec.md")
    shell(site.first, "".join([*sign, nsec3, sign_origin.replace("aspen.test", ORIGIN), sign_main_zone]))
    assert "RRSIG" in shell(site.first, check)
    shell(site.first, stop)

    numbers, digest = re.search(r" DS (.*) (\w+)", site.first.block("aspen zone ds example.com")).groups()
    site.client.write("/root/anchor", f'trust-anchors {{ example.com. static-ds {numbers} "{digest}"; }};')


def test_failover_guide(site):
    check, show, drain, undrain, uncheck, *_other_uses = scripts("failover.md")
    first, second, _ = (site.start_web_server(address) for address in (*WEB_SERVERS, BACKUP_SERVER))
    assert block_with("failover.md", "2 of 2 addresses").strip() in shell(site.first, check)
    site.wait_for_answer("www.example.com", *WEB_SERVERS)
    first.stop()
    site.wait_for_answer("www.example.com", WEB_SERVERS[1])
    assert "connection refused" in shell(site.first, show)
    second.stop()
    site.wait_for_answer("www.example.com", BACKUP_SERVER)

    first.start()
    second.start()
    shell(site.first, drain)
    site.wait_for_answer("www.example.com", WEB_SERVERS[0])
    shell(site.first, undrain)
    site.wait_for_answer("www.example.com", *WEB_SERVERS)
    assert "as ordinary records" in shell(site.first, uncheck)
    shell(site.first, check)


def test_forwarding_guide(site):
    turn_on, look_up, rules = scripts("forwarding.md")
    for address in RESOLVERS:
        UnboundPeer(site.router.folder / address, UNBOUND_SETTINGS, host=site.router, address=address).start()
    processes = [node.show("aspen.service", "InvocationID") for node in site.nodes]
    shell(site.nodes[2], turn_on + rules)
    site.wait_for_answer(OUTSIDE_NAME, OUTSIDE_ADDRESS)
    assert [node.show("aspen.service", "InvocationID") for node in site.nodes] == processes

    site.client.block("rm /etc/resolv.conf")
    site.client.write("/etc/resolv.conf", block_with("forwarding.md", "nameserver"))
    assert OUTSIDE_ADDRESS in shell(site.client, look_up)
    assert "status: REFUSED" in site.router.run("dig", f"@{site.first.host.address}", OUTSIDE_NAME)


def test_queries_guide(site):
    top, check, watch, create_tokens = scripts("dashboard.md")
    assert CLIENT in shell(site.first, top)
    shell(site.first, create_tokens)
    check = check.replace("@127.0.0.1 -p 5300", f"@{site.first.host.address} +short")
    wait_until(lambda: "missing.example.com" in site.first.block(check), "the query is counted", 60, 1)

    def is_watched() -> bool:
        site.client.block(f"dig @{site.nodes[2].host.address} watched.example.com")
        return "watched.example.com" in site.first.block("journalctl --unit watch")

    shell(site.first, f"systemd-run --unit watch {watch}")
    wait_until(is_watched, "the watch shows a query to another node", 60, 1)
    site.first.systemctl("stop watch")

    page = (ROOT / "docs/how-to/dashboard.md").read_text("utf-8")
    limit, refuse = re.findall(r"`(aspen config set .*?)`", page)
    shell(site.first, limit)
    shell(site.first, refuse.replace("203.0.113.9", CLIENT))
    site.wait_for_answer("www.example.com")
    shell(site.first, "aspen config unset query_acl --publish")
    site.assert_serves_everything()


def test_backup_guide(request, site):
    (restore,) = blocks_for(request)["how-to/backup.md"]
    shell(site.first, block_with("backup.md", "aspen cluster backup aspen.backup"))
    for node in site.nodes:
        shell(node, "systemctl start aspen-backup.service && cp /var/backups/aspen/*.backup aspen.backup")
    shell(site.first, "aspen zone delete example.com && aspen config unset forward_for resolvers")
    for node in site.nodes:
        shell(node, block_with("backup.md", "mktemp"))
    shell(site.first, restore)
    for node in site.nodes[1:]:
        add_member(site, node)
    site.assert_serves_everything()


def test_cluster_returns_after_a_reboot_and_after_a_crash_of_all_machines(site):
    site.first.reboot()
    site.assert_serves_everything()
    for node in site.nodes:
        node.close()
    for node in site.nodes:
        node.boot()
    site.assert_serves_everything()


def test_lost_machine_is_replaced(site):
    site.nodes.pop().close()
    status = ("aspen", "cluster", "status")
    wait_until(lambda: "\tdown\t" in site.first.run(*status).stdout, "the loss is noticed", 60, 1)
    shell(site.first, block_with("membership.md", "aspen cluster remove 192.0.2.3"))
    site.nodes.append(site.new_server(5))
    add_member(site, site.nodes[-1])
    site.trust_certificates()

    # The new member has the cluster's origin, so failover goes on while it leads.
    shell(site.first, "aspen cluster transfer-leader ns5")
    shell(site.first, block_with("failover.md", "aspen service drain"))
    site.wait_for_answer("www.example.com", WEB_SERVERS[0])
    shell(site.first, block_with("failover.md", "aspen service undrain"))
    site.assert_serves_everything()
