"""DHT lookups for the pkarr relay and DNS: caching, limits and coalescing."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aspen.base import limits
from aspen.base.limits import DHT_LOOKUPS
from aspen.errors import NetworkError, NoLeader
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht import DhtLookup
from aspen.pkarr.dht_network import DHT_NEGATIVE_MS, DhtNetwork
from aspen.state.packets.overdue import DHT_CACHE_MIN_MS
from tests.support.state.signed_packets import KEY, packet, refused

OLD = packet()
NEW = packet(later_us=5)
KEYS = [number.to_bytes(32) for number in range(10_000)]
LIVES = [(packet("@ 120 A 192.0.2.1"), 120_000), (packet("@ 0 A 192.0.2.1"), DHT_CACHE_MIN_MS)]


class ScriptedDht:
    """A scripted DHT, a clock, and a store whose cluster has no leader."""

    def __init__(self) -> None:
        self.now_ms = 1_000_000
        self.found = DhtLookup(None, 8)
        self.connection = SimpleNamespace(state=None)
        self.gets = 0
        self.proposed = []
        self.open = asyncio.Event()
        self.open.set()
        self.network = DhtNetwork(self, lambda: self.now_ms, store=self.store)

    async def get(self, public_key: bytes) -> DhtLookup:
        self.gets += 1
        await self.open.wait()
        return self.found

    async def store(self, packet: SignedPacket) -> None:
        self.proposed.append(packet)
        raise NoLeader("no leader is known")

    async def resolve(self, there: SignedPacket | None, after_ms: int = 0) -> tuple[SignedPacket | None, int]:
        """Resolve while the DHT has `there`. Return the served packet and the number of lookups so far."""
        self.found = DhtLookup(there, 8)
        self.now_ms += after_ms
        return await self.network.resolve(KEY), self.gets

    async def begin(
        self, *keys: bytes, client: str | None = None, bypass_cache: bool = False
    ) -> list[asyncio.Task]:
        """Start lookups that block until `open` is set."""
        self.open.clear()
        tasks = [
            asyncio.create_task(self.network.resolve(key, client, bypass_cache=bypass_cache)) for key in keys
        ]
        for _ in range(2):
            await asyncio.sleep(0)
        return tasks


@pytest.fixture
async def dht():
    instance = ScriptedDht()
    yield instance
    await instance.network.close()


@pytest.mark.parametrize(("there", "life_ms"), [*LIVES, (None, DHT_NEGATIVE_MS)])
async def test_result_is_proposed_and_cached_for_its_ttl(dht, there, life_ms):
    assert dht.network.cached(KEY) is None
    assert await dht.resolve(there) == (there, 1)
    assert dht.proposed == ([there] if there else [])
    assert (dht.network.cached(KEY).answers is None) == (there is None)
    assert await dht.resolve(NEW, life_ms - 1) == (there, 1)
    dht.now_ms += 1
    assert dht.network.cached(KEY) is None
    assert await dht.resolve(NEW) == (NEW, 2)


async def test_older_result_does_not_replace_a_cached_one(dht):
    dht.network = DhtNetwork(dht, lambda: dht.now_ms, AsyncMock())  # which stores nothing
    await dht.resolve(NEW)
    assert await dht.resolve(OLD, DHT_CACHE_MIN_MS) == (NEW, 2)
    # the DHT has dropped the packet, so the cache does too
    assert await dht.resolve(None, DHT_CACHE_MIN_MS) == (None, 3)


async def test_forced_refresh_uses_a_lookup_started_afterwards(dht):
    (first,) = await dht.begin(KEY)
    uncached = await dht.begin(KEY, KEY, KEY, bypass_cache=True)
    assert dht.gets == 1
    dht.open.set()
    assert await first is None
    dht.found = DhtLookup(OLD, 8)
    assert await asyncio.gather(*uncached) == [OLD] * 3
    assert await dht.resolve(None) == (OLD, 2)


async def test_key_is_refreshed_only_while_few_lookups_run(dht):
    dht.found = DhtLookup(OLD, 8)
    for key in KEYS[:DHT_LOOKUPS]:
        dht.network.refresh(key)
    await asyncio.sleep(0)
    assert dht.proposed == [OLD] * (DHT_LOOKUPS // 2)
    (waiting,) = await dht.begin(KEY)
    await asyncio.wait_for(dht.network.close(), 30)  # closing cancels pending lookups
    assert isinstance(*await asyncio.gather(waiting, return_exceptions=True), asyncio.CancelledError)


async def test_lookups_are_coalesced_and_survive_cancellation(dht):
    dht.found = DhtLookup(OLD, 8)
    impatient, *others = await dht.begin(*[KEY] * 20)
    impatient.cancel()
    await asyncio.sleep(0)
    dht.open.set()
    assert (await asyncio.gather(*others), dht.gets) == ([OLD] * 19, 1)


async def test_lookups_over_the_limit_are_rejected(dht):
    waiting = [(await dht.begin(KEYS[n], client=f"192.0.2.{n}"))[0] for n in range(DHT_LOOKUPS)]
    with refused(NetworkError, "network_busy"):
        await dht.network.resolve(KEY)
    dht.open.set()
    await asyncio.gather(*waiting)
    assert await dht.network.resolve(KEY) is None


async def test_client_leaves_as_many_lookup_slots_as_it_uses(dht):
    greedy = await dht.begin(*KEYS[:DHT_LOOKUPS], client="192.0.2.1")
    (modest,) = await dht.begin(KEY, client="192.0.2.2")
    dht.open.set()
    assert await modest is None
    ended = await asyncio.gather(*greedy, return_exceptions=True)
    assert sum(isinstance(each, NetworkError) for each in ended) == ended.count(None) == DHT_LOOKUPS // 2


async def test_failed_lookup_is_counted_and_not_cached(dht):
    for dht.found in (DhtLookup(None, 0), DhtLookup(None, 8, timed_out=True)):
        with refused(NetworkError, "network_unreachable"):
            await dht.network.resolve(KEY)
        assert dht.network.cached(KEY) is None
    assert (await dht.resolve(None), dht.network.failures) == ((None, 3), 2)


async def test_cache_is_bounded(dht):
    for key in KEYS[: limits.DHT_CACHE_ENTRIES + 10]:
        await dht.network.resolve(key)
    assert sum(dht.network.cached(key) is not None for key in KEYS) == limits.DHT_CACHE_ENTRIES
