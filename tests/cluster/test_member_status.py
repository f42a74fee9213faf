"""Cluster status: unreachable members, failure tolerance and dashboard URLs."""

import aiohttp
import pytest

from aspen.api import AddLearnerRequest, ClusterNode, RaftControlClient
from aspen.identity import Identity
from aspen.state.settings import SettingPut
from tests.support.discovery.whole_nodes import voters
from tests.support.net.peers import soon
from tests.support.real_node import settled, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

LOSSES = [
    (2, "2 more failures can be tolerated", ""),
    (1, "1 more failure can be tolerated", "node 5 (db-5) is unreachable: 4 of 5 voters are reachable"),
    (
        0,
        "one more failure stops all writes",
        "node 4 (db-4) is unreachable: 3 of 5 voters are reachable, one more failure stops all writes; "
        "node 5 (db-5) is unreachable: 3 of 5 voters are reachable",
    ),
    (-1, "no quorum until 1 more voter recovers", "is unreachable: 2 of 5 voters are reachable"),
    (-2, "no quorum until 2 more voters recover", "is unreachable: 1 of 5 voters is reachable"),
]


async def get(node, path: str) -> dict:
    async with aiohttp.request("GET", url_of(node) + path) as response:
        return await response.json()


async def status_when(node, predicate=lambda status: True) -> tuple[dict, str]:
    """Poll until `predicate` accepts the status; return it with the reason of the `members` health check."""
    status = await eventually(lambda: get(node, "/v1/cluster/status"), "the expected status", until=predicate)
    checks = (await get(node, "/health"))["checks"]
    return status, next(check["reason"] for check in checks if check["name"] == "members")


async def add_absent_learner(node, address: str = "127.0.0.1:1") -> None:
    learner = ClusterNode(2, address, Identity.generate().z32)
    await RaftControlClient(node).add_learner(AddLearnerRequest(learner))


async def test_failure_tolerance_drops_as_voters_fail(nodes):
    first = await nodes.bootstrap("1")
    for number in "2345":
        await nodes.start(number, node_name=f"db-{number}", ticket=first.discovery.signed_ticket(3_600)[0])
    await eventually(lambda: len(voters(first)) == 5)
    await settled(*nodes.started)
    await soon(status_when(first, lambda status: all(member["name"] for member in status["members"])))
    for reachable, (tolerance, summary, unreachable) in zip(range(5, 0, -1), LOSSES, strict=True):
        status, reason = await soon(
            status_when(first, lambda status, n=reachable: status["voters_reachable"] == n)
        )
        assert (status["failure_tolerance"], status["quorum_summary"]) == (tolerance, summary)
        assert [member["reachable"] for member in status["members"]] == [
            number < reachable for number in range(5)
        ]
        assert reason.endswith(f"{unreachable}, {summary}") if unreachable else not reason
        await nodes.started[reachable - 1].shutdown()


async def test_unreachable_learner_does_not_affect_quorum(nodes):
    await add_absent_learner(node := await nodes.bootstrap("1"))
    status, reason = await status_when(node)
    assert (status["voters_reachable"], status["failure_tolerance"]) == (1, 0)
    assert reason == "node 2 is unreachable"


async def test_node_without_a_cluster_reports_no_unreachable_members(nodes):
    status, reason = await status_when(await nodes.start("1", node_id=1, cookie="a cookie of no cluster"))
    assert (reason, status["members"], status["failure_tolerance"]) == ("", [], 0)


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
async def test_dashboard_url_is_shown_only_if_reachable(nodes, listener, address, url):
    # The node's socket can only reach loopback.
    await add_absent_learner(node := await nodes.bootstrap("1"), address)
    assert (await get(node, "/v1/cluster/status"))["members"][1]["dashboard"] == ""
    await node.proposer.propose(SettingPut("dashboard/2", listener))
    assert (await get(node, "/v1/cluster/status"))["members"][1]["dashboard"] == url
