"""Tests that a mistaken `aspen cluster recover` cannot take the cluster from a surviving majority."""

import pytest

from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.cluster import running
from tests.support.e2e.forked import with_limits
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def recover(node, **expected) -> None:
    aspen("cluster", "recover", "--data-dir", node.data_dir, "--accept-loss", **expected)


def test_recover_is_rejected_while_a_majority_is_reachable(tmp_path):
    with running(tmp_path, 3, workers=0) as cluster:
        cluster.wait_caught_up()
        node = cluster.followers()[0]
        node.stop()
        recover(node, code=Exit.FAILED, says="the majority is not lost")
        cluster.restore()
        assert len(node.roles()) == 3


@pytest.fixture
def split(tmp_path):
    """Yield two members with one write. The third was recovered while it could not reach them."""
    short_timeouts = with_limits(NODE_REMOVED_MS=1, SERVICE_STATUS_MS=20)
    with running(tmp_path, 3, workers=0, enter=short_timeouts) as cluster:
        cluster.wait_caught_up()
        recovered = cluster.followers()[0]
        recovered.stop()
        one, two = cluster.running_nodes
        with one.paused(), two.paused():
            recover(recovered)
        cluster.nodes.remove(recovered)
        wait_until(lambda: one.request("PUT", "/v1/kv/kept", b"1").status == 200, "a write succeeds")
        with recovered:
            recovered.wait_ready()
            yield cluster


def test_a_majority_outlasts_a_leader_outage(split):
    leader = split.leader()
    [follower] = split.followers()
    leader.stop()
    wait_until(lambda: "member_recovered_elsewhere" in follower.log(), "the follower learns of the recovery")
    split.restore()
    assert "this node was removed" not in follower.log()
    assert follower.read("kept") == (200, b"1")


def test_a_majority_resumes_when_its_members_return_one_by_one(split):
    first, second = split.nodes
    first.stop()
    second.stop()
    first.start()
    first.wait_removed()
    second.start()
    split.wait_ready()
    assert first.read("kept") == (200, b"1")
