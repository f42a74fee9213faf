"""Registered services over HTTP, and the client that keeps one registered."""

import asyncio
import json
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest
from http_fakes import Client, Line, within

from aspen.client.calls import HttpAnswer, KvCalls
from aspen.client.services import Services, check_of, check_within
from aspen.errors import ClientNotFound
from aspen.http.server.service import HttpLimits
from aspen.limits import KV_SCAN_MAX, SERVICE_INSTANCES
from aspen.registry import ServiceInstance
from aspen.state.kv.commands import KvSet

INSTANCE = b'{"addresses":["192.0.2.7"]}'
WAIT = b"GET /v1/services/web?after=%d&wait_ms=60000 HTTP/1.1\r\nHost: localhost\r\n\r\n"


def store(cluster, pairs: dict[str, bytes], **options: int) -> Any:
    """Keys under the prefix of services, as another program would write them."""
    keys = [(f"aspen/services/{name}".encode(), value) for name, value in pairs.items()]
    return cluster.apply(*(KvSet(tuple(keys[at : at + 100]), **options) for at in range(0, len(keys), 100)))


async def shown(client, query: str = "", *fields: str) -> list[Any]:
    instances = (await client.get(f"/v1/services/web{query}")).json["instances"]
    return [itemgetter("id", *fields)(each) for each in instances]


async def test_those_who_wait_hold_up_nobody_and_hear_of_a_change_or_that_the_server_stops(serve, cluster):
    server = await serve(limits=HttpLimits(in_flight=1))
    line, client = await Line.open(server.address), Client(server.address)
    await line.send(WAIT % 0)
    await within(30, lambda: bool(cluster.barriers))  # from then on it waits
    first = (await client.put("/v1/services/web/a", INSTANCE)).json
    assert [each["id"] for each in (await line.answer()).json["instances"]] == ["a"]
    assert (await client.put("/v1/services/web/a", INSTANCE)).json["lease"] == first["lease"]
    assert await shown(client, "?after=1&wait_ms=50") == ["a"], "renewed: nothing has changed"
    cluster.barriers.clear()
    await line.send(WAIT % 1)
    await within(30, lambda: bool(cluster.barriers))
    answer, _ = await asyncio.gather(line.answer(), server.close())
    assert answer.json["revision"] == 1


async def test_what_is_no_instance_is_refused_or_left_out(client, cluster):
    for path, fields, reason in (
        ("web/a", {"addresses": []}, "addresses"),
        ("web/a", {"addresses": ["example.com"]}, "not an IP address"),
        ("web/a", {"addresses": ["0.0.0.0"]}, "can't connect"),
        ("web/a", {"addresses": ["fe80::1%eth0"]}, "can't connect"),
        ("web/a", {"ports": 5}, "ports"),
        ("web/a", {"tags": ["id"]}, "no tag"),
        ("Web/a", {}, "service 'Web'"),
        ("web/a_b", {}, "id 'a_b'"),
    ):
        refused = await client.put(f"/v1/services/{path}", json.dumps(json.loads(INSTANCE) | fields).encode())
        assert (refused.status, reason in refused.json["reason"]) == (400, True), reason
    store(cluster, {"web/a/b": INSTANCE, "web/c": INSTANCE, "web/d": b"not json", "web/e": b"{}"})
    assert await shown(client) == ["c"]


async def test_more_instances_than_dns_would_look_at_are_refused(client, cluster):
    store(cluster, {f"web/i{number}": INSTANCE for number in range(SERVICE_INSTANCES)})
    assert (await client.put("/v1/services/web/more", INSTANCE)).error[1] == "too_many"
    assert (await client.put("/v1/services/web/i0", INSTANCE)).status == 200
    assert (await client.put("/v1/services/webs/more", INSTANCE)).status == 200


async def test_the_list_has_all_services(client, cluster):
    count = KV_SCAN_MAX + 100
    store(cluster, {f"s{at // 7:05}/i{at}": INSTANCE for at in range(count)})
    services = (await client.get("/v1/services")).json["services"]
    assert [each["name"] for each in services] == [f"s{at:05}" for at in range(len(services))]
    assert sum(each["instances"] for each in services) == count


async def test_an_answer_for_many_is_as_new_as_one_for_one(client, cluster):
    tagged = b'{"addresses":["192.0.2.7"],"tags":["blue"],"passing":false}'
    store(cluster, {"web/a": INSTANCE, "web/b": tagged})
    assert await shown(client, "", "lease") == [("a", 0), ("b", 0)]
    assert (await shown(client, "?passing=true"), await shown(client, "?tag=blue")) == (["a"], ["b"])
    cluster.set(other=b"")
    assert (await client.get("/v1/services/web")).json["revision"] == 2
    leased = store(cluster, {"web/b": tagged}, ttl_ms=60_000).lease
    assert await shown(client, "", "lease") == [("a", 0), ("b", leased)]
    passing = (await client.get("/v1/services/web?passing=true")).json
    assert (passing["revision"], len(passing["instances"])) == (3, 1)


@pytest.mark.parametrize("ahead_ms", [0, 60_000, -60_000])
async def test_an_owner_has_its_instance_while_it_renews_it(client, cluster, ahead_ms):
    cluster.ahead_ms = ahead_ms
    path, other = "/v1/services/web/a", b'{"addresses":["192.0.2.8"]}'
    assert (await client.put(path, INSTANCE, Aspen_Owner="one")).status == 200
    cluster.time_ms += 5_000
    refused = await client.put(path, other, Aspen_Owner="two")
    assert refused.error == (409, "taken")
    assert "one" in refused.json["reason"]
    assert (await client.put(path, INSTANCE, Aspen_Owner="one")).status == 200
    for later_ms, status in ((8_000, 409), (8_000, 409), (1_000, 200)):
        cluster.time_ms += later_ms
        assert (await client.put(path, other, Aspen_Owner="two")).status == status
    assert (await client.put(path, INSTANCE, Aspen_Owner="one")).status == 409
    assert (await client.request("DELETE", path, Aspen_Owner="one")).status == 404
    assert (await client.get("/v1/services/web")).json["instances"][0]["addresses"] == ["192.0.2.8"]
    assert (await client.request("DELETE", path, Aspen_Owner="two")).status == 200
    for owner in ("one", "", "two"):  # without an owner the last request counts
        assert (await client.put(path, INSTANCE, Aspen_Owner=owner)).status == 200
    assert [(await client.request("DELETE", path)).status for _ in range(2)] == [200, 404]
    assert (await client.put(path, INSTANCE, Aspen_Owner="not a label")).error == (400, "bad_request")


async def test_a_drained_instance_stays_drained_while_it_is_renewed(client, cluster):
    for name in ("a", "a-b", "drained"):
        assert (await client.put(f"/v1/services/web/{name}", INSTANCE)).json["drained"] is False
    assert await shown(client, "?passing=true") == ["a", "a-b", "drained"]
    store(cluster, {"web/a/drained": b""})
    for body in (INSTANCE, b'{"addresses":["192.0.2.8"]}'):
        assert (await client.put("/v1/services/web/a", body)).json["drained"] is True
        states = [("a", False, True), ("a-b", True, False), ("drained", True, False)]
        assert await shown(client, "", "passing", "drained") == states
        assert await shown(client, "?passing=true") == ["a-b", "drained"]
        assert [each["passing"] for each in (await client.get("/v1/services")).json["services"]] == [2]


async def test_prometheus_is_told_of_every_instance(client, cluster):
    assert (await client.get("/v1/prometheus/services")).json == []
    both = b'{"addresses":["2001:db8::1","192.0.2.7"],"port":80,"tags":["blue","metrics"]}'
    failing = b'{"addresses":["192.0.2.7"],"passing":false}'
    store(cluster, {"web/a": both, "web/b": failing, "web/c": INSTANCE, "web/c/drained": b""})
    groups = (await client.get("/v1/prometheus/services")).json
    labels = {"service": "web", "id": "a", "tags": ",blue,metrics,", "health": "passing"}
    labels = {f"__meta_aspen_{name}": value for name, value in labels.items()}
    assert groups[0] == {"targets": ["[2001:db8::1]:80"], "labels": labels}
    others = [(each["targets"], each["labels"]["__meta_aspen_health"]) for each in groups[1:]]
    assert others == [(["192.0.2.7"], "failing"), (["192.0.2.7"], "drained")]


class Registered(KvCalls):
    """A cluster that takes every registration, and has lost the instance when it is to be removed."""

    in_dns = ""

    async def call(self, method: str, *_: Any, body: bytes | None = None, **__: Any) -> HttpAnswer:
        if method == "DELETE":
            raise ClientNotFound(404, "not_found", "web has no instance a")
        self.in_dns += "-" if b'"passing":false' in body else "+"
        return HttpAnswer(b'{"service":"web","id":"a","lease":1,"ttl_ms":15000,"revision":1}', 1)


@pytest.mark.parametrize(
    ("failures", "successes", "checked", "in_dns"),
    [(1, 1, "+-+--+", "+-+--+"), (2, 3, "+-+--+-+++-", "++++-----++"), (3, 2, "-+-++", "----+")],
)
async def test_an_instance_leaves_and_returns_after_so_many_checks(failures, successes, checked, in_dns):
    results, cluster = iter(checked), Registered()

    async def check() -> str | None:
        return {"+": None, "-": "down"}[next(results)]  # ends with StopIteration: RuntimeError

    keeping = Services(cluster).keep(
        "web", "a", ServiceInstance(("192.0.2.7",)), check, ttl_ms=3, failures=failures, successes=successes
    )
    with pytest.raises(RuntimeError):  # that the instance is gone already is no error at the end
        await keeping
    assert cluster.in_dns == in_dns


@pytest.mark.parametrize("ends", ["exit 0", "sleep 60"])
async def test_a_check_leaves_no_processes(tmp_path, ends):
    check = check_of(f"sleep 60 & echo $! > {tmp_path}/pid; {ends}", ServiceInstance(("192.0.2.7",)))
    assert "no answer" in str(await check_within(check, 0.5))
    command = Path("/proc", (tmp_path / "pid").read_text().strip(), "cmdline")
    await within(30, lambda: not command.exists() or not command.read_bytes())
