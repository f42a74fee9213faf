"""What a real node says of its health while something real is wrong with it."""

import json
import os
import signal
import socket
import subprocess

from forked import run_aspen
from processes import wait_until

from aspen.limits import DNS_WORKER_SILENT_MS


def test_a_stuck_worker_is_seen_and_the_process_is_not_worth_keeping(single):
    (node,) = single
    (worker,) = node.workers_alive()
    assert node.request("GET", "/healthz").status == 200
    os.kill(worker, signal.SIGSTOP)
    try:
        limit_s = DNS_WORKER_SILENT_MS / 1000 + 20
        wait_until(lambda: node.request("GET", "/healthz").status == 503, "it isn't alive", limit_s)
        answer = node.request("GET", "/health")
        assert answer.status == 503
        assert "don't respond: 0 of 1" in answer.json["reason"]
        assert node.request("GET", "/readyz?for=dns").status == 503
        told = aspen_health(node.addr)
        assert told.returncode == 1
        assert "don't respond" in told.stdout
    finally:
        os.kill(worker, signal.SIGCONT)
    wait_until(lambda: node.request("GET", "/healthz").status == 200, "it is alive again", 30)


def test_a_node_without_a_majority_answers_dns_and_is_not_ready(cluster):
    last, *others = cluster
    for node in others:
        node.kill()
    wait_until(lambda: last.request("GET", "/readyz").status == 503, "it lost its leader", 30)
    answer = last.request("GET", "/health").json
    assert "no leader is known" in answer["reasons"]
    silent = ", ".join(f"{node.node_id} ({socket.gethostname()})" for node in others)
    wait_until(
        lambda: f"nodes {silent} are silent" in " ".join(last.request("GET", "/health").json["reasons"]),
        "the others are named",
        30,
    )
    assert last.request("GET", "/healthz").status == 200
    assert last.request("GET", "/readyz?for=dns").status == 200
    wait_until(lambda: last.request("GET", "/health").status == 503, "it is no election", 30)
    told = aspen_health(last.addr, "--json")
    assert told.returncode == 1
    checks = {check["name"]: check["status"] for check in json.loads(told.stdout)["checks"]}
    assert checks["leader"] == "unhealthy"
    assert checks["writer"] == checks["workers"] == "healthy"


def aspen_health(addr: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run_aspen("health", "--addr", addr, *arguments)
