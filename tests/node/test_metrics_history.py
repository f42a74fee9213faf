"""The samples that a node keeps for the dashboard's charts."""

import pytest

from tests.support.http.node_helpers import set_keys
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops


async def test_node_keeps_only_the_latest_samples(nodes):
    node = await nodes.start(METRICS_HISTORY_INTERVAL_MS=5, METRICS_HISTORY_SAMPLES=3)
    await set_keys(node, key=b"value")
    written = node.node.proposer.freshness().applied_index

    def starts_after_the_write(history) -> bool:
        position = [series["name"] for series in history["series"]].index("aspen_raft_applied_index")
        return history["samples"][0]["values"][position] >= written

    history = await eventually(
        lambda: node.get_json("/v1/metrics/history"),
        "older samples are dropped",
        until=starts_after_the_write,
    )
    assert len(history["samples"]) == 3
