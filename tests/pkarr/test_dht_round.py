"""Tests that a round of DHT republication continues after a leader failover."""

import asyncio
import json
import math

import pytest

from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import running
from tests.support.pkarr import small_dht
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PACKETS = 120


def saved_position(node) -> str | None:
    return json.loads(node.tables()["settings"].get(b"dht/republish", b"{}")).get("after")


def republish_across_failover(tmp_path, dht: small_dht.Node) -> None:
    settings = {"ASPEN_DNS_SERVER_DHT_BOOTSTRAP_NODES": "{}:{}".format(*dht.address)}
    with running(tmp_path, 3, workers=0, settings=settings) as cluster:
        for _ in range(PACKETS):
            assert cluster.nodes[0].put(sign("addr=192.0.2.1:1")).status == 204
        for node in cluster:
            node.kill()
            node.settings["ASPEN_DNS_SERVER_ENABLE_DHT_PUBLISH"] = "true"
            node.settings["ASPEN_DNS_SERVER_DHT_PUBLISH_PER_SEC"] = "40"
        dht.ignores_lookups_after = PACKETS // 2  # The first leader can't finish, however slow this test is.
        cluster.restore()
        leader = cluster.leader()
        wait_until(lambda: saved_position(leader), "a position is saved", 30)
        leader.kill()
        dht.ignores_lookups_after = math.inf
        wait_until(lambda: len(set(dht.keys)) == PACKETS, "all packets are republished", 60)


async def test_new_leader_finishes_the_round(tmp_path):
    async with small_dht.running(small_dht.HOST) as (_, (dht,)):
        await asyncio.to_thread(republish_across_failover, tmp_path, dht)
    assert dht.keys.count(min(dht.keys)) == 1
