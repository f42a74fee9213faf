"""PUTs are republished to the DHT, and the result is reported as pkarr's relay specification requires."""

import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from aspen.base import limits
from aspen.pkarr.core.krpc import item_fields
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message
from aspen.state.packets.commands import PacketDelete, PacketPut
from tests.support.http.pkarr_helpers import put, send_together
from tests.support.pkarr import small_dht
from tests.support.real_node import set_limit
from tests.support.state.signed_packets import (
    ALICE,
    BOB,
    KEY,
    NOW_US,
    PACKET,
    PATH,
    PAYLOAD,
    later,
    packet,
    somebody,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

BARE = f"/{ALICE.z32}"
COUNT = "pkarr-dht-stored-nodes"
INVALID = "pkarr-invalid-signed-packet-seq"
EMPTY = SignedPacket.sign(ALICE, build_message(KEY, []), NOW_US + 1).payload
NEWER = packet("@ TXT newer", later_us=9)
SECOND_PUTS = {
    "new records": (packet(later_us=1).payload, {}),
    "signed again": (later(1), {}),
    "identical": (PAYLOAD, {}),
    "conditional": (later(1), {"If_Match": str(NOW_US)}),
    "empty": (EMPTY, {}),
}


@pytest.fixture
async def dht(monkeypatch):
    """Yield three DHT nodes, with timeouts long enough never to fire."""
    for name in ("QUERY", "LOOKUP", "REPORT", "REFRESH_WAIT"):
        set_limit(monkeypatch, f"DHT_{name}_MS", 30_000)
    set_limit(monkeypatch, "DHT_REPEAT_MS", 3_600_000)
    set_limit(monkeypatch, "DHT_RETRY_MIN_MS", 30_000)
    set_limit(monkeypatch, "DHT_NODE_BURST", 1_000)
    async with small_dht.running(*[small_dht.HOST] * 3) as (_, nodes):
        yield nodes


@pytest.fixture
async def client(dht, start):
    bootstrap = ["{}:{}".format(*dht[0].address)]
    return await start(
        {"dht_bootstrap_nodes": bootstrap, "enable_dht_fallback": True, "enable_dht_publish": True}
    )


async def count(client, payload: bytes, **headers: str) -> tuple[int, str | None]:
    response = await client.put(BARE, payload, **headers)
    return response.status, response.headers.get(COUNT)


@pytest.mark.parametrize("path", [PATH, BARE])
@pytest.mark.parametrize("kind", SECOND_PUTS)
async def test_every_accepted_put_is_published(dht, client, kind, path):
    payload, headers = SECOND_PUTS[kind]
    await client.put(BARE, PAYLOAD)
    assert (await client.put(path, payload, **headers)).status == 204
    await eventually(lambda: dht[0].puts == [NOW_US, SignedPacket(KEY, payload).timestamp_us])


async def test_packets_that_share_an_entry_are_published(dht, client):
    owners = [somebody(number) for number in range(4)]
    for owner in owners[:2]:
        await client.propose(PacketPut(owner.endpoint_id, packet(by=owner).payload))
    packets = [packet(later_us=1, by=owner) for owner in owners]
    await send_together(client, *(put(item.payload, f"/pkarr/{item.z32}") for item in packets))
    await eventually(lambda: set(dht[0].keys) == {owner.endpoint_id for owner in owners})


async def test_refused_put_is_not_published(dht, client):
    await client.put(BARE, PAYLOAD)
    assert await count(client, later(-1)) == (409, None)
    assert await count(client, later(1), If_Match="7") == (412, None)
    await client.put(BARE, later(2))
    assert dht[0].puts == [NOW_US, NOW_US + 2]


async def test_stored_node_count_reflects_this_put(dht, client):
    assert await count(client, PAYLOAD) == (204, "3")
    dht[1].put_error = 202
    assert await count(client, PAYLOAD) == (204, "2")
    dht[0].put_error = dht[2].put_error = 202
    assert await count(client, later(1)) == (204, "0")


@pytest.mark.parametrize("headers", [{}, {"If_None_Match": "*"}], ids=["plain", "conditional"])
async def test_count_is_zero_without_a_dht(start, headers):
    client = await start()
    assert await count(client, PAYLOAD, **headers) == (204, "0")
    assert COUNT not in (await client.put(PATH, PAYLOAD, **headers)).headers


async def test_web_pages_may_read_the_headers(client):
    exposed = (await client.get(BARE)).headers["access-control-expose-headers"].lower().split(", ")
    assert {COUNT, INVALID} <= set(exposed)


async def test_count_is_zero_at_the_deadline(dht, client, monkeypatch):
    set_limit(monkeypatch, "DHT_REPORT_MS", 10)
    for node in dht:
        node.is_unreachable = True
    assert await count(client, PAYLOAD) == (204, "0")


async def test_repeated_put_is_not_amplified(dht, client):
    counts = [await count(client, PAYLOAD) for _ in range(20)]
    assert counts == [(204, "3")] * 20
    assert len(dht[0].puts) == 1 + limits.DHT_REPEAT_BURST


async def test_replay_does_not_block_the_owner(dht, client):
    for _ in range(2 * limits.DHT_REPEAT_BURST):
        await client.put(BARE, PAYLOAD)
    assert await count(client, later(1)) == (204, "3")
    assert dht[0].puts[-1] == NOW_US + 1


@pytest.mark.parametrize("payload", [PAYLOAD, EMPTY], ids=["records", "empty"])
async def test_newer_packet_gives_409_and_is_served(dht, client, payload):
    dht[1].item = item_fields(NEWER)
    response = await client.put(BARE, payload)
    assert (response.error, response.json["stored_timestamp_us"]) == ((409, "older"), NEWER.timestamp_us)
    assert (await client.get(BARE + "?policy=CacheOnly")).body == NEWER.payload
    assert [node.puts for node in dht] == [[], [], []]


async def test_newer_packet_gives_409_for_a_repeat(dht, client):
    await client.put(BARE, PAYLOAD)
    dht[1].item = item_fields(NEWER)
    assert await count(client, PAYLOAD) == (409, None)


async def test_newer_invalid_item_gives_409(dht, client):
    dht[1].item = small_dht.signed_item(ALICE, b"no packet", NOW_US + 1)
    assert await count(client, PAYLOAD) == (409, None)


@pytest.mark.parametrize("query", ["", "?policy=NetworkOnly"])
async def test_invalid_item_gives_404_with_its_sequence(dht, client, query):
    dht[0].item = item_fields(PACKET)
    dht[1].item = small_dht.signed_item(ALICE, b"no packet", NOW_US + 1)
    for _ in range(2):  # The second response may come from the cache.
        response = await client.get(BARE + query)
        assert (response.status, response.headers[INVALID]) == (404, str(NOW_US + 1))


@pytest.mark.parametrize(("sequence", "status"), [(NOW_US, 200), (NOW_US + 1, 404)])
async def test_invalid_item_hides_only_an_older_stored_packet(dht, client, sequence, status):
    await client.propose(PacketPut(KEY, PAYLOAD))
    dht[1].item = small_dht.signed_item(ALICE, b"no packet", sequence)
    assert (await client.get(BARE + "?policy=NetworkOnly")).status == status


# --- the choice between the replica and the DHT -----------------------------------------------

OLD = packet("@ 30 A 192.0.2.1")
NEW = packet("@ 30 A 192.0.2.2", later_us=1)
each_protocol = pytest.mark.parametrize("protocol", ["http", "udp", "tcp"])


async def served(client, protocol: str) -> SignedPacket | str:
    """Return the packet that is served for Alice's key, or "absent", or "failed"."""
    if protocol == "http":
        response = await client.get(PATH)
        if response.status == 200:
            return SignedPacket(KEY, response.body)
        return {404: "absent", 503: "failed"}[response.status]
    host, port = client.node.dns_address
    query = dns.message.make_query(f"{ALICE.z32}.aspen.test", "A")
    reply = await getattr(dns.asyncquery, protocol)(query, host, 30, port)
    if reply.answer:
        return {"192.0.2.1": OLD, "192.0.2.2": NEW}[reply.answer[0][0].address]
    return {dns.rcode.NXDOMAIN: "absent", dns.rcode.SERVFAIL: "failed"}[reply.rcode()]


@each_protocol
async def test_first_request_after_the_ttl_gets_the_newer_packet(dht, client, protocol):
    await client.propose(PacketPut(KEY, OLD.payload))
    dht[1].item = item_fields(NEW)
    for client.later_ms, expected in ((29_000, OLD), (31_000, NEW)):
        assert await served(client, protocol) == expected
    assert client.node.packets.get(KEY).payload == NEW.payload


@each_protocol
async def test_overdue_packet_is_served_if_the_dht_is_slow(dht, client, protocol, monkeypatch):
    set_limit(monkeypatch, "DHT_REFRESH_WAIT_MS", 1)
    await client.propose(PacketPut(KEY, OLD.payload))
    client.later_ms = 31_000
    for node in dht:
        node.is_unreachable = True
    assert await served(client, protocol) == OLD


@each_protocol
@pytest.mark.parametrize(("found", "expected"), [(OLD, "absent"), (NEW, NEW)], ids=["same", "newer"])
async def test_only_a_newer_packet_replaces_a_removed_one(dht, client, protocol, found, expected):
    await client.propose(PacketPut(KEY, OLD.payload))
    await client.propose(PacketDelete(KEY))
    dht[1].item = item_fields(found)
    assert [await served(client, protocol) for _ in range(2)] == [expected] * 2


@each_protocol
async def test_allow_list_hides_other_keys_in_the_dht(dht, start, protocol):
    settings = {"dht_bootstrap_nodes": ["{}:{}".format(*dht[0].address)], "enable_dht_fallback": True}
    dht[1].item = item_fields(OLD)
    assert await served(await start(settings, allowed_keys=[BOB.z32]), protocol) == "absent"


async def test_outage_is_reported_and_its_packets_are_published_afterwards(dht, client, monkeypatch):
    async def health() -> dict:
        return next(check for check in (await client.get("/health")).json["checks"] if check["name"] == "dht")

    for name in ("JOIN_PAUSE", "REJOIN", "RETRY_MIN"):
        set_limit(monkeypatch, f"DHT_{name}_MS", 10)
    for node in dht:
        node.refuses = True
    assert await served(client, "http") == "failed"
    assert (await client.put(PATH, PAYLOAD)).status == 204
    await eventually(health, until=lambda check: check.get("codes") == ["dht_unreachable"])
    for node in dht:
        node.refuses = False
    await eventually(lambda: dht[0].puts == [NOW_US])
    assert (await health())["status"] == "healthy"
