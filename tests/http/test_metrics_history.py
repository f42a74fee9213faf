"""The samples that a node keeps for the dashboard's charts."""

import asyncio


async def test_node_keeps_only_the_latest_samples(nodes):
    node = await nodes.start(METRICS_HISTORY_INTERVAL_MS=5, METRICS_HISTORY_SAMPLES=3)
    await node.set(key=b"value")
    written = node.inside.proposer.freshness().applied_index
    async with asyncio.timeout(30):
        while True:
            history = (await node.get("/v1/metrics/history")).json
            position = [series["name"] for series in history["series"]].index("aspen_raft_applied_index")
            if history["samples"][0]["values"][position] >= written:
                break
    assert len(history["samples"]) == 3
