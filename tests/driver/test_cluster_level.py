"""Members of different versions: what all of them can apply, and what none may propose before."""

import asyncio
from typing import Any

import msgspec
import pytest
from in_process import Member, cluster, put

from aspen.errors import ProposalError, StorageError
from aspen.pkarr.core.records import build_message
from aspen.services import proposer as proposer_module
from aspen.services.cluster_level import DASHBOARD_SETTING, PROCESS_SETTING, ClusterLevel, Process, process_of
from aspen.services.cluster_view import dashboard_url
from aspen.services.proposer import ClusterProposer
from aspen.state.kv.commands import KvSet
from aspen.state.level import LEVEL, cluster_level, member_level
from aspen.state.packets.commands import PacketPut, PacketResult
from aspen.state.packets.table import LmdbPackets
from aspen.state.settings import LmdbSettings
from aspen.tracing import Trace


def level_of(member: Member, own: int) -> ClusterLevel:
    return ClusterLevel(member.consensus, member.proposer, LmdbSettings(member.store), own=own)


async def test_the_cluster_s_level_is_the_least_of_its_members(tmp_path):
    async with cluster(tmp_path) as members:
        leader, old = members[1], members[2]
        newer = [level_of(member, 2) for member in members.values() if member is not old]
        for _ in range(2):
            for level in newer:
                await level.look()
        settings = LmdbSettings(leader.store)
        assert member_level(settings, leader.node_id) == 2
        assert member_level(settings, old.node_id) == 1
        assert cluster_level(settings) == 1
        newer.append(level_of(old, 2))
        async with asyncio.timeout(20):
            while cluster_level(settings) != 2:  # each looks at its own replica, which may be a moment behind
                await asyncio.sleep(0.01)  # a look that finds nothing to propose lets nobody else run
                for level in newer:
                    await level.look()


async def test_members_of_the_first_level_need_say_nothing(tmp_path):
    async with cluster(tmp_path) as members:
        leader = members[1]
        before = leader.consensus.driver.raw.commit_index
        for member in members.values():
            await level_of(member, 1).look()
        assert leader.consensus.driver.raw.commit_index == before


async def test_nobody_proposes_what_not_all_can_apply(tmp_path, monkeypatch):
    monkeypatch.setattr(proposer_module, "LEVELS", {KvSet: 2})
    async with cluster(tmp_path, size=1) as members:
        (member,) = members.values()
        careful = ClusterProposer(member.consensus, LmdbSettings(member.store))
        with pytest.raises(ProposalError, match="needs commands of level 2, and the cluster is at 1"):
            await careful.propose(KvSet(((b"k", b"v"),)))
        level = level_of(member, 2)
        await level.look()
        await level.look()
        await careful.propose(KvSet(((b"k", b"v"),)))


async def test_packets_that_arrive_together_are_one_entry_once_all_members_know_it(tmp_path):
    keys = [bytes([number]) * 32 for number in range(3)]
    puts = [PacketPut(key, bytes(71) + b"\1" + build_message(key, ["@ A 192.0.2.1"])) for key in keys]
    async with cluster(tmp_path, size=1) as members:
        (member,) = members.values()
        proposer = ClusterProposer(member.consensus, LmdbSettings(member.store))

        async def entries() -> int:
            before = member.consensus.driver.raw.commit_index
            done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            proposer.propose_all(puts, Trace("", False, 0.0), done.set_result)
            results = await done
            assert [type(result) for result in results] == [PacketResult] * 3
            return int(member.consensus.driver.raw.commit_index - before)

        assert await entries() == 3
        level = level_of(member, LEVEL)
        await level.look()
        await level.look()
        assert await entries() == 1
        puts[0] = PacketPut(keys[0], bytes(71) + b"\2" + build_message(keys[0], []))  # it unpublishes the key
        assert await entries() == 3
        assert [LmdbPackets(member.store).get(key) is not None for key in keys] == [True] * 3


async def test_a_member_that_meets_a_newer_command_halts_and_the_log_goes_no_further(tmp_path):
    """Were it to go on, its state would be another than that of those who can apply it."""
    async with cluster(tmp_path, size=1) as members:
        (member,) = members.values()
        await put(member, b"before", b"yes")
        doomed = asyncio.ensure_future(member.consensus.propose(msgspec.msgpack.encode([79, b"x"])))
        await member.until(lambda: bool(member.failures))
        (failure,) = member.failures
        assert isinstance(failure, StorageError)
        assert "that this version of Aspen doesn't know" in str(failure)
        assert member.kv.get(b"before") is not None
        with pytest.raises(ProposalError):
            await doomed


async def test_members_tell_each_other_about_themselves_until_they_are_removed(tmp_path):
    async with cluster(tmp_path) as members:
        leader, other = members[1], members[2]
        settings = LmdbSettings(leader.store)
        process = Process("db-1", "0.2.0", "ab")
        told = {DASHBOARD_SETTING: b"0.0.0.0:8080", PROCESS_SETTING: msgspec.json.encode(process)}
        level = ClusterLevel(other.consensus, other.proposer, LmdbSettings(other.store), told=told)
        await level.look()
        index = other.consensus.driver.raw.commit_index
        await level.look()
        assert other.consensus.driver.raw.commit_index == index  # it is stored once
        await leader.until(lambda: process_of(settings, other.node_id) == process)
        assert settings.get(DASHBOARD_SETTING.format(other.node_id)) == b"0.0.0.0:8080"
        await leader.consensus.control.remove(other.node_id)
        await level_of(leader, LEVEL).look()
        assert {name.rpartition("/")[2] for name in settings.under("")} == {str(leader.node_id)}


@pytest.mark.parametrize(
    ("listener", "hosts", "url"),
    [
        (b"0.0.0.0:8080", ["192.0.2.1", "10.0.0.1"], "http://192.0.2.1:8080/ui/"),
        (b"[::]:8080", ["2001:db8::1"], "http://[2001:db8::1]:8080/ui/"),
        (b"10.0.0.1:81", ["192.0.2.1"], "http://10.0.0.1:81/ui/"),
        (b"127.0.0.1:8080", ["192.0.2.1"], ""),
        (b"127.0.0.1:8081", ["127.0.0.1"], "http://127.0.0.1:8081/ui/"),
        (None, ["192.0.2.1"], ""),
        (b"0.0.0.0:8080", [], ""),
    ],
)
def test_a_dashboard_has_a_url_if_others_reach_it(listener, hosts, url):
    assert dashboard_url(listener, hosts) == url
