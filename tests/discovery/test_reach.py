"""A node's status: who is silent, how many losses the cluster bears, and where a member's dashboard is."""

import aiohttp
import pytest

from aspen.api import AddLearnerRequest, ClusterNode, RaftControlClient
from aspen.identity import Identity
from aspen.state.settings import SettingPut
from tests.support.discovery.whole_nodes import voters
from tests.support.net.peers import soon, until
from tests.support.state.real_node import url_of

LOSSES = [
    (2, "2 more failures can be tolerated", ""),
    (1, "1 more failure can be tolerated", "node 5 (db-5) is unreachable: 4 of 5 voters are reachable"),
    (
        0,
        "one more failure stops all writes",
        "nodes 4 (db-4), 5 (db-5) are unreachable: 3 of 5 voters are reachable",
    ),
    (-1, "no quorum until 1 more voter recovers", "are unreachable: 2 of 5 voters are reachable"),
    (-2, "no quorum until 2 more voters recover", "are unreachable: 1 of 5 voters is reachable"),
]


async def get(node, path: str) -> dict:
    async with aiohttp.request("GET", url_of(node) + path) as answer:
        return await answer.json()


async def status_when(node, holds=lambda status: True) -> tuple[dict, str]:
    """With what its health says of the members."""
    while not holds(status := await get(node, "/v1/cluster/status")):
        pass
    checks = (await get(node, "/health"))["checks"]
    return status, next(check["reason"] for check in checks if check["name"] == "members")


async def add_absent_learner(node, address: str = "127.0.0.1:1") -> None:
    learner = ClusterNode(2, address, Identity.generate().z32)
    await RaftControlClient(node).add_learner(AddLearnerRequest(learner))


async def test_losses_a_cluster_bears(nodes):
    first = await nodes.found("1")
    for number in "2345":
        await nodes.start(number, node_name=f"db-{number}", ticket=first.discovery.signed_ticket(3_600)[0])
    await until(lambda: len(voters(first)) == 5)
    await soon(status_when(first, lambda status: all(each["name"] for each in status["members"])))
    for heard, (spare, outlook, silent) in zip(range(5, 0, -1), LOSSES, strict=True):
        status, reason = await soon(status_when(first, lambda status, n=heard: status["voters_heard"] == n))
        assert (status["losses_borne"], status["outlook"]) == (spare, outlook)
        assert [each["heard"] for each in status["members"]] == [number < heard for number in range(5)]
        assert reason.endswith(f"{silent}, {outlook}") if silent else not reason
        await nodes.started[heard - 1].shutdown()


async def test_a_silent_learner_costs_no_majority(nodes):
    await add_absent_learner(node := await nodes.found("1"))
    status, reason = await status_when(node)
    assert (status["voters_heard"], status["losses_borne"]) == (1, 0)
    assert reason == "node 2 is unreachable: 1 of 1 voters is reachable, one more failure stops all writes"


async def test_a_node_without_a_cluster_misses_nobody(nodes):
    status, reason = await status_when(await nodes.start("1", node_id=1, cookie="a cookie of no cluster"))
    assert (reason, status["members"], status["losses_borne"]) == ("", [], 0)


@pytest.mark.parametrize(
    ("listener", "address", "url"),
    [
        (b"0.0.0.0:8080", "192.0.2.1:1", "http://192.0.2.1:8080/ui/"),
        (b"[::]:8080", "[2001:db8::1]:1", "http://[2001:db8::1]:8080/ui/"),
        (b"10.0.0.1:81", "192.0.2.1:1", "http://10.0.0.1:81/ui/"),
        (b"127.0.0.1:8080", "192.0.2.1:1", ""),
        (b"127.0.0.1:8081", "127.0.0.1:1", "http://127.0.0.1:8081/ui/"),
    ],
)
async def test_a_dashboard_has_a_url_if_others_reach_it(nodes, listener, address, url):
    await add_absent_learner(node := await nodes.found("1"), address)  # its socket reaches only loopback
    assert (await get(node, "/v1/cluster/status"))["members"][1]["dashboard"] == ""
    await node.proposer.propose(SettingPut("dashboard/2", listener))
    assert (await get(node, "/v1/cluster/status"))["members"][1]["dashboard"] == url
