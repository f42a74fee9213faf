"""The key-value routes: compatibility, binary keys, conditions, pagination, consistency and errors."""

import base64
import json
import random
import re
from functools import partial
from string import Template
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from aspen.base import limits
from aspen.client import Client, Services
from aspen.cluster.numbering import ROLLBACK_GAP
from aspen.errors import ClientCompacted, NoLeader, NotLeader, OutcomeUnknown, Overloaded
from aspen.state.kv.commands import KvSet
from tests.support.http.node_helpers import set_keys, write_keys

pytestmark = pytest.mark.both_loops

OCTETS = "application/octet-stream"
A = "YQ=="

# Requests and responses, byte for byte as version 0.1.0 gave them.
# `$A` and `$B` stand for lease IDs.
TRANSCRIPT = """\
PUT /v1/kv/a 1 → 200 {"revision":1,"changed":1}
PUT /v1/kv/e → 200 {"revision":2,"changed":1}
GET /v1/kv/a → 200 {"key":"YQ==","value":"MQ==","create_revision":1,"mod_revision":1,"version":1,"lease":0}
GET /v1/kv/e → 200 {"key":"ZQ==","value":"","create_revision":2,"mod_revision":2,"version":1,"lease":0}
GET /v1/kv/x → 404 {"error":"not_found","reason":"key not found",\
"summary":"key not found"}
PUT /v1/kv/x?if_value=0 2 → 409 {"error":"compare_failed","reason":"the key doesn't satisfy the condition",\
"summary":"the key doesn't satisfy the condition",\
"revision":2,"current":null}
DELETE /v1/kv/a?if_value=9 → 409 {"error":"compare_failed","reason":"the key doesn't satisfy the condition",\
"summary":"the key doesn't satisfy the condition",\
"revision":2,"current":{"key":"YQ==","value":"MQ==","create_revision":1,"mod_revision":1,"version":1,"lease":0}}
PUT /v1/kv/a?if_value=1 2 → 200 {"revision":3,"changed":1}
POST /v1/kv/n {"delta":-5} → 200 {"revision":4,"value":-5}
DELETE /v1/kv/x → 200 {"revision":4,"changed":0}
POST /v1/kv {"pairs":[{"key":"cA==","value":""}],"deletes":["eA=="]} → 200 {"revision":5,"changed":1}
POST /v1/kv {"pairs":[{"key":"Yg==","value":"Yg=="}],"ttl_ms":5000} → 200 {"revision":6,"changed":1,\
"lease":$A}
GET /v1/kv?prefix=b → 200 {"entries":[{"key":"Yg==","value":"Yg==","create_revision":6,"mod_revision":6,\
"version":1,"lease":$A}],"more":false,"revision":6,"cursor":null}
GET /v1/kv?keys_only=true&limit=1 → 200 {"entries":[{"key":"YQ==","create_revision":1,"mod_revision":3,\
"version":2,"lease":0}],"more":true,"revision":6,"cursor":"lgbEAWLAwsPC"}
GET /v1/kv?count_only=true → 200 {"count":5,"more":false,"revision":6,"cursor":null}
POST /v1/txn {"compare":[{"key":"YQ==","exists":true}],"success":[{"op":"get","key":"YQ=="},\
{"op":"get","key":"eA=="},{"op":"put","key":"YQ==","value":""},{"op":"delete","key":"Yg=="}]} → 200 \
{"revision":7,"succeeded":true,"results":[{"op":"get","entry":{"key":"YQ==","value":"Mg==","create_revision":1,\
"mod_revision":3,"version":2,"lease":0}},{"op":"get","entry":null},{"op":"put","changed":1},{"op":"delete","changed":1}]}
DELETE /v1/kv?prefix=p → 200 {"revision":8,"changed":1,"more":false}
POST /v1/leases {"ttl_ms":5000} → 200 {"lease":$B,"ttl_ms":5000,"revision":8}
POST /v1/leases/$B → 200 {"lease":$B,"ttl_ms":5000,"revision":8}
POST /v1/leases/keepalive {"leases":[$B,999]} → 200 {"renewed":[$B],"revision":8}
GET /v1/leases → 200 {"leases":[{"lease":$B,"ttl_ms":5000,"remaining_ms":5000,"keys":0}],"more":false}
GET /v1/leases/$B → 200 {"lease":$B,"ttl_ms":5000,"remaining_ms":5000,"keys":0,"attached":[]}
DELETE /v1/leases/$B → 200 {"lease":$B,"changed":0,"revision":8}
GET /v1/leases/$B → 404 {"error":"lease_not_found","reason":"there is no lease $B",\
"summary":"there is no lease $B"}
GET /v1/kv/a?revision=99 → 409 {"error":"future_revision",\
"reason":"revision 99 hasn't reached this node yet; the newest is 8",\
"summary":"revision 99 hasn't reached this node yet; the newest is 8","revision":8}
"""
CHANGES = """\
{"revision":7,"changes":[{"type":"put","key":"YQ==","value":"","create_revision":1,"mod_revision":7,"version":3,\
"lease":0},{"type":"delete","key":"Yg==","mod_revision":7}]}"""
KEYS = """\
{"revision":7,"changes":[{"type":"put","key":"YQ==","create_revision":1,"mod_revision":7,"version":3,"lease":0},\
{"type":"delete","key":"Yg==","mod_revision":7}]}"""


def b64(octets: bytes) -> str:
    return base64.b64encode(octets).decode()


async def send(node, request: str):
    """Send a request written as `METHOD target body`."""
    method, target, *body = request.split(" ", 2)
    return await node.request(method, target, body[0].encode() if body else None)


async def check_transcript(node, transcript: str) -> None:
    """Check a transcript of `request → status body` lines, in which `…` matches any text."""
    leases: dict[str, str] = {}
    for line in transcript.strip().splitlines():
        request, expected = Template(line).safe_substitute(leases).split(" → ")
        response = await send(node, request)
        actual = f"{response.status} {response.body.decode()}"
        pattern = re.sub(r"\\\$(\w)", r"(?P<\1>[0-9]+)", re.escape(expected)).replace("…", ".*")
        match = re.fullmatch(pattern, actual)
        assert match, (request, actual)
        leases |= match.groupdict()


async def keys(node, query: str) -> list[bytes]:
    return [base64.b64decode(entry["key"]) for entry in (await node.get(f"/v1/kv?{query}")).json["entries"]]


async def test_responses_match_the_released_version(nodes, empty_node):
    nodes.set_date(0)
    await check_transcript(empty_node, TRANSCRIPT)
    for query, changes in (("from=7", CHANGES), ("from=7&keys_only=true", KEYS)):
        watch = await empty_node.stream(f"/v1/watch?{query}")
        assert await watch.block() == b"retry: 1000"
        assert await watch.block() == f"id: 7\nevent: changes\ndata: {changes}".encode()


CONDITIONS = """
PUT /v1/kv/a?if_mod_revision=0 1 → 200 {"revision":1,"changed":1}
PUT /v1/kv/a?if_mod_revision=0 2 → 409 {"error":"compare_failed",\
"reason":"the key doesn't satisfy the condition",\
"summary":"the key doesn't satisfy the condition",\
"revision":1,"current":{"key":"YQ==","value":"MQ==",…
PUT /v1/kv/a?if_value=1 2 → 200 …
PUT /v1/kv/a?if_mod_revision=1 3 → 409 {"error":"compare_failed"…
DELETE /v1/kv/a?if_mod_revision=2 → 200 {"revision":3,"changed":1}
POST /v1/txn {"compare":[{"key":"YQ==","exists":false}],"success":[{"op":"put","key":"YQ==","value":"eA=="}]}\
 → 200 {"revision":4,"succeeded":true,"results":[{"op":"put","changed":1}]}
POST /v1/txn {"compare":[{"key":"YQ==","exists":false}],"failure":[{"op":"delete","key":"Yg=="},\
{"op":"get","key":"YQ=="}]} → 200 {"revision":4,"succeeded":false,"results":[{"op":"delete","changed":0},\
{"op":"get","entry":{"key":"YQ==","value":"eA==",…
POST /v1/kv/b {} → 200 {"revision":5,"value":1}
POST /v1/kv/b {"delta":-5} → 200 {"revision":6,"value":-4}
POST /v1/kv/a {} → 409 {"error":"not_a_number"…
POST /v1/kv {"pairs":[{"key":"YQ==","value":""}],"deletes":["Yg=="]} → 200 {"revision":7,"changed":2}
POST /v1/kv {"deletes":["YQ=="]} → 200 {"revision":8,"changed":1}
PUT /v1/kv/a/b x → 200 …
GET /v1/kv/a%2fb → 200 …
GET /v1/kv/%61/%62 → 200 …
GET /v1/kv//a/b → 404 …
DELETE /v1/kv?start=a&end=z → 200 {"revision":10,"changed":1,"more":false}
GET /v1/kv/a?consistency=stale&min_revision=10 → 404 …
GET /v1/kv/a?consistency=stale&min_revision=11 → 409 {"error":"future_revision"…
GET /v1/kv/a?min_revision=11 → 409 {"error":"future_revision"…
GET /v1/kv/a?revision=11 → 409 {"error":"future_revision"…
"""


async def test_conditions_transactions_and_counters(empty_node, monkeypatch):
    monkeypatch.setattr("aspen.kv.freshness.KV_MIN_REVISION_MS", 20)
    await check_transcript(empty_node, CONDITIONS)


LEASE = """
GET /v1/leases/$L → 200 {"lease":$L,"ttl_ms":5000,"remaining_ms":4000,"keys":1,"attached":["YQ=="]}
POST /v1/leases/$L {} → 200 {"lease":$L,"ttl_ms":5000,"revision":1}
PUT /v1/kv/b?ttl_ms=9000 → 200 {"revision":2,"changed":1,"lease":$B}
GET /v1/leases?limit=1 → 200 {"leases":[{"lease":$L,"ttl_ms":5000,"remaining_ms":5000,"keys":1}],\
"more":true}
GET /v1/leases?after=$L → 200 {"leases":[{"lease":$B,"ttl_ms":9000,"remaining_ms":9000,"keys":1}],\
"more":false}
DELETE /v1/leases/$L → 200 {"lease":$L,"changed":1,"revision":3}
GET /v1/kv/a → 404 …
"""


async def test_lease_lifecycle(nodes, empty_node):
    nodes.set_date(0)
    lease = str((await empty_node.post("/v1/leases", {"ttl_ms": 5_000})).json["lease"])
    await empty_node.put(f"/v1/kv/a?lease={lease}", b"")
    nodes.set_date(1_000)
    await check_transcript(empty_node, LEASE.replace("$L", lease))


async def test_raw_values_and_freshness_headers(empty_node):
    for value in (b"", bytes(range(256)) * (limits.KV_VALUE_BYTES // 256)):
        assert (await empty_node.put("/v1/kv/k", value)).status == 200
        raw = await empty_node.get("/v1/kv/k", Accept=OCTETS)
        assert (raw.body, raw.headers["content-type"]) == (value, OCTETS)
    head = await empty_node.request("HEAD", "/v1/kv/k", Accept=OCTETS)
    assert (head.status, head.headers["content-length"]) == (200, str(len(value)))
    fresh = replace(empty_node.node.proposer.freshness(), applied_index=42, leader_id=3, last_contact_ms=7)
    empty_node.node.proposer.freshness = lambda: fresh
    headers = (await empty_node.get("/v1/kv/k")).headers
    names = ("revision", "applied-index", "last-contact-ms", "known-leader")
    assert [headers[f"aspen-{name}"] for name in names] == ["2", "42", "7", "3"]
    assert (headers["cache-control"], headers.get("access-control-allow-origin")) == ("no-store", None)
    for target in ("/v1/kv/missing", "/v1/kv"):
        assert (await empty_node.get(target)).headers["aspen-revision"] == "2"


async def test_binary_keys_and_percent_encoding(empty_node):
    url_like = b"/", b"a/b/c", b"//", b"%2F", b"%", b" ", b"+", b"a+b c", b"?x=1#y", b".", b"..", b"a/../b"
    binary = b"\0", bytes(range(256)), b"\xff\xfe", "grüße".encode(), b"\r\nHost: evil"
    for key in (*url_like, *binary, b"k" * limits.KV_KEY_BYTES):
        path = "/v1/kv/" + quote(key, safe="")
        await empty_node.put(path, key)
        entry = (await empty_node.get(path)).json
        assert entry["key"] == entry["value"] == b64(key)
        assert (
            await keys(empty_node, f"prefix={quote(key[:3], safe='')}") == await keys(empty_node, "") == [key]
        )
        assert (await empty_node.request("DELETE", path)).json["changed"] == 1
    await write_keys(empty_node, (binary[1], b""), (b"\xff\xff", b""))
    assert await keys(empty_node, f"start={quote(binary[1])}&end=%FF") == [binary[1]]
    assert await keys(empty_node, "prefix=%FF") == [b"\xff\xff"]
    rng = random.Random(1)
    for _ in range(30):
        key = rng.randbytes(rng.randint(1, 40))
        await empty_node.put("/v1/kv/" + quote(key, safe=""), b"")
        assert (await empty_node.get("/v1/kv/" + quote(key))).json["key"] == b64(key)
    for _ in range(100):
        text = "".join(rng.choices("%%0aFgü€", k=rng.randint(1, 6)))
        assert (await empty_node.get(f"/v1/kv/text{text}")).error[0] in (400, 404)


async def test_invalid_requests_are_rejected_without_a_proposal(empty_node):
    async def assert_rejected(status: int, code: str, start: str, *ends: str | dict) -> None:
        for end in ends or [""]:
            request = start + (end if isinstance(end, str) else f" {json.dumps(end)}")
            assert (await send(empty_node, request)).error == (status, code), request[:200]

    bad_query, invalid, bad_json = (
        partial(assert_rejected, 400, c) for c in ("bad_query", "invalid_request", "bad_json")
    )
    pair = {"key": A, "value": ""}
    put = {"op": "put", "key": A, "value": ""}
    get = {"op": "get", "key": A}
    too_long = "/v1/kv/" + "k" * (limits.KV_KEY_BYTES + 1)
    too_many = limits.KV_BATCH_KEYS + 1
    await assert_rejected(
        400, "empty_key", "", "PUT /v1/kv/", "GET /v1/kv/", "DELETE /v1/kv/", "GET /v1/watch?key="
    )
    await assert_rejected(400, "empty_key", "POST /v1/kv", {"pairs": [pair | {"key": ""}]})
    await assert_rejected(400, "empty_key", "POST /v1/txn", {"success": [get | {"key": ""}]})
    await assert_rejected(400, "key_too_large", "", f"PUT {too_long} x", f"GET {too_long}")
    await assert_rejected(400, "bad_escape", "PUT /v1/kv/a", "%2 x", "%zz x")
    await assert_rejected(403, "reserved_key", "", "PUT /v1/kv/_system:x x", "DELETE /v1/kv/%5Fsystem:x")
    await assert_rejected(404, "not_found", "GET /v1/", "kvs", "")
    await assert_rejected(405, "method_not_allowed", "", "PATCH /v1/kv/a x", "OPTIONS /v1/kv/a")
    await assert_rejected(413, "value_too_large", "PUT /v1/kv/k ", "x" * (limits.KV_VALUE_BYTES + 1))
    await assert_rejected(413, "too_large", "POST /v1/kv ", "x" * (limits.HTTP_BODY_BYTES + 1))
    await assert_rejected(
        413, "batch_too_large", "POST /v1/kv", " ", {"pairs": []}, {"pairs": [pair] * too_many}
    )
    await assert_rejected(413, "batch_too_large", "POST /v1/txn", {"success": [get] * 101})
    await assert_rejected(413, "batch_too_large", "POST /v1/leases/keepalive", {"leases": []})
    await bad_query(
        "PUT /v1/kv/a?", "ttl=5", "if_value=1&ttl_ms=5000", "if_mod_revision=x", f"ttl_ms={10**14}"
    )
    await bad_query("GET /v1/kv/a?consist", "ency=perhaps", "ancy=stale", "ency=stale&consistency=stale")
    await bad_query("GET /v1/kv?limit=", "0", str(limits.KV_SCAN_MAX + 1), "many", "-1", "9" * 5_000)
    await bad_query("GET /v1/kv?", "&" * 5_000, "%ff=1", "prefix=a&start=b", "order=up", "keys_only=1")
    await bad_query("GET /v1/kv?", "prefix=" + "a" * 501, f"count_only=true&limit={limits.KV_COUNT_MAX + 1}")
    await bad_query("GET /v1/kv?cursor=", "nonsense", "", "lgHEAMDCwsI&prefix=a")
    await bad_query("DELETE /v1/kv", "", "?prefix=a&start=b")
    await bad_query("GET /v1/watch?", "from=x", "key=a&prefix=b")
    await bad_json("POST /v1/kv ", "[]", "[" * 100_000)
    await bad_json("POST /v1/kv", {"pairs": [pair | {"key": "no base64!"}]}, {"pairs": [pair | {"ttl": 5}]})
    await bad_json("POST /v1/kv/a", {"delta": 1.5}, {"delta": 1, "x": 1})
    await bad_json("POST /v1/txn", {"success": [get | {"op": "steal"}]})
    await bad_json("POST /v1/leases", {})
    assert (await empty_node.post("/v1/kv", b"\xff")).error == (400, "bad_json")
    await invalid("PUT /v1/kv/a?", "if_value=1&if_mod_revision=1", "ttl_ms=1", "ttl_ms=5000&lease=1")
    await invalid("POST /v1/kv/a", {"delta": 2**63})
    await invalid("POST /v1/kv", {"pairs": [pair], "deletes": [A]}, {"deletes": [A], "ttl_ms": 5_000})
    for success in ([], [put, put], [get | {"op": "put"}], [put | {"op": "get"}]):
        await invalid("POST /v1/txn", {"success": success} if success else {})
    for compare in ({}, {"version": 1, "lease": 1}, {"is": "<", "exists": True}, {"version": -1}):
        await invalid("POST /v1/txn", {"compare": [{"key": A, **compare}], "success": [put]})
    await invalid("POST /v1/leases", {"ttl_ms": limits.LEASE_TTL_MIN_MS - 1})
    await invalid("POST /v1/leases/keepalive", {"leases": [0]})
    await invalid("GET /v1/leases/", "0", "x")
    assert empty_node.commands == []
    await assert_rejected(404, "lease_not_found", "", "PUT /v1/kv/a?lease=999", "POST /v1/leases/999")
    await assert_rejected(404, "lease_not_found", "DELETE /v1/leases/999")
    pairs = [{"key": b64(b"%d" % n), "value": ""} for n in range(100)]
    assert (await empty_node.post("/v1/kv", {"pairs": pairs})).json == {"revision": 1, "changed": 100}
    assert isinstance(empty_node.commands[-1], KvSet)


async def test_idempotency_key_deduplicates_a_write(empty_node):
    first, replayed = [await empty_node.post("/v1/kv/n", {}, Idempotency_Key="x") for _ in range(2)]
    assert first.json == replayed.json == {"revision": 1, "value": 1}
    assert ("aspen-replayed" in first.headers, replayed.headers["aspen-replayed"]) == (False, "true")
    assert (await empty_node.put("/v1/kv/n", b"9", Idempotency_Key="x")).error == (409, "request_reused")
    assert (await empty_node.put("/v1/kv/n", b"9", Idempotency_Key="y" * 129)).error == (
        400,
        "invalid_request",
    )
    assert (await empty_node.get("/v1/kv")).json["revision"] == 1


async def test_scans_by_prefix_range_and_order(empty_node):
    await set_keys(empty_node, **dict.fromkeys(("k0", "k1", "k2", "k3", "k4", "k5", "z"), b"v"))
    assert await keys(empty_node, "prefix=k&limit=2&after=k1") == [b"k2", b"k3"]
    assert await keys(empty_node, "prefix=k&limit=2&after=k4") == [b"k5"]
    assert await keys(empty_node, "start=k2&end=k5") == [b"k2", b"k3", b"k4"]
    assert await keys(empty_node, "start=k2&end=k5&after=k2") == [b"k3", b"k4"]
    assert await keys(empty_node, "prefix=k&order=desc&limit=2") == [b"k5", b"k4"]
    assert await keys(empty_node, "prefix=k&order=desc&after=k2") == [b"k1", b"k0"]
    assert await keys(empty_node, "start=k1&end=k4&order=desc&after=k3") == [b"k2", b"k1"]
    counted = (await empty_node.get("/v1/kv?count_only=true&limit=3")).json
    assert (counted["count"], counted["more"]) == (3, True)
    assert (await empty_node.get(f"/v1/kv?cursor={counted['cursor']}")).json["count"] == 4


async def test_pages_share_a_snapshot_and_range_deletes_are_batched(empty_node, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.KV_DELETE_RANGE_KEYS", 2)
    old = [(b"p%d" % n, b"old") for n in range(10)]
    async with Client([empty_node.url]) as kv:
        await kv.kv_batch([*old, (b"q", b"")])
        pages = [await kv.kv_scan(b"p", limit=3)]
        while pages[-1].cursor is not None:
            await kv.kv_batch([(b"p9", b"new"), (b"p7x%d" % len(pages), b"new")], [b"p4"])
            pages.append(await kv.kv_scan(cursor=pages[-1].cursor, limit=3))
        assert [(page.revision, page.more) for page in pages] == [*3 * [(1, True)], (1, False)]
        for read in (pages, [await kv.kv_scan(b"p", revision=1)]):
            assert [(entry.key, entry.value) for page in read for entry in page.entries] == old
        await check_transcript(
            empty_node, 'DELETE /v1/kv?prefix=p → 200 {"revision":5,"changed":2,"more":true}'
        )
        assert ((await kv.kv_delete_prefix(b"p")).changed, await keys(empty_node, "")) == (10, [b"q"])


async def test_compacted_cursor_gets_410(empty_node, monkeypatch):
    monkeypatch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", 2)
    await set_keys(empty_node, a=b"", b=b"", c=b"")
    cursor = (await empty_node.get("/v1/kv?limit=1")).json["cursor"]
    for n in range(5):
        await set_keys(empty_node, a=b"%d" % n)
    response = await empty_node.get(f"/v1/kv?cursor={cursor}")
    assert (response.error, response.json["revision"]) == ((410, "compacted"), 4)
    assert (await empty_node.get("/v1/kv/a?revision=1")).error == (410, "compacted")
    assert (await empty_node.get("/v1/kv/a?revision=4")).json["value"] == b64(b"2")


@pytest.mark.parametrize("consistency", ["consistent", "stale"])
async def test_client_recovers_from_a_revision_of_another_history(empty_node, monkeypatch, consistency):
    """This happens after a request to a node that was started from a restored backup by mistake."""
    monkeypatch.setattr("aspen.kv.freshness.KV_MIN_REVISION_MS", 20)
    await set_keys(empty_node, a=b"1")
    async with Client([empty_node.url], monotonic=True) as long_lived:
        long_lived.revision = ROLLBACK_GAP + 1  # As if received from that node.
        assert ((await long_lived.kv_get(b"a", consistency)).value, long_lived.revision) == (b"1", 1)
        with pytest.raises(ClientCompacted):
            await anext(long_lived.kv_watch(start=ROLLBACK_GAP + 2))
        # This route doesn't accept `min_revision`.
        assert (await Services(long_lived).instances("web")).revision == 1


@pytest.mark.parametrize("target", ["/v1/kv/k", "/v1/kv"])
async def test_reads_are_linearizable_by_default_and_fail_with_503(empty_node, target):
    await set_keys(empty_node, k=b"")
    for query in ("", "?consistency=consistent", "?consistency=leader"):
        await empty_node.get(target + query)
    assert empty_node.barriers == ["consistent", "consistent", "leader"]
    failures = NoLeader("none"), Overloaded("too much"), OutcomeUnknown("who knows"), NotLeader(3)
    codes = "no_leader", "overloaded", "outcome_unknown", "not_leader"
    for empty_node.failure, code in zip(failures, codes, strict=True):
        for request in ("PUT /v1/kv/k x", "DELETE /v1/kv/k", f"GET {target}"):
            response = await send(empty_node, request)
            assert (response.error, "retry-after" in response.headers) == ((503, code), True)
            assert response.json.get("leader_id") == (3 if code == "not_leader" else None)
    assert (await empty_node.get(f"{target}?consistency=stale")).status == 200
