"""Which answers change when a cluster with services, views and failover leaves 0.5.0, node by node."""

import json
import socket

import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import Cluster, NodeProcess, started
from tests.support.releases import PREVIOUS_RELEASE
from tests.support.waiting import wait_until

PACKET = sign("a=b")
CLIENTS = {"private": "10.9.0.7", "office": "10.1.0.7", "branch": "198.51.100.7", "outsider": "203.0.113.7"}
GENERATED = {
    "db.service": "A",
    "_db._tcp.service": "SRV",
    "one.id.db.service": "A",
    "web.service": "A",
    "_aspen._udp": "TXT",
    "node-1._aspen._udp": "A",
    "ns1": "A",
}
ORIGINS = ("open.test", "restricted.test")
QUESTIONS = [
    *((f"{name}.{origin}", rrtype) for name, rrtype in GENERATED.items() for origin in ORIGINS),
    *((PACKET.name(origin), "TXT") for origin in ORIGINS),
    *((f"{label}.example.com", "A") for label in ("www", "plain", "link", "copy")),
]
SETUP = """
view set office --network 10.1.0.0/16
zone create example.com --ns ns1.example.net.
record set plain.example.com A 192.0.2.80
record set plain.example.com..office A 10.1.0.80
record set link.example.com CNAME db.service.open.test.
record set copy.example.com ALIAS db.service.restricted.test.
service check web 127.0.0.1 --name www.example.com --check tcp:{port}
zone create restricted.test --ns ns1.example.net. --view office
"""
UPGRADE_STEPS = """
view set branch --network 198.51.100.0/24
zone configure restricted.test --include-generated
record set copy.example.com ALIAS db.service.restricted.test.
"""


def run(node: NodeProcess, script: str) -> None:
    for line in script.strip().splitlines():
        aspen(*line.split(), "--addr", node.addr)


def answers(node: NodeProcess) -> dict[tuple[str, str], tuple[int, list[str]]]:
    found = {}
    for client, address in CLIENTS.items():
        for name, rrtype in QUESTIONS:
            answer = node.request("GET", f"/v1/query-as?address={address}&name={name}&type={rrtype}")
            response = json.loads(answer.body)["response"]
            records = sorted(record["data"] for record in response.get("Answer", ()))
            found[client, name] = response["Status"], records
    return found


def changed(before: dict, after: dict) -> set[tuple[str, str]]:
    return {key for key in before if before[key] != after[key]}


def settled_answers(cluster: Cluster) -> dict:
    def has_aliases(node: NodeProcess) -> bool:
        return all(node.dig(f"{label}.example.com", "A").answer for label in ("www", "copy"))

    cluster.wait_each(has_aliases, "both ALIAS records have addresses")
    cluster.wait_caught_up()
    return answers(cluster.nodes[0])


@pytest.mark.slow
def test_after_the_upgrade_steps_only_outsiders_get_other_answers(tmp_path):
    settings = {"ASPEN_DNS_SERVER_ORIGINS": ",".join(ORIGINS), "ASPEN_CHECK_LOCAL": "true"}
    cluster = Cluster(tmp_path, 3, workers=0, settings=settings)
    for node in cluster:
        node.tree = PREVIOUS_RELEASE.tree()
    first = cluster.nodes[0]
    with socket.create_server((HOST, 0), backlog=1_024) as server, started(cluster):
        assert first.put(PACKET).status == 204
        instance = {"addresses": ["10.0.3.7"], "port": 5432}
        assert first.request("PUT", "/v1/kv/aspen/services/db/one", instance).status < 300
        run(first, SETUP.format(port=server.getsockname()[1]))
        original = settled_answers(cluster)

        run(first, UPGRADE_STEPS)
        prepared = settled_answers(cluster)
        restricted = [name for name, _ in QUESTIONS if name.rstrip(".").endswith("restricted.test")]
        excluded = CLIENTS.keys() - {"office"}
        assert changed(original, prepared) == {(client, name) for client in excluded for name in restricted}

        hidden = {("outsider", f"{name}.open.test") for name in GENERATED} | {
            ("outsider", "link.example.com")
        }
        for node in cluster:
            node.stop()
            node.tree = None
            cluster.restore()
            for each in cluster:
                expected = set() if each.tree else hidden
                wait_until(
                    lambda each=each, expected=expected: changed(prepared, answers(each)) == expected,
                    f"{each} answers as its release should",
                )
        upgraded = settled_answers(cluster)
        assert all(upgraded[key][1] in ([], ["db.service.open.test."]) for key in hidden)
        assert upgraded["outsider", "www.example.com"] == (0, ["127.0.0.1"])
        assert upgraded["outsider", "copy.example.com"] == (0, ["10.0.3.7"])
