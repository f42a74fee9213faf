"""The leader's republishing rounds over several hours, in the model of the DHT."""

import asyncio
from itertools import pairwise

import pytest

from aspen.state.packets.commands import PacketPut
from tests.support.pkarr.model_dht import ITEM_LIFE_S, ModelDht, now_s, simulated
from tests.support.pkarr.small_dht import RoundsOf, publishing
from tests.support.state.packet_state import State
from tests.support.state.signed_packets import NOW_US, PACKET, packet, somebody
from tests.support.tiers import scaled, seeded, seeds

MINUTE_S = 60
HOUR_S = 3_600


@pytest.fixture(autouse=True)
def few_checks(monkeypatch):
    """Most of the CPU time would go into checks of the idle connection."""
    monkeypatch.setattr("aspen.pkarr.dht_connection.DHT_CHECK_MS", 600_000)
    monkeypatch.setattr("aspen.pkarr.dht_connection.DHT_REJOIN_MS", 60_000)


class Cluster:
    """A replicated state, and one leader after another."""

    def __init__(self, count: int, seed: int = 0) -> None:
        self.dht = ModelDht(seeded(seed))
        self.state = State()
        self.rounds = RoundsOf(self.state)
        self.clock_error_s = 0
        self.keys = []
        for number in range(count):
            self.add(packet(by=somebody(number)))

    def add(self, added) -> None:
        self.state.do(PacketPut(added.public_key, added.payload))
        self.keys = sorted([*self.keys, added.public_key])

    async def lead(self, seconds: float) -> None:
        """Start a process that leads for this long, and is then killed."""
        async with self.dht.client() as client, publishing(client) as publisher:
            self.task = self.rounds.new_task(publisher)
            self.task.interval_ms = scaled(5_000, large=self.task.interval_ms)
            began_s = now_s()
            while now_s() < began_s + seconds:
                await self.task.run(self.wall_ms(), int(1_000 * (now_s() - began_s)))
                await asyncio.sleep(self.task.interval_ms / 1_000)

    def wall_ms(self) -> int:
        return NOW_US // 1_000 + int(1_000 * (now_s() + self.clock_error_s))

    def published_s(self, key: bytes) -> list[float]:
        """Return the time of each publication, whose copies are stored together."""
        times_s = [-MINUTE_S, *self.dht.stored_at_s[key]]
        return [later for earlier, later in pairwise(times_s) if later - earlier > 40]

    def longest_gap_s(self, since_s: float = 0) -> float:
        """Return the longest time without a publication, as if each key was published at `since_s`."""
        gaps_s = []
        for key in self.keys:
            times_s = [since_s, *(each for each in self.published_s(key) if each > since_s), now_s()]
            gaps_s += [later - earlier for earlier, later in pairwise(times_s)]
        return max(gaps_s)

    def most_publications_in_30_s(self) -> int:
        times_s = [each for key in self.keys for each in self.published_s(key)]
        return max(sum(start <= each < start + 30 for each in times_s) for start in times_s)


@simulated
async def test_round_is_spread_over_its_hour_and_repeated():
    cluster = Cluster(scaled(30, large=400))
    await cluster.lead(2 * HOUR_S + 5 * MINUTE_S)
    hosts = cluster.dht.most_hosts_within(30)
    print(f"{len(cluster.keys)} packets: {hosts} hosts were contacted in the busiest 30 seconds")
    assert hosts < 1_000
    assert cluster.most_publications_in_30_s() <= scaled(4, large=9)
    assert cluster.published_s(cluster.keys[0])[0] < MINUTE_S
    for key in cluster.keys:
        first_s, second_s, *_ = cluster.published_s(key)
        assert abs(second_s - first_s - HOUR_S) < 2 * MINUTE_S
    assert cluster.task.interval_s(cluster.wall_ms()) < HOUR_S + 2 * MINUTE_S


@pytest.mark.parametrize("seed", seeds(1, large=4))
@simulated
async def test_no_packet_expires_and_no_burst_follows_restarts_and_outages(seed):
    cluster = Cluster(scaled(20, large=100), seed)
    chance = cluster.dht.chance
    while now_s() < 3 * HOUR_S:
        await cluster.lead(chance.uniform(10, 30) * MINUTE_S)
        await cluster.lead(chance.uniform(1, 20))
        cluster.dht.is_up = False
        await chance.choice([cluster.lead, asyncio.sleep])(chance.uniform(0, 10) * MINUTE_S)
        cluster.dht.is_up = True
    assert cluster.longest_gap_s() < HOUR_S + 20 * MINUTE_S
    assert cluster.most_publications_in_30_s() <= 5


@simulated
async def test_packets_about_to_expire_go_first_after_a_long_stop():
    cluster = Cluster(20)
    await cluster.lead(HOUR_S + 10 * MINUTE_S)
    await asyncio.sleep(55 * MINUTE_S)
    await cluster.lead(HOUR_S)
    assert cluster.longest_gap_s() < ITEM_LIFE_S


@simulated
async def test_expired_packets_return_at_once_and_only_once():
    cluster = Cluster(20)
    await cluster.lead(30 * MINUTE_S)
    await asyncio.sleep(10 * HOUR_S)
    assert cluster.task.interval_s(cluster.wall_ms()) > ITEM_LIFE_S
    returned_s = now_s()
    await cluster.lead(MINUTE_S)
    for key in cluster.keys:
        assert 4 <= sum(each > returned_s for each in cluster.dht.stored_at_s[key]) <= 20


@pytest.mark.parametrize("is_stopped", [True, False], ids=["stop", "outage"])
@simulated
async def test_round_is_not_reported_as_slow_once_it_has_made_up_for_a_pause(is_stopped):
    cluster = Cluster(50)
    await cluster.lead(MINUTE_S)
    cluster.dht.is_up = False
    asyncio.get_running_loop().call_later(3 * HOUR_S, setattr, cluster.dht, "is_up", True)
    await (asyncio.sleep if is_stopped else cluster.lead)(3 * HOUR_S - MINUTE_S)
    assert cluster.task.interval_s(cluster.wall_ms()) > ITEM_LIFE_S
    await cluster.lead(4 * MINUTE_S)
    assert cluster.task.interval_s(cluster.wall_ms()) == HOUR_S


@simulated
async def test_key_that_arrives_after_the_last_one_gets_its_turn():
    low, *_, high = sorted((packet(by=somebody(number)) for number in range(20)), key=lambda p: p.public_key)
    cluster = Cluster(0)
    cluster.add(low)
    asyncio.get_running_loop().call_later(MINUTE_S, cluster.add, high)
    await cluster.lead(HOUR_S)
    assert len(cluster.published_s(high.public_key)) == 1


@pytest.mark.parametrize("done_count", [None, 5])
@simulated
async def test_round_of_an_older_version_is_continued_before_its_packets_expire(done_count):
    """That version published all packets when its round began, and was interrupted after `done_count`."""
    cluster = Cluster(10)
    await cluster.rounds.save_old(cluster.wall_ms(), done_count and cluster.keys[done_count - 1])
    await asyncio.sleep(50 * MINUTE_S)
    await cluster.lead(50 * MINUTE_S)
    for number, key in enumerate(cluster.keys):
        is_from_round_before = done_count is not None and number >= done_count
        assert (
            cluster.published_s(key)[0] < ITEM_LIFE_S - 15 * MINUTE_S - is_from_round_before * 50 * MINUTE_S
        )


@pytest.mark.parametrize("error_s", [-86_400, 86_400])
@simulated
async def test_round_survives_a_leader_with_a_wrong_clock(error_s):
    cluster = Cluster(8)
    for cluster.clock_error_s, minutes in ((0, 30), (error_s, 30), (0, 70)):
        await cluster.lead(minutes * MINUTE_S)
    assert cluster.longest_gap_s() < ITEM_LIFE_S - 10 * MINUTE_S


@simulated
async def test_round_skips_empty_and_forged_packets():
    cluster = Cluster(3)
    cluster.state.do(PacketPut(cluster.keys[0], bytes(64) + (NOW_US + 1).to_bytes(8) + bytes(12)))
    cluster.state.do(PacketPut(bytes(32), PACKET.payload))
    await cluster.lead(HOUR_S)
    assert list(cluster.dht.stored_at_s) == cluster.keys[1:]


@simulated
async def test_former_leader_resumes_at_the_position_of_its_successor():
    cluster = Cluster(10)
    async with cluster.dht.client() as client, publishing(client) as publisher:
        former = cluster.rounds.new_task(publisher)
        await former.run(cluster.wall_ms(), 0)
        await cluster.lead(40 * MINUTE_S)
        cluster.dht.stored_at_s.clear()
        for led_for_s in range(60):
            await former.run(cluster.wall_ms(), 1_000 * led_for_s)
            await asyncio.sleep(1)
    assert not set(cluster.keys[:2]) & set(cluster.dht.stored_at_s)
