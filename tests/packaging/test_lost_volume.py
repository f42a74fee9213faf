"""Runs the manifest's readiness probe and preStop hook against in-process nodes that lose their data."""

import asyncio
import sys

import pytest

from aspen.config import IrohConfig
from aspen.node import Node
from tests.support import REPOSITORY
from tests.support.discovery.whole_nodes import fast_replacement, nodes, voters  # noqa: F401  fixtures
from tests.support.e2e.clients import http_request
from tests.support.e2e.ports import free_port
from tests.support.packaging.containers import by_kind_and_name
from tests.support.real_node import COOKIE, HOST, settled
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

OBJECTS = by_kind_and_name((REPOSITORY / "deploy/kubernetes/aspen.yaml").read_text())
(CONTAINER,) = OBJECTS["StatefulSet", "aspen"]["spec"]["template"]["spec"]["containers"]
PROBE = CONTAINER["readinessProbe"]["httpGet"]["path"]
TOKEN = "5b1d0c7e9a3f4862" * 2


@pytest.fixture
def start(nodes, fast_replacement, monkeypatch):  # noqa: F811
    """Return a function that starts a pod, by default on its original volume."""
    monkeypatch.setattr("aspen.peers.discovery.core.bootstrap.BOOTSTRAP_SETTLE_MS", 300)
    ports = [free_port() for _ in range(3)]
    iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[f"{HOST}:{port}" for port in ports])

    async def start(pod: int, volume: str = "original", **settings) -> Node:
        usual = {"cookie": COOKIE, "admin_token": TOKEN, "auto_cluster": 3, "iroh": iroh, "dns": {}}
        return await nodes.start(f"{volume}-{pod}", quic_port=ports[pod], **usual | settings)

    return start


async def is_ready(node: Node, path: str = PROBE) -> bool:
    response = await asyncio.to_thread(http_request, node.http.address[1], "GET", path)
    assert response.status in (200, 503)
    return response.status == 200


async def wait_until_ready(*pods: Node) -> None:
    for pod in pods:
        await eventually(lambda pod=pod: is_ready(pod), f"node {pod.node_id} is ready")


async def may_stop(node: Node, wait_s: int = 0) -> bool:
    """Return True if the hook releases the node before its time is up."""
    _, *script, _, _ = CONTAINER["lifecycle"]["preStop"]["exec"]["command"]
    variables = {"ASPEN_ADDR": f"http://{HOST}:{node.http.address[1]}", "ASPEN_ADMIN_TOKEN": TOKEN}
    hook = await asyncio.create_subprocess_exec(
        sys.executable, *script, str(wait_s), "0", env=variables, stderr=asyncio.subprocess.PIPE
    )
    _, errors = await hook.communicate()
    assert hook.returncode == 0 or b"the quorum depends on this node" in errors, errors
    return hook.returncode == 0


async def test_quorum_is_protected_until_the_empty_pod_votes(start, monkeypatch):
    monkeypatch.setattr(
        "aspen.cluster.replacement.REPLACE_ANNOUNCE_MS", 10**9
    )  # This postpones the replacement.
    lost, second, third = await asyncio.gather(*(start(pod, replace_after_secs=4) for pod in range(3)))
    await wait_until_ready(lost, second, third)
    assert await may_stop(third, wait_s=60)

    await lost.shutdown()
    empty = await start(0, "empty", replace_after_secs=4)
    await eventually(lambda: is_ready(empty, "/readyz?for=dns"), "the empty pod has copied the data")
    await eventually(lambda: third.status_source.status().failure_tolerance == 0, "the loss is noticed")
    assert empty.node_id not in voters(third)
    assert empty.identity.endpoint_id != lost.identity.endpoint_id
    assert [await is_ready(pod) for pod in (empty, second, third)] == [False, True, True]
    assert [await may_stop(pod) for pod in (empty, third)] == [True, False]

    monkeypatch.setattr("aspen.cluster.replacement.REPLACE_ANNOUNCE_MS", 500)
    assert await may_stop(third, wait_s=60)
    await third.shutdown()
    await wait_until_ready(empty)
    assert set(voters(empty)) == {empty.node_id, second.node_id, third.node_id}
    await eventually(lambda: empty.consensus.is_leader or second.consensus.is_leader, "there is a quorum")

    # After a restart of all pods, the first one serves DNS without the others, and nothing holds it up.
    await asyncio.gather(empty.shutdown(), second.shutdown())
    alone = await start(0, "empty")
    await wait_until_ready(alone)
    assert await may_stop(alone)


async def test_spare_is_ready_unless_it_could_be_mistaken_for_a_voter(start, monkeypatch):
    first, second = await asyncio.gather(*(start(pod, auto_cluster=2) for pod in range(2)))
    spare = await start(2, auto_cluster=2)
    await wait_until_ready(first, second, spare)
    await settled(first, second, spare)
    assert await may_stop(first)  # Two voters never tolerate a failure, so waiting wouldn't help.

    monkeypatch.setattr("aspen.node.membership.LEADERLESS_MS", 0)
    await first.shutdown()
    await eventually(lambda: is_ready(spare), "the spare is unready", until=lambda ready: not ready)
    assert await is_ready(second)
    await second.shutdown()
    await wait_until_ready(spare)  # No other node is left to answer DNS queries.
