"""A new cluster starts below the base level. Its first write waits until it has risen."""

import asyncio

import pytest

from aspen.state.level import BASE_LEVEL, FIRST_LEVEL, cluster_level
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import Cluster
from tests.support.node_handle import NodeHandle
from tests.support.real_node import real_node

pytestmark = pytest.mark.both_loops

ZONE = {"name": "a.test", "nameservers": ["ns.example."]}
COMMENTED = {"name": "www", "type": "A", "ttl": 60, "data": ["192.0.2.1"], "comments": [{"content": "web"}]}
PACKET = sign("number=1")


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("PUT", "/v1/views/lan", {"networks": ["10.0.0.0/8"]}, 200),
        ("POST", "/v1/zones", ZONE | {"records": [COMMENTED]}, 201),
        ("PUT", PACKET.path, PACKET.payload, 204),
        ("POST", "/v1/dry-run/zones", ZONE | {"records": [COMMENTED]}, 200),
        ("POST", "/v1/zones/aspen.test/dnssec", {}, 200),
    ],
    ids=["view", "zone", "packet", "dry run", "signing"],
)
async def test_first_request_waits_for_the_level(tmp_path, monkeypatch, method, path, body, status):
    async def never(_updater):
        await asyncio.Event().wait()

    monkeypatch.setattr("aspen.cluster.level.MemberSettingsUpdater.run_forever", never)
    async with real_node(tmp_path, settle=False, dns={"origins": ("aspen.test",)}) as node:
        assert cluster_level(node.settings) == FIRST_LEVEL
        answer = await NodeHandle(node).send(method, path, body)
        assert answer.status == status, answer.body


def test_member_that_never_starts_does_not_prevent_writes(tmp_path):
    first, second, _ = Cluster(tmp_path, 3, workers=0)
    with first, second:
        for node in (first, second):
            node.wait_ready()
            assert node.status_field("feature_level") == BASE_LEVEL
            assert node.request("PUT", "/v1/kv/key", b"value").status == 200
