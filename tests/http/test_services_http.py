"""Registered services over HTTP, and the client that keeps one registered."""

import asyncio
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
WAIT = b"GET /v1/services/web?after=0&wait_ms=60000 HTTP/1.1\r\nHost: localhost\r\n\r\n"


async def test_those_who_wait_hold_up_nobody(serve, cluster):
    server = await serve(limits=HttpLimits(in_flight=1))
    line = await Line.open(server.address)
    await line.send(WAIT)
    await within(5, lambda: bool(cluster.barriers))  # from then on it waits
    client = Client(server.address)
    assert (await client.get("/v1/kv")).status == 200
    cluster.apply(KvSet(((b"aspen/services/web/a", INSTANCE),)))
    answer = await line.answer()
    assert [each["id"] for each in answer.json["instances"]] == ["a"]
    await client.close()


async def test_a_server_that_stops_answers_those_who_wait(serve, cluster):
    server = await serve()
    line = await Line.open(server.address)
    await line.send(WAIT)
    await within(5, lambda: bool(cluster.barriers))
    closing = asyncio.ensure_future(server.close())
    assert (await line.answer()).json["instances"] == []
    await closing


async def test_keys_of_another_form_are_left_out(client, cluster):
    cluster.apply(KvSet(((b"aspen/services/web/a/b", INSTANCE), (b"aspen/services/web/c", INSTANCE))))
    answer = await client.get("/v1/services/web")
    assert answer.status == 200
    assert [each["id"] for each in answer.json["instances"]] == ["c"]


async def test_more_instances_than_dns_would_look_at_are_refused(client, cluster):
    names = [f"aspen/services/web/i{number}".encode() for number in range(SERVICE_INSTANCES)]
    for first in range(0, len(names), 100):
        cluster.apply(KvSet(tuple((name, INSTANCE) for name in names[first : first + 100])))
    refused = await client.put("/v1/services/web/more", INSTANCE)
    assert refused.error[1] == "too_many"
    assert (await client.put("/v1/services/web/i0", INSTANCE)).status == 200
    assert (await client.put("/v1/services/webs/more", INSTANCE)).status == 200


async def test_the_list_has_all_services(client, cluster):
    count = KV_SCAN_MAX + 100
    for first in range(0, count, 100):
        names = (f"aspen/services/s{at // 7:05}/i{at}".encode() for at in range(first, first + 100))
        cluster.apply(KvSet(tuple((name, INSTANCE) for name in names)))
    services = (await client.get("/v1/services")).json["services"]
    assert [each["name"] for each in services] == [f"s{at:05}" for at in range(len(services))]
    assert sum(each["instances"] for each in services) == count


async def test_an_answer_for_many_is_as_new_as_one_for_one(client, cluster):
    async def shown(query: str = "") -> tuple[int, list[tuple[str, int]]]:
        answer = (await client.get(f"/v1/services/web{query}")).json
        return answer["revision"], [(each["id"], each["lease"]) for each in answer["instances"]]

    tagged = b'{"addresses":["192.0.2.7"],"tags":["blue"],"passing":false}'
    cluster.apply(KvSet(((b"aspen/services/web/a", INSTANCE), (b"aspen/services/web/b", tagged))))
    assert await shown() == (1, [("a", 0), ("b", 0)])
    assert await shown("?passing=true") == (1, [("a", 0)])
    assert await shown("?tag=blue") == (1, [("b", 0)])
    cluster.apply(KvSet(((b"else", b""),)))
    assert await shown() == (2, [("a", 0), ("b", 0)])
    leased = cluster.apply(KvSet(((b"aspen/services/web/b", tagged),), 0, 60_000)).lease
    assert await shown() == (3, [("a", 0), ("b", leased)])
    assert await shown("?passing=true") == (3, [("a", 0)])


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
    cluster.time_ms += 8_000
    assert (await client.put(path, other, Aspen_Owner="two")).status == 409
    cluster.time_ms += 8_000
    assert (await client.put(path, other, Aspen_Owner="two")).status == 409
    cluster.time_ms += 1_000
    assert (await client.put(path, other, Aspen_Owner="two")).status == 200
    assert (await client.put(path, INSTANCE, Aspen_Owner="one")).status == 409
    assert (await client.request("DELETE", path, Aspen_Owner="one")).status == 404
    assert (await client.get("/v1/services/web")).json["instances"][0]["addresses"] == ["192.0.2.8"]
    assert (await client.request("DELETE", path, Aspen_Owner="two")).status == 200


async def test_a_drained_instance_stays_drained_while_it_is_renewed(client, cluster):
    async def shown() -> tuple[int, list[tuple[str, bool, bool]], list[str]]:
        [service] = (await client.get("/v1/services")).json["services"]
        found = (await client.get("/v1/services/web")).json["instances"]
        passing = (await client.get("/v1/services/web?passing=true")).json["instances"]
        states = [(each["id"], each["passing"], each["drained"]) for each in found]
        return service["passing"], states, [each["id"] for each in passing]

    for name in ("a", "a-b", "drained"):
        assert (await client.put(f"/v1/services/web/{name}", INSTANCE)).json["drained"] is False
    assert await shown() == (
        3,
        [(name, True, False) for name in ("a", "a-b", "drained")],
        ["a", "a-b", "drained"],
    )
    cluster.apply(KvSet(((b"aspen/services/web/a/drained", b""),)))
    for body in (INSTANCE, b'{"addresses":["192.0.2.8"]}'):
        assert (await client.put("/v1/services/web/a", body)).json["drained"] is True
        states = [("a", False, True), ("a-b", True, False), ("drained", True, False)]
        assert await shown() == (2, states, ["a-b", "drained"])


async def test_prometheus_is_told_of_every_instance(client, cluster):
    assert (await client.get("/v1/prometheus/services")).json == []
    both = b'{"addresses":["2001:db8::1","192.0.2.7"],"port":80,"tags":["blue","metrics"]}'
    failing = b'{"addresses":["192.0.2.7"],"passing":false}'
    pairs = [(b"web/a", both), (b"web/b", failing), (b"web/c", INSTANCE), (b"web/c/drained", b"")]
    cluster.apply(KvSet(tuple((b"aspen/services/" + name, value) for name, value in pairs)))
    groups = (await client.get("/v1/prometheus/services")).json
    assert groups[0] == {
        "targets": ["[2001:db8::1]:80"],
        "labels": {
            "__meta_aspen_service": "web",
            "__meta_aspen_id": "a",
            "__meta_aspen_tags": ",blue,metrics,",
            "__meta_aspen_health": "passing",
        },
    }
    others = [(each["targets"], each["labels"]["__meta_aspen_health"]) for each in groups[1:]]
    assert others == [(["192.0.2.7"], "failing"), (["192.0.2.7"], "drained")]


async def test_without_an_owner_the_last_request_counts(client):
    path = "/v1/services/web/a"
    for owner in ("one", "", "two"):
        assert (await client.put(path, INSTANCE, Aspen_Owner=owner)).status == 200
    assert (await client.request("DELETE", path)).status == 200
    assert (await client.put(path, INSTANCE, Aspen_Owner="not a label")).error == (400, "bad_request")


class Registered(KvCalls):
    """A cluster that takes every registration."""

    def __init__(self) -> None:
        self.in_dns = ""

    async def call(self, method: str, *_: Any, body: bytes | None = None, **__: Any) -> HttpAnswer:
        if method == "PUT":
            self.in_dns += "-" if b'"passing":false' in (body or b"") else "+"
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
    with pytest.raises(RuntimeError):
        await keeping
    assert cluster.in_dns == in_dns


@pytest.mark.parametrize("ends", ["exit 0", "sleep 60"])
async def test_a_check_leaves_no_processes(tmp_path, ends):
    check = check_of(f"sleep 60 & echo $! > {tmp_path}/pid; {ends}", ServiceInstance(("192.0.2.7",)))
    assert "no answer" in str(await check_within(check, 0.5))
    command = Path("/proc", (tmp_path / "pid").read_text().strip(), "cmdline")
    await within(5, lambda: not command.exists() or not command.read_bytes())


class WithoutInstance(KvCalls):
    """A cluster that has lost the instance when it is to be removed."""

    async def call(self, method: str, *_: Any, **__: Any) -> HttpAnswer:
        if method == "DELETE":
            raise ClientNotFound(404, "not_found", "web has no instance a")
        return HttpAnswer(b'{"service":"web","id":"a","lease":1,"ttl_ms":15000,"revision":1}', 1)


async def test_an_instance_that_is_gone_already_is_no_error_at_the_end():
    registered = asyncio.Event()
    keeping = asyncio.ensure_future(
        Services(WithoutInstance()).keep(
            "web", "a", ServiceInstance(("192.0.2.7",)), on_change=lambda _: registered.set()
        )
    )
    await registered.wait()
    keeping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await keeping
