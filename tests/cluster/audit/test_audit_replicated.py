"""The audit log and the replication lag in a real cluster whose members and leader change."""

import pytest

from tests.support.e2e.cluster import running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def failed_over(tmp_path_factory):
    """Yield a cluster in which a token was created before the leader was killed, and that former leader."""
    with running(tmp_path_factory.mktemp("audit"), 3, workers=0) as cluster:
        for node in cluster:
            wait_until(lambda node=node: node.request("GET", "/v1/audit").status == 200, "the log is enabled")
        former_leader = cluster.leader()
        assert former_leader.request("PUT", "/v1/tokens/deploy", {"read": ["cluster"]}).status == 201
        former_leader.kill()
        cluster.leader()
        yield cluster, former_leader


def entries(node, query: str = "") -> list[dict]:
    return wait_until(
        lambda: node.request("GET", f"/v1/audit?{query}").json.get("entries"), "there are entries"
    )


def test_log_survives_the_leader(failed_over):
    cluster, _ = failed_over
    first, second = map(entries, cluster.running_nodes)
    assert first == second
    assert first[0]["summary"] == "token deploy created"


def test_lag_of_a_dead_leader_is_unknown(failed_over):
    cluster, former_leader = failed_over
    metrics = cluster.leader().request("GET", "/metrics").body.decode()
    assert f'aspen_raft_peer_inflight_messages{{peer="{former_leader.node_id}"}}' in metrics
    assert f'aspen_raft_peer_lag_entries{{peer="{former_leader.node_id}"}}' not in metrics
    assert f'aspen_raft_peer_match_index{{peer="{former_leader.node_id}"}}' not in metrics


def test_membership_changes_name_their_author(failed_over):
    cluster, former_leader = failed_over
    leader = cluster.leader()
    [follower] = [node for node in cluster.running_nodes if node is not leader]
    assert follower.request("POST", "/v1/cluster/remove", {"node_id": former_leader.node_id}).status == 200
    assert leader.request("POST", "/v1/cluster/transfer-leader", {"node_id": follower.node_id}).status == 200
    assert leader.request("POST", "/v1/cluster/remove", {"node_id": leader.node_id}).status == 200
    assert [entry["summary"] for entry in entries(follower, "kind=member&by=this+machine")] == [
        f"removal of node {leader.node_id} requested",
        f"node {follower.node_id} made leader",
        f"node {former_leader.node_id} removed",
    ]


def test_leader_records_a_node_that_removed_itself(tmp_path):
    with running(tmp_path, 2, workers=0) as cluster:
        [follower] = cluster.followers()
        leader = cluster.leader()
        entries(leader, "kind=member")
        assert follower.request("POST", "/v1/cluster/remove", {"node_id": follower.node_id}).status == 200
        [removal] = entries(leader, "by=unknown")
        assert removal["summary"] == f"node {follower.node_id} removed"
