"""`/v1/search` and `/v1/tokens/self` return only what the token may read."""

import json

import pytest

from tests.support.http.node_helpers import write_keys

pytestmark = pytest.mark.both_loops


async def bearer(node, name: str, **permissions: list[str]) -> str:
    return "Bearer " + (await node.put(f"/v1/tokens/{name}", json.dumps(permissions).encode())).json["token"]


async def test_search_respects_permissions_and_reports_truncation(nodes):
    node = await nodes.start(SEARCH_HITS=2)
    for name in ("needle.test", "needles.test"):
        await node.post("/v1/zones", {"name": name, "nameservers": ["ns.example."]})
    await write_keys(
        node, (b"a/1", b"a Needle"), (b"a/b/\xff", b"\0needle"), (b"c/needle", b""), (b"d", b"hay")
    )
    for name, read, keys, stopped in (
        ("nested", ["keys:a/", "keys:a/b/"], ["a/1", "a/b/%FF"], []),
        ("all", ["keys:", "zone:*"], ["a/1", "a/b/%FF"], ["zones", "keys"]),
        ("none", ["cluster"], [], []),
    ):
        results = (
            await node.get("/v1/search?q=neeDle", Authorization=await bearer(node, name, read=read))
        ).json
        assert [hit["within"] for hit in results["hits"] if hit["kind"] == "key"] == keys
        assert (len(results["hits"]) - len(keys), results["stopped"]) == (2 * bool(stopped), stopped)
    for query in ("", "?q=%20", "?q=" + "a" * 256):
        assert (await node.get(f"/v1/search{query}")).status == 400


async def test_token_reads_its_own_permissions_and_may_be_named_self(empty_node):
    assert (await empty_node.get("/v1/tokens/self")).json["admin"]
    limited = await bearer(empty_node, "self", write=["zone:a.test"], only=["a.test TXT"])
    own = (await empty_node.get("/v1/tokens/self", Authorization=limited)).json
    assert [own] == (await empty_node.get("/v1/tokens")).json["tokens"]
    assert (await empty_node.get("/v1/tokens/other", Authorization=limited)).status == 404
    assert (await empty_node.request("DELETE", "/v1/tokens/self", Authorization=limited)).status == 403
    assert (await empty_node.request("DELETE", "/v1/tokens/self", Origin="https://a.test")).status == 403
    assert (await empty_node.request("DELETE", "/v1/tokens/self")).status == 200


async def test_search_counts_only_the_zones_that_it_finished(nodes):
    node = await nodes.start(SEARCH_HITS=2)
    for name, count in (("a.test", 1), ("b.test", 3), ("c.test", 1)):
        records = [
            {"name": f"h{index}", "type": "A", "ttl": 60, "data": ["192.0.2.1"]} for index in range(count)
        ]
        await node.post("/v1/zones", {"name": name, "nameservers": ["ns.example."], "records": records})
    results = (await node.get("/v1/search?q=192.0.2.1")).json
    assert (results["searched"]["zone"], results["readable_zones"]) == (1, 3)
    assert results["stop_reasons"] == {"zones": "hits"}


async def test_search_says_that_it_ran_out_of_time(nodes):
    node = await nodes.start(ZONE_SEARCH_MS=0)
    nodes.limit(PACE_SLICE_MS=0)
    await node.post("/v1/zones", {"name": "a.test", "nameservers": ["ns.example."]})
    results = (await node.get("/v1/search?q=needle")).json
    assert (results["searched"]["zone"], results["stop_reasons"]) == (0, {"zones": "time"})
