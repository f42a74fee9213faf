"""Clusters behind NATs and firewalls: through a relay, and directly wherever that is possible.

Most NATs here give every destination another port, so no node can be told where to knock.
"""

import time

import pytest

from aspen.limits import NET_DIAL_MS
from tests.support.e2e.processes import wait_until
from tests.support.lab.lab import HostNode, Network
from tests.support.lab.relayed import (
    NO_MDNS,
    QUIET,
    RELAYED,
    behind_nat,
    captured,
    found,
    meet,
    on_lan,
    put,
    start_relay,
)

pytestmark = pytest.mark.long


@pytest.fixture
def internet(lab):
    return lab.network("internet")


@pytest.fixture
def relay_host(lab, internet):
    return lab.host("relay").plug(internet, "203.0.113.10/24")


def drops(node: HostNode, what: str | None) -> None:
    """What the node's host lets not in from now on, without a word to the sender."""
    rules = f"table ip wall {{ chain in {{ type filter hook input priority 0; {what} drop; }}; }}"
    node.on.run("nft", "-f", "-", given=rules if what else "delete table ip wall")


def test_nodes_found_and_join_by_a_relay_that_sees_nothing_and_may_restart(lab, internet, relay_host):
    settings = RELAYED | {"ASPEN_IROH_RELAY_MODE": "custom"}
    nodes = [behind_nat(lab, i, internet).node(i, **settings) for i in (1, 2, 3)]
    one, two, newcomer = nodes
    with captured(relay_host) as packets:
        relay = start_relay(relay_host, one.cookie)
        found([one, two], located=[])
        newcomer.settings["ASPEN_TICKET"] = one.request("GET", "/cluster-ticket").json["ticket"]
        newcomer.start()
        newcomer.wait_ready(90)
        put(one, "secret-of-the-cluster", two, newcomer)
        for pair in ((one, two), (one, newcomer), (two, newcomer)):
            meet(*pair, "relay")
        shown = two.on.aspen("peers", "--addr", two.addr)
        assert shown.stdout.count(" relay ") == 2, shown

        relay.kill()
        relay.wait()
        start_relay(relay_host, one.cookie)
        for node in nodes:
            put(node, f"secret-of-node-{node.node_id}", *nodes)
    everything = b"\0".join(packets)
    assert all(node.identity.endpoint_id in everything for node in nodes)  # whom datagrams are for
    for secret in (one.cookie.encode(), b"secret-of-", *(node.identity.seed for node in nodes)):
        assert secret not in everything


def test_a_direct_path_is_taken_when_a_firewall_opens_and_left_when_it_closes(lab, internet, relay_host):
    one, two = (lab.host(f"h{i}").plug(internet, f"203.0.113.{i}/24").node(i, **RELAYED) for i in (1, 2))
    start_relay(relay_host, one.cookie)
    drops(one, "meta l4proto udp")
    found([one, two])
    meet(one, two, "relay")
    for node, what, path in ((one, None, "direct"), (two, "meta l4proto udp", "relay")):
        drops(node, what)
        meet(one, two, path)
        put(one, path, two)


def test_two_behind_nats_that_keep_their_ports_go_on_directly(lab, internet, relay_host):
    """The relay tells each where it sees its datagrams come from, gossip tells the other; both knock."""
    one, two = (behind_nat(lab, i, internet, random_ports=False).node(i, **RELAYED) for i in (1, 2))
    start_relay(relay_host, one.cookie)
    found([one, two], located=[])
    meet(one, two, "direct")
    put(two, "through-both-nats", one)


def test_a_public_node_is_the_relay_of_two_behind_nats_who_were_told_nothing_of_it(lab, internet):
    """By default they hear of its `/relay` by gossip; whom they reach directly, they don't use it for."""
    three = lab.host("public").plug(internet, "203.0.113.3/24").node(3, ASPEN_IROH_RELAY_SERVER="true")
    three.arguments = ["--http-addr", "203.0.113.3:8080", "--admin-addr", "127.0.0.1:8080"]
    one, two = (behind_nat(lab, i, internet).node(i, **NO_MDNS) for i in (1, 2))
    found([one, two, three], located=[three])
    for way in ((one, two, "relay"), (one, three, "direct"), (two, three, "direct")):
        meet(*way)
    put(two, "by-the-built-in-relay", one, three)


def test_multi_region_by_the_dns_and_the_relays_of_one_node_that_has_a_name(lab, internet):
    """As in docs/how-to/discovery.md. Node 1 is public: DNS server, pkarr relay and relay in one."""
    public, url = lab.host("public").plug(internet, "203.0.113.1/24"), "http://dns-node.example.com:8080"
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
    found([one, two, three], located=[])
    meet(two, three, "relay")
    wait_until(lambda: two.known_peers()[one.identity.z32]["path"] == "direct", "1 is reached directly", 60)
    packet = f"/pkarr/{three.identity.z32}"
    wait_until(lambda: public.http(8080, "GET", packet).status == 200, "node 3 has published itself", 60)


def test_a_learner_that_nobody_can_call_catches_up_when_it_hears_of_a_newer_membership(lab, internet):
    """Behind a NAT, after a start without a network: it doesn't call elections, so it would call nobody."""
    leader = lab.host("one").plug(internet, "203.0.113.1/24").node(1, **QUIET)
    gossiping = lab.host("two").plug(internet, "203.0.113.2/24").node(2, **NO_MDNS)
    learner, home = behind_nat(lab, 3, internet, random_ports=False).node(3, **NO_MDNS), Network("in3")
    learner.peers = [leader.as_peer, gossiping.as_peer]
    found([leader, gossiping])

    def add(node_id: int, key: str) -> None:
        peer = f"{node_id}@{key}@203.0.113.3:7300"
        done = leader.on.aspen("cluster", "add-learner", peer, "--addr", leader.addr)
        assert done.returncode == 0, done.stderr

    def members() -> set[int]:
        return {member["node_id"] for member in (learner.status() or {"members": []})["members"]}

    add(3, learner.identity.z32)
    learner.start()
    wait_until(lambda: members() == {1, 2, 3}, "the learner has been taken in", 60)
    learner.stop()
    learner.on.readdress(home, "10.0.0.4/24")  # what the NAT remembers of it is of no use any more
    learner.on.unplug(home)
    add(4, "y" * 52)
    learner.start()
    learner.wait_answers()
    time.sleep(1.5 * NET_DIAL_MS / 1_000)  # it dials in vain, which nothing shows
    learner.on.replug(home)
    wait_until(lambda: members() == {1, 2, 3, 4}, "the learner has caught up", 90)


def test_writes_go_on_while_tcp_is_blocked_and_use_it_again_afterwards(lab):
    def by_tcp() -> int:
        peers = [peer for node in nodes for peer in node.known_peers().values()]
        return sum(any(each["tcp"] for each in peer["connections"]) for peer in peers)

    nodes = on_lan(lab, lab.network("office"), 3)
    found(nodes)
    wait_until(lambda: by_tcp() == 6, "all reach each other by TCP")
    term = nodes[0].status()["term"]
    for node in nodes:
        drops(node, f"tcp dport {node.quic_port}")
    put(nodes[0], "by-quic")
    assert nodes[0].status()["term"] == term  # nobody missed the leader
    wait_until(lambda: by_tcp() == 2, "only the followers, who say nothing to each other, count on TCP")
    put(nodes[0], "by-quic-again", *nodes)
    for node in nodes:
        drops(node, None)
    wait_until(lambda: by_tcp() == 6, "all reach each other by TCP again", 60)
