"""`aspen doctor` at real nodes: one that is well, and a cluster with a stranger and a member that is down."""

import json
import os
import socket

import pytest

from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.forked import run_aspen
from tests.support.e2e.processes import wait_until


def doctor(node: NodeProcess, level: str) -> dict[str, str]:
    """Topic → what is said, and what to do."""
    environment = {
        "PATH": os.environ["PATH"],
        "ASPEN_DATA_DIR": str(node.data_dir),
        "ASPEN_IROH_ENABLE_MDNS": "false",
        # It is its own relay and discovery service.
        "ASPEN_IROH_ENABLE_PKARR": "true",
        "ASPEN_IROH_PKARR_RELAY_URL": f"{node.addr}/pkarr",
        "ASPEN_IROH_ENABLE_DNS_DISCOVERY": "true",
        "ASPEN_IROH_DNS_DISCOVERY_URL": f"dns://{node.host}:{node.dns_port}",
    }
    result = run_aspen("doctor", "--json", "--addr", node.addr, environment=environment)
    findings = json.loads(result.stdout)["findings"]
    assert result.returncode == any(f["level"] == "problem" for f in findings)
    return {f["topic"]: f"{f['says']} → {f['do']}" for f in findings if f["level"] == level}


@pytest.mark.long
def test_faults_show(cluster, tmp_path, request):
    asked = cluster.nodes[0]
    well = doctor(asked, "ok")
    assert {"DNS", "pkarr relay", "DNS discovery"} <= well.keys()
    assert well["node"].startswith(f"node 1 ({socket.gethostname()}) answers")
    wait_until(lambda: "peers" not in doctor(asked, "problem"), "all members are reached", 60, 0.5)

    cluster.nodes[2].kill()
    stranger = NodeProcess(7, tmp_path / "stranger", cookie="another cookie than theirs")
    stranger.peers = [asked.as_peer]
    stranger.start()
    request.addfinalizer(stranger.end_whatever_is_left)
    missed = wait_until(lambda: doctor(asked, "problem").get("peers"), "the dead member is missed", 60, 1)
    assert missed.startswith(f"node 3 ({socket.gethostname()}) is unreachable at ")
    assert "firewall" in missed.partition("→")[2]
    wait_until(lambda: "refused" in doctor(asked, "problem"), "the stranger shows", 60, 0.5)
