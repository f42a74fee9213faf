"""Tests that three nodes evict a flood of packets identically, regardless of the leader and the
entry node.
"""

import pytest

from aspen.state.level import CLUSTER_SETTING, LEVEL
from tests.support.e2e.clients import Published, sign
from tests.support.e2e.cluster import NodeProcess, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MAX_PACKETS = 40
SETTINGS = {
    "ASPEN_PKARR_MAX_PACKETS": str(MAX_PACKETS),
    "ASPEN_PKARR_PUTS_PER_ADDRESS": "0",
    "ASPEN_TRUSTED_PROXIES": "127.0.0.1",
}


def publish(node: NodeProcess, address: str) -> Published:
    packet = sign("text")
    answer = node.request("PUT", packet.path, packet.payload, {"X-Forwarded-For": address})
    assert answer.status == 204
    return packet


def has_level(node: NodeProcess) -> bool:
    return node.tables()["settings"].get(CLUSTER_SETTING.encode()) == b"%d" % LEVEL


def test_new_leader_evicts_an_earlier_flood(tmp_path):
    with running(tmp_path, 3, settings=SETTINGS) as cluster:
        cluster.wait_each(has_level, "has the current level")
        leader = cluster.leader()
        users = [publish(leader, f"10.0.{number}.1") for number in range(10)]
        flood = [publish(leader, f"2001:db8:f:{number:x}::1") for number in range(MAX_PACKETS)]
        leader.kill()
        cluster.leader()
        cluster.restore()
        for node in cluster:
            users += [publish(node, f"10.{node.node_id}.{number}.1") for number in range(4)]
        cluster.wait_each(lambda node: len(node.tables()["packets"]) == MAX_PACKETS, "is at the packet limit")
        cluster.wait_stored(users)
        wait_until(lambda: not leader.resolves(flood[-1]), "DNS has dropped the evicted packet")
        cluster.wait_same_state()
