"""Registered services: in DNS on all nodes while their checks pass, gone with their machine."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import indent

import dns.flags
import dns.rcode
import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "cli"))

from clients import HOST, dns_query, http_request, texts
from cluster import Cluster, NodeProcess, running
from documented import blocks_for
from ports import free_port
from processes import wait_until

ORIGIN = "aspen.local"
DEPLOYED = Path(__file__).parents[2] / "deploy" / "prometheus"
INSTANCE = b'{"addresses":["192.0.2.1"]}'
TTL_S = 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("services"), 3) as cluster:
        yield cluster


@pytest.fixture
def listener():
    with socket.create_server((HOST, 0)) as listener:
        yield listener


@contextmanager
def registering(cluster: Cluster, service: str, *options: str) -> Iterator[subprocess.Popen[str]]:
    addrs = ",".join(f"http://{HOST}:{node.http_port}" for node in cluster)
    command = [sys.executable, "-m", "aspen.cli.main", "service", "register", service, "--json"]
    command += ["--addr", addrs, "--ttl", str(TTL_S), *options]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


def said(process: subprocess.Popen[str]) -> dict[str, object]:
    assert process.stdout is not None
    document: dict[str, object] = json.loads(process.stdout.readline())
    return document


def answer(node: NodeProcess, name: str, rtype: str = "A") -> list[str]:
    return texts(dns_query(node.dns_port, f"{name}.service.{ORIGIN}", rtype), rtype)


def wait_for(cluster: Cluster, name: str, expected: list[str], rtype: str = "A") -> None:
    wait_until(
        lambda: all(answer(node, name, rtype) == expected for node in cluster), f"{name} is {expected}", 15
    )


def test_an_instance_is_in_dns_while_its_check_passes(cluster, listener):
    port = listener.getsockname()[1]
    options = ("--id", "a", "--address", HOST, "--address", "2001:db8::1", "--port", str(port))
    with registering(cluster, "web", *options, "--tag", "blue", "--check", "tcp", "--weight", "7") as process:
        assert said(process) == {"service": "web", "id": "a", "passing": True, "output": ""}
        wait_for(cluster, "web", [HOST])
        assert answer(cluster.nodes[0], "web", "AAAA") == ["2001:db8::1"]
        assert answer(cluster.nodes[1], "blue.web") == [HOST]
        srv = f"1 7 {port} a.id.web.service.{ORIGIN}."
        assert answer(cluster.nodes[2], "_web._tcp", "SRV") == [srv]
        assert answer(cluster.nodes[2], "web", "SRV") == [srv]
        assert answer(cluster.nodes[0], "a.id.web") == [HOST]
        missing = dns_query(cluster.nodes[0].dns_port, f"green.web.service.{ORIGIN}", "A")
        assert missing.rcode() == dns.rcode.NXDOMAIN
        listener.close()
        assert said(process)["passing"] is False
        wait_for(cluster, "web", [])
        shown = http_request(cluster.nodes[0].http_port, "GET", "/v1/services/web").json
        assert [(each["id"], each["passing"]) for each in shown["instances"]] == [("a", False)]
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 0
    assert http_request(cluster.nodes[0].http_port, "GET", "/v1/services").json["services"] == []


def test_an_instance_whose_machine_is_gone_leaves_dns(cluster):
    with registering(cluster, "db", "--id", "a", "--address", "192.0.2.1") as first:
        said(first)
        with registering(cluster, "db", "--id", "b", "--address", "192.0.2.2") as second:
            said(second)
            wait_for(cluster, "db", ["192.0.2.1", "192.0.2.2"])
            second.kill()
            wait_for(cluster, "db", ["192.0.2.1"])


def seen_for_a_while(nodes: list[NodeProcess], name: str) -> set[tuple[str, ...]]:
    """All answers over several times the lease's time."""
    seen = []

    def has_settled() -> bool:
        seen.extend(tuple(answer(node, name)) for node in nodes)
        return len(seen) > 400

    wait_until(has_settled, "many answers", 60, poll_s=0.03)
    return set(seen)


def test_instances_stay_while_the_leader_changes(cluster):
    leader = cluster.leader()
    with registering(cluster, "api", "--id", "a", "--address", "192.0.2.1") as process:
        said(process)
        wait_for(cluster, "api", ["192.0.2.1"])
        leader.kill()
        assert seen_for_a_while([node for node in cluster if node is not leader], "api") == {("192.0.2.1",)}
        leader.start()
        cluster.wait_ready()


def test_instances_stay_while_the_node_that_renews_them_is_silent(cluster):
    with registering(cluster, "api", "--id", "a", "--address", "192.0.2.1") as process:
        said(process)
        wait_for(cluster, "api", ["192.0.2.1"])
        os.kill(cluster.nodes[0].pid, signal.SIGSTOP)
        try:
            assert seen_for_a_while(cluster.nodes[1:], "api") == {("192.0.2.1",)}
        finally:
            os.kill(cluster.nodes[0].pid, signal.SIGCONT)
        cluster.wait_ready()


def test_a_restarted_process_takes_its_instance_over_without_a_gap(cluster):
    with registering(cluster, "shop", "--id", "a", "--address", "192.0.2.1") as first:
        said(first)
        wait_for(cluster, "shop", ["192.0.2.1"])
        with registering(cluster, "shop", "--id", "a", "--address", "192.0.2.2") as second:
            assert said(second)["registered"] is False
            assert seen_for_a_while(cluster.nodes, "shop") == {("192.0.2.1",)}
            first.kill()
            assert seen_for_a_while(cluster.nodes, "shop") == {("192.0.2.1",), ("192.0.2.2",)}
            assert said(second)["passing"] is True
            second.send_signal(signal.SIGHUP)
            assert second.wait(10) == 0
            with registering(cluster, "shop", "--id", "a", "--address", "192.0.2.3") as third:
                assert said(third)["passing"] is True, "it needn't wait"
                wait_for(cluster, "shop", ["192.0.2.3"])


def test_a_drained_instance_returns_by_one_command(cluster):
    def aspen(*arguments: str) -> str:
        command = [sys.executable, "-m", "aspen.cli.main", "service", *arguments]
        done = subprocess.run(
            [*command, "--addr", cluster.nodes[0].addr], capture_output=True, text=True, check=False
        )
        return f"{done.returncode}{done.stdout}{done.stderr}"

    with registering(cluster, "pool", "--id", "a", "--address", "192.0.2.1") as first:
        said(first)
        wait_for(cluster, "pool", ["192.0.2.1"])
        assert aspen("drain", "pool", "a").startswith("0drained")
        assert said(first)["drained"] is True
        wait_for(cluster, "pool", [])
        assert "drained" in aspen("list", "pool")
        first.send_signal(signal.SIGTERM)
        first.wait(10)
    with registering(cluster, "pool", "--id", "a", "--address", "192.0.2.2") as second:
        assert said(second)["drained"] is True
        assert aspen("undrain", "pool", "a").startswith("0")
        wait_for(cluster, "pool", ["192.0.2.2"])
    assert aspen("undrain", "pool", "a").startswith("3")
    assert aspen("drain", "pool", "b").startswith("3")


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs prometheus")
def test_prometheus_finds_members_and_services(cluster, tmp_path, request):
    """By the configuration in `deploy` and the part that the manual adds."""
    first, second, third = cluster
    rights = b'{"read":["cluster","keys:aspen/services/"]}'
    token = http_request(first.http_port, "PUT", "/v1/tokens/prometheus", rights).json["token"]
    (tmp_path / "token").write_text(token)
    shutil.copy(DEPLOYED / "alerts.yml", tmp_path)
    [[part]] = blocks_for(request).values()
    text = (DEPLOYED / "prometheus.yml").read_text().replace("15s", "1s") + indent(part, "  ")
    text = text.replace("/etc/prometheus/aspen-token", str(tmp_path / "token"))
    text = text.replace("relay.example:3341", f"{HOST}:{third.http_port}")
    assert text.count(".example") == 3, "this test asks no other machine"
    for number, node in enumerate((first, second), start=1):
        text = text.replace(f"http://node-{number}.example:8080", node.addr)
    (tmp_path / "prometheus.yml").write_text(text)
    body = json.dumps({"addresses": [HOST], "port": third.http_port, "tags": ["blue", "metrics"]}).encode()
    assert http_request(first.http_port, "PUT", "/v1/services/shown/a?ttl_ms=60000", body).status == 200
    assert http_request(first.http_port, "PUT", "/v1/services/other/a?ttl_ms=60000", INSTANCE).status == 200
    port = free_port()
    command = [
        "prometheus",
        f"--config.file={tmp_path}/prometheus.yml",
        f"--storage.tsdb.path={tmp_path}/data",
    ]
    with (
        (tmp_path / "log").open("w") as log,
        subprocess.Popen([*command, f"--web.listen-address={HOST}:{port}"], stderr=log) as process,
    ):

        def found() -> list[tuple[str, str, str]]:
            assert process.poll() is None, (tmp_path / "log").read_text()
            try:
                targets = http_request(port, "GET", "/api/v1/targets").json["data"]["activeTargets"]
            except OSError:
                return []
            return sorted((each["labels"]["job"], each["scrapeUrl"], each["health"]) for each in targets)

        expected = {("aspen", f"{node.addr}/metrics", "up") for node in cluster}
        expected |= {(job, f"{third.addr}/metrics", "up") for job in ("shown", "aspen-relay")}
        try:
            wait_until(lambda: found() == sorted(expected), "members and services are found", 30, poll_s=0.5)
        finally:
            process.terminate()


def test_processes_without_an_id_have_instances_of_their_own(cluster):
    with (
        registering(cluster, "twin", "--address", "192.0.2.1") as first,
        registering(cluster, "twin", "--address", "192.0.2.2") as second,
    ):
        assert str(first.pid) in str(said(first)["id"])
        said(second)
        wait_for(cluster, "twin", ["192.0.2.1", "192.0.2.2"])
        first.send_signal(signal.SIGTERM)
        assert first.wait(10) == 0
        wait_for(cluster, "twin", ["192.0.2.2"])


def test_answers_rotate_and_are_the_same_by_tcp(cluster):
    node = cluster.nodes[0]
    addresses = [f"192.0.2.{n}" for n in range(1, 6)]
    for address in addresses:
        name = address.rpartition(".")[2]
        body = json.dumps({"addresses": [address]}).encode()
        put = http_request(node.http_port, "PUT", f"/v1/services/many/i{name}?ttl_ms=60000", body)
        assert put.status == 200, put.body
    wait_for(cluster, "many", addresses)
    firsts = set()
    for tcp in (False, True) * 20:
        reply = dns_query(node.dns_port, f"many.service.{ORIGIN}", "A", tcp=tcp)
        assert reply.flags & dns.flags.AA
        assert texts(reply, "A") == addresses
        assert reply.answer[0].ttl == 5
        firsts.add(reply.answer[0][0].to_text())
    assert firsts == set(addresses)


def test_a_client_waits_for_a_change(cluster):
    node = cluster.nodes[0]
    path = "/v1/services/queue"
    before = http_request(node.http_port, "GET", path).json
    assert before["instances"] == []
    put = http_request(node.http_port, "PUT", f"{path}/a", b'{"addresses":["192.0.2.1"],"port":5}').json
    waited = http_request(node.http_port, "GET", f"{path}?after={before['revision']}&wait_ms=9000").json
    assert [each["id"] for each in waited["instances"]] == ["a"]
    again = http_request(node.http_port, "PUT", f"{path}/a", b'{"addresses":["192.0.2.1"],"port":5}').json
    assert again["lease"] == put["lease"]  # renewed: nothing has changed
    same = http_request(node.http_port, "GET", f"{path}?after={waited['revision']}&wait_ms=50").json
    assert same["instances"] == waited["instances"]
    assert http_request(node.http_port, "DELETE", f"{path}/a").status == 200
    assert http_request(node.http_port, "DELETE", f"{path}/a").status == 404


@pytest.mark.parametrize(
    ("path", "body", "reason"),
    [
        ("web/a", b'{"addresses":[]}', "addresses"),
        ("web/a", b'{"addresses":["example.com"]}', "not an IP address"),
        ("web/a", b'{"addresses":["0.0.0.0"]}', "can't connect"),
        ("web/a", b'{"addresses":["fe80::1%eth0"]}', "can't connect"),
        ("web/a", b'{"addresses":["192.0.2.1"],"ports":5}', "ports"),
        ("web/a", b'{"addresses":["192.0.2.1"],"tags":["id"]}', "no tag"),
        ("Web/a", b'{"addresses":["192.0.2.1"]}', "service 'Web'"),
        ("web/a_b", b'{"addresses":["192.0.2.1"]}', "id 'a_b'"),
    ],
)
def test_what_is_no_instance_is_refused(cluster, path, body, reason):
    refused = http_request(cluster.nodes[0].http_port, "PUT", f"/v1/services/{path}", body)
    assert refused.status == 400
    assert reason in refused.json["reason"]


def test_documents_name_no_instance_of_other_programs(cluster, tmp_path):
    """Another program's key under the prefix is no reason for an error."""
    node = cluster.nodes[0]
    for key, value in (("aspen%2Fservices%2Fodd%2Fa", b"not json"), ("aspen%2Fservices%2Fodd%2Fb", b"{}")):
        assert http_request(node.http_port, "PUT", f"/v1/kv/{key}", value).status == 200
    assert http_request(node.http_port, "GET", "/v1/services/odd").json["instances"] == []
    assert answer(node, "odd") == []
