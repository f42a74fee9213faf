"""Kills nodes with SIGKILL and checks that acknowledged writes survive and that no other write is
acknowledged.
"""

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

import pytest

from aspen.cluster.health import codes
from tests.support.e2e.clients import HOST, sign, texts
from tests.support.e2e.cluster import running, wait_settled
from tests.support.e2e.forked import run_aspen, with_limits
from tests.support.e2e.load import missing_at, put_all
from tests.support.e2e.processes import session_members
from tests.support.tiers import scaled
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ROUNDS = scaled(2, large=4)
BURST = 200


def is_refused(answer):
    assert answer.status in (200, 204, 503), answer
    if answer.status == 503:
        assert answer.headers["content-type"].startswith("application/json")
        assert set(answer.json) >= {"error", "reason"}
    return answer.status == 503


def test_survivors_serve_reads_immediately_and_writes_after_failover(cluster):
    before = sign("written=before")
    after = sign("written=after")
    leader = cluster.leader()
    survivors = cluster.followers()
    assert leader.put(before).status == 204
    assert leader.request("PUT", "/v1/kv/before", b"1").status == 200
    cluster.wait_caught_up()
    assert leader.workers_alive()
    leader.kill()
    for node in survivors:
        assert node.resolves(before)
        assert node.stored(before)
        assert node.read("before", "stale") == (200, b"1")
    cluster.wait_each(lambda node: not is_refused(node.put(after)), "accepts writes")
    assert cluster.leader() in survivors
    cluster.wait_stored([before, after])
    wait_until(lambda: not session_members(leader.pid), "its workers have ended with it")

    cluster.restore()
    cluster.wait_caught_up()
    assert leader.stored(after)
    assert leader.resolves(after)


def test_lost_entry_is_repeated_without_the_clients_that_have_left(cluster):
    leader = cluster.leader()
    follower = cluster.followers()[0]
    clients = {
        key: HTTPConnection(HOST, follower.http_port, timeout=30) for key in ("a", "b", "gone", "left")
    }
    for client in clients.values():
        client.request("GET", "/healthz")
        client.getresponse().read()
    with (
        follower.paused()
    ):  # It reads the writes together, and forwards them to the dead leader as one entry.
        leader.kill()
        for key, client in clients.items():
            client.request("PUT", f"/v1/kv/abandoned/{key}")
    assert follower.request("GET", "/healthz").status in (200, 503)
    for key in ("gone", "left"):
        clients.pop(key).close()
    for client in clients.values():
        with closing(client):
            assert client.getresponse().status == 200
    statuses = [follower.read(f"abandoned/{key}", "consistent")[0] for key in ("a", "b", "gone", "left")]
    assert statuses == [200, 200, 404, 404]
    cluster.restore()


def test_paused_leader_serves_no_stale_read(cluster):
    """A resumed leader still believes that it leads. Reads queued during the pause must be linearizable."""
    leader = cluster.leader()
    other = cluster.followers()[0]
    assert leader.request("PUT", "/v1/kv/slept", b"old").status == 200
    waiting = {each: HTTPConnection(HOST, leader.http_port, timeout=30) for each in ("consistent", "leader")}
    with leader.paused():
        wait_until(
            lambda: other.request("PUT", "/v1/kv/slept", b"new").status == 200,
            "the other nodes accept writes",
        )
        for consistency, connection in waiting.items():
            path = f"/v1/kv/slept?consistency={consistency}"
            connection.request("GET", path, headers={"Accept": "application/octet-stream"})
    for connection in waiting.values():
        with closing(connection), connection.getresponse() as answer:
            assert answer.status == 503 or (answer.status, answer.read()) == (200, b"new")
    wait_settled(*cluster)
    assert leader.read("slept") == (200, b"new")


async def test_graceful_stop_under_load_loses_nothing(single):
    (node,) = single
    packets = [sign(f"put={i}") for i in range(BURST)]
    outcome = await put_all(packets, [node], kill_after=BURST // 3, kill=node.process.terminate)
    assert node.process.wait(30) == 0
    wait_until(lambda: not session_members(node.pid), "all of the node's processes have ended", 30)
    single.restore()
    assert await missing_at(node, outcome.acknowledged) == []


async def burst(cluster, kill_after, kill):
    """Kill nodes during a burst of PUTs. Check that all nodes have the acknowledged packets, and
    return them.
    """
    packets = [sign(f"put={i}") for i in range(BURST)]
    outcome = await put_all(packets, cluster.nodes, kill_after=kill_after, kill=kill)
    assert all(status == 503 and reason for status, reason in outcome.refused), outcome.refused
    assert len(cluster.running_nodes) < 3
    cluster.restore()
    cluster.wait_caught_up()
    for node in cluster:
        assert await missing_at(node, outcome.acknowledged) == []
        assert all(map(node.resolves, outcome.acknowledged[:10]))
    return outcome.acknowledged


async def test_acknowledged_puts_survive_repeated_leader_kills(cluster):
    rng = random.Random(2)
    acknowledged = []
    for _ in range(ROUNDS):
        acknowledged += await burst(cluster, rng.randrange(1, BURST // 2), cluster.leader().kill)
    for node in cluster:
        assert await missing_at(node, acknowledged) == []
    cluster.wait_same_state()


@pytest.mark.parametrize("kill_after", [31, 1])
async def test_acknowledged_puts_survive_killing_all_nodes(cluster, kill_after):
    """Only the disks survive, so every acknowledged write must have been durable."""

    def kill_all():
        for node in cluster:
            node.process.kill()  # signal all nodes before waiting for any
        for node in cluster:
            node.kill()

    values = {f"survivor-{kill_after}-{i}": b"%d" % i for i in range(9)}
    for i, (key, value) in enumerate(values.items()):
        assert cluster.nodes[i % 3].request("PUT", f"/v1/kv/{key}", value).status == 200
    await burst(cluster, kill_after, kill_all)
    for node in cluster:
        assert [node.read(key) for key in values] == [(200, value) for value in values.values()]
    cluster.wait_same_state()


def test_minority_rejects_writes_serves_dns_and_reports_unhealthy(tmp_path):
    with running(tmp_path, 3, enter=with_limits(LEADERLESS_MS=2_000)) as cluster:
        packet = sign("known=yes")
        last = cluster.leader()
        others = cluster.followers()
        assert last.put(packet).status == 204
        wait_until(
            lambda: all(each.get("name") for each in last.status()["members"]),
            "all members have reported their names",
        )
        cluster.wait_caught_up()
        for node in others:
            node.kill()
        requests = [
            partial(last.put, sign("alone=yes")),
            partial(last.request, "PUT", "/v1/kv/minority", b"no"),
            partial(last.request, "GET", "/v1/kv/minority"),  # linearizable by default
        ]
        with ThreadPoolExecutor() as threads:
            # The node remains leader for one more election timeout, when a false 204 is most likely.
            pending = [threads.submit(request) for request in requests[:2]]
            wait_until(lambda: not last.status_field("leader_id", 1), "the leader has stepped down")
            pending += [threads.submit(request) for request in requests]

            def all_answered():
                assert last.resolves(packet)  # DNS keeps working throughout
                return all(future.done() for future in pending)

            wait_until(all_answered, "each request is answered")
        assert all(is_refused(future.result()) for future in pending)
        assert last.read("minority", "stale")[0] == 404
        assert texts(last.dig(packet.name(), tcp=True)) == list(packet.texts)
        assert last.stored(packet)

        paths = {"/readyz": 503, "/healthz": 200, "/readyz?for=dns": 200}
        assert {path: last.request("GET", path).status for path in paths} == paths
        assert (
            "the cluster has no leader and can't accept changes"
            in last.request("GET", "/health").json["reasons"]
        )
        named = [f"node {node.node_id} ({socket.gethostname()}) is unreachable".encode() for node in others]
        wait_until(
            lambda: all(each in last.probe("/health").body for each in named),
            "the health report names the unreachable nodes",
        )
        wait_until(lambda: last.probe("/health").status == 503, "the outage outlasts an election")
        checks = {check["name"]: check["status"] for check in last.cli_json("health", code=1)["checks"]}
        assert (checks["leader"], checks["disk_writer"], checks["udp_workers"]) == (
            "unhealthy",
            "healthy",
            "healthy",
        )
        assert f"leader: {codes.NO_LEADER.remedy}" in run_aspen("health", "--addr", last.addr).stderr
