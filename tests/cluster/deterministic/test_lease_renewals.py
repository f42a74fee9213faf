"""Renewals in the leader's memory, in simulated time: they write nothing, and weaken no guarantee."""

import random

import pytest

from aspen.api import KvClient, WriteCommand
from aspen.base.limits import LEASE_CHECK_MS, LEASE_READ_BATCH
from aspen.deterministic import DeterministicCluster
from aspen.errors import KeyValueStoreError
from aspen.kv.lease_keeper import LEASE_REQUEST_MS
from tests.support.tiers import seeds

pytestmark = pytest.mark.thorough

TTL_MS = 3_000
LATE_MS = 1_000
DAY_MS = 86_400_000


class Story:
    """A cluster in which a client holds the key `k` under a lease."""

    def __init__(self, seed: int, size: int) -> None:
        self.cluster = DeterministicCluster(range(1, size + 1), seed=seed)
        self.now_ms = self.cluster.time.now_ms
        self.run_for = self.cluster.run_for
        self.lease = 0
        self.safe_until_ms = 0
        """The time until which the cluster has promised to keep the key."""

    async def begin(self) -> Story:
        await self.cluster[1].control.bootstrap(self.cluster.founders())
        self.safe_until_ms = self.now_ms() + TTL_MS
        self.lease = (await KvClient(self.cluster[1]).write(WriteCommand.Set("k", "", ttl_ms=TTL_MS))).lease
        self.run_for(100)
        return self

    @property
    def follower(self):
        return next(member for member in self.cluster if member.is_up and member is not self.cluster.leader)

    def has_key(self) -> bool:
        """Return False once any member has applied the deletion."""
        return all(member.kv.get(b"k") is not None for member in self.cluster)

    def last_index(self) -> int:
        return max(member.driver.raw.last_index for member in self.cluster)

    def remaining_ms(self, member) -> int:
        return member.lease_keeper.remaining_ms(member.leases.get(self.lease))

    def run_until(self, condition, within_ms: int = 10_000) -> None:
        assert self.cluster.time.run_until(condition, self.now_ms() + within_ms)

    async def renew(self, member=None) -> None:
        sent_ms = self.now_ms()
        await KvClient(member or self.follower).keep_alive(self.lease)
        self.safe_until_ms = sent_ms + TTL_MS

    async def keep_renewing(self, times: int = 6) -> None:
        for _ in range(times):
            self.run_for(TTL_MS // 3)
            await self.renew()

    def check_promise(self) -> None:
        self.run_for(max(self.safe_until_ms - self.now_ms() - 1, 0))
        assert self.has_key()

    def check_expires_on_time(self) -> None:
        self.check_promise()
        self.run_until(lambda: not self.has_key(), LATE_MS)

    def isolate(self, member) -> None:
        self.cluster.partition(
            [member.node_id], [other.node_id for other in self.cluster if other is not member]
        )

    def wait_for_new_leader(self, old_term: int) -> None:
        self.run_until(lambda: self.cluster.leader is not None and self.cluster.leader.term > old_term)

    def restart(self, *members) -> None:
        """Restart members that include the leader, and wait for the election."""
        term = self.cluster.leader.term
        for member in members:
            self.cluster.crash(member.node_id)
        for member in members:
            self.cluster.restart(member.node_id)
        self.wait_for_new_leader(term)

    def transfer(self) -> None:
        leader = self.cluster.leader
        term = leader.term
        assert leader.driver.transfer_leader(self.follower.node_id)
        self.wait_for_new_leader(term)

    def elect(self, how: str) -> None:
        if how == "transfer":
            self.transfer()
        else:
            self.restart(*(self.cluster if how == "restart all" else [self.cluster.leader]))


@pytest.fixture
async def story() -> Story:
    return await Story(seed=1, size=3).begin()


ELECTIONS = pytest.mark.parametrize("how", ["transfer", "restart leader", "restart all"])


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("interval_ms", [TTL_MS // 3, TTL_MS - 200])
async def test_renewals_add_nothing_to_the_log(size, interval_ms):
    story = await Story(seed=1, size=size).begin()
    last_index = story.last_index()
    for member in 3 * list(story.cluster):
        story.run_for(interval_ms)
        await story.renew(member)
    assert story.last_index() == last_index
    story.check_expires_on_time()


@ELECTIONS
async def test_renewals_stay_out_of_the_log_after_an_election(story, how):
    await story.keep_renewing()
    story.elect(how)
    story.run_for(100)
    last_index = story.last_index()
    await story.keep_renewing()
    assert story.last_index() == last_index


async def test_revoked_lease_is_not_renewed(story):
    await KvClient(story.cluster.leader).revoke(story.lease)
    last_index = story.last_index()
    with pytest.raises(KeyValueStoreError.LeaseNotFound):
        await story.renew()
    assert story.last_index() == last_index


async def test_partitioned_leader_acknowledges_no_renewal(story):
    leader = story.cluster.leader
    story.isolate(leader)
    with pytest.raises(KeyValueStoreError.Timeout):
        await story.renew(leader)


async def test_minority_acknowledges_no_renewal():
    story = await Story(seed=1, size=5).begin()
    minority = {story.cluster.leader.node_id, story.follower.node_id}
    story.cluster.partition(minority, {1, 2, 3, 4, 5} - minority)
    with pytest.raises(KeyValueStoreError.Timeout):
        await story.renew()


async def test_deposed_leader_does_not_rely_on_its_own_timer(story):
    """The old leader records the renewal after the election, and the new leader confirms the barrier."""
    old = story.cluster.leader
    story.isolate(old)
    old.driver.stopped = True
    old.is_up = False  # As if suspended: it misses its ticks, and still considers itself the leader.
    story.wait_for_new_leader(old.term)
    story.run_for(TTL_MS - 1_000)
    old.driver.stopped = False
    old.is_up = True
    story.cluster.heal()
    assert old.is_leader
    await story.renew(old)
    story.check_promise()


@ELECTIONS
async def test_new_leader_grants_the_full_ttl(story, how):
    await story.keep_renewing()
    story.run_for(TTL_MS - 500)
    story.elect(how)
    story.safe_until_ms = story.now_ms() + TTL_MS
    story.check_expires_on_time()


async def test_time_without_a_leader_does_not_count(story):
    await story.keep_renewing()
    term = story.cluster.leader.term
    story.cluster.partition([1], [2], [3])
    story.run_for(3 * TTL_MS)
    story.cluster.heal()
    story.wait_for_new_leader(term)
    story.safe_until_ms = story.now_ms() + TTL_MS
    story.check_expires_on_time()


@pytest.mark.parametrize("how", ["transfer", "restart leader"])
async def test_frequent_elections_do_not_keep_an_abandoned_lease(story, how):
    await story.keep_renewing()
    while story.has_key():
        assert story.now_ms() < story.safe_until_ms + 3 * TTL_MS
        story.elect(how)
        story.cluster.time.run_until(lambda: not story.has_key(), story.now_ms() + TTL_MS // 3)
    assert story.now_ms() >= story.safe_until_ms


@ELECTIONS
async def test_renewal_cancels_a_checkpoint(story, how):
    await story.renew()
    story.run_for(TTL_MS - 500)
    story.transfer()
    story.run_until(lambda: story.follower.leases.get(story.lease).spent_ms > TTL_MS // 3)
    await story.renew()
    story.elect(how)
    story.check_promise()


async def test_renewal_loses_against_an_expiry_in_the_log(story):
    leader = story.cluster.leader
    last_index = story.last_index()
    story.run_until(lambda: story.last_index() > last_index)
    assert story.has_key(), "the expiry is proposed, but not applied"
    with pytest.raises(KeyValueStoreError.LeaseNotFound):
        await story.renew(leader)


async def test_renewal_loses_against_an_expiry_of_the_previous_leader(story):
    leader = story.cluster.leader
    last_index = story.last_index()
    story.run_until(lambda: all(member.driver.raw.last_index > last_index for member in story.cluster))
    story.cluster.crash(leader.node_id)
    story.wait_for_new_leader(leader.term)
    assert story.has_key(), "the expiry is replicated, but not committed"
    with pytest.raises(KeyValueStoreError.LeaseNotFound):
        await story.renew(story.cluster.leader)


async def test_expiry_is_not_forwarded_to_the_next_leader(story):
    """A leader queues proposals while it hands over. Its successor may already have renewed the lease."""
    old = story.cluster.leader
    story.run_until(lambda: bool(old.driver.proposals.waiting))
    story.transfer()
    story.safe_until_ms = story.now_ms() + TTL_MS
    story.check_promise()


@pytest.mark.parametrize("step_ms", [-DAY_MS, DAY_MS])
async def test_clock_step_does_not_affect_a_renewed_lease(story, step_ms):
    await story.keep_renewing()
    for member in story.cluster:
        member.clock_ahead_ms = step_ms
    await story.keep_renewing(1)
    for member in story.cluster:
        member.clock_ahead_ms = -step_ms
    story.transfer()
    story.safe_until_ms = story.now_ms() + TTL_MS
    story.check_expires_on_time()


async def test_every_member_reports_the_remaining_time(story):
    await story.keep_renewing()
    story.run_for(1_000)
    assert [story.remaining_ms(member) for member in story.cluster] == 3 * [pytest.approx(2_000, abs=20)]


async def test_remaining_time_includes_the_extension_by_an_election(story):
    await story.keep_renewing()
    story.run_for(2_000)
    story.restart(*story.cluster)
    story.run_for(1_000)
    assert [story.remaining_ms(member) for member in story.cluster] == 3 * [pytest.approx(2_000, abs=20)]


async def test_read_of_remaining_time_waits_for_a_slow_leader(story, monkeypatch):
    for delay_ms in range(0, LEASE_REQUEST_MS, 20):  # A sudden delay would cause an election.
        monkeypatch.setattr("aspen.cluster.deterministic._DELAY_MS", (delay_ms, delay_ms))
        story.run_for(100)
    started_ms = story.now_ms()
    await story.follower.lease_keeper.catch_up()
    assert story.now_ms() - started_ms > LEASE_REQUEST_MS + LEASE_CHECK_MS


async def test_read_of_remaining_time_moves_to_the_next_leader(story):
    follower = story.follower
    story.cluster.leader.crash()
    await follower.lease_keeper.catch_up()
    assert story.remaining_ms(follower) == pytest.approx(TTL_MS, abs=50)


async def test_restarted_follower_learns_of_many_renewals(story):
    follower = story.follower
    kv = KvClient(story.cluster.leader)
    leases = [(await kv.grant(DAY_MS)).lease for _ in range(LEASE_READ_BATCH + 1)]
    story.run_for(2_000)
    for start in range(0, len(leases), 100):
        await story.cluster.leader.lease_keeper.renew(*leases[start : start + 100])
    story.cluster.crash(follower.node_id)
    story.cluster.restart(follower.node_id)
    story.run_for(LEASE_CHECK_MS)
    remaining = [follower.lease_keeper.remaining_ms(follower.leases.get(lease)) for lease in leases]
    assert min(remaining) > DAY_MS - 1_000


@pytest.mark.parametrize("seed", seeds(8, large=20))
async def test_acknowledged_renewal_holds_under_faults(seed):
    """Renewals come late, so that they race with checkpoints and expiries."""
    rng = random.Random(seed)
    story = await Story(seed, size=3).begin()
    cluster = story.cluster
    for _ in range(25):
        for _ in range(rng.randrange(4)):
            member = cluster[rng.randint(1, 3)]
            fault = rng.randrange(4)
            if fault == 0:
                story.isolate(member)
            elif fault == 1:
                cluster.crash(member.node_id)
                cluster.restart(member.node_id)
            elif cluster.leader is not None:
                cluster.heal()
                cluster.leader.driver.transfer_leader(member.node_id)
            cluster.time.run_until(
                lambda: not story.has_key(), story.now_ms() + rng.randrange(TTL_MS * 2 // 3)
            )
            assert story.has_key() or story.now_ms() >= story.safe_until_ms
        try:
            await story.renew(cluster[rng.randint(1, 3)])
        except KeyValueStoreError.LeaseNotFound:
            assert story.now_ms() >= story.safe_until_ms
            return
        except KeyValueStoreError:
            cluster.heal()
