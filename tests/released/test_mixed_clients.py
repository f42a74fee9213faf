"""Clients and nodes of different versions lose nothing. `test_clients_replay.py` compares their results."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import Cluster, NodeProcess, environment_without_aspen, running, started
from tests.support.e2e.forked import ASPEN
from tests.support.releases import PREVIOUS_RELEASE
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ZONE_FILE = "@ 60 SOA ns.example. admin.example. 5 3600 600 86400 60\n@ 60 NS ns.example.\n"


def previous_environment() -> dict[str, str]:
    return environment_without_aspen() | {"PYTHONPATH": str(PREVIOUS_RELEASE.tree())}


def previous_aspen(node: NodeProcess, line: str) -> int:
    """Run a command of the previous release without a terminal, and return its exit code."""
    command = [*ASPEN, *line.split(), "--addr", node.addr]
    options = {"env": previous_environment(), "cwd": node.data_dir.parent, "stdin": subprocess.DEVNULL}
    return subprocess.run(command, timeout=120, check=False, **options).returncode


def test_lock_service_and_counter_survive_a_rolling_upgrade(tmp_path):
    cluster = Cluster(tmp_path, 3, workers=0)
    for node in cluster:
        node.tree = PREVIOUS_RELEASE.tree()
    first = cluster.nodes[0]

    def count() -> int:
        status, value = first.read("counter")
        return int(value) if status == 200 else 0

    def holdings() -> list[tuple[str, int]]:
        """Return the keys of the lock and the instance, with the revision that created each."""
        entries = first.request("GET", "/v1/kv").json["entries"]
        return [(each["key"], each["create_revision"]) for each in entries if each.get("lease")]

    def addresses() -> list[str]:
        return [each.address for rrset in first.dig("web.service.example.test", "A").answer for each in rrset]

    with started(cluster):
        command = [sys.executable, Path(__file__).with_name("holding_client.py"), *(n.addr for n in cluster)]
        options = {"env": previous_environment(), "cwd": tmp_path, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, **options) as program:
            try:
                wait_until(lambda: count() and addresses(), "the program has its lock and its instance", 60)
                held = holdings()
                assert len(held) >= 2
                for node in cluster:
                    assert node.stop() == 0
                    node.tree = None
                    cluster.restore()
                    before = count()
                    wait_until(lambda before=before: count() > before, "the program counts", 60)
                assert holdings() == held
                assert addresses() == ["192.0.2.7"]

                assert first.request("PUT", "/v1/kv/stop", b"").status < 300
                assert int(program.communicate(timeout=60)[0]) == count()
                assert holdings() == []
            finally:
                program.kill()


@pytest.mark.parametrize("upgraded", matrix(["nodes", "client"], in_ci=["client"]))
def test_healthy_member_is_not_removed_in_place_of_a_dead_one(tmp_path, upgraded):
    cluster = Cluster(tmp_path, 4, workers=0)
    for node in cluster:
        node.tree = None if upgraded == "nodes" else PREVIOUS_RELEASE.tree()

    def run(line: str) -> int:
        if upgraded == "nodes":
            return previous_aspen(leader, line)
        return aspen(*line.split(), "--addr", leader.addr, code=None).exit_code

    with started(cluster):
        leader = cluster.leader()
        dead, healthy, other = cluster.followers()
        dead.kill()
        wait_until(
            lambda: not all(member["reachable"] for member in leader.status_field("members")),
            "the leader misses a member",
        )
        assert run(f"cluster remove {healthy.node_id}") != 0
        assert run(f"cluster change-membership {leader.node_id} {dead.node_id} {other.node_id}") != 0
        assert leader.roles() == dict.fromkeys(range(1, 5), "voter")

        assert run(f"cluster remove {dead.node_id}") == 0
        assert run(f"cluster remove {healthy.node_id}") == 0
        assert leader.roles().keys() == {leader.node_id, other.node_id}


def test_guards_of_the_previous_commands_still_protect_a_zone(tmp_path):
    (tmp_path / "empty.zone").write_text(ZONE_FILE)
    records = "".join(f"host{number} 60 A 192.0.2.{number}\n" for number in range(1, 40))
    with running(tmp_path, 1, workers=0) as (node,):
        assert node.request("POST", "/v1/zones/a.test/import", (ZONE_FILE + records).encode()).status == 200
        before = node.request("GET", "/v1/zones/a.test/export").body
        for line in (
            "record set host1.a.test A 192.0.2.200 --expect 192.0.2.99",
            "record delete host1.a.test A --expect 192.0.2.99",
            "zone import a.test empty.zone",
        ):
            assert previous_aspen(node, line) not in (0, 2), line
        previous_aspen(node, "zone delete a.test --dry-run")
        assert node.request("GET", "/v1/zones/a.test/export").body == before
