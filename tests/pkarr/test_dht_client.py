"""The DHT client against minimal fake nodes on loopback."""

import asyncio
import os
import socket

import pytest

from aspen.base.limits import DHT_CLOSEST
from aspen.errors import NetworkError
from aspen.pkarr.core.krpc import TOO_OLD, InvalidItem, encode, is_valid, item_fields, target
from aspen.pkarr.dht import DhtClient
from aspen.pkarr.dht_socket import DHT_ADDRESS_REPORTERS
from tests.support.pkarr.small_dht import HOST, query_node, running, signed_item
from tests.support.state.signed_packets import ALICE, BOB, KEY, NOW_US, PACKET, packet

TARGET = bytes(20)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr("aspen.base.limits.DHT_QUERY_MS", 60_000)
    monkeypatch.setattr("aspen.pkarr.dht_connection.DHT_JOIN_PAUSE_MS", 1)


async def test_a_packet_is_stored_at_the_twenty_nodes_closest_to_its_key():
    async with running(*[HOST] * 30) as (client, nodes):
        assert (await client.put(PACKET)).node_count == DHT_CLOSEST == 20
        nearest = sorted(nodes, key=lambda node: int.from_bytes(node.id) ^ int.from_bytes(target(KEY)))
        assert [len(node.puts) for node in nearest] == [1] * 20 + [0] * 10
        nodes[0].refuses = True  # the client remembers nodes other than its bootstrap node
        assert (await client.get(KEY)).nodes_answered >= 8


async def test_node_id_is_derived_once_enough_nodes_agree_on_our_address():
    async with running(*(f"127.0.0.{1 + n}" for n in range(DHT_ADDRESS_REPORTERS))) as (_, nodes):
        fresh = DhtClient([], host=HOST).socket
        await fresh.open()
        for node in nodes:
            assert not is_valid(fresh.own_id, "9.8.7.6")
            for _ in range(2 * DHT_ADDRESS_REPORTERS):  # repeated reports from one node count once
                assert await query_node(fresh, node) is not None
        assert is_valid(fresh.own_id, "9.8.7.6")
        fresh.close()


async def test_incoming_queries_and_unsolicited_responses_are_ignored():
    """A read-only node does not respond (BEP 43)."""
    async with running(HOST) as (client, (node,)):
        await query_node(client.socket, node)
        ping = {b"t": b"tt", b"y": b"q", b"q": b"ping", b"a": {b"id": node.id}}
        forged = [{b"t": t, b"y": b"r", b"r": {b"id": TARGET}} for t in (bytes(4), b"", b"garbage")]
        for datagram in (*map(encode, (ping, *forged)), os.urandom(60)):
            node.transport.sendto(datagram, node.asked_by)
        for _ in range(2):  # any response would arrive before the second of these
            assert (await query_node(client.socket, node)).node_id == node.id
        assert node.other_messages == []


async def test_key_is_unknown_if_the_lookup_times_out(turn_clock):
    async with running(*[HOST] * 3) as (client, nodes):
        assert (await client.get(KEY)).result() is None
        is_asked = asyncio.Event()
        nodes[2].datagram_received = lambda *_: is_asked.set()
        getting = asyncio.create_task(client.get(KEY, timeout_ms=10_000))
        await is_asked.wait()
        for node in nodes[:2] * 2:  # these answers come after those to the lookup
            await query_node(client.socket, node)
        turn_clock(10)
        result = await getting
        assert result.nodes_answered == 2
        with pytest.raises(NetworkError, match="too few DHT nodes"):
            result.result()
        is_asked.clear()
        asking = asyncio.create_task(query_node(client.socket, nodes[2]))
        await is_asked.wait()
    await asyncio.wait({asking}, timeout=30)
    assert asking.cancelled(), "closing cancels pending lookups"


async def test_unreachable_bootstrap_node_is_fatal_only_if_alone(monkeypatch):
    def resolve(host, *arguments, asked=socket.getaddrinfo, **options):
        if host.endswith(".invalid"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return asked(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    async with running(HOST, HOST) as (_, (there, away)):
        there.others = []
        away.refuses = True
        unknown = ("no-such-host.invalid", 6881)
        for bootstrap, answers in (([away.address, unknown, there.address], 1), ([away.address], 0), ([], 0)):
            client = DhtClient(bootstrap, host=HOST)
            await client.start()
            assert (await client.get(KEY)).nodes_answered == answers
            away.datagram_received = lambda *_: None
            monkeypatch.setattr("aspen.base.limits.DHT_QUERY_MS", 1)
            await client.close()


@pytest.mark.parametrize("value", [b"not a DNS message", b"", [1, b"list"]])
async def test_invalid_item_supersedes_older_packet(value):
    async with running(HOST, HOST) as (client, nodes):
        nodes[0].item = item_fields(PACKET)
        nodes[1].item = signed_item(ALICE, value, NOW_US + 1)
        result = await client.get(KEY)
        assert (result.result(), result.invalid) == (None, InvalidItem(NOW_US + 1))


@pytest.mark.parametrize(
    "item", [signed_item(ALICE, b"older", NOW_US - 1), signed_item(BOB, b"forged", NOW_US + 1) | {b"k": KEY}]
)
async def test_older_or_forged_item_is_ignored(item):
    async with running(HOST, HOST) as (client, nodes):
        nodes[0].item = item_fields(PACKET)
        nodes[1].item = item
        result = await client.get(KEY)
        assert (result.result(), result.invalid) == (PACKET, None)
        assert (await client.put(PACKET)).node_count == 2


@pytest.mark.parametrize(("refusing", "is_outdated"), [(1, False), (2, True)])
async def test_too_old_error_needs_a_majority(refusing, is_outdated):
    async with running(*[HOST] * 3) as (client, nodes):
        for node in nodes[:refusing]:
            node.put_error = TOO_OLD
        stored = await client.put(PACKET)
        assert (stored.node_count, stored.is_outdated) == (3 - refusing, is_outdated)


async def test_packet_that_wins_a_race_is_fetched():
    newer = packet(later_us=1)
    async with running(HOST) as (client, (node,)):
        answer = node.datagram_received

        def answer_then_store_newer(data, address):
            answer(data, address)
            node.item = item_fields(newer)
            node.put_error = TOO_OLD

        node.datagram_received = answer_then_store_newer
        assert (await client.put(PACKET)).newer == newer
