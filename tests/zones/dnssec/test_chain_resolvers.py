"""The chain status beside Unbound's verdict, for each kind of parent and each route to it.

NSD serves the root and the parents, and Unbound validates from the root's key. The node reaches that Unbound
directly, through Debian's systemd-resolved, or through a dnsmasq that knows an internal copy of one parent.
Run the file with `--nightly -s` to see all tables.
"""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.dns.signed_world import run
from tests.support.lab.lab import Host, HostNode
from tests.support.network_namespace import machine_network
from tests.support.peers.daemon import Daemon
from tests.support.peers.nsd import NsdPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

ASPEN, ROOT, REGISTRY, PROVIDER, OFFICE, UNBOUND = (f"192.0.2.{number}" for number in range(1, 7))
STUB = "127.0.0.53"
HOSTS = {"ns.root.net.": ROOT, "ns.registry.net.": REGISTRY, "ns.provider.net.": PROVIDER}
HOSTS |= {"ns.aspen.net.": ASPEN, "other-name.aspen.net.": ASPEN}
WRONG_DS = f"4711 13 2 {'ab' * 32}"
# Children come before their parents, which need their DS records.
SERVERS = {
    "ns.provider.net.": ["trial.com", "verbatim.com", "example.com", "unsigned.com"],
    "ns.registry.net.": ["co.uk", "uk", "com", "net"],
    "ns.root.net.": ["."],
}
PACKAGES = ("systemd-resolved", "dnsmasq-base", "libnetfilter-conntrack3", "libnfnetlink0")
FIREWALL = f"""
table ip firewall {{
  chain in {{
    type filter hook input priority filter
    ip saddr {ASPEN} ip daddr != {UNBOUND} meta l4proto {{ udp, tcp }} th dport 53 drop
  }}
}}"""
# The daemon gets a /run of its own, and the user that its package would have created.
START_RESOLVED = f"""
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/resolved.conf.d
printf '[Resolve]\\nDNS={UNBOUND}\\n' > /run/systemd/resolved.conf.d/lab.conf
printf 'root:x:0:0::/:/bin/sh\\nsystemd-resolve:x:997:997::/:/bin/false\\n' > /run/passwd
mount --bind /run/passwd /etc/passwd
SYSTEMD_LOG_TARGET=console exec "$0/lib/systemd/systemd-resolved"
"""


class Case(NamedTuple):
    zone: str
    is_signed: bool
    ds: str
    """`right`, `wrong`, `none`, or `provider` for the key with which another provider serves the zone."""
    verdict: str
    delegated_to: str = "ns.aspen.net."
    own_server: str = "ns.aspen.net."

    @property
    def status(self) -> str:
        return "unknown" if self.ds == "provider" else self.verdict


CASES = [
    Case("right.com", True, "right", "secure"),
    Case("wrong.com", True, "wrong", "bogus"),
    Case("none.com", True, "none", "insecure"),
    Case("wrong.co.uk", True, "wrong", "bogus"),
    Case("shop.example.com", True, "right", "secure"),
    Case("right.unsigned.com", True, "right", "insecure"),
    Case("wrong.unsigned.com", True, "wrong", "insecure"),
    Case("plain.com", False, "none", "insecure"),
    Case("moved.com", False, "wrong", "bogus"),
    Case("renamed.com", False, "wrong", "bogus", "other-name.aspen.net."),
    Case("trial.com", True, "provider", "secure", "ns.provider.net."),
    Case("verbatim.com", False, "provider", "secure", "ns.provider.net.", "ns.provider.net."),
]


class Internet:
    """The zones above the cases, on one host with an address for each operator."""

    def __init__(self, host: Host, ds_records: dict[str, str]) -> None:
        self.host = host
        self.folder = host.folder
        self.delegations = {case.zone: case.delegated_to for case in CASES}
        self.ds_records = ds_records
        self.servers = {}
        for server, zones in SERVERS.items():
            for zone in zones:
                self.delegations[zone] = server
                if zone != "unsigned.com":
                    key = run(self.folder, "dnssec-keygen", "-a", "13", "-f", "KSK", zone)
                    ds_records[zone] = run(self.folder, "dnssec-dsfromkey", "-2", key).partition(" DS ")[2]
                self.write_zone(zone)
            self.servers[server] = self.serve(HOSTS[server], {zone: f"db.{zone}" for zone in zones})
        (self.folder / "hints").write_text(f". 60 NS ns.root.net.\nns.root.net. 60 A {ROOT}\n")
        settings = f"""
  access-control: 192.0.2.0/24 allow
  root-hints: hints
  trust-anchor: ". DS {ds_records["."]}"
  cache-max-ttl: 1
  cache-max-negative-ttl: 1"""
        UnboundPeer(self.folder, settings, host=host, address=UNBOUND).start()

    def serve(self, address: str, files: dict[str, str]) -> NsdPeer:
        clauses = [f'zone:\n name: "{zone}"\n zonefile: "../{file}"' for zone, file in files.items()]
        return NsdPeer(self.folder / address, "\n".join(clauses), host=self.host, address=address).start()

    def parent_of(self, name: str) -> str:
        above = [zone for zones in SERVERS.values() for zone in zones if name.endswith(f".{zone}")]
        return max(above, key=len, default=".")

    def write_zone(self, zone: str) -> None:
        lines = ["$TTL 60", f"@ SOA ns h {len(self.servers)} 60 60 600 60", f"@ NS {self.delegations[zone]}"]
        for child, server in self.delegations.items():
            if child != "." and self.parent_of(child) == zone:
                lines.append(f"{child}. NS {server}")
                lines += [f"{child}. DS {self.ds_records[child]}"] if child in self.ds_records else []
        if zone in (".", "net"):
            lines += [f"{name} A {address}" for name, address in HOSTS.items()]
        (self.folder / "new").write_text("\n".join([*lines, ""]))
        if zone in self.ds_records:
            run(self.folder, "dnssec-signzone", "-S", "-z", "-o", zone, "-f", f"db.{zone}", "new")
        else:
            (self.folder / "new").rename(self.folder / f"db.{zone}")

    def remove_ds(self, zone: str) -> None:
        del self.ds_records[zone]
        parent = self.parent_of(zone)
        self.write_zone(parent)
        self.servers[self.delegations[parent]].reload()

    def verdict(self, zone: str) -> str:
        question = ("dig", f"@{UNBOUND}", zone, "SOA", "+dnssec", "+timeout=20")
        assert "status: NOERROR" in self.host.run(*question, "+cd")
        reply = self.host.run(*question)
        return "bogus" if "status: SERVFAIL" in reply else "secure" if " ad;" in reply else "insecure"


@pytest.fixture(scope="module")
def programs(tmp_path_factory) -> Path:
    """Return a folder with the resolvers. Installing them would change this machine's own resolver."""
    folder = tmp_path_factory.mktemp("resolvers")
    with machine_network():
        result = subprocess.run(
            ["apt-get", "download", *PACKAGES], cwd=folder, capture_output=True, text=True
        )
    if result.returncode:
        pytest.skip(f"apt-get can't download the resolvers: {result.stderr}")
    for package in folder.glob("*.deb"):
        run(folder, "dpkg-deb", "--extract", package.name, ".")
    return folder


def start_dnsmasq(host: Host, internet: Internet, programs: Path) -> None:
    copy = "@ 60 SOA ns h 1 60 60 600 60\n@ 60 NS ns\nshop 60 NS ns.aspen.net.\n"
    (internet.folder / "internal").write_text(f"{copy}ns 60 A {OFFICE}\n")
    internet.serve(OFFICE, {"example.com": "internal"})
    libraries = ":".join(map(str, programs.glob("usr/lib/*-linux-*")))
    command = ["env", f"LD_LIBRARY_PATH={libraries}", f"{programs}/usr/sbin/dnsmasq", "--no-daemon"]
    command += ["--conf-file=/dev/null", "--no-resolv", "--bind-interfaces", f"--listen-address={STUB}"]
    command += [f"--server={UNBOUND}", f"--server=/example.com/{OFFICE}"]
    Daemon(command, host.folder, ready_text="started", host=host).start()


def send(node: HostNode, path: str, body: dict) -> dict:
    answer = node.request("POST", f"/v1/zones{path}", json.dumps(body).encode(), timeout_s=120)
    assert answer.status < 300, answer.body
    return answer.json


def create_zones(node: HostNode) -> dict[str, str]:
    """Create the zones of all cases, and return the DS records for their parents."""
    ds_records = {case.zone: WRONG_DS for case in CASES if case.ds == "wrong"}
    for case in CASES:
        send(node, "", {"name": case.zone, "nameservers": [case.own_server]})
        status = send(node, f"/{case.zone}/dnssec", {}) if case.is_signed else {}
        if case.ds == "right":
            ds_records[case.zone] = status["ds"]
    return ds_records


def reported(node: HostNode, code: str) -> set[str]:
    problems = node.request("GET", "/v1/problems").json["problems"]
    return {problem["subject"]["name"].rstrip(".") for problem in problems if problem["code"] == code}


@needs("nft", "dig")
@pytest.mark.parametrize(
    "route",
    [
        "systemd-resolved",
        *(
            pytest.param(route, marks=pytest.mark.nightly)
            for route in ("unbound", "unbound-firewall", "systemd-resolved-firewall", "dnsmasq")
        ),
    ],
)
def test_chain_status_agrees_with_unbound(lab, programs, route):
    lan = lab.network("lan")
    server = lab.host("server").plug(lan, f"{ASPEN}/24")
    outside = lab.host("outside").plug(lan, f"{ROOT}/24")
    outside.ip(*(f"address add {address}/24 dev lan" for address in (REGISTRY, PROVIDER, OFFICE, UNBOUND)))
    server.set_resolver(UNBOUND if route.startswith("unbound") else STUB)
    node = server.node(1, init=True, ASPEN_DNS_SERVER_HOST=ASPEN, ASPEN_DNS_SERVER_PORT="53")
    node.start()
    lab.settle()
    internet = Internet(outside, create_zones(node))
    if route.startswith("systemd-resolved"):
        Daemon(["sh", "-ec", START_RESOLVED, str(programs)], server.folder, host=server).start()
        wait_until(
            lambda: "NOERROR" in server.run_unchecked("dig", "example.com", "DS").stdout,
            "the stub answers",
            60,
        )
        assert "ns.registry.net" not in server.run_unchecked("dig", "com", "NS").stdout
    if route == "dnsmasq":
        start_dnsmasq(server, internet, programs)
    if route.endswith("firewall"):
        outside.run("nft", "-f", "-", given=FIREWALL)  # A rule on the server would fail its queries at once.

    def check(zone: str) -> dict:
        return send(node, f"/{zone}/dnssec", {"step": "check-parent"})["chain"]

    zones = [case.zone for case in CASES]
    with ThreadPoolExecutor(len(zones)) as pool:
        chains = list(pool.map(check, zones))
    verdicts = list(map(internet.verdict, zones))
    for case, verdict, chain in zip(CASES, verdicts, chains, strict=True):
        signing = "signed" if case.is_signed else "unsigned"
        facts = f"{route} {case.zone:19} {signing:9} DS {case.ds:9}"
        print(f"{facts} Unbound: {verdict:9} Aspen: {chain['state']:9} {chain['reason']}")
    assert verdicts == [case.verdict for case in CASES]
    assert [chain["state"] for chain in chains] == [case.status for case in CASES]
    bogus = {case.zone for case in CASES if case.verdict == "bogus"}
    wait_until(lambda: reported(node, "dnssec_bogus") == bogus, "exactly the bogus zones are reported", 60)

    internet.remove_ds("right.com")
    wait_until(lambda: internet.verdict("right.com") == "insecure", "Unbound misses the DS record", 60)
    wait_until(lambda: check("right.com")["state"] == "insecure", "Aspen misses the DS record", 60)
    wait_until(lambda: reported(node, "dnssec_ds_lost") == {"right.com"}, "the loss is reported", 60)
