"""The service registry's HTTP routes, and the client that keeps an instance registered."""

import asyncio
import json
import os
import signal
import socket
import time
from contextlib import asynccontextmanager
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from aspen.base.limits import KV_SCAN_MAX, SERVICE_INSTANCES
from aspen.client.calls import HttpResponse, KvCalls
from aspen.client.instance_checks import CheckRunner, HealthCheck, Verdict
from aspen.client.services import ServiceInstance, Services
from aspen.errors import ClientNotFound, ClientUnavailable, InputError
from aspen.http.permissions import validate_permissions
from tests.support.http.node_helpers import set_keys, write_keys
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

INSTANCE = b'{"addresses":["192.0.2.7"]}'
WAIT = b"GET /v1/services/web?after=%d&wait_ms=60000 HTTP/1.1\r\nHost: localhost\r\n\r\n"


async def store(node, pairs: dict[str, bytes], **options: int) -> Any:
    """Write keys directly under the services prefix, as another program might."""
    keys = [(f"aspen/services/{name}".encode(), value) for name, value in pairs.items()]
    return [
        await write_keys(node, *keys[index : index + 100], **options) for index in range(0, len(keys), 100)
    ][-1]


async def list_instances(node, query: str = "", *fields: str) -> list[Any]:
    instances = (await node.get(f"/v1/services/web{query}")).json["instances"]
    return [itemgetter("id", *fields)(item) for item in instances]


async def drain(node, name: str, drained: object) -> Any:
    return await node.request("PATCH", f"/v1/services/web/{name}", json.dumps({"drained": drained}).encode())


async def test_long_polls_take_no_request_slot_and_end_on_change_or_shutdown(nodes):
    node = await nodes.start(HTTP_IN_FLIGHT=1)
    conn = await node.connect(WAIT % 0)
    await eventually(lambda: bool(node.barriers))  # The request is now waiting.
    first = (await node.put("/v1/services/web/a", INSTANCE)).json
    assert [item["id"] for item in (await conn.response()).json["instances"]] == ["a"]
    assert (await node.put("/v1/services/web/a", INSTANCE)).json["lease"] == first["lease"]
    assert await list_instances(node, "?after=1&wait_ms=50") == ["a"], "a renewal is not a change"
    node.barriers.clear()
    await conn.send(WAIT % 1)
    await eventually(lambda: bool(node.barriers))
    response, _ = await asyncio.gather(conn.response(), node.stop())
    assert response.json["revision"] == 1


async def test_invalid_instances_are_rejected_or_omitted(empty_node):
    for path, fields, reason in (
        ("web/a", {"addresses": []}, "addresses"),
        ("web/a", {"addresses": ["example.com"]}, "not an IP address"),
        ("web/a", {"addresses": ["0.0.0.0"]}, "can't connect"),
        ("web/a", {"addresses": ["fe80::1%eth0"]}, "can't connect"),
        ("web/a", {"ports": 5}, "ports"),
        ("web/a", {"tags": ["id"]}, "is reserved"),
        ("web/a", {"tags": ["ID"]}, "is reserved"),
        ("web/a", {"tags": ["a\nb"]}, "printable"),
        ("web/a", {"tags": ["a" * 2_049]}, "in total"),
        ("_web/a", {}, "service '_web'"),
        ("web.v1/a", {}, "service 'web.v1'"),
        ("%E2%84%AAafka/a", {}, "letters, digits"),  # The Kelvin sign's lower case is k.
        ("web/a%2Fdrained", {}, "id 'a/drained'"),
        ("web/192.0.2.7", {}, "is an IP address"),
    ):
        refused = await empty_node.put(
            f"/v1/services/{path}", json.dumps(json.loads(INSTANCE) | fields).encode()
        )
        assert (refused.status, reason in refused.json["reason"]) == (400, True), reason
    await store(empty_node, {"web/a/b": INSTANCE, "web/c": INSTANCE, "web/d": b"not json", "web/e": b"{}"})
    assert await list_instances(empty_node) == ["c"]


async def test_names_are_folded_and_tags_that_are_data_keep_their_case(empty_node):
    body = {"addresses": ["192.0.2.7"], "tags": ["Blue", "blue", "V1.2", "urlprefix-/API"]}
    registered = (await empty_node.send("PUT", "/v1/services/File_Server/Host.a:80", body)).json
    assert (registered["service"], registered["id"]) == ("file_server", "host.a:80")
    [listed] = (await empty_node.get("/v1/services/FILE_server?tag=URLprefix-/api")).json["instances"]
    assert (listed["id"], listed["tags"]) == ("host.a:80", ["blue", "v1.2", "urlprefix-/API"])
    assert (await empty_node.request("DELETE", "/v1/services/file_SERVER/HOST.A%3A80")).status == 200


def test_a_token_prefix_in_the_registry_is_folded():
    permissions = validate_permissions(["keys:Apache/"], ["keys:aspen/services/Apache/"], [])
    assert (permissions.read, permissions.write) == (("keys:Apache/",), ("keys:aspen/services/apache/",))


async def test_instances_beyond_the_limit_are_rejected(empty_node):
    await store(empty_node, {f"web/i{number}": INSTANCE for number in range(SERVICE_INSTANCES)})
    assert (await empty_node.put("/v1/services/web/more", INSTANCE)).error[1] == "too_many"
    assert (await empty_node.put("/v1/services/web/i0", INSTANCE)).status == 200
    assert (await empty_node.put("/v1/services/webs/more", INSTANCE)).status == 200


async def test_the_list_has_all_services(empty_node):
    count = KV_SCAN_MAX + 100
    await store(empty_node, {f"s{index // 7:05}/i{index}": INSTANCE for index in range(count)})
    services = (await empty_node.get("/v1/services")).json["services"]
    assert [item["name"] for item in services] == [f"s{index:05}" for index in range(len(services))]
    assert sum(item["instances"] for item in services) == count


async def test_instance_lists_are_never_stale(empty_node):
    tagged = b'{"addresses":["192.0.2.7"],"tags":["blue"],"passing":false}'
    await store(empty_node, {"web/a": INSTANCE, "web/b": tagged})
    assert await list_instances(empty_node, "", "lease") == [("a", 0), ("b", 0)]
    assert (
        await list_instances(empty_node, "?passing=true"),
        await list_instances(empty_node, "?tag=blue"),
    ) == (
        ["a"],
        ["b"],
    )
    await set_keys(empty_node, other=b"")
    assert (await empty_node.get("/v1/services/web")).json["revision"] == 2
    leased = (await store(empty_node, {"web/b": tagged}, ttl_ms=60_000)).lease
    assert await list_instances(empty_node, "", "lease") == [("a", 0), ("b", leased)]
    passing = (await empty_node.get("/v1/services/web?passing=true")).json
    assert (passing["revision"], len(passing["instances"])) == (3, 1)


@pytest.mark.parametrize("ahead_ms", [0, 60_000, -60_000])
async def test_owner_keeps_its_instance_while_renewing(nodes, empty_node, ahead_ms, monkeypatch):
    """Ownership uses the monotonic clock, so a wall clock jump has no effect."""
    now_ms = time.monotonic_ns() // 1_000_000
    monkeypatch.setattr(time, "monotonic_ns", lambda: now_ms * 1_000_000)
    nodes.set_date(0)
    path = "/v1/services/web/a"
    other = b'{"addresses":["192.0.2.8"]}'
    assert (await empty_node.put(path, INSTANCE, Aspen_Owner="one")).status == 200
    now_ms += 5_000
    nodes.set_date(ahead_ms)
    refused = await empty_node.put(path, other, Aspen_Owner="two")
    assert refused.error == (409, "taken")
    assert "one" in refused.json["reason"]
    assert (await empty_node.put(path, INSTANCE, Aspen_Owner="one")).status == 200
    for later_ms, status in ((5_000, 409), (8_999, 409), (1, 200)):
        now_ms += later_ms
        assert (await empty_node.put(path, other, Aspen_Owner="two")).status == status
    assert (await empty_node.put(path, INSTANCE, Aspen_Owner="one")).status == 409
    assert (await empty_node.request("DELETE", path, Aspen_Owner="one")).status == 404
    assert (await empty_node.get("/v1/services/web")).json["instances"][0]["addresses"] == ["192.0.2.8"]
    assert (await empty_node.request("DELETE", path, Aspen_Owner="two")).status == 200
    for owner in ("one", "", "two"):  # A request without an owner overwrites any instance.
        assert (await empty_node.put(path, INSTANCE, Aspen_Owner=owner)).status == 200
    assert [(await empty_node.request("DELETE", path)).status for _ in range(2)] == [200, 404]
    assert (await empty_node.put(path, INSTANCE, Aspen_Owner="not a label")).error == (400, "bad_request")


async def wait_as_successor(node, owner: str, address: str) -> None:
    body = json.dumps({"addresses": [address]}).encode()
    refused = await node.put("/v1/services/web/a", body, Aspen_Owner=owner, Aspen_Standby="true")
    assert refused.error == (409, "taken")


async def remove_as(node, owner: str) -> None:
    assert (await node.request("DELETE", "/v1/services/web/a", Aspen_Owner=owner)).status == 200


@pytest.fixture
async def taken(empty_node):
    """A node on which the owner `one` has the instance `a` of `web`."""
    await empty_node.put("/v1/services/web/a", INSTANCE, Aspen_Owner="one")
    return empty_node


async def test_successor_replaces_a_removed_instance_atomically(taken):
    await wait_as_successor(taken, "two", "192.0.2.8")
    assert await list_instances(taken, "", "owner") == [("a", "one")]
    await remove_as(taken, "one")
    assert await list_instances(taken, "", "owner", "addresses") == [("a", "two", ["192.0.2.8"])]
    await remove_as(taken, "two")
    assert await list_instances(taken) == []


async def test_first_waiting_owner_is_the_successor(taken):
    await wait_as_successor(taken, "two", "192.0.2.8")
    await wait_as_successor(taken, "three", "192.0.2.9")
    await remove_as(taken, "one")
    assert await list_instances(taken, "", "owner") == [("a", "two")]


async def test_rejected_owner_is_no_successor_without_standby(taken):
    assert (await taken.put("/v1/services/web/a", INSTANCE, Aspen_Owner="two")).status == 409
    await remove_as(taken, "one")
    assert await list_instances(taken) == []


async def test_successor_can_withdraw(taken):
    await wait_as_successor(taken, "two", "192.0.2.8")
    await remove_as(taken, "two")
    await remove_as(taken, "one")
    assert await list_instances(taken) == []


@pytest.mark.parametrize("headers", [{"Aspen_Standby": "true"}, {"Aspen_Standby": "1", "Aspen_Owner": "one"}])
async def test_invalid_standby_header_is_rejected(empty_node, headers):
    assert (await empty_node.put("/v1/services/web/a", INSTANCE, **headers)).error == (400, "bad_request")


async def test_only_instances_count_toward_the_limit(empty_node):
    suffixes = ("", "/drained", "/successor")
    numbers = range(SERVICE_INSTANCES // 2)
    await store(empty_node, {f"web/i{number}{suffix}": INSTANCE for number in numbers for suffix in suffixes})
    assert (await empty_node.put("/v1/services/web/more", INSTANCE)).status == 200


async def test_a_drained_instance_stays_drained_while_it_is_renewed(empty_node):
    for name in ("a", "a-b", "drained"):
        assert (await empty_node.put(f"/v1/services/web/{name}", INSTANCE)).json["drained"] is False
    assert await list_instances(empty_node, "?passing=true") == ["a", "a-b", "drained"]
    expected = {"service": "web", "id": "a", "revision": 4, "drained": True}
    assert (await drain(empty_node, "a", True)).json == expected
    assert (await empty_node.request("DELETE", "/v1/services/web/a")).status == 200
    for body in (INSTANCE, b'{"addresses":["192.0.2.8"]}'):
        assert (await empty_node.put("/v1/services/web/a", body)).json["drained"] is True
        states = [("a", False, True), ("a-b", True, False), ("drained", True, False)]
        assert await list_instances(empty_node, "", "passing", "drained") == states
        assert await list_instances(empty_node, "?passing=true") == ["a-b", "drained"]
        assert [item["passing"] for item in (await empty_node.get("/v1/services")).json["services"]] == [2]
    for name, drained, status in (("a", "no", 400), ("a", False, 200), ("a", False, 404), ("b", True, 404)):
        assert (await drain(empty_node, name, drained)).status == status
    assert await list_instances(empty_node, "?passing=true") == ["a", "a-b", "drained"]


async def test_prometheus_discovery_lists_every_instance(empty_node):
    assert (await empty_node.get("/v1/prometheus/services")).json == []
    both = b'{"addresses":["2001:db8::1","192.0.2.7"],"port":80,"tags":["blue","metrics"]}'
    failing = b'{"addresses":["192.0.2.7"],"passing":false}'
    await store(empty_node, {"web/a": both, "web/b": failing, "web/c": INSTANCE, "web/c/drained": b""})
    groups = (await empty_node.get("/v1/prometheus/services")).json
    labels = {"service": "web", "id": "a", "tags": ",blue,metrics,", "health": "passing"}
    labels = {f"__meta_aspen_{name}": value for name, value in labels.items()}
    assert groups[0] == {"targets": ["[2001:db8::1]:80"], "labels": labels}
    others = [(item["targets"], item["labels"]["__meta_aspen_health"]) for item in groups[1:]]
    assert others == [(["192.0.2.7"], "failing"), (["192.0.2.7"], "drained")]


async def test_an_instance_expires_only_after_a_quorum_confirms_the_leader(nodes, monkeypatch):
    node = await nodes.start()
    is_asked = asyncio.Event()
    is_confirmed = asyncio.Event()

    async def read_barrier(**_) -> None:
        is_asked.set()
        await is_confirmed.wait()

    monkeypatch.setattr(node.node.consensus, "read_barrier", read_barrier)
    await store(node, {"web/a": INSTANCE}, ttl_ms=1_000)
    await eventually(is_asked.is_set)
    await store(node, {"web/b": INSTANCE})  # An expiry would precede this write in the log.
    assert node.node.kv.get(b"aspen/services/web/a") is not None
    is_confirmed.set()
    await eventually(lambda: node.node.kv.get(b"aspen/services/web/a") is None)


LOCAL = ServiceInstance(("127.0.0.1",))


def bind(check, timeout_s: float = 60):
    return CheckRunner().bind(HealthCheck(check), LOCAL, timeout_s)


@asynccontextmanager
async def keeping(cluster, checks, instance=LOCAL, **options):
    """Keep an instance registered during the block, and yield the list of its states."""
    states = []
    task = asyncio.create_task(
        Services(cluster).keep("web", "a", instance, checks, on_change=states.append, **options)
    )
    yield states
    task.cancel()
    with pytest.raises(asyncio.CancelledError):  # The 404 on deregistration must not mask this error.
        await task


class FakeCluster(KvCalls):
    """A fake cluster that accepts every registration and answers the final DELETE with 404."""

    in_dns = ""

    async def call(self, method: str, *_: Any, body: bytes | None = None, **__: Any) -> HttpResponse:
        if method == "DELETE":
            raise ClientNotFound(404, "not_found", "web has no instance a")
        self.in_dns += "-" if b'"passing":false' in body else "+"
        return HttpResponse(b'{"service":"web","id":"a","lease":1,"ttl_ms":15000,"revision":1}', 1)


@pytest.mark.parametrize(
    ("failures", "successes", "checked", "in_dns"),
    [
        (1, 1, "+-+--+", "+-+--+"),
        (2, 3, "+-+--+-+++-", "++++-----++"),
        (3, 2, "-+-++", "----+"),
        (2, 1, "+-+--+", "++++-+"),
    ],
)
def test_instance_health_follows_the_check_thresholds(failures, successes, checked, in_dns):
    verdict = Verdict(failures, successes)
    states = ""
    for result in checked:
        verdict.record(None if result == "+" else "down")
        states += "+" if verdict.failure is None else "-"
    assert states == in_dns


async def test_all_checks_must_pass_and_the_failing_ones_are_named(tmp_path):
    flag = tmp_path / "flag"

    async def is_primary() -> bool:
        return flag.exists()

    with socket.create_server(("127.0.0.1", 0), backlog=1_000) as listener:
        port = listener.getsockname()[1]
        checks = [f"test -e {flag}", is_primary, "tcp", f"tcp:{port}", f"tcp://127.0.0.1:{port}"]
        checks = [HealthCheck(check, timeout_ms=60_000) for check in checks]
        async with keeping(
            FakeCluster(), checks, ServiceInstance(("127.0.0.1",), port), ttl_ms=300
        ) as states:
            await eventually(lambda: states)
            assert states[0].output == "check 1: exit code 1; check 2: the check returned False"
            flag.touch()
            await eventually(lambda: states[-1].passing)
            listener.close()
            await eventually(lambda: f"tcp:{port}: connection refused" in states[-1].output)


async def test_a_slow_check_delays_neither_renewals_nor_other_checks():
    cluster = FakeCluster()

    async def hangs() -> None:
        if cluster.in_dns:
            await asyncio.Event().wait()

    checks = [HealthCheck(hangs, timeout_ms=600_000), lambda: len(cluster.in_dns) < 5]
    async with keeping(cluster, checks, ttl_ms=30):
        await eventually(lambda: cluster.in_dns.startswith("+++++") and cluster.in_dns.endswith("-"))


@pytest.mark.parametrize(
    "text",
    [
        "",
        "tcp",
        "tcp 80",
        "tcp:",
        "tcp:web",
        "tcp:localhost:80",
        "tcp://localhost",
        "TCP:0",
        "localhost:80",
        ":80",
        "80",
        "localhost:80/health",
        "http:/health",
        "http//localhost",
        " grpc://localhost:1",
    ],
)
def test_a_mistyped_network_check_never_reaches_a_shell(text):
    with pytest.raises(InputError):
        bind(text)


async def test_a_failure_does_not_reveal_the_password_in_a_url():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        place = f"127.0.0.1:{closed.getsockname()[1]}/"
        assert await bind(f"http://me:secret@{place}")() == f"http://{place}: connection refused"


@pytest.mark.parametrize(
    ("outcome", "output"),
    [
        (True, None),
        (False, "the check returned False"),
        (200, "the check must return None, a bool or a str, not int"),
        (OSError("no file \udcff"), r"OSError: no file \udcff"),
        (TimeoutError("the database is slow"), "TimeoutError: the database is slow"),
        (asyncio.CancelledError(), "CancelledError"),
    ],
)
async def test_every_outcome_of_a_check_is_a_result(outcome, output):
    async def check():
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    assert await bind(check)() == output


@pytest.mark.parametrize("failures", [1, 2])
async def test_checks_that_fail_during_an_outage_are_discarded(failures):
    class InterruptedCluster(FakeCluster):
        calls = 0

        @property
        def is_down(self) -> bool:
            return 1 <= self.calls < 30

        async def call(self, method: str, *arguments: Any, **options: Any) -> HttpResponse:
            was_down = self.is_down
            self.calls += 1
            if was_down:
                raise ClientUnavailable(503, "no_leader", "no leader is known")
            if method == "GET":
                return HttpResponse(b'{"service":"web","revision":1,"instances":[]}', 1)
            return await super().call(method, *arguments, **options)

    cluster = InterruptedCluster()

    async def check() -> str | None:
        return "network is unreachable" if cluster.is_down else None

    async with keeping(cluster, check, ttl_ms=30, failures=failures, successes=3):
        await eventually(lambda: len(cluster.in_dns) >= 3)
    assert "-" not in cluster.in_dns


@pytest.mark.parametrize("ends", ["exit 0", "sleep 60"])
async def test_a_check_leaves_no_processes(tmp_path, ends):
    assert "no answer" in await bind(f"sleep 60 & echo $! > {tmp_path}/pid; {ends}", 0.5)()
    command = Path("/proc", (tmp_path / "pid").read_text().strip(), "cmdline")
    await eventually(lambda: not command.exists() or not command.read_bytes())


async def test_check_ends_even_if_a_detached_process_holds_its_output(tmp_path):
    pid_file = tmp_path / "pid"
    check = bind(f"setsid sh -c 'echo $$ > {pid_file}; exec sleep 600'; :")
    checking = asyncio.ensure_future(check())
    await eventually(lambda: pid_file.exists() and pid_file.read_text())
    try:
        checking.cancel()
        await eventually(checking.done)
    finally:
        os.kill(int(pid_file.read_text()), signal.SIGKILL)
