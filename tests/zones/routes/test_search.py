"""`/v1/search` and `/v1/tokens/self` return only what the token may read."""

import json

import pytest

from aspen.kv.lease_keeper import LeaseKeeper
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
        assert (len(results["hits"]) - len(keys), results["stopped"]) == (4 * bool(stopped), stopped)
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


async def found(node, text: str, **headers: str) -> list[tuple[str, str]]:
    hits = (await node.get(f"/v1/search?q={text}", **headers)).json["hits"]
    return [(hit["kind"], hit["name"]) for hit in hits]


async def register(node, path: str, address: str = "192.0.2.7", port: int = 80) -> None:
    body = json.dumps({"addresses": [address], "port": port}).encode()
    assert (await node.put(f"/v1/services/{path}?ttl_ms=600000", body)).status == 200


async def test_exact_names_come_first_and_no_kind_crowds_out_another(nodes):
    node = await nodes.start(SEARCH_HITS=2)
    pointers = [{"name": str(host), "type": "PTR", "ttl": 60, "data": ["www.web."]} for host in range(5)]
    hosts = [
        {"name": name, "type": "A", "ttl": 60, "data": ["192.0.2.1"]} for name in ("a.www", "a-www", "www")
    ]
    for name, records in (("2.0.192.in-addr.arpa", pointers), ("a.web", []), ("b.web", []), ("web", hosts)):
        await node.post("/v1/zones", {"name": name, "nameservers": ["ns.example."], "records": records})
    note = {"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1"], "comments": [{"content": "web"}]}
    assert (await node.post("/v1/zones/web/records", {"changes": [note]})).status == 200
    await write_keys(node, *((key, b"") for key in (b"a/web", b"aa/web", b"aaa/web", b"web")))
    for service in ("a-web", "b-web", "c-web", "web"):
        await register(node, f"{service}/one")

    assert await found(node, "web") == [
        ("zone", "web."),
        ("record", "web."),
        ("record", "web."),
        ("service", "web / one"),
        ("key", "web"),
        ("zone", "a.web."),
        ("comment", "www.web."),
        ("service", "a-web / one"),
        ("key", "a/web"),
    ]
    assert (await found(node, "WWW.web"))[0] == ("record", "www.web.")
    limited = await bearer(node, "limited", read=["keys:a/", "keys:web/", "zone:a.web"])
    assert {name for _, name in await found(node, "web", Authorization=limited)} == {"a.web.", "a/web"}


async def test_service_is_found_by_its_dns_names_and_endpoints(empty_node):
    await register(empty_node, "web/one")
    await register(empty_node, "db/two", "2001:db8::7", 5432)
    for text in ("web.service.aspen.local", "blue.web.service.x.", "_web._tcp.service.x", "192.0.2.7:80"):
        assert await found(empty_node, text) == [("service", "web / one")]
    assert await found(empty_node, "[2001:db8::7]:5432") == [("service", "db / two")]
    assert await found(empty_node, "192.0.2.7:81") == []
    for text in (
        "a..b",
        "%5C",
        "%5C999",
        "%00",
        "%C3%BC..",
        "fe80::1%25eth0",
        "a." * 127 + "a",
        "_._.service",
        "%F0%9F%8C%B2" * 255,
    ):
        assert await found(empty_node, text) == []


async def test_instance_that_nobody_renews_is_stale(empty_node, monkeypatch):
    async def states() -> list[str]:
        return [hit["type"] for hit in (await empty_node.get("/v1/search?q=web")).json["hits"]]

    await register(empty_node, "web/leased")
    await write_keys(empty_node, (b"aspen/services/web/unleased", b'{"addresses": ["192.0.2.8"]}'))
    assert await states() == ["passing", "stale"]
    monkeypatch.setattr(LeaseKeeper, "remaining_ms", lambda _self, lease: lease.ttl_ms // 3)
    assert await states() == ["stale", "stale"]
