"""Which writes a node repeats after forwarding them to a leader that has just crashed."""

import pytest

from aspen.api import KvClient, NewZone, RecordChange, WriteCommand, ZoneClient
from aspen.deterministic import DeterministicCluster
from aspen.errors import NoLeader
from aspen.state.kv.commands import KvSet


@pytest.fixture
async def cluster():
    cluster = DeterministicCluster((1, 2, 3))
    await cluster[1].control.bootstrap(cluster.founders())
    await ZoneClient(cluster[2]).create(NewZone("example.test", ("ns.example.net.",)))
    assert cluster[2].leader_id == 1
    return cluster


async def test_key_is_written_exactly_once(cluster):
    cluster.crash(1)
    await KvClient(cluster[2]).write(WriteCommand.Set("key", "value"))
    cluster.restart(1)
    cluster.run_for(5_000)
    assert [member.kv.get(b"key").version for member in cluster] == [1, 1, 1]


async def test_record_edit_succeeds(cluster, monkeypatch):
    follower = cluster[2]
    propose = follower.propose

    async def crash_leader_first(*arguments, **options):
        cluster.crash(1)
        return await propose(*arguments, **options)

    monkeypatch.setattr(follower, "propose", crash_leader_first)
    change = RecordChange("add", "www", "A", data=("192.0.2.7",))
    assert (await ZoneClient(follower).change("example.test", [change])).changed == 1


async def test_write_that_no_client_requested_is_not_repeated(cluster):
    cluster.crash(1)
    with pytest.raises(NoLeader, match="nothing was written"):
        await cluster[2].proposer.propose(KvSet(((b"key", b"value"),)))
    cluster.run_for(5_000)
    assert cluster[2].kv.get(b"key") is None
