"""Tests that members and a node outside the cluster discover each other by gossip."""

import json

import pytest

from aspen.peers.discovery.core.gossip import GOSSIP_NODE_TTL_MS
from tests.support.e2e.cluster import Cluster, NodeProcess, started
from tests.support.e2e.forked import run_aspen
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def peers_of(node: NodeProcess) -> dict:
    return {peer["endpoint_id"]: peer for peer in node.request("GET", "/v1/peers").json["peers"]}


def has_discovered_all(node: NodeProcess, everyone: list[NodeProcess]) -> bool:
    announced = {
        key for key, peer in peers_of(node).items() if 0 <= peer["announced_ms_ago"] <= GOSSIP_NODE_TTL_MS
    }
    return all(other.identity.z32 in announced for other in everyone if other is not node)


def test_gossip_spreads_from_one_known_peer(tmp_path):
    cluster = Cluster(tmp_path, 3)
    newcomer = NodeProcess(9, tmp_path / "newcomer")
    one, two, three = cluster
    newcomer.peers = [two.as_peer]
    everyone = [*cluster, newcomer]
    with newcomer, started(cluster):
        newcomer.wait_responding()
        wait_until(
            lambda: all(has_discovered_all(node, everyone) for node in everyone),
            "all nodes have discovered each other",
            60,
        )
        peers = peers_of(three)
        assert {key for key in peers if peers[key]["member"]} == {one.identity.z32, two.identity.z32}
        assert peers[one.identity.z32]["path"] == peers[two.identity.z32]["path"] == "direct"
        addresses = {each["address"] for each in peers[newcomer.identity.z32]["addresses"]}
        assert f"{newcomer.host}:{newcomer.quic_port}" in addresses
        result = run_aspen("peers", "--addr", three.addr, "--json", check=True)
        assert {peer["node_id"] for peer in json.loads(result.stdout)["peers"]} >= {1, 2}
