"""Lookups in the DHT as the relay and DNS see them: caching, bounds and coalescing."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from aspen import limits
from aspen.errors import NetworkError, NoLeader
from aspen.limits import DHT_CACHE_MIN_MS, DHT_LOOKUPS
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtLookup
from aspen.pkarr.dht_network import DhtNetwork
from tests.support.state.signed_packets import KEY, packet, refused

OLD, NEW = packet(), packet(later_us=5)
KEYS = [number.to_bytes(32) for number in range(10_000)]
LIVES = [(packet("@ 120 A 192.0.2.1"), 120_000), (packet("@ 0 A 192.0.2.1"), DHT_CACHE_MIN_MS)]
UNKNOWN = (False, None)


class World:
    """A DHT that answers as it is told to, a clock, and a store whose cluster has no leader."""

    def __init__(self) -> None:
        self.now_ms = 1_000_000
        self.found = DhtLookup(None, 8)
        self.gets = 0
        self.proposed = []
        self.open = asyncio.Event()
        self.open.set()
        self.network = DhtNetwork(self, lambda: self.now_ms, store=self.store)

    async def get(self, public_key: bytes) -> DhtLookup:
        self.gets += 1
        await self.open.wait()
        return self.found

    async def store(self, found: SignedPacket) -> None:
        self.proposed.append(found)
        raise NoLeader("no leader is known")

    async def resolve(self, there: SignedPacket | None, after_ms: int = 0) -> tuple[SignedPacket | None, int]:
        """What is served when the DHT has this, and the lookups so far."""
        self.found = DhtLookup(there, 8)
        self.now_ms += after_ms
        return await self.network.resolve(KEY), self.gets

    async def begin(self, *keys: bytes, client: str | None = None, anew: bool = False) -> list[asyncio.Task]:
        """Lookups that last until `open` is set."""
        self.open.clear()
        tasks = [asyncio.create_task(self.network.resolve(key, client, anew=anew)) for key in keys]
        for _ in range(2):
            await asyncio.sleep(0)
        return tasks


@pytest.fixture
async def world():
    made = World()
    yield made
    await made.network.close()


@pytest.mark.parametrize(("there", "life_ms"), [*LIVES, (None, limits.DHT_NEGATIVE_MS)])
async def test_what_was_found_is_proposed_and_remembered_for_the_life_of_its_records(world, there, life_ms):
    assert world.network.known(KEY) == UNKNOWN
    assert await world.resolve(there) == (there, 1)
    assert world.proposed == ([there] if there else [])
    known, answers = world.network.known(KEY)
    assert (known, answers is None) == (True, there is None)
    assert await world.resolve(NEW, life_ms - 1) == (there, 1)
    world.now_ms += 1
    assert world.network.known(KEY) == UNKNOWN
    assert await world.resolve(NEW) == (NEW, 2)


async def test_a_less_recent_one_does_not_take_the_place_of_what_was_seen(world):
    world.network = DhtNetwork(world, lambda: world.now_ms, AsyncMock())  # which stores nothing
    await world.resolve(NEW)
    assert await world.resolve(OLD, DHT_CACHE_MIN_MS) == (NEW, 2)
    assert await world.resolve(None, DHT_CACHE_MIN_MS) == (None, 3)  # the DHT has forgotten, and so do we


async def test_who_wants_it_anew_has_a_lookup_that_began_afterwards(world):
    (first,), anew = await world.begin(KEY), await world.begin(KEY, KEY, KEY, anew=True)
    assert world.gets == 1
    world.open.set()
    assert await first is None
    world.found = DhtLookup(OLD, 8)
    assert await asyncio.gather(*anew) == [OLD] * 3
    assert await world.resolve(None) == (OLD, 2)


async def test_a_key_is_looked_up_again_if_few_others_are(world):
    world.found = DhtLookup(OLD, 8)
    for key in KEYS[:DHT_LOOKUPS]:
        world.network.look_again(key)
    await asyncio.sleep(0)
    assert world.proposed == [OLD] * (DHT_LOOKUPS // 2)
    (waiting,) = await world.begin(KEY)
    await asyncio.wait_for(world.network.close(), 30)  # it ends what is under way
    assert isinstance(*await asyncio.gather(waiting, return_exceptions=True), asyncio.CancelledError)


async def test_lookups_of_one_key_are_one_and_outlive_those_who_gave_up(world):
    world.found = DhtLookup(OLD, 8)
    impatient, *others = await world.begin(*[KEY] * 20)
    impatient.cancel()
    await asyncio.sleep(0)
    world.open.set()
    assert (await asyncio.gather(*others), world.gets) == ([OLD] * 19, 1)


async def test_more_lookups_than_the_bound_are_refused_not_queued(world):
    waiting = [(await world.begin(KEYS[n], client=f"192.0.2.{n}"))[0] for n in range(DHT_LOOKUPS)]
    with refused(NetworkError, "network_busy"):
        await world.network.resolve(KEY)
    world.open.set()
    await asyncio.gather(*waiting)
    assert await world.network.resolve(KEY) is None


async def test_a_client_leaves_as_many_lookups_to_others_as_it_has(world):
    greedy = await world.begin(*KEYS[:DHT_LOOKUPS], client="192.0.2.1")
    (modest,) = await world.begin(KEY, client="192.0.2.2")
    world.open.set()
    assert await modest is None
    ended = await asyncio.gather(*greedy, return_exceptions=True)
    assert sum(isinstance(each, NetworkError) for each in ended) == ended.count(None) == DHT_LOOKUPS // 2


async def test_a_dht_that_does_not_answer_is_said_so_and_left_alone_for_a_moment(world):
    world.found = DhtLookup(None, 0)
    for _ in range(3):
        with refused(NetworkError, "network_unreachable"):
            await world.network.resolve(KEY)
    assert (world.gets, world.network.known(KEY)) == (1, UNKNOWN)  # that is not to know that there is none
    world.now_ms += limits.DHT_UNREACHABLE_MS
    world.found = DhtLookup(None, 8, timed_out=True)
    with pytest.raises(NetworkError):
        await world.network.resolve(KEY)
    assert world.network.known(KEY) == UNKNOWN
    assert await world.resolve(None) == (None, 3)


async def test_cache_is_bounded(world):
    for key in KEYS[: limits.DHT_CACHE_ENTRIES + 10]:
        await world.network.resolve(key)
    assert sum(world.network.known(key)[0] for key in KEYS) == limits.DHT_CACHE_ENTRIES
