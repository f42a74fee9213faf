"""Where the relay looks for a packet: in the replica, in the cluster, in the network."""

import pytest
from http_fakes import NODE_MS
from test_relay import ALICE, BOB, MESSAGE, NOW_US, PACKET, PATH, signed

from aspen.errors import NetworkError, NoLeader
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message
from aspen.pkarr.relay.routes import RelayRules
from aspen.state.packets.commands import PacketPut
from aspen.state.packets.table import PacketLife
from aspen.state.ports import Consistency


@pytest.fixture(params=[False, True], ids=["node", "worker"])
def by_worker(request):
    """All tests of this module run without a worker, then with one."""
    return bool(request.param)


@pytest.mark.parametrize("policy", ["", "?policy=CacheOnly", "?policy=CacheFirst", "?policy=NetworkOnly"])
async def test_without_a_network_there_is_the_replica(start, network, cluster, policy):
    network.asks = False
    for client in (await start(), await start(network=network)):
        assert (await client.get(f"/{BOB.z32}{policy}")).error == (404, "not_found")
        await client.put(PATH, PACKET.payload)
        answer = await client.get(PATH + policy)
        assert (answer.body, answer.headers["aspen-source"]) == (PACKET.payload, "replica")
    assert cluster.barriers == ([Consistency.CONSISTENT] * 4 if "Network" in policy else [])
    assert network.asked == []


@pytest.mark.parametrize("policy", ["cacheonly", "Everywhere", ""])
async def test_an_unknown_policy_is_refused_and_other_parameters_are_not(start, policy):
    client = await start()
    await client.put(PATH, PACKET.payload)
    assert (await client.get(f"{PATH}?policy={policy}")).error == (400, "bad_query")
    assert (await client.get(f"{PATH}?utm_source=x")).status == 200


async def test_what_the_replica_lacks_comes_from_the_network(start, network, cluster):
    client = await start(network=network)
    assert (await client.get(PATH)).error == (404, "not_found")
    network.packets[ALICE.endpoint_id] = PACKET
    assert (await client.get(PATH + "?policy=CacheOnly")).error == (404, "not_found")
    for policy in ("", "?policy=CacheFirst", "?policy=NetworkOnly"):
        answer = await client.get(PATH + policy)
        assert (answer.status, answer.body) == (200, PACKET.payload)
        assert answer.headers["aspen-source"] == "network"
        assert (await client.get(PATH + policy, If_None_Match=answer.headers["etag"])).status == 304
    assert cluster.commands == []  # it isn't replicated
    network.failure = NetworkError("network_busy", "too many lookups")
    assert (await client.get(PATH)).error == (503, "network_busy")


async def test_the_network_is_asked_only_if_it_must_and_the_more_recent_wins(start, network):
    client = await start(network=network)
    await client.put(PATH, PACKET.payload)
    network.packets[ALICE.endpoint_id] = SignedPacket.parse(ALICE.endpoint_id, signed(MESSAGE, NOW_US - 1))
    answer = await client.get(PATH)
    assert (answer.body, network.asked, network.served_keys) == (PACKET.payload, [], [ALICE.endpoint_id])
    answer = await client.get(PATH + "?policy=NetworkOnly")
    assert (answer.body, answer.headers["aspen-source"]) == (PACKET.payload, "replica")
    assert network.asked == [(ALICE.endpoint_id, True)]
    newer = signed(MESSAGE, NOW_US + 1)
    network.packets[ALICE.endpoint_id] = SignedPacket.parse(ALICE.endpoint_id, newer)
    answer = await client.get(PATH + "?policy=NetworkOnly")
    assert (answer.body, answer.headers["aspen-source"]) == (newer, "network")


async def test_who_asks_the_network_is_denied_a_packet_only_by_all(start, network, cluster):
    client = await start(network=network)
    path = PATH + "?policy=NetworkOnly"
    no_dht, no_leader = NetworkError("network_unreachable", "nobody answers"), NoLeader("no leader is known")
    assert (await client.get(path)).error == (404, "not_found")
    network.failure = no_dht
    assert (await client.get(path)).error == (503, "network_unreachable")
    network.failure, cluster.failure = None, no_leader
    assert (await client.get(path)).error == (503, "no_leader")
    cluster.failure = None
    await client.put(PATH, PACKET.payload)
    network.failure = no_dht
    assert (await client.get(path)).body == PACKET.payload
    network.failure, cluster.failure = None, no_leader
    assert (await client.get(path)).body == PACKET.payload
    network.failure = no_dht
    assert (await client.get(path)).status == 503  # what this replica has may be old
    network.asks = False
    assert (await client.get(path)).error == (503, "no_leader")


async def test_a_packet_that_is_over_here_comes_back_from_the_network(start, network, cluster):
    client = await start(rules=RelayRules(life=PacketLife(retention_ms=60_000)), network=network)
    await client.put(PATH, PACKET.payload)
    record = cluster.packets[ALICE.endpoint_id]
    cluster.packets[ALICE.endpoint_id] = record._replace(received_at_ms=NODE_MS - 60_001)
    assert (await client.get(PATH)).error == (404, "not_found")
    network.packets[ALICE.endpoint_id] = PACKET
    assert (await client.get(PATH)).headers["aspen-source"] == "network"


async def test_what_was_unpublished_does_not_come_back_from_the_network(start, network, cluster):
    client = await start(network=network)
    await client.put(PATH, PACKET.payload)
    assert (await client.request("DELETE", f"/v1/packets/{ALICE.z32}")).status == 204
    network.packets[ALICE.endpoint_id] = PACKET
    answer = await client.get(PATH)
    assert answer.error == (404, "not_found")
    assert answer.json["timestamp_us"] == NOW_US
    assert network.asked == [(ALICE.endpoint_id, False)]


async def test_what_is_accepted_is_published_what_is_refused_is_not(start, network):
    client = await start(network=network)
    assert "pkarr-dht-stored-nodes" not in (await client.put(PATH, PACKET.payload)).headers
    await client.put(PATH, signed(MESSAGE, NOW_US - 1))
    assert network.published == [PACKET]
    as_to_a_pkarr_relay = await client.put(f"/{ALICE.z32}", PACKET.payload)
    assert as_to_a_pkarr_relay.headers["pkarr-dht-stored-nodes"] == "17"


async def test_records_that_are_there_already_are_stored_anew_and_left_to_the_next_republication(
    start, network, cluster
):
    client = await start(network=network)
    again = [signed(MESSAGE, NOW_US + number) for number in range(3)]
    for payload in (*again, again[-1]):
        assert (await client.put(PATH, payload)).status == 204
    assert cluster.commands == [PacketPut(ALICE.endpoint_id, payload) for payload in again]
    assert [packet.payload for packet in network.published] == again[:1]
    other = signed(build_message(ALICE.endpoint_id, ["@ A 192.0.2.1"]), NOW_US + 9)
    await client.put(PATH, other)
    assert network.published[-1].payload == other
