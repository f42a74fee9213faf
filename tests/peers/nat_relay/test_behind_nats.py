"""Tests clusters behind NATs and firewalls, which use a NAT relay unless a direct path is possible.

Most NATs here are symmetric (a different port for each destination), so hole punching fails.
"""

import time

import pytest

from aspen.base.limits import NET_DIAL_MS
from tests.support.lab.lab import HostNode, Network
from tests.support.lab.relayed import (
    NO_MDNS,
    QUIET,
    RELAYED,
    behind_nat,
    bootstrap_cluster,
    captured,
    on_lan,
    put,
    start_relay,
    wait_for_path,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def internet(lab):
    return lab.network("internet")


@pytest.fixture
def relay_host(lab, internet):
    return lab.host("relay").plug(internet, "203.0.113.10/24")


def set_drop_rule(node: HostNode, match: str | None) -> None:
    """Silently drop inbound packets that match the nftables expression. None removes the rule."""
    rules = f"table ip wall {{ chain in {{ type filter hook input priority 0; {match} drop; }}; }}"
    node.on.run("nft", "-f", "-", given=rules if match else "delete table ip wall")


def test_cluster_forms_through_a_nat_relay_that_sees_no_plaintext(lab, internet, relay_host):
    settings = RELAYED | {"ASPEN_IROH_RELAY_MODE": "custom"}
    nodes = [behind_nat(lab, i, internet).node(i, **settings) for i in (1, 2, 3)]
    one, two, newcomer = nodes
    with captured(relay_host) as packets:
        relay = start_relay(relay_host, one.cookie)
        bootstrap_cluster([one, two], located=[])
        newcomer.settings["ASPEN_TICKET"] = one.request("GET", "/cluster-ticket").json["ticket"]
        newcomer.start()
        newcomer.wait_ready(90)
        put(one, "secret-of-the-cluster", two, newcomer)
        for pair in ((one, two), (one, newcomer), (two, newcomer)):
            wait_for_path(*pair, "relay")
        shown = two.on.aspen("peers", "--addr", two.addr)
        assert shown.stdout.split().count("relay") == 2, shown

        relay.kill()
        relay.wait()
        start_relay(relay_host, one.cookie)
        for node in nodes:
            put(node, f"secret-of-node-{node.node_id}", *nodes)
    everything = b"\0".join(packets)
    # Datagrams are addressed by endpoint ID.
    assert all(node.identity.endpoint_id in everything for node in nodes)
    for secret in (one.cookie.encode(), b"secret-of-", *(node.identity.seed for node in nodes)):
        assert secret not in everything


@pytest.mark.nightly
def test_path_switches_between_direct_and_relayed_with_the_firewall(lab, internet, relay_host):
    one, two = (lab.host(f"h{i}").plug(internet, f"203.0.113.{i}/24").node(i, **RELAYED) for i in (1, 2))
    start_relay(relay_host, one.cookie)
    set_drop_rule(one, "meta l4proto udp")
    bootstrap_cluster([one, two])
    wait_for_path(one, two, "relay")
    for node, match, path in ((one, None, "direct"), (two, "meta l4proto udp", "relay")):
        set_drop_rule(node, match)
        wait_for_path(one, two, path)
        put(one, path, two)


@pytest.mark.nightly
def test_hole_punching_through_port_preserving_nats(lab, internet, relay_host):
    """Each node learns its public address from the NAT relay and gossips it, then both dial."""
    one, two = (behind_nat(lab, i, internet, random_ports=False).node(i, **RELAYED) for i in (1, 2))
    start_relay(relay_host, one.cookie)
    bootstrap_cluster([one, two], located=[])
    wait_for_path(one, two, "direct")
    put(two, "through-both-nats", one)


@pytest.mark.nightly
def test_public_node_is_discovered_as_nat_relay(lab, internet):
    """Nodes learn of its `/relay` by gossip, and use it only for peers that they cannot reach directly."""
    three = lab.host("public").plug(internet, "203.0.113.3/24").node(3, ASPEN_IROH_RELAY_SERVER="true")
    three.arguments = ["--http-addr", "203.0.113.3:8080", "--admin-addr", "127.0.0.1:8080"]
    one, two = (behind_nat(lab, i, internet).node(i, **NO_MDNS) for i in (1, 2))
    bootstrap_cluster([one, two, three], located=[three])
    for expected_path in ((one, two, "relay"), (one, three, "direct"), (two, three, "direct")):
        wait_for_path(*expected_path)
    put(two, "by-the-built-in-relay", one, three)


@pytest.mark.nightly
def test_multi_region_discovery_through_one_public_node(lab, internet):
    """As in docs/how-to/discovery.md, node 1 is the public DNS server, pkarr relay and NAT relay."""
    public = lab.host("public").plug(internet, "203.0.113.1/24")
    url = "http://dns-node.example.com:8080"
    settings = NO_MDNS | {
        "ASPEN_IROH_ENABLE_DNS_DISCOVERY": "true",
        "ASPEN_IROH_DNS_DISCOVERY_URL": "dns://dns-node.example.com:5300",
        "ASPEN_IROH_DNS_DISCOVERY_ORIGIN": "cluster.example.com",
        "ASPEN_IROH_ENABLE_PKARR": "true",
        "ASPEN_IROH_ENABLE_PKARR_DHT": "false",
        "ASPEN_IROH_PKARR_RELAY_URL": url,
        "ASPEN_IROH_RELAY_URL": url,
    }
    one = public.node(1, **settings, ASPEN_IROH_RELAY_SERVER="true", ASPEN_IROH_RELAY_SERVER_URL=url)
    one.settings |= {"ASPEN_DNS_SERVER_HOST": "0.0.0.0", "ASPEN_DNS_SERVER_ORIGIN": "cluster.example.com"}
    one.settings |= {"ASPEN_HTTP_ADDR": "0.0.0.0:8080", "ASPEN_ADMIN_ADDR": "127.0.0.1:8081"}
    one.http_port = 8081
    two, three = (behind_nat(lab, i, internet).node(i, **settings) for i in (2, 3))
    for node in (one, two, three):
        node.on.set_hosts({"dns-node.example.com": public.address})
    bootstrap_cluster([one, two, three], located=[])
    wait_for_path(two, three, "relay")
    wait_until(
        lambda: two.known_peers()[one.identity.z32]["path"] == "direct", "node 1 is reached directly", 60
    )
    packet = f"/pkarr/{three.identity.z32}"
    wait_until(lambda: public.http(8080, "GET", packet).status == 200, "node 3 has published itself", 60)


@pytest.mark.nightly
def test_learner_behind_a_nat_catches_up_on_a_newer_membership(lab, internet):
    """The learner starts without a network. It never campaigns, so only gossip makes it dial again."""
    leader = lab.host("one").plug(internet, "203.0.113.1/24").node(1, **QUIET)
    gossiping = lab.host("two").plug(internet, "203.0.113.2/24").node(2, **NO_MDNS)
    learner = behind_nat(lab, 3, internet, random_ports=False).node(3, **NO_MDNS)
    home = Network("in3")
    learner.peers = [leader.as_peer, gossiping.as_peer]
    bootstrap_cluster([leader, gossiping])

    def add(node_id: int, key: str) -> None:
        peer = f"{node_id}@{key}@203.0.113.3:7300"
        done = leader.on.aspen("cluster", "add-learner", peer, "--addr", leader.addr)
        assert done.returncode == 0, done.stderr

    def members() -> set[int]:
        return {member["node_id"] for member in (learner.status() or {"members": []})["members"]}

    add(3, learner.identity.z32)
    learner.start()
    wait_until(lambda: members() == {1, 2, 3}, "the learner has joined", 60)
    learner.stop()
    learner.on.readdress(home, "10.0.0.4/24")  # invalidates the NAT's existing mapping
    learner.on.unplug(home)
    add(4, "y" * 52)
    learner.start()
    learner.wait_responding()
    time.sleep(1.5 * NET_DIAL_MS / 1_000)  # wait for its dial to fail, which is not observable
    learner.on.replug(home)
    wait_until(lambda: members() == {1, 2, 3, 4}, "the learner has caught up", 90)


@pytest.mark.nightly
def test_writes_fall_back_to_quic_while_tcp_is_blocked(lab):
    def by_tcp() -> int:
        peers = [peer for node in nodes for peer in node.known_peers().values()]
        return sum(any(each["tcp"] for each in peer["connections"]) for peer in peers)

    nodes = on_lan(lab, lab.network("office"), 3)
    bootstrap_cluster(nodes)
    wait_until(lambda: by_tcp() == 6, "all reach each other by TCP")
    term = nodes[0].status()["term"]
    for node in nodes:
        set_drop_rule(node, f"tcp dport {node.quic_port}")
    put(nodes[0], "by-quic")
    assert nodes[0].status()["term"] == term  # no election took place
    wait_until(lambda: by_tcp() == 0, "no link uses TCP")  # Followers poll each other too.
    put(nodes[0], "by-quic-again", *nodes)
    for node in nodes:
        set_drop_rule(node, None)
    wait_until(lambda: by_tcp() == 6, "all reach each other by TCP again", 60)
