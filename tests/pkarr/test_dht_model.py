"""Joining, lookups and publications in a large and lossy model of the DHT, in simulated time."""

import asyncio

import pytest

from aspen.errors import NetworkError
from aspen.nameserver.dht_fallback import DNS_DHT_WAIT_MS
from aspen.pkarr.client import DhtSource, Publisher
from aspen.pkarr.core.krpc import decode
from tests.support.pkarr.model_dht import BITS, ModelDht, now_s, simulated
from tests.support.pkarr.small_dht import publishing
from tests.support.state.signed_packets import ALICE, KEY, NOW_US, PACKET, A, packet, somebody
from tests.support.tiers import matrix, scaled, seeded, seeds

each_seed = pytest.mark.parametrize("seed", seeds(1, large=4))


def state(client) -> str:
    return client.connection.state.name


@pytest.mark.parametrize(("silent", "least_share"), [(0.25, 0.95), (0.4, 0.9)])
@simulated
async def test_missing_key_is_denied_in_time_for_the_first_query(silent, least_share):
    dht = ModelDht(seeded(0), silent)
    count = scaled(40, large=1_000)
    timely = 0
    async with dht.client() as client:
        for _ in range(count):
            started_s = now_s()
            lookup = await client.get(dht.chance.randbytes(32))
            timely += not lookup.timed_out and now_s() - started_s < DNS_DHT_WAIT_MS / 1_000
    print(f"{timely} of {count} lookups were in time, with {silent:.0%} of the contacts silent")
    assert timely >= least_share * count


@pytest.mark.parametrize("silent", matrix([0.25, 0.4, 0.55], in_ci=[0.55]))
@simulated
async def test_first_lookup_finds_a_key_through_a_server_that_names_three_contacts(silent):
    dht = ModelDht(seeded(1), silent)
    dht.router_contacts = lambda: dht.chance.sample(range(1 << BITS), 3)
    count = scaled(15, large=200)
    found = 0
    for number in range(count):
        dht.store(published := packet(by=somebody(number)))
        async with dht.client() as client:
            lookup = await client.get(published.public_key)
        assert lookup.packet == published or lookup.timed_out, "a published key is never absent"
        found += lookup.packet == published
    assert found >= 0.8 * count


@pytest.mark.parametrize("contact_count", [0, 3])
@simulated
async def test_bootstrap_server_alone_is_no_connection(contact_count):
    dht = ModelDht(seeded(2), loss=0)
    dht.router_contacts = lambda: [node for node in range(999) if dht.is_silent(node)][:contact_count]
    async with dht.client() as client:
        with pytest.raises(NetworkError):
            (await client.get(KEY)).result()
        assert (state(client), client.connection.failure) == ("UNREACHABLE", "too few DHT nodes respond")


@simulated
async def test_client_joins_although_the_contacts_near_its_id_are_silent():
    dht = ModelDht(seeded(2), loss=0)
    silent = [node for node in range(999) if dht.is_silent(node)][:8]
    responsive = [node for node in range(999) if not dht.is_silent(node)][:8]
    receive = dht.receive

    def answer_by_target(data, address, protocol):
        arguments = decode(data)[b"a"]
        dht.router_contacts = lambda: silent if arguments[b"target"] == arguments[b"id"] else responsive
        receive(data, address, protocol)

    dht.receive = answer_by_target
    async with dht.client() as client:
        assert await client.connection.join()


@each_seed
@simulated
async def test_outage_during_a_lookup_never_hides_a_key(seed):
    dht = ModelDht(seed)
    async with dht.client() as client:
        for step in range(15):
            dht.store(published := packet(by=somebody(step)))
            dht.is_up = True
            assert await client.connection.join()
            getting = asyncio.create_task(client.get(published.public_key))
            await asyncio.sleep(0.05 * step)
            dht.is_up = False
            lookup = await getting
            assert lookup.packet == published or lookup.timed_out
            await asyncio.sleep(20)


@each_seed
@simulated
async def test_idle_client_notices_an_outage_and_returns_without_its_bootstrap_node(seed):
    dht = ModelDht(seed)
    dht.store(PACKET)
    async with dht.client() as client:
        await asyncio.sleep(100)
        assert state(client) == "CONNECTED"
        dht.has_router = dht.is_up = False
        await asyncio.sleep(60)
        assert state(client) == "UNREACHABLE"
        await asyncio.sleep(600)
        dht.is_up = True
        await asyncio.sleep(15)
        assert (state(client), (await client.get(KEY)).packet) == ("CONNECTED", PACKET)


@each_seed
@pytest.mark.parametrize("outage_s", [5, 300])
@simulated
async def test_packets_accepted_around_an_outage_arrive_within_a_minute_of_its_end(seed, outage_s):
    dht = ModelDht(seed)
    packets = [packet(by=somebody(number)) for number in range(20)]
    async with dht.client() as client, publishing(client) as publisher:
        for number, each in enumerate(packets):
            dht.has_router = dht.is_up = number < 10  # This interrupts publications at every stage.
            publisher.publish(each, is_renewal=False)
            await asyncio.sleep(0.2)
        await asyncio.sleep(outage_s)
        dht.is_up = True
        await asyncio.sleep(60)
        assert min(map(dht.copies, packets)) >= 4
        assert (publisher.queue_length, publisher.dropped) == (0, 0)


@simulated
async def test_only_the_newest_packet_is_retried_and_not_forever():
    dht = ModelDht(seeded(3))
    newer = packet(later_us=1)
    async with dht.client() as client, publishing(client) as publisher:
        dht.drops_puts = True
        for each in (PACKET, newer):
            publisher.publish(each, is_renewal=False)
            await asyncio.sleep(100)
        dht.drops_puts = False
        await asyncio.sleep(60)
        assert (dht.copies(newer) >= 4, publisher.published, publisher.conflicts) == (True, 1, 0)
        dht.drops_puts = True
        publisher.publish(newer, is_renewal=True)
        await asyncio.sleep(900)
        assert (publisher.queue_length, publisher.dropped) == (0, 1)


@simulated
async def test_own_packet_arrives_within_a_minute_of_the_end_of_an_outage():
    dht = ModelDht(seeded(5))
    dht.is_up = False
    async with dht.client() as client:
        publisher = Publisher(ALICE, [DhtSource(client)], lambda: [A], wall_us=lambda: NOW_US)
        publisher.start()
        await asyncio.sleep(1_200)
        dht.is_up = True
        await asyncio.sleep(60)
        assert dht.copies(packet()) >= 4
        await publisher.close()


@simulated
async def test_keys_whose_nodes_are_busy_do_not_hold_up_other_keys():
    dht = ModelDht(seeded(6))
    others = [packet(by=somebody(number)) for number in range(20)]
    async with dht.client() as client, publishing(client) as publisher:
        for _ in range(10):  # The client gets to know the DHT.
            await client.get(dht.chance.randbytes(32))
        for later_us in range(40):
            publisher.publish(packet(later_us=later_us), is_renewal=True)
            await asyncio.sleep(0.05)
        for each in others:
            publisher.publish(each, is_renewal=False)
        await asyncio.sleep(0.5)
        assert (publisher.queue_length, dht.banned_by) == (0, set())


@pytest.mark.nightly
@simulated
async def test_default_rate_is_reached_without_a_ban():
    dht = ModelDht(seeded(4))
    async with dht.client() as client, publishing(client) as publisher:
        for number in range(1_200):
            publisher.publish(packet(by=somebody(number)), is_renewal=False)
        await asyncio.sleep(25)
        assert (publisher.published >= 1_180, dht.banned_by) == (True, set())
