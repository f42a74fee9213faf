"""The samples that a node keeps for the dashboard's charts."""

import asyncio

from tests.support.http.node_helpers import set_keys


async def test_node_keeps_only_the_latest_samples(nodes):
    node = await nodes.start(METRICS_HISTORY_INTERVAL_MS=5, METRICS_HISTORY_SAMPLES=3)
    await set_keys(node, key=b"value")
    written = node.node.proposer.freshness().applied_index
    async with asyncio.timeout(30):
        while True:
            history = (await node.get("/v1/metrics/history")).json
            position = [series["name"] for series in history["series"]].index("aspen_raft_applied_index")
            if history["samples"][0]["values"][position] >= written:
                break
    assert len(history["samples"]) == 3
