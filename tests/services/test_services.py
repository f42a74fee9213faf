"""Tests service discovery: instances are in DNS while their checks pass, and expire with their process."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
from itertools import count
from pathlib import Path
from textwrap import indent

import dns.flags
import dns.rcode
import pytest

from tests.support.cli.documented import blocks_for
from tests.support.e2e.clients import HOST, http_request, texts
from tests.support.e2e.forked import ForkedAspen, run_aspen
from tests.support.e2e.ports import free_port
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SERVICE_DOMAIN = "service.aspen.local."
DEPLOYED = Path(__file__).parents[2] / "deploy" / "prometheus"
INSTANCE = b'{"addresses":["192.0.2.1"]}'
ONE, TWO, THREE = (f"192.0.2.{n}" for n in (1, 2, 3))
TTL_S = 3


class Registration(ForkedAspen):
    """A running `aspen service register` process."""

    def __init__(self, cluster, arguments: str, output: Path) -> None:
        command = f"service register {arguments} --json --ttl {TTL_S}".split()
        environment = os.environ | {"ASPEN_ADDR": ",".join(node.addr for node in cluster)}
        output.touch()
        super().__init__(command, environment, stdout=output, stderr=output.with_suffix(".log"))
        self._output = output
        self._read = count()

    def next_line(self) -> dict[str, object]:
        """Wait for the next line of output and return it as JSON."""
        at = next(self._read)
        wait_until(lambda: self._output.read_text().count("\n") > at, "the process prints another line")
        return json.loads(self._output.read_text().splitlines()[at])

    def end(self, by: int = signal.SIGTERM) -> None:
        self.send_signal(by)
        assert self.wait(30) == 0


@pytest.fixture
def register(tmp_path):
    started = []

    def register(cluster, arguments: str) -> Registration:
        started.append(Registration(cluster, arguments, tmp_path / f"{len(started)}.json"))
        return started[-1]

    yield register
    for process in started:
        process.kill()
        process.wait()


def answer(node, name: str, rtype: str = "A") -> list[str]:
    return texts(node.dig(f"{name}.{SERVICE_DOMAIN}", rtype), rtype)


def wait_served(cluster, name: str, *expected: str) -> None:
    wait_until(lambda: all(answer(node, name) == [*expected] for node in cluster), f"{name} is {expected}")


def assert_stays(nodes, name: str, address: str) -> None:
    """Assert that the nodes keep serving the address for longer than the lease TTL."""
    until = time.monotonic() + TTL_S + 1
    while time.monotonic() < until:
        assert [answer(node, name) for node in nodes] == [[address]] * len(nodes)
        time.sleep(0.05)


def test_an_instance_is_in_dns_while_its_check_passes(single, single_node, register):
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
        where = f"--address {HOST} --address 2001:db8::1 --port {port}"
        process = register(single, f"web --id a {where} --tag blue --check tcp --weight 7")
        assert process.next_line() == {"service": "web", "id": "a", "passing": True, "output": ""}
        wait_served(single, "web", HOST)
        assert answer(single_node, "web", "AAAA") == ["2001:db8::1"]
        assert answer(single_node, "blue.web") == answer(single_node, "a.id.web") == [HOST]
        for name in ("_web._tcp", "web"):
            assert answer(single_node, name, "SRV") == [f"1 7 {port} a.id.web.{SERVICE_DOMAIN}"]
        assert single_node.dig(f"green.web.{SERVICE_DOMAIN}", "A").rcode() == dns.rcode.NXDOMAIN
    assert process.next_line()["passing"] is False
    wait_served(single, "web")
    shown = single_node.request("GET", "/v1/services/web").json["instances"]
    assert [(each["id"], each["passing"]) for each in shown] == [("a", False)]
    process.end()
    assert "web" not in [each["name"] for each in single_node.request("GET", "/v1/services").json["services"]]


def test_drain_and_undrain(single, register):
    def service(arguments: str, code: int = 0) -> str:
        result = run_aspen("service", *arguments.split(), "--addr", single.nodes[0].addr)
        assert result.returncode == code, result.stderr
        return result.stdout

    first = register(single, f"pool --id a --address {ONE}")
    first.next_line()
    assert service("drain pool a").startswith("drained")
    assert first.next_line()["drained"] is True
    wait_served(single, "pool")
    assert "drained" in service("list pool")
    first.end()
    assert register(single, f"pool --id a --address {TWO}").next_line()["drained"] is True
    service("undrain pool a")
    wait_served(single, "pool", TWO)
    service("undrain pool a", code=3)
    service("drain pool b", code=3)


def test_answers_rotate_and_are_the_same_by_tcp(single_node):
    addresses = [f"192.0.2.{n}" for n in range(1, 6)]
    for address in addresses:
        body = {"addresses": [address]}
        assert (
            single_node.request("PUT", f"/v1/services/many/i{address[-1]}?ttl_ms=60000", body).status == 200
        )
    for tcp in (False, True):
        wait_until(
            lambda tcp=tcp: texts(single_node.dig(f"many.{SERVICE_DOMAIN}", "A", tcp=tcp), "A") == addresses,
            "all addresses are served",
        )
    replies = [single_node.dig(f"many.{SERVICE_DOMAIN}", "A", tcp=tcp) for tcp in (False, True) * 40]
    for reply in replies:
        assert (dns.flags.AA in reply.flags, texts(reply, "A"), reply.answer[0].ttl) == (True, addresses, 5)
    assert {reply.answer[0][0].to_text() for reply in replies} == set(addresses)


def test_restarted_process_takes_over_its_instance_and_dead_one_expires(single, register):
    twins = [register(single, f"twin --address {address}") for address in (ONE, TWO)]
    assert str(twins[0].pid) in twins[0].next_line()["id"], "the default instance ID is unique per process"
    wait_served(single, "twin", ONE, TWO)
    twins[0].kill()
    first = register(single, f"shop --id a --address {ONE}")
    wait_served(single, "shop", ONE)
    second = register(single, f"shop --id a --address {TWO}")
    assert second.next_line()["registered"] is False
    assert_stays(single.nodes, "shop", ONE)
    wait_served(single, "twin", TWO)
    twins[1].end()
    wait_served(single, "twin")
    first.kill()
    assert wait_until(lambda: {(*answer(single.nodes[0], "shop"),)} - {(ONE,)}, "the address changes") == {
        (TWO,)
    }
    assert second.next_line()["passing"] is True
    second.end(signal.SIGHUP)
    assert register(single, f"shop --id a --address {THREE}").next_line()["passing"] is True, (
        "a released instance is taken over immediately"
    )
    wait_served(single, "shop", THREE)


def test_waiting_process_takes_over_without_a_gap(single, single_node, register):
    first = register(single, f"rolling --id a --address {ONE}")
    wait_served(single, "rolling", ONE)
    second = register(single, f"rolling --id a --address {TWO}")
    assert second.next_line()["registered"] is False
    second.send_signal(signal.SIGSTOP)  # The handover must not depend on the successor's next request.
    first.end()
    [instance] = single_node.request("GET", "/v1/services/rolling").json["instances"]
    assert instance["addresses"] == [TWO]


def test_stopped_successor_does_not_take_over(single, single_node, register):
    first = register(single, f"aborted --id a --address {ONE}")
    wait_served(single, "aborted", ONE)
    second = register(single, f"aborted --id a --address {TWO}")
    assert second.next_line()["registered"] is False
    second.end()
    first.end()
    assert single_node.request("GET", "/v1/services/aborted").json["instances"] == []


def test_instances_survive_an_unreachable_node_and_a_failover(cluster, register):
    leader = cluster.leader()
    (paused, other) = cluster.followers()
    register([paused, leader, other], f"api --id a --address {ONE}")
    wait_served(cluster, "api", ONE)
    with paused.paused():
        assert_stays([leader, other], "api", ONE)
    leader.kill()
    assert_stays([paused, other], "api", ONE)


@needs("prometheus")
def test_prometheus_finds_members_and_services(cluster, tmp_path, request):
    """Prometheus uses the configuration in `deploy` plus the snippet from the manual."""
    first, second, third = cluster
    permissions = b'{"read":["cluster","keys:aspen/services/"]}'
    token = first.request("PUT", "/v1/tokens/prometheus", permissions).json["token"]
    (tmp_path / "token").write_text(token)
    shutil.copy(DEPLOYED / "alerts.yml", tmp_path)
    [[part]] = blocks_for(request).values()
    text = (DEPLOYED / "prometheus.yml").read_text().replace("15s", "1s") + indent(part, "  ")
    text = text.replace("/etc/prometheus/aspen-token", str(tmp_path / "token"))
    text = text.replace("relay.example:3341", f"{HOST}:{third.http_port}")
    assert text.count(".example") == 3, "this test must not contact other machines"
    for number, node in enumerate((first, second), start=1):
        text = text.replace(f"http://node-{number}.example:8080", node.addr)
    (tmp_path / "prometheus.yml").write_text(text)
    body = {"addresses": [HOST], "port": third.http_port, "tags": ["blue", "metrics"]}
    assert first.request("PUT", "/v1/services/shown/a?ttl_ms=60000", body).status == 200
    assert first.request("PUT", "/v1/services/other/a?ttl_ms=60000", INSTANCE).status == 200
    port = free_port()
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    command.append(f"--web.listen-address={HOST}:{port}")
    log_path = tmp_path / "log"
    with log_path.open("w") as log, subprocess.Popen(command, cwd=tmp_path, stderr=log) as process:

        def active_targets() -> list[tuple[str, str, str]]:
            assert process.poll() is None, log_path.read_text()
            try:
                targets = http_request(port, "GET", "/api/v1/targets").json["data"]["activeTargets"]
            except OSError, ValueError:  # Prometheus is still starting
                return []
            return sorted((each["labels"]["job"], each["scrapeUrl"], each["health"]) for each in targets)

        expected = {("aspen", f"{node.addr}/metrics", "up") for node in cluster}
        expected |= {(job, f"{third.addr}/metrics", "up") for job in ("shown", "aspen-relay")}
        try:
            wait_until(
                lambda: active_targets() == sorted(expected), "members and services are found", 60, poll_s=0.5
            )
        finally:
            process.terminate()


def test_definitions_are_reloaded_without_a_gap(single, single_node, register, tmp_path):
    (directory := tmp_path / "consul.d").mkdir()

    def define(*services: dict[str, object]) -> None:
        services = [{"address": ONE, **service} for service in services]
        (directory / "all.json").write_text(json.dumps({"node_name": "app", "services": services}))

    def reload(says: str) -> None:
        process.send_signal(signal.SIGHUP)

        def has_reloaded() -> bool:
            assert [answer(single_node, name) for name in ("same", "changed", "renamed")] == [[ONE]] * 3
            return says in (tmp_path / "0.log").read_text() + str(listed("changed") + listed("renamed"))

        wait_until(has_reloaded, f"the reload has led to {says}")

    def listed(service: str) -> list[dict[str, object]]:
        return single_node.request("GET", f"/v1/services/{service}").json["instances"]

    same = {"name": "same"}
    define(same, {"name": "changed", "port": 80}, {"name": "renamed"}, {"name": "removed"})
    process = register(single, f"--file {directory}")
    for name in ("same", "changed", "renamed", "removed"):
        wait_served(single, name, ONE)
    untouched = listed("same")

    slow = {"args": ["sleep", "1"], "interval": "1m"}
    renamed = {"name": "renamed", "id": "new", "check": slow}
    define(same, {"name": "changed", "port": 81, "check": slow}, renamed)
    reload("'port': 81")
    wait_until(lambda: [each["id"] for each in listed("renamed")] == ["new-app"], "the old ID is gone")
    wait_served(single, "removed")

    define(same, {"name": "changed", "check": {"ttl": "1m"}}, renamed)
    reload("its previous definition stays in use")
    (directory / "all.json").write_text("{")
    reload("nothing has changed")
    assert listed("same") == untouched

    # An instance whose replacement is still being checked is handed over too.
    hanging = {"args": ["sh", "-c", f"touch {tmp_path}/started; sleep 60"], "interval": "1m"}
    define(same, {"name": "changed", "check": hanging})
    process.send_signal(signal.SIGHUP)
    wait_until((tmp_path / "started").exists, "the new check runs")
    process.end(signal.SIGUSR1)
    assert [each["port"] for each in listed("changed")] == [81]
    define(same)
    successor = register(single, f"--file {directory} --dns-ttl 7")
    assert answer(single_node, "same") == [ONE]
    assert successor.next_line() == {"service": "same", "id": "same-app", "passing": True, "output": ""}
    successor.end()
    assert listed("same") == []
