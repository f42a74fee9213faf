"""Real nodes on slow or broken paths: a poor link makes a cluster slow, and nothing else."""

import os

import pytest

from aspen.raft.core.state import RAFT_MESSAGE_BYTES
from tests.support.lab.lab import HostNode
from tests.support.lab.relayed import NO_MDNS, bootstrap_cluster, on_lan
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.root, needs("tc", "nft", "nstat")]


def limit_uplink(node: HostNode, rate: str) -> None:
    node.on.run(*f"tc qdisc add dev lan root tbf rate {rate} burst 32k latency 50ms".split())


def start_with_values(node: HostNode, count: int, size_bytes: int) -> None:
    """Start a cluster of one node, and write the keys from 1 to `count`."""
    bootstrap_cluster([node])
    for key in range(1, count + 1):
        assert node.request("PUT", f"/v1/kv/{key}", os.urandom(size_bytes)).status == 200


def join_as_learner(node: HostNode, member: HostNode) -> None:
    ticket = member.request("GET", "/cluster-ticket").json["ticket"]
    node.settings |= {"ASPEN_TICKET": ticket, "ASPEN_LEARNER": "true"}
    node.start()
    node.wait_responding()


def wait_for_key(node: HostNode, key: object) -> None:
    path = f"/v1/kv/{key}?consistency=stale"
    wait_until(lambda: node.request("GET", path).status == 200, f"{node} has the key {key}", 90)


@pytest.mark.parametrize(
    "raft_tcp",
    [pytest.param("true", marks=pytest.mark.slow), pytest.param("false", marks=pytest.mark.nightly)],
)
def test_large_write_on_slow_links_causes_no_election(lab, raft_tcp):
    """With two voters, the leader needs the responses of the follower that is busy forwarding the write."""
    nodes = on_lan(lab, lab.network("lan"), 2, **NO_MDNS, ASPEN_RAFT_TCP=raft_tcp)
    bootstrap_cluster(nodes)
    follower = next(node for node in nodes if node.status()["role"] == "follower")
    term = follower.status()["term"]
    for node in nodes:
        limit_uplink(node, "2500kbit")
    # On a busy machine, TCP may time out. A follower never resends a proposal, so the client has to.
    for _ in range(2):
        answer = follower.request("PUT", "/v1/kv/large", os.urandom(1_048_576), timeout_s=60)
        if answer.status == 200:
            break
        assert answer.json["error"] == "outcome_unknown"
    wait_for_key(follower, "large")
    assert [node.status()["term"] for node in nodes] == [term, term]


@pytest.mark.nightly
def test_catching_up_sends_the_log_about_once(lab):
    leader, learner = on_lan(lab, lab.network("lan"), 2, **NO_MDNS)
    start_with_values(leader, 200, 10_000)
    limit_uplink(leader, "2mbit")
    join_as_learner(learner, leader)
    wait_until(lambda: "caught up" in learner.log(), "the learner reports that it has caught up", 90)
    assert learner.request("GET", "/v1/kv/200?consistency=stale").status == 200
    received_bytes = int(learner.on.run("grep", "lan:", "/proc/net/dev").split()[1])
    # On a busy machine, TCP may time out. The append that had partly arrived is then sent again.
    timeouts = int(leader.on.run("nstat", "-asz", "TcpExtTCPAbortOnTimeout").split()[2])
    assert received_bytes < 1.3 * 200 * 10_000 + min(timeouts, 1) * RAFT_MESSAGE_BYTES


@pytest.mark.slow
def test_snapshot_and_forwarded_write_cross_a_path_that_drops_large_packets(lab):
    leader, learner = on_lan(lab, lab.network("lan"), 2, **NO_MDNS, ASPEN_LOG_KEEP_ENTRIES="10")
    rules = (
        "table ip mtu { chain in { type filter hook input priority 0; iif lan meta length > 1420 drop; }; }"
    )
    for node in (leader, learner):
        node.on.run("nft", "-f", "-", given=rules)
    start_with_values(leader, 300, 500)
    join_as_learner(learner, leader)
    wait_for_key(learner, 300)
    assert "snapshot_installed" in learner.log()
    assert "check its MTU" in learner.log()
    assert learner.request("PUT", "/v1/kv/forwarded", bytes(5_000)).status == 200
