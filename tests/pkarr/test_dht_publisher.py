"""The order and rate of DHT publishing. See test_dht_schedule.py for the leader's rounds."""

import asyncio
import copy
from contextlib import AsyncExitStack

import pytest
from aiohttp import ClientSession

from aspen.base import limits
from aspen.pkarr.core.krpc import TOO_BIG
from aspen.state.packets.commands import PacketPut
from tests.support.pkarr.small_dht import HOST, query_node, running, started_publisher
from tests.support.real_node import real_node, set_limit, url_of
from tests.support.state.signed_packets import NOW_US, PACKET, packet, somebody
from tests.support.waiting import eventually

PACKETS = sorted((packet(by=somebody(number)) for number in range(30)), key=lambda each: each.public_key)
KEYS = [each.public_key for each in PACKETS]


@pytest.fixture
async def dht(monkeypatch):
    """Yield the only node of a DHT. `dht.publisher(per_s)` returns a started publisher."""
    set_limit(monkeypatch, "DHT_QUERY_MS", 60_000)
    set_limit(monkeypatch, "DHT_NODE_BURST", 1_000)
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
            del nodes[1].asked_by
            while not hasattr(nodes[1], "asked_by"):
                await query_node(client.socket, nodes[0])
            for _ in range(2):  # advance to the store phase, then to the deadline
                for node in nodes[:2] * 4:  # these answers follow those to the publication
                    await query_node(client.socket, node)
                turn_clock(3)
            assert (await reporting).node_count == 2
        await publisher.close()


@pytest.mark.parametrize(("code", "is_retried"), [(202, True), (TOO_BIG, False)])
async def test_rejected_packet_is_retried_unless_it_is_too_big(dht, monkeypatch, code, is_retried):
    set_limit(monkeypatch, "DHT_RETRY_MIN_MS", 1)
    dht.put_error = code
    publication = dht.publisher().republish(PACKET)
    await eventually(lambda: publication.has_ended or publication.failed_attempts)
    dht.put_error = None
    await eventually(lambda: publication.has_ended)
    assert dht.puts == [NOW_US] * is_retried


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
