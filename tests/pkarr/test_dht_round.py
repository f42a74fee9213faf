"""Tests that a round of DHT republication continues after a leader failover."""

import asyncio
import itertools
import json
import math

import pytest

from tests.support.e2e.cluster import running
from tests.support.pkarr import small_dht
from tests.support.state.signed_packets import packet, somebody
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def saved_position(node) -> str | None:
    return json.loads(node.tables()["settings"].get(b"dht/republish", b"{}")).get("after")


def republish_across_failover(tmp_path, dht: small_dht.Node) -> list[bytes]:
    """Return the keys. They start with the same byte, so they are due within 15 seconds."""
    owners = (somebody(number) for number in itertools.count())
    packets = [
        packet(by=owner) for owner in itertools.islice((o for o in owners if o.endpoint_id[0] == 0), 2)
    ]
    settings = {"ASPEN_DNS_SERVER_DHT_BOOTSTRAP_NODES": "{}:{}".format(*dht.address)}
    with running(tmp_path, 3, workers=0, settings=settings) as cluster:
        for each in packets:
            assert cluster.nodes[0].request("PUT", f"/pkarr/{each.z32}", each.payload).status == 204
        for node in cluster:
            node.kill()
            node.settings["ASPEN_DNS_SERVER_ENABLE_DHT_PUBLISH"] = "true"
        dht.ignores_lookups_after = 1  # The first leader can't finish, however slow this test is.
        cluster.restore()
        leader = cluster.leader()
        wait_until(lambda: saved_position(leader), "a position is saved", 30)
        leader.kill()
        dht.ignores_lookups_after = math.inf
        wait_until(lambda: len(set(dht.keys)) == len(packets), "all packets are republished", 60)
    return sorted(each.public_key for each in packets)


async def test_new_leader_continues_the_round(tmp_path):
    async with small_dht.running(small_dht.HOST) as (_, (dht,)):
        keys = await asyncio.to_thread(republish_across_failover, tmp_path, dht)
    assert dht.keys == keys
