"""Reading Consul's definitions. Only the tests of requests and warnings run a check, against loopback."""

import asyncio
import json

import pytest

from aspen.cli.consul_files import Definitions, read_definitions
from aspen.client import ServiceInstance
from aspen.client.instance_checks import CheckRunner
from aspen.errors import InputError

MACHINE = "192.0.2.4"
TCP = {"tcp": "localhost:80", "interval": "10s"}
WEB = ("web", "web-app1")


@pytest.fixture
def read(tmp_path):
    def read(*documents: object, node: str = "app1", addresses=(), **texts: str) -> Definitions:
        for number, document in enumerate([{"node_name": node}, *documents]):
            (tmp_path / f"{number}.json").write_text(json.dumps(document))
        for suffix, text in texts.items():
            (tmp_path / f"text.{suffix}").write_text(text)
        return read_definitions(tmp_path, addresses, lambda: MACHINE, 5)

    return read


def web(**fields: object) -> dict[str, object]:
    return {"service": {"name": "web", **fields}}


@pytest.mark.parametrize(
    "documents",
    [
        [web(port=80, tags=["Blue"], check=TCP)],
        [{"services": [{"name": "web", "port": "80", "tags": ["blue"], "checks": [TCP], "address": ""}]}],
        [{"checks": [TCP | {"service_id": "web"}]}, web(port=80, tags=["blue"])],
        [web(port=80, tags=["blue"]), {"check": TCP}],
        [{"Name": "web", "Port": 80, "Tags": ["blue"], "Check": {"TCP": ":80", "Interval": "10s"}}],
        [
            web(port=80, tags=["blue"], meta=None),
            {"ServiceID": "web", "TCP": ":80", "Interval": "9s1000ms"},
        ],
    ],
)
def test_all_forms_of_a_definition_mean_the_same(read, documents):
    result = read(*documents)
    instance, (check,) = result.accepted[WEB]
    assert instance == ServiceInstance((MACHINE,), 80, ("blue",))
    assert (check.check, check.every_ms, check.timeout_ms) == ("tcp://localhost:80", 10_000, 10_000)
    assert (result.warnings, result.refused) == ([], {})


def test_ids_differ_between_machines_and_definitions(read):
    services = {
        "services": [{"name": "web", "id": name} for name in ("a:b", "a-b", "A-b", "x" * 99, "x" * 98)]
    }
    keys = {key for node in ("app1", "app1.dc2") for key in read(services, node=node).accepted}
    assert len(keys) == 10
    assert ("web", "a-b-app1-dc2") in keys


def test_the_address_is_the_services_the_options_the_agents_or_the_machines(read):
    def address(service, agent, **options):
        return read(service, agent, **options).accepted[WEB].instance.addresses

    agent = {"advertise_addr": "192.0.2.2", "bind_addr": "192.0.2.9"}
    assert address(web(address="2001:DB8::1"), agent, addresses=("192.0.2.1",)) == ("2001:db8::1",)
    assert address(web(), agent, addresses=("192.0.2.1",)) == ("192.0.2.1",)
    assert address(web(), agent) == ("192.0.2.2",)
    assert address(web(), {"bind_addr": "0.0.0.0"}) == (MACHINE,)
    assert "pass --address" in read(web(), {"bind_addr": "{{ GetPrivateIP }}"}).refused[WEB]


def test_what_is_left_out_is_named(read):
    check = TCP | {"notes": "x", "failures_before_critical": 3, "success_before_passing": 2}
    fields = {"meta": {"a": "b"}, "token": "secret", "connect": {"sidecar_service": {}}}
    service = web(check=check, weights={"passing": 7, "warning": 1}, **fields)
    result = read(service, {"datacenter": "dc1", "encrypt": "secret"}, hcl="service {} # no check")
    instance, (check,) = result.accepted[WEB]
    assert (instance.weight, check.failures, check.successes) == (7, 3, 2)
    assert [warning.split("/")[-1] for warning in result.warnings] == [
        "2.json: left out the agent's settings datacenter, encrypt",
        "text.hcl: refused, because it is HCL: write it as JSON",
        "1.json: web: left out weights.warning, check.notes, meta, token, connect",
    ]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"checks": [TCP, {"ttl": "30s"}]}, "a TTL check"),
        ({"check": {"grpc": "localhost:1", "interval": "1s"}}, "a gRPC check"),
        ({"check": {"DockerContainerID": "a", "args": ["true"], "interval": "1s"}}, "a Docker check"),
        ({"check": {"script": "true", "interval": "1s"}}, "Consul 1.0"),
        ({"check": {"alias_service": "db"}}, "an alias check"),
        ({"check": TCP | {"tcp_use_tls": True}}, "with TLS"),
        ({"check": TCP | {"tls_server_name": "a"}}, "nothing like tls_server_name"),
        ({"check": TCP | {"http": "http://localhost/"}}, "exactly one"),
        ({"check": {"http": "reboot # ://", "interval": "1s"}}, "valid http check"),
        ({"check": {"tcp": "localhost", "interval": "1s"}}, "port"),
        ({"check": {"tcp": "localhost:80"}}, "needs an interval"),
        ({"check": TCP | {"timeout": "10"}}, "invalid timeout"),
        ({"check": TCP | {"header": {"A": ["b\r\nC: d"]}}}, "headers"),
        ({"check": "tcp"}, "must be a JSON object"),
        ({"chek": TCP}, "nothing like chek"),
        ({"kind": "connect-proxy"}, "service mesh"),
        ({"address": "db.example.com"}, "not an IP address"),
        ({"port": 70_000}, "invalid port"),
    ],
)
def test_a_definition_that_would_be_served_wrongly_is_refused_alone(read, fields, reason):
    result = read(web(**fields), {"service": {"name": "db"}})
    assert reason in result.refused[WEB]
    assert list(result.accepted) == [("db", "db-app1")]


def test_a_repeated_id_is_refused_because_consul_keeps_the_earlier_checks(read):
    result = read(web(check=TCP), web(), {"service": {"name": "db"}})
    assert list(result.accepted) == [("db", "db-app1")]
    assert "1.json has this ID" in result.refused[WEB]


def test_a_check_of_the_node_that_cannot_run_refuses_all_services(read):
    result = read(web(), {"check": {"name": "heartbeat", "ttl": "1m"}})
    assert "the node's check" in result.refused[WEB]
    assert not result.accepted


@pytest.mark.parametrize(
    ("suffix", "text", "reason"),
    [
        ("json", '{"service": ', "not valid JSON"),
        ("json", "", "not valid JSON"),
        ("json", "[]", "must be a JSON object"),
        ("json", '{"service": {"port": 80}}', "no name"),
        ("json", '{"check": {"service_id": "wbe", "ttl": "1s"}}', "which no service has"),
        ("hcl", '  check {\n  ttl = "1s"\n}', "it is HCL"),
        ("hcl", "dns_config {\n  only_passing = true\n}", "it is HCL"),
    ],
)
def test_a_file_that_may_affect_any_service_stops_everything(read, suffix, text, reason):
    with pytest.raises(InputError, match=f"text.{suffix}: .*{reason}"):
        read(web(), **{suffix: text})


async def run_check(result: Definitions) -> str | None:
    instance, (check,) = result.accepted[WEB]
    return await CheckRunner().bind(check, instance, 60)()


@pytest.mark.parametrize(
    ("code", "only_passing", "failure"),
    [(1, False, None), (1, True, "sh: exit code 1"), (2, False, "sh: exit code 2")],
)
async def test_a_script_that_warns_stays_in_dns(read, code, only_passing, failure):
    check = {"args": ["sh", "-c", f"exit {code}", "$(false); 'x"], "interval": "1s"}
    assert await run_check(read(web(check=check), {"dns_config": {"only_passing": only_passing}})) == failure


@pytest.mark.parametrize(
    ("statuses", "fields", "failure"),
    [
        ([429], {}, None),
        ([503], {}, "ready: status 503"),
        ([302, 204], {}, None),
        ([302], {"disable_redirects": True}, "ready: status 302"),
    ],
)
async def test_a_request_is_sent_and_judged_as_by_consul(read, statuses, fields, failure):
    requests = []

    async def answer(reader, writer):
        requests.append(await reader.read(4_096))
        writer.write(b"HTTP/1.1 %d X\r\nLocation: /next\r\n\r\n" % statuses[len(requests) - 1])
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        request = {"method": "POST", "header": {"host": ["web.test"], "X-Key": ["a"]}, "body": "{}"}
        check = {"name": "ready", "http": url, "interval": "1s", **request, **fields}
        assert await run_check(read(web(check=check))) == failure
    first, *others = requests
    assert first.startswith(b"POST / HTTP/1.1\r\nHost: web.test\r\n")
    assert first.endswith(b"X-Key: a\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}")
    assert [request[:9] for request in others] == [b"GET /next"] * (len(statuses) - 1)
