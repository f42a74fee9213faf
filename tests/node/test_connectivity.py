"""Tests that the status, the log and `aspen doctor` name each kind of network fault."""

import json
import os

import pytest

from tests.support.lab.lab import HostNode
from tests.support.lab.relayed import NO_MDNS, behind_nat, bootstrap_cluster, on_lan, start_relay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def doctor(node: HostNode) -> str:
    """Return a line for each problem and warning."""
    findings = json.loads(node.on.aspen("doctor", "--json", "--addr", node.addr).stdout)["findings"]
    lines = ("{level} {topic}: {message} → {hint}".format(**each) for each in findings if each["hint"])
    return "\n".join(line for line in lines if " configuration: " not in line)


def problem_codes(node: HostNode) -> set[str]:
    return {problem["code"] for problem in node.request("GET", "/v1/problems").json["problems"]}


def link_faults(node: HostNode) -> set[str]:
    return {member["link_fault"] for member in node.status_field("members", ()) if "link_fault" in member}


def join(node: HostNode, member: HostNode) -> None:
    node.settings["ASPEN_TICKET"] = member.request("GET", "/cluster-ticket").json["ticket"]
    node.arguments.append("--learner")
    node.start()


def test_lost_address_is_named_instead_of_the_firewall(lab):
    lan = lab.network("lan")
    node, _other = nodes = on_lan(lab, lan, 2, **NO_MDNS)
    node.bind = "10.9.0.1"
    bootstrap_cluster(nodes)
    node.on.readdress(lan, "10.9.0.77/24")
    wait_until(lambda: node.probe("/readyz?for=dns").status == 503, "DNS is not ready")
    report = doctor(node)
    reason = "this node can't be reached where it listens: the machine no longer has the address 10.9.0.1"
    assert f"problem listeners: {reason}" in report
    assert "firewall" not in report
    assert "address_lost" in problem_codes(node)
    assert "listen_address_lost" in node.log()
    node.on.readdress(lan, "10.9.0.1/24")
    wait_until(lambda: node.probe("/readyz?for=dns").status == 200, "DNS is ready again")


@pytest.mark.nightly
def test_standby_machine_is_told_how_to_bind_a_floating_address(lab):
    (node,) = on_lan(lab, lab.network("lan"), 1, ASPEN_INIT="true")
    node.bind = "10.9.0.1,10.9.0.53"
    node.start()
    wait_until(lambda: "net.ipv4.ip_nonlocal_bind=1" in node.log(), "the warning names the sysctl")
    node.on.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind")
    node.wait_ready()


@pytest.mark.nightly
def test_only_the_member_with_blocked_tcp_is_reported(lab):
    one, two, three = nodes = on_lan(lab, lab.network("lan"), 3, **NO_MDNS)
    rule = "type filter hook input priority 0; iifname lan meta l4proto tcp drop;"
    three.on.run("nft", "-f", "-", given=f"table ip wall {{ chain in {{ {rule} }}; }}")
    bootstrap_cluster(nodes)
    wait_until(lambda: link_faults(one) == link_faults(two) == {"no_tcp"}, "TCP is missed")
    (line,) = (line for line in doctor(two).splitlines() if "no TCP connection" in line)
    assert line.startswith("warning peers: node 3 ")
    assert "raft_tcp_missing" in two.log()


@pytest.mark.nightly
def test_learners_without_a_path_are_not_told_to_replace_each_other(lab):
    internet = lab.network("internet")
    voter = lab.host("public").plug(internet, "203.0.113.3/24").node(3, **NO_MDNS)
    bootstrap_cluster([voter])
    one, two = (behind_nat(lab, i, internet).node(i, **NO_MDNS) for i in (1, 2))
    join(one, voter)
    join(two, voter)
    wait_until(lambda: link_faults(one) == {"no_path"}, "node 2 is known to run", 90)
    report = doctor(one)
    assert "is running, but this node has no path to it" in report
    assert "replace" not in report
    assert not any(line.startswith("problem") for line in report.splitlines()), report
    assert "but is listed at 10.0.0.2:7300" in doctor(voter)
    two.kill()
    wait_until(lambda: "member_unreachable" in problem_codes(one), "node 2 counts as down", 60)


@pytest.mark.nightly
def test_voter_with_the_only_relay_is_a_single_point_of_failure(lab):
    internet = lab.network("internet")
    public = lab.host("public").plug(internet, "203.0.113.3/24").node(3, ASPEN_IROH_RELAY_SERVER="true")
    public.arguments = ["--http-addr", "203.0.113.3:8080", "--admin-addr", "127.0.0.1:8080"]
    settings = NO_MDNS | {"ASPEN_IROH_RELAY_URLS": "http://203.0.113.3:8080,http://203.0.113.10:3340"}
    one, two = (behind_nat(lab, i, internet).node(i, **settings) for i in (1, 2))
    second_relay = lab.host("relay").plug(internet, "203.0.113.10/24")
    bootstrap_cluster([one, two, public], located=[public])
    wait_until(lambda: "relay_on_voter" in problem_codes(public), "the relay is reported")
    assert one.status_field("failure_tolerance") == 0
    assert "the only NAT relay is on node 3" in doctor(one)
    start_relay(second_relay, one.cookie)
    wait_until(lambda: one.status_field("failure_tolerance") == 1, "a failure is tolerated", 90)


@pytest.mark.nightly
def test_node_that_receives_a_snapshot_is_not_told_to_bootstrap(lab):
    leader, learner = on_lan(lab, lab.network("lan"), 2, ASPEN_LOG_KEEP_ENTRIES="1", **NO_MDNS)
    bootstrap_cluster([leader])
    for number in range(700):
        assert leader.request("PUT", f"/v1/kv/{number}", os.urandom(4_000)).status == 200
    leader.on.run("sh", "-c", "tc qdisc add dev lan root tbf rate 300kbit burst 8k latency 200ms")
    join(learner, leader)
    wait_until(lambda: "receiving a snapshot" in learner.log(), "the snapshot begins", 60)
    report = doctor(learner)
    assert "this node is out of sync: it is receiving the cluster's data" in report
    assert not any(advice in report for advice in ("cluster init", "add-learner", "firewall")), report
