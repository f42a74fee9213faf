"""What happens to a cluster whose release is older than the previous one (docs/how-to/upgrade.md)."""

import pytest

from aspen.state.level import BASE_LEVEL
from tests.support.e2e.cluster import Cluster, started, wait_settled
from tests.support.e2e.forked import run_aspen
from tests.support.releases import last_release_below, releases_with
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

RELEASE = last_release_below(BASE_LEVEL)
NEXT_RELEASE = releases_with(level=BASE_LEVEL)[0]
ZONE_FILE = b"$TTL 300\n@ SOA ns1 host 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, 3)
    for node in cluster:
        node.tree = RELEASE.tree()
    with started(cluster):
        wait_settled(*cluster)
        assert cluster.node(1).request("POST", "/v1/zones/old.example/import", ZONE_FILE).status == 200
        cluster.wait_caught_up()
        yield cluster


def restart(node, tree=None):
    assert node.stop() == 0
    node.tree = tree
    node.start()
    node.wait_responding()


def write(node):
    return node.request("PUT", "/v1/kv/key", b"value", timeout_s=20)


def wait_writable(*nodes):
    for node in nodes:
        node.wait_ready()
        assert write(node).status == 200
        assert node.dig("ns1.old.example", "A").answer


def assert_read_only(node, old_nodes):
    def names_old_members():
        problems = node.request("GET", "/v1/problems").json["problems"]
        summary = "".join(each["summary"] for each in problems if each["code"] == "level_too_low")
        return {each for each in (1, 2, 3) if f"node {each} (" in summary} == {n.node_id for n in old_nodes}

    wait_until(names_old_members, f"{node} names the members to upgrade")
    refused = run_aspen("kv", "set", "key", "value", "--addr", node.addr)
    assert refused.returncode == 4
    assert f"at feature level {RELEASE.level}, but needs level {BASE_LEVEL}: upgrade node" in refused.stderr
    assert f"at feature level {RELEASE.level}" in run_aspen("cluster", "status", "--addr", node.addr).stderr
    assert [node.probe(path).status for path in ("/readyz", "/readyz?for=dns")] == [503, 200]
    assert node.dig("ns1.old.example", "A").answer
    assert node.request("GET", "/v1/zones/old.example").status == 200


@pytest.mark.nightly
def test_node_by_node_stops_writes_on_upgraded_nodes_until_the_last_one(cluster):
    first, second, third = cluster
    restart(first)
    assert_read_only(first, [second, third])
    assert write(second).status == 200

    restart(first, RELEASE.tree())  # The way back is still open.
    wait_writable(first)

    restart(first)
    restart(second)
    assert_read_only(second, [third])

    assert third.stop() == 0
    wait_writable(first, second)
    third.start()
    third.wait_responding()
    wait_until(lambda: "too old" in run_aspen("problems", "--addr", first.addr).stdout, "it is reported")

    restart(third)
    wait_writable(*cluster)
    cluster.wait_same_state()


def test_all_at_once_needs_only_a_majority(cluster):
    """One member has already been upgraded to the next release, which hasn't raised the level."""
    first, second, third = cluster
    restart(first, NEXT_RELEASE.tree())
    wait_writable(first)
    assert first.status_field("feature_level") == RELEASE.level

    for node in cluster:
        assert node.stop() == 0
        node.tree = None
    first.start()
    second.start()
    wait_writable(first, second)
    third.start()
    wait_writable(third)
    cluster.wait_same_state()


@pytest.mark.nightly
def test_upgraded_leader_raises_the_level_that_a_dead_member_has_held_back(cluster):
    first, second, dead = cluster
    assert dead.stop() == 0
    for node in (first, second):
        restart(node, NEXT_RELEASE.tree())
        wait_writable(first, second)
    assert first.status_field("feature_level") == RELEASE.level

    restart(first)
    leader = cluster.leader()
    if leader is not first:
        assert write(first).json["error"] == "level_too_low"
        leader.cli_json("cluster", "transfer-leader", str(first.node_id))
    wait_writable(first, second)
