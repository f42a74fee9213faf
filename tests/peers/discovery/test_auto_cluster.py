"""In-process nodes with `auto_cluster` bootstrap a cluster by themselves, even if some of them restart."""

import asyncio
import time

import pytest

from aspen.config import IrohConfig
from aspen.config.joined import read_joined
from aspen.errors import ControlPlaneError, JoinError
from aspen.identity import Identity
from tests.support.discovery.whole_nodes import crash_before_join_is_saved, voters
from tests.support.e2e.ports import free_port
from tests.support.real_node import COOKIE, HOST
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

RECORD_FILE = "founding.json"


@pytest.fixture
def start(nodes, monkeypatch):
    """Return a function that starts a node with the secret, the cluster size and the first two addresses."""
    monkeypatch.setattr("aspen.peers.discovery.core.bootstrap.BOOTSTRAP_SETTLE_MS", 300)

    def start(i: int, size: int, **settings):
        iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[f"{HOST}:{port}" for port in start.ports[:2]])
        defaults = {"cookie": COOKIE, "quic_port": start.ports[i], "auto_cluster": size, "iroh": iroh}
        return asyncio.ensure_future(nodes.start(str(i), **defaults | settings))

    start.ports = [free_port() for _ in range(5)]
    return start


async def wait_for_cluster(starting, node_ids):
    members = await asyncio.gather(*starting)
    await eventually(lambda: all(voters(node) == node_ids for node in members), "every node knows all voters")
    assert len({node.consensus.cluster_id for node in members}) == 1
    return members


async def cancel(task):
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_late_nodes_wait_as_learners_and_fill_vacancies(nodes, start, tmp_path):
    """Node IDs follow key order, regardless of `peers`. One node restarts while it waits."""
    keys = [Identity.load_or_create(tmp_path / str(i) / "identity.key").endpoint_id for i in range(3)]
    order = sorted(range(3), key=lambda i: keys[i])
    peers = [f"{3 - n}@{keys[i].hex()}@{HOST}:{start.ports[i]}" for n, i in enumerate(order)]
    first, third = (start(i, 3, peers=peers) for i in (0, 2))
    await nodes.wait_for_progress("2", "")
    await cancel(third)
    members = await wait_for_cluster([first, *(start(i, 3, peers=peers) for i in (1, 2))], (1, 2, 3))
    assert [members[i].node_id for i in order] == [1, 2, 3]

    late = await asyncio.gather(start(3, 3), start(4, 3))
    for name in "34":
        await nodes.wait_for_progress(name, "learner in a cluster of 3 voters")
    await members[order[1]].shutdown()
    await late[0].control.remove(2)
    await eventually(lambda: len({*voters(late[0])} - {2}) == 3, "a learner replaces the removed voter")
    (waiting,) = (node for node in late if node.node_id not in voters(late[0]))
    with pytest.raises(ControlPlaneError.InvalidRequest, match="already has 3 voters"):
        await waiting.control.promote_into_vacancy(
            waiting.node_id, 3
        )  # Both learners competed for the vacancy.


async def test_unreachable_voter_is_replaced_by_a_spare(start, fast_replacement):
    members = await wait_for_cluster([start(i, 3, replace_after_secs=4) for i in range(3)], (1, 2, 3))
    replica = await start(3, 0, learner=True, ticket=members[0].discovery.ticket())
    await eventually(lambda: voters(replica) == (1, 2, 3), "the replica knows all voters")
    stopped = next(node for node in members if not node.consensus.is_leader)
    await stopped.shutdown()

    def plan():
        assert len(voters(replica)) == 3
        return replica.status_source.status().replacement

    await eventually(
        lambda: plan() and (plan().node_id, plan().by) == (stopped.node_id, 0), "no spare is available"
    )
    replacement = plan()
    assert "a new node can replace it after " in replacement.message
    await eventually(lambda: time.time() > replacement.at_s + 1, "the replacement deadline has passed")
    assert stopped.node_id in voters(replica)  # A node configured as a learner is never promoted.
    newcomer = await start(4, 3)
    await eventually(lambda: newcomer.node_id in voters(replica), "the new node is a voter")
    await eventually(lambda: replica.status_source.status().replacement is None, "no replacement is pending")
    assert set(voters(replica)) == {1, 2, 3, newcomer.node_id} - {stopped.node_id}


async def test_node_with_a_taken_id_joins_under_another(start):
    await wait_for_cluster([start(i, 2, node_id=i + 1) for i in range(2)], (1, 2))
    newcomer = await start(2, 2, node_id=2)
    assert newcomer.node_id == 3
    await newcomer.shutdown()
    assert (await start(2, 2, node_id=2)).node_id == 3


async def test_lost_spare_is_removed_but_a_lost_read_replica_is_not(start, fast_replacement):
    voter, _ = await wait_for_cluster([start(i, 2, replace_after_secs=2) for i in range(2)], (1, 2))
    replica = await start(2, 0, learner=True, ticket=voter.discovery.ticket())
    await replica.shutdown()
    spare = await start(3, 2)
    await spare.shutdown()
    await voter.consensus.read_barrier()
    await eventually(lambda: voter.consensus.roster.member(spare.node_id) is None, "the spare is removed")
    assert voter.consensus.roster.conf_state.learners == (replica.node_id,)


async def test_configured_ids_are_kept_and_a_wiped_voter_is_rejected(nodes, start, tmp_path):
    members = await wait_for_cluster([start(0, 2, node_id=8), start(1, 2)], (1, 8))
    assert [node.node_id for node in members] == [8, 1]
    assert not list(tmp_path.glob(f"*/{RECORD_FILE}"))  # No promise is outstanding.
    await eventually(lambda: all(node.consensus.leader_id for node in members), "they have a leader")
    nodes.copy_key("0", "2")
    with pytest.raises(JoinError, match="belongs to voter 8, whose data is missing"):
        await start(2, 2)


async def test_absent_configured_peers_do_not_become_members(start, nowhere):
    """`peers` only lists addresses to try. The nodes that respond form the cluster."""
    absent = [f"{2 + i}@{Identity.generate().z32}@{HOST}:{nowhere[1]}" for i in range(70)]
    await wait_for_cluster([start(i, 2, peers=absent) for i in range(2)], (1, 2))


async def test_promise_survives_a_restart(start, tmp_path):
    """The proposer crashes after collecting all promises. The others wait, and it bootstraps on restart."""
    with crash_before_join_is_saved():
        starting = [start(i, 2) for i in range(2)]
        (proposer,), (waiting,) = await asyncio.wait(starting, return_when="FIRST_COMPLETED", timeout=60)
        with pytest.raises(OSError, match="power"):
            await proposer
        await cancel(waiting)
    assert all(read_joined(tmp_path / name) is None for name in "01")
    assert '"promised_ballot":1' in (tmp_path / str(starting.index(waiting)) / RECORD_FILE).read_text()
    await wait_for_cluster([start(i, 2) for i in range(2)], (1, 2))
