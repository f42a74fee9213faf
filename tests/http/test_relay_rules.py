"""What the relay lets through (rates, lists, room), what operators can do, and where it looks for packets."""

import asyncio
import base64

import dns.asyncquery
import dns.message
import pytest

from aspen.api import Consistency
from aspen.errors import NoLeader
from aspen.identity import Identity
from aspen.limits import PKARR_CACHE_MIN_MS, PKARR_FUTURE_MS, PKARR_REASON_BYTES
from aspen.pkarr.core.krpc import item_fields
from aspen.state.level import CLUSTER_SETTING
from aspen.state.packets.commands import PacketDelete, PacketPut, PacketsEvict, PacketsPut
from aspen.state.settings import SettingDelete, SettingPut
from tests.support.http.http_fakes import Line, within
from tests.support.http.relay_node import put
from tests.support.pkarr import small_dht
from tests.support.state import signed_packets
from tests.support.state.real_node import set_limit
from tests.support.state.signed_packets import ALICE, BOB, KEY, NOW_US, PACKET, PATH, PAYLOAD, later, packet

PROXY, CLIENT = "127.0.0.1", "198.51.100.9"
BOBS = (f"/{BOB.z32}", packet(by=BOB).payload)
ADMIN = f"/v1/packets/{ALICE.z32}"
NETWORK_ONLY = PATH + "?policy=NetworkOnly"
NOT_FOUND = (404, "not_found")
NO_LEADER = NoLeader("no leader is known")


def few(*limits: str, burst: int = 2) -> dict[str, float]:
    """Settings of limits that allow a burst, and then one request in 1,000 seconds."""
    return dict.fromkeys(limits, 0.001) | {f"{limit}_burst": burst for limit in limits}


async def statuses(client, *payloads: bytes, **headers: str) -> list[int]:
    return [(await client.put(PATH, payload, **headers)).status for payload in payloads]


async def source(client, target: str) -> tuple[bytes, str]:
    answer = await client.get(target)
    return answer.body, answer.headers["aspen-source"]


# --- rates ------------------------------------------------------------------------------------


async def test_an_address_or_a_v6_network_that_publishes_too_often_waits(start):
    client = await start(proxies=[PROXY], **few("puts_per_address"))
    one = {"X_Forwarded_For": "192.0.2.1"}
    assert await statuses(client, b"garbage", b"garbage", **one) == [400, 400]  # what is wrong counts too
    answer = await client.put(PATH, PAYLOAD, **one)
    assert (answer.error, client.commands) == ((429, "rate_limited"), [])
    assert 500 < int(answer.headers["retry-after"]) <= 1_000
    assert answer.headers["access-control-allow-origin"] == "*"
    assert "Retry-After" in answer.headers["access-control-expose-headers"]
    assert await statuses(client, PAYLOAD, X_Forwarded_For="192.0.2.2") == [204]
    assert (await client.get(PATH, **one)).status == 200  # reading is another matter
    for host, status in ((":1", 204), (":2", 204), (":3", 429), ("0:1::3", 204)):
        assert await statuses(client, PAYLOAD, X_Forwarded_For=f"2001:db8:{host}") == [status]
    for host, status in (("fe80::1%eth0", 204), ("fe80::ffff:0:0:2", 204), ("fe80::3%1", 429)):
        assert await statuses(client, PAYLOAD, X_Forwarded_For=host) == [status]


async def test_this_machine_is_exempt_unless_told_otherwise_and_refusals_are_counted(start):
    per_address = few("puts_per_address") | few("gets_per_address", burst=3)
    client = await start(**few("puts_per_key", "puts_in_all"), **per_address)
    assert await statuses(client, *map(later, range(-4, 0))) == [204] * 4
    assert [(await client.get(PATH)).status for _ in range(4)] == [200] * 4
    client = await start(limit_loopback=True, **per_address)
    assert await statuses(client, *[PAYLOAD] * 4) == [204, 204, 429, 429]
    assert [(await client.get(PATH)).status for _ in range(4)] == [200, 200, 200, 429]
    for limit, count in (("put_per_address", 2), ("get_per_address", 1), ("put_per_key", 0)):
        assert await client.metric(f'pkarr_rate_limited_total{{limit="{limit}"}}') == count


async def test_a_key_is_limited_by_its_own_good_packets_only(start):
    client = await start(limit_loopback=True, **few("puts_per_key"))
    assert await statuses(client, *[BOBS[1]] * 3, PAYLOAD, later(1)) == [400, 400, 400, 204, 204]
    answer = await client.put(PATH, later(2))
    assert answer.error == (429, "rate_limited")
    assert "under this key" in answer.json["reason"]
    assert await statuses(client, later(1), later(1), PAYLOAD) == [204, 204, 409]  # these cost no log entry
    assert len(client.written) == 2


async def test_all_together_are_limited_and_who_waits_has_a_turn(start):
    client = await start(proxies=[PROXY], **few("puts_in_all"))
    answers = [await client.put(PATH, later(n), Forwarded=f"for=192.0.2.{n}") for n in range(3)]
    assert (answers[0].status, answers[1].status, answers[2].error) == (204, 204, (429, "rate_limited"))
    client = await start(limit_loopback=True, puts_per_address=0, puts_per_key=100, puts_per_key_burst=1)
    async with asyncio.timeout(30):
        while len(client.written) < 3:
            await client.put(PATH, later(len(client.written)))


X, F = "X-Forwarded-For: ", "Forwarded: "
HOPS = {  # the client → the headers of requests from the proxy
    PROXY: [
        *("Via: none", F, f"{X}{CLIENT}, nonsense"),
        *(f"{F}for={CLIENT}, {last}" for last in ("for=unknown", "for=_hidden", "host=x")),
    ],
    CLIENT: [
        *(X + hop for hop in (CLIENT, f"{CLIENT}:5000", f"::ffff:{CLIENT}")),
        *(f"{X}1.1.1.1, {CLIENT}{more}" for more in ("", ", 10.9.9.9", ", ::ffff:10.0.0.1", ", fd00::1")),
        *(f"{X}1.1.1.1\r\n{X}{CLIENT}", f"{F}for={CLIENT}\r\n{X}1.1.1.1"),
        f"{F}for=1.1.1.1, proto=http; for={CLIENT};by={PROXY}",
        *(f"{F}for={CLIENT};host=x, for=10.2.2.2", f'{F}for="_a,b", for={CLIENT}'),
    ],
    "10.2.2.2": [f"{X}{CLIENT}, nonsense, 10.2.2.2", f"{X}10.2.2.2, 10.3.3.3"],
    "2001:db8:cafe::17": [f'{F}For="[2001:db8:cafe::17]:4711"'],
}


async def test_the_client_is_the_right_most_whom_no_proxy_of_ours_is(start):
    async def status(fields: str, sender: str = PROXY) -> int:
        line = await Line.open(relay.address, local_addr=(sender, 0))
        await line.send(f"GET {PATH} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n\r\n".encode())
        return (await line.answer()).status

    proxies, one = [PROXY, "10.0.0.0/8", "fd00::/48"], few("gets_per_address", burst=1)
    for client, requests in HOPS.items():  # they find its bucket empty, and all others are full
        relay = await start(proxies=proxies, limit_loopback=True, **one)
        assert await status(X + client) == 404
        assert [fields for fields in requests if await status(fields) != 429] == []
    forged = (X + CLIENT, f"{F}for=1.1.1.1")  # anyone can write that
    assert [await status(fields, "127.0.0.2") for fields in forged] == [404, 429]


async def test_repeated_records_but_the_first_wait_until_one_moment(turn_clock, start, monkeypatch):
    def at_once(delay_s: float, *arguments, **options):
        is_until_then = round(delay_s * 1_000) == -client.later_ms % 500
        waited.extend([client.later_ms] * is_until_then)
        return call_later(0 if is_until_then else delay_s, *arguments, **options)

    client, loop, waited = await start(future_secs=7_200), asyncio.get_running_loop(), []
    await client.put(PATH, later(-1))
    call_later = loop.call_later
    monkeypatch.setattr(loop, "call_later", at_once)
    for number, client.later_ms in enumerate((7, 8, 401, 503, 1_003, 1_502, -3_600_013)):
        assert await statuses(client, later(number)) == [204]
    assert waited == [8, 401, 503, 1_502, -3_600_013]  # a clock that was set back keeps nobody for longer


async def test_renewals_of_one_interval_share_an_entry(turn_clock, start, monkeypatch):
    set_limit(monkeypatch, "PKARR_RENEWAL_BATCH_MS", 20_000)
    client = await start()
    client.later_ms = -(NOW_US // 1_000) % 20_000 + 1
    assert await statuses(client, later(1), later(2)) == [204, 204]
    lines = []
    async with asyncio.timeout(30):
        for number in (3, 4, 5):
            lines.append(await client.sent(put(later(number))))
            while await client.metric('pkarr_put_stage_seconds_count{stage="verify"}') < number:
                pass
    turn_clock(20)
    assert [(await line.answer()).status for line in lines] == [204] * 3
    assert len(client.commands) == 3


async def test_repeated_records_are_dropped_if_their_client_leaves_meanwhile(turn_clock, start, monkeypatch):
    set_limit(monkeypatch, "PKARR_RENEWAL_BATCH_MS", 20_000)
    client = await start()
    client.later_ms = -(NOW_US // 1_000) % 20_000 + 1
    assert await statuses(client, later(1), later(2)) == [204, 204]
    line = await client.sent(put(later(3)))
    async with asyncio.timeout(30):
        while await client.metric('pkarr_put_stage_seconds_count{stage="verify"}') < 3:
            pass
    await line.close()
    await client.get("/healthz")  # by now the node has read that it has left
    turn_clock(20)
    await within(30, lambda: len(client.commands) == 3)
    assert (await client.put(*BOBS)).status == 204
    assert (await client.get(PATH)).body == later(2)


# --- lists, room and time ---------------------------------------------------------------------


async def test_configured_lists_of_keys(start):
    lists = {"denied": {"denied_keys": [ALICE.z32]}, "not_allowed": {"allowed_keys": [BOB.z32]}}
    for code, keys in lists.items():
        client = await start(**keys)
        assert (await client.put(PATH, PAYLOAD)).error == (403, code)
        assert ((await client.put(*BOBS)).status, client.written) == (204, [BOBS[1]])


async def test_an_operator_denies_a_key_forgives_it_and_allows_only_some_keys(client):
    route, setting, why = f"/v1/packets/denied/{ALICE.z32}", f"pkarr/denied/{ALICE.z32}", "abuse, see case 7"
    assert (await client.put(route[:-1], b"")).error == (400, "key")
    assert (await client.put(route, b"\xff")).error == (400, "bad_reason")
    assert (await client.put(route, b"x" * (PKARR_REASON_BYTES + 1))).error == (413, "too_large")
    assert (await client.put(route, why.encode())).status == 204
    answer = await client.put(PATH, PAYLOAD)
    assert (*answer.error, answer.json["reason"]) == (403, "denied", why)
    assert (await client.get("/v1/packets/denied")).json == {"keys": {ALICE.z32: why}}
    assert (await client.request("DELETE", route)).status == 204
    assert client.commands == [SettingPut(setting, why.encode()), SettingDelete(setting)]
    assert (await client.request("DELETE", route)).error == NOT_FOUND
    assert await statuses(client, PAYLOAD) == [204]
    assert (await client.put(f"/v1/packets/allowed/{BOB.z32}", b"")).status == 204
    assert (await client.put(PATH, PAYLOAD)).error == (403, "not_allowed")

    assert (await client.put(*BOBS)).status == 204
    assert (await client.put(f"/v1/packets/allowed/{ALICE.z32}", b"a friend")).status == 204
    assert await statuses(client, PAYLOAD) == [204]


@pytest.mark.parametrize(("setting", "most"), [("max_packets", "1 packets"), ("max_mib", "1 MiB of packets")])
async def test_a_full_relay_takes_no_new_keys_while_a_member_is_older(start, setting, most):
    client = await start(**{setting: 1})
    await client.write(SettingPut(CLUSTER_SETTING, b"5"))
    assert await statuses(client, PAYLOAD) == [204]
    large = packet(*(f"n{number} TXT {'x' * 200}" for number in range(4))).payload
    while setting == "max_mib" and (room := 2**20 - (usage := client.node.packets.usage()).disk_bytes) > 0:
        if count := room // 32_768:
            keys = (number.to_bytes(32) for number in range(usage.packets, usage.packets + count))
            await client.write(PacketsPut(tuple((key, large) for key in keys)))
        else:
            owner = Identity.from_seed(usage.packets.to_bytes(32))
            assert (
                await client.put(f"/{owner.z32}", signed_packets.signed(large[72:], identity=owner))
            ).status == 204
    answer = await client.put(*BOBS)
    assert (answer.error, f"stores at most {most}" in answer.json["reason"]) == ((507, "full"), True)
    assert await statuses(client, later(1)) == [204]  # those that are there go on


async def test_the_future_is_as_near_as_configured(start):
    client = await start(future_secs=1)
    assert (await client.put(PATH, later(1_000_001))).error == (400, "timestamp")
    assert await statuses(client, later(1_000_000)) == [204]


async def test_strict_a_packet_is_served_while_a_record_of_it_lives(start):
    client = await start(strict_ttl=True)
    await client.put(PATH, packet("@ 10 A 192.0.2.1", "a 40 A 192.0.2.1").payload)
    for client.later_ms, max_age in ((0, 10), (4_000, 6), (40_000, 0), (40_001, None)):
        answer = await client.get(PATH)
        expected = (404, None) if max_age is None else (200, f"public, max-age={max_age}")
        assert (answer.status, answer.headers.get("cache-control")) == expected


async def test_an_operator_looks_at_a_packet_has_it_taken_apart_and_deletes_it(client):
    assert (await client.get(ADMIN)).error == (await client.request("DELETE", ADMIN)).error == NOT_FOUND
    await client.put(PATH, PAYLOAD)
    facts = {"key": ALICE.z32, "timestamp_us": NOW_US, "last_seen_ms": NOW_US // 1_000, "state": "live"}
    assert (await client.get(ADMIN)).json == facts | {"payload": base64.b64encode(PAYLOAD).decode()}
    fields = (await client.get(ADMIN + "?fields=true")).json["fields"]
    places = [(field["offset"], field["size"], field["name"]) for field in fields[:2]]
    assert places == [(0, 64, "signature"), (64, 8, "timestamp")]
    assert not any("problem" in field for field in fields)
    await client.write(PacketPut(KEY, signed_packets.edited(71, b"\1")))
    assert "signature is not valid" in (await client.get(ADMIN + "?fields=true")).json["fields"][0]["problem"]
    assert (await client.get(ADMIN + "?fields=trueish")).error == (400, "bad_query")
    assert (await client.request("DELETE", ADMIN)).status == 204
    assert client.commands[-1] == PacketDelete(KEY)
    assert (await client.get(ADMIN)).json["state"] == "deleted"
    assert (await client.request("DELETE", ADMIN)).error == NOT_FOUND
    assert await statuses(client, later(1), later(2)) == [409, 204]


# --- the replica, the cluster and the network -------------------------------------------------


@pytest.fixture
async def dht(monkeypatch):
    """Its only node. Failures and missing keys are forgotten at once, and nothing is given up on."""
    for name, value in {"NEGATIVE": 0, "UNREACHABLE": 0, "QUERY": 30_000, "REPORT": 30_000}.items():
        set_limit(monkeypatch, f"DHT_{name}_MS", value)
    async with small_dht.running(small_dht.HOST) as (_, (node,)):
        bootstrap = {"dht_bootstrap_nodes": ["{}:{}".format(*node.address)]}
        node.asked = bootstrap | {"enable_dht_fallback": True}
        node.told = bootstrap | {"enable_dht_publish": True}
        yield node


async def lookups(client) -> float:
    return await client.metric("dht_lookups_total")


async def test_without_a_network_every_policy_has_the_replica(dht, start):
    for client in (await start(), await start(dht.told)):
        await client.put(PATH, PAYLOAD)
        for query in ("", "?utm_source=x", "?policy=CacheOnly", "?policy=CacheFirst", "?policy=NetworkOnly"):
            client.barriers.clear()
            assert (await client.get(f"/{BOB.z32}{query}")).error == NOT_FOUND
            assert await source(client, PATH + query) == (PAYLOAD, "replica")
            assert client.barriers == [Consistency.CONSISTENT] * 2 * ("Network" in query)
        for policy in ("cacheonly", "Everywhere", ""):
            assert (await client.get(f"{PATH}?policy={policy}")).error == (400, "bad_query")
        client.failure = NO_LEADER
        assert (await client.get(NETWORK_ONLY)).error == (503, "no_leader")
    assert await lookups(client) == 0


async def test_what_the_replica_lacks_comes_from_the_network(dht, start):
    client = await start(dht.asked)
    for dht.refuses, error in ((True, (503, "network_unreachable")), (False, NOT_FOUND)):
        assert (await client.get(PATH)).error == error
    dht.item = item_fields(PACKET)
    assert (await client.get(PATH + "?policy=CacheOnly")).error == NOT_FOUND
    for target in (PATH, PATH + "?policy=CacheFirst", NETWORK_ONLY):
        assert await source(client, target) == (PAYLOAD, "network")
        etag = (await client.get(target)).headers["etag"]
        assert (await client.get(target, If_None_Match=etag)).status == 304
    assert client.commands == []  # it isn't replicated


async def test_what_is_over_is_hidden_until_the_network_or_a_put_brings_it_back(dht, start):
    client = await start(dht.asked, retention_secs=60)
    await client.put(PATH, PAYLOAD)
    for client.later_ms, status, state in ((60_000, 200, "live"), (60_001, 404, "expired")):
        assert ((await client.get(PATH)).status, (await client.get(ADMIN)).json["state"]) == (status, state)
    dht.item = item_fields(PACKET)
    assert await source(client, PATH) == (PAYLOAD, "network")
    assert await statuses(client, later(-1), PAYLOAD) == [409, 204]
    assert (len(client.written), await source(client, PATH)) == (2, (PAYLOAD, "replica"))


async def test_the_network_is_asked_only_if_it_must_and_the_more_recent_wins(dht, start):
    client = await start(dht.asked)
    await client.put(PATH, PAYLOAD)
    dht.item = item_fields(packet(later_us=-1))
    assert ((await client.get(PATH)).body, await lookups(client)) == (PAYLOAD, 0)
    assert (await source(client, NETWORK_ONLY), await lookups(client)) == ((PAYLOAD, "replica"), 1)
    await client.write(PacketDelete(KEY))
    dht.item = item_fields(PACKET)  # what was deleted does not come back
    for target in (NETWORK_ONLY, PATH):
        answer = await client.get(target)
        assert (answer.error, answer.json["timestamp_us"], await lookups(client)) == (NOT_FOUND, NOW_US, 2)
    dht.item = item_fields(newer := packet(later_us=1))
    assert (await source(client, NETWORK_ONLY), client.written) == ((newer.payload, "network"), [PAYLOAD])
    await client.put(PATH, later(2))
    dht.item, client.failure = item_fields(newer := packet(later_us=3)), NO_LEADER
    assert await source(client, NETWORK_ONLY) == (newer.payload, "network")


async def test_who_asks_the_network_is_denied_a_packet_only_by_all(dht, start):
    client = await start(dht.asked)
    cases = [(True, None, (503, "network_unreachable")), (False, NO_LEADER, (503, "no_leader"))]
    for dht.refuses, client.failure, error in (*cases, (False, None, NOT_FOUND)):
        assert (await client.get(NETWORK_ONLY)).error == error
    await client.put(PATH, PAYLOAD)
    for dht.refuses, client.failure, _ in cases:
        assert (await client.get(NETWORK_ONLY)).body == PAYLOAD
    dht.refuses = True
    assert (await client.get(NETWORK_ONLY)).status == 503  # what this replica has may be old


async def test_what_is_found_elsewhere_is_replicated_by_the_rules_of_a_put(dht, start):
    storing = dht.asked | {"store_dht_results": True}
    client = await start(storing, max_packets=1)
    for found in (*(packet(later_us=n) for n in (0, 0, -1, 1, PKARR_FUTURE_MS * 1_000 + 1)), packet(by=BOB)):
        dht.item = item_fields(found)
        assert (await client.get(f"/{found.z32}?policy=NetworkOnly")).status == 200
    assert client.written == [packet(later_us=n).payload for n in (0, 1)]
    client = await start(storing, denied_keys=[BOB.z32])
    assert ((await client.get(BOBS[0])).error, await lookups(client)) == (NOT_FOUND, 0)


async def test_packet_from_the_dht_is_evictable(dht, start):
    client = await start(dht.asked | {"store_dht_results": True})
    dht.item = item_fields(PACKET)
    assert (await client.get(NETWORK_ONLY)).status == 200
    await within(30, lambda: client.node.packets.get(KEY))
    assert (await client.write(PacketsEvict((KEY,)))).removed == 1


@pytest.mark.parametrize("by_dns", [False, True])
async def test_a_more_recent_packet_of_a_key_that_is_served_is_taken_up(dht, start, by_dns):
    """Though nothing else that is found there is stored, and not while resolvers may still have it."""
    client, query = await start(dht.asked), dns.message.make_query(f"_iroh.{ALICE.z32}.aspen.test", "TXT")
    host, port = client.node.dns_address
    await client.put(PATH, PAYLOAD)
    dht.item = item_fields(newer := packet(later_us=1))
    for count, client.later_ms in enumerate((PKARR_CACHE_MIN_MS - 1, PKARR_CACHE_MIN_MS)):
        await (dns.asyncquery.tcp(query, host, 30, port) if by_dns else client.get(PATH))
        assert await lookups(client) == count
    await within(30, lambda: client.written == [PAYLOAD, newer.payload])
