"""The DHT's client among nodes of a few lines on loopback."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

import pytest
from small_dht import HOST, running

from aspen.errors import NetworkError
from aspen.identity import Identity
from aspen.limits import DHT_ADDRESS_TELLERS, DHT_CLOSEST
from aspen.pkarr.core.krpc import encode, is_valid, target
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message

TARGET = bytes(20)


async def test_a_packet_is_stored_at_the_twenty_nodes_closest_to_its_key():
    identity = Identity.from_seed(bytes(32))
    packet = SignedPacket.sign(identity, build_message(identity.endpoint_id, ["@ A 192.0.2.1"]), 1)
    async with running(*[HOST] * 30) as (client, nodes):
        for at, node in enumerate(nodes):  # an answer has room for twenty
            node.others = (nodes[at + 1 :] + nodes[:at])[:20]
        stored = await client.put(packet)
    assert stored.nodes == DHT_CLOSEST == 20
    wanted = int.from_bytes(target(identity.endpoint_id), "big")
    nearest = sorted(nodes, key=lambda node: int.from_bytes(node.id, "big") ^ wanted)
    assert [node.puts for node in nearest] == [1] * 20 + [0] * 10


async def test_an_id_that_fits_is_taken_once_enough_nodes_agree_on_our_address():
    async with running(*(f"127.0.0.{1 + number}" for number in range(DHT_ADDRESS_TELLERS))) as (
        client,
        nodes,
    ):
        for node in nodes:
            assert not is_valid(client.own_id, "9.8.7.6")
            for _ in range(2 * DHT_ADDRESS_TELLERS):  # one that says so again and again is one
                assert await client.ask_for(node.address, TARGET) is not None
        assert is_valid(client.own_id, "9.8.7.6")


async def test_who_asks_us_gets_no_answer():
    """BEP 43: a node that only asks doesn't respond."""
    async with running(HOST) as (client, (node,)):
        assert client._transport is not None
        ping = {b"t": b"tt", b"y": b"q", b"q": b"ping", b"a": {b"id": node.id}}
        node.transport.sendto(encode(ping), client._transport.get_extra_info("sockname"))
        # An answer would come before what we ask afterwards.
        assert await client.ask_for(node.address, TARGET) is not None
        assert node.other_messages == []


async def test_a_key_is_unknown_if_the_time_ends_before_the_closest_nodes_have_answered():
    async with running(*[HOST] * 3) as (client, nodes):
        for node in nodes:
            node.others = [other for other in nodes if other is not node]
        assert (await client.get(TARGET + bytes(12))).result() is None
        nodes[2].datagram_received = lambda *_: None  # type: ignore[method-assign]
        found = await client.get(TARGET + bytes(12), timeout_ms=100)
        assert found.nodes_answered == 2
        with pytest.raises(NetworkError, match="too few nodes"):
            found.result()
