"""Tests peer discovery on a LAN, including after address changes, as in docs/how-to/discovery.md."""

import socket

import pytest

from aspen.base.z32 import decode_key
from aspen.identity import ClusterSecret
from aspen.peers.discovery.core.gossip import TOPIC_CONTEXT
from tests.support.lab.relayed import (
    NO_MDNS,
    QUIET,
    bootstrap_cluster,
    captured,
    has_stored_text,
    on_lan,
    put,
    wait_cluster_healthy,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def lan(lab):
    return lab.network("lan")


def test_rfc6762_6_2_mdns_announces_the_address_of_each_link(lab, lan):
    office = lab.network("office")
    gateway = lab.host("gateway").plug(lan, "10.9.0.254/24")
    multihomed, two = on_lan(lab, lan, 2, gateway.address)
    multihomed.on.plug(office, "10.8.0.1/24")
    three = lab.host("three").plug(office, "10.8.0.3/24").node(3)
    with captured(gateway) as frames:
        for node in lab.nodes:
            node.start()
        for node in lab.nodes:
            node.wait_responding()
        wait_until(
            lambda: multihomed.hears(two, three) and two.hears(multihomed),
            "the nodes discover each other",
            60,
        )
        for other, address in ((two, "10.9.0.1:7300"), (three, "10.8.0.1:7300")):
            wait_until(
                lambda other=other: "mdns" in other.sources(multihomed), f"{other} finds {multihomed}", 60
            )
            known = other.known_peers()[multihomed.identity.z32]
            assert {each["address"] for each in known["addresses"] if "mdns" in each["sources"]} == {address}
            assert known["path"] == "direct"
    assert any(b"_aspen" in frame for frame in frames)  # multicast reaches the whole link
    for secret in (two.cookie.encode(), ClusterSecret(two.cookie).derive(TOPIC_CONTEXT)):
        assert not any(secret in frame or secret.hex().encode() in frame for frame in frames)


@pytest.mark.nightly
def test_same_machine_manual_peers_on_loopback(lab):
    """The machine has no network interface other than loopback."""
    machine = lab.host("machine")
    machine.addresses["lo"] = "127.0.0.1"
    nodes = [machine.node(i, **QUIET) for i in (1, 2)]
    for node in nodes:
        node.quic_port, node.http_port, node.dns_port = (first + node.node_id for first in (7300, 8080, 5300))
        node.arguments = ["--host", "127.0.0.1", "--quic-port", str(node.quic_port)]
        node.arguments += ["--http-addr", f"127.0.0.1:{node.http_port}", "--dns-port", str(node.dns_port)]
    bootstrap_cluster(nodes)


def test_air_gapped_cluster_sends_nothing_outside_the_lan(lab, lan):
    """The gateway sees no DNS, NAT relay or multicast traffic."""
    gateway = lab.host("gateway").plug(lan, "10.9.0.254/24")
    nodes = on_lan(lab, lan, 2, gateway.address, **QUIET, ASPEN_IROH_RELAY_MODE="disabled")
    for node in nodes:
        node.on.set_resolver(gateway.address)
    with captured(gateway) as frames:
        bootstrap_cluster(nodes)
    destinations = {socket.inet_ntoa(frame[30:34]) for frame in frames if frame[12:14] == b"\x08\x00"}  # IPv4
    assert destinations <= {node.on.address for node in nodes}


@pytest.mark.nightly
def test_auto_cluster_forms_adds_a_learner_and_survives_a_full_restart(lab, lan):
    def roles(node) -> list[str]:
        return sorted(member["role"] for member in (node.status() or {"members": []})["members"])

    def identities() -> list[tuple]:
        return sorted((s["node_id"], s["cluster_id"], s["endpoint_id"]) for s in (n.status() for n in nodes))

    nodes = on_lan(lab, lan, 4)
    for node in nodes:
        node.arguments = ["--auto-cluster", "3"]
        node.has_explicit_id = False
        node.start()
    wait_until(
        lambda: all(roles(node) == ["learner", *["voter"] * 3] for node in nodes),
        "all nodes list all members",
        120,
    )
    before = identities()
    node_ids, cluster_ids, keys = zip(*before, strict=True)
    assert (node_ids, len(set(cluster_ids))) == ((1, 2, 3, 4), 1)
    assert list(keys[:3]) == sorted(keys[:3], key=decode_key)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    wait_cluster_healthy(nodes)
    assert identities() == before


@pytest.mark.nightly
def test_containers_are_recreated_with_new_addresses(lab, lan):
    """The platform keeps host names current. There is no multicast, and no address is configured."""
    names = {f"aspen-{i}.aspen": f"10.9.0.{i + 1}" for i in range(3)}
    nodes = on_lan(lab, lan, 3, **NO_MDNS, ASPEN_IROH_BOOTSTRAP_NODES=",".join(names))
    for node in nodes:
        node.on.set_hosts(names)
    bootstrap_cluster(nodes, located=[])
    moved = nodes[2]  # a pod is evicted and rescheduled with its volume
    moved.kill()
    moved.on.readdress(lan, "10.9.0.77/24")
    for node in nodes:
        node.on.set_hosts(names | {"aspen-2.aspen": "10.9.0.77"})
    moved.start()
    wait_cluster_healthy(nodes)
    wait_until(
        lambda: moved.connected_at(nodes[0]) == {"10.9.0.77:7300"},
        "the node is reached at its new address",
        60,
    )


@pytest.mark.nightly
def test_cluster_reconnects_after_address_changes(lab, lan):
    nodes = on_lan(lab, lan, 3, **QUIET)
    bootstrap_cluster(nodes)
    put(nodes[0], "before")
    for node in nodes:
        node.on.readdress(lan, f"10.9.0.{node.node_id + 100}/24")
        for other in set(nodes) - {node}:
            wait_until(
                lambda n=node, o=other: f"{n.on.address}:7300" in n.connected_at(o), f"{node} is found", 60
            )
        wait_cluster_healthy(nodes)

    name = "one.cluster.test"  # kept current externally; each round enables only one mechanism
    by_dns = {"ASPEN_IROH_ENABLE_DNS_DISCOVERY": "true", "ASPEN_IROH_DNS_DISCOVERY_URL": f"dns://{name}:5300"}
    mechanisms = (
        {},  # no move: nodes use remembered addresses, since the membership has the original ones
        {"ASPEN_IROH_ENABLE_MDNS": "true"},
        by_dns | {"ASPEN_DNS_SERVER_HOST": "0.0.0.0"},
        {"ASPEN_IROH_BOOTSTRAP_NODES": name, "ASPEN_IROH_ENABLE_GOSSIP": "true"},
    )
    for step, settings in enumerate(mechanisms):
        for node in nodes:
            node.stop()
        for node in nodes:
            node.peers = []
            node.init = False
            node.settings = QUIET | settings
            node.on.readdress(lan, f"10.9.{step}.{node.node_id + 100}/24")
            node.on.set_hosts({name: nodes[0].on.address})
            node.start()
        wait_cluster_healthy(nodes)
        assert all(has_stored_text(node, "before") for node in nodes), settings
