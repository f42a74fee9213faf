"""Tests that peers with a wrong cluster secret or a taken node ID are rejected, logged once and counted."""

import shutil

import pytest

from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def refusals(node: NodeProcess, code: str) -> int:
    return node.status_field("refusals", {}).get(code, 0)


@pytest.mark.parametrize("code", ["wrong_cookie", "node_id_claimed"])
def test_unauthorized_peer_is_rejected_logged_once_and_counted(request, cluster, tmp_path, code):
    victim = cluster.followers()[0]
    victim.kill()  # only the secret and the key now distinguish the stranger from the member
    others = cluster.running_nodes
    term = others[0].status()["term"]
    options = {"cookie": "e2e-another-cookie-entirely", "identity": victim.identity}
    stranger = NodeProcess(victim.node_id, tmp_path / "other", **(options if code == "wrong_cookie" else {}))
    stranger.peers = victim.peers
    request.addfinalizer(stranger.kill_all_processes)
    for _ in range(2):  # the second attempt is counted but not logged, to prevent log flooding
        stranger.kill_all_processes()
        before = {node: refusals(node, code) for node in others}
        stranger.start()
        for node, count in before.items():
            wait_until(
                lambda node=node, count=count: refusals(node, code) > count,
                f"{node} counts the rejection",
                30,
            )
    assert [sum(code in line for line in node.log().splitlines()) for node in others] == [1, 1]
    stranger.wait_responding()
    assert stranger.request("GET", "/readyz").status == 503
    packet = sign("while=knocking")
    assert others[0].put(packet).status == 204
    assert stranger.request("GET", packet.path).status == 503
    if code == "wrong_cookie":  # gossip requires the cluster secret
        peers = stranger.request("GET", "/v1/peers").json["peers"]
        assert all(peer["announced_ms_ago"] < 0 for peer in peers)
    assert others[0].status()["term"] == term


def restart_without_disk(node: NodeProcess, *, init: bool) -> None:
    """Restart the node with only its identity key left on disk."""
    node.kill()
    (node.data_dir / "current").unlink()
    for folder in node.data_dir.glob("state-*"):
        shutil.rmtree(folder)
    node.init = init
    node.start()


def test_member_with_a_lost_disk_cannot_fork_the_cluster(cluster):
    """With `--init` it bootstraps a new cluster, but the others reject it and it has no quorum alone."""
    first, *others = cluster.nodes
    # Make it the leader first. Its successor then has no record of its log position, whereas a continuing
    # leader would expect it to have the entries it acknowledged.
    if cluster.leader() is not first:
        assert first.request("POST", "/v1/cluster/transfer-leader", {"node_id": first.node_id}).status == 200
    wait_until(lambda: cluster.leader() is first, "the first node leads", timeout_s=30)
    packet = sign("kept=by the others")
    assert first.put(packet).status == 204
    cluster.wait_stored([packet])
    cluster_id = others[0].status()["cluster_id"]
    written = sign("meanwhile=yes")
    restart_without_disk(first, init=True)
    wait_until(lambda: refusals(others[0], "foreign_cluster"), "the other nodes reject it", timeout_s=30)
    first.wait_responding()
    assert (first.put(sign("into=nothing")).status, first.ready()) == (503, False)
    wait_until(lambda: others[0].put(written).status == 204, "the other nodes accept writes", timeout_s=30)
    # Without `--init`, it rejoins under its old key and catches up from the others.
    restart_without_disk(first, init=False)
    wait_settled(*cluster)
    cluster.wait_stored([packet, written])
    assert {node.status()["cluster_id"] for node in cluster} == {cluster_id}
