"""The pkarr relay as its clients see it: every status, header and reason. Bodies: test_http_connections."""

import asyncio
from types import SimpleNamespace

import pytest

from aspen.api import Consistency
from aspen.errors import LevelTooLow, NoLeader, OutcomeUnknown, Overloaded, StorageError
from aspen.limits import PKARR_FUTURE_MS, PKARR_RENEW_PART, PKARR_RETENTION_MS
from aspen.pkarr.core.records import build_message
from aspen.state.commands import Rejected
from aspen.state.packets.commands import PacketPut, PacketReplace, PacketsExpire
from tests.support.http.http_fakes import Client, within
from tests.support.http.relay_node import without_sources
from tests.support.state.signed_packets import (
    ALICE,
    BAD_PAYLOADS,
    BOB,
    KEY,
    MESSAGE,
    NOW_US,
    PATH,
    PAYLOAD,
    later,
    signed,
)

BARE = f"/{ALICE.z32}"
DATE, BEFORE = "Tue, 14 Nov 2023 22:13:20 GMT", "Tue, 14 Nov 2023 22:13:19 GMT"
"""Of `PAYLOAD`, and a second earlier."""
NEXT, THIRD = later(1), later(2)
NO_RECORDS = build_message(KEY, [])
FORGET_ALL = PacketsExpire(2**62, 2**62)


@pytest.fixture
async def stocked(client):
    """A client of a relay that has `PAYLOAD`."""
    assert (await client.put(PATH, PAYLOAD)).status == 204
    return client


# --- PUT --------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", [PATH, BARE])
async def test_a_packet_is_acknowledged_once_it_is_replicated_and_comes_out(client, path):
    client.open.clear()
    putting = asyncio.create_task(client.put(path, PAYLOAD))
    await within(30, lambda: client.written == [PAYLOAD])
    assert (await Client(client.address).get(path)).status == 404
    assert not putting.done()
    client.open.set()
    assert (await putting).status == 204
    answer = await client.get(path)
    assert (answer.status, answer.body) == (200, PAYLOAD)


async def test_rare_records_are_taken_and_those_that_dns_clients_cannot_read_are_named(client):
    def answering(rrtype: int, rdata: str) -> bytes:
        message = build_message(KEY, [f"www TYPE65280 \\# {len(rdata) // 2} {rdata}"])
        return signed(message.replace(b"\xff\0\0\1", rrtype.to_bytes(2, "big") + b"\0\1"), NOW_US + rrtype)

    for rrtype, rdata, shown in (
        (65, "00010000020000", "HTTPS \\# 7 00010000020000`: invalid HTTPS data: no-default-alpn present"),
        (43, "ec450802abcd", "DS \\# 6 ec450802abcd`: invalid DS data: digest length inconsistent"),
        (108, "abcd", "EUI48 \\# 2 abcd`: invalid EUI48 data"),
    ):
        answer = await client.put(PATH, answering(rrtype, rdata))
        assert answer.error == (400, "dns")
        start = f"DNS clients can't read the record `www.{ALICE.z32}. 30 IN {shown}"
        assert answer.json["reason"].startswith(start)
    assert not client.commands
    for rrtype, rdata in ((65, "000100"), (108, "0a0b0c0d0e0f"), (65_280, "abcd")):
        assert (await client.put(PATH, answering(rrtype, rdata))).status == 204


async def test_the_same_packet_costs_a_log_entry_only_when_it_was_not_seen_for_long(stocked):
    renew_ms = PKARR_RETENTION_MS // PKARR_RENEW_PART
    for stocked.later_ms, entries in ((0, 1), (renew_ms - 1, 1), (renew_ms, 2)):
        assert (await stocked.put(PATH, PAYLOAD)).status == 204
        assert len(stocked.commands) == entries


async def test_an_older_packet_is_refused_by_the_replica_its_tombstones_or_the_cluster(stocked):
    async def refusal(payload: bytes) -> tuple[int, str, int]:
        answer = await stocked.put(PATH, payload)
        return *answer.error, answer.json["stored_timestamp_us"] - NOW_US

    assert await refusal(later(-1)) == (409, "older", 0)
    await stocked.put(PATH, signed(NO_RECORDS, NOW_US + 2))
    assert await refusal(NEXT) == (409, "older", 2)
    assert ((await stocked.get(PATH)).error, len(stocked.commands)) == ((404, "not_found"), 2)
    stocked.meanwhile = [PacketPut(KEY, later(5))]
    assert await refusal(later(3)) == (409, "older", 5)


async def test_of_equal_timestamps_the_larger_message_wins(client):
    small, large = (signed(build_message(KEY, [f"@ A 192.0.2.{n}"])) for n in (1, 2))
    assert [(await client.put(PATH, each)).status for each in (small, large, small)] == [204, 204, 409]


@pytest.mark.parametrize("prefix", ["/pkarr/", "/"])
async def test_each_bad_put_says_what_is_wrong(client, prefix):
    good = ALICE.z32
    misspelt = [good.upper(), good[:-1], good + "y", "", good[:-1] + "b", "l" + good[1:], "%79" * 52]
    no_curve_point = "9" * 51 + "o"
    for key, code, body in (
        *((key, "key", PAYLOAD) for key in (*misspelt, no_curve_point)),
        *((good, code, body) for code, body in BAD_PAYLOADS.values()),
        (good, "timestamp", signed(MESSAGE, 2**63 - 1)),
        (good, "timestamp", later(PKARR_FUTURE_MS * 1_000 + 1)),
    ):
        answer = await client.put(prefix + key, body)
        assert answer.error == (413 if len(body) > 1_072 else 400, code), (key, body)
        assert answer.headers["access-control-allow-origin"] == "*"
    assert client.commands == []
    assert (await client.put(prefix + good, later(PKARR_FUTURE_MS * 1_000))).status == 204
    assert (await client.get(PATH)).headers["last-modified"] == DATE  # never a date in the future


async def test_what_the_cluster_cannot_do_now_is_503_and_a_bug_is_not_told(client):
    failures = {"no_leader": NoLeader, "overloaded": Overloaded, "outcome_unknown": OutcomeUnknown}
    for code, failure in (failures | {"storage": StorageError}).items():
        client.failure = failure("why")
        answer = await client.put(PATH, PAYLOAD)
        assert answer.error == (503, code)
        assert int(answer.headers["retry-after"]) >= 1
    client.failure, client.answer = None, Rejected("unlikely")
    assert (await client.put(PATH, PAYLOAD)).error == (400, "rejected")
    client.failure = ZeroDivisionError("a secret of the implementation")
    answer = await client.put(PATH, PAYLOAD)
    assert answer.error == (500, "internal")
    assert b"secret" not in answer.body


# --- conditions on a PUT (RFC 9110 §13): compare and swap, decided in the log -----------------

CONDITIONS = [  # header, values, status if `PAYLOAD` is stored, status if nothing is
    ("If-Match", ["ETAG", '"x", ETAG', "*", f"{NOW_US}"], 204, 412),  # pkarr 3.5 to 6 send a timestamp
    ("If-Match", ["W/ETAG", f"{NOW_US - 1}", f"{NOW_US + 1}", '"nonsense"', "nonsense", ""], 412, 412),
    ("If-None-Match", ["*", "ETAG", "W/ETAG", f"{NOW_US}"], 412, 204),
    ("If-None-Match", ['"x"'], 204, 204),
    ("If-Unmodified-Since", [DATE, "yesterday"], 204, 204),
    ("If-Unmodified-Since", [BEFORE], 412, 204),
]


@pytest.mark.parametrize(("name", "values", "stored", "absent"), CONDITIONS)
async def test_a_packet_is_taken_if_its_condition_holds(client, name, values, stored, absent):
    for value in values:
        await client.put(PATH, PAYLOAD)
        condition = {name: value.replace("ETAG", (await client.get(PATH)).headers["etag"])}
        answer = await client.put(PATH, NEXT, **condition)
        assert answer.status == stored, value
        assert (await client.get(PATH)).body == (NEXT if stored == 204 else PAYLOAD)
        if stored == 412:
            assert (answer.json["error"], answer.json["stored_timestamp_us"]) == ("modified", NOW_US)
            assert name in answer.json["reason"]
        await client.write(FORGET_ALL)
        assert (await client.put(PATH, NEXT, **condition)).status == absent, value
        await client.write(FORGET_ALL)


async def test_which_of_dates_tags_and_the_age_of_a_packet_decides(stocked):
    late = {"If_Unmodified_Since": BEFORE}
    assert (await stocked.put(PATH, NEXT, If_None_Match='"x"', **late)).status == 412
    assert (await stocked.put(PATH, NEXT, If_Match=f"{NOW_US}", **late)).status == 204
    assert (await stocked.put(PATH, NEXT, If_Match=f"{NOW_US}")).status == 204  # it is there already
    assert (await stocked.put(PATH, PAYLOAD, If_Match=f"{NOW_US + 1}")).error == (409, "older")
    assert (await stocked.put(PATH, PAYLOAD, If_Match=f"{NOW_US}")).error == (412, "modified")


async def test_what_was_unpublished_is_no_packet_but_has_its_timestamp(stocked):
    await stocked.put(PATH, signed(NO_RECORDS, NOW_US + 1))
    assert (await stocked.put(PATH, THIRD, If_Match="*")).status == 412
    assert (await stocked.put(PATH, THIRD, If_Match=f"{NOW_US + 1}")).status == 204
    await stocked.put(PATH, signed(NO_RECORDS, NOW_US + 3))
    assert (await stocked.put(PATH, later(4), If_None_Match="*")).status == 204


async def test_of_two_that_replace_the_same_packet_one_loses(stocked):
    stocked.open.clear()
    puts = (Client(stocked.address).put(PATH, each, If_Match=f"{NOW_US}") for each in (NEXT, THIRD))
    both = asyncio.gather(*puts)
    await within(30, lambda: len(stocked.commands) == 3)
    stocked.open.set()
    assert sorted(answer.status for answer in await both) == [204, 412]
    assert [type(command) for command in stocked.commands[1:]] == [PacketReplace] * 2


async def test_a_replica_that_lags_catches_up_before_it_refuses(client):
    client.meanwhile = [PacketPut(KEY, PAYLOAD)]
    assert (await client.put(PATH, NEXT, If_Match=f"{NOW_US}")).status == 204
    assert client.barriers == [Consistency.CONSISTENT]


async def test_while_a_member_is_older_timestamps_decide(stocked):
    async def at_level_1(command):
        if isinstance(without_sources(command), PacketReplace):
            raise LevelTooLow("not every member runs a version that knows them")
        return await stocked.propose(command)

    stocked.node.proposer.propose = at_level_1
    assert (await stocked.put(PATH, NEXT, If_Match=f"{NOW_US}")).status == 204
    assert (await stocked.put(PATH, THIRD, If_Match=f"{NOW_US}")).status == 412
    await stocked.write(FORGET_ALL)
    assert (await stocked.put(PATH, THIRD, If_None_Match="*")).status == 204
    assert stocked.commands[1:] == [PacketPut(KEY, NEXT, NOW_US), PacketPut(KEY, THIRD, 0)]


async def test_a_date_goes_into_the_log(client):
    assert (await client.put(PATH, PAYLOAD, If_Unmodified_Since=DATE)).status == 204
    assert client.commands == [PacketPut(KEY, PAYLOAD, NOW_US + 999_999)]
    client.meanwhile = [PacketPut(KEY, later(2_000_000))]
    answer = await client.put(PATH, later(3_000_000), If_Unmodified_Since=DATE)
    assert (*answer.error, answer.json["stored_timestamp_us"]) == (412, "modified", NOW_US + 2_000_000)


# --- other methods ----------------------------------------------------------------------------


async def test_get_and_head_tell_the_content_type_the_age_of_a_packet_and_how_fresh_the_replica_is(stocked):
    iroh, pkarr = "application/x-pkarr-signed-packet", "application/pkarr.org/relays#payload"
    for path, own, other in ((PATH, iroh, pkarr), (BARE, pkarr, iroh)):
        for accept, media_type in (("*/*", own), ("text/html", own), (other, other)):
            status, headers, _ = await stocked.get(path, Accept=accept)
            assert (status, headers["content-type"], headers["vary"]) == (200, media_type, "Accept")
    freshness = SimpleNamespace(applied_index=42, leader_id=1, last_contact_ms=7, has_data=True)
    stocked.node.proposer.freshness = lambda: freshness
    got, head = await stocked.get(PATH), await stocked.request("HEAD", PATH)
    of_each = {"date": "", "x-request-id": ""}
    assert (head.status, head.headers | of_each) == (200, got.headers | of_each)
    headers = got.headers
    assert (headers["last-modified"], headers["cache-control"]) == (DATE, "public, max-age=30")
    assert (headers["etag"][0], headers["access-control-allow-origin"]) == ('"', "*")
    assert "ETag" in headers["access-control-expose-headers"]
    fresh = [headers[f"aspen-{name}"] for name in ("applied-index", "known-leader", "last-contact-ms")]
    assert fresh == ["42", "1", "7"]
    assert (await stocked.request("HEAD", f"/pkarr/{BOB.z32}")).status == 404


async def test_max_age_is_the_lowest_ttl_and_has_a_minimum_at_the_pkarr_relays_path(client):
    cases = [([0], 0, 300), ([7], 7, 300), ([3_600, 4_000], 3_600, 3_600), ([604_800], 86_400, 86_400)]
    for number, (ttls, seconds, bare_seconds) in enumerate(cases):
        message = build_message(KEY, [f"a{ttl} {ttl} A 192.0.2.1" for ttl in ttls])
        await client.put(PATH, signed(message, NOW_US + number))
        assert (await client.get(PATH)).headers["cache-control"] == f"public, max-age={seconds}"
        assert (await client.get(BARE)).headers["cache-control"] == f"public, max-age={bare_seconds}"


async def test_conditional_gets_never_hide_another_packet_of_the_same_second(client):
    await client.put(PATH, later(-500_000))
    assert (await client.get(PATH, If_Modified_Since=BEFORE)).status == 200
    assert (await client.get(PATH, If_Modified_Since=DATE)).status == 304
    await client.put(PATH, PAYLOAD)
    etag = (await client.get(PATH)).headers["etag"]
    for headers, status in (
        *(({"If_None_Match": tags}, 304) for tags in (etag, f'"x", W/{etag}', "*")),
        *(({"If_None_Match": tags}, 200) for tags in ('"x"', "garbage")),
        *(({"If_Modified_Since": date}, 200) for date in (BEFORE, "yesterday")),
        ({"If_Modified_Since": DATE}, 304),
        ({"If_None_Match": '"x"', "If_Modified_Since": DATE}, 200),  # the tag decides
    ):
        answer = await client.get(PATH, **headers)
        assert (answer.status, answer.headers["etag"]) == (status, etag), headers
    await client.put(PATH, NEXT)
    assert (await client.get(PATH, If_None_Match=etag)).body == NEXT


async def test_gets_of_nothing(client):
    key = BOB.z32
    for error, paths in (
        ((404, "not_found"), [f"/pkarr/{key}", f"/{key}", "/favicon.ico", "/nothing/here", f"/{key}/more"]),
        ((400, "key"), ["/pkarr/short", f"/pkarr/{key.upper()}", f"/{key.upper()}", f"/{key[:-1]}"]),
    ):
        for path in paths:
            answer = await client.get(path)
            assert (answer.error, answer.headers["access-control-allow-origin"]) == (error, "*"), path


async def test_a_browser_may_ask_what_is_allowed_and_other_methods_are_refused(client):
    methods = "GET, HEAD, OPTIONS, PUT"
    asking = {"Origin": "https://example.org", "Access_Control_Request_Method": "PUT"}
    for path in (PATH, BARE):
        status, headers, _ = await client.request("OPTIONS", path, **asking)
        allowed = [headers[f"access-control-allow-{name}"] for name in ("origin", "methods", "headers")]
        assert (status, allowed) == (204, ["*", methods, "*"])
    for method in ("POST", "DELETE", "PATCH", "TRACE", "PROPFIND"):
        answer = await client.request(method, PATH)
        assert (*answer.error, answer.headers["allow"]) == (405, "method_not_allowed", methods)
