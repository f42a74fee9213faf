"""Crosses the ways to join a cluster with the networks on which nodes meet."""

import socket
from contextlib import suppress
from itertools import permutations

import dns.message
import pytest

from tests.support.lab.lab import DNS_PORT, HostNode, Lab
from tests.support.lab.relayed import NO_MDNS, put
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

Site = dict[HostNode, str]
"""Two nodes that haven't started, each with the `host:port` at which the other can reach it."""


def lan(lab: Lab) -> Site:
    network = lab.network("lan")
    hosts = {i: lab.host(f"h{i}").plug(network, f"10.9.0.{i}/24") for i in (1, 2)}
    return {host.node(i, **NO_MDNS): f"10.9.0.{i}:7300" for i, host in hosts.items()}


def second_interface(lab: Lab) -> Site:
    """The machines share a network, but their default routes lead elsewhere."""
    site = lan(lab)
    for i, node in enumerate(site, 1):
        node.on.plug(lab.network(f"uplink{i}"), f"10.{i}.0.2/24", gateway=f"10.{i}.0.1")
    return site


def one_to_one_nat(lab: Lab) -> Site:
    internet = lab.network("internet")
    site = {}
    for i in (1, 2):
        private, public, gateway = f"10.{i}.0.2", f"203.0.113.{i}", f"10.{i}.0.1"
        cloud = lab.network(f"cloud{i}")
        router = lab.host(f"nat{i}").plug(cloud, f"{gateway}/24").plug(internet, f"{public}/24").forward()
        rules = f"""table ip nat {{
            chain in {{ type nat hook prerouting priority dstnat; ip daddr {public} dnat to {private}; }}
            chain out {{ type nat hook postrouting priority srcnat; ip saddr {private} snat to {public}; }}
        }}"""
        router.run("nft", "-f", "-", given=rules)
        node = lab.host(f"h{i}").plug(cloud, f"{private}/24", gateway=gateway).node(i, **NO_MDNS)
        node.arguments = ["--advertise-addr", public]
        site[node] = f"{public}:7300"
    return site


def ipv6_only(lab: Lab) -> Site:
    network = lab.network("lan")
    hosts = {i: lab.host(f"h{i}").plug(network, f"2001:db8:9::{i}/64") for i in (1, 2)}
    return {host.node(i, **NO_MDNS): f"[2001:db8:9::{i}]:7300" for i, host in hosts.items()}


def service_address(lab: Lab) -> Site:
    """`host` is each machine's second address, and the firewalls drop whatever comes from the first."""
    site = {}
    for node in lan(lab):
        node.bind = f"10.9.0.5{node.node_id}"
        node.on.ip(f"addr add {node.bind}/24 dev lan")
        rule = "type filter hook input priority 0; ip saddr 10.9.0.0/30 drop;"
        node.on.run("nft", "-f", "-", given=f"table ip wall {{ chain in {{ {rule} }}; }}")
        site[node] = f"{node.bind}:7300"
    return site


def start_alone(node: HostNode) -> None:
    node.init = True
    node.start()
    node.wait_ready()


def ticket(site: Site, *flags: str) -> None:
    first, second = site
    start_alone(first)
    printed = first.on.aspen("cluster", "ticket", "--addr", first.addr, *flags)
    assert printed.returncode == 0, printed
    second.settings["ASPEN_TICKET"] = printed.stdout.strip()
    second.start()


def signed_ticket(site: Site) -> None:
    _first, second = site
    second.cookie = ""
    ticket(site, "--signed")


def auto_cluster(site: Site) -> None:
    for node in site:
        node.settings |= {"ASPEN_AUTO_CLUSTER": "2", "ASPEN_IROH_BOOTSTRAP_NODES": ",".join(site.values())}
        node.start()


def as_peer(node: HostNode, site: Site) -> str:
    return f"{node.node_id}@{node.identity.z32}@{site[node]}"


def static_peers(site: Site) -> None:
    for node, other in permutations(site):
        node.peers = [as_peer(other, site)]
        node.init = node.node_id == 1
        node.start()


def add_learner(site: Site) -> None:
    first, second = site
    second.start()
    start_alone(first)
    second.wait_responding()
    added = first.on.aspen("cluster", "add-learner", as_peer(second, site), "--addr", first.addr)
    assert added.returncode == 0, added


def assert_connected(site: Site) -> None:
    """Both nodes accept writes, and replicate over TCP."""
    for node in site:
        node.wait_ready()
    for node, other in permutations(site):
        put(node, f"from-{node.node_id}", other)

    def uses_tcp(node: HostNode, other: HostNode) -> bool:
        return any(each["tcp"] for each in node.known_peers()[other.identity.z32]["connections"])

    wait_until(lambda: all(uses_tcp(*pair) for pair in permutations(site)), "the nodes use TCP")


def listed_addresses(node: HostNode) -> list[list[str]]:
    return sorted(member["addresses"] for member in node.status_field("members", ()))


def published_addresses(node: HostNode) -> set[str]:
    with node.on.open_socket(socket.SOCK_DGRAM) as sock, suppress(TimeoutError):
        sock.settimeout(5)
        query = dns.message.make_query("_aspen._udp.aspen.test", "TXT", use_edns=0)
        sock.sendto(query.to_wire(), ("127.0.0.1", DNS_PORT))
        answer = dns.message.from_wire(sock.recv(4_096)).answer
        texts = [text.decode() for rrset in answer for record in rrset for text in record.strings]
        return {text.removeprefix("addr=") for text in texts if text.startswith("addr=")}
    return set()


NETWORKS = [lan, second_interface, one_to_one_nat, ipv6_only, service_address]
WAYS = [ticket, signed_ticket, auto_cluster, static_peers, add_learner]
IN_CI = (one_to_one_nat, signed_ticket)


@pytest.mark.parametrize(
    ("network", "join"),
    [
        pytest.param(network, join, marks=() if (network, join) == IN_CI else pytest.mark.nightly)
        for network in NETWORKS
        for join in WAYS
    ],
)
def test_nodes_meet(lab, network, join):
    first, _second = site = network(lab)
    join(site)
    assert_connected(site)
    if network is not second_interface:  # There, the membership may have the default route's address.
        expected = [[address] for address in site.values()]
        wait_until(lambda: listed_addresses(first) == expected, f"the membership lists {expected}")


@pytest.mark.nightly
def test_public_records_omit_the_second_interface(lab):
    first, second = site = second_interface(lab)
    ticket(site)
    assert_connected(site)
    expected = {"10.1.0.2:7300", "10.2.0.2:7300"}
    wait_until(lambda: published_addresses(first) == published_addresses(second) == expected, f"{expected}")


@pytest.mark.nightly
def test_rfc8981_temporary_address_is_not_published(lab):
    node, _ = ipv6_only(lab)
    settings = "/proc/sys/net/ipv6/conf/lan"
    node.on.run("sh", "-c", f"echo 2 > {settings}/use_tempaddr; echo 0 > {settings}/accept_dad")
    node.on.ip("addr change 2001:db8:9::1/64 dev lan nodad mngtmpaddr")
    node.on.route("2001:db8:9::2")
    wait_until(
        lambda: "src 2001:db8:9::1 " not in node.on.run("ip", "route", "get", "2001:db8:1::1"),
        "the kernel prefers the temporary address",
    )
    start_alone(node)
    assert listed_addresses(node) == [["[2001:db8:9::1]:7300"]]
    wait_until(
        lambda: published_addresses(node) == {"[2001:db8:9::1]:7300"}, "the stable address is published"
    )


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("settings", "has_ipv6"),
    [
        ({}, False),
        ({"ASPEN_IROH_BOOTSTRAP_NODES": "10.9.0.2"}, False),
        ({"ASPEN_IROH_BOOTSTRAP_NODES": "2001:db8:9::2"}, True),
        ({"ASPEN_IROH_BOOTSTRAP_NODES": "six.example"}, True),
        ({"ASPEN_IROH_BOOTSTRAP_NODES": "2001:db8:9::2", "ASPEN_HOST": "0.0.0.0"}, False),
        ({"ASPEN_IROH_BOOTSTRAP_NODES": "2001:db8:9::2", "ASPEN_QUIC_HOST": "0.0.0.0"}, False),
    ],
)
def test_dual_stack_machine_listens_on_ipv6_only_if_needed(lab, settings, has_ipv6):
    node, _ = lan(lab)
    node.on.ip("addr add 2001:db8:9::1/64 dev lan nodad")
    node.on.set_hosts({"six.example": "2001:db8:9::2"})
    node.settings |= settings
    start_alone(node)
    listeners = {line.split()[4] for line in node.on.run("ss", "-6Hlntu").splitlines()}
    assert listeners == ({"*:7300"} if has_ipv6 else set())


@pytest.mark.nightly
def test_ipv6_ticket_makes_a_dual_stack_machine_listen_on_ipv6(lab):
    _first, second = site = ipv6_only(lab)
    second.on.ip("addr add 10.9.0.2/24 dev lan")
    ticket(site)
    assert_connected(site)
    second.stop()
    del second.settings["ASPEN_TICKET"]
    second.start()
    assert_connected(site)


@pytest.mark.nightly
def test_membership_follows_advertise_addr(lab):
    node, _ = second_interface(lab)
    record = node.data_dir / "own-addresses.json"
    for advertised in ("", "203.0.113.1", "ns1.example", ""):
        host = advertised or "10.1.0.2"
        node.settings["ASPEN_ADVERTISE_ADDR"] = advertised
        start_alone(node)
        wait_until(lambda host=host: record.exists() and host in record.read_text(), f"{host} is recorded")
        assert listed_addresses(node) == [[f"{host}:7300"]]
        node.stop()


@pytest.mark.nightly
def test_advertising_node_does_not_dial_itself_at_a_shared_bridge_address(lab):
    first, second = site = lan(lab)
    for node in site:
        node.on.route("10.9.0.254")
        node.on.plug(lab.network(f"docker{node.node_id}"), "172.17.0.1/16")
    second.settings["ASPEN_ADVERTISE_ADDR"] = site[second]
    ticket(site)
    assert_connected(site)
    known = second.known_peers()[first.identity.z32]["addresses"]
    assert [each["address"] for each in known] == [site[first]]


@pytest.mark.nightly
def test_own_name_on_loopback_is_not_a_failing_bootstrap_host(lab):
    node, _ = service_address(lab)
    node.on.set_hosts({"ns1.example": "127.0.1.1", "ns2.example": "10.9.0.52"})
    node.settings["ASPEN_IROH_BOOTSTRAP_NODES"] = "ns1.example,ns2.example"
    start_alone(node)

    def failures() -> str:
        return node.on.aspen("peers", "--addr", node.addr).stderr

    wait_until(lambda: "10.9.0.52:7300 (bootstrap): no answer" in failures(), "the other host is reported")
    assert "127.0.1.1" not in failures()
