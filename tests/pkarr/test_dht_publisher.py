"""The order and rate of DHT publishing, and the leader's republish rounds."""

import asyncio
import copy
from contextlib import AsyncExitStack

import pytest
from aiohttp import ClientSession

from aspen import limits
from aspen.state.packets.commands import PacketPut
from tests.support.pkarr.small_dht import HOST, Leader, running, started_publisher
from tests.support.real_node import real_node, set_limit, url_of
from tests.support.state.signed_packets import NOW_US, PACKET, packet, somebody
from tests.support.waiting import eventually

PACKETS = sorted((packet(by=somebody(number)) for number in range(30)), key=lambda each: each.public_key)
KEYS = [each.public_key for each in PACKETS]
HOUR_MS = 3_600_000


@pytest.fixture
async def dht(monkeypatch):
    """Yield the only node of a DHT. `dht.publisher(per_s)` returns a started publisher."""
    set_limit(monkeypatch, "DHT_QUERY_MS", 60_000)
    async with running(HOST) as (client, (node,)), AsyncExitStack() as stack:

        def publisher(per_s: int = 1_000):
            instance = started_publisher(client, per_s)
            stack.push_async_callback(instance.close)
            return instance

        node.publisher = publisher
        yield node


async def published(dht, count: int) -> list[bytes]:
    await eventually(lambda: len(dht.keys) >= count)
    return dht.keys


async def test_new_records_go_before_renewals(dht):
    publisher = dht.publisher()
    publisher.publish(PACKETS[0], is_renewal=True)
    publisher.publish(PACKETS[1], is_renewal=False)
    assert await published(dht, 2) == [KEYS[1], KEYS[0]]


async def test_puts_alternate_with_the_round(dht):
    publisher = dht.publisher()
    for each in PACKETS[:3]:
        publisher.republish(each)
    for each in PACKETS[3:6]:
        publisher.publish(each, is_renewal=False)
    assert await published(dht, 6) == [KEYS[number] for number in (0, 3, 1, 4, 2, 5)]


async def test_awaited_packet_goes_first(dht):
    publisher = dht.publisher()
    for each in PACKETS[:5]:
        publisher.publish(each, is_renewal=False)
    assert (await publisher.wait_for_result(PACKETS[4], 30)).node_count == 1
    assert dht.keys[0] == KEYS[4]


async def test_unreachable_node_does_not_hide_the_count(monkeypatch, turn_clock):
    for name, value in {"QUERY": 90_000, "REPORT_STORE": 3_000}.items():
        set_limit(monkeypatch, f"DHT_{name}_MS", value)
    async with running(*[HOST] * 3) as (client, nodes):
        nodes[2].is_unreachable = True
        publisher = started_publisher(client, 1_000)
        with turn_clock.stopped():
            publisher.publish(PACKET, is_renewal=False)
            reporting = asyncio.create_task(publisher.wait_for_result(PACKET, 6))
            while not hasattr(nodes[1], "asked_by"):
                await client.query_node(nodes[0].address, bytes(20))
            for _ in range(2):  # advance to the store phase, then to the deadline
                for node in nodes[:2] * 4:  # these answers follow those to the publication
                    await client.query_node(node.address, bytes(20))
                turn_clock(3)
            assert (await reporting).node_count == 2
        await publisher.close()


async def test_only_the_newest_queued_packet_is_published(dht):
    publisher = dht.publisher()
    for later_us in (1, 3, 2):
        publisher.publish(packet(later_us=later_us), is_renewal=False)
    await publisher.wait_for_result(packet(later_us=3), 30)
    assert dht.puts == [NOW_US + 3]


async def test_queue_is_bounded(dht):
    publisher = dht.publisher()
    for number in range(limits.DHT_PUBLISH_LANE_SIZE + 1):
        other = copy.copy(PACKET)  # signing this many packets would be slow
        other.public_key = number.to_bytes(32)
        publisher.publish(other, is_renewal=True)
    assert (publisher.queue_length, publisher.dropped) == (limits.DHT_PUBLISH_LANE_SIZE, 1)
    publisher.publish(PACKET, is_renewal=False)
    assert publisher.dropped == 1, "renewals leave room for new records"
    await publisher.close()


async def test_rate_holds_while_nodes_are_unreachable(dht, turn_clock):
    dht.is_unreachable = True
    with turn_clock.stopped():
        publisher = dht.publisher(per_s=8)
        for each in PACKETS:
            publisher.publish(each, is_renewal=False)
        for started in range(1, 20):
            for _ in range(5):
                await asyncio.sleep(0)
            assert publisher.queue_length == len(PACKETS) - started
            turn_clock(1 / 8 + 1e-6)


# --- the leader's rounds ----------------------------------------------------------------------


@pytest.fixture
async def packet_node(tmp_path, monkeypatch):
    """A node that stores `PACKETS`. At 1,000 publications per second, each run queues ten."""
    set_limit(monkeypatch, "DHT_REPUBLISH_TICK_MS", 5)
    set_limit(monkeypatch, "DHT_REPUBLISH_SKIP_MS", 0)
    async with real_node(tmp_path) as started:
        await asyncio.gather(*(started.proposer.propose(PacketPut(p.public_key, p.payload)) for p in PACKETS))
        yield started


async def test_round_publishes_each_packet_once_an_hour(dht, packet_node):
    leader = Leader(packet_node, dht.publisher())
    await leader.finish()
    await leader.turn(HOUR_MS - 1)
    assert dht.keys == KEYS
    await leader.finish(HOUR_MS)
    assert dht.keys == KEYS * 2


async def test_round_skips_empty_and_forged_packets(dht, packet_node):
    empty = bytes(64) + (NOW_US + 1).to_bytes(8) + bytes(12)
    await packet_node.proposer.propose(PacketPut(KEYS[0], empty))
    await packet_node.proposer.propose(PacketPut(b"\xff" * 32, PACKET.payload))
    await Leader(packet_node, dht.publisher()).finish()
    assert dht.keys == KEYS[1:]


async def test_new_leader_resumes_at_the_saved_position(dht, packet_node):
    first = Leader(packet_node, dht.publisher())
    await first.turn()
    await first.turn()  # saves the first ten, and publishes the next
    dht.keys.clear()
    await Leader(packet_node, dht.publisher()).finish()
    assert dht.keys == KEYS[10:]


async def test_former_leader_resumes_at_the_saved_position(dht, packet_node):
    first = Leader(packet_node, dht.publisher())
    await first.turn()
    await Leader(packet_node, dht.publisher()).finish()
    dht.keys.clear()
    first.led_for_ms = 0
    await first.finish()
    assert dht.keys == []


async def test_round_waits_for_an_unreachable_dht(dht, packet_node):
    leader = Leader(packet_node, dht.publisher())
    dht.refuses = True
    await leader.finish()
    assert leader.publisher.failures == 10 + 5, "after the first run, the leader tries one packet at a time"
    dht.refuses = False
    await leader.finish()
    assert dht.keys == KEYS


async def test_interval_shows_a_late_round(dht, packet_node):
    leader = Leader(packet_node, dht.publisher())
    follower = Leader(packet_node, dht.publisher())
    await leader.turn()
    await leader.turn()
    assert follower.duty.interval_s(0) == 3_600
    assert follower.duty.interval_s(3 * HOUR_MS) == 3 * 3_600
    for _ in range(2):
        await leader.turn(3 * HOUR_MS)
    await leader.turn(3 * HOUR_MS)  # the next round begins
    assert follower.duty.interval_s(3 * HOUR_MS) == 3 * 3_600


async def test_health_warns_of_too_many_packets_for_the_rate(dht, tmp_path, monkeypatch):
    set_limit(monkeypatch, "DHT_REPUBLISH_MS", 1_000)
    set_limit(monkeypatch, "DHT_ITEM_LIFE_MS", 2_000)
    bootstrap = ["{}:{}".format(*dht.address)]
    dns = {"dht_bootstrap_nodes": bootstrap, "enable_dht_publish": True, "dht_publish_per_sec": 1}
    async with real_node(tmp_path, dns=dns) as node, ClientSession(url_of(node)) as session:
        await node.leader_task_runner.stop()
        statuses = []
        for each in PACKETS[:3]:
            await node.proposer.propose(PacketPut(each.public_key, each.payload))
            async with session.get("/health") as answer:
                checks = {check["name"]: check["status"] for check in (await answer.json())["checks"]}
            statuses.append(checks["dht"])
        assert statuses == ["healthy", "healthy", "degraded"]
