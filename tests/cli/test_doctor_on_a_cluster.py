"""Tests `aspen doctor` against a real cluster: healthy, with a dead member and with an unauthorized peer."""

import json
import os
import socket

import pytest

from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.forked import run_aspen
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def doctor(node: NodeProcess, level: str) -> dict[str, str]:
    """Return the message and hint of each finding at this level, by topic."""
    environment = {
        "PATH": os.environ["PATH"],
        "ASPEN_DATA_DIR": str(node.data_dir),
        "ASPEN_IROH_ENABLE_MDNS": "false",
        # The node acts as its own pkarr relay and DNS discovery server.
        "ASPEN_IROH_ENABLE_PKARR": "true",
        "ASPEN_IROH_ENABLE_PKARR_DHT": "false",
        "ASPEN_IROH_PKARR_RELAY_URL": f"{node.addr}/pkarr",
        "ASPEN_IROH_ENABLE_DNS_DISCOVERY": "true",
        "ASPEN_IROH_DNS_DISCOVERY_URL": f"dns://{node.host}:{node.dns_port}",
    }
    result = run_aspen("doctor", "--json", "--addr", node.addr, environment=environment)
    findings = json.loads(result.stdout)["findings"]
    assert result.returncode == any(f["level"] == "problem" for f in findings)
    return {f["topic"]: f"{f['message']} → {f['hint']}" for f in findings if f["level"] == level}


def test_cluster_faults_are_reported(cluster, tmp_path, request):
    node = cluster.nodes[0]
    healthy = doctor(node, "ok")
    assert {"DNS", "pkarr relay", "DNS discovery"} <= healthy.keys()
    assert healthy["node"].startswith(f"node 1 ({socket.gethostname()}) answers")
    wait_until(lambda: "peers" not in doctor(node, "problem"), "all members are reached", 60, 0.5)

    cluster.nodes[2].kill()
    stranger = NodeProcess(7, tmp_path / "stranger", cookie="another cookie than theirs")
    stranger.peers = [node.as_peer]
    stranger.start()
    request.addfinalizer(stranger.kill_all_processes)
    finding = wait_until(lambda: doctor(node, "problem").get("peers"), "the dead member is reported", 60, 1)
    assert finding.startswith(f"node 3 ({socket.gethostname()}) is unreachable at ")
    assert "firewall" in finding.partition("→")[2]
    wait_until(lambda: "refused" in doctor(node, "problem"), "the rejected peer is reported", 60, 0.5)
