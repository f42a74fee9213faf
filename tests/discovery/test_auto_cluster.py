"""`auto_cluster` with whole nodes in one process: founded by themselves, whatever is restarted meanwhile."""

import asyncio
import time

import pytest

from aspen import limits
from aspen.config import IrohConfig
from aspen.config.joined import read_joined
from aspen.errors import ControlPlaneError, JoinError
from aspen.identity import Identity
from tests.support.discovery.whole_nodes import power_fails, voters
from tests.support.e2e.ports import free_port
from tests.support.net.peers import until
from tests.support.state.real_node import COOKIE, HOST

RECORD_FILE = "founding.json"


@pytest.fixture
def start(nodes, monkeypatch):
    """Starts a machine that knows the cookie, the size, and where the first two are."""
    monkeypatch.setattr(limits, "FOUNDING_SETTLE_MS", 300)

    def start(i: int, size: int, **settings):
        iroh = IrohConfig(enable_mdns=False, bootstrap_nodes=[f"{HOST}:{port}" for port in start.ports[:2]])
        own = {"cookie": COOKIE, "quic_port": start.ports[i], "auto_cluster": size, "iroh": iroh}
        return asyncio.ensure_future(nodes.start(str(i), **own | settings))

    start.ports = [free_port() for _ in range(5)]
    return start


async def founded(starting, node_ids):
    members = await asyncio.gather(*starting)
    await until(lambda: all(voters(node) == node_ids for node in members), "all know all")
    assert len({node.consensus.cluster_id for node in members}) == 1
    return members


async def cancel(task):
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.long
async def test_three_found_a_cluster_and_later_ones_take_what_places_there_are(nodes, start, tmp_path):
    """Node ids are by the order of the keys, whatever peers say; one is restarted while it waits."""
    keys = [Identity.load_or_create(tmp_path / str(i) / "identity.key").endpoint_id for i in range(3)]
    order = sorted(range(3), key=lambda i: keys[i])
    peers = [f"{3 - n}@{keys[i].hex()}@{HOST}:{start.ports[i]}" for n, i in enumerate(order)]
    first, third = (start(i, 3, peers=peers) for i in (0, 2))
    await nodes.says("2", "")
    await cancel(third)
    members = await founded([first, *(start(i, 3, peers=peers) for i in (1, 2))], (1, 2, 3))
    assert [members[i].node_id for i in order] == [1, 2, 3]

    late = await asyncio.gather(start(3, 3), start(4, 3))
    for name in "34":
        await nodes.says(name, "learner in a cluster of 3 voters")
    await members[order[1]].shutdown()
    await late[0].control.remove(2)
    await until(lambda: len({*voters(late[0])} - {2}) == 3, "a late one takes the place of the one removed")
    (waiting,) = (node for node in late if node.node_id not in voters(late[0]))
    with pytest.raises(ControlPlaneError.InvalidRequest, match="already has 3 voters"):
        await waiting.control.take_vote(waiting.node_id, 3)  # which it asked for at the same time


@pytest.mark.long
async def test_a_silent_voter_is_replaced_by_a_node_that_waits_for_a_vote(start, impatient):
    members = await founded([start(i, 3, replace_after_secs=4) for i in range(3)], (1, 2, 3))
    replica = await start(3, 0, learner=True, ticket=members[0].discovery.ticket())
    await until(lambda: voters(replica) == (1, 2, 3), "the replica knows all")
    gone = next(node for node in members if not node.consensus.is_leader)
    await gone.shutdown()

    def plan():
        assert len(voters(replica)) == 3
        return replica.view.status().replacement

    await until(lambda: plan() and (plan().node_id, plan().by) == (gone.node_id, 0), "nobody can replace it")
    told = plan()
    assert "a new node can replace it after " in told.says
    await until(lambda: time.time() > told.at_s + 1, "its time is up")
    assert gone.node_id in voters(replica)  # a learner by its own wish isn't asked
    newcomer = await start(4, 3)
    await until(lambda: newcomer.node_id in voters(replica), "it votes")
    await until(lambda: replica.view.status().replacement is None, "nothing more is planned")
    assert set(voters(replica)) == {1, 2, 3, newcomer.node_id} - {gone.node_id}


async def test_a_node_whose_id_is_taken_joins_under_another(start):
    await founded([start(i, 2, node_id=i + 1) for i in range(2)], (1, 2))
    newcomer = await start(2, 2, node_id=2)
    assert newcomer.node_id == 3
    await newcomer.shutdown()
    assert (await start(2, 2, node_id=2)).node_id == 3


@pytest.mark.long
async def test_a_lost_spare_is_removed_unlike_a_lost_read_replica(start, impatient):
    voter, _ = await founded([start(i, 2, replace_after_secs=2) for i in range(2)], (1, 2))
    replica = await start(2, 0, learner=True, ticket=voter.discovery.ticket())
    await replica.shutdown()
    spare = await start(3, 2)
    await spare.shutdown()
    await voter.consensus.read_barrier()
    await until(lambda: voter.consensus.roster.member(spare.node_id) is None, "the spare is removed")
    assert voter.consensus.roster.conf_state.learners == (replica.node_id,)


async def test_given_node_ids_are_kept_and_a_member_that_lost_its_data_is_told_so(nodes, start, tmp_path):
    members = await founded([start(0, 2, node_id=8), start(1, 2)], (1, 8))
    assert [node.node_id for node in members] == [8, 1]
    assert not list(tmp_path.glob(f"*/{RECORD_FILE}"))  # all promises are fulfilled
    await until(lambda: all(node.consensus.leader_id for node in members), "they have a leader")
    nodes.copy_key("0", "2")
    with pytest.raises(JoinError, match="belongs to voter 8, whose data is missing"):
        await start(2, 2)


@pytest.mark.long
async def test_peers_that_promised_nothing_are_no_members(start, nowhere):
    """They tell where to look; whoever is there."""
    absent = [f"{2 + i}@{Identity.generate().z32}@{HOST}:{nowhere[1]}" for i in range(70)]
    await founded([start(i, 2, peers=absent) for i in range(2)], (1, 2))


async def test_a_promise_outlives_the_process(start, tmp_path):
    """The founder dies with all promises; who made them wait for it, and it founds."""
    with power_fails():
        starting = [start(i, 2) for i in range(2)]
        (founder,), (waiting,) = await asyncio.wait(starting, return_when="FIRST_COMPLETED", timeout=60)
        with pytest.raises(OSError, match="power"):
            await founder
        await cancel(waiting)
    assert all(read_joined(tmp_path / name) is None for name in "01")
    assert '"promised_ballot":1' in (tmp_path / str(starting.index(waiting)) / RECORD_FILE).read_text()
    await founded([start(i, 2) for i in range(2)], (1, 2))
