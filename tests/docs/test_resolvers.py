"""Runs Debian's Unbound, dnsmasq and systemd-resolved as docs/how-to/resolvers.md configures them.

The resolvers run under a real systemd. dnsmasq and systemd-resolved are installed only on that booted
machine, because their packages would take over the name resolution of the machine that runs the tests.
"""

import json
import subprocess
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.docs.internet import (
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    ROOT_ADDRESS,
    ROOT_HINTS,
    UPSTREAM_ADDRESS,
    start_internet,
)
from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import wait_settled
from tests.support.lab import machines
from tests.support.lab.lab import Lab
from tests.support.network_namespace import machine_network
from tests.support.packaging.booted import Machine, booted, install, skip_unless_systemd_boots
from tests.support.programs import require
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.root]

PAGE = "how-to/resolvers.md"
NODE_ADDRESSES = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
RESOLVER_ADDRESS = "192.0.2.10"
RESOLVER_IPV6_ADDRESS = "2001:db8::10"
STUB_ADDRESS = "127.0.0.53"
SERVICE_ADDRESS = "192.168.1.30"
PACKAGES = ("systemd-resolved", "dnsmasq", "dnsmasq-base")
DEPENDENCIES = ("libnetfilter-conntrack3", "libnfnetlink0", "netbase", "runit-helper")

ZONES = f"""
aspen zone create corp.example.com --ns ns1 --record 'ns1 A 192.0.2.1' --record 'git A 192.168.1.10' \\
  --record 'docs CNAME {OUTSIDE_NAME}.'
aspen zone create home.arpa --ns ns1.corp.example.com. --record 'nas A 192.168.1.20'
aspen zone create 1.168.192.in-addr.arpa --ns ns1.corp.example.com. --record '20 PTR nas.home.arpa.'
aspen view set resolvers --network {RESOLVER_ADDRESS}
"""
PACKET = sign("from=pkarr", more=("@ A 192.168.1.40",))
OUTSIDE_ALIAS = "docs.corp.example.com A"
ANSWERS = {
    "git.corp.example.com A": ["192.168.1.10"],
    "web.service.aspen.example.com A": [SERVICE_ADDRESS],
    "_web._tcp.service.aspen.example.com SRV": ["1 1 80 web-1.id.web.service.aspen.example.com."],
    f"{PACKET.z32}.aspen.example.com A": ["192.168.1.40"],
    "nas.home.arpa A": ["192.168.1.20"],
    "-x 192.168.1.20": ["nas.home.arpa."],
    OUTSIDE_ALIAS: [f"{OUTSIDE_NAME}.", OUTSIDE_ADDRESS],
    f"{OUTSIDE_NAME} A": [OUTSIDE_ADDRESS],
}


class Resolver(NamedTuple):
    unit: str
    address: str
    config_file: str


UNBOUND = Resolver("unbound", RESOLVER_ADDRESS, "/etc/unbound/unbound.conf.d/aspen.conf")
DNSMASQ = Resolver("dnsmasq", RESOLVER_ADDRESS, "/etc/dnsmasq.d/aspen.conf")
RESOLVED = Resolver("systemd-resolved", STUB_ADDRESS, "/etc/systemd/resolved.conf.d/aspen.conf")
ANCHORS = "/etc/dnssec-trust-anchors.d"
NODE_CONFIG = "/etc/aspen/aspen.toml"
SOCKET_OVERRIDE = "/etc/systemd/system/aspen-dns.socket.d/override.conf"
SINGLE_NODE = 'init = true\nprofile = "lan"\n'
ALL_ADDRESSES = f'{SINGLE_NODE}host = "::"\ndns_port = 53\n'


class ResolverLab(NamedTuple):
    server: machines.Machine
    """The machine of `node`, which has all three `NODE_ADDRESSES`."""
    resolver: Machine


def download_packages(folder: Path) -> None:
    folder.mkdir()
    command = ["apt-get", "download", *PACKAGES, *DEPENDENCIES]
    with machine_network():
        result = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    if result.returncode:
        pytest.skip(f"apt-get can't download the resolvers: {result.stderr}")


def start_aspen(server: machines.Machine) -> None:
    for address in NODE_ADDRESSES[1:]:
        server.run(f"ip address add {address}/24 dev eth0")
    node = server.host.node(1, init=True, ASPEN_DNS_SERVER_HOST="0.0.0.0")
    node.settings["ASPEN_DNS_SERVER_ORIGINS"] = "aspen.example.com"
    node.arguments = ["--dns-port", "53"]
    node.start()
    wait_settled(node)
    server.run(ZONES)
    instance = json.dumps({"addresses": [SERVICE_ADDRESS], "port": 80})
    headers = {"Content-Type": "application/json"}
    assert node.request("PUT", "/v1/services/web/web-1?ttl_ms=3600000", instance, headers).status < 300
    assert node.put(PACKET).status == 204


def dnsmasq_anchor(ds_record: str) -> str:
    owner, _class, _type, *fields = ds_record.split()
    return f"trust-anchor={owner},{','.join(fields)}\n"


def install_resolvers(machine: Machine, root_ds: str) -> None:
    """Install the resolvers, and make them trust the lab's root zone instead of the real one."""
    machine.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n")  # Don't start them yet.
    machine.do("chmod", "+x", "/usr/sbin/policy-rc.d")
    # The host's systemd may be a patch release behind the one that systemd-resolved asks for.
    machine.block("dpkg --install --force-depends-version --force-confnew --no-triggers /debs/*.deb")
    machine.do("ln", "-sf", "/run/systemd/resolve/stub-resolv.conf", "/etc/resolv.conf")
    machine.write("/etc/unbound/root.hints", ROOT_HINTS)
    machine.write(
        "/etc/unbound/unbound.conf.d/root-auto-trust-anchor-file.conf",
        f'server:\n trust-anchor: "{root_ds}"\n root-hints: root.hints\n private-address: 192.168.0.0/16\n',
    )
    machine.write("/usr/share/dnsmasq-base/trust-anchors.conf", dnsmasq_anchor(root_ds))
    machine.write(f"{ANCHORS}/root.positive", f"{root_ds}\n")
    # This stands in for DHCP. systemd-resolved remembers it across restarts.
    machine.systemctl("start systemd-resolved")
    machine.do("resolvectl", "dns", "eth0", UPSTREAM_ADDRESS)


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory):
    skip_unless_systemd_boots()
    require("apt-get", "knotd", "keymgr", "unbound", "dnssec-dsfromkey")
    work = tmp_path_factory.mktemp("resolvers")
    installed = work / "installed"
    install(installed)
    download_packages(installed / "debs")

    with closing(Lab(work / "lab")) as lab, ExitStack() as stack:
        lan = lab.network("eth0")
        root_ds = start_internet(lab.host("internet").plug(lan, f"{ROOT_ADDRESS}/24"), lan.name)
        server_host = lab.host("aspen").plug(lan, f"{NODE_ADDRESSES[0]}/24")
        server = stack.enter_context(closing(machines.Machine(server_host)))
        start_aspen(server)
        host = lab.host("resolver").plug(lan, f"{RESOLVER_ADDRESS}/24")
        host.ip(f"address add {RESOLVER_IPV6_ADDRESS}/64 dev eth0 nodad")
        server.host.ip("address add 2001:db8::1/64 dev eth0 nodad")
        resolver = stack.enter_context(booted(work, installed, host.path))
        install_resolvers(resolver, root_ds)
        resolver.write("/etc/aspen/aspen.env", "ASPEN_CLUSTER_SECRET=5d2c8e7a1b9f40368a7c6e5d4f3b2a10\n")
        yield ResolverLab(server, resolver)


@pytest.fixture
def resolver_lab(shared_lab):
    """Yield the lab, in which only systemd-resolved is running, with its default configuration."""
    yield shared_lab
    shared_lab.resolver.block(f"""
        systemctl stop unbound dnsmasq aspen-dns.socket aspen.service
        rm -rf /etc/systemd/resolved.conf.d {ANCHORS}/aspen.* {SOCKET_OVERRIDE}
        ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
        systemctl daemon-reload
        systemctl reset-failed
        systemctl restart systemd-resolved
    """)


def configure(machine: Machine, resolver: Resolver, config: str, commands: str) -> None:
    machine.write(resolver.config_file, config)
    assert SERVICE_ADDRESS in machine.block(commands)


def documented(resolver: Resolver) -> list[str]:
    """Return the configuration and the commands that the page gives for a resolver."""
    test = f"::test_{resolver.unit.replace('-', '_')}_resolves_every_name"
    return [block.code for block in blocks(ROOT / "docs" / PAGE) if test in block.what][:2]


def dig(machine: Machine, resolver: Resolver, query: str) -> str:
    return machine.do("dig", f"@{resolver.address}", *query.split())


def answers(machine: Machine, resolver: Resolver) -> dict[str, list[str]]:
    return {query: dig(machine, resolver, f"+short {query}").splitlines() for query in ANSWERS}


def is_validated(machine: Machine, resolver: Resolver, name: str) -> bool:
    response = dig(machine, resolver, f"+dnssec {name}")
    return "status: NOERROR" in response and " ad;" in response


def test_unbound_resolves_every_name(request, resolver_lab):
    config, commands, check = blocks_for(request)[PAGE]
    configure(resolver_lab.resolver, UNBOUND, config, commands)
    assert resolver_lab.server.run(check).split() == [SERVICE_ADDRESS, OUTSIDE_ADDRESS]
    assert answers(resolver_lab.resolver, UNBOUND) == ANSWERS
    assert is_validated(resolver_lab.resolver, UNBOUND, OUTSIDE_NAME)


def test_dnsmasq_resolves_every_name_but_outside_aliases(request, resolver_lab):
    configure(resolver_lab.resolver, DNSMASQ, *blocks_for(request)[PAGE])
    assert answers(resolver_lab.resolver, DNSMASQ) == ANSWERS | {OUTSIDE_ALIAS: [f"{OUTSIDE_NAME}."]}
    assert is_validated(resolver_lab.resolver, DNSMASQ, OUTSIDE_NAME)


def test_forwarding_completes_aliases_for_dnsmasq(request, resolver_lab):
    (turn_on,) = blocks_for(request)[PAGE]
    resolver_lab.server.run(turn_on)
    request.addfinalizer(partial(resolver_lab.server.run, "aspen config unset forward_for resolvers"))
    configure(resolver_lab.resolver, DNSMASQ, *documented(DNSMASQ))
    assert answers(resolver_lab.resolver, DNSMASQ) == ANSWERS


def test_systemd_resolved_resolves_every_name(request, resolver_lab):
    configure(resolver_lab.resolver, RESOLVED, *blocks_for(request)[PAGE])
    assert answers(resolver_lab.resolver, RESOLVED) == ANSWERS
    assert is_validated(resolver_lab.resolver, RESOLVED, OUTSIDE_NAME)
    assert OUTSIDE_ADDRESS in resolver_lab.resolver.do("getent", "ahostsv4", "docs.corp.example.com")


def test_private_zone_validates_with_a_trust_anchor(request, resolver_lab):
    (sign_zone,) = blocks_for(request)[PAGE]
    ds_record = resolver_lab.server.run(sign_zone).splitlines()[-1]
    machine = resolver_lab.resolver
    name = "git.corp.example.com"

    config, commands = documented(UNBOUND)
    config = config.replace('domain-insecure: "corp.example.com."', f'trust-anchor: "{ds_record}"')
    configure(machine, UNBOUND, config, commands)
    assert is_validated(machine, UNBOUND, name)
    machine.systemctl("stop unbound")

    config, commands = documented(DNSMASQ)
    configure(machine, DNSMASQ, config + dnsmasq_anchor(ds_record), commands)
    assert is_validated(machine, DNSMASQ, name)

    config, commands = documented(RESOLVED)
    machine.write(f"{ANCHORS}/aspen.positive", f"{ds_record}\n")
    configure(machine, RESOLVED, config, commands.replace(" corp.example.com ", " "))
    assert is_validated(machine, RESOLVED, name)


def assert_both_serve(resolver_lab: ResolverLab, *addresses: str) -> None:
    """Check that other machines reach the node on port 53, and that its machine still resolves names."""
    for address in addresses:
        for transport in ("+notcp", "+tcp"):
            assert (
                resolver_lab.server.run(f"dig @{address} {transport} +short version.bind CH TXT")
                == '"Aspen"\n'
            )
    assert OUTSIDE_ADDRESS in resolver_lab.resolver.do("getent", "ahostsv4", OUTSIDE_NAME)


def test_conflict_with_the_stub_names_the_remedies(resolver_lab):
    machine = resolver_lab.resolver
    machine.write(NODE_CONFIG, ALL_ADDRESSES)
    assert machine.run("systemctl", "start", "aspen.service").returncode != 0
    wait_until(lambda: "DNS can't bind" in machine.journal(), "the error is in the journal", 30, 0.1)
    machine.systemctl("stop aspen.service")  # Otherwise systemd keeps restarting it.
    report = machine.run("/usr/local/bin/aspen", "doctor", "--config", NODE_CONFIG).stderr
    for text in (machine.journal(), report):
        assert "DNSStubListener=no" in text
        assert "dns_server.host" in text
        assert "stop that process" not in text


def test_doctor_explains_a_failed_socket_unit(resolver_lab):
    machine = resolver_lab.resolver
    machine.write(NODE_CONFIG, SINGLE_NODE)
    assert machine.run("systemctl", "start", "aspen-dns.socket").returncode != 0
    report = machine.run("/usr/local/bin/aspen", "doctor", NODE_CONFIG).stderr
    assert "aspen-dns.socket has failed" in report
    assert "DNSStubListener=no" in report


def test_node_binds_its_addresses_beside_the_stub(request, resolver_lab):
    (settings,) = blocks_for(request)[PAGE]
    resolver_lab.resolver.write(NODE_CONFIG, SINGLE_NODE + settings)
    resolver_lab.resolver.systemctl("start aspen.service")
    assert_both_serve(resolver_lab, RESOLVER_ADDRESS, RESOLVER_IPV6_ADDRESS)


def test_socket_unit_works_beside_the_stub(request, resolver_lab):
    (override,) = blocks_for(request)[PAGE]
    resolver_lab.resolver.write(NODE_CONFIG, SINGLE_NODE)
    resolver_lab.resolver.write(SOCKET_OVERRIDE, override)
    resolver_lab.resolver.block("systemctl daemon-reload; systemctl start aspen-dns.socket aspen.service")
    assert_both_serve(resolver_lab, RESOLVER_ADDRESS, RESOLVER_IPV6_ADDRESS)


def test_node_binds_all_addresses_without_the_stub(request, resolver_lab):
    (turn_off_stub,) = blocks_for(request)[PAGE]
    resolver_lab.resolver.block(turn_off_stub)
    resolver_lab.resolver.write(NODE_CONFIG, ALL_ADDRESSES)
    resolver_lab.resolver.systemctl("start aspen.service")
    assert_both_serve(resolver_lab, RESOLVER_ADDRESS, RESOLVER_IPV6_ADDRESS)


def test_doctor_never_suggests_stopping_systemd(resolver_lab):
    machine = resolver_lab.resolver
    machine.write(NODE_CONFIG, ALL_ADDRESSES)
    machine.block("systemctl stop systemd-resolved; systemctl start aspen-dns.socket")
    report = machine.run("/usr/local/bin/aspen", "doctor", "--config", NODE_CONFIG).stderr
    assert "systemctl list-sockets" in report
    assert "stop that process" not in report
