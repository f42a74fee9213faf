"""When the packet store is full, a flood of fresh keys loses its own packets."""

from itertools import count

import pytest
from structlog.testing import capture_logs

from aspen.identity import Identity
from aspen.state.packets.commands import PacketPut, PacketsEvict, PacketsFrom, PacketsPut
from tests.support.http.pkarr_helpers import metric_value
from tests.support.node_handle import NodeHandle
from tests.support.real_node import set_limit
from tests.support.state.signed_packets import NOW_US, A, packet, signed, somebody

pytestmark = pytest.mark.both_loops

MAX_PACKETS = 40
FULL = (507, "full")
FLOODER = "203.0.113.7"
FLOODS = {
    "address": lambda n: FLOODER,
    "ipv4_24": lambda n: f"203.0.113.{n}",
    "ipv6_48": lambda n: f"2001:db8:f:{n:x}::1",
    "some_networks": lambda n: f"10.0.{n % 8}.1",
    "a_network_per_key": lambda n: f"10.0.{n}.1",
}


class Relay:
    """A relay behind a trusted proxy. Its leader evicts only when `evict` is called."""

    def __init__(self, client: NodeHandle) -> None:
        self.client = client
        self._numbers = count(1)
        tasks = (task for part in client.node.parts.all for task in part.leader_tasks())
        self._eviction_task = next(task for task in tasks if task.name == "packet eviction")

    def new_owner(self) -> Identity:
        return somebody(next(self._numbers))

    async def put(self, owner: Identity, address: str, payload: bytes = b"", **headers: str):
        payload = payload or packet(by=owner).payload
        return await self.client.put(f"/pkarr/{owner.z32}", payload, X_Forwarded_For=address, **headers)

    async def add(self, address: str) -> Identity:
        owner = self.new_owner()
        assert (await self.put(owner, address)).status == 204
        return owner

    async def add_users(self, users: int) -> list[Identity]:
        """Add users, each in a separate network."""
        networks = [next(self._numbers) for _ in range(users)]
        return [await self.add(f"2001:db9:{network:x}::1") for network in networks]

    async def flood(self, address_of=FLOODS["address"], keys: int = 2 * MAX_PACKETS) -> list[Identity]:
        owners = []
        for number in range(keys):
            owners.append(await self.add(address_of(number)))
            if number % 8 == 0:
                await self.evict()
        await self.evict()
        return owners

    async def add_in_bulk(self, packets: int, source: bytes | None) -> list[Identity]:
        """Add packets directly. Without `source`, they are stored as released versions store them."""
        owners = [self.new_owner() for _ in range(packets)]
        payload = packet().payload
        put = PacketsPut(tuple((owner.endpoint_id, payload) for owner in owners))
        await self.client.propose(put if source is None else PacketsFrom(put, (source,) * packets))
        return owners

    async def evict(self) -> None:
        await self._eviction_task.run(0, 0)

    def lost(self, owners: list[Identity]) -> int:
        return sum(self.client.node.packets.get(owner.endpoint_id) is None for owner in owners)

    def stored(self) -> int:
        return self.client.node.packets.count()


@pytest.fixture
def start_relay(start, monkeypatch):
    set_limit(monkeypatch, "PKARR_EVICTION_IDLE_FACTOR", 0)
    set_limit(monkeypatch, "PKARR_EVICTION_PAGE", 16)
    set_limit(monkeypatch, "PKARR_RENEWAL_BATCH_MS", 1)

    async def start_relay(**settings) -> Relay:
        settings = {"max_packets": MAX_PACKETS, "puts_per_address": 0, **settings}
        return Relay(await start(proxies=["127.0.0.1"], **settings))

    return start_relay


@pytest.fixture
async def relay(start_relay) -> Relay:
    return await start_relay()


@pytest.mark.parametrize("kind", FLOODS)
async def test_flood_evicts_its_own_keys(relay, kind):
    users = await relay.add_users(MAX_PACKETS // 2)
    await relay.flood(FLOODS[kind])
    users += await relay.add_users(3)
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.stored() == MAX_PACKETS


async def test_new_users_displace_an_earlier_flood(relay):
    await relay.flood(keys=MAX_PACKETS)
    users = []
    for _ in range(MAX_PACKETS // 2):
        users += await relay.add_users(1)
        await relay.evict()
    assert relay.lost(users) == 0


async def test_established_network_may_be_larger_than_the_flood(relay):
    office = [await relay.add("192.0.2.1") for _ in range(MAX_PACKETS * 2 // 3)]
    await relay.flood()
    assert relay.lost(office) == 0


async def test_earlier_keys_of_the_flooding_address_stay(relay):
    earlier = [await relay.add(FLOODER) for _ in range(5)]
    await relay.flood()
    assert relay.lost(earlier) == 0


async def test_neighbour_of_the_flooding_address_stays(relay):
    await relay.flood()
    neighbour = await relay.add("203.0.113.8")
    await relay.evict()
    assert relay.lost([neighbour]) == 0


async def test_renewing_does_not_protect_a_flood(relay):
    users = await relay.add_users(10)
    for number, owner in enumerate(await relay.flood(keys=MAX_PACKETS - 10)):
        renewal = packet(by=owner, later_us=1).payload
        assert (await relay.put(owner, f"10.0.{number}.1", renewal)).status == 204
    users += await relay.add_users(10)
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.stored() == MAX_PACKETS


async def test_renewal_that_races_with_eviction_stays_evictable(relay):
    owner = await relay.add(FLOODER)
    eviction = PacketsEvict((owner.endpoint_id,))
    relay.client.concurrent_writes.append(eviction)
    assert (await relay.put(owner, FLOODER, packet(by=owner, later_us=1).payload)).status == 204
    assert (await relay.client.propose(eviction)).removed == 1


@pytest.mark.parametrize("kind", ["tombstone", "conditional"])
async def test_every_kind_of_put_is_evictable(relay, kind):
    users = await relay.add_users(10)
    for _ in range(MAX_PACKETS):
        owner = relay.new_owner()
        if kind == "tombstone":
            response = await relay.put(owner, FLOODER, signed(bytes(12), NOW_US, owner))
        else:
            response = await relay.put(owner, FLOODER, If_None_Match="*")
        assert response.status == 204
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.stored() == MAX_PACKETS


async def test_operators_tombstone_stays(relay):
    owner = (await relay.flood(keys=MAX_PACKETS))[-1]
    assert (await relay.client.request("DELETE", f"/v1/packets/{owner.z32}")).status == 204
    await relay.add_users(5)
    await relay.evict()
    assert relay.stored() == MAX_PACKETS
    assert (await relay.put(owner, FLOODER)).error == (409, "older")


async def test_allowed_key_stays(relay):
    owner = (await relay.flood(keys=MAX_PACKETS))[-1]
    await relay.add_users(5)
    assert (await relay.client.put(f"/v1/packets/allowed/{owner.z32}", b"")).status == 204
    await relay.evict()
    assert relay.lost([owner]) == 0
    assert relay.stored() == MAX_PACKETS


async def test_packets_of_released_versions_stay(relay):
    users = await relay.add_in_bulk(MAX_PACKETS, None)
    await relay.flood(keys=10)
    users += await relay.add_users(1)
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.stored() <= MAX_PACKETS + MAX_PACKETS // 10


async def test_max_mib_evicts_no_more_than_was_added(start_relay):
    relay = await start_relay(max_packets=0, max_mib=1)
    users = []
    while relay.client.node.packets.usage().disk_bytes < 0.8 * 2**20:
        users += await relay.add_in_bulk(100, b"%03d" % (len(users) // 100) * 2)
    for _ in range(30):
        await relay.add_in_bulk(100, b"floods")
        await relay.evict()
    users += await relay.add_users(1)
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.stored() < 1.3 * len(users)


async def test_max_mib_evicts_packets_that_grow(start_relay, monkeypatch):
    set_limit(monkeypatch, "PKARR_HEADROOM_MIN_BYTES", 0)
    relay = await start_relay(max_packets=0, max_mib=1)
    users = await relay.add_users(10)
    flood = await relay.add_in_bulk(250, b"floods") + await relay.add_in_bulk(250, b"floods")
    await relay.evict()
    large = packet(A, *(f"n{number} TXT {'x' * 200}" for number in range(4)), later_us=1).payload
    for owners in (flood[:250], flood[250:]):
        await relay.client.propose(PacketsPut(tuple((owner.endpoint_id, large) for owner in owners)))
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.client.node.packets.usage().disk_bytes < 1.3 * 2**20


async def fill_with_users(relay: Relay, disk_bytes: float) -> list[Identity]:
    users = []
    while relay.client.node.packets.usage().disk_bytes < disk_bytes:
        users += await relay.add_in_bulk(50, b"%03d" % (len(users) // 50) * 2)
    return users


async def flood_with_large_packets(relay: Relay) -> None:
    large = packet(A, *(f"n{number} TXT {'x' * 190}" for number in range(4))).payload
    for _ in range(40):
        put = PacketsPut(tuple((relay.new_owner().endpoint_id, large) for _ in range(50)))
        await relay.evict()
        await relay.client.propose(PacketsFrom(put, (b"floods",) * 50))
    await relay.evict()


async def test_gaps_left_by_large_packets_evict_no_user(start_relay, monkeypatch):
    set_limit(monkeypatch, "PKARR_HEADROOM_MIN_BYTES", 0)
    relay = await start_relay(max_packets=0, max_mib=1)
    users = await fill_with_users(relay, 0.8 * 2**20)
    await flood_with_large_packets(relay)
    users += await relay.add_users(20)
    await relay.evict()
    assert relay.lost(users) == 0
    assert relay.client.node.packets.usage().disk_bytes < 2.75 * 2**20


async def test_gaps_evict_at_the_end_of_the_headroom(start_relay, monkeypatch):
    set_limit(monkeypatch, "PKARR_HEADROOM_GAP_SHARE", 0.2)
    relay = await start_relay(max_packets=0, max_mib=1)
    await fill_with_users(relay, 0.8 * 2**20)
    await flood_with_large_packets(relay)
    assert relay.client.node.packets.usage().disk_bytes < 1.5 * 2**20


async def test_full_store_slows_down_only_the_flooding_address(start_relay, monkeypatch):
    set_limit(monkeypatch, "PKARR_HEADROOM_ADDRESS_RATE", (0.001, 2))
    relay = await start_relay()
    await relay.flood(keys=MAX_PACKETS + 2)
    assert (await relay.put(relay.new_owner(), FLOODER)).error == FULL
    assert (await relay.put(relay.new_owner(), "203.0.113.8")).status == 204


async def test_new_keys_are_refused_beyond_the_headroom(relay, monkeypatch):
    set_limit(monkeypatch, "PKARR_HEADROOM_MIN_PACKETS", 0)
    await relay.add_in_bulk(MAX_PACKETS + MAX_PACKETS // 10, None)
    assert (await relay.put(relay.new_owner(), "192.0.2.1")).error == FULL


async def test_tiny_bound_has_no_headroom(start_relay):
    relay = await start_relay(max_packets=1)
    await relay.add_users(1)
    assert (await relay.put(relay.new_owner(), "192.0.2.1")).error == FULL


async def test_eviction_is_reported(relay):
    owner = (await relay.flood(keys=MAX_PACKETS))[-1]
    watch = await relay.client.stream(f"/v1/packets/watch?key={owner.z32}")
    await relay.client.propose(PacketPut(bytes(32), packet().payload))
    with capture_logs() as logged:
        await relay.evict()
    event = await watch.next_change()
    assert (event.name, event.data["keys"]) == ("evicted", [owner.z32])
    assert await metric_value(relay.client, "pkarr_evicted_total") == 1
    assert [entry["event"] for entry in logged] == ["packets_evicted"]
