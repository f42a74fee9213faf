"""Real nodes notice that they are behind a working majority, and that the majority is gone."""

import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from aspen.raft.core.messages import MessageType
from tests.cluster.links import drop_frames
from tests.support.discovery.whole_nodes import voters
from tests.support.node_handle import NodeHandle
from tests.support.real_node import COOKIE, settled
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

OLD = "192.0.2.1"
NEW = "192.0.2.2"
SETTINGS = {"dns": {"workers": 0}}


@pytest.fixture
async def members(nodes, monkeypatch):
    """Three voters, the leader first, and a learner. All of them answer with `OLD`."""
    first = await nodes.bootstrap("1", **SETTINGS)
    for name in "23":
        await nodes.start(name, cookie=COOKIE, ticket=first.discovery.ticket(), **SETTINGS)
    await eventually(lambda: all(len(voters(node)) == 3 for node in nodes.started))
    await nodes.start("4", cookie=COOKIE, ticket=first.discovery.ticket(), learner=True, **SETTINGS)
    await settled(*nodes.started)
    await register(first, OLD)
    for node in nodes.started:
        await answers(node, OLD)
    # Don't shorten the poll interval: on a busy machine, faster polls saturate the nodes' shared event loop.
    monkeypatch.setattr("aspen.base.limits.LAG_ALLOWED_MS", 500)
    await eventually(lambda: any(node.consensus.is_leader for node in nodes.started))
    return sorted(nodes.started, key=lambda node: not node.consensus.is_leader)


async def register(node, address: str) -> None:
    handle = NodeHandle(node)
    await eventually(
        lambda: handle.send("PUT", "/v1/services/web/one", {"addresses": [address]}),
        until=lambda response: response.status == 200,
    )


async def answers(node, expected: str) -> None:
    async def ask() -> str:
        host, port = node.dns_address
        query = dns.message.make_query("web.service.aspen.local", "A")
        reply = await dns.asyncquery.udp(query, host, timeout=30, port=port)
        return str(reply.answer[0][0]) if reply.answer else dns.rcode.to_text(reply.rcode())

    await eventually(ask, f"node {node.node_id} answers {expected}", until=lambda found: found == expected)


async def withholds(node, cause: str, reason: str) -> None:
    await answers(node, "SERVFAIL")
    handle = NodeHandle(node)
    sample = f'aspen_dns_withholding{{reason="{cause}"}} 1.0'.encode()
    await eventually(
        lambda: handle.send("GET", "/metrics"), sample.decode(), until=lambda page: sample in page.body
    )
    health = await eventually(node.health.health, reason, until=lambda health: reason in str(health.reasons))
    assert (health.ready, health.answers) == (False, True)


async def test_disk_faults_withhold_addresses_only_while_a_majority_works(members, disks):
    leader, other, voter, learner = members
    disks.fail(voter, "full")
    disks.fail(learner, "stalled")
    await register(leader, NEW)
    await withholds(voter, "disk_full", "out of sync: its disk is full")
    await withholds(learner, "disk_stalled", "out of sync: its disk is stalled")
    await answers(other, NEW)

    await other.shutdown()  # The full voter still acknowledges heartbeats, but nothing can be committed.
    await answers(voter, OLD)
    await answers(learner, OLD)
    disks.heal()
    await answers(voter, NEW)


async def test_cut_link_and_long_catch_up_withhold_addresses(members, monkeypatch):
    leader, other, voter, learner = members
    with monkeypatch.context() as patch:
        drop_frames(patch, leader, voter)
        drop_frames(patch, voter, leader)
        drop_frames(patch, leader, learner, MessageType.APP)
        for node in (leader, voter):  # Another leader would reach everybody.
            drop_frames(patch, other, node, MessageType.PRE_VOTE)
        await register(leader, NEW)
        await withholds(voter, "leader_unreachable", "out of sync: it can't reach the leader")
        await withholds(learner, "catching_up", "out of sync: it is still catching up")
    for node in members:
        await answers(node, NEW)
