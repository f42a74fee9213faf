"""What the relay lets through (rates, lists, room), what operators can do, and where it looks for packets."""

import base64

import pytest
from http_fakes import NODE_MS
from relay_world import amend
from signed_packets import ALICE, BOB, KEY, NOW_US, PACKET, PATH, PAYLOAD, edited, later, packet, refused

from aspen.errors import HttpError, NetworkError, NoLeader, PacketError
from aspen.http.server.forwarded import parse_networks
from aspen.limits import PKARR_FUTURE_MS, PKARR_REASON_BYTES, PKARR_TOGETHER_MS
from aspen.pkarr.relay.publish_policy import PublishPolicy, PublishRules
from aspen.pkarr.relay.routes import Relay, RelayRules, RepeatDelay
from aspen.ratelimit import Rate
from aspen.state.packets.commands import PacketDelete, PacketPut
from aspen.state.packets.table import PacketLife
from aspen.state.ports import Consistency
from aspen.state.settings import SettingDelete, SettingPut

LOOPBACK = parse_networks(["127.0.0.0/8"], "")
FEW = Rate(per_s=0.5, burst=2)
BOBS = (f"/{BOB.z32}", packet(by=BOB).payload)
ADMIN = f"/v1/packets/{ALICE.z32}"
NETWORK_ONLY = PATH + "?policy=NetworkOnly"
NOT_FOUND = (404, "not_found")


@pytest.fixture(params=[False, True], ids=["node", "worker"])
def by_worker(request):
    """Tests with a server run without a worker, then with one."""
    return request.param


async def statuses(client, *payloads: bytes, **headers: str) -> list[int]:
    return [(await client.put(PATH, payload, **headers)).status for payload in payloads]


async def source(client, target: str) -> tuple[bytes, str]:
    answer = await client.get(target)
    return answer.body, answer.headers["aspen-source"]


# --- rates ------------------------------------------------------------------------------------


async def test_an_address_or_a_v6_network_that_publishes_too_often_waits(start, cluster, clock):
    client = await start(PublishRules(put_per_address=FEW, trusted_proxies=LOOPBACK))
    one = {"X_Forwarded_For": "192.0.2.1"}
    assert await statuses(client, b"garbage", b"garbage", **one) == [400, 400]  # what is wrong counts too
    answer = await client.put(PATH, PAYLOAD, **one)
    assert (answer.error, cluster.commands) == ((429, "rate_limited"), [])
    assert (answer.headers["retry-after"], answer.headers["access-control-allow-origin"]) == ("2", "*")
    assert "Retry-After" in answer.headers["access-control-expose-headers"]
    assert await statuses(client, PAYLOAD, X_Forwarded_For="192.0.2.2") == [204]
    clock.now_s += 2
    assert await statuses(client, PAYLOAD, **one) == [204]
    assert (await client.get(PATH, **one)).status == 200  # reading is another matter
    for host, status in ((":1", 204), (":2", 204), (":3", 429), ("0:1::3", 204)):
        assert await statuses(client, PAYLOAD, X_Forwarded_For=f"2001:db8:{host}") == [status]


async def test_this_machine_is_exempt_unless_told_otherwise_and_refusals_are_counted(start, clock):
    per_address = {"put_per_address": FEW, "get_per_address": FEW}
    client = await start(PublishRules(put_per_key=FEW, put_in_all=FEW, **per_address))
    assert await statuses(client, *map(later, range(-4, 0))) == [204] * 4
    assert [(await client.get(PATH)).status for _ in range(4)] == [200] * 4
    policy = PublishPolicy(PublishRules(limit_loopback=True, **per_address), now_s=clock)
    client = await start(policy)
    assert await statuses(client, *[PAYLOAD] * 4) == [204, 204, 429, 429]
    assert [(await client.get(PATH)).status for _ in range(3)] == [200, 200, 429]
    assert policy.limited == {"put_per_address": 2, "get_per_address": 1}


async def test_a_key_is_limited_by_its_own_good_packets_only(start, clock, cluster):
    client = await start(PublishRules(put_per_key=FEW, limit_loopback=True))
    assert await statuses(client, *[BOBS[1]] * 3, PAYLOAD, later(1)) == [400, 400, 400, 204, 204]
    answer = await client.put(PATH, later(2))
    assert answer.error == (429, "rate_limited")
    assert "under this key" in answer.json["reason"]
    assert await statuses(client, later(1), later(1), PAYLOAD) == [204, 204, 409]  # these cost no log entry
    clock.now_s += 2
    assert await statuses(client, later(2)) == [204]
    assert len(cluster.commands) == 3


async def test_all_together_are_limited(start):
    client = await start(PublishRules(put_in_all=FEW, trusted_proxies=LOOPBACK))
    answers = [await client.put(PATH, later(n), Forwarded=f"for=192.0.2.{n}") for n in range(3)]
    assert (answers[0].status, answers[1].status, answers[2].error) == (204, 204, (429, "rate_limited"))


def test_of_packets_that_repeat_records_the_first_does_not_wait_and_the_next_end_at_one_moment():
    delay, period = RepeatDelay(), PKARR_TOGETHER_MS
    begin = 10_000 * period
    ends = [at_ms + delay.next_ms(begin + at_ms) for at_ms in (7, 8, 400, 501, 501 + period)]
    assert ends == [7, period, period, 2 * period, 501 + period]
    assert delay.next_ms(begin - 3_600_001) == 1  # a clock that was set back keeps nobody for longer


# --- lists, room and time ---------------------------------------------------------------------


async def test_configured_lists_of_keys(start, cluster):
    denying, allowing = PublishRules(denied=frozenset({KEY})), PublishRules(allowed={BOB.endpoint_id})
    for rules, code in ((denying, "denied"), (allowing, "not_allowed")):
        client = await start(rules)
        assert (await client.put(PATH, PAYLOAD)).error == (403, code)
        assert (await client.put(*BOBS)).status == 204
    assert len(cluster.commands) == 1


async def test_an_operator_denies_a_key_and_forgives_it(start, cluster):
    client = await start()
    route, setting, why = f"/v1/packets/denied/{ALICE.z32}", f"pkarr/denied/{ALICE.z32}", "abuse, see case 7"
    assert (await client.put(route[:-1], b"")).error == (400, "key")
    assert (await client.put(route, b"\xff")).error == (400, "bad_reason")
    assert (await client.put(route, b"x" * (PKARR_REASON_BYTES + 1))).error == (413, "too_large")
    assert (await client.put(route, why.encode())).status == 204
    answer = await client.put(PATH, PAYLOAD)
    assert (*answer.error, answer.json["reason"]) == (403, "denied", why)
    assert (await client.get("/v1/packets/denied")).json == {"keys": {ALICE.z32: why}}
    assert (await client.request("DELETE", route)).status == 204
    assert cluster.commands == [SettingPut(setting, why.encode()), SettingDelete(setting)]
    assert (await client.request("DELETE", route)).error == NOT_FOUND
    assert await statuses(client, PAYLOAD) == [204]


async def test_an_operator_allows_keys(start):
    client = await start()
    assert (await client.put(f"/v1/packets/allowed/{BOB.z32}", b"")).status == 204
    assert (await client.put(PATH, PAYLOAD)).error == (403, "not_allowed")

    assert (await client.put(*BOBS)).status == 204
    assert (await client.put(f"/v1/packets/allowed/{ALICE.z32}", b"a friend")).status == 204
    assert await statuses(client, PAYLOAD) == [204]


@pytest.mark.parametrize("rules", [PublishRules(max_packets=1), PublishRules(max_bytes=4_096)])
async def test_a_full_relay_takes_no_new_keys(start, rules):
    client = await start(rules)
    assert await statuses(client, PAYLOAD) == [204]
    answer = await client.put(*BOBS)
    assert answer.error == (507, "full")
    assert "at most" in answer.json["reason"]
    assert await statuses(client, later(1)) == [204]  # those that are there go on


async def test_the_future_is_as_near_as_configured(start):
    client = await start(rules=RelayRules(future_ms=1_000))
    assert (await client.put(PATH, later(1_000_001))).error == (400, "timestamp")
    assert await statuses(client, later(1_000_000)) == [204]


async def test_what_is_over_is_hidden_until_the_network_or_a_put_brings_it_back(start, cluster, network):
    rules = RelayRules(life=PacketLife(retention_ms=60_000))
    client, asking = await start(rules=rules), await start(rules=rules, network=network)
    await client.put(PATH, PAYLOAD)
    amend(cluster, received_at_ms=NODE_MS - 60_001)
    assert (await client.get(PATH)).error == (await asking.get(PATH)).error == NOT_FOUND
    assert (await client.get(ADMIN)).json["state"] == "expired"
    network.packets[KEY] = PACKET
    assert await source(asking, PATH) == (PAYLOAD, "network")
    assert await statuses(client, later(-1), PAYLOAD) == [409, 204]
    assert (len(cluster.commands), await source(client, PATH)) == (2, (PAYLOAD, "replica"))


async def test_strict_a_packet_is_served_while_a_record_of_it_lives(start, cluster):
    client = await start(rules=RelayRules(life=PacketLife(strict_ttl=True)))
    await client.put(PATH, packet("@ 10 A 192.0.2.1", "a 40 A 192.0.2.1").payload)
    for age_ms, status, max_age in ((0, 200, 10), (4_000, 200, 6), (40_000, 200, 0), (40_001, 404, None)):
        amend(cluster, received_at_ms=NODE_MS - age_ms)
        answer = await client.get(PATH)
        cached = None if max_age is None else f"public, max-age={max_age}"
        assert (answer.status, answer.headers.get("cache-control")) == (status, cached)


async def test_an_operator_looks_at_a_packet_has_it_taken_apart_and_deletes_it(start, cluster):
    client = await start()
    assert (await client.get(ADMIN)).error == (await client.request("DELETE", ADMIN)).error == NOT_FOUND
    await client.put(PATH, PAYLOAD)
    facts = {"key": ALICE.z32, "timestamp_us": NOW_US, "last_seen_ms": NODE_MS, "state": "live"}
    assert (await client.get(ADMIN)).json == facts | {"payload": base64.b64encode(PAYLOAD).decode()}
    fields = (await client.get(ADMIN + "?fields=true")).json["fields"]
    places = [(field["offset"], field["size"], field["name"]) for field in fields[:2]]
    assert places == [(0, 64, "signature"), (64, 8, "timestamp")]
    assert not any("problem" in field for field in fields)
    amend(cluster, payload=edited(0, bytes(64)))
    assert "not a signature" in (await client.get(ADMIN + "?fields=true")).json["fields"][0]["problem"]
    assert (await client.get(ADMIN + "?fields=trueish")).error == (400, "bad_query")
    assert (await client.request("DELETE", ADMIN)).status == 204
    assert cluster.commands[-1] == PacketDelete(KEY)
    assert (await client.get(ADMIN)).json["state"] == "deleted"
    assert (await client.request("DELETE", ADMIN)).error == NOT_FOUND
    assert await statuses(client, PAYLOAD, later(1)) == [409, 204]


# --- the replica, the cluster and the network -------------------------------------------------


async def test_without_a_network_every_policy_has_the_replica(start, network, cluster):
    network.asks = False
    for client in (await start(), await start(network=network)):
        await client.put(PATH, PAYLOAD)
        for query in ("", "?utm_source=x", "?policy=CacheOnly", "?policy=CacheFirst", "?policy=NetworkOnly"):
            cluster.barriers.clear()
            assert (await client.get(f"/{BOB.z32}{query}")).error == NOT_FOUND
            assert await source(client, PATH + query) == (PAYLOAD, "replica")
            assert cluster.barriers == [Consistency.CONSISTENT] * 2 * ("Network" in query)
        for policy in ("cacheonly", "Everywhere", ""):
            assert (await client.get(f"{PATH}?policy={policy}")).error == (400, "bad_query")
    assert network.asked == []


async def test_what_the_replica_lacks_comes_from_the_network(start, network, cluster):
    client = await start(network=network)
    assert (await client.get(PATH)).error == NOT_FOUND
    network.packets[KEY] = PACKET
    assert (await client.get(PATH + "?policy=CacheOnly")).error == NOT_FOUND
    for target in (PATH, PATH + "?policy=CacheFirst", NETWORK_ONLY):
        assert await source(client, target) == (PAYLOAD, "network")
        etag = (await client.get(target)).headers["etag"]
        assert (await client.get(target, If_None_Match=etag)).status == 304
    assert cluster.commands == []  # it isn't replicated
    network.failure = NetworkError("network_busy", "too many lookups")
    assert (await client.get(PATH)).error == (503, "network_busy")


async def test_the_network_is_asked_only_if_it_must_and_the_more_recent_wins(start, network):
    client = await start(network=network)
    await client.put(PATH, PAYLOAD)
    network.packets[KEY] = packet(later_us=-1)
    assert ((await client.get(PATH)).body, network.asked, network.served_keys) == (PAYLOAD, [], [KEY])
    assert (await source(client, NETWORK_ONLY), network.asked) == ((PAYLOAD, "replica"), [(KEY, True)])
    network.packets[KEY] = newer = packet(later_us=1)
    assert await source(client, NETWORK_ONLY) == (newer.payload, "network")
    assert (await client.request("DELETE", ADMIN)).status == 204
    network.packets[KEY] = PACKET  # what was deleted does not come back
    answer = await client.get(PATH)
    assert (answer.error, answer.json["timestamp_us"]) == (NOT_FOUND, NOW_US)
    assert network.asked[2:] == [(KEY, False)]


async def test_who_asks_the_network_is_denied_a_packet_only_by_all(start, network, cluster):
    client = await start(network=network)
    no_dht, no_leader = NetworkError("network_unreachable", "nobody answers"), NoLeader("no leader is known")
    for network.failure, cluster.failure, error in (
        (no_dht, None, (503, "network_unreachable")),
        (None, no_leader, (503, "no_leader")),
        (None, None, NOT_FOUND),
    ):
        assert (await client.get(NETWORK_ONLY)).error == error
    await client.put(PATH, PAYLOAD)
    for network.failure, cluster.failure in ((no_dht, None), (None, no_leader)):
        assert (await client.get(NETWORK_ONLY)).body == PAYLOAD
    network.failure = no_dht
    assert (await client.get(NETWORK_ONLY)).status == 503  # what this replica has may be old
    network.asks = False
    assert (await client.get(NETWORK_ONLY)).error == (503, "no_leader")


async def test_what_is_accepted_is_published_unless_its_records_are_there_already(start, network, cluster):
    client = await start(network=network)
    assert "pkarr-dht-stored-nodes" not in (await client.put(PATH, PAYLOAD)).headers
    assert await statuses(client, later(-1)) == [409]
    assert network.published == [PACKET]
    assert await statuses(client, later(1), later(2), later(2)) == [204] * 3
    assert cluster.commands == [PacketPut(KEY, later(number)) for number in range(3)]
    await client.put(PATH, packet(later_us=9).payload)
    assert network.published == [PACKET, packet(later_us=9)]
    as_to_a_pkarr_relay = await client.put(f"/{ALICE.z32}", packet(later_us=9).payload)
    assert as_to_a_pkarr_relay.headers["pkarr-dht-stored-nodes"] == "17"


async def test_what_is_found_elsewhere_is_replicated_by_the_rules_of_a_put(cluster):
    def relay(**rules) -> Relay:
        policy = PublishPolicy(PublishRules(**rules), packets=cluster.packet_reader)
        return Relay(cluster, cluster.packet_reader, policy=policy, wall_us=lambda: NOW_US)

    with refused(PacketError, "timestamp"):  # it would pin its key
        await relay().take_found(packet(later_us=PKARR_FUTURE_MS * 1_000 + 1))
    denying = relay(denied=frozenset({KEY}))
    assert (denying.admits(KEY), denying.admits(bytes(32))) == (False, True)
    with refused(HttpError, "denied"):
        await denying.take_found(packet())
    for later_us in (0, 0, -1, 1):
        await relay().take_found(packet(later_us=later_us))
    with refused(HttpError, "full"):
        await relay(max_packets=1).take_found(packet(by=BOB))
    assert [command.payload for command in cluster.commands] == [packet(later_us=n).payload for n in (0, 1)]
