"""Conditions on the PUT of a packet (RFC 9110 §13): compare and swap, decided in the log."""

import asyncio

import pytest
from http_fakes import Client, within
from test_relay import ALICE, MESSAGE, NOW_US, PACKET, PATH, signed

from aspen.errors import LevelTooLow
from aspen.state.commands import Command, Result
from aspen.state.packets.commands import PacketOutcome, PacketPut, PacketReplace, PacketResult
from aspen.state.ports import Consistency

DATE = "Tue, 14 Nov 2023 22:13:20 GMT"
"""Of `PACKET`."""
BEFORE = "Tue, 14 Nov 2023 22:13:19 GMT"
NEXT = signed(MESSAGE, NOW_US + 1)
THIRD = signed(MESSAGE, NOW_US + 2)


@pytest.fixture(params=[False, True], ids=["node", "worker"])
def by_worker(request):
    """All tests of this module run without a worker, then with one."""
    return bool(request.param)


@pytest.mark.parametrize(
    ("name", "value", "stored", "absent"),
    [
        ("If-Match", "ETAG", 204, 412),
        ("If-Match", '"x", ETAG', 204, 412),
        ("If-Match", "W/ETAG", 412, 412),  # a weak one never matches (RFC 9110 §13.1.1)
        ("If-Match", f"{NOW_US}", 204, 412),  # as pkarr 3.5 to 6 send it
        ("If-Match", f"{NOW_US - 1}", 412, 412),
        ("If-Match", f"{NOW_US + 1}", 412, 412),
        ("If-Match", "*", 204, 412),
        ("If-Match", '"nonsense"', 412, 412),
        ("If-Match", "nonsense", 412, 412),
        ("If-Match", "", 412, 412),
        ("If-None-Match", "*", 412, 204),
        ("If-None-Match", "ETAG", 412, 204),
        ("If-None-Match", "W/ETAG", 412, 204),
        ("If-None-Match", f"{NOW_US}", 412, 204),
        ("If-None-Match", '"x"', 204, 204),
        ("If-Unmodified-Since", DATE, 204, 204),
        ("If-Unmodified-Since", BEFORE, 412, 204),
        ("If-Unmodified-Since", "yesterday", 204, 204),
    ],
)
async def test_a_packet_is_taken_if_its_condition_holds(client, cluster, name, value, stored, absent):
    await client.put(PATH, PACKET.payload)
    value = value.replace("ETAG", (await client.get(PATH)).headers["etag"])
    answer = await client.put(PATH, NEXT, **{name: value})
    assert answer.status == stored
    assert cluster.packets[ALICE.endpoint_id].payload == (NEXT if stored == 204 else PACKET.payload)
    if stored == 412:
        assert answer.error == (412, "modified")
        assert answer.json["stored_timestamp_us"] == NOW_US
        assert name in answer.json["reason"]
    cluster.packets.clear()
    assert (await client.put(PATH, NEXT, **{name: value})).status == absent


async def test_the_date_does_not_count_beside_if_match_but_beside_if_none_match(client):
    await client.put(PATH, PACKET.payload)
    late = {"If_Unmodified_Since": BEFORE}
    assert (await client.put(PATH, NEXT, If_None_Match='"x"', **late)).status == 412
    assert (await client.put(PATH, NEXT, If_Match=f"{NOW_US}", **late)).status == 204


async def test_a_packet_sent_once_more_is_there_already(client):
    await client.put(PATH, PACKET.payload)
    for _ in range(2):
        assert (await client.put(PATH, NEXT, If_Match=f"{NOW_US}")).status == 204


async def test_an_older_packet_is_409_only_if_its_condition_holds(client):
    await client.put(PATH, NEXT)
    assert (await client.put(PATH, PACKET.payload, If_Match=f"{NOW_US + 1}")).error == (409, "older")
    assert (await client.put(PATH, PACKET.payload, If_Match=f"{NOW_US}")).error == (412, "modified")


async def test_what_was_unpublished_is_no_packet_but_has_its_timestamp(client, cluster):
    await client.put(PATH, PACKET.payload)
    record = cluster.packets[ALICE.endpoint_id]
    cluster.packets[ALICE.endpoint_id] = record._replace(tombstone=True)
    assert (await client.put(PATH, NEXT, If_Match="*")).status == 412
    assert (await client.put(PATH, NEXT, If_Match=f"{NOW_US}")).status == 204
    cluster.packets[ALICE.endpoint_id] = record._replace(tombstone=True)
    assert (await client.put(PATH, NEXT, If_None_Match="*")).status == 204


async def test_of_two_that_replace_the_same_packet_one_loses(client, cluster):
    await client.put(PATH, PACKET.payload)
    cluster.held = asyncio.Event()
    other = Client(client.address)
    both = [
        asyncio.create_task(each.put(PATH, payload, If_Match=f"{NOW_US}"))
        for each, payload in ((client, NEXT), (other, THIRD))
    ]
    await within(10, lambda: len(cluster.commands) == 3)
    cluster.held.set()
    assert sorted([(await each).status for each in both]) == [204, 412]
    await other.close()
    assert all(isinstance(command, PacketReplace) for command in cluster.commands[1:])
    assert len(cluster.commands) == 3


async def test_a_replica_that_lags_catches_up_before_it_refuses(client, cluster, monkeypatch):
    await client.put(PATH, NEXT)
    newest = cluster.packets.pop(ALICE.endpoint_id)
    asked = []

    async def catch_up(consistency: Consistency) -> None:
        asked.append(consistency)
        cluster.packets[ALICE.endpoint_id] = newest

    monkeypatch.setattr(cluster, "barrier", catch_up)
    assert (await client.put(PATH, THIRD, If_Match=f"{NOW_US + 1}")).status == 204
    assert asked == [Consistency.CONSISTENT]


async def test_while_a_member_is_older_timestamps_decide(client, cluster, monkeypatch):
    await client.put(PATH, PACKET.payload)
    propose = cluster.propose

    async def at_level_1(command: Command) -> Result:
        if isinstance(command, PacketReplace):
            raise LevelTooLow("not every member runs a version that knows them")
        return await propose(command)

    monkeypatch.setattr(cluster, "propose", at_level_1)
    assert (await client.put(PATH, NEXT, If_Match=f"{NOW_US}")).status == 204
    assert cluster.commands[-1] == PacketPut(ALICE.endpoint_id, NEXT, NOW_US)
    assert (await client.put(PATH, THIRD, If_Match=f"{NOW_US}")).status == 412
    cluster.packets.clear()
    assert (await client.put(PATH, THIRD, If_None_Match="*")).status == 204
    assert cluster.commands[-1] == PacketPut(ALICE.endpoint_id, THIRD, 0)


async def test_a_date_goes_into_the_log(client, cluster):
    assert (await client.put(PATH, PACKET.payload, If_Unmodified_Since=DATE)).status == 204
    assert cluster.commands == [PacketPut(ALICE.endpoint_id, PACKET.payload, NOW_US + 999_999)]
    cluster.answer = PacketResult(PacketOutcome.MODIFIED, NOW_US + 2_000_000)
    answer = await client.put(PATH, signed(MESSAGE, NOW_US + 3_000_000), If_Unmodified_Since=DATE)
    assert answer.error == (412, "modified")
    assert answer.json["stored_timestamp_us"] == NOW_US + 2_000_000
