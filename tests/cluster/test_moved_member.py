"""Tests that the membership follows a member to a new address, but keeps an address that an operator set."""

import json

import pytest

from tests.support.e2e.cluster import wait_settled
from tests.support.lab.lab import HostNode
from tests.support.lab.relayed import QUIET
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

OLD = "10.9.0.2"
NEW = "10.9.0.22"
TOKEN = "only-for-this-test"


@pytest.fixture
def lan(lab):
    return lab.network("lan")


@pytest.fixture
def nodes(lab, lan) -> list[HostNode]:
    settings = {**QUIET, "ASPEN_DNS_SERVER_WORKERS": "0"}
    hosts = [lab.host(f"host-{number}").plug(lan, f"10.9.0.{number}/24") for number in (1, 2)]
    nodes = [host.node(number, init=number == 1, **settings) for number, host in enumerate(hosts, start=1)]
    for node in nodes:
        node.peers = [other.as_peer for other in nodes if other is not node]
        node.start()
    wait_settled(*nodes)
    wait_until((nodes[1].data_dir / "own-addresses.json").exists, "node 2 has recorded its address")
    return nodes


def listed_addresses(node: HostNode) -> list[str]:
    """Return the addresses of node 2 in this node's status."""
    status = node.status()
    return status["members"][1]["addresses"] if status else []


@pytest.mark.parametrize("host", [None, NEW], ids=["all addresses", "one address"])
def test_status_follows_a_moved_member(nodes, lan, host):
    moved = nodes[1]
    moved.stop()
    moved.on.readdress(lan, f"{NEW}/24")
    moved.bind = host
    moved.start()
    for node in nodes:
        wait_until(lambda node=node: listed_addresses(node) == [f"{NEW}:7300"], f"{node} has the new address")


def test_prometheus_targets_follow_a_moved_member(nodes, lan):
    other, moved = nodes
    moved.stop()
    moved.on.readdress(lan, f"{NEW}/24")
    moved.settings |= {"ASPEN_HTTP_ADDR": "0.0.0.0:8080", "ASPEN_ADMIN_TOKEN": TOKEN}
    moved.start()

    def targets() -> list[list[str]]:
        return [group["targets"] for group in other.request("GET", "/v1/prometheus/members").json]

    wait_until(lambda: [f"{NEW}:8080"] in targets(), "the new address is a target")


def test_doctor_names_the_remedy_for_an_address_that_an_operator_set(nodes):
    other, member = nodes
    public = "203.0.113.2:7300"
    assert other.on.aspen("cluster", "add-learner", f"2@{member.identity.z32}@{public}").returncode == 0
    wait_until(lambda: listed_addresses(member) == [public], "node 2 has the address")
    member.stop()
    member.start()
    wait_settled(*nodes)
    findings = json.loads(other.on.aspen("doctor", "--json", "--addr", other.addr).stdout)["findings"]
    remedy = f"aspen cluster add-learner 2@{member.identity.z32}@{OLD}:7300"
    assert any(remedy in (finding["hint"] or "") for finding in findings)
    assert listed_addresses(other) == [public]
