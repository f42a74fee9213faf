"""A second process uses a member's key: either a clone, or the node itself at a new address."""

import shutil

import pytest
from structlog.testing import capture_logs

from aspen.errors import DuplicateNodeError
from aspen.state.kv.commands import KvSet
from tests.support.net.peers import soon
from tests.support.real_node import COOKIE
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough


async def leader_and_learner(nodes):
    """Start a leader and a learner, and copy the learner's data to the directory `copy`."""
    leader = await nodes.bootstrap("leader")
    settings = {"node_id": 2, "cookie": COOKIE}
    learner = await nodes.start("learner", **settings)
    await leader.control.add_learner(2, learner.identity.endpoint_id, (learner.quic_address,))
    await eventually(lambda: learner.health.health().ready, "the learner is ready")
    await learner.shutdown()
    shutil.copytree(nodes.base / "learner", nodes.base / "copy")
    learner = await nodes.start("learner", **settings)
    await soon(learner.consensus.read_barrier())
    return leader, learner


async def test_clone_exits_and_the_original_keeps_running(nodes):
    leader, original = await leader_and_learner(nodes)
    with capture_logs() as logs:
        clone = await nodes.start("copy", node_id=2, cookie=COOKIE)
        await soon(clone.wait_closed())
    assert isinstance(clone.consensus.shell.failure, DuplicateNodeError)
    [entry] = [entry for entry in logs if entry["event"] == "duplicate_identity"]
    assert entry["running"].endswith(f":{original.quic_address[1]}")
    assert entry["refused"].endswith(f":{clone.quic_address[1]}")
    await original.proposer.propose(KvSet(((b"a", b"1"),)))
    await eventually(leader.kv.revision, "the leader has applied the write")


async def test_a_member_that_died_may_return_at_another_address(nodes, monkeypatch):
    monkeypatch.setattr("aspen.peers.duplicates.NET_DUPLICATE_WAIT_MS", 700)
    _, first = await leader_and_learner(nodes)
    await crash(first)
    second = await nodes.start("learner", node_id=2, cookie=COOKIE)
    await eventually(lambda: second.consensus.leader_id, "the restarted node knows the leader")


async def crash(node) -> None:
    """Stop a node without notifying its peers."""
    for part in node.parts.all:
        if hasattr(part, "endpoint"):
            part.endpoint._send = lambda *_: None
    await node.shutdown()
